"""Feature and label shift: changes the inputs or the labels of some clients.

A partition decides which examples a client has; these functions change the examples themselves: their
inputs, and with `flip_labels` the labels of Byzantine clients. All are pure: they return a new
`Population` over the same rows.

Sources: after Li et al. 2022 (NIID-Bench, arXiv:2102.02079), noise-based feature imbalance, for
`noise`; Ghosh et al. 2020 (arXiv:2006.04088), rotated images, for `rotate`; Karimireddy et al. 2022
(arXiv:2006.09365), label flipping, for `flip_labels`.

Notation: N clients, E examples.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed.core import Population
from jfed.data._checks import check_labels_of, leaf_named, numpy_generator
from jfed.data.population import owner


def noise(key: jax.Array, population: Population, *, sigma: float, leaf: str = "x") -> Population:
    """Adds Gaussian noise whose standard deviation grows linearly with the client's number, as NIID-Bench's code does.

    Client i of N, counted from 0, gets the standard deviation sigma * i / (N - 1). The noise is drawn once, and values
    are not clipped to a range of pixels. Rows without an owner are unchanged.

    >>> clean = Population({"x": jnp.zeros((6000, 2))}, jnp.array([0, 3000]), jnp.array([3000, 3000]))
    >>> noisy = noise(jax.random.key(0), clean, sigma=1.0).examples["x"]
    >>> print(round(float(noisy[:3000].var()), 1), round(float(noisy[3000:].var()), 1))
    0.0 1.0
    """
    numpy_generator("noise", key)  # called only for its check of the key
    _validate.at_least_zero("noise", "sigma", sigma, "0.1 is usual for inputs in [0, 1]")
    x = jnp.asarray(leaf_named("noise", population.examples, leaf, "leaf"))
    if not jnp.issubdtype(x.dtype, jnp.floating):
        raise ValueError(
            f"noise(leaf={leaf!r}): an array of {x.dtype} cannot hold noise; scale it to floats first, as in x / 255 "
            "for images."
        )
    number = np.maximum(owner(population), 0)  # so that a row without an owner gets no noise
    scale = float(sigma) * number / max(population.size.shape[0] - 1, 1)
    scale = jnp.asarray(scale.reshape((-1,) + (1,) * (x.ndim - 1)), x.dtype)
    return _replace(population, leaf, x + scale * jax.random.normal(key, x.shape, x.dtype))


def rotate(population: Population, *, leaf: str = "x") -> Population:
    """Rotates client i's images, [E, H, H] or [E, H, H, channels], by 90 degrees times (i mod 4), counter-clockwise.

    Four groups of clients then need four models, although labels stay evenly distributed. Clustered methods are
    tested on this (Ghosh et al. 2020, with equal blocks of clients instead of i mod 4).

    >>> images = Population({"x": jnp.array([[[1, 2], [3, 4]]] * 2)}, jnp.array([0, 1]), jnp.array([1, 1]))
    >>> print(rotate(images).examples["x"][1])
    [[2 4]
     [1 3]]
    """
    x = np.asarray(leaf_named("rotate", population.examples, leaf, "leaf"))
    if x.ndim not in (3, 4) or x.shape[1] != x.shape[2]:
        fix = "Crop or reshape rows into square images first"
        if x.ndim == 4 and x.shape[2] == x.shape[3]:
            fix = "Move the channels to the last axis, as in x.transpose(0, 2, 3, 1)"
        raise ValueError(
            f"rotate(leaf={leaf!r}): it needs square images of shape [examples, side, side], with or without a last "
            f"axis of channels, but got {list(x.shape)}. {fix}."
        )
    turns = np.maximum(owner(population), 0) % 4
    out = x.copy()
    for k in range(1, 4):
        out[turns == k] = np.rot90(x[turns == k], k, axes=(1, 2))
    return _replace(population, leaf, jnp.asarray(out))


def flip_labels(population: Population, clients: Any, *, num_classes: int, leaf: str = "y") -> Population:
    """Flips the labels of some clients from y to `num_classes - 1 - y`, a data poisoning attack.

    The Byzantine clients follow the protocol, but train on wrong labels. The attack needs no knowledge of the model or
    of other clients. Attacks on messages are in `jfed.aggregate`.

    `clients` holds the ids of the Byzantine clients. Rows of other clients, rows without an owner and the padding -1 of
    sequences are unchanged.

    >>> clean = Population({"y": jnp.array([0, 1, 2, 3])}, jnp.array([0, 2]), jnp.array([2, 2]))
    >>> print(flip_labels(clean, [1], num_classes=10).examples["y"])
    [0 1 7 6]
    """
    ids, n = np.atleast_1d(np.asarray(clients)), population.size.shape[0]
    if ids.size and (not np.issubdtype(ids.dtype, np.integer) or ids.min() < 0 or ids.max() >= n):
        raise ValueError(
            f"flip_labels(clients={clients!r}): these are not valid client ids. Name the clients by integers in [0, "
            f"{n})."
        )
    y = np.asarray(leaf_named("flip_labels", population.examples, leaf, "leaf"))
    check_labels_of("flip_labels", y, num_classes, for_regression="use an attack that needs no classes")
    byzantine = np.isin(owner(population), ids).reshape((-1,) + (1,) * (y.ndim - 1))
    flipped = np.where(byzantine & (y >= 0), num_classes - 1 - y, y)
    return _replace(population, leaf, jnp.asarray(flipped.astype(y.dtype)))


def _replace(population: Population, leaf: str, x: jax.Array) -> Population:
    return population._replace(examples={**population.examples, leaf: x})
