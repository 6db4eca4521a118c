"""A 2-D convolution that trains fast inside compiled loops and under `vmap` over clients.

A convolution and its two gradients are three bilinear maps, and the gradients of each are the other two:

    forward       y  = C(x, k)      gradients X(dy, k) and K(x, dy)
    input         dx = X(dy, k)     gradients C(dx', k) and K(dx', dy)
    weights       dk = K(x, dy)     gradients X(dy, k') and C(x, k')

So three primitives give derivatives of every order and mode. Each is one of XLA's convolutions, `_conv_ways`:

  * CPU: as `jfed._cpu` rewrites them. One kernel per client is a loop over clients.
  * GPU: as `jfed._gpu` rewrites them, which a round does for the convolutions of any model.
  * TPU, by the compiler's estimates (benchmarks/accelerator.py): as they are, so grouped ones under `vmap`.

Outside a compiled program they are XLA's convolutions.

Notation: B images of height H, width W and I channels, H' and W' after the convolution; kernels of h x w
from I to O channels; strides s.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed import _cpu
from jfed._base import _axis, _validate
from jfed._gpu import rewriting
from jfed._host import _xla_cpu
from jfed._jax import operations
from jfed._jax.axes import by_letters
from jfed.models import _conv_ways as ways
from jfed.models._conv_ways import Window

Padding = str | tuple[tuple[int, int], tuple[int, int]]

_Mapped = tuple[tuple[bool, bool], ...]
"""For each `vmap` around a primitive, the outermost first, which of its two operands have a leading axis for it."""


def conv2d(
    x: jax.Array, kernel: jax.Array, *, strides: int | tuple[int, int] = 1, padding: Padding = "SAME"
) -> jax.Array:
    """Computes a 2-D convolution (cross-correlation) that trains fast inside compiled loops and under `vmap`.

    Values and derivatives of every order and mode equal those of `jax.lax.conv_general_dilated` up to rounding. It
    works under `jit`, `scan` and `vmap`. On a CPU, between many channels, sums follow Winograd's order: errors of
    float32 entries are within 1e-5 of the largest entry, and a value that is not finite may reach the other outputs of
    a 4 x 4 tile.

    `x` [B, H, W, I] and `kernel` [h, w, I, O], of any size, odd or even, give [B, H', W', O] with
    `H' = (H + top + bottom - h) // s + 1`. `strides` are the steps s down and across; one number sets both. `padding`
    is "SAME" (`H' = ceil(H / s)`, an odd row of zeros at the end), "VALID", or `((top, bottom), (left, right))`.

    >>> conv2d(jnp.ones((2, 28, 28, 1)), jnp.ones((5, 5, 1, 32)), strides=2).shape
    (2, 14, 14, 32)
    """
    return convolve(x, kernel, _window(x, kernel, strides, padding)._replace(kernels=True))


def in_a_model(
    x: jax.Array, kernel: jax.Array, *, strides: int | tuple[int, int] = 1, padding: Padding = "SAME"
) -> jax.Array:
    """Computes `conv2d` for a layer of a model: outside a round by XLA's operations, which XLA can count.

    Args:
      x: images [B, H, W, I].
      kernel: [h, w, I, O], of the same dtype.
      strides: down and across; one number sets both.
      padding: "SAME", "VALID", or `((top, bottom), (left, right))`.

    Returns:
      Images [B, H', W', O].
    """
    return convolve(x, kernel, _window(x, kernel, strides, padding))


def _window(x: jax.Array, kernel: jax.Array, strides: int | tuple[int, int], padding: Padding) -> Window:
    """Checks the arguments of `conv2d`."""
    if x.ndim != 4 or kernel.ndim != 4 or x.shape[3] != kernel.shape[2]:
        raise ValueError(
            f"conv2d(x of shape {x.shape}, kernel of shape {kernel.shape}): x must be [batch, height, width, in] and "
            "the kernel [h, w, in, out]. For grey images, add the channel axis with x[..., None]. For grouped "
            "convolutions, use lax.conv_general_dilated."
        )
    if x.dtype != kernel.dtype:
        raise ValueError(
            f"conv2d(x of {x.dtype}, kernel of {kernel.dtype}): the two dtypes must be equal; write "
            "x.astype(kernel.dtype)."
        )
    steps = strides if isinstance(strides, tuple | list) and len(strides) == 2 else (strides, strides)
    for step in steps:
        _validate.at_least_one(
            "conv2d", "strides", step, "pass one number such as 2, or a pair such as (2, 1) for down and across"
        )
    image, size, steps = x.shape[1:3], kernel.shape[:2], tuple(int(step) for step in steps)
    precision = jax.config.jax_default_matmul_precision
    return Window(image, size, steps, _pairs(padding, image, size, steps), precision)


def convolve(x: jax.Array, kernel: jax.Array, window: Window) -> jax.Array:
    """Computes `conv2d` for arguments that have been checked.

    Args:
      x: images [B, H, W, I].
      kernel: [h, w, I, O], of the same dtype.
      window: the sizes, strides, padding and precision.

    Returns:
      Images [B, H', W', O].
    """
    if _axis.is_sharded_explicitly(x, kernel):  # only XLA's convolution has rules for that
        with jax.default_matmul_precision(window.precision):
            return ways.xla_forward(x, kernel, window)
    return _forward.bind(*_axis.vary_alike(x, kernel), window=window, mapped=())


def _pairs(padding: Padding, image: tuple, kernel: tuple, strides: tuple) -> tuple[tuple[int, int], tuple[int, int]]:
    if padding == "VALID":
        return ((0, 0), (0, 0))
    if padding == "SAME":
        needed = [max((-(-n // s) - 1) * s + k - n, 0) for n, k, s in zip(image, kernel, strides, strict=True)]
        return tuple((pad // 2, pad - pad // 2) for pad in needed)
    try:
        (top, bottom), (left, right) = padding
        return (int(top), int(bottom)), (int(left), int(right))
    except (TypeError, ValueError):
        raise ValueError(
            f"conv2d(padding={padding!r}): it must be 'SAME', 'VALID' or ((top, bottom), (left, right)). To pad p "
            "pixels on every side, write ((p, p), (p, p))."
        ) from None


def _bilinear(name: str, letters: str, shape: Callable, *, xla: Callable, by_image: bool) -> Primitive:
    """Makes a bilinear primitive of its convolution `xla(a, b, window)`.

    With `by_image`, each image of `a` gives one of the result, so that clients that share `b` count as more images.
    """
    primitive, plain, grouped = Primitive(f"conv_{name}"), _over(_one_by_one, xla), _over(jax.vmap, xla)

    def abstract(a: Any, b: Any, *, window: Window, mapped: _Mapped) -> Any:
        sizes = iter(a.shape), iter(b.shape)
        leading = [[next(of) for of, has in zip(sizes, level, strict=True) if has][0] for level in mapped]
        return a.update(shape=(*leading, *shape(a.shape[-4:], b.shape[-4:], window)), weak_type=False)

    def batch(operands: tuple, axes: tuple, *, window: Window, mapped: _Mapped) -> tuple[jax.Array, int]:
        a, b = (x if axis is None else jnp.moveaxis(x, axis, 0) for x, axis in zip(operands, axes, strict=True))
        level = tuple(axis is not None for axis in axes)
        if by_image and level == (True, False) and not mapped:
            y = primitive.bind(jax.lax.collapse(a, 0, 2), b, window=window, mapped=())
            return y.reshape(*a.shape[:2], *y.shape[1:]), 0
        return primitive.bind(a, b, window=window, mapped=(level, *mapped)), 0

    def on_cpu(a: jax.Array, b: jax.Array, *, window: Window, mapped: _Mapped) -> jax.Array:
        program = jax.make_jaxpr(functools.partial(plain, window=window, mapped=mapped))(a, b)
        return _cpu.marked(program, a, b, kernels=window.kernels)[0]

    primitive.def_impl(grouped)
    primitive.def_abstract_eval(abstract)
    batching.primitive_batchers[primitive] = batch
    mlir.register_lowering(primitive, mlir.lower_fun(grouped, multiple_results=False))
    row = operations.Row(operations.Kind.CONVOLUTION, by_letters(letters), plain, on_accelerators=grouped)
    operations.declare(primitive, row)
    rewriting.register(primitive)
    if _xla_cpu.APPLIED:
        mlir.register_lowering(primitive, mlir.lower_fun(on_cpu, multiple_results=False), platform="cpu")
    return primitive


def _over(loop: Callable, way: Callable) -> Callable:
    """Extends a way for one client to the leading axes of `vmap`s, each by `loop(function, in_axes)`."""

    def lowered(a: jax.Array, b: jax.Array, *, window: Window, mapped: _Mapped) -> jax.Array:
        function = functools.partial(way, window=window)
        for level in reversed(mapped):
            function = loop(function, tuple(0 if has else None for has in level))
        with jax.default_matmul_precision(window.precision):
            return function(a, b)

    return lowered


def _one_by_one(function: Callable, in_axes: tuple) -> Callable:
    """Like `jax.vmap` for two arguments, as a loop."""

    def looped(a: jax.Array, b: jax.Array) -> jax.Array:
        if in_axes == (0, 0):
            return jax.lax.map(lambda pair: function(*pair), (a, b))
        return jax.lax.map(lambda a: function(a, b), a) if in_axes[0] == 0 else jax.lax.map(lambda b: function(a, b), b)

    return looped


_forward = _bilinear(
    "forward",
    "b..i ..io b..o",
    lambda x, kernel, window: (x[0], *window.out, kernel[3]),
    xla=ways.xla_forward,
    by_image=True,
)
_input = _bilinear(
    "input",
    "b..o ..io b..i",
    lambda dy, kernel, window: (dy[0], *window.image, kernel[2]),
    xla=ways.xla_input,
    by_image=True,
)
_weights = _bilinear(
    "weights",
    "b..i b..o ..io",
    lambda x, dy, window: (*window.kernel, x[3], dy[3]),
    xla=ways.xla_weights,
    by_image=False,
)
PRIMITIVES = (_forward, _input, _weights)


def _transpose(operand: int, gradient: Primitive, *, cotangent_first: bool) -> Callable:
    """Makes the gradient with respect to one operand of a map: `gradient` of the cotangent and the other operand."""

    def rule(cotangent: jax.Array, *operands: Any, window: Window, mapped: _Mapped) -> jax.Array:
        other, order = operands[1 - operand], slice(None, None, 1 if cotangent_first else -1)
        levels = tuple((True, level[1 - operand])[order] for level in mapped)
        each = gradient.bind(*(cotangent, other)[order], window=window, mapped=levels)
        shared = tuple(axis for axis, level in enumerate(mapped) if not level[operand])
        return jnp.sum(each, shared, dtype=each.dtype) if shared else each

    return rule


ad.defbilinear(_forward, _transpose(0, _input, cotangent_first=True), _transpose(1, _weights, cotangent_first=False))
ad.defbilinear(_input, _transpose(0, _forward, cotangent_first=True), _transpose(1, _weights, cotangent_first=True))
ad.defbilinear(_weights, _transpose(0, _input, cotangent_first=False), _transpose(1, _forward, cotangent_first=False))
