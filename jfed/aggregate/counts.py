"""Counts how many honest and how many malicious messages a filter leaves out.

Notation: C slots.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed._base import _origins
from jfed._training import _optimizer
from jfed.aggregate._rows import malicious_among, slots, traits, with_traits
from jfed.core import Tree


class Counts(NamedTuple):
    """State of `counting` between rounds. Each count is [2] int32, of honest and of malicious messages."""

    inner: Tree  # the filter's own state
    received: jax.Array
    left_out: jax.Array


def is_filter(aggregator: optax.GradientTransformation) -> bool:
    """Whether an aggregator leaves out whole messages, so that `counting` takes it.

    >>> from jfed.aggregate import krum, median
    >>> is_filter(krum(1)), is_filter(median())
    (True, False)
    """
    return traits(aggregator).filters


@_origins.recorded
def counting(
    aggregator: optax.GradientTransformation, is_malicious: Callable[..., jax.Array]
) -> optax.GradientTransformationExtraArgs:
    """The same filter, whose state also counts the messages that it leaves out; `shares_left_out` reads them.

    The filters are Krum, Multi-Krum, Bulyan, DnC, FLAME, FLTrust and FoolsGold, also inside `bucketing`, `nnm` and
    `attacked`. A message is left out if it has no part in the aggregate. `is_malicious` is that of `attacked`.

    >>> from jfed.aggregate import multi_krum
    >>> agg = counting(multi_krum(byzantine=1, keep=3), lambda ids: ids == 4)
    >>> _, state = jax.jit(agg.update)(jnp.array([1.0, 2.0, 2.5, 4.0, -99.0]), agg.init(0.0), weights=jnp.ones(5))
    >>> print(jax.tree.map(float, shares_left_out(state)))
    {'honest_left_out': 0.25, 'malicious_left_out': 1.0}
    """
    if not is_filter(aggregator):
        raise ValueError(
            "counting(aggregator): this aggregator never rejects a whole message, so there are no rejected clients to "
            "count. Use it without `counting`, or use an aggregator that rejects clients, such as multi_krum."
        )
    inner = optax.with_extra_args_support(aggregator)

    def update_fn(
        stack: Tree, state: Counts, params: Tree = None, *, weights: jax.Array, ids: Any = None, **extra_args: Any
    ) -> tuple[Tree, Counts]:
        ids, noted = slots(weights) if ids is None else ids, list[jax.Array]()
        given = extra_args | {"weights": weights, "ids": ids, "left_out": noted.append}
        aggregate, own = inner.update(stack, state.inner, params, **given)
        malicious = malicious_among(is_malicious, ids, extra_args.get("round"))
        groups = jnp.stack([~malicious, malicious]) & (weights > 0)[None]
        received, left_out = (jnp.sum(x, axis=1, dtype=jnp.int32) for x in (groups, groups & noted[0][None]))
        return aggregate, Counts(own, state.received + received, state.left_out + left_out)

    def init_fn(message: Tree) -> Counts:
        return Counts(inner.init(message), jnp.zeros(2, jnp.int32), jnp.zeros(2, jnp.int32))

    counted = traits(inner)._replace(filters=False, by_client=True)
    return with_traits(optax.GradientTransformationExtraArgs(init_fn, update_fn), counted)


def shares_left_out(state: Tree) -> dict[str, jax.Array]:
    """The shares of honest and of malicious messages that were left out so far; NaN before the first such message.

    `state` is that of `counting`, or of a method that has it as its aggregator.
    """
    found = _optimizer.nodes(state, Counts)
    if not found:
        raise ValueError(
            "shares_left_out(state): the state contains no counts of rejected clients. Train the method with "
            "aggregator=aggregate.counting(...)."
        )
    honest, malicious = found[0].left_out / found[0].received
    return {"honest_left_out": honest, "malicious_left_out": malicious}
