"""Which of the clients that a sampler offers take part: by their loss, their speed, or both.

    power_of_choice    those with the highest loss                         Cho et al. 2020, arXiv:2010.01243
    tiers              those of one speed, each equally often
    tifl               the same, by credits and accuracy                   Chai et al. 2020, arXiv:2001.09249
    in_time            all that meet a deadline, each on its own channel
    fedcs              as many as meet it in turns on one channel          Nishio and Yonetani 2018, arXiv:1804.08333
    oort               useful and fast ones                                Lai et al. 2021, arXiv:2010.06081

Pass one to `clocked(selection=...)`, and sample more clients than should take part. All but `tiers` and `tifl` leave
out some clients for ever; `run.evaluate_clients` shows what that does to them.

Notation: N clients in the population, C clients offered, S tiers of speed.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _origins, _validate
from jfed._storage._checkpoints.additions import Addition
from jfed._training import _keys
from jfed._training._influence import check_examples
from jfed.core import ClientWork, Cohort, Shared, Tree

Losses = Callable[[Tree, Cohort, jax.Array], jax.Array]
"""`(params, cohort, key) -> [C]`, the mean loss of each client's examples."""


class Offer(NamedTuple):
    """The clients offered in a round, and the model.

    Attributes:
      cohort: the clients offered.
      there: [C] bool, whether each client is available.
      seconds: [C] that it takes on average.
      params: the global model.
      state: of the method.
      key: for whatever the selection draws.
      trip: seconds of receiving, computing and sending, [C] each.
    """

    cohort: Cohort
    there: jax.Array
    seconds: jax.Array
    params: Tree
    state: Tree
    key: jax.Array
    trip: tuple[jax.Array, ...] = ()


class Selection(NamedTuple):
    """A way to choose clients.

    Attributes:
      init: () -> memory.
      choose: (memory, Offer) -> (chosen [C] bool, memory).
      polls: whether all clients offered are sent the model first, and report their loss.
      compares: "losses" of clients, or "speeds"; "" if no client decides about another.
    """

    init: Callable
    choose: Callable
    polls: bool = False
    compares: str = "losses"


def losses_of(work: ClientWork) -> Losses:
    """The loss of each client at the global model, by a pass over its examples."""
    check_examples("losses_of", work, "selection by loss uses all examples of a client at once")
    if work.whole is None:
        raise ValueError(
            "losses_of(work): the work has no `whole` function to compute the loss over all examples of a client. Make "
            "the work with local.sgd, and without DP-SGD (private_examples), which removes that function."
        )
    whole = work.whole

    def losses(params: Tree, cohort: Cohort, key: jax.Array) -> jax.Array:
        shared = Shared(params, cohort.examples, key, jnp.int32(0))

        def one(client: Cohort) -> jax.Array:
            sums = whole(shared, client, params)
            return sums.loss / jnp.maximum(sums.examples, 1.0)

        return jax.lax.map(one, cohort._replace(examples=(), state=()))

    return losses


def _stateless(choose: Callable[[Offer], jax.Array], **fields: Any) -> Selection:
    return Selection(lambda: (), lambda memory, offer: (choose(offer), memory), **fields)


@_origins.recorded
def power_of_choice(count: int, losses: Losses) -> Selection:
    """Takes the clients with the highest loss; all clients offered receive the model to measure theirs.

    The paper draws the clients offered by size and averages those chosen with equal weights: take
    `sampling.distinct_by_size`.
    """
    _validate.at_least_one(
        "power_of_choice",
        "count",
        count,
        "it is the number of clients to select, and the sampler should draw at least twice as many",
    )
    return _stateless(lambda o: _highest(losses(o.params, o.cohort, o.key), o.there, count), polls=True)


@_origins.recorded
def tiers(count: int, *, speeds: int = 5) -> Selection:
    """Takes clients of one tier of speed, a random one in each round, so that none waits for a much slower one.

    The clients offered are divided anew in each round; `tifl` divides the population.
    """
    _validate.at_least_one(
        "tiers", "count", count, "it is the number of clients to select, and the sampler should draw five times as many"
    )
    _validate.at_least_one("tiers", "speeds", speeds, "5 is usual")

    def choose(offer: Offer) -> jax.Array:
        members = _by_speed(jnp.where(offer.there, offer.seconds, jnp.nan), speeds)
        return _of_one_tier(offer, members, jnp.ones(speeds), count)[1]

    return _stateless(choose, compares="speeds")


class _Tiers(NamedTuple):
    """The memory of `tifl`."""

    seconds: jax.Array  # [N] that each client takes; NaN until it is offered
    credits: jax.Array  # [S] int32, rounds that each tier has left
    shares: jax.Array  # [S], how often each tier is chosen
    losses: jax.Array  # [S], when they were last measured
    tier: jax.Array  # [] int32, the tier of the round before
    round: jax.Array  # [] int32


