"""Gives each random optax transform its own numbers, though `optax.chain` and `optax.partition` pass all the same key.

A transform finds its place in its arguments. Its group shows in its updates, where `optax.masked` has hidden the other
leaves. Its state declares its generator, and whoever holds the whole state numbers those that have the same one.
"""

import abc
import collections
import dataclasses
import zlib
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed._base import _noise
from jfed._training import _callers, _keys
from jfed.core import Tree

NOISE = "normal"
"""The generator of `privacy.local_gaussian`."""


class Drawing(metaclass=abc.ABCMeta):  # noqa: B024
    """States of random transforms. Their classes `register` here, and have a `generator`, which is a name."""


class Apart(metaclass=abc.ABCMeta):  # noqa: B024
    """States of transforms that give each transform within them its own numbers. Their classes `register` here."""


Apart.register(_keys.Seeded)


class Draws(NamedTuple):
    """The state of a random compressor."""

    by: dict[str, tuple]  # the name of its generator as a key, so that the state has no leaf

    @property
    def generator(self) -> str:
        """Its name; different generators make independent numbers of one key."""
        return next(iter(self.by))


Drawing.register(Draws)


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Later:
    """During an update, stands for the state of a transform whose generator an earlier one has too."""

    generator: str
    earlier: int  # how many


def numbered(state: Tree) -> tuple[Tree, dict[int, Any]]:
    """The state for one update of a chain, and what `restored` needs."""
    nodes, structure = jax.tree.flatten(state, is_leaf=_is_marker)
    counts, replaced = collections.Counter[str](), {}
    for i, node in enumerate(nodes):
        if isinstance(node, Drawing):
            generator = node.generator  # type: ignore[attr-defined]
            if counts[generator]:
                replaced[i], nodes[i] = node, Later(generator, counts[generator])
            counts[generator] += 1
    return (jax.tree.unflatten(structure, nodes) if replaced else state), replaced


def restored(state: Tree, replaced: dict[int, Any]) -> Tree:
    """Undoes `numbered` in the state after the update."""
    if not replaced:
        return state
    nodes, structure = jax.tree.flatten(state, is_leaf=_is_marker)
    return jax.tree.unflatten(structure, [replaced.get(i, node) for i, node in enumerate(nodes)])


def _is_marker(node: Any) -> bool:
    return isinstance(node, Drawing | Later)


def own_key(key: jax.Array, updates: Tree, state: Tree = ()) -> jax.Array:
    """The key of a transform with these arguments. The first one of the first group keeps the key of the chain."""
    for place in _places(updates, state):
        key = jax.random.fold_in(jax.random.fold_in(key, _keys.LINKS), place)
    return key


def own_round(round: jax.Array | int, updates: Tree, state: Tree = ()) -> jax.Array | int:
    """The round from which a transform draws what all senders share; as `own_key` is to a key."""
    for place in _places(updates, state):
        round = _noise.scramble(_noise.scramble(jnp.asarray(round, jnp.uint32)) + jnp.uint32(place))
    return round


def _places(updates: Tree, state: Tree) -> list[int]:
    leaves = jax.tree.leaves_with_path(updates, is_leaf=_is_hidden)
    places = []
    if leaves and _is_hidden(leaves[0][1]):  # groups share no leaf, so the first path names a group
        first = next((path for path, leaf in leaves if not _is_hidden(leaf)), ())
        places.append(zlib.crc32(jax.tree_util.keystr(first).encode()))
    return [*places, state.earlier] if isinstance(state, Later) else places


def _is_hidden(node: Any) -> bool:
    return isinstance(node, optax.MaskedNode)


def refuse_shared(name: str, generator: str) -> None:
    """Raises a `ValueError` if a chain in the user's own loop has two transforms that nobody has `numbered`."""
    if any(_count(value, generator) > 1 for value in _callers.containers()):
        raise ValueError(
            f"{name}(...): another transform of this chain would draw the same random numbers from its key. Wrap the "
            "whole chain in compress.seeded(...), which still takes your key= and round=."
        )


def _count(state: Any, generator: str) -> int:
    """How many transforms of a generator may draw for one leaf.

    The groups of a partition, which are a dict, share no leaf. The masks in a chain may, which counts for noise.
    """
    if isinstance(state, Drawing):
        return state.generator == generator  # type: ignore[attr-defined]
    if not isinstance(state, tuple | dict):
        return 0
    parts = list(state.values() if isinstance(state, dict) else state)
    masked = [_count(part, generator) for part in parts if isinstance(part, optax.MaskedState)]
    others = sum(_count(part, generator) for part in parts if not isinstance(part, optax.MaskedState))
    count = others + (sum(masked) if generator == NOISE and isinstance(state, tuple) else max(masked, default=0))
    return min(count, 1) if isinstance(state, Apart) else count
