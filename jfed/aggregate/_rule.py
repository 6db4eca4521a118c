"""What the robust rules have in common: their treatment of running statistics, and what wrappers must know of them.

A rule does not see running statistics, whose aggregate is their median.

Notation: C slots.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import _reverse, tree
from jfed._base import _validate
from jfed._training import _draws, _keys
from jfed.aggregate._rows import Traits, check_stack, slots, tell_left_out, with_traits
from jfed.aggregate.coordinates import median
from jfed.core import Tree


@dataclasses.dataclass(frozen=True)
class Round:
    """The messages of a round, as a rule sees them."""

    stack: Tree  # leaves [C, ...], with None for running statistics
    weights: jax.Array  # [C] float, 0 for a slot without a message
    ids: jax.Array  # [C] int32
    params: Tree  # the global model; None if the caller gives none
    key: jax.Array | None
    round: jax.Array | int

    @property
    def present(self) -> jax.Array:
        """Whether each slot has a message, [C] bool."""
        return self.weights > 0

    @property
    def count(self) -> jax.Array:
        """The number of messages, [] int32."""
        return jnp.sum(self.present, dtype=jnp.int32)

    def key_for(self, where: str) -> jax.Array:
        """The key, which a random rule needs; each group of a partition gets its own."""
        if self.key is None:
            raise ValueError(
                f"{where}(key=None): this aggregator draws random numbers and needs a key. Call its update with "
                "key=jax.random.key(seed)."
            )
        return _draws.own_key(self.key, self.stack)


class Decision(NamedTuple):
    """What a rule makes of a round."""

    aggregate: Tree  # with None for running statistics
    kept: jax.Array | None = None  # [C] bool, the clients that count, if the rule is a filter
    state: Tree = optax.EmptyState()


def robust(
    decide: Callable[[Round, Tree], Decision], traits: Traits, init: Callable[[Tree], Tree] | None = None
) -> optax.GradientTransformationExtraArgs:
    """Makes an aggregator of a rule, which sees no running statistics.

    Args:
      decide: `(round, state) -> Decision`.
      traits: of the rule.
      init: makes its first state from a message; by default it has none.

    Returns:
      The aggregator, whose result is zero if no client is present.
    """

    def update_fn(
        stack: Tree, state: Tree, params: Tree = None, *, weights: jax.Array, **given: Any
    ) -> tuple[Tree, Tree]:
        check_stack(stack)
        ids = slots(weights) if given.get("ids") is None else jnp.asarray(given["ids"])
        seen = Round(tree.trained(stack), weights, ids, params, given.get("key"), given.get("round", 0))
        decision = _reverse.call(lambda: decide(seen, state))
        if decision.kept is not None:
            tell_left_out(given, seen.present & ~decision.kept)
        aggregate = tree.select(seen.count > 0, decision.aggregate, tree.zeros(decision.aggregate))
        return optax.tree.cast_like(with_statistics(aggregate, stack, weights), stack), decision.state

    def init_fn(message: Tree) -> Tree:
        return optax.EmptyState() if init is None else init(tree.trained(message))

    return with_traits(optax.GradientTransformationExtraArgs(init_fn, update_fn), traits)


def with_statistics(aggregate: Tree, stack: Tree, weights: jax.Array) -> Tree:
    """Fills in the running statistics that an aggregate lacks: the median of the clients' in each coordinate.

    No distance sees them, so a mean would let a client that passes the rule send any statistics at all.
    """
    statistics = tree.untrained(stack)
    if not jax.tree.leaves(statistics):
        return tree.merged(aggregate, stack)
    middle, _ = median().update(statistics, optax.EmptyState(), weights=weights)
    return tree.merged(aggregate, middle)


def median_of(values: jax.Array, present: jax.Array) -> jax.Array:
    """The median of the `values` [C] of the clients present, []; 0 if there is none."""
    count = jnp.sum(present, dtype=jnp.int32)
    ordered = jnp.sort(jnp.where(present, values, jnp.inf))
    return jnp.where(count > 0, (ordered[(count - 1) // 2] + ordered[count // 2]) / 2, 0.0)


def lowest(scores: jax.Array, present: jax.Array, ids: jax.Array, count: int | jax.Array) -> jax.Array:
    """The `count` clients present that have the lowest scores, [C] bool; among equal scores the lower id wins."""
    order = jnp.lexsort((ids, scores, ~present))
    return jnp.zeros(present.shape, bool).at[order].set(slots(present) < count) & present


def clipping_factors(norms: jax.Array, max_norm: float | jax.Array) -> jax.Array:
    """What shortens each message to `max_norm` at most, [C]; 0 for one whose norm overflows."""
    is_long = norms > max_norm
    factors = jnp.where(is_long, tree.ratio(jnp.where(is_long, max_norm, 0.0), norms), 1.0)  # the bound may be inf
    return jnp.where(jnp.isfinite(norms), factors, 0.0)


def with_noise(aggregate: Tree, key: jax.Array, deviation: float | jax.Array) -> Tree:
    """Adds independent Gaussian noise to each number."""
    keys = optax.tree.split_key_like(jax.random.fold_in(key, _keys.NOISE), aggregate)  # not that of other links
    return jax.tree.map(lambda x, own: x + deviation * jax.random.normal(own, x.shape, x.dtype), aggregate, keys)


def check_count(where: str, name: str, count: float | jax.Array, weights: jax.Array, effect: str) -> None:
    """Refuses an argument `name` that counts more messages than a round has slots, and says with what effect."""
    received = len(weights)
    if _validate.is_concrete(count) and float(count) > received:
        raise ValueError(
            f"{where}({name}={float(count):g}): it gets at most {received} messages a round, so it {effect}. Use "
            f"{name}={max(received // 2, 1)}, or more clients in a round."
        )


def check_like_model(where: str, seen: Round, cure: str) -> Tree:
    """Returns the global model without running statistics, if a message has its shapes."""
    model = tree.trained(seen.params)
    shapes = jax.tree.map(lambda x: x.shape[1:], seen.stack)
    if seen.params is None or shapes != jax.tree.map(jnp.shape, model):
        if seen.params is None:
            found, cure = "its update was given no params", "pass the model, as in update(messages, state, params, ...)"
        else:
            found = "the messages have different shapes than the model"
        raise ValueError(f"{where}: this aggregator compares messages with the global model, but {found}; {cure}.")
    return model
