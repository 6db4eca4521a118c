"""Convolutions and the gradients of max pools by the operations that XLA is fast at, for programs without kernels.

Inside a loop XLA:CPU has a fast way only for convolutions with channels last, and without a dilation of the input. All
others, as differentiation makes them, run up to a hundred times more slowly. Here each phase (`geometry`) becomes such
a convolution, matrix products of shifted inputs, or, in a depthwise layer, elementwise products of them.

Notation: G groups, N entries of the batch, and I input and O output channels in a group; S are the spatial axes of the
input, T those of the kernel and P those of the output. In the gradient of a kernel, I is the batch of the layer.
"""

import functools
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import JaxprEqn, Primitive

from jfed._cpu import winograd
from jfed._cpu._rewriting import geometry
from jfed._cpu._rewriting.geometry import Geometry, Phase
from jfed._cpu._rewriting.views import Shape
from jfed._host._xla_cpu import computed_once
from jfed._jax import windows
from jfed._jax.windows import placed, shifted, spatial

_UNROLLED = 32  # shifted copies in a program; further ones take a loop
_DEPTHWISE = 4  # weights of a tap and a group, up to which elementwise products are faster than matrix products
_SLAB = 2**17  # numbers of a part of a batch whose products and transposes stay in the cache
_NARROW = 36  # inputs of an output, up to which a product of patches is faster than XLA's convolution


def replacement(eqn: JaxprEqn, *, is_counted: bool) -> Callable | None:
    """The function that takes the place of an operation, if XLA is slow at that.

    A program that `is_counted` keeps the number of its multiplications, for XLA's cost analysis.
    """
    if eqn.primitive is lax.conv_general_dilated_p:
        return convolution if is_counted else _fastest_convolution
    return windows.max_pool_gradient if windows.is_small_max_pool_gradient(eqn) else None


@functools.cache
def in_float32(primitive: Primitive, dtype: np.dtype) -> Callable:
    """Makes the function that computes an operation in float32, and returns its result in `dtype`."""

    def widened(*operands: jax.Array, **parameters: Any) -> jax.Array:
        wide = {name: None if name == "preferred_element_type" else x for name, x in parameters.items()}
        return primitive.bind(*(x.astype(jnp.float32) for x in operands), **wide).astype(dtype)

    return widened


def convolution(x: jax.Array, kernel: jax.Array, *, is_counted: bool = True, **of: Any) -> jax.Array:
    """Computes a `conv_general_dilated` with these parameters; unless it `is_counted`, by the fastest operations."""
    result = jax.eval_shape(functools.partial(lax.conv_general_dilated_p.bind, **of), x, kernel)
    sizes = geometry.of_convolution(x.shape, kernel.shape, result.shape, of)
    if not all(sizes.phases):  # no output sees an input
        return jnp.zeros(result.shape, result.dtype)
    of_x, of_kernel, of_y = of["dimension_numbers"]
    dtype = jnp.promote_types(result.dtype, jnp.float32) if jnp.issubdtype(x.dtype, jnp.floating) else result.dtype
    x, kernel = x.astype(dtype), kernel.astype(dtype)
    # XLA would compute a norm anew for each tap of a depthwise layer, and the layer for each reader of its result.
    is_stored = not is_counted and sizes.groups > 1 and jnp.issubdtype(dtype, jnp.floating)
    if is_stored:
        x, kernel = computed_once(x), computed_once(kernel)
    if any(map(any, sizes.padding)):
        edges = dict(zip(of_x[2:], sizes.padding, strict=True))
        x = jnp.pad(x, [edges.get(axis, (0, 0)) for axis in range(x.ndim)])
        x = computed_once(x) if is_stored else x
    x = _by_group(x, of_x, 0 if of["batch_group_count"] > 1 else 1, sizes.groups)  # [N, *S, G, I]
    kernel = _by_group(kernel, of_kernel, 0, sizes.groups)  # [O, *T, G, I]
    way = _way(sizes, is_counted)
    if not is_counted and result.dtype in (jnp.float32, jnp.float64) and _are_tiles_faster(sizes, of):
        way = _by_tiles
    parts = []
    for phases in itertools.product(*sizes.phases):
        pairs = zip(phases, sizes.padding, strict=True)
        seen = spatial(x, [range(phase.first + before, phase.last + 1 + before) for phase, (before, _) in pairs])
        y = way(seen, spatial(kernel, [phase.taps for phase in phases]), phases, of["precision"])
        parts.append(placed(y, [range(len(y)), *(phase.outputs for phase in phases)], (len(y), *sizes.outputs)))
    y = lax.collapse(functools.reduce(jnp.add, parts), -2)  # [N, *P, G O]
    y = computed_once(y) if is_stored else y
    return jnp.moveaxis(y, range(y.ndim), (of_y[0], *of_y[2:], of_y[1])).astype(result.dtype)


_fastest_convolution = functools.partial(convolution, is_counted=False)


