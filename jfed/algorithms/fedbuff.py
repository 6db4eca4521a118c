"""FedBuff: buffered asynchronous aggregation (Nguyen et al. 2022, arXiv:2106.06639, Algorithm 1).

A fixed number of clients trains at any moment. The server steps when a few of them have finished; an update counts
less, the more steps the server has made since its client started.

Time is simulated, inside the compiled program: a round is one step of the server, and an event queue
says which clients finish before it. All clients that start in a round are trained in it, from one model, by
any client map, and their messages are kept until they are due.

Notation: M clients in flight (concurrency), K messages a step (buffer), C clients in a cohort.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import _validate, tree
from jfed.algorithms import _events
from jfed.algorithms._work import specialised
from jfed.algorithms.federated import FederatedState
from jfed.availability import Duration
from jfed.availability.stragglers import only
from jfed.core import Algorithm, ClientWork, Cohort, Tree


class AsynchronousState(NamedTuple):
    """State between two steps of the server."""

    model: FederatedState  # the aggregator's state holds the messages in flight
    places: _events.Places
    turn: jax.Array  # [] int32, clients started so far
    steps: jax.Array  # [] int32, steps of the server


def fedbuff(
    work: ClientWork,
    *,
    concurrency: int,
    buffer: int,
    duration: Duration,
    server: optax.GradientTransformation | None = None,
    staleness: Callable[[jax.Array], jax.Array] = lambda age: 1.0 / jnp.sqrt(1.0 + age),
    **options,
) -> Algorithm:
    """FedBuff: the server averages every K updates that arrive, each scaled by its staleness.

    The mean is by the cohort's weights; the paper weighs clients alike: `sampling.equally_weighted`.

    With `concurrency = buffer` = the cohort's size and equal durations it is FedAvg. A run begins by filling the M
    places: until a round's cohort fills them, its clients start and the server does not step. Later, a
    cohort of 2 K fills every place as it becomes free; clients without a free place do not start, and with
    fewer clients places stay free until a later round fills all of them. A client may be sampled while it is
    in flight. A round in which no client reports changes nothing, the clock included.

    Metrics are those of `federated` over the clients that start, and `"seconds"`, simulated, since the
    previous step; `"staleness"`, the mean of the K.

    Args:
      work: usually `local.sgd(...)`.
      concurrency: M.
      buffer: K, at most M; the paper uses 10.
      duration: seconds each client takes.
      server: the server optimizer; by default `optax.sgd(1.0)`.
      staleness: weight of a change whose model is so many of the server's steps old.
      **options: `uplink`, `client_map` and `num_clients` of `federated`.
    """
    return asynchronous("fedbuff", work, concurrency, buffer, duration, server, staleness, options)


def _statistics_by_value(params: Tree, change: Tree) -> Tree:
    """For running statistics alone, turns a change of `params` into the value it leads to, and such a value back.

    Scaled changes of old models can make a variance negative; a mean of values cannot.
    """
    return tree.with_running(change, jax.tree.map(jnp.subtract, params, change))


def asynchronous(
    where: str,
    work: ClientWork,
    concurrency: int,
    buffer: int,
    duration: Duration,
    server: optax.GradientTransformation | None,
    staleness: Callable[[jax.Array], jax.Array],
    options: dict[str, Any],
    kept: Callable[[Tree, Tree], Tree] = _statistics_by_value,
    recalled: Callable[[Tree, Tree], Tree] = _statistics_by_value,
) -> Algorithm:
    """Builds an asynchronous method whose server steps after every `buffer` messages.

    `kept` makes of the model a change was made on, and of that change, what is kept of it; `recalled`, of the
    model of today and of what was kept, a change again.
    """
    _validate.at_least_one(where, "concurrency", concurrency, "100 is usual")
    _validate.at_least_one(where, "buffer", buffer, "10 is usual")
    if buffer > concurrency:
        raise ValueError(f"{where}(buffer={buffer}): no more than concurrency={concurrency} can return; lower it.")

    def init_aggregator(like):
        # Of each place, what is kept of the client in it. Within a round it also holds the `returns` and, of each
        # client of the cohort, what is `new`.
        return {"messages": tree.zeros(like, (concurrency,)), "weights": jnp.zeros(concurrency)}

    def aggregate(stack, state, params=None, *, weights, **extra_args):
        """The mean of the messages that are due, some of them of clients that start in this round."""
        new = {"messages": jax.vmap(kept, (None, 0))(params, stack), "weights": weights}
        held = {name: state[name] for name in new}
        returns = state["returns"]
        of_this_round = tree.take(new, jnp.maximum(returns.row, 0))
        due = tree.select(returns.row >= 0, of_this_round, tree.take(held, returns.place))
        total = jnp.maximum(jnp.sum(due["weights"]), jnp.finfo(jnp.float32).tiny)
        share = due["weights"] * staleness(returns.staleness) / total
        changes = jax.vmap(recalled, (None, 0))(params, due["messages"])
        mean = jax.tree.map(lambda m: jnp.tensordot(share.astype(m.dtype), m, 1), changes)
        return mean, state | {"new": new}

    inner = specialised(
        where,
        work,
        options,
        server=server,
        aggregator=optax.GradientTransformationExtraArgs(init_aggregator, aggregate),
        summed_as=None,  # messages wait one by one until they are due
        normalise_by=None,
    )

    def init_fn(params: Tree) -> AsynchronousState:
        zero = jnp.zeros((), jnp.int32)
        return AsynchronousState(inner.init(params), _events.no_places(concurrency), zero, zero)

    def round_fn(state: AsynchronousState, cohort: Cohort, key: jax.Array) -> tuple[AsynchronousState, dict]:
        now = _events.events(state.places, cohort, key, duration, buffer=buffer, turn=state.turn, steps=state.steps)
        starting = only(cohort, now.out)._replace(size=jnp.where(now.out, cohort.size, 0))
        held = state.model.aggregator
        new = jax.tree.map(lambda x: jnp.zeros((cohort.ids.shape[0], *x.shape[1:]), x.dtype), held)
        before = state.model._replace(aggregator=held | {"returns": now.returns, "new": new})
        model, metrics = inner.round(before, starting, key)
        happened = metrics["reports"] > 0
        # Put here and not by the aggregator, whose state is copied whole in case no client reports.
        held = tree.put(held, jnp.where(happened, now.place, concurrency), model.aggregator["new"])
        # While places are still being filled the server does not step.
        params, server_state = tree.select(
            now.awaited, (model.params, model.server), (state.model.params, state.model.server)
        )
        model = model._replace(params=params, server=server_state, aggregator=held)
        after = AsynchronousState(model, now.places, state.turn + now.gone, state.steps + now.awaited)
        after = tree.select(happened, after, state._replace(model=model))
        return after, metrics | {
            "seconds": jnp.where(happened, now.elapsed, 0.0),
            "staleness": jnp.where(now.awaited & happened, jnp.mean(now.returns.staleness), 0.0),
        }

    return Algorithm(init_fn, round_fn, lambda state: inner.params(state.model))
