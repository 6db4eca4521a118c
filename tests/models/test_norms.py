"""Group and batch normalisation against their formulas in plain JAX."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed.models import with_cpu_kernels
from jfed.models.vision import _norms

REAL = np.array([True, False, True])


def plain_group_norm(x, scale, bias):
    split = x.reshape(*x.shape[:3], 2, -1)
    centred = split - split.mean((1, 2, 4), keepdims=True)
    y = centred / jnp.sqrt(jnp.mean(centred**2, (1, 2, 4), keepdims=True) + 1e-2)
    return y.reshape(x.shape) * scale[None, None, None] + bias[None, None, None]


def plain_batch_norm(x, scale, bias):
    mean, variance = x[REAL].mean((0, 1, 2), keepdims=True), x[REAL].var((0, 1, 2), keepdims=True)
    return (x - mean) / jnp.sqrt(variance + 1e-2) * scale[None, None, None] + bias[None, None, None]


NORMS = {
    "group": (lambda *arrays: _norms.group_norm(*arrays, groups=2, epsilon=1e-2), plain_group_norm),
    "batch": (lambda *arrays: _norms.batch_norm(*arrays, REAL, epsilon=1e-2)[0], plain_batch_norm),
}


def draw(seed, shape=(3, 9, 8, 18)):  # more pixels than the kernel adds at once, and channels past a whole vector
    rng = np.random.default_rng(seed)
    return tuple(rng.normal(0.5, 1.0, size).astype(np.float32) for size in (shape, shape[-1], shape[-1]))


def close(found, expected):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=2e-5 * np.abs(b).max()), found, expected)


@pytest.mark.parametrize("name", NORMS)
def test_values_and_first_and_second_derivatives_in_both_modes_equal_those_of_the_formula(name):
    def derivatives(norm, arrays, direction):
        gradient = jax.grad(lambda *arrays: jnp.sum(jnp.sin(norm(*arrays))), (0, 1, 2))
        first, pull = jax.vjp(gradient, *arrays)
        return jax.jvp(norm, arrays, direction), first, pull(direction), jax.jvp(gradient, arrays, direction)[1]

    close(*(jax.jit(derivatives, static_argnums=0)(norm, draw(0), draw(1)) for norm in NORMS[name]))


@pytest.mark.parametrize("axes", [(1, 0, None), pytest.param((None, 0, 0), marks=pytest.mark.slow)])
def test_clients_under_vmap_have_their_own_results(axes):
    pairs = zip(draw(0, (2, 3, 3, 4)), draw(1, (2, 3, 3, 4)), axes, strict=True)
    arrays = [a if axis is None else np.stack([a, b], axis) for a, b, axis in pairs]

    def results(norm):
        return jax.jit(jax.vmap(jax.value_and_grad(lambda *arrays: jnp.sum(jnp.sin(norm(*arrays))), (0, 1)), axes))

    close(*(results(norm)(*arrays) for norm in NORMS["group"]))


def test_many_large_images_keep_the_precision_of_their_sums():
    x = np.random.default_rng(0).uniform(size=(3, 300, 300, 2)).astype(np.float32)
    norm = jax.jit(with_cpu_kernels(functools.partial(_norms.batch_norm, epsilon=0.0)))
    _, mean, variance = norm(x, np.ones(2, np.float32), np.zeros(2, np.float32), None)
    np.testing.assert_allclose(mean, x.mean((0, 1, 2), dtype=float), rtol=2e-6)
    np.testing.assert_allclose(variance, x.var((0, 1, 2), dtype=float), rtol=2e-5)


def test_constant_images_whose_variance_rounds_below_zero_stay_finite():
    x = np.broadcast_to(np.linspace(100, 900, 64, dtype=np.float32), (3, 9, 8, 64))
    y, _, variance = _norms.batch_norm(x, np.ones(64, np.float32), np.zeros(64, np.float32), None, epsilon=1e-5)
    assert variance.min() == 0 and np.isfinite(y).all()


@pytest.mark.parametrize("how", ["shard_map", "explicit"])
def test_images_on_several_devices_give_the_same_gradient(how):
    (x, scale, bias), (norm, formula) = draw(0, (8, 2, 2, 4)), NORMS["group"]
    kind = jax.sharding.AxisType.Explicit if how == "explicit" else jax.sharding.AxisType.Auto
    mesh, split, whole = jax.make_mesh((8,), ("images",), axis_types=(kind,)), jax.P("images"), jax.P()

    def gradient(norm):
        return jax.grad(lambda scale, x: jnp.sum(jnp.sin(norm(x, scale, bias))))

    sharded = jax.shard_map(gradient(norm), mesh=mesh, in_specs=(whole, split), out_specs=whole)
    with jax.set_mesh(mesh):
        placed = jax.device_put(x, jax.NamedSharding(mesh, split))
        found = jax.jit(gradient(norm) if how == "explicit" else sharded)(scale, placed)
    close(found, jax.jit(gradient(formula))(scale, x))
