"""Bucketing: averages random groups of clients before an aggregator, which helps if their data differ.

Clients with different data send different messages, and a robust rule mistakes unusual ones for malicious.
Means of s random clients differ s times less, but a malicious client spoils its whole bucket.
(Karimireddy et al. 2022, arXiv:2006.09365, Algorithm 1.)

Notation: C slots, m clients present, s clients a bucket, B = ceil(C / s) buckets.
"""

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _origins, _validate
from jfed._training import _draws, _keys
from jfed.aggregate._rows import check_stack, mixed, shares, slots, telling_of_members, traits, with_traits
from jfed.core import Tree

_FEW = 4  # clients in a bucket, up to which reading their rows is quicker than a product with all rows


@_origins.recorded
def bucketing(aggregator: optax.GradientTransformation, size: int) -> optax.GradientTransformationExtraArgs:
    """Assigns clients to ceil(m / size) random buckets, and aggregates the means of the buckets.

    Guarantees:
      * f malicious clients spoil at most f buckets: `aggregator` must tolerate f of ceil(m / size), so its
        bound on f requires `size < m / (2 f)`.
      * The buckets depend on the ids and the `key`, which `update` needs, not on the order of slots.
      * Every client present counts once, in a bucket of `size` or in the last, which may be smaller.
      * `size=1` is the aggregator itself, with equal weights.

    A bucket has s = `size` clients; the paper takes 2. `aggregator` receives the means [B, ...] with weight 1, or 0 for
    an empty bucket, and the numbers of the buckets as ids. Its state is also the state of `bucketing`.

    Running statistics are averaged within each bucket too. FoolsGold needs `history=False` here, since buckets change
    from round to round.

    >>> from jfed.aggregate import median
    >>> agg = bucketing(median(), size=2)
    >>> stack, key = jnp.array([1.0, 1.0, 1.0, 1.0, 1.0, 99.0]), jax.random.key(0)
    >>> print(jax.jit(agg.update)(stack, agg.init(0.0), weights=jnp.ones(6), key=key)[0])
    1.0
    """
    _validate.at_least_one("bucketing", "size", size, "2 is usual, and 1 turns bucketing off")
    inner = optax.with_extra_args_support(aggregator)
    if traits(inner).by_client:
        raise ValueError(
            "bucketing(aggregator): the aggregator keeps a state for each client, but it would see only buckets, which "
            "change in each round. For foolsgold, pass history=False; for counting, put `counting` around the "
            "bucketing."
        )

    def update_fn(stack, state, params=None, *, weights, ids=None, key=None, **extra_args):
        check_stack(stack)
        if key is None:
            raise ValueError(
                "bucketing(key=None): the buckets are drawn at random, which needs a key. Call update with "
                "key=jax.random.key(seed)."
            )
        ids = slots(weights) if ids is None else ids
        bucket_key, inner_key = jax.random.split(_draws.own_key(key, stack))
        members = _buckets(bucket_key, weights > 0, ids, size)
        each = jnp.sum(members, axis=1, dtype=float)
        parts = jax.vmap(shares)(members.astype(float))
        means = _of_few(stack, parts, size) if size <= _FEW else mixed(stack, parts)
        given = {"weights": (each > 0).astype(float), "ids": slots(each), "key": inner_key}
        given |= telling_of_members(extra_args, members, weights > 0)
        aggregate, state = inner.update(means, state, params, **given)
        return optax.tree.cast_like(aggregate, stack), state

    own = traits(inner)._replace(is_mean=False)
    return with_traits(optax.GradientTransformationExtraArgs(inner.init, update_fn), own)


def _of_few(stack: Tree, parts: jax.Array, size: int) -> Tree:
    """`mixed(stack, parts)` for `parts` [B, C] with at most `size` numbers in a row that are not 0."""
    factors, rows = jax.lax.top_k(parts, min(size, parts.shape[1]))

    def one(x: jax.Array) -> jax.Array:
        columns = factors.T.reshape(*factors.T.shape, *[1] * (x.ndim - 1))
        return sum(factor * tree.wide(tree.take(x, row)) for factor, row in zip(columns, rows.T, strict=True))

    return jax.tree.map(one, stack)


def _buckets(key: jax.Array, present: jax.Array, ids: jax.Array, size: int) -> jax.Array:
    """The clients of each bucket, [B, C] bool: the first `size` of a random order in the first, and so on."""
    count = present.shape[0]
    lots = _keys.of_each(jax.random.bits, key, ids)
    order = jnp.lexsort((ids, lots, ~present))
    place = jnp.zeros(count, jnp.int32).at[order].set(slots(present))
    bucket = jnp.arange(-(-count // size), dtype=jnp.int32)
    return (bucket[:, None] == place[None] // size) & present[None]
