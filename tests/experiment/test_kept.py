"""A finished run keeps the models that it has tested, and a resumed one keeps the costs that it has stored."""

import json

import numpy as np
import pytest
from helpers.cases import cases
from helpers.small_comparisons import MODEL, TEST, TRAIN, compared

from jfed import data, experiment, messages, report, run
from jfed.experiment.training import _keeping, _training
from jfed.report import _stored_costs

OWN = {"train": data.population(TRAIN, [40] * 6), "test": data.population(TEST, [10] * 6), "num_clients": ...}


def loss_of(folder, method, rows=slice(None), **which):
    model, params = experiment.load_model(folder, method, model=MODEL, **which)
    logits = np.asarray(model.apply(params, TEST["x"][rows]), float)
    return np.mean(np.log(np.exp(logits).sum(1)) - logits[np.arange(len(logits)), TEST["y"][rows]])


def mean_over_clients(folder, method):
    return np.mean([loss_of(folder, method, slice(10 * i, 10 * i + 10), client=i) for i in range(6)])


def test_the_global_model_is_kept_however_large_the_state_and_follows_further_rounds(tmp_path, monkeypatch):
    monkeypatch.setattr(_training, "_SMALL_STATE", 1)
    for rounds in (1, 2):
        result = compared(["scaffold"], tmp_path, rounds=rounds, resume=True)
        assert loss_of(tmp_path, "scaffold") == pytest.approx(result["scaffold"]["loss"][0, -1], rel=1e-5)
        assert not list(tmp_path.rglob("checkpoints"))


@pytest.mark.parametrize("method", cases("ditto", "perfedavg_fo", further=["local_only", "pfedme", "dpsgd"]))
def test_the_models_that_clients_are_tested_with_are_kept(method, tmp_path):
    result = compared([method], tmp_path, rounds=2, **OWN | ({"cohort": ...} if method == "dpsgd" else {}))
    assert mean_over_clients(tmp_path, method) == pytest.approx(result[method]["loss"][0, -1], rel=1e-5)


def test_above_their_size_a_run_says_so_before_it_trains_and_gives_them_when_asked(tmp_path, monkeypatch):
    events, log = [], report.log
    monkeypatch.setattr(_keeping, "_MOST_BYTES", 100)
    monkeypatch.setattr(messages, "note", events.append)
    monkeypatch.setattr(report, "log", lambda *row: (events.append("a row"), log(*row)))
    compared(["ditto"], tmp_path, rounds=2, **OWN)
    assert any("models of clients are not kept" in text for text in events[: events.index("a row")])
    loss_of(tmp_path, "ditto")
    with pytest.raises(ValueError, match="too large.*keep_models=True"):
        loss_of(tmp_path, "ditto", client=0)
    result = compared(["ditto"], tmp_path, rounds=2, resume=True, keep_models=True, **OWN)
    assert mean_over_clients(tmp_path, "ditto") == pytest.approx(result["ditto"]["loss"][0, -1], rel=1e-5)


def test_a_model_is_loaded_only_for_the_round_that_the_table_reports(tmp_path):
    given = {"rounds": 3, "every": 1, "metric": "loss", "order": max, "resume": True}  # the first round is the "best"
    curve = compared(["fedavg"], tmp_path, **given)["fedavg"]["loss"][0]
    compared(["fedavg"], tmp_path, result="best", **given)
    with pytest.raises(ValueError, match="kept the model of round 3, but its table now reports round 1"):
        loss_of(tmp_path, "fedavg")
    assert loss_of(tmp_path, "fedavg", round=3) == pytest.approx(curve[-1], rel=1e-5)
    compared(["fedavg"], tmp_path, result="best", keep_models=True, **given)
    assert loss_of(tmp_path, "fedavg") == pytest.approx(curve[0], rel=1e-5)
    compared(["fedavg"], tmp_path, **given)
    assert loss_of(tmp_path, "fedavg") == pytest.approx(curve[-1], rel=1e-5)


def test_each_round_costs_what_was_counted_when_it_was_trained(tmp_path):
    _stored_costs.keep(tmp_path, {"round": 2, "step_bytes": 10}, 2)
    _stored_costs.keep(tmp_path, {"round": 3, "step_bytes": 100}, 3)
    assert _stored_costs.summed(tmp_path, "step_bytes", np.arange(1, 6), 1).tolist() == [10, 20, 120, 121, 122]
    _stored_costs.keep(tmp_path, None, 0)  # it starts again
    assert _stored_costs.summed(tmp_path, "step_bytes", np.arange(1, 3), 1).tolist() == [1, 2]


@pytest.mark.slow
def test_a_resumed_language_model_shows_the_bytes_that_it_has_stored(tmp_path):
    (tmp_path / "input.txt").write_text("to be or not to be\n" * 40)
    given = {"tokenizer": "characters", "length": 8, "batch_size": 4, "local_steps": 1, "devices": 2, "every": 1}
    given |= {"seeds": 1, "out": tmp_path / "out", "resume": True}
    arguments = ["ring"], "transformer:width=8,layers=1,heads=2", str(tmp_path / "input.txt")
    today = run.compare(*arguments, rounds=2, **given)["ring"]["step_bytes"].item()
    path = tmp_path / "out/ring/summary.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"step_bytes": 100}))  # as another version has counted
    assert run.compare(*arguments, rounds=3, **given)["ring"]["bytes_sent"][0].tolist() == [100, 200, 200 + today]
