"""Hands the calls of `jax.nn.dot_product_attention` within a model to `attend`.

JAX checks the arguments and computes each block, so the call means what it does outside jfed. Calls that ask for cuDNN
or for the residual stay JAX's, and so do those of other threads. JAX's function is put back when the model returns.

Notation: B examples, T queries, t of them in a block, S keys.
"""

import functools
import numbers
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jfed._base import _tracing
from jfed._jax import compatibility
from jfed.models._attention.limits import Hidden
from jfed.models._attention.operation import attend
from jfed.models._attention.standard import Standard

_BY_POSITION = {"is_causal": False, "local_window_size": None, "q_seqlen": None}  # with the values that turn them off
_KNOWN = {*_BY_POSITION, "kv_seqlen", "scale", "return_residual"}


def recognising(function: Callable, /, *args: Any, **kwargs: Any) -> Any:
    """Calls a function, and hands over the calls within it."""
    with _tracing.changed(is_in_model=True), compatibility.with_attention(_attention):
        return function(*args, **kwargs)


dot_product_attention = functools.partial(recognising, jax.nn.dot_product_attention)
"""For jfed's own models."""


def _attention(original: Callable, *arrays: Any, **options: Any) -> Any:
    is_known = len(arrays) == 5 and _KNOWN - {"return_residual"} <= options.keys() <= _KNOWN
    if not _tracing.now().is_in_model or not is_known or options.get("return_residual"):
        return original(*arrays, **options)
    q, k, v, bias, mask = arrays
    formula = functools.partial(_formula, original, options)
    hidden = Hidden(mask, options["q_seqlen"], options["kv_seqlen"])
    standard = _standard(options) if bias is None else "a bias"
    return attend(formula, q, k, v, (bias, mask), axis=-3, standard=standard, hidden=hidden)


def _standard(options: Mapping[str, Any]) -> Standard | str:
    """The formula of a call without a bias, or what it has beyond the standard one."""
    if not isinstance(options["scale"], numbers.Real):
        return "a scale that is an array"
    scale, is_causal = float(options["scale"]), bool(options["is_causal"])
    if options["local_window_size"] is None:
        return Standard(scale, is_causal)
    earlier, later = options["local_window_size"]
    if not all(isinstance(side, numbers.Integral) and int(side) >= 0 for side in (earlier, later)):
        return "a sliding window whose sizes are arrays or negative"
    if later > 0 and not is_causal:
        return "a window over later tokens"
    return Standard(scale, causal=True, window=int(earlier) + 1)


def _formula(
    original: Callable,
    options: Mapping[str, Any],
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    positions: jax.Array | None,
    bias: jax.Array | None,
    mask: jax.Array | None,
) -> jax.Array:
    """JAX would count a block's queries from 0, so the options that read positions become masks."""
    if positions is None:
        return original(q, k, v, bias, mask, **options)
    back = (positions[:, None] - jnp.arange(k.shape[1])[None])[None, None]  # [1, 1, t, S]
    masks = [] if mask is None else [mask]
    if options["is_causal"]:
        masks.append(back >= 0)
    if options["local_window_size"] is not None:
        left, right = options["local_window_size"]
        masks.append((back <= left) & (back >= -right))
    mask = functools.reduce(jnp.logical_and, masks) if masks else None
    output = original(q, k, v, bias, mask, **{**options, **_BY_POSITION})
    if options["q_seqlen"] is None:
        return output
    is_real = positions[None] < options["q_seqlen"][:, None]  # [B, t]
    return jnp.where(is_real[:, :, None, None], output, 0)
