"""Reduces a term of a loss to one value for each example."""

import jax
import jax.numpy as jnp


def by_example(values: jax.Array) -> jax.Array:
    """The mean of values [B, ...] over the tokens or pixels of each example, [B]."""
    return jnp.mean(values.reshape(len(values), -1), 1)
