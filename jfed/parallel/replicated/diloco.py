"""Local training with rare synchronisation: many local steps on each worker, then one average.

    local_sgd    workers average their models every H steps (Stich 2019, arXiv:1805.09767)
    diloco       an outer optimizer, usually Nesterov, steps by the mean change, and each worker keeps the state of its
                 inner optimizer, usually AdamW, over rounds (Douillard et al. 2023, arXiv:2311.08105)

Workers communicate H times less. With H = 1, inner SGD and an outer rate of 1, it is data-parallel SGD.

Notation: n workers, H local steps a round, b examples a worker and step.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.sharding import Mesh

from jfed import _keys, _optimizer, _validate, statistics
from jfed.core import Algorithm, Tree
from jfed.parallel.replicated import _workers


class DiLoCoState(NamedTuple):
    """State of `diloco` and `local_sgd` between two rounds."""

    params: Tree  # the model at the start of a round, the same on all workers
    outer: Tree  # state of the outer optimizer
    inner: Tree  # leaves [n, ...], state of each worker's inner optimizer
    uplink: Tree  # leaves [n, ...]
    round: jax.Array  # [] int32, rounds completed


def diloco(
    loss: Callable,
    *,
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation | None = None,
    workers: Mesh | int,
    steps: int,
    all_reduce: Callable | None = None,
    uplink: optax.GradientTransformation | None = None,
) -> Algorithm:
    """DiLoCo: H local steps on each worker, then an outer optimizer steps by the mean change.

    `round(state, batch, key)`: leaves of the batch are [n H b, ...], worker by worker and step by step. Metrics:
    `"loss"`, the mean over all steps.

    Each worker takes H = `steps` steps with the optimizer `inner`; the paper takes 500 with AdamW. `outer` steps by the
    mean of `params - new params`; by default it is the paper's, SGD of rate 0.7 with Nesterov momentum 0.9.

    Other arguments are those of `data_parallel`; `all_reduce` and `uplink` apply to the changes. Each step uses a batch
    [b] of the worker's own, whose examples may influence each other; averages weight all steps and workers equally.

    >>> method = diloco(lambda w, x, key: (w - x) ** 2 / 2, inner=optax.sgd(0.5), workers=2, steps=2)
    >>> state, _ = jax.jit(method.round)(method.init(0.0), jnp.array([4.0, 4.0, 8.0, 8.0]), jax.random.key(0))
    >>> print(state.params.round(3))  # a change of 4.5, by the rate of 0.7 and Nesterov's 1.9
    5.985
    """
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True) if outer is None else outer
    return _seldom("diloco", loss, inner, outer, workers, steps, all_reduce, uplink)


def local_sgd(
    loss: Callable,
    optimizer: optax.GradientTransformation,
    *,
    workers: Mesh | int,
    steps: int,
    all_reduce: Callable | None = None,
    uplink: optax.GradientTransformation | None = None,
) -> Algorithm:
    """Local SGD: H local steps on each worker, then the mean of all models.

    Arguments are those of `diloco`; each worker keeps the state of its `optimizer` over rounds.

    >>> method = local_sgd(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5), workers=2, steps=2)
    >>> state, _ = jax.jit(method.round)(method.init(0.0), jnp.array([4.0, 4.0, 8.0, 8.0]), jax.random.key(0))
    >>> print(state.params)
    4.5
    """
    return _seldom("local_sgd", loss, optimizer, optax.sgd(1.0), workers, steps, all_reduce, uplink)


def _seldom(where, loss, inner, outer, workers, steps, all_reduce, uplink) -> Algorithm:
    team = _workers.of(where, workers)
    _validate.at_least_one(where, "steps", steps, "it is the number of local steps, H")
    inner, outer = (
        statistics.beside(_optimizer.transform_of(where, name, given))
        for name, given in (("inner", inner), ("outer", outer))
    )
    mean = _workers.mean(where, team, all_reduce, uplink)
    gradient_of = _workers.loss_and_gradient(where, loss)

    def init_fn(params: Tree) -> DiLoCoState:
        params = _workers.placed(team, params)
        states, links = _workers.each(team, lambda p: (inner.init(p), mean.init(p)))(params)
        state = DiLoCoState(params, outer.init(params), states, links, jnp.zeros((), jnp.int32))
        return _workers.placed(team, state)

    def train(before: DiLoCoState, parts: Tree, key: jax.Array) -> tuple[DiLoCoState, dict]:
        params, outer_state, state, link, count = before
        loss_key, wire_key = jax.random.split(key)
        own_key = jax.random.fold_in(loss_key, lax.axis_index(team.axis_name))

        def one_step(carry, part):
            number, batch = part
            local, state = carry
            value, gradient = gradient_of(local, batch, jax.random.fold_in(own_key, number))
            updates, state = inner.update(gradient, state, local, value=value)
            return (optax.apply_updates(local, updates), state), value

        state = _keys.with_own_keys(state, own_key)
        (local, state), values = lax.scan(one_step, (params, state), (jnp.arange(steps), parts))
        change = jax.tree.map(jnp.subtract, params, local)
        change, value, link = mean.update(change, jnp.mean(values), link, params, key=wire_key, round=count)
        updates, outer_state = outer.update(change, outer_state, params, value=value)
        return DiLoCoState(optax.apply_updates(params, updates), outer_state, state, link, count + 1), {"loss": value}

    spread = _workers.stepping(team, train, DiLoCoState, "inner", "uplink")

    def round_fn(state: DiLoCoState, batch: Tree, key: jax.Array) -> tuple[DiLoCoState, dict]:
        return spread(state, _workers.split_batch(where, team, batch, steps, "steps"), _keys.portable(key))

    return Algorithm(init_fn, round_fn, lambda state: _optimizer.evaluated(state.params, state.outer))
