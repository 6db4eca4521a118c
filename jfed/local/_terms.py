"""The terms that a loss returns to be logged, as in `return values, {"kl": kl}`.

A client's carry needs their names before its first step, and only a trace of that step shows them. So a round begins to
trace its clients without terms. If their loss returns some, it begins again with a `Shared` that has these names.

Notation: B examples in a batch.
"""

import contextvars
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import get_opaque_trace_state
from jax.interpreters import ad

from jfed import tree
from jfed._programs import _nan
from jfed.core import Shared, Tree

Terms = dict[str, jax.Array]
"""By name, the total [2] of a term over some examples, and their number."""

TO_LOG = "To log a term, return (loss, {'name': term})"

_names: contextvars.ContextVar[frozenset[str] | None] = contextvars.ContextVar("names of terms", default=None)


class _NewTerms(BaseException):
    """Ends a trace. It is no `Exception`, which would be taken for a mistake of the loss."""


class SumsWithTerms(NamedTuple):
    """The `Sums` of a loss that logs terms."""

    gradient: Tree
    loss: jax.Array
    examples: jax.Array
    terms: Terms


class LossWithTerms(NamedTuple):
    """The field `loss` of a `Carry` whose loss logs terms."""

    loss: jax.Array
    terms: Terms


class Log:
    """The terms of further phases. Those of a phase within a `cond` or a loop cannot leave it, and are left out."""

    def __init__(self) -> None:
        self._trace = get_opaque_trace_state()
        self.phases: list[Terms] = []

    def add(self, terms: Terms) -> None:
        """Takes those of one phase."""
        if terms and get_opaque_trace_state() == self._trace:
            self.phases.append(terms)

    def means(self) -> dict[str, jax.Array]:
        """The mean of each term over the examples of all phases."""
        return means(added({name: jnp.zeros(2) for terms in self.phases for name in terms}, *self.phases))


def naming(shared: Shared, names: tuple[str, ...]) -> Shared:
    """The same inputs, under which local training adds up the terms of these names."""
    return shared if names == _names_in(shared) else _kind_with(names)._make(shared)


@functools.cache
def _kind_with(names: tuple[str, ...]) -> type[Shared]:
    """The names are in the type, which decides a program: a further field would break code that unpacks a `Shared`."""
    return type("Shared", (Shared,), {"__slots__": (), "terms": names}) if names else Shared


def _names_in(shared: Shared | None) -> tuple[str, ...]:
    return getattr(shared, "terms", ())


def split(returned: Any) -> tuple[Any, dict[str, Any]]:
    """Separates what a loss has returned into its values and its terms, of which most losses have none."""
    if isinstance(returned, tuple) and len(returned) == 2 and isinstance(returned[1], dict):
        return returned[0], returned[1]
    return returned, {}


def as_count(count: jax.Array) -> jax.Array:
    """The second part of a loss's pair as a constant. With a gradient it may be a weight or a term to log."""
    if not isinstance(getattr(count, "tangent", None), ad.Zero | None):
        raise ValueError(
            "The second value that the loss returns has a gradient, but in a pair (total, count) the count only "
            f"divides the gradient. {TO_LOG}. If the second value is a weight, return jax.lax.stop_gradient(count)."
        )
    return jax.lax.stop_gradient(count)


def summed(terms: dict[str, Any], real: jax.Array) -> Terms:
    """Adds up each term over the rows that are `real` [B]; a single number counts for each of them."""

    def one(name: str, term: Any) -> jax.Array:
        if not isinstance(name, str) or name == "loss":
            raise ValueError(
                f"loss: the loss function logs a term under the name {name!r}, which is not allowed. Name each term "
                "with a string other than 'loss'."
            )
        is_number = isinstance(term, int | float) or hasattr(term, "shape")
        if not is_number or jnp.shape(term) not in ((), real.shape):
            found = f"has the shape {jnp.shape(term)}" if is_number else f"is a {type(term).__name__}"
            raise ValueError(
                f"loss: the logged term {name!r} {found}. Each term must be a single number, or an array with one "
                "number per example."
            )
        return jnp.stack([jnp.sum(jnp.where(real, term, 0), dtype=float), jnp.sum(real, dtype=float)])

    return jax.lax.stop_gradient({name: one(name, term) for name, term in terms.items()})


def beside(sums: Any, terms: Terms, shared: Shared | None) -> Any:
    """The `Sums` of a batch, with its terms if the round logs them."""
    if (names := _names.get()) is not None and terms.keys() - names:
        raise _NewTerms(names.union(terms))
    if not _names_in(shared):
        return sums
    return SumsWithTerms._make((*sums, {name: terms.get(name, jnp.zeros(2)) for name in _names_in(shared)}))


def no_loss(shared: Shared) -> Any:
    """The field `loss` of a `Carry` before its first step."""
    return LossWithTerms(jnp.zeros(()), none(shared)) if _names_in(shared) else jnp.zeros(())


def none(shared: Shared) -> Terms:
    """The terms of no example."""
    return {name: jnp.zeros(2) for name in _names_in(shared)}


def with_batch(so_far: Any, sums: Any) -> Any:
    """Adds the `Sums` of a batch to the field `loss` of a `Carry`. A method that makes its own has no terms."""
    if not isinstance(so_far, LossWithTerms):
        return so_far + sums.loss
    return LossWithTerms(so_far.loss + sums.loss, added(so_far.terms, getattr(sums, "terms", {})))


def added(terms: Terms, *more: Terms) -> Terms:
    """The terms of more examples."""
    return {name: sum((other[name] for other in more if name in other), x) for name, x in terms.items()}


def reported(loss: Any) -> dict[str, Tree]:
    """What a client adds to the sums of its round, from the field `loss` of its `Carry`."""
    return loss._asdict() if isinstance(loss, LossWithTerms) else {"loss": loss}


def logged[Result](train: Callable[[Shared], Result], shared: Shared) -> Result:
    """Calls a function that trains clients, so that they add up the terms of their loss."""
    names = frozenset[str]()
    while True:
        before = _names.set(names)
        try:
            return train(naming(shared, tuple(sorted(names))))
        except _NewTerms as found:
            (names,) = found.args
        finally:
            _names.reset(before)


def means(terms: Terms) -> dict[str, jax.Array]:
    """The mean of each term over its examples; NaN if there were none."""
    return {name: _nan.where(count > 0, tree.ratio(total, count), jnp.nan) for name, (total, count) in terms.items()}
