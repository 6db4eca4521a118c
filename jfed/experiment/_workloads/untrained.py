"""Gives the global model to a client that has not trained yet, whose personal model is still the initial one.

Notation: N clients.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._training._declaration import wrapped
from jfed.core import Algorithm, Cohort, Tree


class Noted(NamedTuple):
    """The state of a method, and who has sent it anything."""

    method: Tree
    has_trained: jax.Array  # [N] bool


def with_global_model(algorithm: Algorithm, num_clients: int) -> Algorithm:
    """The method with a `Noted` state, whose `personal` is the global model until a client has sent a message."""
    personal = algorithm.personal
    assert personal is not None

    def init_fn(params: Tree) -> Noted:
        return Noted(algorithm.init(params), jnp.zeros(num_clients, bool))

    def round_fn(state: Noted, cohort: Cohort, key: jax.Array) -> tuple[Noted, dict]:
        after, metrics = algorithm.round(state.method, cohort, key)
        ids, sent = metrics["traffic"][:2] if "traffic" in metrics else (cohort.ids, cohort.weight)  # of a wrapper
        senders = jnp.where(sent > 0, ids, num_clients)
        return Noted(after, state.has_trained.at[senders].set(True, mode="drop")), metrics

    def personal_fn(state: Noted, i: jax.Array) -> Tree:
        return tree.select(state.has_trained[i], personal(state.method, i), algorithm.params(state.method))

    return wrapped(
        algorithm,
        init=init_fn,
        round=round_fn,
        params=lambda state: algorithm.params(state.method),
        personal=personal_fn,
    )
