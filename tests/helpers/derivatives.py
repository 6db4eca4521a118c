"""Holds the derivatives of a function under each of JAX's transforms against its finite differences, in float64."""

import jax
import jax.numpy as jnp
import numpy as np

STEP = 1e-6


def is_float(x):
    return jnp.issubdtype(jnp.result_type(x), jnp.floating)


def as_float64(tree):
    return jax.tree.map(lambda x: jnp.asarray(x, jnp.float64) if is_float(x) else x, tree)


def moved(tree, by, seed=0):
    """A tree whose floats have moved along a random direction."""
    rng = np.random.default_rng(seed)
    return jax.tree.map(lambda x: x + by * rng.normal(size=jnp.shape(x)) if is_float(x) else x, as_float64(tree))


def one_number(tree):
    """A random projection of all finite floats of a tree."""
    rng = np.random.default_rng(1)
    floats = [x for x in jax.tree.leaves(tree) if is_float(x)]
    return sum(jnp.sum(jnp.where(jnp.isfinite(x), jnp.tanh(x), 0) * rng.normal(size=jnp.shape(x))) for x in floats)


def differences(function, at, step=STEP):
    """Central differences of a function of a vector."""
    return np.array([(function(at + step * e) - function(at - step * e)) / (2 * step) for e in np.eye(len(at))])


def check_reverse(function, at, tolerance=1e-6, step=STEP):
    """`jit` of `grad` of `checkpoint` equals finite differences, not all of which are 0. Returns the gradient."""
    both = jax.jit(jax.value_and_grad(jax.checkpoint(function)))
    expected = differences(lambda x: both(x)[0], at, step)
    assert np.abs(expected).max() > 1e-4
    np.testing.assert_allclose(both(at)[1], expected, rtol=tolerance, atol=tolerance)
    return expected


def check_forward(function, at, tolerance=1e-6, step=STEP):
    """`vmap` of `jvp`, over points and directions, equals finite differences of its own values."""
    both = jax.jit(jax.vmap(lambda x, direction: jax.jvp(function, (x,), (direction,))))
    directions = np.eye(len(at))
    (above, _), (below, _) = (both(at + sign * step * directions, directions) for sign in (1, -1))
    _, found = both(at + 0 * directions, directions)
    assert np.abs(found).max() > 1e-4
    np.testing.assert_allclose(found, (above - below) / (2 * step), rtol=tolerance, atol=tolerance)
