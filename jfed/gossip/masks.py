"""Secure aggregation for gossip: masks hide single models, and cancel in the sum over a neighbourhood.

The neighbours j and k of a peer agree on a mask of the size of a model: one adds it to its message, the other subtracts
it. A peer therefore learns only the weighted sum of its neighbours' models. Models are sent weighted, as fixed-point
numbers modulo 2^32, in which all masks are equally likely and sums are exact. Secure aggregation (Bonawitz et al. 2017,
doi:10.1145/3133956.3133982) was applied to neighbourhoods by DecentralizePy (Dhasade et al. 2023, arXiv:2304.08322);
see also CESAR (Biswas et al. 2024, arXiv:2405.07708).

Here masks are drawn from the round's key by Threefry. Peers that do not trust each other would agree on one key for
each pair (Diffie-Hellman), and expand it by a cipher such as ChaCha20.

A peer still sees the weighted sum of its neighbours' models, and how it changes. With the model of one of two
neighbours it can compute the other; in general, a model is revealed if all other peers of the neighbourhood collude.

Notation: n peers, S slots, D parameters of a model, i a receiver, j and k its neighbours.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed._base import _axis, _noise, _origins, _tangents, _validate
from jfed.core import Tree
from jfed.gossip import mix
from jfed.gossip.mix.weights import senders
from jfed.gossip.topology import graph


@_origins.recorded
def masked(mixing: mix.Mixing, *, bound: float) -> mix.Mixing:
    """Secure mixing: each peer learns the weighted sum of its neighbours' models, but no single model.

    Guarantees:
      * All but any one of the messages that a peer receives are uniform and independent, whatever the models.
      * Without losses it equals the plain mixing up to rounding: at most `bound` 2^-30 for each message, and float
        rounding.
      * A peer that misses a message, because a neighbour is absent or the message was lost, cannot remove the masks,
        and keeps its model in that round.
      * On a mesh, `mixing` permutes the same arrays as without masks, in uint32.
      * Derivatives pass straight through the rounding and the masks.

    With S neighbours, each message needs S - 1 masks, so a peer draws S (S - 1) D numbers a round. Do not use it with
    epidemic methods: only some of the possible neighbours send, so messages are always missing.

    `mixing`, `mix.sparse()` or `mix.on_mesh(...)`, carries the messages. `bound` is the largest magnitude of a
    parameter: larger ones are sent as the bound, and a NaN as 0.

    Raises:
      ValueError: with a topology in which a peer has exactly one neighbour, whose model it would see; when traced, if
        models have other dtypes than floats, or by a method that sends compressed changes or reads single messages.

    >>> from jfed import core
    >>> from jfed.gossip import averaging, topology
    >>> algorithm = averaging(topology.ring(4), mixing=masked(mix.sparse(), bound=8.0))
    >>> population = core.Population((), jnp.arange(4), jnp.ones(4, int))
    >>> cohort = core.make_cohort(population, jnp.arange(4), steps=lambda size: size)
    >>> state = algorithm.init(jnp.array(0.0))._replace(params=jnp.array([0.0, 3.0, 6.0, 3.0]))
    >>> print(algorithm.round(state, cohort, jax.random.key(0))[0].params.round(6))
    [2. 3. 4. 3.]
    """
    scale = _scale("masked", bound)

    def mixing_fn(topology: graph.Topology) -> mix.Mixer:
        _check("masked", topology)
        mixer, me = mixing(topology), np.arange(graph.peers(topology))

        def combine(own: Tree, sent: Tree, weights: mix.Weights, key: jax.Array) -> Tree:
            if sent is not own:
                raise ValueError(
                    "masked: this method sends compressed codes or changes (as choco does), but only whole models can "
                    "be masked. Remove masked(...) from mixing=, or use a method that averages models, such as dpsgd."
                )

            def weighted_sum(models: jax.Array) -> jax.Array:
                received = _received(mixer, weights.round, models, key, bound, scale)
                total = sum(received, jnp.zeros(models.shape, jnp.uint32))
                total = lax.bitcast_convert_type(total, jnp.int32).astype(float) / scale
                weight = _weights(topology, weights.round)
                plain = functools.partial(_plain_sum, mixer)
                return _tangents.derived_from(total, plain, models, 1.0 * bound, weight, weights.round)

            neighbours = _axis.joined(weighted_sum, _floats(own), lead=1)
            complete = jnp.all(weights.came | (senders(topology, weights.round) == me[None]), axis=0)
            kept = jnp.asarray(topology.own)[weights.round % graph.period(topology)]

            def one(x, h):
                mixed = mix.column(kept, x) * x.astype(h.dtype) + h
                return jnp.where(mix.column(complete, x), mixed.astype(x.dtype), x)

            return jax.tree.map(one, own, neighbours)

        return mixer._replace(combine=combine, hear=_no_single_messages, nbytes=_nbytes)

    return mixing_fn


def masked_messages(
    topology: graph.Topology, params: Tree, key: jax.Array, *, bound: float, round: int | jax.Array = 0
) -> jax.Array:
    """The masked messages that each peer receives in each slot, if all peers are present.

    The result is [S, n, D] uint32, 0 where there is no sender. Its sum over slots, taken as int32, is the fixed-point
    sum.
    """
    scale = _scale("masked_messages", bound)
    _check("masked_messages", topology)
    models = jnp.concatenate([x.reshape(x.shape[0], -1) for x in jax.tree.leaves(_floats(params))], axis=1)
    return jnp.stack(_received(mix.sparse()(topology), jnp.asarray(round), models, key, bound, scale))


def _check(where: str, topology: graph.Topology) -> None:
    graph.check_rows(where, topology)
    rounds, _, n = topology.source.shape
    counts = np.ones(topology.source.shape, bool) if graph.is_traced(topology) else topology.weight > 0
    for t, i in np.ndindex(rounds, n):
        neighbours = set(topology.source[t, :, i][counts[t, :, i]].tolist()) - {i}
        if len(neighbours) == 1:
            when = f" in round {t}" if rounds > 1 else ""
            raise ValueError(
                f"{where}(topology={topology.name!r}): peer {i} receives from peer {neighbours.pop()} only{when}, and "
                "would see that peer's model despite the masks. Use a graph in which every peer has at least two "
                "neighbours, such as topology.ring."
            )


def _weights(topology: graph.Topology, round: jax.Array) -> jax.Array:
    return jnp.asarray(topology.weight)[round % graph.period(topology)]


def _plain_sum(mixer: mix.Mixer, models: jax.Array, bound: Any, weight: jax.Array, round: jax.Array) -> jax.Array:
    """The sum [n, D] without masks and rounding, which gives the masked one its derivative; `weight` is [S, n]."""
    sent = _within(models, bound)
    terms = (share[:, None] * mixer.receive(sent, slot, round) for slot, share in enumerate(weight))
    return sum(terms, jnp.zeros_like(models))


def _within(models: jax.Array, bound: Any) -> jax.Array:
    return jnp.clip(jnp.nan_to_num(models, posinf=bound, neginf=-bound), -bound, bound)


def _received(
    mixer: mix.Mixer, round: jax.Array, models: jax.Array, key: jax.Array, bound: float, scale: float
) -> list[jax.Array]:
    """Masks and sends models [n, D]; returns the messages of each slot, [n, D] uint32, 0 where there is no sender."""
    source = senders(mixer.topology, round)
    slots, n = source.shape
    weight = _weights(mixer.topology, round)
    me = jnp.arange(n, dtype=jnp.int32)
    receives = source != me[None]
    models = _within(models, bound)

    def of_slot(slot: int) -> jax.Array:
        # A peer without a receiver has zeros, since a mesh may send its row as padding.
        receiver = me.at[jnp.where(receives[slot], source[slot], n)].set(me, mode="drop")
        sends = receiver != me
        share = jnp.where(sends, weight[slot][receiver], 0.0)
        fixed = jnp.round(share[:, None] * models * scale).astype(jnp.int32).astype(jnp.uint32)

        def add(k, message):
            # Both senders name their mask by the two slots of the receiver, which they know.
            other = k + (k >= slot)
            pair = jnp.minimum(slot, other) * slots + jnp.maximum(slot, other)
            words = jax.vmap(lambda i: _mask(key, i, pair, models.shape[1]))(receiver)
            sign = jnp.where(slot < other, jnp.uint32(1), jnp.uint32(2**32 - 1))
            return message + jnp.where(sends & receives[other][receiver], sign, jnp.uint32(0))[:, None] * words

        message = mixer.receive(lax.fori_loop(0, slots - 1, add, _axis.typed_like(fixed, key)), slot, round)
        return jnp.where(receives[slot][:, None], message, jnp.uint32(0))

    return [of_slot(slot) for slot in range(slots)]


def _mask(key: jax.Array, receiver: jax.Array, pair: jax.Array, d: int) -> jax.Array:
    """The mask of a pair, [D] uint32. Threefry gives the same bits under any `vmap`, other generators need not."""
    words = jax.random.wrap_key_data(_noise.words(key), impl="threefry2x32")
    return jax.random.bits(jax.random.fold_in(jax.random.fold_in(words, receiver), pair), (d,), jnp.uint32)


def _scale(where: str, bound: float) -> Any:
    """The factor to fixed-point numbers, a power of two: weighted means stay below 2^30, half of the range."""
    _validate.within(
        where, "bound", bound, 1e-18, 1e18, "give the largest absolute value that a parameter can have, such as 8.0"
    )
    if not _validate.is_concrete(bound):
        fraction, exponent = jnp.frexp(lax.stop_gradient(jnp.asarray(bound, float)))
        return jnp.ldexp(1.0, 30 - exponent + (fraction == 0.5))
    return 2.0 ** (30 - math.ceil(math.log2(bound)))


def _floats(params: Tree) -> Tree:
    """Models in JAX's default float."""
    for x in jax.tree.leaves(params):
        if not jnp.issubdtype(x.dtype, jnp.floating):
            raise ValueError(
                f"masked: the model has an array of {x.dtype}, but only floats can be masked. Convert that array to "
                "floats, or remove it from the params."
            )
    return jax.tree.map(lambda x: x.astype(float), params)


def _no_single_messages(sent: Tree, slot: int, round: jax.Array) -> Tree:
    raise ValueError(
        "masked: this method or aggregation rule reads single messages of neighbours, but masks reveal only their sum. "
        "Remove masked(...) from mixing=, or use a method that only averages."
    )


def _nbytes(sent: Tree) -> int:
    return 4 * sum(x.size for x in jax.tree.leaves(sent))
