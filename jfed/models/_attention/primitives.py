"""Three primitives that stand for cuDNN's two kernels until a program is lowered.

The kernels give only a first derivative in reverse mode, and run only on NVIDIA's GPUs. Other derivatives and other
devices get the plain forms, in blocks:

    attention   (o, l) = A(q, k, v)                          l is the log-sum-exp of each query's scores
    tangent     do = J(q, k, v, o, l) (dq, dk, dv)           linear in the tangents, and never fused
    gradient    (dq, dk, dv) = J(q, k, v, o, l)' do          its transpose

The backward kernel reads o and l, so the forward kernel runs once. The plain forms compute both again, and their
derivatives thus need none by o and l. Each primitive may have a limit as its last operand; see `standard` for that
and for the notation.
"""

import functools
import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed._jax import compatibility, fused_attention, operations, partitioning
from jfed._jax.axes import Grouped, Labels, Operation
from jfed.models._attention import blocks
from jfed.models._attention.standard import Standard, in_blocks, mask_and_lengths, without_padding

RESIDUALS = "jfed_attention_residuals"
"""The name of o and l, for the policy of a `jax.checkpoint` that should not run the forward kernel again."""

# By the kernels.


def forward(
    q: jax.Array, k: jax.Array, v: jax.Array, limit: jax.Array | None = None, *, standard: Standard
) -> list[jax.Array]:
    """Computes `attention` by the forward kernel."""
    output, log_sum = fused_attention.forward(_call_of_cudnn(q, limit, standard), list(map(_as_one_batch, (q, k, v))))
    results = [output.reshape(q.shape), log_sum.swapaxes(1, 2).reshape(*q.shape[:-1], 1)]
    _, lengths = mask_and_lengths(limit)
    return [x if lengths is None else without_padding(x, lengths[..., :1]) for x in results]


def backward(*operands: jax.Array, standard: Standard) -> list[jax.Array]:
    """Computes `gradient` by the backward kernel."""
    q, k, v, output, log_sum, cotangent = map(_as_one_batch, operands[:6])
    limit = operands[6] if operands[6:] else None
    residuals = output, log_sum.squeeze(3).swapaxes(1, 2)
    gradients = fused_attention.backward(_call_of_cudnn(operands[0], limit, standard), (q, k, v), residuals, cotangent)
    dq, dk, dv = (gradient.reshape(x.shape) for gradient, x in zip(gradients, operands, strict=False))
    _, lengths = mask_and_lengths(limit)
    if lengths is None:
        return [dq, dk, dv]
    # Neither kernel is relied on to write the rows of padding.
    return [without_padding(dq, lengths[..., :1]), *(without_padding(x, lengths[..., 1:]) for x in (dk, dv))]


def _as_one_batch(x: jax.Array) -> jax.Array:
    return lax.collapse(x, 0, x.ndim - 3)


def _call_of_cudnn(q: jax.Array, limit: jax.Array | None, standard: Standard) -> Callable:
    """The attention of operands whose leading axes are joined."""
    options: dict[str, Any] = {"scale": standard.scale, "is_causal": standard.causal, "implementation": "cudnn"}
    if standard.window is not None:
        options["local_window_size"] = (standard.window - 1, 0)
    mask, lengths = mask_and_lengths(limit)
    if mask is not None:
        is_shared = math.prod(mask.shape[:-3]) == 1
        of_each = mask if is_shared else jnp.broadcast_to(mask, q.shape[:-3] + mask.shape[-3:])
        options["mask"] = _as_one_batch(of_each).swapaxes(1, 2)
    if lengths is not None:
        of_each = jnp.broadcast_to(lengths, (*q.shape[:-3], 1, 1, 2)).reshape(-1, 2)
        options |= {"query_seq_lengths": of_each[:, 0], "key_value_seq_lengths": of_each[:, 1]}
    return functools.partial(jax.nn.dot_product_attention, **options)


# In plain JAX.


def plain_gradient(*operands: jax.Array, standard: Standard) -> list[jax.Array]:
    """Computes `gradient` in blocks."""
    q, k, v, _, _, cotangent, *limit = operands
    return list(jax.vjp(lambda *qkv: in_blocks(*qkv, *limit, standard=standard)[0], q, k, v)[1](cotangent))


def _plain_tangent(*operands: jax.Array, standard: Standard) -> list[jax.Array]:
    q, k, v, _, _, dq, dk, dv, *limit = operands
    return [jax.jvp(lambda *qkv: in_blocks(*qkv, *limit, standard=standard)[0], (q, k, v), (dq, dk, dv))[1]]


# The primitives.


