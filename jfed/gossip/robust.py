"""Byzantine peers: attacks on gossip, and robust rules that replace the weighted mean.

A rule computes the new model of one peer from the messages it received; an attack replaces the messages of Byzantine
peers before that. `robust` adds both to a mixing, under any method. In ClippedGossip (He, Karimireddy and Jaggi 2022,
arXiv:2202.01545) a peer trusts its own model: each message moves it by no more than a radius.

Byzantine peers train, mix and are counted like all others; only the messages that they send to honest peers are
replaced, and their own models mean nothing. Evaluate the rows of honest peers only, `state.params[honest]`: the
method's average and consensus distance include all peers.

Notation of the paper: i a peer, x_i its model, W_ij the weight of the message from j, tau_i its radius, S slots.

    robust                                          adds a rule and an attack to a mixing
    clipped  clipped_adaptive  from_aggregator      rules
    dissensus  gaussian  sending                    attacks
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import tree
from jfed._base import _origins, _validate
from jfed._training import _keys
from jfed.aggregate import Attack as ClientAttack
from jfed.aggregate._rows import check_groups, traits
from jfed.aggregate._rule import with_statistics
from jfed.core import Tree
from jfed.gossip import mix
from jfed.gossip.topology import graph


class Received(NamedTuple):
    """The model of ONE peer and the messages that it received in a round."""

    own: Tree  # leaves [...], its own model, x_i
    own_weight: jax.Array  # [] float32, W_ii
    heard: Tree  # leaves [S, ...], the message received in each slot; any values if none arrived
    weight: jax.Array  # [S] float32, W_ij; 0 if none arrived
    came: jax.Array  # [S] bool, whether a message arrived


Rule = Callable[[Received, jax.Array], Tree]
"""`(received, key) -> x_i`: the new model of ONE peer."""

Attack = Callable[[Received, jax.Array, jax.Array], Tree]
"""`(received, byzantine [S] bool, key) -> heard`: the messages of ONE peer, those of Byzantine senders replaced."""


@_origins.recorded
def robust(
    mixing: mix.Mixing, rule: Rule, *, byzantine: Sequence[int] = (), attack: Attack | None = None
) -> mix.Mixing:
    """Robust mixing: each peer combines its messages by a rule instead of the weighted mean, and some may attack.

    Guarantees:
      * Messages of honest peers arrive unchanged, and so do those between Byzantine peers.
      * Messages that did not arrive are left out; the weight of a peer's own model follows from the method's `lost`.
      * On a mesh, `mixing` permutes the same arrays as without a rule.

    All messages of a round are in memory at once: S times the models of all peers.

    Args:
      mixing: carries the messages, such as `mix.sparse()` or `mix.on_mesh(...)`.
      rule: the robust aggregation rule, which is `clipped(radius)`, `clipped_adaptive(...)`,
        `from_aggregator(aggregator)` or your own.
      byzantine: the ids of the Byzantine peers.
      attack: computes their messages; give it together with `byzantine`.

    Returns:
      A mixing that a gossip method takes in place of `mixing`.

    Raises:
      ValueError: when traced, by a method that mixes changes instead of models, as `choco` does, or reads single
        messages, as `relay` does.

    >>> from jfed import core
    >>> from jfed.gossip import averaging, robust, topology
    >>> mixing = robust.robust(mix.sparse(), robust.clipped(1.0), byzantine=[0], attack=robust.dissensus(9.0))
    >>> algorithm = averaging(topology.complete(4), mixing=mixing)
    >>> population = core.Population((), jnp.arange(4), jnp.ones(4, int))
    >>> cohort = core.make_cohort(population, jnp.arange(4), steps=lambda size: size)
    >>> state = algorithm.init(jnp.array(0.0))._replace(params=jnp.array([0.0, 2.0, 3.0, 4.0]))
    >>> print(algorithm.round(state, cohort, jax.random.key(0))[0].params[1:])
    [2.25 3.   3.75]
    """
    if strange := [i for i in byzantine if not _validate.is_whole(i)]:
        raise ValueError(
            f"robust(byzantine={strange}): ids are whole numbers of at least 0, and the values shown are not. List the "
            "Byzantine peers by their numbers, such as byzantine=[0, 3]."
        )
    ids = [int(i) for i in byzantine]
    if len(set(ids)) < len(ids):
        raise ValueError(f"robust(byzantine={byzantine!r}): a peer is named twice. List each Byzantine peer only once.")
    if bool(ids) != (attack is not None):
        raise ValueError(
            f"robust(byzantine={byzantine!r}, attack={attack!r}): Byzantine peers need an attack, and an attack needs "
            "Byzantine peers. Either give both byzantine= and attack=, or give neither."
        )

    def mixing_fn(topology: graph.Topology) -> mix.Mixer:
        n = graph.peers(topology)
        graph.check_rows("robust", topology)
        if ids and max(ids) >= n:
            raise ValueError(
                f"robust(byzantine={byzantine!r}): the topology has only the peers 0 to {n - 1}. List only ids in that "
                "range."
            )
        mixer = mixing(topology)
        is_byzantine = np.isin(np.arange(n), ids)
        replaced = is_byzantine[topology.source] & ~is_byzantine  # [P, S, n], messages that the attack replaces

        def combine(own: Tree, sent: Tree, weights: mix.Weights, key: jax.Array) -> Tree:
            if sent is not own:
                raise ValueError(
                    "robust: this method mixes changes of models (as choco does), but robust aggregation rules need "
                    "whole models. Remove robust(...) from mixing=, or use a method that averages models, such as "
                    "dpsgd."
                )
            slots = topology.source.shape[1]
            if not slots:
                return own
            messages = [mixer.receive(sent, s, weights.round) for s in range(slots)]
            stacked = jax.tree.map(lambda *x: jnp.stack(x, axis=1), *messages)
            received = Received(own, weights.own, stacked, weights.heard.T, weights.came.T)
            attack_keys, rule_keys = (_keys.of_each(lambda own: own, k, jnp.arange(n)) for k in jax.random.split(key))
            if attack is not None:
                now = jnp.asarray(replaced)[weights.round % graph.period(topology)].T & received.came
                received = received._replace(heard=jax.vmap(attack)(received, now, attack_keys))
            return optax.tree.cast_like(jax.vmap(rule)(received, rule_keys), own)

        return mixer._replace(combine=combine, hear=_no_single_messages)

    return mixing_fn


def _no_single_messages(sent: Tree, slot: int, round: jax.Array) -> Tree:
    raise ValueError(
        "robust: this method reads its neighbours' messages one by one (as relay does), which bypasses the robust "
        "aggregation rule. Remove robust(...) from mixing=, or use a method that averages models, such as dpsgd."
    )


@_origins.recorded
def clipped(radius: float) -> Rule:
    """ClippedGossip with a fixed radius: `x_i + sum_j W_ij (x_j - x_i) min(1, tau / |x_j - x_i|)`.

    The norm is over the whole model, and `radius` is tau. A message that is not finite counts as no difference.
    Running statistics stay out of the norm, and become the median of the peer's own and those that it received.

    Guarantees:
      * A peer's weights move by no more than the radius times the total weight of its messages, whatever they contain.
      * For them an infinite radius is plain gossip, and with a radius of 0 peers do not communicate.
    """
    _validate.within(
        "clipped",
        "radius",
        radius,
        0,
        np.inf,
        "a good start is the typical distance between the models of honest peers",
    )
    return _clipping(lambda received, distance, sound: radius)


@_origins.recorded
def clipped_adaptive(byzantine_weight: float) -> Rule:
    """ClippedGossip whose radius follows the distances of the nearest messages.

        tau_i^2 = 1 / delta_max sum_{j in S_i} W_ij |x_j - x_i|^2

    S_i are the peer itself and the nearest messages, as many as have weights that add up to at most 1 - delta_max; if
    that excludes even the nearest, the radius is 0. If the weight of Byzantine peers is at most delta_max, then one
    that is farther away than all honest peers has no influence on the radius.

    `byzantine_weight` is delta_max, in (0, 1]: the largest total weight of Byzantine messages at any peer.
    """
    tiny = float(np.finfo(np.float32).tiny)
    cure = "give the largest total mixing weight that any peer gives to its Byzantine neighbours"
    _validate.within("clipped_adaptive", "byzantine_weight", byzantine_weight, tiny, 1, cure)

    def radius(received: Received, distance: jax.Array, sound: jax.Array) -> jax.Array:
        order = jnp.argsort(jnp.where(sound, distance, jnp.inf))
        weight, distance, sound = received.weight[order], distance[order], sound[order]
        trusted = sound & (received.own_weight + jnp.cumsum(weight) <= 1 - byzantine_weight + graph.TOLERANCE)
        # Scaled by the largest distance, so that squares do not overflow.
        unit = jnp.max(jnp.where(trusted, distance, 0.0))
        parts = jnp.where(trusted, weight * jnp.square(tree.ratio(distance, unit)), 0.0)
        return unit * jnp.sqrt(jnp.sum(parts) / byzantine_weight)

    return _clipping(radius)


@_origins.recorded
def from_aggregator(aggregator: optax.GradientTransformation) -> Rule:
    """Any aggregator of `jfed.aggregate`, such as `median()`, over a peer's own model and the messages it received.

    Weights are those of the mixing; rules that weigh all clients equally count the peer itself once. A message that is
    not finite is left out, and so is the peer's own model if its weight is 0. The aggregator must have no state.

    Rules for updates, which are norm clipping, RLR, FLAME, FLTrust and `foolsgold(history=False)`, take the peer's own
    model as the global one and the differences to it as the updates; its own update is zero. Inside `optax.chain` or a
    transform of your own they are not recognised, and get models.
    """
    aggregator = optax.with_extra_args_support(aggregator)
    if jax.tree.leaves(aggregator.init(jnp.zeros(()))):
        raise ValueError(
            "from_aggregator(aggregator): it has state between rounds, which an aggregation rule for gossip cannot "
            "keep. Use a stateless aggregator such as median() or foolsgold(history=False), or use the rule "
            "clipped(radius) for centred clipping."
        )

    def rule(received: Received, key: jax.Array) -> Tree:
        stack, weights = _with_own(received)
        of_updates = traits(aggregator).of_updates
        if of_updates:
            stack = jax.tree.map(lambda x, rows: x[None] - rows, *tree.wide((received.own, stack)))
        state = aggregator.init(received.own)
        check_groups("from_aggregator", aggregator, stack, state)
        update, _ = aggregator.update(stack, state, received.own, weights=weights, key=key)
        if of_updates:
            update = optax.tree.sub(tree.wide(received.own), update)
        return tree.select(jnp.any(weights > 0), update, received.own)

    return rule


def _with_own(received: Received) -> tuple[Tree, jax.Array]:
    """A stack of the peer's own model and the messages, and its weights: 0 for those that are not finite or absent."""
    sound = received.came & jax.vmap(tree.all_finite)(received.heard)
    stack = jax.tree.map(lambda x, h: jnp.concatenate([x[None], h]), received.own, only(sound, received.heard))
    return stack, jnp.concatenate([received.own_weight[None], jnp.where(sound, received.weight, 0.0)])


