"""Grouped convolutions on a GPU, as `vmap` makes them of a layer with a kernel for each client or example.

cuDNN computes many of these by FFTs, group by group. Here each takes the `way` that was measured fastest for its shape.
A convolution and its two gradients are all convolutions; in the gradient of a kernel, the layer's batch is summed over
like a channel, and the layer's window is the result.

Notation: G groups, N entries of the batch, and I input and O output channels in a group; S are the spatial axes of the
input, T those of the kernel and P those of the result.
"""

import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed._host import _machine

_MOST_TAPS = 64  # each is a slice in the program
_DEPTHWISE = 4  # weights of a tap and a group, up to which a layer is elementwise
_FILLS_A_GPU = 45e6  # bytes of one group's patches, from which cuDNN is faster for that group alone
_OF_MEMORY = 1 / 32  # for the patches of one layer; a step keeps those of all its layers


class Convolution(NamedTuple):
    """The sizes and parameters of a `conv_general_dilated`."""

    groups: int
    batch: int
    inputs: int
    outputs: int
    image: tuple[int, ...]  # S
    window: tuple[int, ...]  # T
    result: tuple[int, ...]  # P
    itemsize: int
    of: Mapping[str, Any]

    @property
    def is_of_kernel(self) -> bool:
        """Whether it slides a large array to few places, as the gradient of a kernel does."""
        return math.prod(self.result) < math.prod(self.window)

    @property
    def taps(self) -> int:
        """The entries of the layer's window."""
        return min(math.prod(self.result), math.prod(self.window))

    @property
    def is_depthwise(self) -> bool:
        """Whether the layer has hardly more than one channel in a group."""
        return (self.batch if self.is_of_kernel else self.inputs) * self.outputs <= _DEPTHWISE

    @property
    def patch_bytes(self) -> int:
        """Of one group."""
        entries = math.prod(self.window) * math.prod(self.result) // math.prod(self.of["lhs_dilation"])
        return self.batch * self.inputs * entries * self.itemsize


Way = Callable[[jax.Array, jax.Array, Convolution], jax.Array]
"""Computes [G, N, *P, O] from the input [G, N, *S, I] and the kernel [G, *T, I, O]."""


