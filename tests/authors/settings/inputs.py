"""The inputs that jfed and the sources were given."""

import numpy as np

SEEDS = 200
SIZES = np.array([5, 10, 10, 20, 20, 40, 40, 80, 160, 320])  # of the clients that samplers draw from
BATCH, SIDE = 16, 32


def labels(rows, classes=10):
    return np.arange(rows) % classes


def ramps():
    """An image [32, 32, 3] whose channels show the row and the column that a pixel came from, and whether it did."""
    rows, columns = (np.indices((SIDE, SIDE)) + 0.5) / SIDE
    return np.stack([rows, columns, np.ones_like(rows)], -1).astype(np.float32)


def colours(side=12):
    """An image [side, side, 3] of unrelated bytes, scaled to [0, 1]."""
    return (np.arange(side * side * 3).reshape(side, side, 3) ** 3 % 251 / 255).astype(np.float32)


def digit():
    """Bytes [28, 28] with a black margin, as MNIST has."""
    return np.pad(np.round(255 * colours(20)[..., 0]).astype(np.uint8), 4)


def communities(seed):
    """The edges [M, 2] among 400 nodes in 16 communities of random sizes."""
    rng = np.random.RandomState(seed)  # numpy never changes this stream
    community = np.sort(rng.choice(16, 400, p=rng.dirichlet(np.full(16, 3.0))))
    is_linked = rng.random_sample((400, 400)) < np.where(community[:, None] == community, 0.25, 0.002)
    return np.argwhere(np.triu(is_linked, 1))
