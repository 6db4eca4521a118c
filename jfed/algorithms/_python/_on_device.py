"""Keeps the arrays of a round in Python on an accelerator until its code reads them.

Replies stay there within an eighth of the device's memory. `server.mean` averages them on the device, unless there is
an `aggregator`. It adds in another order than the host, so reading a message changes the last bits of the mean.

Notation: C slots of one call of an exchange's program.
"""

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._gpu import compiler
from jfed._host import _machine
from jfed.algorithms._python import _arrays
from jfed.core import Tree


class Stack:
    """The messages [C, ...] of one call. The first that is read brings all to the host, in one transfer."""

    def __init__(self, messages: Tree):
        self.messages, self.is_on_device = messages, True

    def row(self, slot: int) -> Tree:
        """One message, as views of numpy's arrays."""
        if self.is_on_device:
            self.messages, self.is_on_device = jax.tree.map(_arrays.on_host, self.messages), False
        return jax.tree.map(lambda x: x[slot], self.messages)


class Unread:
    """Stands for a message in a `Stack`; `shown` turns its arrays into what the round sees."""

    def __init__(self, stack: Stack, slot: int, shown: Callable[[Tree], Any]):
        self.stack, self.slot, self._shown = stack, slot, shown

    @functools.cached_property
    def message(self) -> Any:
        """The message on the host."""
        return self._shown(self.stack.row(self.slot))


def mean(messages: Sequence[Any], weights: Sequence[float]) -> Tree | None:
    """The weighted mean as numpy's arrays; None unless all messages are on the device, and of one shape."""
    if not all(isinstance(x, Unread) and x.stack.is_on_device for x in messages):
        return None
    by_stack = collections.defaultdict[Stack, list](list)
    for message, fraction in zip(messages, np.divide(weights, np.sum(weights)), strict=True):
        by_stack[message.stack].append((message.slot, fraction))
    if len({_arrays.shapes(stack.messages) for stack in by_stack}) > 1:
        return None
    first = _row(messages[0].stack.messages, messages[0].slot)
    total = first
    for stack, pairs in by_stack.items():
        slots, fractions = zip(*pairs, strict=True)
        of_slots = np.bincount(slots, fractions, minlength=len(jax.tree.leaves(stack.messages)[0]))
        total = _added(total, first, stack.messages, of_slots)
    return jax.tree.map(lambda x: _arrays.on_host(x)[()], total)


@jax.jit
def _row(stack: Tree, slot: jax.Array) -> Tree:
    return tree.wide(tree.take(stack, slot))


@compiler.jit
def _added(total: Tree, first: Tree, stack: Tree, fractions: jax.Array) -> Tree:
    """Adds differences from the first message, as the host's mean does; `fractions` [C] weigh them."""

    def one(total: jax.Array, first: jax.Array, rows: jax.Array) -> jax.Array:
        return total + jnp.tensordot(fractions.astype(first.dtype), rows - first[None], 1, precision="highest")

    return jax.tree.map(one, total, first, stack)


class GlobalModel:
    """The latest global model on both sides of an accelerator's link, which it then crosses only once."""

    def __init__(self) -> None:
        self._on_device: list[jax.Array] = []
        self._on_host: list[np.ndarray] = []

    def keep(self, on_device: Tree, on_host: Tree) -> None:
        """Notes two forms of a model; nothing may change `on_host` afterwards."""
        if _machine.on_accelerator() and _arrays.shapes(on_device) == _arrays.shapes(on_host):
            self._on_device, self._on_host = jax.tree.leaves(on_device), jax.tree.leaves(on_host)

    def to_host(self, params: Tree) -> Tree:
        """A model as new arrays of numpy."""
        known = dict(zip(map(id, self._on_device), self._on_host, strict=True))
        return _arrays.copied(jax.tree.map(lambda x: known.get(id(x), x), params))

    def to_device(self, params: Tree) -> Tree:
        """Any tree on the device, without a transfer of the arrays that still equal those of the model."""
        leaves, structure = jax.tree.flatten(params)
        for place, (x, on_host, on_device) in enumerate(zip(leaves, self._on_host, self._on_device, strict=False)):
            if not on_device.is_deleted() and _have_equal_bits(x, on_host):
                leaves[place] = on_device
        return jax.device_put(jax.tree.unflatten(structure, leaves))


def _have_equal_bits(x: Any, y: Any) -> bool:
    if not isinstance(x, np.ndarray) or (x.shape, x.dtype) != (y.shape, y.dtype) or x.itemsize > 8:
        return False
    return np.array_equal(x.view(f"u{x.itemsize}"), y.view(f"u{x.itemsize}"))
