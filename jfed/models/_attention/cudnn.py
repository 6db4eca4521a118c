"""Standard attention by cuDNN's fused kernel, after a probe on the GPU has agreed with plain JAX.

The kernel has only a first derivative in reverse mode, and runs only on NVIDIA's GPUs. So three primitives stand for it
until the program is lowered; other derivatives and other devices get their plain forms, in blocks:

    attention   o  = A(q, k, v)
    tangent     do = J(q, k, v) (dq, dk, dv)      linear in the tangents, and never fused
    gradient    (dq, dk, dv) = J(q, k, v)' do     its transpose

Notation: operands are [..., B, T, N, D] for B examples of T tokens, with N heads of size D. Each `vmap` adds a
leading axis.
"""

import functools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.export
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed import _machine, messages
from jfed._jax import compatibility, operations, programs
from jfed._jax.axes import by_letters
from jfed._programs import _probe
from jfed.models._attention import blocks

products_in = jax.make_user_context(default_value=None)
"""The name of the dtype to which mixed precision will round the products that are traced now, if any."""

_SHORTEST = 128  # tokens, below which the scores are no larger than the operands
_TOLERANCE = 8  # of the probe, in roundings of the dtype


class Standard(NamedTuple):
    """The formula softmax(scale q k') v; if it is causal, query i sees the keys up to i."""

    scale: float
    causal: bool


