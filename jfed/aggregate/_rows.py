"""Operations on the rows of a stack, leaves [C, ...], one message for each slot.

Notation: C slots, m clients present.
"""

import contextlib
import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import _reverse
from jfed._base import _marks, _validate
from jfed._distributed import _explicit
from jfed._training import _optimizer
from jfed.aggregate._columns import Operation, apply
from jfed.core import Tree
from jfed.tree import wide

_SEES = "_sees"  # an extra argument, to which a rule only tells which arrays it has got


class Traits(NamedTuple):
    """What a function around an aggregator must know of it."""

    filters: bool = False  # it leaves out whole messages, and hands their flags [C] to the extra argument `left_out`
    of_updates: bool = False  # it depends on where the origin is, so it must get changes of models and not models
    by_client: bool = False  # its state goes by the ids of clients
    is_mean: bool = False  # it ends in the plain weighted mean
    skips_empty_rounds: bool = False  # without messages its state stays, so no caller needs a copy of the old one


def with_traits(
    aggregator: optax.GradientTransformationExtraArgs, given: Traits
) -> optax.GradientTransformationExtraArgs:
    """Notes traits on an aggregator's `update`."""
    _marks.add(aggregator.update, traits=given)
    return on_any_axes(aggregator)


def on_any_axes(aggregator: optax.GradientTransformationExtraArgs) -> optax.GradientTransformationExtraArgs:
    """Lets an aggregator take a stack that is split over explicit axes."""

    def applied(extra_args: dict[str, Any], *args: Tree) -> tuple[Tree, Tree]:
        return aggregator.update(*args, **extra_args)

    def update_fn(*args: Tree, **extra_args: Any) -> tuple[Tree, Tree]:
        if _SEES in extra_args:
            extra_args[_SEES](jax.tree.structure(args[0]))
            return args[0], args[1]
        return _explicit.called_if_needed(applied, extra_args, *args)

    return aggregator._replace(update=_marks.in_place_of(aggregator.update, update_fn))


def check_groups(where: str, aggregator: optax.GradientTransformationExtraArgs, stack: Tree, state: Tree) -> None:
    """Raises a `ValueError` if a mask or labels give a rule other arrays of the stack than of one message."""

    def groups(arrays: Tree) -> list:
        seen: list = []
        extra_args = {_SEES: seen.append, "weights": jnp.ones(len(jax.tree.leaves(stack)[0]))}
        with contextlib.suppress(Exception):  # a link of the user's, whose mistakes show in the round
            jax.eval_shape(lambda arrays, state: aggregator.update(arrays, state, arrays, **extra_args), arrays, state)
        return seen

    if not _optimizer.nodes(state, optax.MaskedState):
        return
    one = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), stack)
    if any(map(operator.ne, groups(one), groups(stack))):
        raise ValueError(
            f"{where}(aggregator=...): its mask or labels depend on the shapes of arrays, but an aggregator gets them "
            "with a further axis for the clients. Give the labels as a tree, such as labels(params)."
        )


def check_stack(stack: Tree) -> None:
    """Raises a `ValueError` if a compressor before the aggregator has packed the rows."""
    _optimizer.refuse_messages("aggregator.update(stack)", stack)


def traits(aggregator: optax.GradientTransformation) -> Traits:
    """The traits of an aggregator, also within an `optax.chain`; a user's own link has none of them."""
    each = [_marks.of(update).traits or Traits() for update in _optimizer.links(aggregator)] or [Traits()]
    return Traits(
        filters=any(one.filters for one in each),
        of_updates=any(one.of_updates for one in each),
        by_client=any(one.by_client for one in each),
        is_mean=all(one.is_mean for one in each),
        skips_empty_rounds=all(one.skips_empty_rounds for one in each),
    )


class Filtered(NamedTuple):
    """The result of a rule that leaves out whole messages."""

    aggregate: Tree
    kept: jax.Array  # [C] bool


def stateless(rule: Callable[..., Tree]) -> optax.GradientTransformationExtraArgs:
    """The aggregator without state that applies `rule(stack, weights, ids) -> aggregate`, cast like the stack.

    A filter returns `Filtered` instead.
    """

    def update_fn(stack, state, params=None, *, weights, ids=None, **extra_args):
        check_stack(stack)
        aggregate = _reverse.calling(rule)(stack, weights, slots(weights) if ids is None else ids)
        if isinstance(aggregate, Filtered):
            aggregate, kept = aggregate
            tell_left_out(extra_args, (weights > 0) & ~kept)
        return optax.tree.cast_like(aggregate, stack), state

    return on_any_axes(optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), update_fn))


def tell_left_out(extra_args: dict[str, Any], flags: jax.Array) -> None:
    """Tells `counting`, if it is around the aggregator, which slots a filter has left out."""
    if "left_out" in extra_args:
        extra_args["left_out"](flags)


def telling_of_members(extra_args: dict[str, Any], members: jax.Array, present: jax.Array) -> dict[str, Any]:
    """The extra arguments for a filter of means: a client is left out if all means that it is part of are.

    `members` [means, C] has the clients of each mean, and `present` [C] those that have a message.
    """
    if "left_out" not in extra_args:
        return extra_args

    def left_out(means: jax.Array) -> None:
        tell_left_out(extra_args, present & ~jnp.any(members & ~means[:, None], axis=0))

    return extra_args | {"left_out": left_out}


