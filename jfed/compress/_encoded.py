"""The nodes of a message."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from jfed.core import Tree


class Bound(NamedTuple):
    """What a compressor C declares about its error, for `compress.constants`.

    Attributes:
      error: E|C(x) - x|^2 <= error |x|^2 for all x.
      unbiased: whether E C(x) = x.
      covariance: E<C(x) - x, C'(y) - y> / <x, y> for two unbiased senders: 0 if they draw independently, and `error` if
        they draw alike.
      keeps_values: whether the payload holds some numbers of x unchanged, and the others become 0.
    """

    error: float
    unbiased: bool = False
    covariance: float = 0.0
    keeps_values: bool = False

    @staticmethod
    def of_keeping(fraction: float, scaled: bool = False) -> "Bound":
        """The bound of keeping the largest or a random fraction of the numbers, which may be divided by it."""
        return Bound(1 / fraction - 1, unbiased=True) if scaled else Bound(1 - fraction, keeps_values=True)


class Decoder(NamedTuple):
    """Restores an array from its message; part of the message's tree structure, and not sent.

    Attributes:
      name: of the compressor.
      function: `(payload, rest, *settings) -> array`.
      settings: further arguments of `function`, hashable.
      contraction: whether |C(x) - x|^2 <= (1 - delta) |x|^2 for all x, with a delta above 0.
      linear: whether the sum of payloads is the payload of the sum.
      packed: arrays of `rest` with packed codes or positions, and their layout.
    """

    name: str
    function: Callable
    settings: tuple
    contraction: bool
    linear: bool
    packed: tuple[tuple[str, Any], ...] = ()


@functools.partial(jax.tree_util.register_dataclass, data_fields=["payload", "rest"], meta_fields=["decoder", "bound"])
@dataclasses.dataclass(frozen=True)
class Encoded:
    """The message of one array.

    Attributes:
      payload: floating arrays, or their messages from a later link.
      rest: packed codes, positions, scales.
      decoder: restores the array.
      bound: of the error, if one is known; like the decoder, it is not sent.
    """

    payload: dict[str, Tree]
    rest: dict[str, jax.Array]
    decoder: Decoder
    bound: Bound | None = None


def is_encoded(node: Any) -> bool:
    """Returns whether a node of a message is an `Encoded` array."""
    return isinstance(node, Encoded)


def nodes(message: Tree) -> list[Encoded]:
    """Returns all `Encoded` nodes of a message, outer ones first."""
    found = []
    for node in jax.tree.leaves(message, is_leaf=is_encoded):
        if is_encoded(node):
            found += [node, *nodes(node.payload)]
    return found
