"""Collectives and compressors under `jax.pmap`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import reduces
from helpers.cases import cases
from problem import close

from jfed import collectives, compress
from jfed.collectives import compressed

KEY, X = jax.random.key(0), np.float32(np.random.default_rng(0).normal(size=(4, 17, 9)))


@pytest.mark.parametrize("name", reduces.ALL)
@pytest.mark.parametrize("devices", cases(6, further=[1, 8]))
def test_an_all_reduce_gives_each_device_the_sum(name, devices):
    x = np.arange(devices * 13, dtype=np.float32).reshape(devices, 13)
    found = jax.pmap(lambda x: reduces.options_for(name, devices)(x, "devices"), "devices")(x)
    np.testing.assert_array_equal(found, np.tile(x.sum(0), (devices, 1)))


def test_gathered_signs_add_up_as_in_numpy():
    found = jax.pmap(lambda x: compressed.gathered(compress.scaled_sign())(x, "devices"), "devices")(X)
    close(np.asarray(found), np.stack(4 * [sum(np.sign(x) * np.abs(x).mean() for x in X)]))


def summing(all_reduce):
    return lambda x: all_reduce(x, "devices", key=KEY, round=jnp.int32(1))


def two_updates(transform):
    def run(x):
        _, state = transform.update(x, transform.init(x), x, key=KEY, round=jnp.int32(0))
        return compress.decode(transform.update(x, state, x, key=KEY, round=jnp.int32(1))[0])

    return run


SPARSE = optax.chain(compress.top_k(0.25), compress.quantize(4, rounding="nearest"))
HALVES = collectives.halving_reduce_scatter, collectives.doubling_all_gather
COMPRESSED = {
    "ring": summing(compressed.ring(compress.quantize(4))),
    "two shots": summing(compressed.two_shot(SPARSE)),
    "halves": summing(compressed.in_halves(compress.drive(block=16), *HALVES)),
    "sketches": summing(compressed.summed(compress.count_sketch(3, 20))),
    "error feedback": two_updates(optax.chain(compress.error_feedback(SPARSE), compressed.averaged("devices"))),
    "PowerSGD": two_updates(compress.error_feedback(compress.power_sgd(2, axis_name="devices"))),
}


@pytest.mark.parametrize("name", cases("PowerSGD", further=sorted(COMPRESSED.keys() - {"PowerSGD"})))
def test_compression_on_devices_equals_its_simulation_on_one(name):
    close(np.asarray(jax.pmap(COMPRESSED[name], "devices")(X)), reduces.in_one(COMPRESSED[name])(X), 1e-4)
