"""Samplers that add lost messages, failed links, and peers that join or leave, to another sampler.

The conditions of a round are data of its cohort: `weight` 0 is an absent peer, `steps` are the local steps that a
straggler completes, and `state`, an array [C, n] of bool, tells which messages arrive at each peer. Stragglers and
absence come from `jfed.availability`.

>>> from jfed import core, sampling
>>> lossy = jax.jit(lost_messages(sampling.full(steps=lambda size: size), 0.1))
>>> cohort = lossy(core.Population((), jnp.arange(100), jnp.ones(100, int)), jax.random.key(0), 0)
>>> cohort.state.shape, bool(0.88 < cohort.state.mean() < 0.92)
((100, 100), True)

Notation: n peers, C slots of a cohort, T rounds.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _noise, _origins, _validate
from jfed.availability.stragglers import only
from jfed.core import Cohort, Population, Sampler


@_origins.recorded
def lost_messages(sampler: Sampler, rate: float) -> Sampler:
    """Each message is lost with probability `rate`, independently; the sender does not know."""
    _validate.within("lost_messages", "rate", rate, 0, 1, "for example, use 0.01 to lose 1 % of the messages")

    def arrives(key, t, receiver, sender, n):
        return _at(key, receiver * n + sender) >= rate

    return _arriving(sampler, arrives)


@_origins.recorded
def failed_links(sampler: Sampler, rate: float, *, rounds: int = 1, seed: int = 0) -> Sampler:
    """Each link fails with probability `rate`, in both directions, for `rounds` rounds in a row.

    The mixing matrix of an undirected graph then stays symmetric, since a peer uses its own model instead of each one
    that it does not receive.

    A link stays up or down for `rounds` rounds before it is drawn again. If that is above 1, `seed` selects the links
    that fail, and the run's key has no influence on them.
    """
    _validate.within(
        "failed_links", "rate", rate, 0, 1, "for example, use 0.1 to let 10 % of the links between peers fail"
    )
    _validate.at_least_one("failed_links", "rounds", rounds, "use 1 to choose the failed links again in every round")

    def arrives(key, t, receiver, sender, n):
        # The key changes every round, so a failure that lasts longer must be drawn from another key.
        key = key if rounds == 1 else jax.random.fold_in(jax.random.key(seed), t // rounds)
        return _at(key, jnp.minimum(receiver, sender) * n + jnp.maximum(receiver, sender)) >= rate

    return _arriving(sampler, arrives)


@_origins.recorded
def joining(sampler: Sampler, *, first: Any = 0, last: Any = None) -> Sampler:
    """Peers take part from a first to a last round, both included: they join late, or leave for good.

    A peer that joins late has the common initial model, and approaches the others' by mixing.

    `first` and `last` are numbers, or arrays [n] with one for each peer; without `last`, peers stay.
    """
    for name, value in (("first", first), ("last", 0 if last is None else last)):
        if not np.issubdtype(np.asarray(value).dtype, np.integer):
            raise ValueError(
                f"joining({name}={_validate.shown(value)}): {name} is a round number, and rounds are whole numbers. "
                "Give one integer, or an integer array with one round per peer."
            )

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        cohort = sampler(population, key, t)
        n = population.size.shape[0]

        def of(name, value):
            value = jnp.asarray(value)
            if value.shape not in ((), (n,)):
                raise ValueError(
                    f"joining({name} of shape {value.shape}): there are {n} peers, so this shape does not fit. Give "
                    f"one round for all peers, or an array of {n} rounds."
                )
            return jnp.take(value, cohort.ids, mode="clip") if value.ndim else value

        present = t >= of("first", first)
        return only(cohort, present if last is None else present & (t <= of("last", last)))

    return sample


@_origins.recorded
def recorded(sampler: Sampler, hears: Any) -> Sampler:
    """Replays a record of which messages arrived, over and over.

    `hears`, [T, n, n] bool, tells at [t, i, j] whether the message from j arrives at i in round t.
    """
    hears = np.asarray(hears)
    if hears.ndim != 3 or hears.shape[1] != hears.shape[2] or hears.dtype != bool or not hears.size:
        raise ValueError(
            f"recorded(hears of {hears.dtype}{list(hears.shape)}): hears must record which messages arrived in each "
            "round. Give a non-empty boolean array of shape [rounds, peers, peers]."
        )

    def of(key, t, receiver, sender, n):
        if n != hears.shape[1]:
            raise ValueError(
                f"recorded(hears of {hears.shape[1]} peers): the population has {n} peers, so the record does not fit. "
                f"Give hears the shape [rounds, {n}, {n}]."
            )
        return jnp.asarray(hears)[t % hears.shape[0], receiver, sender]

    return _arriving(sampler, of)


def _arriving(sampler: Sampler, arrives: Callable) -> Sampler:
    """Adds messages that arrive only where `arrives(key, t, receiver, sender, n)` is True."""

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        sampler_key, own_key = jax.random.split(key)
        cohort = sampler(population, sampler_key, t)
        n = population.size.shape[0]
        receiver, sender = jnp.minimum(cohort.ids, n - 1)[:, None], jnp.arange(n, dtype=jnp.int32)[None]
        receiver, sender = jnp.broadcast_arrays(receiver, sender)
        here = arrives(own_key, jnp.asarray(t), receiver, sender, n)
        return cohort._replace(state=here & cohort.state if jax.tree.leaves(cohort.state) else here)

    return sample


def _at(key: jax.Array, index: jax.Array) -> jax.Array:
    """Uniform numbers in [0, 1), one for each number in `index`, which depend only on that and the key."""
    words = _noise.words(key)
    mixed = _noise.scramble(_noise.scramble(index.astype(jnp.uint32) ^ words[0]) + words[1])
    return (mixed >> 8).astype(jnp.float32) * jnp.float32(2**-24)
