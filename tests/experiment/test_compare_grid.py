"""A comparison's grid equals its settings run one by one, keeps all curves, and resumes."""

import numpy as np
import pytest
from helpers.small_comparisons import TEST, TRAIN, cells_of, compared

from jfed import algorithms, availability, data, models, report, run
from jfed.experiment.training import _grids
from jfed.report.comparison import ending

RATES = [1e-4, 0.1]
GRID = {"grid": {"learning_rate": RATES}, "metric": "loss"}


def timed(work, client_map):
    return availability.timed(algorithms.fedavg(work, client_map=client_map), availability.exponential(1.0))


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    return compared([timed], tmp_path_factory.mktemp("grid"), seeds=2, **GRID)


def test_runs_side_by_side_equal_recorded_runs_with_their_costs(whole, tmp_path):
    alone = compared([timed], tmp_path, seeds=2, learning_rate=RATES[1])
    for name in ("round", "loss", "bytes_up", "bytes_down", "simulated_seconds"):
        np.testing.assert_allclose(whole["timed"][name], alone["timed"][name], rtol=1e-5)
    grid = whole.grid("timed")
    assert grid.settings == [{"learning_rate": rate} for rate in RATES] and grid.curves["loss"].shape == (2, 2, 2)
    assert whole.cell("timed").tuned == run.best_setting(grid, "loss") == {"learning_rate": 0.1}
    assert whole.seconds == pytest.approx(grid.seconds.sum(), abs=1e-3) and whole.seconds > 0
    assert "on the test data, for each method that takes it: learning rate" in whole.caption


@pytest.mark.slow
def test_more_seeds_and_another_pick_train_nothing_twice(whole, tmp_path, monkeypatch):
    compared([timed], tmp_path, **GRID)
    more = compared([timed], tmp_path, seeds=2, resume=True, **GRID)
    np.testing.assert_array_equal(more.grid("timed").curves["loss"], whole.grid("timed").curves["loss"])
    monkeypatch.setattr(_grids, "sweep", None)
    other = compared([timed], tmp_path, seeds=2, resume=True, pick=lambda grid: 0, **GRID)
    np.testing.assert_array_equal(other["timed"]["loss"], whole.grid("timed").curves["loss"][0])
    assert report.read_comparison(tmp_path).cell("timed").tuned == {"learning_rate": RATES[0]}
    with pytest.raises(ValueError, match="return an index"):
        compared([timed], tmp_path, seeds=2, resume=True, pick=lambda grid: grid.settings[0], **GRID)
    with pytest.raises(ValueError, match="has changed"):
        compared([timed], tmp_path, resume=True, grid={"learning_rate": [0.2]})


@pytest.mark.slow
def test_seeds_of_fixed_clients_share_a_sweep_and_whole_numbers_do_not(tmp_path):
    given = {"train": data.population(TRAIN, [40] * 6), "seeds": 2}
    grid = compared(["fedavg"], tmp_path / "grid", grid={"epochs": [1, 2]}, **given).grid("fedavg")
    alone = compared(["fedavg"], tmp_path / "alone", epochs=2, **given)
    np.testing.assert_allclose(grid.curves["loss"][1], alone["fedavg"]["loss"], rtol=1e-5)


def test_a_later_level_moves_a_list_between_tune_and_grid():
    methods = {"a": "fedavg", "b": {"method": "fedavg", "tune": {"learning_rate": [0.5]}}}
    a, b = cells_of(methods, grid={"learning_rate": RATES, "epochs": [1]})
    assert (a.tune, list(a.grid)) == ({}, ["learning_rate", "epochs"])
    assert (b.tune, b.grid) == ({"learning_rate": [0.5]}, {"epochs": [1]})


@pytest.mark.parametrize(
    ("values", "words"),
    [
        (GRID | {"tune": GRID["grid"]}, "in `grid` too"),
        (GRID | {"every": 3}, "must divide"),
        (GRID | {"summarise": lambda state: {}}, "keep no state"),
        ({"pick": lambda grid: 0}, "no grid"),
        ({"stop": True}, "no target is given"),
        ({"stop": True, "target": 0.5, "last": 2}, "last=1"),
        ({"train": lambda seed: TRAIN}, "return a Population"),
        ({"grid": {"learning_rat": RATES}}, "learning_rate"),
    ],
)
def test_mistakes_with_a_grid_are_named(values, words, tmp_path):
    with pytest.raises(ValueError, match=words):
        compared(["fedavg"], tmp_path, **values)


