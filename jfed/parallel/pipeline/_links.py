"""Compresses what one stage of a pipeline sends to another: activations onward, and their gradients back.

Each array is compressed by itself, and travels as the packed arrays of its message. The receiver computes with the
decoded values, and the sender takes the gradient of these for that of its own.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed._base import _tangents
from jfed._base._axis import as_bits, from_bits
from jfed._training import _keys
from jfed.compress.message import decode
from jfed.compress.words import link_of
from jfed.core import Tree

_STREAM = 0x6C696E6B  # keeps these draws apart from those of a model, which gets the same key
_NO_DERIVATIVE = (
    "A pipeline whose activations or activation_gradients are compressed has no derivative, since only packed "
    "messages pass between its stages. Leave out these compressors to differentiate a step."
)


class Link(NamedTuple):
    """The compressor of one direction."""

    where: str  # the argument that has given it
    compressor: optax.GradientTransformationExtraArgs
    is_back: bool

    def message(self, x: jax.Array, key: jax.Array | None, round: Any) -> Tree:
        """That of one array."""
        state = self.compressor.init(x)
        if not all(map(_keys.is_key, jax.tree.leaves(state))):
            raise ValueError(
                f"{self.where}: this compressor keeps a state, but each message between stages is of other examples. "
                "Give one without a state, such as quantize(8) or top_k(0.1); it gets a key for each message."
            )
        if key is None:
            return self.compressor.update(x, state, round=round)[0]
        return self.compressor.update(x, _keys.with_own_keys(state, key), key=key, round=round)[0]


class Links(NamedTuple):
    """Those of a pipeline; None sends exact values."""

    onward: Link | None = None
    back: Link | None = None


def links_of(where: str, activations: Any, activation_gradients: Any) -> Links:
    """Checks two arguments, each of which is None, a compressor or its words."""

    def one(name: str, given: Any, *, is_back: bool) -> Link | None:
        return None if given is None else Link(f"{where}({name}=...)", link_of(where, name, given), is_back)

    onward = one("activations", activations, is_back=False)
    return Links(onward, one("activation_gradients", activation_gradients, is_back=True))


class Wire:
    """How some arrays travel.

    Attributes:
      types: of the arrays that are sent.
    """

    def __init__(self, link: Link | None, types: Sequence[Any], are_learned: Sequence[bool] | None = None):
        """Floats of two or more axes are compressed if they depend on weights, and so are no masks."""
        self._link, self._dtypes = link, [x.dtype for x in types]
        self._messages: dict[int, Tree] = {}  # the shapes of each compressed array's message
        for i, x in enumerate(types if link is not None else ()):
            if x.ndim > 1 and jnp.issubdtype(x.dtype, jnp.floating) and (are_learned is None or are_learned[i]):
                self._messages[i] = jax.eval_shape(self._message, _plain(x), jax.random.key(0), 0)
        if self._messages:
            types = jax.eval_shape(self.sent, list(map(_plain, types)), jax.random.key(0), 0, 0)
        self.types = list(types)

    def sent(self, arrays: Sequence[jax.Array], key: jax.Array | None, sender: Any, round: Any) -> list[jax.Array]:
        """The arrays that travel from the stage `sender`, for the key of a microbatch."""
        if self._link is None:
            return list(arrays)
        if key is not None:
            key = jax.random.fold_in(jax.random.fold_in(key, _STREAM + self._link.is_back), sender)
        parts = [[x] for x in arrays]
        for i in self._messages:
            own = None if key is None else jax.random.fold_in(key, i)
            message = self._message(_tangents.refused(arrays[i], _NO_DERIVATIVE), own, round)
            parts[i] = list(map(as_bits, jax.tree.leaves(message)))
        return [x for part in parts for x in part]

    def received(self, came: Sequence[jax.Array]) -> list[jax.Array]:
        """The values that the arrays of `sent` stand for."""
        left = iter(came)

        def one(i: int) -> jax.Array:
            if i not in self._messages:
                return next(left)
            shapes, structure = jax.tree.flatten(self._messages[i])
            message = jax.tree.unflatten(structure, [from_bits(next(left), x.dtype) for x in shapes])
            return decode(message).astype(self._dtypes[i])

        return list(map(one, range(len(self._dtypes))))

    def _message(self, x: jax.Array, key: jax.Array | None, round: Any) -> Tree:
        assert self._link is not None
        return self._link.message(x, key, round)


def _plain(x: Any) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(x.shape, x.dtype)
