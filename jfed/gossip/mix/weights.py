"""Weights of the messages of a round, rules for missing ones, lost or not sent by an absent peer, and the type `Mixer`.

Notation: n peers, S slots.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed import compress
from jfed._jax import programs
from jfed.core import Tree
from jfed.gossip.topology.graph import TOLERANCE, Topology, peers, period
from jfed.tree import nbytes, total


class Weights(NamedTuple):
    """The weights of a round."""

    own: jax.Array  # [n] float32, the weight of a peer's own model
    heard: jax.Array  # [S, n] float32, the weight of the message received in each slot; 0 if none arrived
    came: jax.Array  # [S, n] bool, whether a message arrived
    sent: jax.Array  # [S, n] bool, whether a message was sent, which may be lost
    round: jax.Array  # [] int32
    total: jax.Array  # [n] float32, the sum of own and received weights; 1 unless the graph is directed


class Coming(NamedTuple):
    """Which messages of a round arrived."""

    source: jax.Array  # [S, n] int32, the sender of each peer's message in a slot; the peer itself if there is none
    came: jax.Array  # [S, n] bool, whether the message arrived; True if there is no sender
    linked: jax.Array  # [S, n] bool, whether both ends are present; if so, a missing message was lost


Lost = Callable[[jax.Array, jax.Array, Coming], tuple[jax.Array, jax.Array]]
"""`(own [n], heard [S, n], coming) -> (own, heard)`: changes the weights of a round for missing messages."""


def own_instead(own: jax.Array, heard: jax.Array, coming: Coming) -> tuple[jax.Array, jax.Array]:
    """Missing messages: the receiver uses its own model instead, so that rows still add up to 1."""
    return own + jnp.sum(jnp.where(coming.came, 0.0, heard), 0), jnp.where(coming.came, heard, 0.0)


def renormalised(own: jax.Array, heard: jax.Array, coming: Coming) -> tuple[jax.Array, jax.Array]:
    """Missing messages: the weights of those that arrived are scaled up to the same sum.

    A peer that gives its own model no weight, and receives none, keeps its model.
    """
    left = jnp.where(coming.came, heard, 0.0)
    whole, rest = own + jnp.sum(heard, 0), own + jnp.sum(left, 0)
    scale = whole / jnp.where(rest > 0, rest, 1.0)
    return jnp.where(rest > 0, own * scale, whole), left * scale[None]


def nothing_instead(own: jax.Array, heard: jax.Array, coming: Coming) -> tuple[jax.Array, jax.Array]:
    """Lost messages count as zeros, as if unnoticed; for an absent sender the receiver uses its own model."""
    own, heard = own_instead(own, heard, coming._replace(came=coming.linked))
    return own, jnp.where(coming.came, heard, 0.0)


def nothing(own: jax.Array, heard: jax.Array, coming: Coming) -> tuple[jax.Array, jax.Array]:
    """Missing messages count as zeros, whether lost or not sent: for methods that send changes of models."""
    return own, jnp.where(coming.came, heard, 0.0)


def mass_returned(own: jax.Array, heard: jax.Array, coming: Coming) -> tuple[jax.Array, jax.Array]:
    """Lost messages take their share with them; a peer keeps the share of an absent receiver: for weights by column."""
    kept = jnp.zeros_like(own).at[coming.source].add(jnp.where(coming.linked, 0.0, heard))
    return own + kept, jnp.where(coming.came, heard, 0.0)


def mass_replaced(own: jax.Array, heard: jax.Array, coming: Coming) -> tuple[jax.Array, jax.Array]:
    """Lost messages are replaced by the receiver's own values; else as `mass_returned`, for weights by column."""
    kept, left = mass_returned(own, heard, coming)
    return kept + jnp.sum(jnp.where(coming.linked & ~coming.came, heard, 0.0), 0), left


def senders(topology: Topology, round: jax.Array | int) -> jax.Array:
    """`Topology.source` of a round that may be traced, [S, n]."""
    if period(topology) == 1:
        return jnp.asarray(topology.source[0])
    return jnp.asarray(topology.source)[round % period(topology)]


