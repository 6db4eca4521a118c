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

from jfed._base import _tracing

_sizes = contextvars.ContextVar[Callable[[], Any]]("sizes", default=lambda: 1)
_relied_on = set[int]()  # the batch sizes of such losses so far


@contextlib.contextmanager
def of(sizes: Callable[[], Any]) -> Iterator[None]:
    """Within a block, clients read so many examples in an epoch; sizes that are traced leave those of the caller."""
    outer = _sizes.get()
    before = _sizes.set(lambda: outer() if isinstance(own := sizes(), jax.core.Tracer) else own)
    try:
        with (
            _tracing.changed(short_batches=frozenset(filter(_leaves_a_rest, _relied_on)))
            if _relied_on
            else contextlib.nullcontext()
        ):
            yield
    finally:
        _sizes.reset(before)


def of_first_batches(batch_size: int) -> contextlib.AbstractContextManager:
    """Within a block, each client reads only its first batch."""
    outer = _sizes.get()
    return of(lambda: np.minimum(outer(), batch_size))


def _leaves_a_rest(batch_size: int) -> bool:
    with jax.core.eval_context():  # the clients may have yet to be drawn
        return bool(np.any(np.asarray(_sizes.get()()) % batch_size))


def required(real: jax.Array, refusal: str) -> jax.Array:
    """Raises a `ValueError` if some client may have a short batch.

    Args:
      real: [B] bool, the rows of a batch that are examples.
      refusal: the message.

    Returns:
      A factor for the loss: 1, or NaN if a batch is short after all, as in a program that was compiled ahead.
    """
    if _leaves_a_rest(len(real)):
        raise ValueError(refusal)
    _relied_on.add(len(real))
    return jnp.where(jnp.all(real) | ~jnp.any(real), 1, jnp.nan)
