"""A strategy on a corpus logs, saves and stops between any two steps, and keeps the model that its table reports."""

import os
import shutil
import signal
from pathlib import Path

import chex
import jax
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import checkpoint, declare, experiment, messages, models, parallel, report, run
from jfed.experiment._workloads.distributed import local_steps
from jfed.experiment._workloads.text import workload
from jfed.experiment.training import _saver, _step_log

TOKENS = np.cumsum(np.random.default_rng(0).integers(1, 4, 41 * 6), dtype=np.uint16) % 23
SMALL = "transformer:width=8,layers=1,heads=2,dropout=0.1"
OPTIONS = {"length": 6, "rounds": 4, "every": 2, "seeds": 1, "local_steps": 5, "batch_size": 8, "devices": 2}
TIMES = {"seconds", "tokens_per_second", "mfu"}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    TOKENS.tofile("tokens.bin")


def compared(method="ring", model=SMALL, train="tokens.bin", **values):
    return run.compare({"it": method}, model, train, **{"out": "run", "learning_rate": 0.02} | OPTIONS | values)


def stopped_at(step, monkeypatch, **values):
    """Sends SIGTERM when the loss of a step is known; returns the steps that the run has saved."""
    add = _step_log.StepLog.add

    def signalling(self, steps, *measured):
        add(self, steps, *measured)
        if steps == step:
            os.kill(os.getpid(), signal.SIGTERM)

    with monkeypatch.context() as patched, pytest.raises(SystemExit, match="143"):
        patched.setattr(_step_log.StepLog, "add", signalling)
        compared(**values)
    return checkpoint.latest("run/it/checkpoints/between_rows")


def results_in(out):
    rows = [{name: x for name, x in row.items() if name not in TIMES} for row in report.rows(f"{out}/it")]
    return rows, Path(out, "it/steps.csv").read_text(), Path(out, "it/model/model.safetensors").read_bytes()


@pytest.mark.parametrize(
    ("method", "step"),
    cases(
        ("ring", 16),
        further=[
            *[("ring", 12), ("fsdp", 2), ("single", 4), ("mesh:pipe=2", 16), ("zero2", 14), ("tensor", 11)],
            *[("diloco", 12), ("diloco", 4), ("diloco:workers=1,pipe=2", 1), ("eager_diloco:workers=4", 16)],
            ("streaming_diloco:workers=1,fsdp=true,delay=1", 13),  # with a fragment in flight
        ],
    ),
)
def test_a_run_stops_within_two_steps_of_sigterm_and_resumes_to_the_same_bits(method, step, monkeypatch):
    assert stopped_at(step, monkeypatch, method=method) == step + 1
    compared(method, resume=True)
    compared(method, out="unbroken")
    assert results_in("run") == results_in("unbroken")
    assert [path.name for path in Path("run/it/checkpoints").iterdir()] == ["step_00000004"]


@pytest.mark.parametrize(
    "method", cases("ring", further=["fsdp", "diloco", "streaming_diloco:delay=2", "diloco:workers=1"])
)
def test_single_steps_train_as_whole_rounds_do(method, monkeypatch):
    """The model has dropout, so the keys of the steps matter."""
    found = compared(method)["it"]
    monkeypatch.setattr(workload._OnDevices, "_stepwise", lambda *given: None)
    expected = compared(method, out="rounds")["it"]
    for column in ("loss", "train_loss", "trained_tokens"):
        np.testing.assert_allclose(found[column], expected[column], rtol=1e-5)


@pytest.mark.slow
def test_workers_go_on_in_the_middle_of_a_round_on_other_axes(monkeypatch):
    assert stopped_at(12, monkeypatch, method="diloco:workers=2,tensor=2", devices=4) == 13
    found = compared("diloco:workers=2,fsdp=true", devices=4, resume=True, accept_changes=True)["it"]
    np.testing.assert_allclose(found["loss"], compared("diloco", out="unbroken")["it"]["loss"], rtol=1e-4)


@declare.strategy("Two outer steps a round")
def twice(loss, optimizer, mesh):
    return parallel.diloco(loss, inner=optimizer, workers=mesh, steps=2)


