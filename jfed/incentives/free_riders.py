"""Free riders: clients that receive the model and train nothing, and an aggregator that finds them.

Source: Lin, Du and Liu 2019 (arXiv:1911.12560), whose free riders send random weights, or the last change of the global
model with a little noise.
"""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _origins, _validate
from jfed.aggregate._rows import slots
from jfed.core import Tree


class Suspected(NamedTuple):
    """The state of `without_free_riders`."""

    inner: Tree
    last: Tree  # the last aggregate
    times: jax.Array  # [N] int32, rounds in which each client was left out


@_origins.recorded
def free_riding(
    aggregator: optax.GradientTransformation,
    is_free_rider: Callable[[jax.Array], jax.Array],
    *,
    sends: Literal["last", "random"] = "last",
    noise: float = 0.0,
) -> optax.GradientTransformationExtraArgs:
    """An aggregator some of whose clients replace their updates.

    Args:
      aggregator: aggregates all updates, including the replaced ones.
      is_free_rider: `ids [C] -> [C]` bool, which marks the free riders.
      sends: with `"last"`, they send the previous round's aggregate (zeros in the first round) plus noise. With
        `"random"`, they send noise alone.
      noise: the standard deviation of the Gaussian noise; 0.001 in the paper. `"random"` needs it to be above 0.

    Returns:
      An optax transform to pass as a method's `aggregator`.
    """
    _validate.at_least_zero("free_riding", "noise", noise, "the paper uses 0.001")
    if sends not in ("last", "random"):
        raise ValueError(f'free_riding(sends={sends!r}): it must be "last" or "random".')
    if sends == "random" and not noise:
        raise ValueError(
            f"free_riding(sends='random', noise={noise}): with 'random', free riders send only noise, so noise must be "
            "above 0. Give noise=0.001, or use sends='last'."
        )
    inner = optax.with_extra_args_support(aggregator)

    def update_fn(
        stack: Tree,
        state: tuple,
        params: Tree = None,
        *,
        weights: jax.Array,
        ids: Any = None,
        key: Any = None,
        **extra: Any,
    ) -> tuple[Tree, tuple]:
        ids = slots(weights) if ids is None else ids
        held, last = state
        sent = jax.tree.map(lambda x: x[None], last if sends == "last" else tree.zeros(last))
        if noise:
            own, key = jax.random.split(key)
            keys = optax.tree.split_key_like(own, stack)
            sent = jax.tree.map(lambda b, k, x: b + noise * jax.random.normal(k, x.shape), sent, keys, stack)
        sent = optax.tree.cast_like(sent, stack)
        stack = tree.select(is_free_rider(ids) & (weights > 0), sent, stack)
        mean, held = inner.update(stack, held, params, weights=weights, ids=ids, key=key, **extra)
        return mean, (held, mean)

    return optax.GradientTransformationExtraArgs(lambda like: (inner.init(like), tree.zeros(like)), update_fn)


@_origins.recorded
def without_free_riders(
    aggregator: optax.GradientTransformation, *, num_clients: int, alike: float = 0.8, factor: float = 5.0
) -> optax.GradientTransformationExtraArgs:
    """An aggregator that leaves out updates that repeat the last aggregate, or have an unusual length.

    An update repeats the last aggregate if it meets the conditions of both `alike` and `factor`. If clients have
    similar data, honest updates also hardly change from round to round, but none is much closer than the others.

    Noise hides a repeated aggregate once both have the same norm. Random updates of a usual norm are not detected.

    Args:
      aggregator: aggregates the remaining updates.
      num_clients: the number of clients in the population, N.
      alike: a repeated update has a cosine similarity above this with the last aggregate.
      factor: a repeated update is this many times closer to the last aggregate's direction than the median update is. A
        norm is unusual if it is above or below the median norm by more than this factor, unless the client's weight
        explains it.

    Returns:
      An aggregator. `state.aggregator.times` counts how often each client was left out.
    """
    _validate.at_least_one(
        "without_free_riders", "num_clients", num_clients, "it is the number of clients in the population"
    )
    _validate.within("without_free_riders", "alike", alike, 0.0, 1.0, "0.8 is a good start")
    if not factor > 1:
        raise ValueError(f"without_free_riders(factor={factor}): it must be above 1. A good start is 5.")
    inner = optax.with_extra_args_support(aggregator)

    def update_fn(
        stack: Tree, state: Suspected, params: Tree = None, *, weights: jax.Array, ids: Any = None, **extra: Any
    ) -> tuple[Tree, Suspected]:
        ids = slots(weights) if ids is None else ids
        rows, last = tree.wide(tree.trained((stack, state.last)))
        lengths, before = jax.vmap(optax.tree.norm)(rows), optax.tree.norm(last)
        cosine = jax.vmap(optax.tree.vdot, (0, None))(rows, last) / jnp.maximum(lengths * before, 1e-30)
        # The distance from the line through the last aggregate, of an update made at least as long as that.
        apart = jnp.maximum(lengths, before) * jnp.sqrt(jnp.maximum(1 - cosine**2, 1e-6))
        with jax.debug_nans(False):  # NaN stands for an empty slot
            usual, usually_apart, usual_weight = (
                jnp.nanmedian(jnp.where(weights > 0, x, jnp.nan)) for x in (lengths, apart, weights)
            )
        more = weights / usual_weight
        long = lengths > factor * usual * jnp.maximum(more, 1)
        short = lengths * factor < usual * jnp.minimum(more, 1)
        odd = (weights > 0) & (long | short | (cosine > alike) & (apart * factor < usually_apart))
        weights = jnp.where(odd, 0.0, weights)
        mean, held = inner.update(stack, state.inner, params, weights=weights, ids=ids, **extra)
        return mean, Suspected(held, mean, state.times.at[ids].add(odd.astype(jnp.int32), mode="drop"))

    return optax.GradientTransformationExtraArgs(
        lambda like: Suspected(inner.init(like), tree.zeros(like), jnp.zeros(num_clients, jnp.int32)), update_fn
    )
