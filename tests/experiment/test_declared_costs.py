"""A comparison counts and checks what its methods declare."""

import pytest
from helpers.cases import cases
from helpers.small_comparisons import cells_of, compared

from jfed import algorithms, availability, declare, messages, run, sampling
from jfed._training import _declaration

PROBLEM = {"problem": "quadratics:10,dimension=4", "num_clients": 3, "seeds": 1, "rounds": 2}


@pytest.mark.parametrize("grid", cases({}, further=[{"learning_rate": [0.1, 0.2]}]))
def test_each_row_has_the_bytes_of_one_stage_after_training(grid, tmp_path):
    curves = compared(["ccvr"], tmp_path, grid=grid, calibration_epochs=1)["ccvr"]
    model, statistics = 4 * 15, 4 * 3 * (1 + 4 + 16)
    assert curves["bytes_up"][0].tolist() == [3 * t * model + 6 * statistics for t in (2, 4)]
    assert curves["bytes_down"][0].tolist() == [3 * t * model + 6 * model for t in (2, 4)]


def test_a_sampler_that_misses_clients_is_doubted_also_in_a_grid(tmp_path):
    def sampler(work):
        return availability.dropout(sampling.full(steps=work.steps), 0.9)

    with pytest.raises(messages.DoubtfulTraining, match="needs all clients"):
        run.compare(["marina"], sampler=sampler, grid={"step_multiple": [1, 2]}, out=tmp_path, **PROBLEM)


@pytest.mark.slow
def test_gradient_calls_count_all_gradients_of_a_step(tmp_path):
    assert run.compare(["mime"], out=tmp_path, **PROBLEM)["mime"]["gradient_calls"][0, -1] == 2 * (2 + 1)


def test_stages_carry_the_declaration():
    (cell,) = cells_of(["mime"], tasks=2)
    assert _declaration.of(cell.made().algorithm).gradients == 2


def test_a_users_stage_before_the_test_needs_no_traffic(tmp_path):
    @declare.method("Mine", before_test=lambda params: params)
    def mine(work):
        inner = algorithms.fedavg(work)
        return inner._replace(round=lambda *arguments: (inner.round(*arguments)[0], {}))

    result = compared([mine], tmp_path, rounds=2, client_map=..., grid={"learning_rate": [0.1, 0.2]})
    assert "bytes_up" not in result.grid("mine").curves
