"""The nodes of a message.

Its arrays are packed codes and positions, which optax's links would treat as numbers. So a node refuses to be taken
apart by them.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp

from jfed._training import _callers, _optimizer
from jfed.core import Tree

IF_TAKEN_APART = "if taken apart"
"""Among the attributes of a node, and no part of its pytree, a function to call when JAX takes the node apart."""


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


@dataclasses.dataclass(frozen=True)
class Encoded:
    """The message of one array.

    Attributes:
      payload: floating arrays, or their messages from a later link.
      rest: packed codes, positions, scales.
      decoder: restores the array.
      bound: of the error, if one is known; like the decoder, it is not sent.
      rounds: True gives the decoded array the derivative of the identity, and False that of the decoder. By default a
        node rounds if it has integers and no payload. One that also clips gives `(array, rest, *settings) -> array`,
        what it would decode to without rounding.
    """

    payload: dict[str, Tree]
    rest: dict[str, jax.Array]
    decoder: Decoder
    bound: Bound | None = None
    rounds: bool | Callable | None = None

    def __getattr__(self, name: str) -> NoReturn:
        if name in ("dtype", "shape", "ndim", "size", "astype", "__jax_array__"):
            self._refuse_optax()
        raise AttributeError(
            f"a compressed message is not an array, and has no attribute {name!r}. Call compress.decode(message) to "
            "get its arrays."
        )

    def _refuse_arithmetic(self, *_: Any) -> NoReturn:
        self._refuse_optax()
        raise TypeError(
            f"a message compressed by {self.decoder.name} is not an array, so you cannot compute with it. Call "
            "compress.decode(message) to get its arrays."
        )

    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __neg__ = __pow__ = _refuse_arithmetic

    def _refuse_optax(self) -> None:
        handler = _callers.handler(__name__)
        if handler is not None:
            _refuse(handler, self)


def _flatten(node: Encoded) -> tuple[tuple, tuple]:
    handler = _callers.handler(__name__)
    if handler is not None and handler.is_link and not handler.only_reads and not _stays_valid(node, handler.name):
        _refuse(handler, node)
    if IF_TAKEN_APART in vars(node):
        vars(node)[IF_TAKEN_APART]()
    return (node.payload, node.rest), (node.decoder, node.bound, node.rounds)


def _unflatten(static: tuple, children: Any) -> Encoded:
    return Encoded(*children, *static)


def _flatten_with_keys(node: Encoded) -> tuple[tuple, tuple]:
    children, static = _flatten(node)
    return tuple(zip(map(jax.tree_util.GetAttrKey, ("payload", "rest")), children, strict=True)), static


def _stays_valid(node: Encoded, link: str) -> bool:
    """Whether a link of optax does to the arrays of a node what it would do to the values that they stand for."""
    if link in ("masked", "partition"):  # a function has made a mask or labels of the arrays within the node
        return not any(isinstance(x, bool | str) for x in jax.tree.leaves((node.payload, node.rest)))
    if link == "conditionally_transform":
        return True
    if link in ("MultiSteps", "conditionally_mask", "set_to_zero"):
        return node.decoder.name != "sign"  # they set all arrays to zero, and a sign has no code for 0
    if link == "zero_nans":
        return bool(node.payload) or any(jnp.result_type(x) == jnp.float32 for x in jax.tree.leaves(node.rest))
    return link in ("scale", "scale_by_schedule") and node.decoder.linear and not node.rest


def _refuse(handler: _callers.Handler, node: Encoded) -> NoReturn:
    raise ValueError(
        f"optax.{handler.name} needs arrays, but gets a message compressed by {node.decoder.name}. Put "
        "compress.decoded() directly after the compressor, as in optax.chain(compressor, compress.decoded()). In an "
        "uplink, put the compressor last instead."
    )


_optimizer.Message.register(Encoded)
jax.tree_util.register_pytree_with_keys(Encoded, _flatten_with_keys, _unflatten, _flatten)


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
