"""What a round and a summation tell each other, if the summation protects the whole message of any method.

Such a summation declares a `Protection`. The round then marks the arrays of each message with the nodes below.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed._base import _marks
from jfed.core import Summation, Tree

_WORD = 32


class Protection(NamedTuple):
    """The mark on the `encode` of such a summation.

    Attributes:
      scale: `(message, shared, row) -> []`, the factor by which differential privacy shortens a message. A
        summation that has it gets `Parted` messages, and its divisor stands for the number of clients that report.
        Its metric `"is_used"` says whether the server may step along the sum.
      fewest: the updates that a secure sum must hold before the server may decrypt it. A summation that has it gets
        the payloads of linear compressors, and rounds `OnGrid` arrays.
      public_participation: whether the guarantee holds whoever takes part when, unless examples decide it.
      packed: `codes -> arrays`, those that travel.
      fitted: `(weighted message, row) -> (factor, row)`, by which a message is shortened to fit a grid.
      noise_of: the clients whose shares of noise a sum needs for its guarantee.
      differentiable: of a summation that rounds, the same one with `Carried` codes, which passes derivatives.
    """

    scale: Callable | None = None
    fewest: int = 0
    public_participation: bool = False
    packed: Callable[[Tree], Tree] = lambda codes: packed(codes)
    fitted: Callable | None = None
    noise_of: int = 0
    differentiable: Summation | None = None


class Carried(NamedTuple):
    """The codes of a message or of a sum, beside zeros that have its derivative and are not sent."""

    codes: Tree
    zeros: list[jax.Array]


@functools.partial(jax.tree_util.register_dataclass, data_fields=["message"], meta_fields=["parts", "counts", "model"])
@dataclasses.dataclass(frozen=True)
class Parted:
    """A message whose parts have units of their own, such as an update and a control variate."""

    message: Tree
    parts: tuple[int, ...]  # for each leaf the number of its part, from 0
    counts: frozenset[int]  # the parts by whose sums the server divides others
    model: int | None = None  # the part of the entry "model", in which methods send its change


@functools.partial(jax.tree_util.register_dataclass, data_fields=["values"], meta_fields=["bits", "is_unit"])
@dataclasses.dataclass(frozen=True)
class OnGrid:
    """An array that a secure sum rounds to a grid which all clients share."""

    values: Any
    bits: int
    is_unit: bool = False  # whether it is a whole private message, whose norm must stay at most 1 after rounding


class Wide(NamedTuple):
    """An array that may be far larger than an update, to which a secure sum gives 64 bits and a wider range."""

    values: Any


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Static:
    """A value that travels beside arrays, such as their structure."""

    value: Any


def is_on_grid(node: Any) -> bool:
    """Whether a node of a message is an `OnGrid`."""
    return isinstance(node, OnGrid)


def without_grid(message: Tree) -> Tree:
    """The message with the values of each `OnGrid` in its place."""
    return jax.tree.map(lambda x: x.values if is_on_grid(x) else x, message, is_leaf=is_on_grid)


def in_shapes(flat: jax.Array, shapes: Sequence[tuple[int, ...]]) -> list[jax.Array]:
    """The arrays that a vector holds one after another."""
    ends = list(itertools.accumulate(map(math.prod, shapes)))
    return [x.reshape(shape) for x, shape in zip(jnp.split(flat, ends[:-1]), shapes, strict=True)]


def packed(codes: Tree) -> Tree:
    """The message that travels: 32 numbers of an `OnGrid` become a word for each of their bits."""

    def planes(array: OnGrid) -> jax.Array:
        rows = jnp.pad(array.values.reshape(-1), (0, -array.values.size % _WORD)).reshape(-1, 1, _WORD)
        bits = (rows >> jnp.arange(array.bits, dtype=jnp.uint32)[None, :, None]) & 1
        return jnp.sum(bits << jnp.arange(_WORD, dtype=jnp.uint32)[None, None], 2, dtype=jnp.uint32)

    return jax.tree.map(lambda x: planes(x) if is_on_grid(x) else x, codes, is_leaf=is_on_grid)


def unpacked(message: Tree, like: Tree) -> Tree:
    """Undoes `packed` for codes of these shapes, up to multiples of the modulus."""

    def numbers(array: OnGrid, planes: jax.Array) -> OnGrid:
        bits = (planes[:, :, None] >> jnp.arange(_WORD, dtype=jnp.uint32)[None, None]) & 1
        flat = jnp.sum(bits << jnp.arange(array.bits, dtype=jnp.uint32)[None, :, None], 1, dtype=jnp.uint32)
        return OnGrid(flat.reshape(-1)[: array.values.size].reshape(array.values.shape), array.bits)

    return jax.tree.map(lambda x, sent: numbers(x, sent) if is_on_grid(x) else sent, like, message, is_leaf=is_on_grid)


def signed(codes: OnGrid) -> jax.Array:
    """The int32 that a sum of codes stands for, modulo the power of two of its bits."""
    spare = _WORD - codes.bits
    return (codes.values << spare).astype(jnp.int32) >> spare


def protection_of(summed_as: Summation | None) -> Protection:
    """What a summation declares; by default nothing."""
    return _marks.of(getattr(summed_as, "encode", None)).protects or Protection()


def is_private(summed_as: Summation | None) -> bool:
    """Whether a summation gives differential privacy to whole messages."""
    return protection_of(summed_as).scale is not None
