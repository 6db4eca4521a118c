"""Sums messages as a round does, without a round."""

import functools

import jax
import jax.numpy as jnp

from jfed import tree
from jfed.core import Cohort, Shared


@functools.partial(jax.jit, static_argnums=0)
def summed(summation, messages, weight, key, state=None, lost=None):
    """`(sum, state, metrics)` of messages [C, ...], each given its weight; clients of weight 0 are absent.

    Those that are `lost`, [C] bool, drop out after the round has begun.
    """
    count = weight.shape[0]
    shared = Shared({}, (), key, jnp.int32(0))
    clients = Cohort(jnp.arange(count), *jnp.ones((3, count), int), weight)
    one = jax.tree.map(lambda x: x[0], messages)
    state = summation.init(one) if state is None else state
    rows = summation.prepare(state, shared, clients)

    def encode(message, client, row):
        return summation.encode(jax.tree.map(lambda x: client.weight * x, message), shared, client, row)

    codes = jax.vmap(encode)(messages, clients, rows)
    if lost is not None:
        clients = clients._replace(weight=jnp.where(lost, 0.0, weight))
        codes = tree.select(~lost, codes, tree.zeros(codes))
    total = jax.tree.map(lambda x: jnp.sum(x, 0, dtype=x.dtype), codes)
    return summation.decode(total, state, shared, clients, rows)