def _clipping(radius: Callable) -> Rule:
    """The rule whose radius is `radius(received, distance [S], sound [S])`."""

    def rule(received: Received, key: jax.Array) -> Tree:
        del key
        own, heard = tree.wide(tree.trained((received.own, received.heard)))
        difference = jax.tree.map(lambda x, h: h - x[None], own, heard)
        squares = [jnp.sum(jnp.square(x), axis=tuple(range(1, x.ndim))) for x in jax.tree.leaves(difference)]
        distance = jnp.sqrt(sum(squares))
        sound = received.came & jnp.isfinite(distance)
        tau = radius(received, distance, sound)
        part = jnp.where(distance > tau, tree.ratio(tau, distance), 1.0)
        factor = jnp.where(sound, received.weight * part, 0.0)

        def one(x: jax.Array, d: jax.Array) -> jax.Array:
            return x + jnp.sum(mix.column(factor, d) * d, axis=0)

        moved = jax.tree.map(one, own, only(sound, difference))
        if not tree.has_running(received.own):
            return tree.merged(moved, received.own)
        stack, weights = _with_own(received)
        return with_statistics(moved, stack, weights.at[0].set(1.0))

    return rule


@_origins.recorded
def dissensus(epsilon: float) -> Attack:
    """Dissensus attack: drives peers away from honest neighbours (He, Karimireddy and Jaggi 2022, arXiv:2202.01545).

    Each Byzantine peer sends `x_i - epsilon sum_k W_ik (x_k - x_i) / sum_j W_ij`, k the honest neighbours of i and j
    the Byzantine ones. Under plain gossip, epsilon 1 stops every peer with a Byzantine neighbour, and above 1 peers
    move apart.

    The authors' experiments take an epsilon of 1.5.
    """
    _validate.positive("dissensus", "epsilon", epsilon, "for example, 1.5 is strong enough to push honest peers apart")

    def attack(received: Received, byzantine: jax.Array, key: jax.Array) -> Tree:
        del key
        honest = jnp.where(byzantine, 0.0, received.weight)
        scale = tree.ratio(epsilon, jnp.sum(jnp.where(byzantine, received.weight, 0.0)))

        def one(x: jax.Array, h: jax.Array) -> jax.Array:
            pull = jnp.tensordot(honest, h - x[None], axes=1, precision=jax.lax.Precision.HIGHEST)
            return (x - scale * pull)[None].astype(h.dtype)

        heard = only(received.weight > 0, received.heard)
        return tree.select(byzantine, jax.tree.map(one, received.own, heard), received.heard)

    return attack


