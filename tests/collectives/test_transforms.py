"""Every collective under the transforms of JAX, on one device and on several."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.float64 import enable_x64
from helpers.transforms import assert_transforms, difference
from reduces import ALL, in_one, on_devices, options_for

from jfed import collectives, compress
from jfed.collectives import _buckets, compressed

N = 4
KEY = jax.random.key(0)
X, DIRECTION = np.random.default_rng(0).normal(size=(2, N, N, 6))
OF_SUM = np.broadcast_to(DIRECTION.sum(0), X.shape)
MAPS = {
    "vmap": in_one,
    "shard_map": functools.partial(on_devices, n=N),
    "shard_map with types": functools.partial(on_devices, n=N, check_vma=True),
}
maps = pytest.mark.parametrize("kind", cases("vmap", further=list(MAPS)[1:]))


@pytest.fixture(autouse=True)
def in_float64():
    with enable_x64(True):
        yield


def table(rows, *quick):
    return pytest.mark.parametrize("name", cases(*quick, further=[name for name in rows if name not in quick]))


EXACT = {name: (options_for(name, N), OF_SUM) for name in ALL}
EXACT |= {
    name: (getattr(collectives, name), np.broadcast_to(DIRECTION, (N, *X.shape)))
    for name in collectives.__all__
    if name.endswith("all_gather")
}
EXACT |= {name: (getattr(collectives, name), OF_SUM[0]) for name in collectives.__all__ if name.endswith("scatter")}


@maps
@table(EXACT, "ring")
def test_an_exact_collective_has_its_derivative(name, kind):
    collective, expected = EXACT[name]
    assert_transforms(MAPS[kind](lambda x: collective(x, "devices")), X, DIRECTION, expected, tolerance=1e-12)


def as_sum(make):
    """The all-reduce of a link that averages."""

    def all_reduce(compressor):
        link = make(compressor)
        return lambda x, axis_name, **draws: N * link.update(x, link.init(x), **draws)[0]

    return all_reduce


def beside(all_reduce):
    return as_sum(lambda compressor: collectives.all_reduced(compressor, "devices", all_reduce))


COMPRESSED = {
    "gathered": compressed.gathered,
    "two_shot": compressed.two_shot,
    "ring": compressed.ring,
    "butterfly": lambda x: compressed.in_halves(x, collectives.halving_reduce_scatter, collectives.doubling_all_gather),
    "averaged": as_sum(lambda compressor: optax.chain(compressor, compressed.averaged("devices"))),
    "beside psum": beside(jax.lax.psum),
    "beside a ring": beside(collectives.ring_all_reduce),
    "beside a server": beside(collectives.parameter_server_all_reduce),
}


def summing(all_reduce, kind="vmap"):
    return MAPS[kind](lambda x: all_reduce(x, "devices", key=KEY, round=2))


@pytest.mark.parametrize(
    ("rounding", "kind"),
    cases(
        ("low_precision:bfloat16", "vmap"),
        further=[("low_precision:float16", "shard_map with types"), ("qsgd:7", "shard_map"), ("rotate+sign", "vmap")],
    ),
)
@table(COMPRESSED, "ring", "beside a ring")
def test_rounding_leaves_the_derivative_of_the_sum(name, rounding, kind):
    all_reduce = COMPRESSED[name](compress.named(rounding))
    assert_transforms(summing(all_reduce, kind), X, DIRECTION, OF_SUM, tolerance=1e-5)


SMOOTH = {name: (make, compress.top_k(0.5)) for name, make in COMPRESSED.items()}
SMOOTH |= {
    "summed": (compressed.summed, compress.random_k(0.5)),
    "a sketch beside a ring": (COMPRESSED["beside a ring"], compress.count_sketch(3, 5)),
    "PowerSGD beside a ring": (COMPRESSED["beside a ring"], compress.error_feedback(compress.power_sgd(1))),
}


@table(SMOOTH, "gathered")
def test_without_rounding_the_derivative_is_a_finite_difference(name):
    make, compressor = SMOOTH[name]
    total = summing(make(compressor))
    assert_transforms(total, X, DIRECTION, difference(total, X, DIRECTION), tolerance=1e-6)


@table(COMPRESSED, "gathered")
def test_floats_of_16_bits_keep_their_derivative_on_the_wire(name):
    all_reduce = summing(COMPRESSED[name](compress.top_k(1.0)))
    tangent = jax.jit(lambda x, y: jax.jvp(all_reduce, (x,), (y,))[1])(
        *(x.astype(jnp.bfloat16) for x in (X, DIRECTION))
    )
    np.testing.assert_allclose(np.float64(tangent), OF_SUM, atol=0.1)


@pytest.mark.parametrize("rounding", cases("low_precision:bfloat16", further=["quantize:4"]))
def test_an_absent_device_has_no_share_in_the_derivative(rounding):
    link, present = collectives.all_reduced(rounding, "devices"), jnp.arange(N) > 0
    mean = in_one(lambda x: link.update(x, link.init(x), key=KEY, present=present)[0])
    np.testing.assert_allclose(jax.jvp(mean, (X,), (DIRECTION,))[1][0], DIRECTION[1:].mean(0), atol=1e-6)


@pytest.mark.slow
def test_buckets_leave_the_derivative_of_the_sum():
    ring = compressed.ring(compress.quantize(4))
    link = collectives.all_reduced("quantize:4", "devices", collectives.ring_all_reduce)

    def both(x):
        parts, buckets = [x[:1], x[1:]], [[0], [1]]
        means = link.update(parts, link.init(parts), key=KEY, _buckets=buckets)[0]
        return N * jnp.concatenate(means) + jnp.concatenate(
            _buckets.all_reduced(ring, parts, "devices", buckets, key=KEY)
        )

    assert_transforms(MAPS["shard_map"](both), X, DIRECTION, 2 * OF_SUM, tolerance=1e-5)
