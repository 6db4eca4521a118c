"""Winograd's minimal filtering: convolutions with fewer multiplications, for CPUs.

A tile of m x m outputs is `A' [(G k G') * (D' x D)] A`, where `*` multiplies entry by entry. With tiles of 6 x 6
inputs, a 3 x 3 kernel needs 36 multiplications instead of 144, a 5 x 5 kernel 36 instead of 100. Each entry, over all
tiles, images and channels, is one matrix product. The kernel's gradient is the same in reverse,
`G' [(D' x D) * (A dy A')] G` (Lavin and Gray 2015, arXiv:1509.09308; matrices after Toom and Cook, see Barabasz et al.
2020, arXiv:1803.10986).

Rounding is that of float32 sums in another order: errors of an entry are within 1e-5 of the largest entry. A value
that is not finite reaches every output of its tile.

Notation: B images of H x W and I channels, H' x W' after the convolution, kernels r x r to O channels; tiles of m x m
outputs and n x n inputs, n = m + r - 1.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

OUTPUTS = 2  # the least m
# The n - 1 points at which polynomials are multiplied, besides infinity.
# With the least m, n - 1 is r, so the keys are also the kernel sizes that are supported.
POINTS = {3: (0.0, 1.0, -1.0), 5: (0.0, 1.0, -1.0, 0.5, -2.0)}
BLOCK = 40e6  # bytes of transformed tiles that are processed at once: more do not fit into the caches


def matrices(r: int, outputs: int = OUTPUTS) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the matrices `(D', G, A')` for r taps and m `outputs`: [n, n], [n, r] and [m, n].

    `A' [(G k) * (D' x)]` are the outputs.

    >>> data, kernel, output = matrices(3)
    >>> x, k = np.arange(4.0), np.array([1.0, 2.0, 3.0])
    >>> print(output @ ((kernel @ k) * (data @ x)), np.correlate(x, k))
    [ 8. 14.] [ 8. 14.]
    """
    points = np.array(POINTS[outputs + r - 2])
    others = [np.delete(points, i) for i in range(len(points))]
    scale = np.array([np.prod(p - rest) for p, rest in zip(points, others, strict=True)])
    data = [np.append(np.poly(rest)[::-1], 0.0) for rest in others] + [np.poly(points)[::-1]]
    kernel = np.concatenate([np.vander(points, r, increasing=True) / scale[:, None], np.eye(r)[-1:]])
    output = np.concatenate([np.vander(points, outputs, increasing=True), np.eye(outputs)[-1:]])
    return np.stack(data), kernel, output.T


def forward(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """Computes a convolution without padding and with strides 1.

    `x` [B, H, W, I] and `kernel` [r, r, I, O], r a key of `POINTS`, give [B, H', W', O] with H' = H + 1 - r.
    """
    r, (high, wide) = len(kernel), (size + 1 - len(kernel) for size in x.shape[1:3])
    m = _outputs(r, len(x), high, wide)
    data, taps, output = matrices(r, m)
    filters = _both(taps, kernel)

    def of(x: jax.Array) -> jax.Array:
        tiles = _tiles(data, x, m, high, wide)
        y = (jax.lax.collapse(tiles, 2, 5) @ filters).reshape(*tiles.shape[:5], -1)
        y = _combine(output, list(_combine(output, list(y.swapaxes(0, 1)), 4)), 2)  # [B, H'/m, m, W'/m, m, O]
        return y.reshape(len(x), m * y.shape[1], -1, y.shape[5])[:, :high, :wide]

    y = _in_blocks(of, (len(data) / m) ** 2 * high * wide * sum(kernel.shape[2:]), x)
    return y.reshape(-1, *y.shape[2:])[: len(x)]


def weights(x: jax.Array, dy: jax.Array) -> jax.Array:
    """Computes the gradient of `forward` with respect to its kernel.

    `x` [B, H, W, I] and `dy` [B, H', W', O] give [r, r, I, O] with r = H + 1 - H'.
    """
    r, (high, wide) = x.shape[1] + 1 - dy.shape[1], dy.shape[1:3]
    m = _outputs(r, len(x), high, wide)
    data, taps, output = matrices(r, m)

    def of(x: jax.Array, dy: jax.Array) -> jax.Array:
        pair = _tiles(data, x, m, high, wide), _tiles(output.T, dy, m, high, wide)
        return _both(taps.T, jnp.einsum("uvti,uvto->uvio", *(jax.lax.collapse(tiles, 2, 5) for tiles in pair)))

    return jnp.sum(_in_blocks(of, (len(data) / m) ** 2 * high * wide * (x.shape[3] + dy.shape[3]), x, dy), 0)


def _outputs(r: int, images: int, high: int, wide: int) -> int:
    """Chooses m. Large tiles need fewer products, but make the transformed kernel larger."""
    return 4 if r == 3 and min(high, wide) > 2 and images * high * wide >= 512 else OUTPUTS


def _in_blocks(f: Callable, entries_each: float, *images: jax.Array) -> jax.Array:
    """Applies `f` to blocks of images one after another and stacks the results; zeros pad the last block."""
    count = images[0].shape[0]
    blocks = -(-count // max(int(BLOCK // (entries_each * images[0].itemsize)), 1))
    if blocks == 1:
        return f(*images)[None]
    pads = [jnp.pad(x, ((0, -count % blocks), (0, 0), (0, 0), (0, 0))) for x in images]
    return jax.lax.map(lambda some: f(*some), tuple(x.reshape(blocks, -1, *x.shape[1:]) for x in pads))


def _tiles(matrix: np.ndarray, x: jax.Array, m: int, high: int, wide: int) -> jax.Array:
    """Computes `matrix @ tile @ matrix'` of all tiles that cover high x wide outputs: [n, n, B, H'/m, W'/m, I]."""
    side = matrix.shape[1]
    down, across = ((size - 1) // m * m for size in (high, wide))  # where the last tile starts
    x = jnp.pad(x, ((0, 0), (0, down + side - x.shape[1]), (0, across + side - x.shape[2]), (0, 0)))
    x = _combine(matrix, [x[:, i : i + down + 1 : m] for i in range(side)], 0)
    return _combine(matrix, [x[:, :, :, j : j + across + 1 : m] for j in range(side)], 1)


def _both(matrix: np.ndarray, x: jax.Array) -> jax.Array:
    """Computes `matrix @ x @ matrix'` over the first two axes."""
    return _combine(matrix, list(_combine(matrix, list(x), 0).swapaxes(0, 1)), 1)


def _combine(matrix: np.ndarray, parts: list[jax.Array], axis: int) -> jax.Array:
    """Computes `matrix @ parts`, whose rows become the new `axis`.

    A sum of broadcast products is one vectorised kernel; stacking the rows would take a branch for each entry.
    """
    shape = [-1 if i == axis else 1 for i in range(parts[0].ndim + 1)]
    columns = matrix.T.astype(parts[0].dtype)
    terms = [c.reshape(shape) * jnp.expand_dims(part, axis) for c, part in zip(columns, parts, strict=True)]
    return jax.lax.optimization_barrier(sum(terms[1:], terms[0]))  # else XLA computes it again for each reader
