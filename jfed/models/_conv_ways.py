"""Ways to compute a convolution and its two gradients for one client, and the choice among them on a CPU.

The choices were compared by benchmarks/convolutions.py and benchmarks/simulation.py:

  * By jfed's kernels (`jfed/_kernels/conv.h`), wherever a CPU can run them.
  * By XLA's operations on a CPU. Square kernels of 3 or 5 between many channels, strides 1: Winograd's algorithm
    (`jfed.models.winograd`). Few channels: patches and one matrix product for the output, one for the kernel's
    gradient. In all other cases the output is XLA's convolution, and so is the input's gradient at stride 1. Both are
    in NHWC/HWIO, the only layout with a fast path inside `scan` and `while_loop`; the layouts that differentiation
    emits run many times slower. The kernel's gradient is h matrix products, one per kernel row. The input's gradient
    at larger strides is one matrix product and shifted sums, without products with the zeros between the strides.

Notation: B images of height H, width W and I channels, H' and W' after the convolution; kernels of h x w from I to O
channels; strides s.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import _kernels
from jfed.models import winograd

LAYOUT = ("NHWC", "HWIO", "NHWC")


class Window(NamedTuple):
    """The static properties of a convolution."""

    image: tuple[int, int]  # H, W
    kernel: tuple[int, int]  # h, w
    strides: tuple[int, int]
    padding: tuple[tuple[int, int], tuple[int, int]]
    precision: Any = None  # a value of `jax_default_matmul_precision`
    patches_on_gpu: bool = True  # for one kernel per client, instead of XLA's grouped convolution

    def each(self, f: Callable) -> tuple:
        """Applies `f(k, s, n, m, padding)` to rows and to columns; n is the size before the convolution, m after it."""
        return tuple(map(f, self.kernel, self.strides, self.image, self.out, self.padding))

    @property
    def out(self) -> tuple[int, ...]:
        """The size of the output: H', W'."""
        sizes = zip(self.image, self.kernel, self.strides, self.padding, strict=True)
        return tuple(max((n + sum(pad) - k) // s + 1, 0) for n, k, s, pad in sizes)

    @property
    def taps(self) -> list[tuple[int, int]]:
        """All positions (row, column) in the kernel."""
        return [(i, j) for i in range(self.kernel[0]) for j in range(self.kernel[1])]


# By XLA's convolution, and on a CPU by its fastest operations.


def xla_forward(x: jax.Array, kernel: jax.Array, window: Window) -> jax.Array:
    """The output, by XLA's convolution."""
    return jax.lax.conv_general_dilated(x, kernel, window.strides, window.padding, dimension_numbers=LAYOUT)


def xla_input(dy: jax.Array, kernel: jax.Array, window: Window) -> jax.Array:
    """The input's gradient, by XLA's convolution."""
    if not dy.size:
        return jnp.zeros((dy.shape[0], *window.image, kernel.shape[2]), dy.dtype)
    return jax.lax.conv_general_dilated(
        dy, _turned(kernel), (1, 1), window.each(_around), lhs_dilation=window.strides, dimension_numbers=LAYOUT
    )


def _around(k: int, s: int, n: int, m: int, pad: tuple[int, int]) -> tuple[int, int]:
    """Returns the padding of `dy`."""
    return k - 1 - pad[0], n + pad[0] - 1 - (m - 1) * s


def _turned(kernel: jax.Array) -> jax.Array:
    return jnp.transpose(kernel[::-1, ::-1], (0, 1, 3, 2))


def xla_weights(x: jax.Array, dy: jax.Array, window: Window) -> jax.Array:
    """The kernel's gradient, by XLA's convolution."""
    if not dy.size:
        return jnp.zeros((*window.kernel, x.shape[3], dy.shape[3]), dy.dtype)

    def around(k: int, s: int, n: int, m: int, pad: tuple[int, int]) -> tuple[int, int]:
        return pad[0], k + (m - 1) * s - n - pad[0]

    # The channels I act as the batch, the images B as the channels, and dy as the kernel.
    layout = ("CHWN", "IHWO", "HWNC")
    return jax.lax.conv_general_dilated(
        x, dy, (1, 1), window.each(around), rhs_dilation=window.strides, dimension_numbers=layout
    )


