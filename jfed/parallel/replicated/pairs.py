"""DiLoCo without an all-reduce: after its outer step each worker averages its model with one other.

A worker needs no message but its partner's, and a round sends one model, whatever the number of workers. The idea is
that of NoLoCo (Kolehmainen et al. 2025, arXiv:2506.10911), which averages in the outer momentum and sends two trees.

Notation: n workers, H local steps a round.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import Mesh

from jfed import tree
from jfed._base import _axis, _validate
from jfed._distributed import _explicit
from jfed._storage._checkpoints.workers import has_rows_for_workers
from jfed._training import _declaration, _optimizer
from jfed.core import Algorithm, Tree
from jfed.parallel.replicated import _local, _workers
from jfed.parallel.replicated._rounds import LocalRound


@has_rows_for_workers("age")
class GossipState(NamedTuple):
    """State of `gossip_diloco` between two rounds."""

    params: Tree  # leaves [n, ...], each worker's model
    outer: Tree  # leaves [n, ...]
    inner: Tree  # leaves [n, ...]
    age: jax.Array  # [n] int32, rounds of training in the history of each model
    round: jax.Array  # [] int32, rounds completed


@_explicit.takes_mesh
def gossip_diloco(
    loss: Callable,
    *,
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation | None = None,
    workers: Mesh | int | _workers.Workers,
    steps: int,
    completed: _local.Completed | None = None,
    seed: int = 0,
) -> Algorithm:
    """DiLoCo by gossip: H local steps, an outer step by the worker's own change, and the mean with a random partner.

    With two workers and a linear outer optimizer, such as SGD with momentum, it equals `diloco`. Whole models travel
    uncompressed, and the program holds a branch for each of up to n matchings of the workers.

    | worker | |
    |---|---|
    | is absent | keeps its model |
    | has no partner, or an absent one | keeps the result of its outer step |
    | has a model of fewer rounds than its partner's | takes the partner's model, and starts its outer optimizer anew |

    Args:
      loss: `(params, batch, key) -> [b]`, or their mean, or a pair `(total, count)` for a mean over tokens. Each step
        uses a batch of the worker's own, whose examples may influence each other; averages weight all steps and workers
        equally.
      inner: the optimizer of the local steps; AdamW in DiLoCo's paper.
      outer: the optimizer that steps by the worker's own pseudo-gradient; it is not given the loss. The default is SGD
        with learning rate 0.7 and Nesterov momentum 0.9.
      workers: a mesh, all of whose devices take part; a number of workers to simulate on one device; or `islands`, each
        a group of devices over which a worker's model is sharded.
      steps: the number of local steps in a round, H.
      completed: `round -> [n]`, the steps that each worker completes; a worker with 0 is absent.
      seed: the seed of the random pairs, which `partners(n, round, seed=seed)` names.

    Returns:
      An `Algorithm`. Its `params` returns the mean of the models that have trained for the most rounds, and
      `personal(state, i)` a worker's own.
    """
    local = _local.checked("gossip_diloco", loss, inner, outer, workers, steps, completed)
    _validate.whole_number("gossip_diloco", "seed", seed, "0 is usual")
    n = local.team.count
    table = _matchings(n)

    def init_fn(params: Tree) -> GossipState:
        params = _workers.placed(local.team, params)
        own = _workers.each(local.team, lambda x: (x, local.outer.init(x), local.inner.init(x)))(params)
        return _workers.placed(local.team, GossipState._make([*own, jnp.zeros(n, jnp.int32), jnp.int32(0)]))

    def exchange(row: np.ndarray) -> Callable:
        pairs = [(i, int(j)) for i, j in enumerate(row)]
        return lambda model: _axis.joined(lambda x: _workers.permuted(local.team, x, pairs), model)

    def synchronise(now: _local.Midround, turn: _local.Turn) -> tuple[GossipState, jax.Array]:
        before = now.rest
        change = jax.tree.map(jnp.subtract, before.params, now.model)
        model, outer_state = local.outer_step(turn, change, before.outer, before.params)
        drawn = _drawn(n, turn.round, seed)
        other, partner = lax.switch(drawn, [exchange(row) for row in table], model), jnp.asarray(table)[drawn]

        present = jnp.ones(n, bool) if turn.completed is None else turn.completed > 0
        paired, age = present & present[partner], before.age + present
        replaced, averaged = local.own(paired & (age < age[partner])), local.own(paired & (age == age[partner]))
        model = tree.select(averaged, jax.tree.map(lambda x, y: x / 2 + y / 2, model, other), model)
        model, outer_state = tree.select(replaced, (other, local.outer.init(model)), (model, outer_state))
        model, outer_state = tree.select(local.own(present), (model, outer_state), (before.params, before.outer))
        age = jnp.where(paired, jnp.maximum(age, age[partner]), age)
        return before._replace(params=model, outer=outer_state, age=age), local.share(turn, now.losses)

    def models_of(state: GossipState) -> Tree:
        return jax.vmap(_optimizer.evaluated)(state.params, state.outer)

    def params_fn(state: GossipState) -> Tree:
        oldest = state.age == state.age.max()
        mean = jax.tree.map(lambda x: jnp.mean(x, 0, where=oldest.reshape(-1, *[1] * (x.ndim - 1))), models_of(state))
        return mean

    round_fn = LocalRound(local, GossipState, own=("params", "outer", "inner"), end=synchronise).whole
    return _declaration.explicit(
        Algorithm(init_fn, round_fn, params_fn, lambda state, i: tree.take(models_of(state), i))
    )


def partners(workers: int, round: jax.Array | int, *, seed: int = 0) -> jax.Array:
    """The partner of each worker in a round of `gossip_diloco`, [n]; of an odd number, one is its own.

    A round draws one of the matchings of a round-robin tournament, so every pair is equally likely, and a program
    holds fewer than n + 1 patterns of messages.

    Args:
      workers: the number of workers, n.
      round: the round, counted from 0.
      seed: the seed that `gossip_diloco` was given.

    Returns:
      The index of each worker's partner.

    >>> found = partners(4, 0)
    >>> print(found[found])
    [0 1 2 3]
    """
    _validate.at_least_one("partners", "workers", workers, "give the number of workers, such as 8")
    return jnp.asarray(_matchings(workers))[_drawn(workers, round, seed)]


def _matchings(n: int) -> np.ndarray:
    """Matchings [m, n] in which each pair occurs once."""
    m = n - 1 + n % 2
    table = (2 * np.arange(m)[:, None] - np.arange(m)) % m  # in row r, worker r has no partner
    if n % 2:
        return table
    return np.hstack([np.where(table == np.arange(m), m, table), np.arange(m)[:, None]])


def _drawn(n: int, round: jax.Array | int, seed: int) -> jax.Array:
    return jax.random.randint(jax.random.fold_in(jax.random.key(seed), round), (), 0, n - 1 + n % 2)