@_origins.recorded
def tifl(
    count: int, losses: Losses, *, num_clients: int, credits: int | Sequence[int], speeds: int = 5, every: int = 10
) -> Selection:
    """Takes clients of one tier of speed: tiers with a high loss more often, and each in a limited number of rounds.

    Tiers are equal parts of all clients that were offered so far. Every few rounds, unless the last tier's loss has
    fallen, the probability of each tier becomes proportional to the rank of its loss. Credits no longer count once no
    tier with available clients has any left. FLGo's version changes the probabilities also if that loss has fallen,
    ranks only the tiers that have credits left, and draws the clients of a tier with replacement.

    The paper compares the accuracy on held-out examples, for which `losses` may be
    `lambda params, cohort, key: -run.evaluate_clients(metrics, params, held_out)["accuracy"][cohort.ids]`.

    Args:
      count: clients to take; sample S times as many.
      losses: such as `losses_of(work)`; the loss of a tier is the mean over its clients offered.
      num_clients: N.
      credits: rounds in which each tier may be chosen: one number, or S, the fastest tier's first.
      speeds: S.
      every: rounds between two measurements of the losses, whose time the clock does not count.

    Returns:
      A `Selection` for `clocked(selection=...)`.
    """
    _validate.at_least_one(
        "tifl", "count", count, "it is the number of clients to select, and the sampler should draw five times as many"
    )
    _validate.at_least_one("tifl", "num_clients", num_clients, "it is the number of clients in the population")
    _validate.at_least_one("tifl", "speeds", speeds, "5 is usual")
    _validate.at_least_one("tifl", "every", every, "10 is a good start")
    if np.shape(credits) not in ((), (speeds,)) or not all(map(_validate.is_whole, np.ravel(credits))):
        raise ValueError(
            f"tifl(credits={_validate.shown(credits)}): it must be the number of rounds in which a tier may be chosen. "
            f"Give one whole number for all tiers, or one for each of {speeds} tiers."
        )

    def init() -> _Tiers:
        left, start = jnp.broadcast_to(jnp.asarray(credits, jnp.int32), speeds), jnp.int32(0)
        return _Tiers(jnp.full(num_clients, jnp.nan), left, jnp.ones(speeds), jnp.full(speeds, jnp.inf), start, start)

    def choose(held: _Tiers, offer: Offer) -> tuple[jax.Array, _Tiers]:
        ids = offer.cohort.ids
        seconds = held.seconds.at[jnp.where(offer.there, ids, num_clients)].set(offer.seconds, mode="drop")
        members = offer.there[None] & _by_speed(seconds, speeds)[:, ids]

        def measured() -> jax.Array:
            own = losses(offer.params, offer.cohort, offer.key)
            mean = jnp.nanmean(jnp.where(members, own[None], jnp.nan), 1)
            return jnp.where(jnp.isnan(mean), held.losses, mean.astype(held.losses.dtype))

        due = held.round % every == 0
        now = jax.lax.cond(due, measured, lambda: held.losses)
        changes = due & (now[held.tier] >= held.losses[held.tier])
        shares = jnp.where(changes, jnp.sum(now[None] <= now[:, None], 1), held.shares)
        offered = jnp.any(members, 1)
        left = offered & (held.credits > 0)
        tier, chosen = _of_one_tier(offer, members, jnp.where(left | ~jnp.any(left), shares, 0), count)
        spent = held.credits.at[tier].add(-offered[tier].astype(jnp.int32))
        return chosen, _Tiers(seconds, spent, shares, now, tier, held.round + 1)

    return Selection(init, choose)


def _by_speed(seconds: jax.Array, speeds: int) -> jax.Array:
    """Divides clients [M] into equal tiers, the fastest first: [S, M] bool; those with NaN seconds are in none."""
    known = jnp.maximum(jnp.sum(~jnp.isnan(seconds)), 1)
    tier = jnp.argsort(jnp.argsort(seconds)) * speeds // known
    return tier[None] == jnp.arange(speeds)[:, None]


def _of_one_tier(offer: Offer, members: jax.Array, shares: jax.Array, count: int) -> tuple[jax.Array, jax.Array]:
    """Draws a tier that has members [S, C], in proportion to `shares` [S], and `count` of them, [C] bool."""
    keys = jax.random.split(jax.random.fold_in(offer.key, _keys.CLOCK))
    tier = jax.random.categorical(keys[0], jnp.log(jnp.where(jnp.any(members, 1), shares, 0))).astype(jnp.int32)
    return tier, _highest(jax.random.uniform(keys[1], offer.there.shape), members[tier], count)