def cpu_forward(x: jax.Array, kernel: jax.Array, window: Window) -> jax.Array:
    """The output, by the operations of XLA that are fastest on a CPU."""
    if _winograd_pays(x, kernel.shape[2], kernel.shape[3], window):
        return winograd.forward(_padded(x, window.padding), kernel)
    return (matmul_forward if _narrow(x.shape[3], window) else xla_forward)(x, kernel, window)


def cpu_input(dy: jax.Array, kernel: jax.Array, window: Window) -> jax.Array:
    """The input's gradient, by the operations of XLA that are fastest on a CPU."""
    if _winograd_pays(dy, kernel.shape[2], kernel.shape[3], window):
        return winograd.forward(_padded(dy, window.each(_around)), _turned(kernel))
    return (xla_input if window.strides == (1, 1) else matmul_input)(dy, kernel, window)


def _winograd_pays(images: jax.Array, inputs: int, outputs: int, window: Window) -> bool:
    """Whether Winograd's algorithm applies and saves more in products than its transforms cost.

    Transforms cost per channel, products per pair of channels.
    """
    h, w = window.kernel
    applies = h == w and h in winograd.POINTS and window.strides == (1, 1) and min(images.shape[0], *window.out) > 0
    accurate = images.dtype in (jnp.float32, jnp.float64)  # half precision would lose too much
    return applies and accurate and min(inputs, outputs) >= 16 and inputs * outputs >= 1024


def _narrow(inputs: int, window: Window) -> bool:
    """Whether patches are so short that their matrix product is fastest, as in the first layer on images."""
    return inputs * window.kernel[0] * window.kernel[1] <= 32


def cpu_weights(x: jax.Array, dy: jax.Array, window: Window) -> jax.Array:
    """The kernel's gradient, by the operations of XLA that are fastest on a CPU."""
    if _winograd_pays(x, x.shape[3], dy.shape[3], window):
        return winograd.weights(_padded(x, window.padding), dy)
    if _narrow(x.shape[3], window):
        return matmul_weights(x, dy, window)
    # Channels first and rows next, so that the shifts copy whole rows and the products run along them.
    x = jnp.transpose(_padded(x, window.padding), (3, 1, 0, 2))  # [I, H + top + bottom, B, W + left + right]
    (down, across), (high, wide) = window.strides, window.out
    shifted = [x[..., j : j + (wide - 1) * across + 1 : across] for j in range(window.kernel[1])]
    columns = jnp.concatenate(shifted)  # [w I, ..., B, W']
    dy = jnp.transpose(dy, (1, 0, 2, 3)).reshape(-1, dy.shape[3])
    rows = [columns[:, i : i + (high - 1) * down + 1 : down] for i in range(window.kernel[0])]
    rows = [row.reshape(columns.shape[0], -1) @ dy for row in rows]
    return jnp.stack(rows).reshape(*window.kernel, x.shape[0], -1)


# As matrix products, which `vmap` turns into batched ones.


def _padded(x: jax.Array, padding: tuple) -> jax.Array:
    (top, bottom), (left, right) = padding
    return jax.lax.pad(x, jnp.zeros((), x.dtype), ((0, 0, 0), (top, bottom, 0), (left, right, 0), (0, 0, 0)))


def _patches(x: jax.Array, window: Window) -> jax.Array:
    """Collects the inputs of each output: [B, H, W, I] -> [B, H', W', h w I]."""
    x, (down, across), (high, wide) = _padded(x, window.padding), window.strides, window.out
    seen = [
        x[:, i : i + (high - 1) * down + 1 : down, j : j + (wide - 1) * across + 1 : across] for i, j in window.taps
    ]
    return jnp.concatenate(seen, axis=3)


def matmul_forward(x: jax.Array, kernel: jax.Array, window: Window) -> jax.Array:
    """The output, as one matrix product."""
    return _patches(x, window) @ kernel.reshape(-1, kernel.shape[3])