def attended(q: jax.Array, k: jax.Array, v: jax.Array, axis: int, standard: Standard) -> jax.Array | None:
    """Computes `operation.attend` by the kernel; None if that cannot or should not be done."""
    dtype = _dtype_of_kernel(q)
    if dtype is None or not _machine.host_runs_loops() or _probe.probing.value or not _fit(q, k, v, axis, standard):
        return None
    if not programs.is_compiling() or not _agrees(standard, dtype, q.shape[axis], k.shape[axis], q.shape[-1]):
        return None
    queries, keys, values = (jnp.moveaxis(x, axis, 1).astype(dtype) for x in (q, k, v))
    keys, values = (jnp.repeat(x, queries.shape[2] // x.shape[2], 2) for x in (keys, values))
    (output,) = _ATTENTION.bind(queries, keys, values, standard=standard)
    return jnp.moveaxis(output, 1, axis).astype(q.dtype)


def _dtype_of_kernel(q: jax.Array) -> str | None:
    """The kernel takes 16 bits. Mixed precision in float16 scales each product, which it cannot do."""
    if q.dtype in (jnp.bfloat16, jnp.float16) and products_in.value != "float16":
        return q.dtype.name
    is_rounded = products_in.value == "bfloat16" and jax.config.jax_default_matmul_precision is None
    return "bfloat16" if q.dtype == jnp.float32 and is_rounded else None


def _fit(q: jax.Array, k: jax.Array, v: jax.Array, axis: int, standard: Standard) -> bool:
    """Whether the operands have the kernel's types, and no compiler will split them."""
    if q.ndim != 4 or k.ndim != 4 or any(map(jax.export.is_symbolic_dim, (*q.shape, *k.shape))) or not q.size:
        return False
    if any(compatibility.varying_axes(jax.typeof(x)) for x in (q, k, v)):  # which it loses before JAX 0.12
        return False
    mesh, heads = jax.typeof(q).sharding.mesh, 2 if axis == -3 else 1
    return (
        all(size == 1 or name in mesh.manual_axes for name, size in mesh.shape.items())
        and q.dtype == k.dtype == v.dtype
        and k.shape == v.shape
        and len(q) == len(k)
        and q.shape[heads] % k.shape[heads] == 0
        and min(q.shape[axis], k.shape[axis]) >= _SHORTEST
        and (q.shape[axis] == k.shape[axis] or not standard.causal)
    )


# The two ways.


def _kernel(q: jax.Array, k: jax.Array, v: jax.Array, *, standard: Standard) -> jax.Array:
    operands = (lax.collapse(x, 0, x.ndim - 3) for x in (q, k, v))
    options: dict[str, Any] = {"scale": standard.scale, "is_causal": standard.causal, "implementation": "cudnn"}
    return jax.nn.dot_product_attention(*operands, **options).reshape(q.shape)


def formula(standard: Standard, q: jax.Array, k: jax.Array, v: jax.Array, positions: jax.Array | None) -> jax.Array:
    """The standard formula for `operation.attend` with `axis=-3`; scores and their softmax are float32."""
    scores = standard.scale * jnp.einsum("...tnd,...snd->...nts", q, k, preferred_element_type=jnp.float32)
    if standard.causal:
        positions = jnp.arange(q.shape[-3]) if positions is None else positions
        is_seen = positions[:, None] >= jnp.arange(k.shape[-3])[None]
        scores = jnp.where(lax.expand_dims(is_seen, range(scores.ndim - 2)), scores, -jnp.inf)
    return jnp.einsum("...nts,...snd->...tnd", jax.nn.softmax(scores).astype(v.dtype), v).astype(q.dtype)


def _in_blocks(q: jax.Array, k: jax.Array, v: jax.Array, *, standard: Standard) -> jax.Array:
    return blocks.attended(functools.partial(formula, standard), q, k, v, (), -3)


# The probe.


@functools.cache
def _agrees(standard: Standard, dtype: str, queries: int, keys: int, size: int) -> bool:
    """Whether the kernel gives the plain output and gradients for two heads of these lengths; says why if not."""
    with ThreadPoolExecutor(1) as thread:  # a new thread is in no trace and on no mesh
        probe = thread.submit(_deviation, standard, dtype, queries, keys, size)
    if error := probe.exception():  # of any type: it may come from JAX, XLA or cuDNN
        reason = "is not available: " + str(error).partition("\n")[0].rstrip(".")
    elif probe.result() <= _TOLERANCE * float(jnp.finfo(dtype).eps):
        return True
    else:
        reason = f"is off by {probe.result():.1%}"
    messages.note(f"attention over {queries} tokens in {dtype} is computed in plain JAX, since cuDNN's kernel {reason}")
    return False


def _deviation(standard: Standard, dtype: str, queries: int, keys: int, size: int) -> float:
    """The largest relative error among the kernel's output and its three gradients, by the Euclidean norm."""
    for primitive in (_ATTENTION, _GRADIENT):  # here, so that a version of JAX without this only fails the probe
        compatibility.lower_with_devices(primitive)
    draw = np.random.default_rng(0)
    q, k, v, cotangent = (draw.normal(size=(1, length, 2, size)) for length in (queries, keys, keys, queries))
    q /= max(abs(standard.scale) * size**0.5, 1)  # so that the softmax does not pick one key
    given = [x.astype(jnp.dtype(dtype)) for x in (q, k, v, cotangent)]

    def results(way: Callable, *operands: jax.Array) -> list[jax.Array]:
        both = _output(way, *operands[:3], standard=standard) + _gradient(way, *operands, standard=standard)
        return [x.astype(jnp.float32) for x in both]

    found = jax.device_get(jax.jit(functools.partial(results, _kernel))(*given))
    with jax.default_matmul_precision("highest"):
        right = jax.device_get(jax.jit(functools.partial(results, _in_blocks))(*(x.astype(np.float32) for x in given)))
    return float(np.max([np.linalg.norm(x - y) / np.linalg.norm(y) for x, y in zip(found, right, strict=True)]))


# The primitives.


def _output(way: Callable, *qkv: jax.Array, standard: Standard) -> list[jax.Array]:
    return [way(*qkv, standard=standard)]


def _tangent(way: Callable, *operands: jax.Array, standard: Standard) -> list[jax.Array]:
    return [jax.jvp(functools.partial(way, standard=standard), operands[:3], operands[3:])[1]]


def _gradient(way: Callable, *operands: jax.Array, standard: Standard) -> list[jax.Array]:
    *qkv, cotangent = operands
    return list(jax.vjp(functools.partial(way, standard=standard), *qkv)[1](cotangent))


def _primitive(name: str, function: Callable, *, operands: int, results: int, is_fused: bool) -> Primitive:
    """Makes the primitive of `function(way, *operands)`, whose results have the types of its first operands."""
    primitive, plain = Primitive(name), functools.partial(function, _in_blocks)
    primitive.multiple_results = True

    def batch(arrays: tuple, axes: tuple, *, standard: Standard) -> tuple[list, list[int]]:
        pairs = list(zip(arrays, axes, strict=True))
        size = next(x.shape[axis] for x, axis in pairs if axis is not None)
        stacks = [lax.broadcast(x, [size]) if axis is None else jnp.moveaxis(x, axis, 0) for x, axis in pairs]
        return primitive.bind(*stacks, standard=standard), [0] * results

    def jvp(primals: tuple, tangents: tuple, *, standard: Standard) -> tuple[list, list]:
        filled = list(map(ad.instantiate_zeros, tangents))
        return jax.jvp(functools.partial(plain, standard=standard), list(primals), filled)

    def on_cuda(context: Any, *arrays: Any, standard: Standard) -> Any:
        may_run_elsewhere = context.module_context.lowering_parameters.for_export
        way = plain if may_run_elsewhere else functools.partial(function, _kernel)
        return mlir.lower_fun(way)(context, *arrays, standard=standard)

    primitive.def_impl(plain)
    primitive.def_abstract_eval(lambda *avals, standard: [x.update(weak_type=False) for x in avals[:results]])
    batching.primitive_batchers[primitive], ad.primitive_jvps[primitive] = batch, jvp
    mlir.register_lowering(primitive, mlir.lower_fun(plain))
    if is_fused:
        mlir.register_lowering(primitive, on_cuda, platform="cuda")
    operations.declare(primitive, operations.Row(axes=by_letters("b.n. " * (operands + results)), plain=plain))
    return primitive


def _with_tangent(qkv: tuple, tangents: tuple, *, standard: Standard) -> tuple[list, list]:
    filled = map(ad.instantiate_zeros, tangents)
    return _ATTENTION.bind(*qkv, standard=standard), _TANGENT.bind(*qkv, *filled, standard=standard)


def _transposed(cotangents: list, *operands: Any, standard: Standard) -> list:
    gradients = _GRADIENT.bind(*operands[:3], ad.instantiate_zeros(cotangents[0]), standard=standard)
    pairs = zip(operands[3:], gradients, strict=True)
    return [None] * 3 + [gradient if ad.is_undefined_primal(x) else None for x, gradient in pairs]


_ATTENTION = _primitive("jfed_attention", _output, operands=3, results=1, is_fused=True)
_TANGENT = _primitive("jfed_attention_tangent", _tangent, operands=6, results=1, is_fused=False)
_GRADIENT = _primitive("jfed_attention_gradient", _gradient, operands=4, results=3, is_fused=True)
ad.primitive_jvps[_ATTENTION] = _with_tangent
ad.primitive_transposes[_TANGENT] = _transposed
