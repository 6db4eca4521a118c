"""Minimises a convex quadratic form over the probability simplex, in a compiled program.

The minimiser of `a Q a` over the simplex is `x / sum(x)`, where x minimises `x Q x / 2 - sum(x)` over `x >= 0`: both
have the same optimality conditions. A primal-dual interior-point method finds x. Unlike projected gradient descent, it
needs no more steps if Q is badly conditioned.

Notation: C unknowns; s the multipliers of `x >= 0`.
"""

import jax
import jax.numpy as jnp

_STEPS = 30
_RIDGE = 1e-6  # on a diagonal of ones; a singular form then has one minimiser
_CENTRING = 0.2  # each step aims at this share of the mean of `x s`
_SMALLEST = 1e-14  # of that aim and of the diagonal, so that nothing underflows


def minimiser(form: jax.Array, allowed: jax.Array) -> jax.Array:
    """The weights [C] that minimise a positive semidefinite form [C, C], with 0 where `allowed` [C] is False."""
    eye = jnp.eye(len(form), dtype=bool)
    form = jnp.where(jnp.outer(allowed, allowed), form, 0)
    form = form / jnp.maximum(jnp.max(form), jnp.finfo(form.dtype).tiny)
    scale = jnp.where(allowed, jax.lax.rsqrt(jnp.maximum(jnp.diag(form), _SMALLEST)), 1)
    matrix = jnp.where(eye, 1 + _RIDGE, form * jnp.outer(scale, scale))
    target = jnp.where(allowed, scale / jnp.max(scale), -1)

    def step(_: jax.Array, point: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        x, s = point
        aim = jnp.maximum(_CENTRING * jnp.mean(x * s), _SMALLEST)
        gradient = jnp.matmul(matrix, x, precision="highest") - target
        dx = jnp.linalg.solve(matrix + jnp.diag(s / x), aim / x - gradient)
        ds = (aim - s * dx) / x - s
        shrinks_by = jnp.maximum(jnp.max(-dx / x), jnp.max(-ds / s))
        length = 0.99 / jnp.maximum(shrinks_by, 0.99)  # both stay above 0
        return x + length * dx, s + length * ds

    x, _ = jax.lax.fori_loop(0, _STEPS, step, (jnp.ones_like(target), jnp.ones_like(target)))
    weights = jnp.where(allowed, x * scale, 0)
    return weights / jnp.maximum(jnp.sum(weights), jnp.finfo(form.dtype).tiny)
