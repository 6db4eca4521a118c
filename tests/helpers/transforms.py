"""Holds a function of one float or array against its expected derivative, under each transform of JAX."""

import functools
import importlib.util
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np


@functools.cache
def common_tests(folder, name="test_common"):
    """The module with the table of a folder's parts."""
    path = Path(__file__).parents[1] / folder / f"{name}.py"
    spec = importlib.util.spec_from_file_location(f"{name}_{folder}", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def difference(f, x, direction, step=1e-6):
    """The central finite difference of a function along a direction."""
    f = jax.jit(f)
    return (np.asarray(f(x + step * direction)) - np.asarray(f(x - step * direction))) / (2 * step)


def assert_transforms(f, x, direction, expected, *, tolerance):
    """Checks `jvp`, `grad`, `grad` of `checkpoint` and `grad` of `vmap`; each also returns the value of `jit`."""
    x, direction = jnp.asarray(x), jnp.asarray(direction)
    weights = np.random.default_rng(9).normal(size=np.shape(expected))
    compiled = jax.jit(f)  # so that each transform gets a traced program, as it does of a round
    value, scale = compiled(x), max(np.abs(expected).max(), 1.0)

    def of_twice(x):
        return jnp.mean(jax.vmap(compiled)(jnp.stack([x, x])), 0)

    def weighted(x, transformed):
        result = transformed(x)
        return jnp.sum(weights * result), result

    found, tangent = jax.jit(lambda x: jax.jvp(f, (x,), (direction,)))(x)
    np.testing.assert_allclose(found, value, atol=1e-5, err_msg="jvp")
    np.testing.assert_allclose(tangent, expected, rtol=0, atol=tolerance * scale, err_msg="jvp")
    for name, transformed in {"grad": compiled, "checkpoint": jax.checkpoint(f), "vmap": of_twice}.items():
        gradient, found = jax.jit(jax.grad(weighted, has_aux=True), static_argnums=1)(x, transformed)
        np.testing.assert_allclose(found, value, atol=1e-5, err_msg=name)
        slope, allowed = np.sum(gradient * direction), tolerance * scale * np.linalg.norm(weights)
        np.testing.assert_allclose(slope, np.sum(weights * expected), rtol=0, atol=allowed, err_msg=name)
