"""A user's strategy, schedule, all-reduce and optimizer stand beside jfed's, on equal terms."""

import jax
import numpy as np
import optax
import pytest
from helpers import manual
from helpers.small_comparisons import TEST, TRAIN

from jfed import collectives, core, declare, mesh, models, parallel, run
from jfed.experiment._workloads.distributed import costs

OPTIONS = {"devices": 2, "rounds": 2, "seeds": 1, "local_steps": 4, "batch_size": 32}
MINE = """
import jax, optax
from jfed.parallel import schedules

def exchange(x, axis_name):
    return x + jax.lax.ppermute(x, axis_name, [(0, 1), (1, 0)])

def lazy(x, axis_name):
    return x

def all_forward_first(devices, microbatches):
    return schedules.gpipe(devices, microbatches)

def adaptive(learning_rate, eps=1.0):
    return optax.adam(learning_rate, eps=eps)

def falling(progress):
    return 1 - progress
"""


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(MINE)


def compared(methods, **values):
    return run.compare(methods, models.mlp(4, 16, 3), TRAIN, TEST, **OPTIONS | values)


def assert_equal_rows(own, built_in, **values):
    result = compared({"own": own, "built in": built_in}, **values)
    np.testing.assert_allclose(result["own"]["loss"], result["built in"]["loss"], rtol=1e-5)
    np.testing.assert_allclose(result["own"]["step_bytes"], result["built in"]["step_bytes"], rtol=0.02)
    assert (
        "(only" not in result.caption.partition("Batch size")[2].partition("Hyperparameters")[0].partition("Tested")[0]
    )


def test_the_diloco_of_the_manual_equals_the_built_in_one():
    mine = manual.function(manual.DOCS / "language_models.md", "my_diloco")
    assert_equal_rows(mine, "diloco", optimizer="adamw", learning_rate=0.01, warmup=3, clip=0.1, outer_rate=0.5)


def undeclared(loss, mesh, learning_rate, local_steps, outer_rate=0.7):
    outer = optax.sgd(outer_rate, 0.9, nesterov=True)
    return parallel.diloco(loss, inner=optax.sgd(learning_rate), outer=outer, workers=mesh, steps=local_steps)


def test_a_function_that_returns_diloco_takes_as_many_steps():
    assert_equal_rows(undeclared, "diloco", out="run")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "built_in"),
    [
        ("data_parallel:all_reduce=mine.py:exchange", "ring"),
        ("mesh:all_reduce=mine.py:exchange", "mesh:all_reduce=doubling"),
        ("pipeline:schedule=mine.py:all_forward_first", "pipeline:schedule=gpipe"),
        (
            "ring:optimizer=mine.py:adaptive:eps=1e-8,lr_schedule=mine.py:falling",
            "ring:optimizer=adam,lr_schedule=linear",
        ),
    ],
)
def test_a_function_of_a_file_stands_where_a_name_does(own, built_in):
    assert_equal_rows(own, built_in, learning_rate=0.05)


def hiding_its_steps(loss, mesh, learning_rate, local_steps):
    method = undeclared(loss, mesh, learning_rate, local_steps)
    return core.Algorithm(method.init, lambda *given: method.round(*given), method.params)


@declare.strategy("In threes", steps="period")
def in_threes(loss, optimizer, mesh, period=3):
    return parallel.local_sgd(loss, optimizer, workers=mesh, steps=period)


@pytest.mark.parametrize(
    ("methods", "values", "message"),
    [
        ([hiding_its_steps], {}, r"@declare.strategy\(NAME, steps='local_steps'\)"),
        ([in_threes], {}, "takes 3 steps at a time. Give local_steps=3"),
        ([undeclared, "diloco"], {"outer_rate": 0.5}, "write diloco:outer_rate=VALUE"),
        ([undeclared], {"warmup": 2}, "warmup.*makes its own optimizer"),
        (["data_parallel:all_reduce=mine.py:lazy"], {}, "all_reduce=lazy"),
        (["pipeline:schedule=mine.py:falling"], {}, r"write a function \(devices, microbatches\)"),
    ],
)
def test_what_would_be_unfair_or_wrong_is_named_before_training(methods, values, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        compared(methods, **values)
    assert not (tmp_path / "runs").exists()


def leaf_by_leaf(tree, axis_name):
    for hop in (1, 2):
        tree = jax.tree.map(jax.numpy.add, tree, jax.lax.ppermute(tree, axis_name, [(i, i ^ hop) for i in range(4)]))
    return tree


@pytest.mark.parametrize(
    ("all_reduce", "rounds"), [(jax.lax.psum, 1), (leaf_by_leaf, 2), (collectives.ring_all_reduce, 6)]
)
def test_each_round_of_messages_waits_for_the_link_once(all_reduce, rounds):
    model, workers = models.mlp(4, 16, 3), mesh.make((4,), ("data",))
    step = parallel.data_parallel(models.cross_entropy(model), optax.sgd(0.1), workers=workers, all_reduce=all_reduce)
    state = jax.eval_shape(lambda: step.init(model.init(jax.random.key(0))))
    traffic = costs.traffic_of(step, 4, state, jax.tree.map(lambda x: x[:8], TRAIN))
    assert traffic.seconds(costs.Link(1.0, 0.0, "")) == pytest.approx(rounds)
    assert traffic.seconds(costs.Link(0.0, 1.0, "")) == pytest.approx(traffic.sent)
