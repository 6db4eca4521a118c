"""Standard attention by cuDNN's fused kernel, after a probe on the GPU has agreed with plain JAX.

See `standard` for the notation.
"""

import functools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import jax
import jax.export
import jax.numpy as jnp
import numpy as np

from jfed import messages
from jfed._base import _axis, _tracing
from jfed.models._attention import limits, primitives
from jfed.models._attention.standard import Standard, in_blocks

_SHORTEST = 128  # tokens, below which the scores are no larger than the operands
_TOLERANCE = 8  # of the probe, in roundings of the dtype


class Declined(NamedTuple):
    """The answer for an attention that the kernel does not compute."""

    reason: str | None  # ends a sentence that begins "cuDNN's kernel"; None if the probe has said it


class _Case(NamedTuple):
    """What decides whether cuDNN has a kernel."""

    standard: Standard
    dtype: str
    queries: int
    keys: int
    size: int  # of a head
    is_grouped: bool
    mask: tuple[bool, bool] | None  # whether examples and whether heads have masks of their own
    has_lengths: bool


def attended(
    q: jax.Array, k: jax.Array, v: jax.Array, axis: int, standard: Standard | str, hidden: limits.Hidden
) -> jax.Array | Declined:
    """Computes `operation.attend` by the kernel, if that can and should be done."""
    if isinstance(standard, str):
        return Declined(f"does not support {standard}")
    dtype = _dtype_of_kernel(q)
    if dtype is None:
        return Declined(
            f"takes 16 bits, not {q.dtype.name}. To use the kernel, train with models.mixed_precision(model)"
        )
    if reason := _misfit(q, k, v, axis, standard, hidden.mask):
        return Declined(reason)
    if standard.window is not None and standard.window >= k.shape[axis]:
        standard = standard._replace(window=None)
    of_kernel = standard if hidden.mask is None else standard._replace(window=None)  # the mask will hold the window
    if not _agrees(_case(q, k, axis, of_kernel, hidden, dtype)):
        return Declined(None)
    queries, keys, values = (jnp.moveaxis(x, axis, 1).astype(dtype) for x in (q, k, v))
    limit = limits.limit_of(hidden, standard, queries, keys)
    operands = _axis.vary_alike(queries, keys, values, *([] if limit is None else [limit.array]))
    output, _ = primitives.ATTENTION.bind(*operands, standard=of_kernel)
    if limit is not None:
        output = limits.completed(output, values, hidden, limit)
    return jnp.moveaxis(output, 1, axis).astype(q.dtype)


def _dtype_of_kernel(q: jax.Array) -> str | None:
    """Mixed precision in float16 scales each product, which the kernel cannot do; bfloat16 needs no scales."""
    if q.dtype in (jnp.bfloat16, jnp.float16):
        return "bfloat16" if _tracing.now().products_in == "float16" else q.dtype.name
    is_rounded = _tracing.now().products_in is not None and jax.config.jax_default_matmul_precision is None
    return "bfloat16" if q.dtype == jnp.float32 and is_rounded else None


def _misfit(
    q: jax.Array, k: jax.Array, v: jax.Array, axis: int, standard: Standard, mask: jax.Array | None
) -> str | None:
    """Why the kernel does not take operands of these types, if it does not."""
    if q.ndim != 4 or k.ndim != 4 or any(map(jax.export.is_symbolic_dim, (*q.shape, *k.shape))) or not q.size:
        return "needs non-empty arrays with four axes of fixed lengths"
    heads, queries, keys = 2 if axis == -3 else 1, q.shape[axis], k.shape[axis]
    if not q.dtype == k.dtype == v.dtype or k.shape != v.shape or len(q) != len(k) or q.shape[heads] % k.shape[heads]:
        return "needs queries, keys and values with the same dtype and matching shapes"
    if min(queries, keys) < _SHORTEST:
        return f"is used only for sequences of at least {_SHORTEST} tokens"
    if standard.causal and queries != keys:
        return "supports causal attention only with as many keys as queries"
    if mask is not None and mask.shape[2:] != (queries, keys):
        return (
            "supports only masks with an entry for each query and key. To mask padding, pass key_value_seq_lengths "
            "instead"
        )
    if any(jax.typeof(x).sharding.spec[dim] for x in (q, k, v) for dim in (axis, -1)):
        return "can be sharded over an explicit mesh axis only by examples and heads"
    return None