def malicious_among(is_malicious: Callable[..., jax.Array], ids: jax.Array, round: jax.Array | None) -> jax.Array:
    """Calls a user's `is_malicious(ids)`, with the round if it has an argument `round`; bool in the shape of `ids`."""
    if not callable(is_malicious):
        raise ValueError(
            f"is_malicious={_validate.shown(is_malicious)}: it must be a function of the clients' ids. Make one with "
            "poisoning.attackers(3) for three attackers, or poisoning.attackers([0, 5]) for given ids."
        )
    if not _validate.takes(is_malicious, "round"):
        flags = is_malicious(ids)
    elif round is None:
        raise ValueError(
            "is_malicious(ids, round): this function takes the round, but the round is not known. Pass it to the "
            "aggregator, as in aggregator.update(..., round=t)."
        )
    else:
        flags = is_malicious(ids, round=round)
    return jnp.broadcast_to(jnp.asarray(flags, bool), jnp.shape(ids))


def slots(weights: jax.Array) -> jax.Array:
    """Slot numbers as ids for clients that have none, [C] int32."""
    return jnp.arange(weights.shape[0], dtype=jnp.int32)


def shares(amounts: jax.Array) -> jax.Array:
    """Amounts [C] of at least 0, divided by their sum; all 0 if the sum is 0.

    >>> print(shares(jnp.array([1.0, 3.0])), shares(jnp.array([0.0, 0.0])))
    [0.25 0.75] [0. 0.]
    """
    total = jnp.sum(amounts)
    return jnp.where(total > 0, amounts / jnp.where(total > 0, total, 1.0), 0.0)


def alike(weights: jax.Array) -> jax.Array:
    """Equal shares for all clients present, [C] float32.

    >>> print(alike(jnp.array([7.0, 0.0, 1.0])))
    [0.5 0.  0.5]
    """
    return shares((weights > 0).astype(float))


def combine(stack: Tree, factors: jax.Array) -> Tree:
    """The sum of the rows, each times its factor in `factors` [C], in float32 or better."""
    return apply(Operation(_weighted_sums, "combine"), stack, factors)


def distances(stack: Tree, centre: Tree) -> jax.Array:
    """Euclidean distance of each row to one message in float32 or better, over the whole tree: [C]."""
    return jnp.sqrt(squares_to(stack, centre))


def squares_to(stack: Tree, centre: Tree) -> jax.Array:
    """The squares of the `distances`: [C]."""
    return apply(Operation(_squared_distances, "squared_distances", is_sum=True, takes_message=True), stack, centre)


def distances_to_combined(stack: Tree, factors: jax.Array) -> jax.Array:
    """The `distances` to `combine(stack, factors)`, in one pass over the stack: [C]."""
    return jnp.sqrt(apply(Operation(_squares_to_combined, "squares_to_combined", is_sum=True), stack, factors))


def mixed(stack: Tree, factors: jax.Array) -> Tree:
    """A `combine` for each row of `factors` [K, C]: leaves [K, ...]."""
    return apply(Operation(_weighted_sums), stack, factors)


def norms(stack: Tree) -> jax.Array:
    """The Euclidean norm of each row, in float32 or better, over the whole tree: [C]."""
    return distances(stack, origin(stack))


def origin(stack: Tree) -> Tree:
    """The message of zeros, in float32 or better."""
    return wide(jax.tree.map(lambda x: jnp.zeros(x.shape[1:], x.dtype), stack))


def inner_products(stack: Tree, message: Tree) -> jax.Array:
    """The inner product of each row with one message, in float32 or better, over the whole tree: [C]."""
    return products_and_norms(stack, message)[0]


def products_and_norms(stack: Tree, message: Tree) -> tuple[jax.Array, jax.Array]:
    """The `inner_products` with a message and the `norms`, in one pass over the stack: [C] each."""
    operation = Operation(_products_and_squares, "products_and_squares", is_sum=True, takes_message=True)
    products, squares = apply(operation, stack, message)
    return products, jnp.sqrt(squares)


def sum_of_signs(stack: Tree, present: jax.Array) -> Tree:
    """In each coordinate, the number of clients present whose value is positive, minus that of the negative ones."""
    return apply(Operation(_sum_of_signs), stack, present)


def _weighted_sums(x: jax.Array, factors: jax.Array) -> jax.Array:
    return jnp.tensordot(factors.astype(x.dtype), x, axes=1, precision=jax.lax.Precision.HIGHEST)


def _squared_distances(x: jax.Array, centre: jax.Array) -> jax.Array:
    return jnp.sum(jnp.square(x - centre[None]), axis=tuple(range(1, x.ndim)))


def _squares_to_combined(x: jax.Array, factors: jax.Array) -> jax.Array:
    return _squared_distances(x, _weighted_sums(x, factors))


def _products_and_squares(x: jax.Array, other: jax.Array) -> jax.Array:
    products = jnp.tensordot(x, other.astype(x.dtype), axes=other.ndim, precision=jax.lax.Precision.HIGHEST)
    return jnp.stack([products, jnp.sum(jnp.square(x), axis=tuple(range(1, x.ndim)))])


def _sum_of_signs(x: jax.Array, present: jax.Array) -> jax.Array:
    return _weighted_sums(jnp.sign(x), present)


def check_number(where: str, name: str, value: float, cure: str) -> None:
    """Raises a `ValueError` unless `value` is traced or a finite number."""
    if _validate.is_concrete(value) and not (np.ndim(value) == 0 and np.isfinite(value)):
        raise ValueError(f"{where}({name}={_validate.shown(value)}): {name} must be a finite number; {cure}.")
