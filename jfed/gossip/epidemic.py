"""Epidemic learning: each peer sends its model to a few random peers a round (de Vos et al. 2023, arXiv:2310.01972).

The receivers are drawn inside the compiled program. Each peer averages its own model and those it received, with equal
weights.

Notation: n peers, s receivers of each peer's model.
"""

import math

import jax
import jax.numpy as jnp

from jfed import declare
from jfed._base import _validate
from jfed.core import Algorithm, ClientWork
from jfed.gossip import mix
from jfed.gossip.decentralised import adapt_then_mix, with_options
from jfed.gossip.topology.kinds import complete

_USUAL = {
    "peers": declare.Derived(lambda num_clients: num_clients, "all clients"),
    "fanout": declare.Derived(lambda num_clients: math.ceil(math.log2(num_clients)), "log2 of the peers"),
}


@declare.method(
    "Epidemic learning",
    paper="de Vos et al. 2023, arXiv:2310.01972",
    usual=_USUAL,
    clients="all",
    tested="peers",
    global_model=False,
)
def epidemic(work: ClientWork | None, peers: int, *, fanout: int, **options) -> Algorithm:
    """EL-Local (Algorithm 3): each peer draws `fanout` receivers by itself, so the number of models received varies.

    `peers` is n, and `fanout` s, at least 1 and below n; the paper takes about log2 n. With `work=None` peers average
    without training. `options` are those of `decentralised` except `lost`. With `mix.on_mesh` a device permutes with
    all others, since any may be drawn.
    """

    def draw(key: jax.Array) -> jax.Array:
        # The receivers of each peer: the `fanout` lowest of n - 1 draws.
        scores = jnp.where(jnp.eye(peers, dtype=bool), jnp.inf, jax.random.uniform(key, (peers, peers)))
        _, receivers = jax.lax.top_k(-scores, fanout)
        return jnp.zeros((peers, peers), bool).at[receivers, jnp.arange(peers)[:, None]].set(True)

    return _epidemic("epidemic", work, peers, fanout, draw, options)


@declare.method(
    "Epidemic learning (oracle)",
    paper="de Vos et al. 2023, arXiv:2310.01972",
    usual=_USUAL,
    clients="all",
    tested="peers",
    global_model=False,
)
def epidemic_oracle(work: ClientWork | None, peers: int, *, fanout: int, **options) -> Algorithm:
    """EL-Oracle (Algorithm 2): a random graph in which each peer sends to, and receives from, exactly `fanout` others.

    The graph consists of shifts: peers are shuffled, and each sends to those at `fanout` random distances from it. All
    sets of `fanout` senders are equally likely, as in the paper, where links go both ways.

    The arguments are those of `epidemic`.
    """

    def draw(key: jax.Array) -> jax.Array:
        order_key, distance_key = jax.random.split(key)
        order = jax.random.permutation(order_key, peers)
        distances = 1 + jax.random.permutation(distance_key, peers - 1)[:fanout]
        place = jnp.arange(peers)
        receiver = order[(place[:, None] + distances[None]) % peers]
        return jnp.zeros((peers, peers), bool).at[receiver, order[:, None]].set(True)

    return _epidemic("epidemic_oracle", work, peers, fanout, draw, options)


def _epidemic(where, work, peers, fanout, links, options) -> Algorithm:
    _validate.at_least_one(where, "peers", peers, "give the number of peers, such as 16")
    _validate.at_least_one(where, "fanout", fanout, "the paper uses about log2 of the number of peers")
    if fanout >= peers:
        raise ValueError(
            f"{where}(peers={peers}, fanout={fanout}): fanout must be below peers, since each peer sends to that many "
            "other peers. Lower fanout, or use more peers."
        )
    return with_options(where, work, complete(peers), options, step=adapt_then_mix, lost=mix.renormalised, links=links)
