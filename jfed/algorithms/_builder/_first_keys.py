"""Gives a key to the functions that make the first server state and client state.

`Algorithm.init` gets only the initial model, so the key is a hash of that. Only signs enter it: the last bits of a
model differ between devices and programs, and a seed must get the same key on all.
"""

import inspect
from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed._base import _validate
from jfed.core import Tree

STATE, MEMORY = range(2)


def with_key(make: Callable | None, stream: int) -> Callable[[Tree], Tree] | None:
    """Turns a function `(params, key) -> tree` into one of `params`; any other stays as it is."""
    if make is None or not _validate.takes(make, "key"):
        return make
    _, *further = inspect.signature(make).parameters.values()
    if not any(one.name == "key" and one.default is one.empty for one in further):
        return make
    return lambda params: make(params, key=key_of(params, stream))


@jax.jit
def key_of(params: Tree, stream: int) -> jax.Array:
    """The key of an initial model, for one of the two streams."""
    key = jax.random.key(stream, impl="threefry2x32")
    is_positive = jnp.concatenate([jnp.ravel(x) > 0 for x in jax.tree.leaves(params)])
    words = jax.random.bits(jax.random.fold_in(key, 0), is_positive.shape, jnp.uint32)
    return jax.random.fold_in(jax.random.fold_in(key, 1), jnp.sum(words, where=is_positive, dtype=jnp.uint32))
