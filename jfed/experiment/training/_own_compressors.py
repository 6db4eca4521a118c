"""Traces a user's compressors alone, on the shapes of the model, where their mistakes are clearer than in a round."""

import contextlib
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import compress, messages
from jfed.core import Tree
from jfed.experiment import _by_name, _spelling
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _user_code
from jfed.experiment.plan import _compressors

_FIX = (
    'Build the compressor with compress.operator, which declares how a message is encoded and decoded (see "Your own '
    'compressor" in docs/compression.md).'
)


def check(cell: Cell) -> None:
    """Refuses a compressor whose results no method could use, and notes one that saves no bytes."""
    for name in sorted({*_compressors.NAMES} & cell.reads):
        value = cell.values.get(name)
        if isinstance(value, str) and name in cell.links and _spelling.has_own(value):
            for text, link in _compressors.own_links(value, cell.clients.number).items():
                _check(f"compare({name}={text!r})", link, cell, is_alone=text == value)
        elif isinstance(value, optax.GradientTransformation) and _user_code.reached([value]).source:
            _check(f"compare({name}=...)", value, cell, is_alone=True)


def _check(where: str, link: Any, cell: Cell, *, is_alone: bool) -> None:
    if link is None and is_alone:
        raise ValueError(
            f"{where}: your function returns None, so {cell.label} would compress nothing. Make it return an optax "
            "transform, such as one from compress.operator."
        )
    if not isinstance(link, optax.GradientTransformation):
        return
    params = jax.eval_shape(cell.model.init, jax.random.key(0))

    def updated(params: Tree) -> Any:
        update = optax.with_extra_args_support(link).update
        return update(params, link.init(params), params, key=jax.random.key(0), round=jnp.int32(0))

    try:
        result = jax.eval_shape(updated, params)
    except Exception:  # it needs what only its method gives, or the trace of the round says why
        return
    if not isinstance(result, tuple | list) or len(result) != 2:
        raise ValueError(
            f"{where}: the compressor's `update` does not return a pair. Make it return (message, state), as optax "
            "transforms do."
        )
    message, _ = result
    decoded = params
    with contextlib.suppress(Exception):  # likewise
        decoded = jax.eval_shape(compress.decode, message)
    may_decode_itself = not _by_name.is_of_jfed(cell.method) or cell.given & {"decode", "server", "aggregator"}
    if not may_decode_itself:
        _check_shapes(where, jax.tree.leaves(params), jax.tree.leaves(decoded))
    if is_alone and not compress.nodes(message) and compress.nbytes(message) >= compress.nbytes(params):
        messages.note(
            f"{where}: the compressor returns dense arrays, so {cell.label} sends every entry, including zeros, and "
            f"saves no bytes. {_FIX}"
        )


def _check_shapes(where: str, given: list[Any], decoded: list[Any]) -> None:
    if len(given) != len(decoded):
        raise ValueError(
            f"{where}: the compressed message of {len(given)} arrays decodes to {len(decoded)} arrays, but the two "
            f"counts must be equal. {_FIX}"
        )
    for x, y in zip(given, decoded, strict=True):
        if x.shape != y.shape:
            raise ValueError(
                f"{where}: the compressed message of an array of shape {x.shape} decodes to shape {y.shape}, but the "
                f"shapes must be equal. {_FIX}"
            )
