"""Shapley values round by round, from the updates of a single run (GTG-Shapley, Liu et al. 2021, arXiv:2109.02053).

The value of a coalition in a round is that of the global model moved by the coalition's mean update alone. Sums over
rounds equal the gain of the whole run, as those by retraining do, but their order may differ: the first rounds, in
which the model gains most, weigh most.

Notation: N clients in the population, C in a cohort.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import tree
from jfed._base import _origins, _validate
from jfed.aggregate._rows import combine, shares, slots
from jfed.core import Tree
from jfed.incentives.shapley import coalitions, shapley

_EXACT = 10  # the most clients in a round for exact values
_LEAST = 30  # permutations before the first look at how much estimates still move
_LAST = 10  # estimates that are compared


class Credits(NamedTuple):
    """The state of `shapley_by_round`."""

    values: jax.Array  # [N] float32, sums over rounds
    evaluations: jax.Array  # [] int32, models evaluated so far


class _Sampling(NamedTuple):
    """Permutations so far."""

    orders: jax.Array  # [] int32
    total: jax.Array  # [C] sums of contributions
    last: jax.Array  # [_LAST, C] the last estimates
    evaluations: jax.Array  # [] int32


@_origins.recorded
def shapley_by_round(
    value: Callable[[Tree], jax.Array],
    *,
    num_clients: int,
    permutations: int | None = None,
    skip: float = 0.0,
    truncate: float = 0.0,
    tolerance: float = 0.05,
) -> optax.GradientTransformationExtraArgs:
    """The weighted mean as an aggregator, which also credits each client with its Shapley value in the round.

    Pass it as `aggregator` to a method whose server adds the mean update, such as `fedavg`. `state.aggregator.values`
    are the credits so far.

    Args:
      value: `params -> scalar`; higher is better.
      num_clients: N.
      permutations: by default all coalitions of a round are evaluated, 2^C, for C up to ten; else at most so many
        random orders, rounded up to a multiple of C, since clients take turns to be first.
      skip: a round that changes the value by less is left out.
      truncate: in a random order, once the value of the clients so far is this near to that of all clients, the
        remaining ones are credited with 0.
      tolerance: sampling ends when the last ten estimates differ by less, relative to their size, after 30 orders.

    Returns:
      An aggregator whose state is a `Credits`.
    """
    _validate.at_least_one(
        "shapley_by_round", "num_clients", num_clients, "it is the number of clients in the population"
    )
    if permutations is not None:
        _validate.at_least_one(
            "shapley_by_round", "permutations", permutations, "leave it out to compute exact Shapley values"
        )
    for name, number in {"skip": skip, "truncate": truncate, "tolerance": tolerance}.items():
        _validate.at_least_zero("shapley_by_round", name, number, "0 turns this approximation off")

    def update_fn(
        stack: Tree,
        state: Credits,
        params: Tree = None,
        *,
        weights: jax.Array,
        ids: jax.Array | None = None,
        key: jax.Array | None = None,
        **extra_args: Any,
    ) -> tuple[Tree, Credits]:
        ids = slots(weights) if ids is None else ids
        shapes = {path: jnp.shape(w) for path, w in jax.tree.leaves_with_path(params)}
        if any(shapes.get(path) != m.shape[1:] for path, m in jax.tree.leaves_with_path(stack)):
            raise ValueError(
                "shapley_by_round(...): it needs messages that are updates of the model, but this method sends "
                "something else. Use fedavg or fedprox, or value the clients with incentives.value_by_training."
            )

        def worth(mask: jax.Array) -> jax.Array:
            mean = optax.tree.cast_like(combine(stack, shares(jnp.where(mask, weights, 0.0))), stack)

            def moved(m: Any, w: Tree) -> Tree:
                return w if m is None else (w - m).astype(w.dtype)  # None: a leaf that the method does not train

            return value(jax.tree.map(moved, mean, params, is_leaf=lambda m: m is None)).astype(float)

        size = weights.shape[0]
        all_clients = jnp.ones(size, bool)
        if permutations is None and size > _EXACT:
            raise ValueError(
                f"shapley_by_round(permutations=None): a round has {size} clients, and exact values would need "
                f"2^{size} coalitions, which is too many. To estimate the values by sampling, give permutations=500."
            )

        def credited() -> tuple[jax.Array, jax.Array]:
            if permutations is None:
                found = jax.lax.map(worth, jnp.asarray(coalitions(size)))
                gain = found - found[0]  # the rows of the matrix sum to 0
                matrix = np.stack([shapley(row) for row in np.eye(2**size)], 1)  # Shapley values are linear
                credit = jnp.matmul(jnp.asarray(matrix, gain.dtype), gain, precision=jax.lax.Precision.HIGHEST)
                return jnp.where(weights > 0, credit, 0.0), jnp.int32(2**size)
            return _by_permutation(worth, weights > 0, key, permutations, truncate, tolerance)

        before, after = worth(~all_clients), worth(all_clients)
        nothing = jnp.zeros(size), jnp.int32(0)
        counts = ~(jnp.abs(after - before) < skip) & jnp.any(weights > 0)  # also if a value is NaN, as credits then are
        credit, evaluations = jax.lax.cond(counts, credited, lambda: nothing)
        values = state.values.at[ids].add(credit.astype(state.values.dtype), mode="drop")
        mean = optax.tree.cast_like(combine(stack, shares(weights)), stack)
        return mean, Credits(values, state.evaluations + 2 + evaluations)

    return optax.GradientTransformationExtraArgs(
        lambda params: Credits(jnp.zeros(num_clients), jnp.int32(0)), update_fn
    )


def _by_permutation(
    worth: Callable[[jax.Array], jax.Array],
    present: jax.Array,
    key: jax.Array | None,
    permutations: int,
    truncate: float,
    tolerance: float,
) -> tuple[jax.Array, jax.Array]:
    """Mean contributions over random orders, in which all clients take turns to be first."""
    size = present.shape[0]
    key = jax.random.key(0) if key is None else key
    of_none, of_all = worth(jnp.zeros(size, bool)), worth(present)

    def one_order(state: _Sampling) -> _Sampling:
        drawn = jax.random.uniform(jax.random.fold_in(key, state.orders), (size,))
        order = jnp.argsort(drawn.at[state.orders % size].set(-1.0))

        def join(i: jax.Array, carry: tuple) -> tuple:
            mask, before, total, evaluations = carry
            mask = mask.at[order[i]].set(True)
            goes_on = (jnp.abs(of_all - before) >= truncate) & present[order[i]]
            after = jax.lax.cond(goes_on, lambda: worth(mask & present), lambda: before)
            return mask, after, total.at[order[i]].add(after - before), evaluations + goes_on

        begin = jnp.zeros(size, bool), of_none, state.total, state.evaluations
        _, _, total, evaluations = jax.lax.fori_loop(0, size, join, begin)
        orders = state.orders + 1
        last = jnp.roll(state.last, 1, 0).at[0].set(total / orders)
        return _Sampling(orders, total, last, evaluations)

    def moves(state: _Sampling) -> jax.Array:
        now = state.last[0]
        apart = jnp.mean(jnp.abs(state.last - now[None])) / jnp.maximum(jnp.mean(jnp.abs(now)), 1e-12)
        goes_on = (state.orders < permutations) & ((state.orders < _LEAST) | (apart > tolerance))
        return goes_on | (state.orders % size != 0)

    begin = _Sampling(jnp.int32(0), jnp.zeros(size), jnp.zeros((_LAST, size)), jnp.int32(2))
    end = jax.lax.while_loop(moves, one_order, begin)
    return tree.ratio(end.total, end.orders), end.evaluations
