"""The keys of a machine in a deployment: the round's public key, and a secret for noise that no other machine knows.

A secret is drawn from the operating system for one message and is never stored, so neither a restart nor a request that
is repeated can bring the same noise back. Whatever declares noise finds it in `shared.key`. Draws that all machines
must share, such as a rotation, take `public(shared)`. In a simulation both are the round's key.
"""

import os
from typing import NamedTuple

import jax
import numpy as np

from jfed._training import _chacha20
from jfed._training._influence import OwnNoise
from jfed.core import Shared, Summation, Tree

WORDS = _chacha20.WORDS


class Keys(NamedTuple):
    """The keys of one machine in one round."""

    public: jax.Array
    secret: jax.Array


class SecretNoise(NamedTuple):
    """Stands for `OwnNoise` while a node sends. The uplink's key will not do, since a compressor may send its seed."""

    key: jax.Array


def fresh() -> np.ndarray:
    """The words of a new secret, [WORDS] uint32."""
    return np.frombuffer(os.urandom(4 * WORDS), np.uint32)


def as_key(words: jax.Array) -> jax.Array:
    """The key of these words; a run that version 0.8 or earlier has stored has only two."""
    return jax.random.wrap_key_data(words, impl=_chacha20.GENERATOR if len(words) == WORDS else "threefry2x32")


def deployed(shared: Shared, secret: jax.Array | None) -> Shared:
    """The same inputs with a machine's secret as their key; unchanged without one."""
    return shared if secret is None else shared._replace(key=secret, machine_keys=Keys(shared.key, secret))


def public(shared: Shared) -> jax.Array:
    """The key that all machines have."""
    return shared.key if shared.machine_keys is None else shared.machine_keys.public


def for_summation(summed_as: Summation, shared: Shared) -> Shared:
    """The inputs of a summation, whose key is the machine's secret if it declares noise."""
    if shared.machine_keys is None:
        return shared
    return shared._replace(key=shared.machine_keys.secret if summed_as.apart else shared.machine_keys.public)


def lent(state: Tree, secret: jax.Array) -> Tree:
    """The state of an uplink, in which each link with noise has a key of its own."""
    nodes, structure = jax.tree.flatten(state, is_leaf=lambda node: isinstance(node, OwnNoise))
    keyed = [SecretNoise(jax.random.fold_in(secret, i)) if isinstance(x, OwnNoise) else x for i, x in enumerate(nodes)]
    return jax.tree.unflatten(structure, keyed)


def taken_back(state: Tree) -> Tree:
    """Undoes `lent`."""
    nodes, structure = jax.tree.flatten(state, is_leaf=lambda node: isinstance(node, SecretNoise))
    return jax.tree.unflatten(structure, [OwnNoise() if isinstance(x, SecretNoise) else x for x in nodes])
