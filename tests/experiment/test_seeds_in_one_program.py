"""On one accelerator, the seeds of a small run share a `vmap`."""

import jax
import jax.extend
import numpy as np
import optax
import pytest
from helpers import tiny_models
from helpers.small_comparisons import cells_of

from jfed import checkpoint, clients, mesh, models, report, run
from jfed._distributed import _processes
from jfed._training import _choices
from jfed.experiment.training import _checks, _seeds
from jfed.run import _together

Y = np.arange(80) % 2
ROWS = {"x": (np.random.default_rng(0).normal(size=(80, 6)) + Y[:, None]).astype("f4"), "y": Y}


@pytest.fixture(autouse=True)
def calls(pretended_gpu, monkeypatch):
    """Pretends that there is one GPU; returns the first round of each run in each call of their program."""
    monkeypatch.setattr(_processes, "device_count", lambda: 1)
    seen, program = [], _together._program

    def noting(algorithm, sampler, rounds, runs):
        seen.append([first for *_, first in runs])
        return program(algorithm, sampler, rounds, runs)

    monkeypatch.setattr(_together, "_program", noting)
    return seen


def compared(out, **options):
    options = {"num_clients": 4, "partition": "dirichlet:0.5", "rounds": 5, "every": 2, "seeds": 3} | options
    return run.compare(["scaffold"], "logistic_regression", ROWS, ROWS, out=out, **options)["scaffold"]["loss"]


def test_seeds_in_one_program_train_as_they_do_alone(tmp_path, calls):
    alone = compared(tmp_path / "alone", client_map=clients.lanes(1), rounds=4)
    assert not calls and len(set(np.ravel(alone))) == np.size(alone)
    np.testing.assert_allclose(compared(tmp_path / "together", rounds=4), alone, rtol=1e-5)
    assert calls == [[0, 0, 0], [2, 2, 2]]


@pytest.mark.slow
def test_seeds_that_were_saved_at_different_rounds_resume_to_the_same_bits(tmp_path, monkeypatch):
    whole, log, logged = compared(tmp_path / "whole"), report.log, []

    def interrupting(seed, row):
        logged.append(row["round"])
        if logged.count(4) == 2:
            raise KeyboardInterrupt
        log(seed, row)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(report, "log", interrupting)
        compared(tmp_path / "parts")
    assert sorted(checkpoint.latest(folder) for folder in (tmp_path / "parts").rglob("checkpoints")) == [2, 2, 4]
    np.testing.assert_array_equal(compared(tmp_path / "parts", resume=True), whole)


@pytest.mark.slow
@pytest.mark.parametrize(("first", "sizes"), [(1, [3]), (2, [2, 3])])
def test_seeds_go_on_in_the_program_that_they_began_with_when_others_are_added(first, sizes, tmp_path, calls):
    whole = compared(tmp_path / "whole", seeds=first, rounds=4)
    compared(tmp_path / "parts", seeds=first, rounds=2)
    calls.clear()
    np.testing.assert_array_equal(compared(tmp_path / "parts", rounds=4, resume=True)[:first], whole)
    assert list(dict.fromkeys(map(len, calls))) == sizes and calls[-2:] == [[0, 0, 0], [2, 2, 2]]


@pytest.fixture
def split_model():
    return models.lora(*models.pretrained(tiny_models.FOLDER / "llama", mesh=mesh.make(2, ("model",))), rank=2)


@pytest.mark.slow
def test_a_split_model_that_a_comparison_does_not_use_leaves_its_seeds_in_one_program(split_model, tmp_path, calls):
    compared(tmp_path / "run", rounds=2)
    assert calls == [[0, 0, 0]]


@pytest.mark.slow
def test_seeds_train_alone_if_a_check_of_the_device_has_timed_another_width(tmp_path, calls, monkeypatch):
    monkeypatch.setattr(_choices, "of_job", lambda work, shared: _choices.Choice("", "", width=2, in_place_of=4))
    compared(tmp_path / "run", rounds=2, seeds=2)
    assert not calls


@pytest.mark.slow
def test_seeds_train_alone_if_an_operation_has_no_rule_for_vmap(tmp_path, calls):
    unbatched = jax.extend.core.Primitive("unbatched")
    unbatched.def_abstract_eval(lambda x: x)
    unbatched.def_impl(lambda x: x)
    jax.interpreters.mlir.register_lowering(unbatched, lambda context, x: [x])
    server = optax.chain(optax.stateless(lambda updates, params: jax.tree.map(unbatched.bind, updates)), optax.sgd(1.0))
    options = {"num_clients": 4, "rounds": 2, "seeds": 2, "out": tmp_path / "run", "server": server}
    result = run.compare(["federated"], "logistic_regression", ROWS, ROWS, **options)
    assert np.isfinite(result["federated"]["loss"]).all() and not calls


@pytest.mark.slow
def test_a_branch_that_no_seed_takes_calls_nothing(tmp_path):
    called = []

    def guarded(updates, params):
        jax.lax.cond(optax.tree.norm(updates) > 1e9, lambda: jax.debug.callback(called.append, 1), lambda: None)
        return updates

    server = optax.chain(optax.stateless(guarded), optax.sgd(1.0))
    options = {"num_clients": 4, "rounds": 2, "seeds": 2, "out": tmp_path / "run", "server": server}
    run.compare(["federated"], "logistic_regression", ROWS, ROWS, **options)
    assert not called


@pytest.mark.slow
def test_jobs_of_one_seed_each_have_the_bits_of_the_whole_comparison(tmp_path):
    for seed in range(3):
        options = {"num_clients": 4, "partition": "dirichlet:0.5", "rounds": 2, "seeds": 3, "job": {"seed": seed}}
        run.compare(["scaffold"], "logistic_regression", ROWS, ROWS, out=tmp_path / "jobs", every=2, **options)
    found = compared(tmp_path / "jobs", rounds=2, resume=True)
    np.testing.assert_array_equal(found, compared(tmp_path / "whole", rounds=2))


@pytest.mark.slow
@pytest.mark.parametrize("around", [lambda loss: loss, jax.jit], ids=["plain", "jit"])
def test_a_run_that_reads_a_split_model_needs_its_own_mesh(around, split_model):
    tokens = np.random.default_rng(0).integers(3, 20, (12, 7))
    rows, loss = {"x": tokens, "y": tokens}, around(models.cross_entropy(split_model))
    (cell,) = cells_of(["fedavg"], train=rows, test=rows, model=split_model, loss=loss)
    assert _seeds._needs_more(_checks.traced(cell, "loss", 1), "device")
