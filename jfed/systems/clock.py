"""A clock and a meter around any federated method: how long a round takes, who is late, and the joules.

Notation: N devices in the fleet, C clients in a cohort.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _origins, _sizes, _validate
from jfed._cpu import _cores
from jfed._training import _declaration, _exchanges, _influence, _keys, _undeclared
from jfed._training._summands import protection_of
from jfed.availability.stragglers import only, present
from jfed.core import Algorithm, Cohort, Drawn, Traffic, Tree
from jfed.systems import _in_flight
from jfed.systems._trips import Load, Rules, Trip, by_slot, joules_of, outcome, trip_of
from jfed.systems.energy import FIXED_LINE, Joules
from jfed.systems.fleet import SLOT, Available, Fleet, of_device
from jfed.systems.selection import Offer, Selection


class ClockedState(NamedTuple):
    """State of a method under a clock."""

    method: Tree
    seconds: jax.Array  # [] float32, simulated time since midnight of the first day
    selection: Tree  # what the selection remembers


def clocked(
    algorithm: Algorithm,
    fleet: Fleet,
    *,
    batch_size: int,
    first: int | None = None,
    deadline: float | None = None,
    available: Available | None = None,
    selection: Selection | None = None,
    begins: float = 0.0,
    network: float = FIXED_LINE,
    server: float = 45.0,
    unfinished: Literal["lost", "sent"] = "lost",
    sends: Available | None = None,
) -> Algorithm:
    """Runs a method on simulated devices.

    A client receives the model, trains and sends its update. The round ends when all clients are back, or the first k,
    or at a deadline. Clients that come later, or that do not stay available until they have finished, train in vain:
    their update counts as absent, but what they received and computed costs bytes and joules. With
    `unfinished="sent"`, a client that is interrupted, or that would miss the deadline, stops training and sends the
    update of its completed batches instead. A device sends even after it has left, and then counts among the first k.
    With `local.full_batch` only whole passes change the update.

    Time and energy follow from the gradients that a client takes: two in a local step of Ditto or of `local.sam`, and
    those of further passes over its examples, as in Mime. Passes without a gradient cost nothing.

    In a method of `algorithms.in_python`, all this holds for each exchange, and a round lasts as long as all of them.
    For FedBuff and FedAsync the fleet replaces the `duration`, and the deadline counts from the start of each client.

    If no client is late or absent, the method's states and models are those without a clock, to the bit.

    Metrics, beside the method's: `"seconds"` of the round; the `"sampled"` clients, which were sent the model;
    `"late"` and `"interrupted"` ones, whose work is lost; `"partial"`, those that sent the update of some batches;
    `"joules"`, a `Joules`.

    A local step of Ditto, APFL, Mime, FedMatch, first-order Per-FedAvg and the methods with SAM takes two gradients,
    one of the other variants of Per-FedAvg four, and one of pFedMe its `inner_steps`. Mime, MimeLite, FedEWC, FedPAC
    and FedALA add a pass over examples, and FedMD its training on public examples. The passes of a teacher, and stages
    after training, take no simulated time.

    Under FedBuff and FedAsync, a device may be invited again while it still trains, which is rare only if many more are
    eligible than train at once.

    Args:
      algorithm: any method whose metrics have `"traffic"`.
      fleet: of as many devices as there are clients, or of scalars.
      batch_size: of the clients' work, from which the number of examples follows.
      first: k; sample 1.3 k clients, as is usual (Bonawitz et al. 2019, arXiv:1902.01046). By default all.
      deadline: seconds after which a round ends in any case.
      available: which devices are available when, such as `charging(key)`; by default always. A round without any
        lasts half an hour. Devices are looked at every half-hour, for four hours of a round at most.
      selection: chooses among the clients of the sampler; by default all take part.
      begins: the simulated time at which the run begins, in seconds since midnight. float32 tells seconds apart for
        half a year.
      network: joules a byte between devices and server; `MOBILE` for mobile networks.
      server: watts while a round lasts.
      unfinished: whether the work of clients that cannot finish is `"lost"`, or `"sent"` as far as it is done.
      sends: when devices may send, such as on WiFi. A client waits for it with its update, and need stay `available`
        only while it trains. By default it sends at once.

    A method with differential privacy is refused under `first`, `available` and most selections: one client then
    decides about others, and no epsilon holds.

    Returns:
      The method with a simulated clock. Its state is a `ClockedState`, which holds that of `algorithm` as `method`.

    Raises:
      ValueError: in a round, if the method has no traffic, or is a decentralised one with a clock of its own.
    """
    _validate.at_least_one("clocked", "batch_size", batch_size, "use the same batch size as in local.sgd")
    if first is not None:
        _validate.at_least_one("clocked", "first", first, "leave it out to wait for all clients")
    if deadline is not None:
        _validate.positive("clocked", "deadline", deadline, "leave it out to wait for all clients")
    for name, value in {"begins": begins, "network": network, "server": server}.items():
        _validate.at_least_zero("clocked", name, value, "leave it out to use the default")
    if unfinished not in ("lost", "sent"):
        raise ValueError(f'clocked(unfinished={unfinished!r}): choose "lost" or "sent".')

    _undeclared.check_time("clocked", algorithm)
    rules = Rules(fleet, batch_size, deadline, available, sends, unfinished, network, server)
    declaration = dataclasses.replace(_declaration.of(algorithm), clock=_described(rules, first, selection))
    if declaration.is_asynchronous:
        if first is not None or selection is not None:
            name = "selection" if first is None else "first"
            raise ValueError(
                f"clocked({name}=...): {declaration.name} is asynchronous and steps when its buffer is full, so "
                f"`{name}` does not apply. Leave it out."
            )
        return _with_clock(algorithm, declaration, _asynchronous(algorithm, rules), begins)
    if declaration.in_python:
        if selection is not None:
            raise ValueError(
                f"clocked(selection=...): {declaration.name} selects clients in its own Python round, so `selection` "
                "does not apply. Leave it out."
            )
        one_round = _by_exchange(algorithm, functools.partial(clocked, first=first, **rules._asdict()))
        return _with_clock(algorithm, declaration, one_round, begins)
    polls = selection is not None and selection.polls
    drawn = None  # as the sampler says
    if selection is not None and selection.compares:
        why = f"clocked(selection=...): clients are chosen by comparing their {selection.compares}"
        drawn = Drawn(why, "leave out selection", by_examples=selection.compares == "losses")
    elif first is not None:
        drawn = Drawn("clocked(first=...): the fastest clients decide whose updates are used", "leave out first")
    elif available is not None or sends is not None:
        name = "sends" if available is None else "available"
        why = f"clocked({name}=...): how long one client takes decides when others are asked"
        drawn = Drawn(why, f"leave out {name}")
    if drawn is not None and first is not None and protection_of(declaration.parts.summed_as).fewest:
        drawn = dataclasses.replace(drawn, at_most=first)

    def round_fn(state: ClockedState, cohort: Cohort, key: jax.Array) -> tuple[ClockedState, dict]:
        cohort = cohort if drawn is None else cohort._replace(drawn=_sizes.kept(drawn, cohort.drawn))
        key = _keys.portable(key)
        # Only the bytes of this first call are read, so its training is left out of the compiled program.
        predicted = algorithm.round(state.method, cohort, key)[1]
        if "seconds" in predicted:
            raise ValueError(
                "clocked(algorithm): the method already has a clock of its own, and reports the metric 'seconds'. "
                "Run it without clocked (in compare, without fleet=); if it has an argument `duration`, pass "
                "duration=systems.duration(fleet, ...) to use the devices' times."
            )
        if "traffic" not in predicted:
            raise ValueError(
                "clocked(algorithm): the method does not count its bytes in the metric 'traffic', which is needed to "
                "time its transfers. Write the method with algorithms.build, which counts them, or run it without "
                "clocked (in compare, without fleet=)."
            )
        _validate.no_auction("clocked", predicted)
        _validate.new_metrics("clocked", predicted, "late", "interrupted", "partial", "joules")
        traffic, watch = by_slot(predicted["traffic"], cohort.ids), jax.random.fold_in(key, _keys.STOPWATCH)
        load = Load.of(declaration, batch_size, cohort, key)
        trip = trip_of(fleet, cohort, traffic, load, watch)
        needs = trip.receiving + trip.computing + trip.sending
        sampled = (cohort.size > 0) & present(cohort)
        online = sampled if available is None else sampled & available(cohort.ids, state.seconds)
        asked, held = online, state.selection
        if selection is not None:
            usual = trip_of(fleet._replace(varies=jnp.zeros(())), cohort, traffic, load, watch)
            params = algorithm.params(state.method)
            order = jnp.argsort(cohort.ids)  # neither draws nor ties may depend on the slots
            listed, ready, trips = tree.take((cohort._replace(examples=()), online, usual), order)
            listed = listed._replace(examples=cohort.examples)
            offer = Offer(listed, ready, sum(trips[1:], trips[0]), params, state.method, key, trips)
            chosen, held = selection.choose(state.selection, offer)
            asked = jnp.zeros_like(online).at[order].set(chosen)
            if polls:  # forward passes, a third of the time of training
                trial = trip.receiving + cohort.size * of_device(fleet.seconds, cohort.ids) / 3
                polled = jnp.max(jnp.where(online, trial, 0.0))
                needs = polled + needs - trip.receiving
        begins_training = needs - trip.computing - trip.sending
        trip, needs, leaves, steps, cut, returns = outcome(rules, cohort, trip, needs, load, state.seconds)
        returns &= asked
        once = returns & (tree.first_slot(cohort.ids, cohort.ids) == jnp.arange(cohort.ids.size))
        end = _end(jnp.where(once, needs, jnp.inf), first, deadline)  # a client drawn twice is back once
        noted = state.method if isinstance(state.method, _Noted) else None
        end = end if noted is None else jnp.minimum(end, noted.deadline)
        counts = returns & (needs <= end)
        if drawn is not None and drawn.at_most:  # of those that tie, the lower ids
            order = jnp.lexsort((cohort.ids, needs, ~counts))
            counts = counts.at[order[drawn.at_most :]].set(False)
        waits = SLOT if deadline is None else deadline
        length = jnp.where(jnp.any(counts), end, jnp.where(jnp.any(asked), waits, SLOT))
        length = length if noted is None else jnp.minimum(length, noted.deadline)
        gone = asked & ~counts & (leaves <= length) & (sends is None or ~returns)

        sends_reply = counts if noted is None else jnp.where(noted.keeps_late, returns, counts)
        contacted = online if polls else asked
        size = jnp.where(sampled & ~contacted, 0, cohort.size)
        replying = only(cohort._replace(size=size, steps=steps), sends_reply)
        after, metrics = algorithm.round(state.method, _influence.as_harmless(replying, cohort), key)
        trip = Trip(
            jnp.where(contacted, trip.receiving, 0.0),
            jnp.where(asked, jnp.minimum(trip.computing, jnp.maximum(leaves - begins_training, 0.0)), 0.0),
            jnp.where(sends_reply, trip.sending, 0.0),
        )
        if polls:
            trial = jnp.minimum(trial - trip.receiving, jnp.maximum(leaves - trip.receiving, 0.0))
            trip = trip._replace(computing=trip.computing + jnp.where(online, trial, 0.0))
        sent = by_slot(metrics["traffic"], cohort.ids)
        metrics = {"sampled": jnp.sum(asked)} | metrics
        metrics |= {
            "seconds": length,
            "late": jnp.sum(asked & ~counts & ~gone),
            "interrupted": jnp.sum(gone),
            "partial": jnp.sum(counts & cut),
            "joules": joules_of(fleet, cohort, trip, sent, network, server * length),
        }
        metrics |= {} if noted is None else {"arrivals": jnp.where(sends_reply, needs, jnp.inf)}
        return ClockedState(after, state.seconds + length, held), metrics

    return _with_clock(algorithm, declaration, _cores.jit_round(round_fn), begins, selection)


def _with_clock(
    algorithm: Algorithm,
    declaration: _declaration.Declaration,
    one_round: Callable,
    begins: float,
    selection: Selection | None = None,
) -> Algorithm:
    """The method whose state is a `ClockedState`, which `one_round` takes."""

    def init_fn(params: Tree) -> ClockedState:
        held = () if selection is None else selection.init()
        return ClockedState(algorithm.init(params), jnp.float32(begins), held)

    personal = algorithm.personal
    method = Algorithm(
        init=init_fn,
        round=one_round,
        params=lambda state: algorithm.params(state.method),
        personal=None if personal is None else lambda state, i: personal(state.method, i),
    )
    return _declaration.marked(method, dataclasses.replace(declaration, is_asynchronous=False))


def _described(rules: Rules, first: int | None, selection: Selection | None) -> dict[str, Any]:
    """The arguments that a caption names."""
    named = {name: getattr(rules, name) for name in ("deadline", "available", "sends", "unfinished")}
    return named | {"first": first, "selection": selection}


def _asynchronous(algorithm: Algorithm, rules: Rules) -> Callable:
    def round_fn(state: ClockedState, cohort: Cohort, key: jax.Array) -> tuple[ClockedState, dict]:
        after, metrics = _in_flight.timed_round(algorithm, rules, state.method, cohort, key, state.seconds)
        return ClockedState(after, state.seconds + metrics["seconds"], ()), metrics

    return _cores.jit_round(round_fn)


class _Noted(NamedTuple):
    """The state of the method that stands for one exchange of a round in Python."""

    traffic: Traffic
    deadline: Any  # [], that of the exchange
    keeps_late: Any  # [] bool
    cohort: Any = ()  # afterwards, the clients that reply


def _by_exchange(algorithm: Algorithm, clocked_as: Callable[[Algorithm], Algorithm]) -> Callable:
    """Clocks each exchange of a round in Python as the round of a method that only notes which clients count."""

    def noting_fn(state: _Noted, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        ids, up, down, _ = state.traffic
        traffic = Traffic(ids, jnp.where(cohort.weight != 0, up, 0), jnp.where(cohort.size > 0, down, 0))
        return state._replace(cohort=cohort._replace(examples=())), {"traffic": traffic}

    declaration = dataclasses.replace(_declaration.of(algorithm), in_python=False)
    exchange = clocked_as(_declaration.marked(algorithm._replace(round=noting_fn), declaration))

    def round_fn(state: ClockedState, cohort: Cohort, key: jax.Array) -> tuple[ClockedState, dict]:
        each: list[dict] = []
        waits: list[float] = []

        def timed(cohort: Cohort, traffic: Traffic, key: jax.Array, waiting: _exchanges.Waiting) -> _exchanges.Timing:
            now = state.seconds + sum(one["seconds"] for one in each) + np.float32(sum(waits))
            noted = _Noted(traffic, np.float32(waiting.deadline), np.bool_(waiting.keeps_late))
            after, metrics = exchange.round(ClockedState(noted, now, ()), cohort, key)
            each.append(metrics)
            replying = after.method.cohort._replace(examples=cohort.examples)
            return _exchanges.Timing(replying, np.asarray(metrics["arrivals"], float), float(metrics["seconds"]))

        with _exchanges.under(clock=_exchanges.Clock(timed, wait=waits.append)):
            after, metrics = algorithm.round(state.method, cohort, key)
        _validate.new_metrics("clocked", metrics, "seconds", "late", "interrupted", "partial", "joules")
        metrics |= {name: np.sum([one[name] for one in each]) for name in ("seconds", "late", "interrupted", "partial")}
        metrics["seconds"] += np.float32(sum(waits))
        metrics.setdefault("sampled", np.sum([one["sampled"] for one in each]))
        parts = [Joules._make([np.zeros(0, np.int32), *np.zeros((4, 0))]), *(one["joules"] for one in each)]
        joules = jax.tree.map(lambda *x: np.hstack(x), *parts)
        metrics["joules"] = joules._replace(server=joules.server.sum())
        return ClockedState(after, state.seconds + np.float32(metrics["seconds"]), ()), metrics

    return round_fn


@_origins.recorded
def duration(fleet: Fleet, *, batch_size: int, down: float, up: float) -> Callable[[jax.Array, Cohort], jax.Array]:
    """How long each client takes, for methods with a clock of their own, such as `fedbuff` and `gossip.ad_psgd`.

    In a comparison, `clock=systems.duration(fleet, ...)` takes the times of simulated devices, with the bytes that you
    state.

    Args:
      fleet: as many devices as there are clients, or a fleet of scalars. The workers of `parallel.simulated` have one
        example each whatever their batches, so for them take a fleet whose `seconds` are those of a batch.
      batch_size: the batch size of local training.
      down: the bytes that a client receives.
      up: the bytes that a client sends.

    Returns:
      `(key, cohort) -> [C]` seconds, a duration of `jfed.availability`.
    """
    _validate.at_least_one("duration", "batch_size", batch_size, "use the same batch size as in local.sgd")

    def seconds(key: jax.Array, cohort: Cohort) -> jax.Array:
        traffic = Traffic(cohort.ids, *(jnp.full(cohort.ids.shape, x) for x in (up, down)))
        trip = trip_of(fleet, cohort, traffic, Load(batch_size), key)
        return jnp.where(cohort.size > 0, jnp.sum(jnp.stack(trip), 0), 0.0)

    return seconds


def _end(needs: jax.Array, first: int | None, deadline: float | None) -> jax.Array:
    """When the round ends, given the seconds of each client that stays."""
    back = jnp.sort(needs)
    count = jnp.sum(jnp.isfinite(needs))
    wanted = count if first is None else jnp.minimum(count, first)
    end = jnp.where(count > 0, back[jnp.maximum(wanted - 1, 0)], 0.0)
    return end if deadline is None else jnp.minimum(end, deadline)
