"""In any map of a user, an all-reduce is as right as `lax.psum`, also beside a second axis."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import reduces
from helpers.cases import cases
from helpers.mesh_axes import assert_close
from helpers.own_maps import MAPS
from jax import P, lax

from jfed import collectives, compress
from jfed.collectives import compressed

pytestmark = pytest.mark.filterwarnings("ignore:The jitted function .* includes a pmap")

SIZES, KEY = {"data": 4, "model": 2}, jax.random.key(0)
SPECS = {"bias": P("data"), "kernel": P("data", "model"), "shared": P(), "empty": P("data")}
SUMS = {"bias": P(), "kernel": P(None, "model"), "shared": P(), "empty": P()}
SHAPES = {"bias": (4, 9), "kernel": (4, 22), "shared": (3,), "empty": (4, 0)}
TREE = {name: np.float32(np.random.default_rng(len(name)).normal(size=shape)) for name, shape in SHAPES.items()}
OTHER_MAPS = [kind for kind in MAPS if kind != "shard_map"]


def loss(tree):
    return sum(jnp.sin(x).sum() for x in jax.tree.leaves(tree))


def psum_by_leaf(tree, axis_name):
    """JAX 0.7 cannot transpose the `psum` of a tree in which only some leaves have tangents."""
    return jax.tree.map(lambda x: lax.psum(x, axis_name), tree)


@functools.cache
def results(kind, name):
    """The sums, their gradient around the map, and that of a leaf inside it; `lax.psum` has no name."""
    all_reduce = collectives.replicated(reduces.options_for(name, 4)) if name else psum_by_leaf

    def summed(tree):
        return all_reduce(tree, "data")

    def inside(tree):
        return jax.grad(lambda bias: loss(summed(tree | {"bias": bias})["bias"]))(tree["bias"])

    mapped = MAPS[kind](summed, SIZES, in_specs=(SPECS,), out_specs=SUMS)
    of_bias = MAPS[kind](inside, SIZES, in_specs=(SPECS,), out_specs=SPECS["bias"])
    return jax.jit(lambda tree: (mapped(tree), jax.grad(lambda tree: loss(mapped(tree)))(tree), of_bias(tree)))(TREE)


@pytest.mark.parametrize("kind", cases("shard_map", further=OTHER_MAPS))
@pytest.mark.parametrize("name", cases(*list(reduces.ALL)[:1], further=list(reduces.ALL)[1:]))
def test_a_replicated_all_reduce_replaces_psum_for_a_tree_of_whole_and_split_leaves(name, kind):
    found = results(kind, name)
    assert_close(found[0]["kernel"], TREE["kernel"].sum(0, keepdims=True))
    assert_close(found, results(kind, None))


def mean_by(uplink, all_reduce):
    link = collectives.all_reduced(uplink, "data", all_reduce)

    def summed(tree, axis_name, *, key, round):
        own = jax.random.fold_in(key, lax.axis_index(axis_name))
        return optax.tree.scale(4, link.update(tree, link.init(tree), key=own, round=round)[0])

    return summed


EIGHT_BITS = compress.quantize(8)
COMPRESSED = {
    "ring": collectives.replicated(compressed.ring(EIGHT_BITS)),
    "two shots": collectives.replicated(compressed.two_shot(EIGHT_BITS)),
    "gathered": collectives.replicated(compressed.gathered(EIGHT_BITS)),
    "summed": compressed.summed(compress.rotate()),
    "uplink with psum": mean_by(compress.error_feedback(compress.top_k(1.0)), collectives.replicated(lax.psum)),
    "uplink on a ring": mean_by(EIGHT_BITS, collectives.replicated(collectives.ring_all_reduce)),
    "casts on a ring": mean_by(compress.low_precision("float16"), collectives.replicated(collectives.ring_all_reduce)),
}
TABLE = [(name, kind) for name in COMPRESSED for kind in MAPS]
USUAL = [("ring", "shard_map"), ("ring", "unchecked"), ("uplink on a ring", "shard_map")]


@pytest.mark.parametrize(("name", "kind"), cases(*USUAL, further=[row for row in TABLE if row not in USUAL]))
def test_compression_leaves_the_copies_of_a_whole_array_equal(name, kind):
    def summed(tree):
        sums = COMPRESSED[name](tree, "data", key=KEY, round=1)
        return sums, sums["bias"]

    sums, copies = jax.jit(MAPS[kind](summed, SIZES, in_specs=(SPECS,), out_specs=(SUMS, P("model"))))(TREE)
    np.testing.assert_array_equal(copies[0], copies[1])
    assert_close(sums, results("vmap", None)[0], 0.1)


def test_a_replicated_ring_gathers_messages_along_the_ring():
    mapped = MAPS["shard_map"](
        lambda tree: COMPRESSED["uplink on a ring"](tree, "data", key=KEY, round=1),
        SIZES,
        in_specs=(SPECS,),
        out_specs=SUMS,
    )
    program = str(jax.make_jaxpr(mapped)(TREE))
    assert "ppermute" in program and "all_gather[" not in program
