"""Averages the replies of a round in Python, and applies the option `aggregator`: its attack, and its defence.

Both act on what would travel, so a trained model counts as its change from the model that its client was sent.

Notation: R replies.
"""

import collections
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import aggregate, tree
from jfed._base import _origins
from jfed._gpu import compiler
from jfed._training import _keys, _optimizer
from jfed.aggregate._rows import traits
from jfed.algorithms._builder import _at_server, _shares
from jfed.algorithms._python import _arrays
from jfed.core import Tree

_LARGE = 2**15  # numbers of an array from which a compiled mean is faster than numpy's
_AT_ONCE = 10  # arrays that it adds in one call, so that one program serves any number


class Row(NamedTuple):
    """A reply, with arrays of numpy."""

    id: int
    weight: float
    message: Tree
    starts: list[np.ndarray | None]  # for each of its trained parameters, the one that was sent; or empty


class Aggregator:
    """The two parts of an aggregator, of which either may be missing.

    Attributes:
      has_attack: whether malicious clients replace their messages, before the round sees them.
      defence: what `server.mean` computes, or None for the weighted mean.
    """

    def __init__(self, where: str, given: Any):
        links, attack = [] if given is None else _optimizer.links(given), None
        origin = _origins.of(links[0]) if len(links) == 1 else None
        self._attack_has_state = False
        if origin is not None and origin.factory is aggregate.attacked:
            arguments = dict(zip(("aggregator", "attack", "is_malicious"), origin.args, strict=False)) | origin.kwargs
            given, attack = (
                arguments["aggregator"],
                aggregate.attacked(**arguments | {"aggregator": _at_server.stacking()}),
            )
            self._attack_has_state = isinstance(arguments["attack"], optax.GradientTransformation)
        self.has_attack, self._attack = (
            attack is not None,
            attack and attack._replace(update=compiler.jit(attack.update)),
        )
        self.defence = None if given is None else _optimizer.transform_of(where, "aggregator", given)
        self.is_robust = given is not None and not traits(given).is_mean
        self._defend = self.defence and compiler.jit(self.defence.update)

    def first_state(self, params: Tree) -> Tree:
        """That of the defence, after that of the attack if it has one, for messages like the model."""
        state = () if self.defence is None else self.defence.init(params)
        if self._attack is not None and self._attack_has_state:
            state = self._attack.init(params), state
        return _optimizer.strongly_typed(state)

    def attacked(
        self, rows: list[Row], state: Tree, params: Tree, key: jax.Array, round: int, slots: int
    ) -> tuple[list[Tree], Tree]:
        """The messages after the attack, and the next state. Attackers know the messages of the shapes of their own."""
        assert self._attack is not None
        own, of_defence = state if self._attack_has_state else ((), state)
        params = params if self._attack_has_state else None
        messages, groups = [row.message for row in rows], collections.defaultdict[Any, list[int]](list)
        for place, row in enumerate(rows):
            groups[_arrays.shapes(row.message)].append(place)
        for places in groups.values():
            stack, given = _stack_of([rows[place] for place in places], slots)
            sent, own = self._attack.update(stack, own, params, key=key, round=np.int32(round), **given)
            changed = jax.device_get(sent.messages)
            for i, place in enumerate(places):
                before, after = (jax.tree.map(lambda x, i=i: x[i], one) for one in (stack, changed))
                if not jax.tree.all(jax.tree.map(np.array_equal, before, after)):  # honest ones keep their bits
                    messages[place] = _arrays.copied(_changes(after, rows[place].starts))
        return messages, (own, of_defence) if self._attack_has_state else state

    def aggregated(
        self, rows: list[Row], state: Tree, params: Tree, key: jax.Array, round: int, slots: int
    ) -> tuple[Tree, Tree]:
        """The aggregate of the defence, and its next state."""
        assert self._defend is not None
        stack, given = _stack_of(rows, slots)
        key = jax.random.split(key)[1] if self.has_attack else key  # as `aggregate.attacked` passes it on
        of_attack, own = state if self._attack_has_state else ((), state)
        change, own = self._defend(stack, own, params, key=key, round=np.int32(round), **given)
        state = (of_attack, own) if self._attack_has_state else own
        starts = mean([row.starts for row in rows], [row.weight for row in rows])
        return _arrays.copied(_changes(jax.device_get(change), starts)), state


def mean(messages: Sequence[Tree], weights: Sequence[float]) -> Tree:
    """The weighted mean of trees of numpy's arrays; a `Share` is averaged over those that have a weight there."""
    of_arrays = functools.partial(_mean_of_arrays, (np.asarray(weights, float) / np.sum(weights)).tolist())
    if not _shares.has_shares(messages[0]):
        return jax.tree.map(of_arrays, *messages)
    weighted = jax.device_get([_shares.weighted(jax.tree.map(jnp.asarray, message)) for message in messages])
    return _arrays.copied(_shares.averaged(jax.tree.map(of_arrays, *weighted)))


def _mean_of_arrays(fractions: list[float], *arrays: np.ndarray) -> np.ndarray:
    """Adds up differences from the first, which are small, so that their sum is exact in more digits."""
    first = np.asarray(arrays[0], tree.wide_dtype(arrays[0]))
    total, pairs = np.zeros_like(first), list(zip(fractions, arrays, strict=True))
    if first.size < _LARGE:
        return first + _added(total, first, pairs).astype(first.dtype)
    pairs += [(0.0, arrays[0])] * (-len(pairs) % _AT_ONCE)
    for start in range(0, len(pairs), _AT_ONCE):
        total = _added_in_one_pass(total, first, pairs[start : start + _AT_ONCE])
    return first + np.asarray(total)


def _added(total: Any, first: Any, pairs: list[tuple[float, Any]]) -> Any:
    for fraction, x in pairs:
        total = total + fraction * (x - first)
    return total


_added_in_one_pass = compiler.jit(_added)


def _changes(message: Tree, starts: list[np.ndarray | None]) -> Tree:
    """Turns trained parameters into their changes, and these back."""
    leaves, structure = jax.tree.flatten(message)
    starts = starts if len(starts) == len(leaves) else [None] * len(leaves)  # the round may have replaced it
    changes = [x if start is None else start - x for x, start in zip(leaves, starts, strict=True)]
    return jax.tree.unflatten(structure, changes)


def _stack_of(rows: list[Row], slots: int) -> tuple[Tree, dict[str, np.ndarray]]:
    """The arguments of an aggregator, with few different numbers of slots."""
    if _shares.has_shares(rows[0].message):
        raise ValueError(
            "aggregator: the messages contain a Share, but an attack or a robust aggregator needs whole messages. "
            "Leave out the aggregator and the attack, or make clients send plain arrays."
        )
    count = _arrays.slots_for(len(rows), slots)
    empty = count - len(rows)
    ids = np.array([row.id for row in rows] + [_keys.NO_CLIENT] * empty, np.int32)
    weights = np.array([row.weight for row in rows] + [0] * empty, jnp.result_type(float))
    return _arrays.stacked([_changes(row.message, row.starts) for row in rows], count), {"ids": ids, "weights": weights}
