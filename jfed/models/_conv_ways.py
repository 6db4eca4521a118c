"""Ways to compute a 2-D convolution and its two gradients for one client: by XLA's convolution, or by matrix products.

Notation: B images of height H, width W and I channels, H' and W' after the convolution; kernels of h x w from I to O
channels; strides s.
"""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp

LAYOUT = ("NHWC", "HWIO", "NHWC")


class Window(NamedTuple):
    """The static properties of a convolution."""

    image: tuple[int, int]  # H, W
    kernel: tuple[int, int]  # h, w
    strides: tuple[int, int]
    padding: tuple[tuple[int, int], tuple[int, int]]
    precision: Any = None  # a value of `jax_default_matmul_precision`
    # For one kernel per client, instead of XLA's grouped convolution; "always" also where that moves fewer bytes.
    patches_on_gpu: bool | Literal["always"] = True
    kernels: bool = False  # whether a CPU runs jfed's kernels outside a round too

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


# By XLA's convolution.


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