def described(x: Any, kernel: Any, result: Any, of: Mapping[str, Any]) -> Convolution:
    """Reads the types of the operands and the result of a convolution, and its parameters."""
    groups = of["feature_group_count"] * of["batch_group_count"]
    pairs = zip((x, kernel, result), of["dimension_numbers"], strict=True)
    (_, _, *image), (outputs, inputs, *window), (batch, _, *places) = ([a.shape[i] for i in axes] for a, axes in pairs)
    sizes = tuple(image), tuple(window), tuple(places)
    return Convolution(groups, batch, inputs, outputs // groups, *sizes, x.dtype.itemsize, of)


def way(convolution: Convolution, *, is_flipped: bool = False) -> Way | None:
    """Chooses how to compute a convolution of several groups.

    Args:
      convolution: its sizes.
      is_flipped: whether its kernel is a reversed one, as in the gradient of an input.

    Returns:
      None where cuDNN's grouped convolution serves.
    """
    if convolution.taps > _MOST_TAPS:
        return None
    if convolution.is_depthwise:
        return elementwise
    if is_flipped and convolution.taps > 1 and math.prod(convolution.of["lhs_dilation"]) == 1:
        return None
    if convolution.taps == 1:
        return by_patches
    if convolution.patch_bytes > _FILLS_A_GPU:
        return in_turns
    return by_patches if convolution.groups * convolution.patch_bytes <= _room() else in_chunks


def computed(x: jax.Array, kernel: jax.Array, *, way: Way, **of: Any) -> jax.Array:
    """Computes a `conv_general_dilated` with the parameters `of`."""
    result = jax.eval_shape(functools.partial(lax.conv_general_dilated_p.bind, **of), x, kernel)
    convolution, (of_x, of_kernel, of_y) = described(x, kernel, result, of), of["dimension_numbers"]
    x = _by_group(x, of_x[0] if of["batch_group_count"] > 1 else of_x[1], convolution.groups)
    x = jnp.moveaxis(x, [1 + axis for axis in (of_x[0], *of_x[2:], of_x[1])], range(1, x.ndim))
    kernel = _by_group(kernel, of_kernel[0], convolution.groups)
    kernel = jnp.moveaxis(kernel, [1 + axis for axis in (*of_kernel[2:], of_kernel[1], of_kernel[0])], range(1, x.ndim))
    y = way(x, kernel, convolution).astype(result.dtype)
    y = jnp.moveaxis(y, range(1, y.ndim), [1 + axis for axis in (of_y[0], *of_y[2:], of_y[1])])
    return lax.collapse(jnp.moveaxis(y, 0, of_y[1]), of_y[1], of_y[1] + 2)


def _by_group(x: jax.Array, axis: int, groups: int) -> jax.Array:
    """Moves the groups out of an axis, to a first one of their own."""
    return jnp.moveaxis(x.reshape(*x.shape[:axis], groups, -1, *x.shape[axis + 1 :]), axis, 0)


# The ways.


def by_patches(x: jax.Array, kernel: jax.Array, convolution: Convolution) -> jax.Array:
    """One batched matrix product. XLA writes the patches (im2col) once for a layer and its kernel's gradient."""
    of, groups = convolution.of, len(x)
    product = functools.partial(
        jnp.einsum, precision=of["precision"], preferred_element_type=of["preferred_element_type"]
    )
    if convolution.is_of_kernel:
        patches = jnp.concatenate(list(_shifts(jnp.swapaxes(x, 1, -1), convolution)), -1)  # [G, I, *T, P N]
        gradient = jnp.moveaxis(kernel, -2, 1).reshape(groups, -1, convolution.outputs)
        y = product("gmp,gmo->gpo", patches.reshape(*gradient.shape[:2], -1), gradient)
        return jnp.moveaxis(y.reshape(groups, *convolution.result, convolution.batch, -1), -2, 1)
    if math.prod(of["lhs_dilation"]) > 1 and math.prod(of["window_strides"]) == 1:
        by_tap = kernel.reshape(groups, -1, *kernel.shape[-2:])
        return _overlaid(product("g...i,gtio->g...to", x, by_tap), convolution)
    patches = jnp.concatenate(list(_shifts(x, convolution)), -1)  # [G, N, *P, T I]
    y = product("gmp,gpo->gmo", lax.collapse(patches, 1, -1), lax.collapse(kernel, 1, -1))
    return y.reshape(*patches.shape[:-1], -1)


def in_chunks(x: jax.Array, kernel: jax.Array, convolution: Convolution) -> jax.Array:
    """Patches of as many groups at a time as have room, which are not kept for the backward pass."""

    def of_group(pair: tuple[jax.Array, jax.Array]) -> jax.Array:
        x, kernel = pair
        return by_patches(x[None], kernel[None], convolution)[0]

    return lax.map(of_group, (x, kernel), batch_size=max(int(_room() // convolution.patch_bytes), 1))


def _room() -> float:
    return _OF_MEMORY * _machine.device_memory()


def in_turns(x: jax.Array, kernel: jax.Array, convolution: Convolution) -> jax.Array:
    """A convolution of cuDNN for one group after another, which has kernels of its own for both gradients."""
    spatial = tuple(range(1, x.ndim - 2))
    last = len(spatial) + 1
    of_x, of_kernel = (0, last, *spatial), (last, last - 1, *range(len(spatial)))
    of_y = of_x
    if convolution.is_of_kernel:  # in the layer's own layouts, which need no copies
        x, kernel = jnp.swapaxes(x, 1, -1), jnp.moveaxis(kernel, -2, 1)
        of_x, of_kernel, of_y = (last, 0, *spatial), (last, 0, *spatial), (last - 1, last, *range(len(spatial)))
    numbers = lax.ConvDimensionNumbers(of_x, of_kernel, of_y)
    of = {**convolution.of, "feature_group_count": 1, "batch_group_count": 1, "dimension_numbers": numbers}
    y = lax.map(lambda pair: lax.conv_general_dilated_p.bind(*pair, **of | {"out_sharding": None}), (x, kernel))
    return jnp.moveaxis(y, -2, 1) if convolution.is_of_kernel else y


def elementwise(x: jax.Array, kernel: jax.Array, convolution: Convolution) -> jax.Array:
    """Products of shifted inputs, in float32 or better, which XLA fuses into one kernel and need not tune."""
    dtype = x.dtype if x.dtype.itemsize >= 4 else jnp.float32
    x = jnp.moveaxis(x, 0, -2).astype(dtype)  # [N, *S, G, I]
    kernel = jnp.moveaxis(kernel, 0, -3).astype(dtype)  # [*T, G, I, O]
    if convolution.is_of_kernel:
        gradient = jnp.moveaxis(kernel, -2, 0)[..., None, :]  # [I, *T, G, 1, O]
        shifts = _shifts(jnp.swapaxes(x, 0, -1), convolution, first=1)
        sums = jnp.stack([jnp.sum(seen[..., None] * gradient, range(x.ndim - 2)) for seen in shifts])  # [P, G, N, O]
        return jnp.moveaxis(sums, 0, 2).reshape(*sums.shape[1:3], *convolution.result, -1)
    by_tap = kernel.reshape(-1, *[1] * (x.ndim - 2), *kernel.shape[-3:])
    pairs = zip(_shifts(x, convolution, first=1), by_tap, strict=True)
    y = functools.reduce(jnp.add, (jnp.sum(seen[..., None] * weights, -2) for seen, weights in pairs))
    return jnp.moveaxis(y, -2, 0)


def _shifts(x: jax.Array, convolution: Convolution, first: int = 2) -> Iterator[jax.Array]:
    """What each tap of the layer's window sees of an input whose spatial axes begin at `first`."""
    of = convolution.of
    taps, places = (convolution.window, of["rhs_dilation"]), (convolution.result, of["window_strides"])
    (window, gaps), (counts, steps) = (places, taps) if convolution.is_of_kernel else (taps, places)
    edges = []  # of no more than is read, so that a layer and its kernel's gradient pad alike
    for axis, ((low, _), apart) in enumerate(zip(of["padding"], of["lhs_dilation"], strict=True)):
        last_read = (window[axis] - 1) * gaps[axis] + (counts[axis] - 1) * steps[axis]
        edges.append((low, last_read - low - (convolution.image[axis] - 1) * apart, apart - 1))
    x = _padded(x, edges, first)
    for tap in np.ndindex(window):
        starts, limits, strides = [0] * x.ndim, list(x.shape), [1] * x.ndim
        for axis, (at, gap, count, step) in enumerate(zip(tap, gaps, counts, steps, strict=True), first):
            starts[axis], limits[axis], strides[axis] = at * gap, at * gap + (count - 1) * step + 1, step
        yield lax.slice(x, starts, limits, strides)


def _overlaid(shares: jax.Array, convolution: Convolution) -> jax.Array:
    """Adds up what each input gives through each tap, [G, N, *S, T, O], without the zeros of a dilated input."""
    of, parts = convolution.of, []
    sizes = convolution.image, convolution.result, of["padding"], of["lhs_dilation"], of["rhs_dilation"]
    for number, tap in enumerate(np.ndindex(convolution.window)):
        edges = []
        for at, size, places, (low, _), apart, gap in zip(tap, *sizes, strict=True):
            before = low - at * gap
            edges.append((before, places - before - (size - 1) * apart - 1, apart - 1))
        parts.append(_padded(shares[..., number, :], edges, 2))
    return functools.reduce(jnp.add, parts)


def _padded(x: jax.Array, edges: Sequence[tuple[int, int, int]], first: int) -> jax.Array:
    untouched = [(0, 0, 0)]
    return lax.pad(x, np.zeros((), x.dtype), [*untouched * first, *edges, *untouched * (x.ndim - first - len(edges))])
