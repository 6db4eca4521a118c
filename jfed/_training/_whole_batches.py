"""Lets a loss that cannot leave out padding rows train wherever no batch is short.

A trace sees no sizes, so whoever starts a program says how many examples its clients have. Only such a loss asks.
"""

import contextlib
import contextvars
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

_sizes = contextvars.ContextVar[Callable[[], Any]]("sizes", default=lambda: 1)


@contextlib.contextmanager
def of(sizes: Callable[[], Any]) -> Iterator[None]:
    """Within a block, clients read so many examples in an epoch; sizes that are traced leave those of the caller."""
    outer = _sizes.get()
    before = _sizes.set(lambda: outer() if isinstance(own := sizes(), jax.core.Tracer) else own)
    try:
        yield
    finally:
        _sizes.reset(before)


def required(real: jax.Array, refusal: str) -> jax.Array:
    """Raises a `ValueError` if some client may have a short batch.

    Args:
      real: [B] bool, the rows of a batch that are examples.
      refusal: the message.

    Returns:
      A factor for the loss: 1, or NaN if the program is later given other clients, of which one has a short batch.
    """
    if np.any(np.asarray(_sizes.get()()) % len(real)):
        raise ValueError(refusal)
    return jnp.where(jnp.all(real) | ~jnp.any(real), 1, jnp.nan)