def _way(sizes: Geometry, is_counted: bool) -> Callable[..., jax.Array]:
    """The function for each phase. XLA counts the body of a loop once, so a counted program gets few loops."""
    inputs, outputs = sizes.channels
    weights = outputs * (sizes.batch if sizes.is_gradient else inputs)  # of the layer, for a tap and a group
    taps = math.prod(sizes.outputs if sizes.is_gradient else sizes.taps)  # likewise
    if not is_counted and sizes.groups > 1 and taps > 1 and weights > _DEPTHWISE:
        return _group_by_group
    if sizes.is_gradient and (sizes.groups > 1 or taps == 1):
        return _with_few_outputs if is_counted else _in_slabs
    return _with_few_taps


def _by_group(x: jax.Array, axes: Sequence[int], grouped: int, groups: int) -> jax.Array:
    """Orders the axes as [first, *spatial, G, second]; the groups come from the first or the second of `axes`."""
    x = x.transpose(axes)
    x = x.reshape(*x.shape[:grouped], groups, -1, *x.shape[grouped + 1 :])
    return jnp.moveaxis(x, (grouped, 2), (-2, -1))


def _rows(shape: Shape) -> tuple[jax.Array | None, list[Shape]]:
    """Splits the positions of a window into those [steps, axes] that a loop takes, if any, and the unrolled rest."""
    looped = next(count for count in range(len(shape) + 1) if math.prod(shape[count:]) <= _UNROLLED)
    return jnp.array(list(np.ndindex(*shape[:looped]))) if looped else None, list(np.ndindex(*shape[looped:]))


def _with_few_taps(x: jax.Array, kernel: jax.Array, phases: Sequence[Phase], precision: Any) -> jax.Array:
    """Convolves x [N, *S, G, I] with a kernel [O, *T, G, I] to [N, *P, G, O], tap by tap."""
    kernel = jnp.moveaxis(kernel, 0, -1)
    *taps, groups, inputs, outputs = kernel.shape
    if groups > 1 and inputs * outputs <= _DEPTHWISE:
        return _depthwise(x, kernel, phases)
    if math.prod(taps) == 1 or (groups == 1 and math.prod(taps) * inputs <= _NARROW):
        patches = jnp.concatenate([_seen_by(x, tap, phases) for tap in np.ndindex(*taps)], -1)
        matrices = jnp.moveaxis(kernel, -3, 0).reshape(groups, -1, outputs)
        return _by_matrices(patches, matrices, precision)
    return _channels_last(x, kernel, phases, precision)


def _group_by_group(x: jax.Array, kernel: jax.Array, phases: Sequence[Phase], precision: Any) -> jax.Array:
    """`_with_few_taps` in a loop over the groups, which is several times as fast as XLA's grouped convolution."""
    groups = [jnp.moveaxis(array, -2, 0)[..., None, :] for array in (x, kernel)]
    y = lax.map(lambda group: _with_few_taps(group[0], group[1], phases, precision), groups)
    return jnp.moveaxis(y[..., 0, :], 0, -2)


def _by_matrices(x: jax.Array, matrices: jax.Array, precision: Any) -> jax.Array:
    """Multiplies x [..., G, K] by matrices [G, K, O]. `einsum` would put O first, and each reader transpose it."""
    rows = lax.collapse(x, 0, -2).swapaxes(0, 1)
    y = lax.batch_matmul(rows, matrices, precision)
    return y.swapaxes(0, 1).reshape(*x.shape[:-1], -1)


def _seen_by(x: jax.Array, tap: Sequence[Any], phases: Sequence[Phase]) -> jax.Array:
    """The inputs that a tap multiplies."""
    return shifted(x, [(i * at.dilation, len(at.outputs), at.stride) for i, at in zip(tap, phases, strict=True)])


def _depthwise(x: jax.Array, kernel: jax.Array, phases: Sequence[Phase]) -> jax.Array:
    """`_with_few_taps` for a kernel [*T, G, I, O] with hardly more than one number for each tap and group."""
    *taps, groups, inputs, outputs = kernel.shape
    looped, unrolled = _rows(tuple(taps))

    def add_row(y: jax.Array, row: Any) -> tuple[jax.Array, None]:
        for tap, i in itertools.product([(*row, *rest) for rest in unrolled], range(inputs)):
            y += _seen_by(x, tap, phases)[..., i, None] * lax.broadcast_to_rank(kernel[tap][:, i], x.ndim)
        return y, None

    zeros = jnp.zeros((len(x), *(len(phase.outputs) for phase in phases), groups, outputs), x.dtype)
    return (add_row(zeros, ()) if looped is None else lax.scan(add_row, zeros, looped))[0]


def _channels_last(x: jax.Array, kernel: jax.Array, phases: Sequence[Phase], precision: Any) -> jax.Array:
    """`_with_few_taps` for a kernel [*T, G, I, O] by XLA's convolution, which is fast in one and two dimensions."""
    rank, (groups, _, outputs) = len(phases), kernel.shape[-3:]
    if rank > 2:  # the taps of the first axis become channels, and its outputs entries of the batch
        planes = jnp.concatenate([_seen_by(x, [tap], phases[:1]) for tap in range(len(kernel))], -1)
        y = _channels_last(lax.collapse(planes, 0, 2), jnp.concatenate(list(kernel), -2), phases[1:], precision)
        return y.reshape(len(x), -1, *y.shape[1:])
    images = (0, rank + 1, *range(1, rank + 1))
    y = lax.conv_general_dilated(
        lax.collapse(x, -2),
        lax.collapse(kernel.swapaxes(-3, -2), -2),
        [phase.stride for phase in phases],
        "VALID",
        rhs_dilation=[phase.dilation for phase in phases],
        dimension_numbers=lax.ConvDimensionNumbers(images, (rank + 1, rank, *range(rank)), images),
        feature_group_count=groups,
        precision=precision,
    )
    return y.reshape(*y.shape[:-1], groups, outputs)