def matmul_input(dy: jax.Array, kernel: jax.Array, window: Window) -> jax.Array:
    """The input's gradient, as one matrix product."""
    b, high, wide, _ = dy.shape
    shares = (dy @ kernel.reshape(-1, kernel.shape[3]).T).reshape(b, high, wide, *kernel.shape[:3])

    def placed(*tap: int) -> jax.Array:
        sizes = zip(tap, window.strides, window.image, window.out, window.padding, strict=True)
        edges = [(t - low, n - (t - low) - (m - 1) * s - 1, s - 1) for t, s, n, m, (low, _) in sizes]
        share = shares[:, :, :, tap[0], tap[1]]
        return jax.lax.pad(share, jnp.zeros((), dy.dtype), ((0, 0, 0), *edges, (0, 0, 0)))

    first, *others = (placed(i, j) for i, j in window.taps)
    return sum(others, first)


def matmul_weights(x: jax.Array, dy: jax.Array, window: Window) -> jax.Array:
    """The kernel's gradient, as one matrix product."""
    patches = _patches(x, window)
    dk = jnp.tensordot(patches, dy, ((0, 1, 2), (0, 1, 2)))
    return dk.reshape(*window.kernel, x.shape[3], -1)


# By jfed's kernels.


def native_forward(x: jax.Array, kernel: jax.Array, window: Window) -> jax.Array:
    """The output, by jfed's kernel."""
    window, unused = _without_unused_taps(window)
    kernel = _cut(kernel, unused)
    return _native("conv_forward", (len(x), *window.out, kernel.shape[3]), x, kernel, window, kernel.shape[2:])


def native_input(dy: jax.Array, kernel: jax.Array, window: Window) -> jax.Array:
    """The input's gradient, by jfed's kernel."""
    window, unused = _without_unused_taps(window)
    kernel = _cut(kernel, unused)
    return _native("conv_input", (len(dy), *window.image, kernel.shape[2]), dy, kernel, window, kernel.shape[2:])


def native_weights(x: jax.Array, dy: jax.Array, window: Window) -> jax.Array:
    """The kernel's gradient, by jfed's kernel."""
    window, unused = _without_unused_taps(window)
    channels = x.shape[3], dy.shape[3]
    gradient = _native("conv_weights", (*window.kernel, *channels), x, dy, window, channels)
    return jnp.pad(gradient, (*unused, (0, 0), (0, 0)))


def _without_unused_taps(window: Window) -> tuple[Window, tuple]:
    """Leaves out the rows and columns of the kernel that see only padding, as eight taps do on an image of one pixel.

    Returns the smaller window, and how many were left out: `((top, bottom), (left, right))`.
    """

    def unused(k: int, s: int, n: int, m: int, pad: tuple[int, int]) -> tuple[int, int]:
        before, after = max(pad[0] - (m - 1) * s, 0), max(k - n - pad[0], 0)
        return (before, after) if before + after < k else (0, 0)

    edges = window.each(unused)
    kernel = tuple(k - sum(edge) for k, edge in zip(window.kernel, edges, strict=True))
    padding = tuple((pad[0] - edge[0], pad[1] - edge[1]) for pad, edge in zip(window.padding, edges, strict=True))
    return window._replace(kernel=kernel, padding=padding), edges  # type: ignore[arg-type]


def _cut(kernel: jax.Array, edges: tuple) -> jax.Array:
    (top, bottom), (left, right) = edges
    return kernel[top : kernel.shape[0] - bottom, left : kernel.shape[1] - right]


def _native(name: str, shape: tuple, a: jax.Array, b: jax.Array, window: Window, channels: tuple) -> jax.Array:
    (top, _), (left, _) = window.padding
    settings = *window.strides, top, left, _tiles_pay(len(a), window, *channels)
    return _kernels.call(name, jax.ShapeDtypeStruct(shape, a.dtype), settings, a, b)


def _tiles_pay(images: int, window: Window, inputs: int, outputs: int) -> bool:
    """Whether Winograd's tiles of 6 x 6 inputs apply, and take clearly fewer multiplications than patches."""
    if window.kernel not in ((3, 3), (5, 5)) or window.strides != (1, 1) or inputs % 16 or outputs % 16:
        return False
    if window.precision not in (None, "default"):  # tiles round a few times more than patches
        return False
    (high, wide), side = window.out, 7 - window.kernel[0]
    tiles = images * -(-high // side) * -(-wide // side) + 4  # transforming the kernel costs as much as four
    return 1.5 * 36 * tiles < images * high * wide * len(window.taps)
