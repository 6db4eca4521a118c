"""The devices of a comparison: their work, who is invited, and who never counts."""

import numpy as np
import pytest
from flax import nnx
from helpers.cases import cases
from helpers.small_comparisons import cells_of, compared

from jfed import data, models, systems
from jfed.experiment._protections import fleets


def flops_of(cell):
    return 1.8e9 * cell.system.fleet.seconds / fleets.phones(cell.clients.number).seconds


def test_a_phones_time_follows_the_operations_of_each_model():
    """A weight takes 2 FLOPs forward and 4 backward, or 2 in the first layer, whose inputs need no gradient."""
    cells = cells_of(["fedavg"], {"model": ["mlp:5", "mlp:50"]}, fleet="phones:work=model")
    for cell, hidden in zip(cells, (5, 50), strict=True):
        np.testing.assert_allclose(flops_of(cell), 4 * 4 * hidden + 6 * hidden * 3, rtol=1e-5)
    with pytest.raises(ValueError, match="Write work=model"):
        cells_of(["fedavg"], fleet="phones:work=much")


def test_the_operations_of_a_model_with_running_statistics_count():
    model = models.from_nnx(lambda rngs: nnx.Sequential(nnx.BatchNorm(4, rngs=rngs), nnx.Linear(4, 3, rngs=rngs)))
    (cell,) = cells_of(["fedavg"], model=model, fleet="phones:work=model")
    np.testing.assert_allclose(flops_of(cell), 6 * 4 * 3, rtol=1e-5)


@pytest.mark.slow
def test_each_step_of_a_recurrent_model_counts():
    words = data.read_words([{"text": "a b c"}] * 10, length=7)
    model = "word_lstm:embedding=2,hidden=3"
    (cell,) = cells_of(["fedavg"], train=words, test=None, model=model, fleet="phones:work=model")
    np.testing.assert_allclose(flops_of(cell), 7 * 6 * (4 * 3 * (2 + 3) + 3 * 2 + 2 * 5), rtol=0.1)


@pytest.mark.parametrize("method", cases("fedavg", further=["fedbuff:concurrency=3,buffer=2"]))
def test_only_eligible_devices_are_invited_and_a_run_says_if_most_never_count(method, tmp_path, capsys):
    """Of six devices three are eligible, and one of these is always late."""
    fleet = systems.devices(seconds=[0.1, 0.1, 9.0, 0.1, 0.1, 0.1])
    result = compared([method], tmp_path, fleet=fleet, train_when=lambda ids, now: ids < 3, deadline=5)
    (ledger,) = tmp_path.rglob("bytes_by_client.csv")
    assert np.loadtxt(ledger, delimiter=",", skiprows=1)[:, 0].tolist() == [0, 1, 2]
    assert "updates from only 2 of 6" in capsys.readouterr().err
    assert "never count" in result.table() and "66.7" in result.table()


@pytest.mark.slow
def test_a_run_in_which_all_count_does_not_say_so(tmp_path, capsys):
    result = compared(["fedavg"], tmp_path, fleet="phones", cohort=6)
    assert "never count" not in result.table() + capsys.readouterr().err
