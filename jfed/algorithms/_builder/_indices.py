"""Gives batches the indices of their examples, in the programs that read them.

Works draw their batches in many ways, but all take the same rows of each leaf. So the row numbers travel as one more
leaf, which a client's function gets once it has asked for it.
"""

import contextvars
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed._training import _linked
from jfed.core import Cohort, Shared, Tree

_LEAF = "row in the population"
_START: contextvars.ContextVar[jax.Array] = contextvars.ContextVar("start")


class Needed(Exception):
    """A function has read `batch.indices`, and the examples have none yet."""


def on_demand(function: Callable) -> Callable:
    """Lets a function `(shared, client, ...)` of a work read `batch.indices`; it is traced again if it does."""

    @functools.wraps(function)
    def called(shared: Shared, client: Cohort, *rest: Any) -> Tree:
        try:
            return function(shared, client, *rest)
        except Needed:
            examples = shared.examples
        if not isinstance(examples, dict) or _linked.store_of(examples) is not None:
            raise ValueError(
                "batch.indices: it works only if the clients' examples are a dict of arrays, and not a graph. Pass "
                "examples such as {'x': x, 'y': y}."
            )
        rows = jnp.arange(len(jax.tree.leaves(examples)[0]), dtype=jnp.int32)
        return _called_at_start(function, shared._replace(examples=examples | {_LEAF: rows}), client, *rest)

    return called


def _called_at_start(function: Callable, shared: Shared, client: Cohort, *rest: Any) -> Tree:
    """An inner function that named the context variable could not be pickled."""
    token = _START.set(client.start)
    try:
        return function(shared, client, *rest)
    finally:
        _START.reset(token)


def split(examples: Tree) -> tuple[Tree, jax.Array | None]:
    """The examples of a batch as the user has them, and their indices, [B], if they have any."""
    if not isinstance(examples, dict) or _LEAF not in examples:
        return examples, None
    own = dict(examples)
    return own, own.pop(_LEAF) - _START.get()