# The probe.


def _case(q: jax.Array, k: jax.Array, axis: int, standard: Standard, hidden: limits.Hidden, dtype: str) -> _Case:
    heads = 2 if axis == -3 else 1
    has_lengths = hidden.query_lengths is not None or hidden.key_lengths is not None
    mask = None
    if hidden.mask is not None:
        mask = (len(hidden.mask) > 1 or hidden.key_lengths is not None, hidden.mask.shape[1] > 1)
    sizes = q.shape[axis], k.shape[axis], q.shape[-1]
    return _Case(standard, dtype, *sizes, q.shape[heads] > k.shape[heads], mask, has_lengths and mask is None)


@functools.cache
def _agrees(case: _Case) -> bool:
    """Whether the kernels give the plain results and gradients for two heads of keys; says why if not."""
    with ThreadPoolExecutor(1) as thread:  # a new thread is in no trace and on no mesh
        probe = thread.submit(_deviation, case)
    if error := probe.exception():  # of any type: it may come from JAX, XLA or cuDNN
        reason = "is not available: " + str(error).partition("\n")[0].rstrip(".")
    elif probe.result() <= _TOLERANCE * float(jnp.finfo(case.dtype).eps):
        return True
    else:
        reason = f"is off by {probe.result():.1%} in a test against plain JAX"
    messages.note(
        f"attention over {case.queries} tokens in {case.dtype} is computed in plain JAX (correct, but slower), since "
        f"cuDNN's kernel {reason}"
    )
    return False


def _deviation(case: _Case) -> float:
    """The largest relative error among the output, the log-sum-exp and the three gradients, by the Euclidean norm."""
    primitives.prepare_lowering()
    floats, limit = _drawn(case)

    def results(forward: Callable, backward: Callable, floats: list[jax.Array], limit: list[jax.Array]) -> list:
        *qkv, cotangent = floats
        residuals = forward(*qkv, *limit, standard=case.standard)
        gradients = backward(*qkv, *residuals, cotangent, *limit, standard=case.standard)
        return [x.astype(jnp.float32) for x in (*residuals, *gradients)]

    fused = jax.jit(functools.partial(results, primitives.forward, primitives.backward))
    plain = jax.jit(functools.partial(results, in_blocks, primitives.plain_gradient))
    found = jax.device_get(fused(floats, limit))
    with jax.default_matmul_precision("highest"):
        right = jax.device_get(plain([x.astype(np.float32) for x in floats], limit))
    return float(np.max([np.linalg.norm(x - y) / np.linalg.norm(y) for x, y in zip(found, right, strict=True)]))


def _drawn(case: _Case) -> tuple[list[np.ndarray], list[np.ndarray]]:
    """Random queries, keys, values and a cotangent; and a limit, if the case has one."""
    draw = np.random.default_rng(0)
    examples, heads = 2 if case.mask or case.has_lengths else 1, 4 if case.is_grouped else 2
    q, cotangent = draw.normal(size=(2, examples, case.queries, heads, case.size))
    k, v = draw.normal(size=(2, examples, case.keys, 2, case.size))
    q /= max(abs(case.standard.scale) * case.size**0.5, 1)  # so that the softmax does not pick one key
    floats = [x.astype(jnp.dtype(case.dtype)) for x in (q, k, v, cotangent)]
    if case.has_lengths:
        lengths = [[case.queries, case.keys], [case.queries // 2, case.keys // 2]]
        return floats, [np.array(lengths, np.int32)[:, None, None]]
    if case.mask is None:
        return floats, []
    by_example, by_head = case.mask
    shape = examples if by_example else 1, case.queries, heads if by_head else 1, case.keys
    mask = draw.integers(2, size=shape, dtype=bool)
    mask[..., 0] = True
    return floats, [mask]
