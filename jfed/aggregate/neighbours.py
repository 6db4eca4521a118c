"""Nearest-neighbour mixing, which brings honest messages closer together before any robust rule.

Notation: C slots, m clients present, f of them malicious.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _origins, _validate
from jfed.aggregate import _pairs
from jfed.aggregate._rows import alike, check_stack, mixed, slots, telling_of_members, traits, with_traits
from jfed.aggregate._rule import lowest
from jfed.core import Tree


@_origins.recorded
def nnm(aggregator: optax.GradientTransformation, byzantine: int) -> optax.GradientTransformationExtraArgs:
    """Nearest-neighbour mixing (NNM) before another rule (Allouah et al. 2023, arXiv:2302.01772).

    Each message is replaced by the unweighted mean of the m - f that are nearest to it, itself included. This helps a
    robust `aggregator` on non-IID data, as `bucketing` does, but without randomness. `byzantine` is f. The aggregator
    receives the weights and ids of the clients, and their running statistics unmixed; its state is that of `nnm`.

    >>> from jfed.aggregate import median
    >>> agg = nnm(median(), byzantine=1)
    >>> print(jax.jit(agg.update)(jnp.array([1.0, 2.0, 3.0, 6.0, 99.0]), agg.init(0.0), weights=jnp.ones(5))[0])
    3.0
    """
    _validate.whole_number("nnm", "byzantine", byzantine, "it is the number of Byzantine clients in a round")
    inner = optax.with_extra_args_support(aggregator)

    def update_fn(
        stack: Tree, state: Tree, params: Tree = None, *, weights: jax.Array, ids: Any = None, **extra_args: Any
    ) -> tuple[Tree, Tree]:
        check_stack(stack)
        ids, present, trained = slots(weights) if ids is None else ids, weights > 0, tree.trained(stack)
        squares = _pairs.squared_distances(trained, present)
        itself_first = jnp.where(jnp.eye(present.size, dtype=bool), -1.0, squares)
        count = jnp.maximum(jnp.sum(present, dtype=jnp.int32) - byzantine, 1)
        members = jax.vmap(lambda row: lowest(row, present, ids, count))(itself_first) & present[:, None]
        means = tree.merged(mixed(trained, jax.vmap(alike)(members)), stack)
        given = telling_of_members(extra_args, members, present)
        aggregate, state = inner.update(means, state, params, weights=weights, ids=ids, **given)
        return optax.tree.cast_like(aggregate, stack), state

    own = traits(inner)._replace(is_mean=False)
    return with_traits(optax.GradientTransformationExtraArgs(inner.init, update_fn), own)
