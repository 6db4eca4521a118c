"""In any map of a user, a collective is as right as that of `lax`, also beside a second axis."""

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


@functools.cache
def results(kind, name):
    """The sums, their gradient around the map, and that of a leaf inside it; `lax.psum` has no name."""
    all_reduce = collectives.replicated(reduces.options_for(name, 4)) if name else lax.psum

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


def by_leaf(collective):
    return lambda tree, axis_name: jax.tree.map(lambda x: collective(x, axis_name), tree)


GATHERS = {
    "ring gather": collectives.ring_all_gather,
    "direct gather": collectives.direct_all_gather,
    "doubling gather": collectives.doubling_all_gather,
    "hierarchical gather": collectives.hierarchical_all_gather,
}
SCATTERS = {
    "ring scatter": collectives.ring_reduce_scatter,
    "direct scatter": collectives.direct_reduce_scatter,
    "halving scatter": collectives.halving_reduce_scatter,
}
SERVED = {"dedicated servers": collectives.dedicated_servers_all_reduce}
OTHERS = GATHERS | SCATTERS | SERVED


def sum_of_workers(x, axis_name):
    is_worker = lax.axis_index(axis_name) < 3
    return lax.psum(x * is_worker, axis_name) * is_worker


OF_LAX = dict.fromkeys(GATHERS, lax.all_gather) | dict.fromkeys(SCATTERS, lax.psum_scatter)
OF_LAX |= dict.fromkeys(SERVED, sum_of_workers)
WHOLE_NUMBERS = np.random.default_rng(0).integers(-4, 4, (16, 6))
FLOATS = {"bias": np.float32(WHOLE_NUMBERS / 3), "kernel": np.float32(WHOLE_NUMBERS / 5), "shared": TREE["bias"]}
FURTHER = {"half": WHOLE_NUMBERS.astype(jnp.bfloat16), "int": np.int32(WHOLE_NUMBERS), "bytes": np.int8(WHOLE_NUMBERS)}


def exchanged(kind, collective):
    """What each device receives, and the gradients around the map and inside it."""
    specs = {name: SPECS[name] for name in FLOATS}

    def received(floats, further):
        return jax.tree.map(lambda x: x.reshape(-1, x.shape[-1]), collective((floats, further), "data"))

    def inside(floats, further):
        return jax.grad(lambda floats: loss(received(floats, further)[0]))(floats)

    each = specs | {"shared": P("data")}, P("data")
    mapped = MAPS[kind](received, SIZES, in_specs=(specs, P("data")), out_specs=each)
    of_floats = MAPS[kind](inside, SIZES, in_specs=(specs, P("data")), out_specs=specs)
    around = jax.grad(lambda *trees: loss(mapped(*trees)[0]))
    return jax.jit(lambda *trees: (mapped(*trees), around(*trees), of_floats(*trees)))(FLOATS, FURTHER)


@pytest.mark.parametrize("kind", cases("shard_map", further=OTHER_MAPS))
@pytest.mark.parametrize("name", cases("halving scatter", further=[x for x in OTHERS if x != "halving scatter"]))
def test_a_gather_or_scatter_has_the_values_dtypes_and_gradients_of_lax(name, kind):
    found, expected = exchanged(kind, OTHERS[name]), exchanged(kind, by_leaf(OF_LAX[name]))
    assert jax.tree.map(jnp.result_type, found) == jax.tree.map(jnp.result_type, expected)
    assert_close(found, expected)


def one_bit_adam():
    return compress.one_bit_adam(0.1, warmup=1, axis_name="data")


LINKS = {
    "one_bit_adam": lambda: optax.partition(dict.fromkeys(MATRICES, one_bit_adam()), {x: x for x in MATRICES}),
    "power_sgd": lambda: compress.error_feedback(compress.power_sgd(1, axis_name="data")),
    "seeded": lambda: compress.seeded(compress.quantize(2, rounding="stochastic"), axis_name="data"),
    "averaged": lambda: optax.chain(compress.error_feedback(compress.top_k(0.5)), compressed.averaged("data")),
}
MATRICES = {"whole": np.float32(np.random.default_rng(1).normal(size=(16, 4)))}
MATRICES["split"] = np.float32(np.random.default_rng(2).normal(size=(16, 8)))
OF_MATRICES = {"whole": P("data"), "split": P("data", "model")}


def second_update(link, gradient):
    _, state = link.update(gradient, link.init(gradient))
    return compress.decode(link.update(gradient, state)[0])


@pytest.mark.parametrize("kind", cases("shard_map", further=OTHER_MAPS))
@pytest.mark.parametrize("name", cases("one_bit_adam", further=list(LINKS)[1:]))
def test_a_link_with_an_axis_updates_each_leaf_as_it_does_without_a_second_axis(name, kind):
    def update(gradient):
        return second_update(LINKS[name](), gradient)

    found = jax.jit(MAPS[kind](update, SIZES, in_specs=(OF_MATRICES,), out_specs=OF_MATRICES))(MATRICES)
    alone = jax.jit(MAPS["vmap"](update, {"data": 4}, in_specs=(P("data"),), out_specs=P("data")))
    left, right = (alone(MATRICES | {"split": half}) for half in np.split(MATRICES["split"], 2, axis=1))
    assert_close(found, {"whole": left["whole"], "split": np.hstack([left["split"], right["split"]])}, 1e-4)


def test_one_bit_adam_refuses_to_join_whole_and_split_leaves():
    update = functools.partial(second_update, one_bit_adam())
    with pytest.raises(ValueError, match=r"one_bit_adam: .* different mesh axes.* optax\.partition"):
        jax.eval_shape(MAPS["shard_map"](update, SIZES, in_specs=(OF_MATRICES,), out_specs=OF_MATRICES), MATRICES)