@pytest.mark.slow
def test_results_of_the_final_state_and_published_ones_stand_in_the_table(tmp_path):
    def summarise(state, population):
        return {"done": int(state.round) * len(population.size), "own": {"rate": 0.5}}

    result = compared(["fedavg"], tmp_path, summarise=summarise)
    assert result.final("fedavg", metric="done").tolist() == [24] and result.final("fedavg", metric="own.rate") == 0.5
    table = result.table(style="csv", columns=["done"], beside={"paper": {"fedavg": 81.2}})
    assert table.splitlines()[1] == "fedavg,,24,,81.2"
    with pytest.raises(ValueError, match="no key names a row"):
        result.table(beside={"paper": {"FedAvg": 81.2}})
    for axes in ({"metric": "done"}, {"x": "done"}):
        with pytest.raises(ValueError, match="only at the end of a run"):
            result.figure(tmp_path / "done.png", **axes)


@pytest.mark.slow
def test_runs_stop_at_the_target_on_the_clients_of_their_seed(tmp_path):
    given = {
        "train": lambda seed: data.population(TRAIN, [40] * 6 if seed else [10] * 5 + [190]),
        "seeds": 2,
        "every": 1,
        "metric": "loss",
    }
    curves = compared(["fedavg"], tmp_path / "full", **given)["fedavg"]
    assert curves["steps"][1].tolist() == [12] * 4 and 12 not in curves["steps"][0]
    full = curves["loss"]
    target = float(full[:, 1].max())  # both seeds have reached it in round 2
    short = compared(["fedavg"], tmp_path / "short", target=target, stop=True, **given)
    ends = np.argmax(full <= target, 1)
    assert short.final("fedavg", metric="round").tolist() == (ends + 1).tolist()
    np.testing.assert_array_equal(short.final("fedavg"), full[[0, 1], ends])
    assert "drawn anew for each seed" in short.caption


def test_a_method_has_values_of_its_own_in_one_setting():
    methods = {"a": {"method": "fedprox", "mu": 1.0, "settings": {"long": {"mu": 2.0}}}}
    settings = {"short": {"epochs": 1}, "long": {"epochs": 2}}
    assert [cell.values["mu"] for cell in cells_of(methods, settings)] == [1.0, 2.0]
    left_out = {"a": {"method": "fedavg", "settings": {"long": None}}}
    assert [cell.setting for cell in cells_of(left_out, settings)] == ["short"]
    with pytest.raises(ValueError, match="name one of the settings"):
        cells_of(methods, {"epochs": [1, 2]})


def test_a_share_of_the_evaluations_is_at_least_one():
    curves = np.arange(8.0)[None]
    assert [ending(curves, last).item() for last in (0.25, 0.01, 1, 3)] == [6.5, 7.0, 7.0, 6.0]


@pytest.mark.slow
def test_an_infinite_test_loss_is_no_divergence_in_a_saved_grid(tmp_path):
    inner = models.mlp(4, 4)
    model = models.from_pair(inner.init, lambda params, x: inner.apply(params, x) + np.float32([[0, 0, 0, -np.inf]]))
    test = TEST | {"y": np.append(TEST["y"][:-1], np.int32(3))}
    found = compared(["fedavg"], tmp_path, model=model, test=test, grid=GRID["grid"])
    assert found.cell("fedavg").tuned == {"learning_rate": 0.1} and not found.diverged("fedavg").any()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "name", "values"), [("ccvr", "calibration_rate", [1e-6, 0.1]), ("fedbabu", "fine_tune_epochs", [0, 5])]
)
def test_a_hyperparameter_of_the_stage_before_a_test_is_tuned(method, name, values, tmp_path):
    options = {"model": "mlp:8", "partition": "classes:2", "test": 0.25, "rounds": 2, "learning_rate": 0.01}
    result = compared([method], tmp_path / "tuned", tune={name: values}, **options)
    given = compared([f"{method}:{name}={values[1]}"], tmp_path / "given", **options)
    assert result.cell(method).tuned == {name: values[1]}
    assert result.final(method) == given.final(given.cells[0].method)


@pytest.mark.parametrize("options", [{"test": TEST}, {"test": 0.25, "validation": TEST}])
def test_an_adaptation_that_no_validation_example_would_show_is_not_tuned(options):
    with pytest.raises(ValueError, match="not a hyperparameter of any method that jfed is able to tune"):
        cells_of(["fedbabu"], model="mlp:8", tune={"fine_tune_epochs": [0, 5]}, **options)
