"""On a GPU, compressors select the same numbers as elsewhere, and no loop makes the host wait."""

import runpy
from pathlib import Path

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import collectives, compress, mesh
from jfed._jax import bodies
from jfed.compress import _select

pytestmark = pytest.mark.usefixtures("pretended_gpu")
COMPRESSORS = runpy.run_path(str(Path(__file__).with_name("test_common.py")))["COMPRESSORS"]
KEY = jax.random.key(0)


def open_loops(function, *arguments):
    return bodies.find(jax.make_jaxpr(function)(*arguments).jaxpr, bodies.While)


def sent(compressor, x):
    compressor = optax.with_extra_args_support(compressor)
    return compressor.update(x, compressor.init(x), x, key=KEY, round=jnp.int32(0))[0]


@pytest.mark.parametrize("name", COMPRESSORS)
def test_no_loop_ends_on_a_computed_value(name):
    update = [jax.ShapeDtypeStruct(shape, np.float32) for shape in ((8, 8), (512, 256))]
    assert not open_loops(lambda x: compress.decode(sent(COMPRESSORS[name].make(), x)), update)


def test_nor_does_one_under_error_feedback_or_on_a_ring():
    x, ring = jax.ShapeDtypeStruct((4, 2**19), np.float32), collectives.compressed.ring(compress.top_k(0.01))
    specs = {"mesh": mesh.make((4,), ("data",)), "in_specs": jax.P("data"), "out_specs": jax.P("data")}
    assert not open_loops(lambda x: sent(compress.error_feedback(compress.top_k(0.01)), x), x)
    assert not open_loops(jax.shard_map(lambda x: ring(x, "data", key=KEY), **specs), x)


@pytest.mark.parametrize(("size", "dtype"), cases((100, "float32"), (5000, "float32"), further=[(5000, "float64")]))
def test_the_search_finds_what_a_stable_sort_does(size, dtype):
    rng = np.random.default_rng(0)
    normal = rng.normal(size=size).astype(dtype)
    neighbours = 1 + np.finfo(dtype).eps * rng.permutation(size).astype(dtype)
    odd = np.where(rng.random(size) < 0.1, rng.choice([np.inf, -np.inf, 1e-30, 0.0], size), normal).astype(dtype)
    with jax.enable_x64(dtype == "float64"):
        search = jax.jit(lambda x, k: _select.among_largest(x, k))
        for x in (normal, normal.round(), neighbours, odd, 0 * normal):
            for k in (1, size // 3, size):
                assert np.flatnonzero(search(x, k)).tolist() == sorted(np.argsort(-abs(x), stable=True)[:k])


@pytest.mark.parametrize(
    "make",
    cases(
        lambda: optax.chain(compress.top_k(0.1), compress.quantize(4)),
        further=[lambda: compress.top_k(0.3, block=(4, 4)), lambda: compress.threshold(1.0, capacity=0.5)],
    ),
)
def test_arrays_of_one_shape_share_a_search_and_keep_their_messages(make):
    update = [*np.random.default_rng(0).normal(size=(3, 6, 10)).astype(np.float32), np.arange(9.0), np.arange(4)]
    program = jax.make_jaxpr(lambda x: sent(make(), x))(update)
    assert [eqn.primitive.name for eqn in bodies.equations(program.jaxpr)].count("sort") == 2
    with jax.default_device("cpu"):
        on_cpu = sent(make(), update)
    chex.assert_trees_all_equal(sent(make(), update), on_cpu)