def _with_few_outputs(x: jax.Array, kernel: jax.Array, phases: Sequence[Phase], precision: Any) -> jax.Array:
    """Convolves x [N, *S, G, I] with a kernel [O, *T, G, I] to [N, *P, G, O], output by output."""
    x, kernel = x.swapaxes(0, -1), kernel.swapaxes(0, -1)  # as the layer has them
    counts, batch, (groups, outputs) = tuple(len(phase.outputs) for phase in phases), x.shape[-1], kernel.shape[-2:]
    looped, unrolled = _rows(counts)

    def seen_by(output: Sequence[Any]) -> jax.Array:
        return shifted(x, [(i * at.stride, len(at.taps), at.dilation) for i, at in zip(output, phases, strict=True)])

    def of_row(row: Sequence[Any]) -> jax.Array:
        seen = [seen_by((*row, *rest)) for rest in unrolled]
        if batch * outputs > _DEPTHWISE:
            sums = jnp.einsum("...gk,...go->gko", jnp.concatenate(seen, -1), kernel, precision=precision)
            return sums.reshape(groups, len(seen), batch, outputs)
        terms = [lax.collapse(part[..., None] * kernel[..., None, :], 0, -3) for part in seen]
        ones = jnp.ones(len(terms[0]), x.dtype)  # a product is several times as fast as a sum
        return jnp.stack([jnp.tensordot(ones, one, 1, precision=precision) for one in terms], 1)

    y = of_row(()) if looped is None else jnp.moveaxis(lax.map(of_row, looped), 0, 1)
    return jnp.moveaxis(y.reshape(groups, *counts, batch, outputs), (0, -2), (-2, 0))


def _in_slabs(x: jax.Array, kernel: jax.Array, phases: Sequence[Phase], precision: Any) -> jax.Array:
    """`_with_few_outputs` as a sum over parts of the layer's batch."""
    way = functools.partial(_with_few_outputs, phases=phases, precision=precision)
    result, batch = jax.eval_shape(way, x, kernel), x.shape[-1]
    wanted = max(x.size, kernel.size) / max(_SLAB, 4 * result.size)
    divisors = [count for count in range(1, batch + 1) if batch % count == 0]
    count = min(divisors, key=lambda count: abs(math.log(count / wanted)))
    if count == 1:
        return way(x, kernel)

    def as_slabs(array: jax.Array) -> jax.Array:
        images = array.swapaxes(0, -1)  # as the layer has them
        return images.reshape(count, -1, *images.shape[1:])

    def add_slab(total: jax.Array, slabs: Sequence[jax.Array]) -> tuple[jax.Array, None]:
        return total + way(*(slab.swapaxes(0, -1) for slab in slabs)), None

    return lax.scan(add_slab, jnp.zeros(result.shape, result.dtype), (as_slabs(x), as_slabs(kernel)))[0]


def _are_tiles_faster(sizes: Geometry, of: dict[str, Any]) -> bool:
    """Whether Winograd's algorithm applies, and saves more in products than its transforms cost."""
    if (tiled := geometry.tiled(sizes, of)) is None or sizes.groups > 1 or not sizes.is_complete:
        return False
    is_whole = tuple(len(phase.taps) for (phase,) in sizes.phases) == sizes.taps
    return is_whole and min(tiled.inputs, tiled.outputs) >= 16 and tiled.inputs * tiled.outputs >= 1024


def _by_tiles(x: jax.Array, kernel: jax.Array, phases: Sequence[Phase], precision: Any) -> jax.Array:
    """Convolves x [N, *S, 1, I] with a kernel [O, *T, 1, I] to [N, *P, 1, O] by Winograd's algorithm."""
    x, kernel = x[..., 0, :], kernel[..., 0, :]
    if math.prod(kernel.shape[1:3]) > math.prod(len(phase.outputs) for phase in phases):
        return jnp.moveaxis(winograd.weights(x.swapaxes(0, 3), kernel.swapaxes(0, 3)), 2, 0)[..., None, :]
    # Where all inputs are 0 the transforms leave rounding noise, which would open the ReLU that follows.
    is_lit = jnp.abs(x) @ jnp.ones((x.shape[3], 1), x.dtype) != 0
    sees_light = functools.reduce(
        jnp.logical_or, [_seen_by(is_lit, tap, phases) for tap in np.ndindex(kernel.shape[1:3])]
    )
    return jnp.where(sees_light, winograd.forward(x, jnp.moveaxis(kernel, 0, 3)), 0)[..., None, :]
