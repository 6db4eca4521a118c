"""A result and a kept model are those of the chosen round, whatever happens later."""

import numpy as np
import pytest
from helpers import small_comparisons

from jfed import experiment, messages
from jfed.experiment.training import _stopping

AMOUNTS = [part | {"y": part["x"][:, 0]} for part in (small_comparisons.TRAIN, small_comparisons.TEST)]


def overflows(t):
    return 1 + 1e4 * (t >= 2)


def compared(out, **options):
    options |= {
        "model": "mlp:8",
        "every": 1,
        "learning_rate": 0.02,
        "decay": overflows,
        "rounds": 5,
        "may_diverge": True,
    }
    with pytest.warns(messages.DoubtfulTraining):
        return small_comparisons.compared(["fedavg"], out, train=AMOUNTS[0], test=AMOUNTS[1], **options)


def rmse_of_kept(folder):
    model, params = experiment.load_model(folder, "fedavg")
    return np.sqrt(np.mean((model.apply(params, AMOUNTS[1]["x"]) - AMOUNTS[1]["y"]) ** 2))


@pytest.mark.slow
@pytest.mark.parametrize("choice", [{"result": "validation"}, {"result": "best"}, {"patience": 2}], ids=str)
def test_an_overflow_after_the_chosen_round_changes_neither_result_nor_model(choice, tmp_path):
    result = compared(tmp_path, keep_models=True, **choice)
    assert result.diverged("fedavg").all() and result.chosen_round("fedavg") == [2]
    assert result.final("fedavg") == result["fedavg"]["rmse"][:, 1] == pytest.approx(rmse_of_kept(tmp_path), rel=1e-5)
    assert "diverged" not in result.table()


@pytest.mark.slow
def test_a_finished_run_that_is_asked_for_its_model_keeps_that_of_the_chosen_round(tmp_path):
    compared(tmp_path, result="validation", keep_models=False)
    result = compared(tmp_path, result="validation", keep_models=True, resume=True)
    assert result.final("fedavg") == pytest.approx(rmse_of_kept(tmp_path), rel=1e-5)


def test_no_evaluation_of_a_diverged_model_is_the_best():
    rows = [{"accuracy": 0.4, "loss": 1.0}, {"accuracy": 0.6, "loss": None}]
    assert _stopping.since_best(rows, "accuracy", max) == 1