def weights_of(
    topology: Topology,
    round: jax.Array,
    *,
    present: jax.Array,
    arrives: jax.Array | None = None,
    links: jax.Array | None = None,
    lost: Lost,
) -> Weights:
    """The weights of a round in which some peers may be absent and some messages lost.

    Args:
      topology: the graph and its mixing matrix.
      round: [] int32.
      present: [n] bool; an absent peer neither sends nor receives, and keeps its model.
      arrives: [n, n] bool; `arrives[i, j]` tells whether the message from j arrives at i. By default all messages
        arrive.
      links: [n, n] bool; `links[i, j]` tells whether j sends to i in this round. By default all links of the topology
        do.
      lost: changes the weights for messages that did not arrive.
    """
    n, t = peers(topology), round % period(topology)
    for name, flags in (("arrives", arrives), ("links", links)):
        if flags is not None and flags.shape != (n, n):
            raise ValueError(
                f"weights_of({name} of shape {flags.shape}): {name} needs one entry for each pair of the {n} peers. "
                f"Give an array of shape [{n}, {n}]."
            )
    own = jnp.asarray(topology.own, float)[t]
    heard = jnp.asarray(topology.weight, float)[t]
    source = senders(topology, round)
    me = jnp.arange(n)[None]
    no_sender = source == me
    linked = present[None] & jnp.asarray(present)[source]
    linked = no_sender | (linked if links is None else linked & jnp.asarray(links)[me, source])
    came = linked if arrives is None else linked & (no_sender | jnp.asarray(arrives)[me, source])
    own, heard = lost(own, heard, Coming(source, came, linked))
    own = jnp.where(present, own, 1.0)
    return Weights(own, heard, came & ~no_sender, linked & ~no_sender, round, _total(own, heard))


def only_of(topology: Topology, weights: Weights, speaks: jax.Array) -> Weights:
    """The weights if only messages from the peers `speaks` [n] count; the others are not replaced."""
    heard = jnp.where(jnp.asarray(speaks)[senders(topology, weights.round)], weights.heard, 0.0)
    return weights._replace(heard=heard, total=_total(weights.own, heard))


def received_by_all(topology: Topology, weights: Weights) -> jax.Array:
    """Which peers' messages reached all their receivers, [n] bool."""
    source = senders(topology, weights.round)
    missed = ~weights.came & (source != jnp.arange(peers(topology))[None])
    return ~jnp.zeros(peers(topology), bool).at[source].max(missed)


def _total(own: jax.Array, heard: jax.Array) -> jax.Array:
    return programs.with_derivative_of_identity(_rounded_to_one, own + jnp.sum(heard, 0))


def _rounded_to_one(whole: jax.Array) -> jax.Array:
    return jnp.where(jnp.abs(whole - 1) < TOLERANCE, 1.0, whole)


def _unchanged(tree: Tree) -> Tree:
    return tree


def average(tree: Tree) -> Tree:
    """The mean over peers of leaves [n, ...], in their dtypes."""
    return jax.tree.map(lambda x, s: (s / x.shape[0]).astype(x.dtype), tree, total(tree))


class Mixer(NamedTuple):
    """Functions that mix the models of peers over one topology.

    Attributes:
      topology: the graph that they mix over.
      combine: (own, sent, weights, key) -> own_i own + sum_s heard_si decode(sent_j), leaves [n, ...].
      hear: (tree, slot, round) -> the rows that peers receive in a slot, own rows if none; also `receive`.
      place: tree -> the same; leaves [n, ...] on the devices of their peers, others on all.
      alike: small tree -> the same, replicated on all devices, in a program.
      apart: leaves [n, ...] -> the same, rows on the devices of their peers, in a program.
      nbytes: messages of all peers, leaves [n, ...] -> their bytes when sent.
      average: leaves [n, ...] -> their mean, leaves [...].
    """

    topology: Topology
    combine: Callable
    hear: Callable
    place: Callable = _unchanged
    alike: Callable = _unchanged
    apart: Callable = _unchanged
    nbytes: Callable = nbytes
    average: Callable = average

    @property
    def receive(self) -> Callable:
        """`(tree, slot, round) -> messages`: the rows that peers receive in a slot, leaves [n, ...]."""
        return self.hear


Mixing = Callable[[Topology], Mixer]
"""`topology -> Mixer`: a way to mix that fits any topology."""


def decoded(sent: Tree) -> Tree:
    """Decodes the messages of all peers, leaves [n, ...]; arrays that are not compressed stay."""
    return jax.vmap(compress.decode)(sent) if compress.nodes(sent) else sent


def column(weights: jax.Array, x: jax.Array) -> jax.Array:
    """Weights [n] reshaped to [n, 1, ...], to multiply x [n, ...]."""
    return weights.reshape(weights.shape + (1,) * (jnp.ndim(x) - 1))
