"""Rotated MNIST, as in DomainBed (Gulrajani and Lopez-Paz 2021, arXiv:2007.01434)."""

import jax
import numpy as np

from jfed._base import _validate
from jfed.data import changes, sets
from jfed.data.images import Images
from jfed.data.population import by_owner

_ANGLES = range(0, 90, 15)


def rotated_mnist(per_domain: int | None = None, *, download: bool = False) -> Images:
    """Six domains of MNIST's digits, rotated by 0, 15, ..., 75 degrees; each is a client.

    All 70,000 images are shuffled, always alike, and every sixth goes to a domain, which keeps the first `per_domain`.
    """
    train, test = sets.mnist(download=download)
    order = np.random.RandomState(0).permutation(len(train["y"]) + len(test["y"]))  # numpy never changes this stream
    if per_domain is not None:
        _validate.at_least_one("rotated_mnist", "per_domain", per_domain, "1000 is usual, and None keeps all")
        order = order[: per_domain * len(_ANGLES)]
    x, y = (np.concatenate([train[name], test[name]])[order] for name in "xy")
    upright = by_owner({"x": np.round(255 * x).astype(np.uint8), "y": y}, np.arange(len(y)) % len(_ANGLES))
    domains = changes.apply(jax.random.key(0), changes.rotate(_ANGLES[0], _ANGLES[-1]), upright)
    return Images(domains, None, list("0123456789"), [f"M{angle}" for angle in _ANGLES])