@_origins.recorded
def gaussian(scale: float) -> Attack:
    """Gaussian attack: Byzantine peers add noise to their models, drawn anew for each receiver and number.

    `scale` is its standard deviation.
    """
    _validate.positive(
        "gaussian",
        "scale",
        scale,
        "give the standard deviation of the noise, such as several times the size of a typical parameter",
    )

    def attack(received: Received, byzantine: jax.Array, key: jax.Array) -> Tree:
        keys = optax.tree.split_key_like(key, received.heard)
        noise = jax.tree.map(lambda x, k: scale * jax.random.normal(k, x.shape, x.dtype), received.heard, keys)
        return tree.select(byzantine, optax.apply_updates(received.heard, noise), received.heard)

    return attack


@_origins.recorded
def sending(attack: ClientAttack) -> Attack:
    """Any attack of `jfed.aggregate`, such as `sign_flip()`, `alie(z)` or `ipm(epsilon)`, on each peer separately.

    The attack knows the peer's own model and the honest messages that it receives, with equal weights; ids are 0 for
    the peer, and 1 plus the slot for messages.
    """

    def attack_fn(received: Received, byzantine: jax.Array, key: jax.Array) -> Tree:
        arrived = only(received.came, received.heard)
        stack = jax.tree.map(lambda x, h: jnp.concatenate([x[None], h]), received.own, arrived)
        malicious = jnp.concatenate([jnp.zeros(1, bool), byzantine])
        honest = jnp.concatenate([jnp.ones(1, bool), received.came & ~byzantine])
        stack = attack(stack, malicious, honest, jnp.arange(malicious.shape[0], dtype=jnp.int32), key)
        return tree.select(byzantine, jax.tree.map(lambda x: x[1:], stack), received.heard)

    return attack_fn


def only(flags: jax.Array, messages: Tree) -> Tree:
    """Messages [S, ...], zeros where `flags` [S] is False."""
    return tree.select(flags, messages, tree.zeros(messages))
