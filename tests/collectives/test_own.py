"""A user's all-reduce may be written for one array or for a tree, and one that does not sum is named."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import manual
from jax import lax

from jfed import analysis, collectives, compress, mesh, models, parallel
from jfed.collectives import _own

MODEL, KEY, SGD = models.logistic_regression(4, 2), jax.random.key(0), optax.sgd(0.1)
LOSS = models.cross_entropy(MODEL)
BATCH = {"x": np.random.default_rng(0).normal(size=(8, 4)).astype(np.float32), "y": np.arange(8) % 2}
doubling = manual.function(manual.DOCS / "compression.md", "doubling")


def four():
    return mesh.make((4,), ("data",))


METHODS = {
    "data_parallel": lambda **given: parallel.data_parallel(LOSS, SGD, workers=four(), **given),
    "two axes": lambda **given: parallel.data_parallel(LOSS, SGD, workers=mesh.make((2, 2), ("a", "b")), **given),
    "uplink": lambda **given: parallel.data_parallel(LOSS, SGD, workers=four(), uplink=compress.random_k(0.5), **given),
    "diloco": lambda **given: parallel.diloco(LOSS, inner=SGD, workers=four(), steps=2, **given),
    "on_mesh": lambda **given: parallel.on_mesh(MODEL, SGD, mesh=four(), batch=BATCH, **given),
}


def one_hop(x, axis_name):
    return x + lax.ppermute(x, axis_name, [(i, i ^ 1) for i in range(lax.axis_size(axis_name))])


def trace(method):
    jax.eval_shape(lambda: method.round(method.init(MODEL.init(KEY)), BATCH, KEY))


def trace_with(all_reduce, workers=4):
    trace(parallel.data_parallel(LOSS, SGD, workers=workers, all_reduce=all_reduce))


@pytest.mark.parametrize("name", METHODS)
def test_the_doubling_of_the_manual_has_the_results_and_bytes_of_the_built_in_one(name):
    def stepped(all_reduce):
        method = METHODS[name](all_reduce=all_reduce)
        given = method.init(MODEL.init(KEY)), BATCH, KEY
        return method.params(jax.jit(method.round)(*given)[0]), analysis.count.traced(method.round, *given).sent

    jax.tree.map(np.testing.assert_array_equal, stepped(doubling), stepped(collectives.doubling_all_reduce))


@pytest.mark.parametrize("name", METHODS)
def test_a_lacking_hop_is_named(name):
    with pytest.raises(ValueError, match=r"all_reduce=one_hop.*worker 2 gets 0 times the x of worker 0. Check"):
        trace(METHODS[name](all_reduce=one_hop))


@pytest.mark.parametrize(
    ("all_reduce", "words"),
    [
        (lax.pmean, "the mean, not the sum"),
        (lambda x, axis: x + lax.ppermute(x, axis, [(1, 0)]), "does not sum"),
        (lax.all_gather, "shaped like x"),
        (lambda x, axis: None, "returns None"),
    ],
)
def test_other_mistakes_are_named(all_reduce, words):
    with pytest.raises(ValueError, match=words):
        trace_with(all_reduce, four())


def test_one_that_forgets_the_remainder_of_its_chunks_is_named():
    def whole_chunks(x, axis_name):
        end = x.size - x.size % lax.axis_size(axis_name)
        return x.at[:end].set(lax.psum(x[:end], axis_name))

    with pytest.raises(ValueError, match="does not sum.*19 entries. Pad x to a multiple of 4"):
        trace_with(whole_chunks)


def test_it_is_tried_for_devices_that_do_not_exist():
    link = collectives.all_reduced(optax.identity(), "data", one_hop)
    spread = mesh.shard_map(mesh=jax.sharding.AbstractMesh((32,), ("data",)), in_specs=jax.P(), out_specs=jax.P())
    with pytest.raises(ValueError, match="on 32 workers"):
        jax.eval_shape(spread(lambda x: link.update(x, ())[0]), jnp.ones(3))


def test_a_lossy_one_passes_if_it_is_close_or_takes_a_key_and_all_workers_agree():
    def rounded(x):
        return jnp.round(8 * x) / 8

    trace_with(lambda x, axis: lax.psum(rounded(x), axis))
    trace_with(lambda x, axis, *, key: lax.psum(x * jax.random.bernoulli(key, 0.5, x.shape), axis))
    with pytest.raises(ValueError, match="results differ"):
        trace_with(lambda x, axis: x - rounded(x) + lax.psum(rounded(x), axis))
    with pytest.raises(ValueError, match="misses the sum"):
        trace_with(lambda x, axis: lax.psum(jnp.sign(x), axis))


def test_one_for_trees_gets_the_tree():
    summed = _own.for_trees("test", lambda x, axis: {"shared": lax.psum(x["shared"], axis), "local": x["local"]})
    sums = jax.vmap(lambda x: summed({"shared": x, "local": x}, "i"), axis_name="i")(jnp.arange(2.0))
    assert (sums["shared"].tolist(), sums["local"].tolist()) == ([1, 1], [0, 1])


def test_those_of_jfed_are_taken_as_they_are():
    in_groups = functools.partial(collectives.hierarchical_all_reduce, group=2)
    for all_reduce in (lax.psum, in_groups, collectives.compressed.ring("sign"), _own.for_trees("test", doubling)):
        assert _own.for_trees("test", all_reduce) is all_reduce
