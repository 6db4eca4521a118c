"""A convolution as plain sums in float64, which shares no code with jfed."""

import jax
import numpy as np


class Sum:
    """A convolution and its two gradients, as sums over the positions of the kernel."""

    def __init__(self, image, kernel, padding, strides=(1, 1)):
        self.pads = padding if isinstance(padding, tuple) else jax.lax.padtype_to_pads(image, kernel, strides, padding)
        self.out = [(n + sum(p) - k) // s + 1 for n, k, s, p in zip(image, kernel, strides, self.pads, strict=True)]
        self.kernel, self.strides = kernel, strides

    def seen(self, x):
        """A view of the padded images for each position (i, j) of the kernel."""
        (high, wide), (down, across) = self.out, self.strides
        for i, j in np.ndindex(*self.kernel):
            yield (i, j), x[:, i : i + (high - 1) * down + 1 : down, j : j + (wide - 1) * across + 1 : across]

    def padded(self, x):
        return np.pad(np.asarray(x, float), ((0, 0), *self.pads, (0, 0)))

    def forward(self, x, k):
        return sum(part @ np.float64(k[at]) for at, part in self.seen(self.padded(x)))

    def input(self, dy, k, like):
        dx = self.padded(np.zeros_like(like))
        for at, part in self.seen(dx):
            part += np.float64(dy) @ k[at].T
        (top, _), (left, _) = self.pads
        return dx[:, top : top + like.shape[1], left : left + like.shape[2]]

    def weights(self, x, dy):
        parts = [np.einsum("bhwi,bhwo->io", part, dy) for _, part in self.seen(self.padded(x))]
        return np.reshape(parts, (*self.kernel, x.shape[3], dy.shape[3]))