@pytest.mark.slow
@pytest.mark.parametrize(("step", "rounds"), [(4, 3), (2, 1)])
def test_a_checkpoint_of_whole_rounds_of_diloco_goes_on_step_by_step(step, rounds, monkeypatch):
    """Earlier versions wrote such checkpoints. The second run is shortened to end at its checkpoint."""
    values = {"method": twice, "local_steps": 4, "every": 3}
    with monkeypatch.context() as patched:
        patched.setattr(local_steps, "local_round_of", lambda step, steps: None)
        assert stopped_at(step, monkeypatch, **values, rounds=3) == step + 2
    found = compared(**values, rounds=rounds, resume=True)["it"]
    expected = compared(**values, rounds=rounds, out="unbroken")["it"]
    for column in ("loss", "train_loss"):
        np.testing.assert_allclose(found[column], expected[column], rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("step", [5, 6])
def test_a_run_with_two_outer_steps_a_round_resumes_at_and_after_the_first(step, monkeypatch):
    values = {"method": twice, "local_steps": 4}
    assert stopped_at(step, monkeypatch, **values) == step + 1
    compared(**values, resume=True)
    compared(**values, out="unbroken")
    assert results_in("run") == results_in("unbroken")


def damage(folder):
    next(path for path in sorted(folder.rglob("*")) if path.is_file() and path.name != "jfed.json").write_text("lost")


@pytest.mark.parametrize("fault", cases(further=["damaged", "rows lost", "outdated", "half written"]))
def test_a_checkpoint_between_rows_that_cannot_serve_is_passed_over(fault, monkeypatch):
    stopped_at(12, monkeypatch)
    between = Path("run/it/checkpoints/between_rows")
    if fault == "damaged":
        damage(between)
    elif fault == "rows lost":
        Path("run/it/metrics.jsonl").write_text("")
    elif fault == "half written":
        shutil.copytree(between / "step_00000013", between / "step_00000017.saving")
    else:  # as if the run were killed between saving its last row and removing the older checkpoints
        shutil.copytree(between, "kept")
        compared(resume=True)
        shutil.copytree("kept", between)
        Path("run/it/summary.json").unlink()
    compared(resume=True)
    compared(out="unbroken")
    assert results_in("run") == results_in("unbroken")


def test_a_run_saves_by_the_clock_before_its_first_evaluation(monkeypatch):
    saved, save = [], checkpoint.save
    monkeypatch.setattr(_saver, "_PAUSE", 0.0)
    monkeypatch.setattr(_saver, "_SHARE", 1e9)
    monkeypatch.setattr(checkpoint, "save", lambda *given: saved.append(given[0].name) or save(*given))
    compared(rounds=1, every=1)
    assert saved[0] == "between_rows" and saved[-1] == "checkpoints"


def test_the_log_has_each_step_and_a_row_the_mean_of_its_last_round_its_rate_and_its_mfu():
    curves = compared(warmup=4, lr_schedule="cosine:0.1")["it"]
    steps, losses, norms = np.loadtxt("run/it/steps.csv", delimiter=",", skiprows=1).T
    assert steps.tolist() == list(range(1, 21))
    np.testing.assert_allclose(curves["train_loss"][0], [losses[5:10].mean(), losses[15:].mean()], rtol=1e-6)
    np.testing.assert_allclose(curves["gradient_norm"][0], norms[[9, 19]], rtol=1e-6)
    schedule = optax.warmup_cosine_decay_schedule(0, 0.02, 4, 20, 0.002)
    np.testing.assert_allclose(curves["learning_rate"][0], [schedule(9), schedule(19)], rtol=1e-5)
    assert 0 < curves["mfu"][0, -1] < 1 and "mfu" in report.read_comparison("run").table(columns=["mfu"]).lower()


@pytest.mark.parametrize(("method", "workers"), cases(further=[("diloco", 1), ("ring", 1), ("diloco:workers=4", 4)]))
def test_a_run_takes_no_step_beyond_those_asked_for(method, workers):
    steps = []

    def counting(learning_rate):
        def counted(updates, params):
            jax.debug.callback(steps.append, jax.tree.leaves(updates)[0])  # once for each worker of a device
            return updates

        return optax.chain(optax.stateless(counted), optax.sgd(learning_rate))

    curves = compared(method, devices=1, optimizer=counting, rounds=1)["it"]
    jax.effects_barrier()
    assert len(steps) == 5 * workers and curves["step_seconds"][0, -1] > 0 and curves["device_bytes"][0, -1] > 0


def loss_of(model, params, tokens):
    x, y = (tokens[first:][: (len(tokens) - 1) // 6 * 6].reshape(-1, 6).astype(int) for first in (0, 1))
    return float(optax.softmax_cross_entropy_with_integer_labels(model.apply(params, x), y).mean())


@pytest.fixture
def held_out():
    """The held-out splits of the folder "corpus" have other tokens, so an early round is best."""
    Path("corpus").mkdir()
    held_out = {
        "val": np.random.default_rng(1).integers(0, 23, 61),
        "test": np.random.default_rng(2).integers(0, 23, 61),
    }
    for name, tokens in (held_out | {"train": TOKENS}).items():
        np.save(f"corpus/{name}_000.npy", tokens)
    return held_out


FEDERATED = {"result": "validation", "method": "fedavg", "devices": None, "num_clients": 2, "optimizer": "adamw"}


@pytest.mark.parametrize(
    "choice", cases({"patience": 2}, further=[{"result": "validation"}, {"result": "best"}, FEDERATED])
)
def test_the_exported_model_is_the_one_that_the_table_reports(choice, held_out):
    result = compared(train="corpus", every=1, rounds=8, **choice)
    (chosen,), curves, exported = result.chosen_round("it"), result["it"], models.pretrained("run/it/model")
    assert chosen < report.rows("run/it")[-1]["round"]
    assert loss_of(*exported, held_out["test"]) == pytest.approx(result.final("it")[0], rel=1e-4)
    if choice != {"result": "best"}:
        assert loss_of(*exported, held_out["val"]) == pytest.approx(np.nanmin(curves["validation_loss"]), rel=1e-4)


@pytest.mark.slow
def test_another_choice_of_the_round_exports_the_last_model_again_or_says_which_is_kept(held_out):
    options = {"train": "corpus", "every": 1, "rounds": 8, "resume": True}
    best = compared(result="best", **options).final("it")[0]
    with pytest.raises(ValueError, match="only as it was kept by default.*Leave out keep_models"):
        compared(result="best", keep_models=True, **options)
    assert loss_of(*models.pretrained("run/it/model"), held_out["test"]) == pytest.approx(best, rel=1e-4)
    last = compared(result="last", keep_models=True, **options).final("it")[0]
    assert last > best
    for model in (models.pretrained("run/it/model"), experiment.load_model("run", "it")):
        assert loss_of(*model, held_out["test"]) == pytest.approx(last, rel=1e-4)
    with pytest.warns(messages.Notice, match="it/model is the model of round 8"):
        compared(result="best", **options)


@pytest.mark.parametrize("method", cases("ring", further=["fedavg"]))
def test_a_model_that_transformers_cannot_read_is_kept_as_arrays(method):
    own = {"devices": None, "num_clients": 2} if method == "fedavg" else {}
    result = compared(method, "char_gru:4,8", **own)
    assert loss_of(*experiment.load_model("run", "it"), TOKENS[216:241]) == pytest.approx(result.final("it")[0], 1e-5)


@pytest.mark.parametrize(("method", "size"), cases(("ring", 3), further=[("fsdp", 3), ("single", 2), ("ring", 2)]))
def test_gradient_accumulation_steps_multiply_the_batch(method, size):
    """Two devices cannot share a microbatch of 3, so each takes whole ones."""
    options = {"model": "char_gru:4,8", "rounds": 1}
    found = compared(method, batch_size=size, gradient_accumulation_steps=4, **options)
    assert found["it"]["trained_tokens"][0, -1] == 5 * 4 * size * 6
    stored = Path("run/config.yaml").read_text()
    assert f"batch_size: {size}\n" in stored and "gradient_accumulation_steps: 4" in stored
    assert "accumulate:" not in stored
    compared(method, batch_size=4 * size, out="whole", **options)
    ours, whole = (experiment.load_model(out, "it")[1] for out in ("run", "whole"))
    chex.assert_trees_all_close(ours, whole, atol=2e-4)
