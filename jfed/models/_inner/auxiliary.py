"""Auxiliary losses that a model computes beside its predictions, such as the load balancing of a mixture of experts.

Such a loss leaves the model as a label of its traced program, so it passes through any wrapper, also a user's own.
Other models must not pay for that trace. So a model is first called plainly, and interrupts the call if it has a loss.
An exception does this, since `jax.jit` would cache a trace that only set a flag, and never set the flag again.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr

from jfed._base import _tracing
from jfed._jax import programs
from jfed.core import Tree
from jfed.models._inner import labels, reading

_ASKING, _READING = "asking", "reading"


class _HasLoss(Exception):
    """Interrupts the plain call of a model that has an auxiliary loss."""


def call(function: Callable, /, *args: Any, **kwargs: Any) -> tuple[Tree, jax.Array | None]:
    """Returns the result of a call, and the sum of the auxiliary losses within it; None if there are none."""
    try:
        with _tracing.changed(auxiliary_caller=_ASKING):
            return function(*args, **kwargs), None
    except _HasLoss:
        pass
    losses: list[jax.Array] = []

    def run(program: ClosedJaxpr) -> list[jax.Array]:
        return reading.with_losses(program, losses)

    with _tracing.changed(auxiliary_caller=_READING):
        result = programs.computed_by(run, functools.partial(function, *args, **kwargs), always=True)
    return result, functools.reduce(jnp.add, losses) if losses else None


def added(values: Any, loss: jax.Array | None) -> Any:
    """Raises the mean of per-example losses by an auxiliary loss; they are [B], or a pair of totals and counts."""
    if loss is None:
        return values
    if isinstance(values, tuple):
        total, count = values
        return total + loss * jnp.asarray(count, loss.dtype), count
    return values + loss


def announce() -> None:
    """Declares that the model will `report` a loss; before its forward pass, this saves one trace of that."""
    if _tracing.now().auxiliary_caller == _ASKING:
        raise _HasLoss


def report(loss: jax.Array) -> None:
    """Hands a model's scalar loss to the `call` around it, if there is one."""
    announce()
    if _tracing.now().auxiliary_caller == _READING:
        labels.label(loss, labels.Loss())