@_origins.recorded
def in_time(seconds: float) -> Selection:
    """Takes all clients that would be back in time, if each sends on a channel of its own."""
    _validate.positive("in_time", "seconds", seconds, "the FLASH benchmark uses a deadline of 270 seconds")
    return _stateless(lambda offer: offer.there & (offer.seconds <= seconds), compares="")


@_origins.recorded
def fedcs(seconds: float) -> Selection:
    """Takes as many clients as would be back in time, if they send in turns on one channel.

    Adds one client after another, always the one that lengthens the round least, unless it would end too late. The
    clock lets clients send at the same time, so its rounds end earlier.
    """
    _validate.positive("fedcs", "seconds", seconds, "the FLASH benchmark uses a deadline of 270 seconds")

    def choose(offer: Offer) -> jax.Array:
        receiving, computing, sending = offer.trip

        def add(_: Any, held: tuple) -> tuple:
            left, chosen, received, free = held  # all have received the model; then the channel is free after `free`
            longer = jnp.maximum(receiving - received, 0) + jnp.maximum(computing - free, 0) + sending
            i = jnp.argmin(jnp.where(left, longer, jnp.inf))
            slowest, later = jnp.maximum(received, receiving[i]), jnp.maximum(free, computing[i]) + sending[i]
            fits = left[i] & (slowest + later <= seconds)
            received, free = jnp.where(fits, slowest, received), jnp.where(fits, later, free)
            return left.at[i].set(False), chosen.at[i].set(chosen[i] | fits), received, free

        start = offer.there, jnp.zeros_like(offer.there), jnp.zeros(()), jnp.zeros(())
        return jax.lax.fori_loop(0, jnp.sum(offer.there), add, start)[1]

    return _stateless(choose, compares="speeds")


class _Pacer(NamedTuple):
    """What Oort's pacer keeps; it starts from zeros."""

    shift: jax.Array  # [], of the quantile `speed`
    earlier: jax.Array  # [], the mean utility of the exploited clients, summed over the rounds of the period before
    latest: jax.Array  # [], the same for this period


def _paced(pacer: _Pacer, t: jax.Array, speed: float, period: int) -> _Pacer:
    """The pacer at the start of round t, from 1."""
    change, now = jnp.abs(pacer.latest - pacer.earlier), speed + pacer.shift
    after = jnp.where(change >= 5 * pacer.earlier, jnp.maximum(now - 0.05, 0.05), now)
    after = jnp.where(change <= 0.1 * pacer.earlier, jnp.minimum(now + 0.05, 1.0), after)
    following = _Pacer(jnp.where(t > period, after - speed, pacer.shift), pacer.latest, jnp.zeros_like(pacer.latest))
    return jax.tree.map(lambda new, old: jnp.where(t % period == 0, new, old), following, pacer)


class _Known(NamedTuple):
    """The memory of `oort`."""

    utility: jax.Array  # [N]; NaN for clients that never took part
    last: jax.Array  # [N] int32, the round in which it was measured; negative if that was its first
    round: jax.Array  # [] int32
    pacer: Addition  # of a `_Pacer`