def _labels(op: Operation, *, operands: int, results: int) -> Labels:
    """Examples and heads are apart; a limit that they share has no label there."""
    q, k = op.shapes[:2]
    heads = "heads" if q[-2] == k[-2] else Grouped("heads")
    of_tokens: list[Hashable] = [*range(len(q) - 3), None, heads, None]
    labels = [of_tokens] * len(op.shapes)
    if len(op.shapes) > operands + results:
        pairs = zip(of_tokens, op.shapes[operands], q, strict=True)
        labels[operands] = [label if length == of_q else None for label, length, of_q in pairs]
    return labels


def _primitive(name: str, plain: Callable, kernel: Callable | None, *, operands: int, results: int) -> Primitive:
    """Makes a primitive with so many operands before its limit, whose results have the types of its first operands."""
    primitive, labels = Primitive(name), functools.partial(_labels, operands=operands, results=results)
    primitive.multiple_results = True

    def batch(arrays: tuple, axes: tuple, *, standard: Standard) -> tuple[list, list[int]]:
        size = next(x.shape[axis] for x, axis in zip(arrays, axes, strict=True) if axis is not None)
        sizes = [size] * operands + [1]
        triples = zip(arrays, axes, sizes, strict=False)
        stacks = [lax.broadcast(x, [n]) if axis is None else jnp.moveaxis(x, axis, 0) for x, axis, n in triples]
        return primitive.bind(*stacks, standard=standard), [0] * results

    def jvp(primals: tuple, tangents: tuple, *, standard: Standard) -> tuple[list, list]:
        blocks.note(primals[0].shape[-3], "has no derivatives of higher order")
        filled, limit = list(map(ad.instantiate_zeros, tangents[:operands])), primals[operands:]
        return jax.jvp(lambda *arrays: plain(*arrays, *limit, standard=standard), list(primals[:operands]), filled)

    def on_cuda(context: Any, *arrays: Any, standard: Standard) -> Any:
        shapes = [x.shape for x in (*context.avals_in, *context.avals_out)]
        may_run_elsewhere = context.module_context.lowering_parameters.for_export
        if kernel is not None and not may_run_elsewhere:
            call, of_arrays = functools.partial(kernel, standard=standard), labels(Operation(name, {}, shapes))
            return partitioning.lowered(context, arrays, call, of_arrays, "_".join(map(str, (name, *standard))))
        blocks.note(shapes[0][-3], "cannot be exported" if may_run_elsewhere else "has no derivative in forward mode")
        return mlir.lower_fun(plain)(context, *arrays, standard=standard)

    primitive.def_impl(plain)
    primitive.def_abstract_eval(lambda *avals, standard: [x.update(weak_type=False) for x in avals[:results]])
    batching.primitive_batchers[primitive], ad.primitive_jvps[primitive] = batch, jvp
    mlir.register_lowering(primitive, mlir.lower_fun(plain))
    mlir.register_lowering(primitive, on_cuda, platform="cuda")
    operations.declare(primitive, operations.Row(axes=labels, plain=plain, kernel="cuDNN's kernel of attention"))
    return primitive


def _types_of_attention(q: Any, *others: Any, standard: Standard) -> list:
    output = q.update(weak_type=False)
    return [output, output.update(shape=(*q.shape[:-1], 1), dtype=jnp.dtype("float32"))]


def _with_tangent(primals: tuple, tangents: tuple, *, standard: Standard) -> tuple[list, list]:
    qkv, limit = primals[:3], primals[3:]
    output, log_sum = (checkpoint_name(x, RESIDUALS) for x in ATTENTION.bind(*primals, standard=standard))
    filled = map(ad.instantiate_zeros, tangents[:3])
    (tangent,) = _TANGENT.bind(*qkv, output, log_sum, *filled, *limit, standard=standard)
    return [output, log_sum], [tangent, ad.Zero(jax.typeof(log_sum).to_tangent_aval())]


def _transposed(cotangents: Sequence, *operands: Any, standard: Standard) -> list:
    residuals, tangents, limit = operands[:5], operands[5:8], operands[8:]
    gradients = GRADIENT.bind(*residuals, ad.instantiate_zeros(cotangents[0]), *limit, standard=standard)
    wanted = [gradient if ad.is_undefined_primal(x) else None for x, gradient in zip(tangents, gradients, strict=True)]
    return [None] * len(residuals) + wanted + [None] * len(limit)


def prepare_lowering() -> None:
    """Must precede the lowering of a kernel. The probe calls it, so that a JAX without this only fails the probe."""
    for primitive in (ATTENTION, GRADIENT):
        compatibility.lower_with_devices(primitive)


ATTENTION = _primitive("jfed_attention", in_blocks, forward, operands=3, results=2)
_TANGENT = _primitive("jfed_attention_tangent", _plain_tangent, None, operands=8, results=1)
GRADIENT = _primitive("jfed_attention_gradient", plain_gradient, backward, operands=6, results=3)
ATTENTION.def_abstract_eval(_types_of_attention)
ad.primitive_jvps[ATTENTION] = _with_tangent
ad.primitive_transposes[_TANGENT] = _transposed
