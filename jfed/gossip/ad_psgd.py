"""AD-PSGD: asynchronous decentralised SGD, in which no peer waits for the others (Lian et al. 2018, arXiv:1710.06952).

Algorithm 1. A peer whose gradient is ready averages its model with that of a random neighbour; both keep the mean. Only
then does it descend the gradient, which it took at the model it had when it started. Other peers may have changed that
model in between.

Time is simulated: the order in which gradients become ready does not depend on the training. A round is a fixed number
of gradients, one after another in that order.

Notation: n peers, K gradients of a round, x_i the model of peer i.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._distributed import _varying
from jfed._training import _clock, _keys, _optimizer
from jfed.availability import Duration
from jfed.availability.stragglers import exponential
from jfed.clients import vectorised
from jfed.core import Algorithm, ClientMap, ClientWork, Cohort, Shared, Traffic, Tree
from jfed.gossip.decentralised import (
    by_peer,
    consensus_distance,
    evaluated,
    minus,
    of_each_peer,
    of_peers,
    optimizer_of,
    plus,
    training_metrics,
)
from jfed.gossip.mix.weights import average
from jfed.gossip.topology import graph


class PairsState(NamedTuple):
    """State of `ad_psgd` between rounds."""

    params: Tree  # leaves [n, ...], the models of all peers
    optimizer: Tree  # leaves [n, ...], the optimizer state of each peer
    read: Tree  # leaves [n, ...], the model at which a peer takes the gradient that it is computing
    due: jax.Array  # [n] float32, seconds until a peer's gradient is ready; NaN before its first round
    changed: jax.Array  # [n] int32, how often a peer's model has changed since it read it
    round: jax.Array  # [] int32, rounds completed


class _Event(NamedTuple):
    """One gradient, as the metrics need it; of a round, leaves [K, ...]."""

    added: Tree  # sums of loss, examples and dropped gradients
    sent: jax.Array  # [] bool, whether the two peers sent each other their models
    averaged: jax.Array  # [] bool, whether both models arrived
    real: jax.Array  # [] bool; False if no peer trains in the round
    seconds: jax.Array  # [] float32, when the gradient was ready, since the round began
    pair: jax.Array  # [2] int32, the peer and the neighbour drawn
    staleness: jax.Array  # [] int32, changes of the model since the gradient was started


@declare.method(
    "AD-PSGD", paper="Lian et al. 2018, arXiv:1710.06952", clients="all", tested="peers", global_model=False
)
def ad_psgd(
    work: ClientWork,
    topology: graph.Topology,
    *,
    gradients: int | None = None,
    duration: Duration | None = None,
    optimizer: optax.GradientTransformation | None = None,
    client_map: ClientMap | None = None,
) -> Algorithm:
    """Asynchronous decentralised SGD: each peer averages with one random neighbour whenever its gradient is ready.

    Neighbours are drawn in proportion to their weights. An absent peer neither trains nor is drawn; a peer without
    local steps is only drawn. If a message between the two is lost, in either direction, they do not average. All runs
    on one device, one gradient at a time.

    Metrics besides those of `decentralised`: `"seconds"`, simulated, and `"staleness"`, the mean number of changes of a
    peer's model between the start and the end of its gradient.

    Args:
      work: as in `dpsgd`.
      topology: undirected and static.
      gradients: K, the gradients of a round; by default n, on average one for each peer.
      duration: how long a gradient takes; by default exponential with a mean of 1.
      optimizer: of each peer; by default `optax.sgd(1.0)`.
      client_map: runs the local training of one peer; by default `vectorised()`.
    """
    graph.check_static("ad_psgd", topology)
    graph.check_symmetric("ad_psgd", topology)
    n = graph.peers(topology)
    gradients = n if gradients is None else gradients
    _validate.at_least_one(
        "ad_psgd", "gradients", gradients, "leave it out to compute as many gradients per round as there are peers"
    )
    duration = exponential(1.0) if duration is None else duration
    optimizer = optimizer_of("ad_psgd", optimizer)
    client_map = vectorised() if client_map is None else client_map
    if work.by_example:
        raise ValueError(
            "ad_psgd(work with DP-SGD): a fast peer trains several times in a round, so an epsilon that is computed "
            "from the number of rounds does not hold. Use gossip.dpsgd, in which each peer trains once per round."
        )

    def init_fn(params: Tree) -> PairsState:
        models, inner = of_each_peer(params, optimizer, n)
        zeros = jnp.zeros(n, jnp.int32)
        with jax.debug_nans(False):
            undrawn = jnp.full(n, jnp.nan, float)  # a second round then needs no program of its own
        read = jax.tree.map(jnp.array, models)  # a copy, so that a state may be donated
        return PairsState(models, inner, read, undrawn, zeros, jnp.zeros((), jnp.int32))

    @_varying.on_any_types
    def round_fn(state: PairsState, cohort: Cohort, key: jax.Array) -> tuple[PairsState, dict]:
        key = _keys.portable(key)
        clients, arrives = by_peer("ad_psgd", cohort, n)
        present = clients.weight != 0

        def chance(i: jax.Array) -> jax.Array:
            """The weights of the neighbours of peer i that are present, [n]."""
            sources, weights = jnp.asarray(topology.source[0])[:, i], jnp.asarray(topology.weight[0], float)[:, i]
            return jnp.zeros(n).at[sources].add(jnp.where(sources != i, weights, 0)) * (present & present[i])

        both_arrive = None if arrives is None else arrives & arrives.T
        first = duration(jax.random.fold_in(key, _keys.CLOCK), clients)
        trains = present & (clients.steps > 0)  # the others are only drawn as neighbours
        due = jnp.where(jnp.isnan(state.due) & trains, first, state.due)

        def event(now: PairsState, number: jax.Array) -> tuple[PairsState, _Event]:
            event_key = jax.random.fold_in(key, number)
            pair_key, clock_key = jax.random.split(jax.random.fold_in(event_key, _keys.CLOCK))
            i, _ = _clock.next_to_finish(now.due, trains)
            chances = chance(i)
            neighbour = jax.random.categorical(pair_key, jnp.log(chances))
            sent = trains[i] & jnp.any(chances > 0)
            averaged = sent if both_arrive is None else sent & both_arrive[i, neighbour]
            j = jnp.where(averaged, neighbour, i)

            client = jax.tree.map(lambda leaf: leaf[i][None], clients)._replace(state=tree.take(now.read, i[None]))
            shared = Shared((), cohort.examples, event_key, state.round)
            found, added = client_map(of_peers(work), shared, client)
            x, mean, own, inner = _average_then_descend(optimizer, now, i, j, tree.take(found, 0), event_key)

            pair, staleness, seconds = jnp.stack([i, neighbour]), now.changed[i], now.due[i]
            next_one = jnp.where(trains[i], duration(clock_key, client)[0], 0.0)
            i, j = (jnp.where(trains[i], k, n) for k in (i, j))  # if no peer trains, nothing is written
            x, inner = tree.put(tree.put(x, j, mean), i, own), tree.put(now.optimizer, i, inner)
            read = tree.put(now.read, i, own)
            changed = now.changed.at[j].add(1, mode="drop").at[i].set(0, mode="drop")
            event = _Event(added, sent, averaged, i < n, seconds, pair, staleness)
            due = now.due.at[i].add(next_one, mode="drop")
            return PairsState(x, inner, read, due, changed, now.round), event

        now, events = jax.lax.scan(event, state._replace(due=due), jnp.arange(gradients))
        elapsed = jnp.max(jnp.where(events.real, events.seconds, 0.0))
        due = jnp.where(trains, now.due - elapsed, now.due)  # absent peers make no progress
        metrics = _metrics(clients, present, now.params, events) | {"seconds": elapsed}
        return now._replace(due=due, round=state.round + 1), metrics

    return Algorithm(
        init_fn,
        round_fn,
        lambda state: average(evaluated(state.params, state.optimizer)),
        lambda state, i: _optimizer.evaluated(*tree.take((state.params, state.optimizer), i)),
    )


def _average_then_descend(
    optimizer: optax.GradientTransformation, now: PairsState, i: jax.Array, j: jax.Array, found: tuple, key: jax.Array
) -> tuple[Tree, Tree, Tree, Tree]:
    """Averages the models of peers i and j, then descends the gradient of i from their mean.

    A peer without a partner has j = i. `found` is the result of `of_peers` for i. Returns all models with the running
    statistics that i measured, the mean, the new model of i, and its optimizer state.
    """
    g, sound, loss = found
    x, inner = now.params, now.optimizer
    if tree.has_running(x):  # these are averaged once measured, and not changed afterwards
        measured = tree.with_running(tree.take(x, i), minus(tree.take(now.read, i), g))
        x, g = tree.put(x, jnp.where(sound, i, now.due.shape[0]), measured), tree.without_running(g)
    mean = jax.tree.map(lambda x: ((x[i] + x[j]) / 2).astype(x.dtype), x)
    own_state = _keys.with_own_keys(tree.take(inner, i), key)
    own_key = _keys.for_seeded(own_state, lambda: key)
    updates, after = optimizer.update(g, own_state, mean, round=now.round, value=loss, **own_key)
    own, after = tree.select(sound, (plus(mean, updates), after), (mean, tree.take(inner, i)))
    return x, mean, own, after


def _metrics(clients: Cohort, present: jax.Array, params: Tree, events: _Event) -> dict:
    """The metrics of a round except `"seconds"`."""
    n, gradients = present.shape[0], events.real.shape[0]
    added = jax.tree.map(lambda a: jnp.sum(a, 0), events.added)
    count = jnp.sum(events.real)

    def bytes_of(flags: jax.Array) -> jax.Array:
        one = tree.number_of_bytes(tree.nbytes(params) // n * 2 * gradients) // (2 * gradients)
        return jnp.zeros(n, one.dtype).at[events.pair].add(jnp.where(flags[:, None], one, 0 * one))

    return training_metrics(clients, present, added) | {
        "steps": jnp.sum(jnp.where(events.real, clients.steps[events.pair[:, 0]], 0)),
        "consensus": consensus_distance(params),
        "traffic": Traffic(clients.ids, bytes_of(events.sent), bytes_of(events.averaged)),
        "staleness": jnp.sum(jnp.where(events.real, events.staleness, 0)) / jnp.maximum(count, 1),
    }