@_origins.recorded
def oort(count: int, losses: Losses, *, num_clients: int, speed: float = 0.3, pacer: int | None = 20) -> Selection:
    """Takes clients with useful data and high speed, and a share of clients that have not taken part yet.

    The rule and its constants are those of the authors' code (SymbioticLab/Oort). The utility of a client is its
    number of examples times its loss when it was last chosen, and before that its number of examples. Its score is that
    utility, clipped and scaled by the utilities of all clients offered, plus a bonus that grows while it waits. Clients
    with at least 70 % of the score of the first one that would be left out are drawn in proportion to it. The share of
    unexplored clients falls from .9 to .2; they are drawn by size and speed. The first round is drawn uniformly, and so
    are the places for which unexplored clients are missing.

    The paper takes the root mean square of the examples' losses, which `losses` may return.

    Args:
      count: the number of clients to select, k; sample a few times as many.
      losses: `(params, cohort, key) -> [C]`, the mean loss of each client, such as `losses_of(work)`.
      num_clients: the number of clients in the population, N.
      speed: a quantile of the offered clients' durations. The utility of a slower client falls with the square of its
        duration.
      pacer: the rounds between two changes of `speed`, or None to keep it. It rises by .05 if the utility of the
        explored clients that were chosen is within 10 % of that in the period before, and falls if it is sixfold.

    Returns:
      A `Selection` for `clocked(selection=...)`.
    """
    _validate.at_least_one(
        "oort", "count", count, "it is the number of clients to select, and the sampler should draw a few times as many"
    )
    _validate.at_least_one("oort", "num_clients", num_clients, "it is the number of clients in the population")
    _validate.within("oort", "speed", speed, 0.0, 1.0, "FedScale uses 0.3")
    if pacer is not None:
        _validate.at_least_one("oort", "pacer", pacer, "it is a number of rounds, or None for a fixed speed")

    def init() -> _Known:
        pace = Addition(_Pacer(jnp.zeros(()), jnp.zeros(()), jnp.zeros(())), jnp.array(True))
        return _Known(jnp.full(num_clients, jnp.nan), jnp.zeros(num_clients, jnp.int32), jnp.int32(0), pace)

    def choose(known: _Known, offer: Offer) -> tuple[jax.Array, Any]:
        ids, t = jnp.minimum(offer.cohort.ids, num_clients - 1), known.round + 1
        tried = offer.there & jnp.isfinite(known.utility[ids])
        utility = jnp.where(tried, known.utility[ids], offer.cohort.size)
        pace = known.pacer.value if pacer is None else _paced(known.pacer.value, t, speed, pacer)
        usual = _quantile(offer.seconds, offer.there, speed + pace.shift)
        slowness = jnp.where(offer.seconds > usual, (usual / offer.seconds) ** 2, 1.0)
        earlier = known.round.astype(float)
        bonus = jnp.sqrt(0.1 * jnp.log(jnp.maximum(earlier, 1)) / jnp.maximum(jnp.abs(known.last[ids]), 1))
        score = jnp.where(tried, (_scaled(utility, offer.there & (utility > 0)) + bonus) * slowness, 0.0)

        keys = jax.random.split(jax.random.fold_in(offer.key, _keys.CLOCK), 3)
        explores = jnp.any((known.last == 0) | (known.last == -known.round))  # until a round has found nobody new
        share = jnp.where(explores, jnp.maximum(0.9 * 0.95**earlier, 0.2), 0.0)
        old = jnp.minimum(jnp.floor((1 - share) * count + 1e-4).astype(jnp.int32), jnp.sum(tried))
        first_left_out = jnp.sort(score, descending=True).at[old].get(mode="fill", fill_value=0)
        chosen = exploited = _drawn(keys[1], score, tried & (score >= 0.7 * first_left_out), old)
        size = offer.cohort.size * slowness
        new = jnp.where(t > 1, count - old, 0)
        chosen |= _drawn(keys[0], size, _highest(size, offer.there & ~tried, 5 * new), new)
        chosen |= _highest(jax.random.uniform(keys[2], score.shape), offer.there & ~chosen, count - jnp.sum(chosen))

        measured = offer.cohort._replace(size=jnp.where(chosen, offer.cohort.size, 0))
        worth = offer.cohort.size * losses(offer.params, measured, offer.key)
        where = jnp.where(chosen, offer.cohort.ids, num_clients)
        last = known.last.at[where].set(jnp.where(known.last[ids] == 0, -t, t), mode="drop")
        pace = pace._replace(latest=pace.latest + jnp.sum(worth, where=exploited) / jnp.maximum(jnp.sum(exploited), 1))
        utilities = known.utility.at[where].set(worth, mode="drop")
        return chosen, _Known(utilities, last, t, Addition(pace, jnp.array(True)))

    return Selection(init, choose)


def _quantile(values: jax.Array, among: jax.Array, share: float | jax.Array) -> jax.Array:
    """The value of some clients [C] that has this share of them below it, rounded down to whole clients."""
    count = jnp.sum(among)
    below = jnp.minimum(jnp.floor(share * count + 1e-4).astype(jnp.int32), count - 1)
    return jnp.sort(jnp.where(among, values, jnp.inf))[below]


def _scaled(utility: jax.Array, among: jax.Array) -> jax.Array:
    """Utilities [C] as shares of their range among some clients; clipped, so that noisy ones do not win by loss."""
    low, high = 0.999 * _quantile(utility, among, 0.0), _quantile(utility, among, 1.0)
    clipped = jnp.minimum(utility, _quantile(utility, among, 0.98))
    return jnp.where(jnp.any(among), jnp.maximum(clipped - low, 0) / jnp.maximum(high - low, 1e-4), 0.0)


def _drawn(key: jax.Array, worth: jax.Array, among: jax.Array, count: Any) -> jax.Array:
    """Draws `count` different clients in proportion to their worth, [C] bool."""
    return _highest(jnp.log(jnp.maximum(worth, 1e-9)) + jax.random.gumbel(key, worth.shape), among, count)


def _highest(values: jax.Array, among: jax.Array, count: Any) -> jax.Array:
    """The `count` clients with the highest values, [C] bool."""
    order = jnp.argsort(jnp.argsort(jnp.where(among, -values, jnp.inf)))
    return among & (order < count)
