"""CHOCO: gossip with compressed messages that keeps the mean of the models (Koloskova et al. 2019, arXiv:1902.00340).

Every peer keeps a public copy x^ of its model, which its neighbours also know. It sends the compressed difference
between the two, which all receivers add to their copy. Models then move towards the neighbours' public copies:

    q_i  = Q(x_i - x^_i);   x^_i <- x^_i + q_i;   x_i <- x_i + gamma sum_j w_ij (x^_j - x^_i)

As the models settle, the differences shrink, whatever Q leaves out. A peer need not store the copies of all neighbours:
it keeps `d_i = sum_j w_ij (x^_j - x^_i)` and receives the changes.

Notation of the paper: Q compressor of quality omega, x^ public copy, gamma step size, delta spectral gap,
beta = |I - W|.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import compress, declare, tree
from jfed._base import _validate
from jfed._training import _keys, _optimizer
from jfed.compress import _rounding
from jfed.compress.drawn import sender_for
from jfed.compress.words import link_of
from jfed.core import Algorithm, ClientWork
from jfed.gossip import mix
from jfed.gossip.decentralised import minus, plus, with_options
from jfed.gossip.topology import graph, measures


@declare.method(
    "CHOCO-SGD",
    paper="Koloskova et al. 2019, arXiv:1902.00340",
    # As in the authors' example for ResNet-20 on a ring (epfml/ChocoSGD, dl_code).
    usual={"compressor": declare.Derived(lambda: compress.scaled_sign(), "scaled signs"), "step_size": 0.5},
    clients="all",
    tested="peers",
    global_model=False,
)
def choco(
    work: ClientWork,
    topology: graph.Topology,
    *,
    compressor: optax.GradientTransformation | str,
    step_size: float,
    overlap: bool = False,
    **options,
) -> Algorithm:
    """CHOCO-SGD (Algorithm 2): peers descend their gradients, then average by compressed differences.

    All peers start from the same model, which is also the first public copy. Public copies must be the same wherever
    they are stored, or models drift for ever. A message that misses a receiver, because it was lost or a peer is
    absent, is therefore ignored by all receivers, and its sender's public copy stays as it was. (Peers confirm what
    they received before they use it.)

    The topology is static and undirected. `compressor` is any of `jfed.compress` without error feedback, which this
    method has itself; it receives the peer's own `key` and `round`, and may have state. `work` is as in `dpsgd`, and
    options are those of `decentralised`.

    `step_size` is gamma, in (0, 1]; the more the compressor leaves out, the smaller it must be. `choco_step_size` gives
    a safe value, many thousand times smaller than a tuned one.

    With `overlap=True` a peer first averages with the public copies of the round before, and then compresses, so that
    a message can travel while the next gradient is computed. The authors' code (epfml/ChocoSGD) has this order; for
    deep networks it also starts the public copies from zero.
    """
    _validate.flags("choco", overlap=overlap)
    return _choco("choco", work, topology, compressor, step_size, options, overlap=overlap)


def choco_gossip(
    topology: graph.Topology, *, compressor: optax.GradientTransformation | str, step_size: float, **options
) -> Algorithm:
    """CHOCO-Gossip (Algorithm 1): averaging without training, by compressed differences.

    The arguments are those of `choco`, without `work`, `overlap`, `optimizer` and `client_map`.
    """
    return _choco("choco_gossip", None, topology, compressor, step_size, options)


def choco_step_size(topology: graph.Topology, *, quality: float) -> float:
    """The step size for which CHOCO provably converges (Theorem 2): linearly, at a rate of `delta^2 omega / 82`.

    The topology is static and undirected. `quality` is omega, in (0, 1]: the compressor leaves out at most a fraction
    1 - omega of the squared norm. It is k / d for `top_k` and `random_k`.

    >>> from jfed.gossip.topology import complete
    >>> round(choco_step_size(complete(4), quality=1.0), 4)
    0.0667
    """
    _validate.within(
        "choco_step_size",
        "quality",
        quality,
        np.finfo(np.float32).tiny,
        1,
        "give the compressor's contraction factor, which for top_k is the fraction that it keeps",
    )
    graph.check_static("choco_step_size", topology)
    graph.check_symmetric("choco_step_size", topology)
    delta, omega = measures.spectral_gap(topology), quality
    beta = 1 - measures.smallest_eigenvalue(topology)  # |I - W|, since no eigenvalue is above 1
    return delta**2 * omega / (16 * delta + delta**2 + 4 * beta**2 + 2 * delta * beta**2 - 8 * delta * omega)


def _choco(where, work, topology, compressor, step_size, options, *, overlap=False) -> Algorithm:
    graph.check_static(where, topology)
    graph.check_rows(where, topology)
    graph.check_symmetric(where, topology)
    _validate.positive(
        where,
        "step_size",
        step_size,
        "gossip.choco_step_size(topology, quality=...) computes a step size that is sure to converge",
    )
    _validate.within(
        where,
        "step_size",
        step_size,
        0,
        1,
        "gossip.choco_step_size(topology, quality=...) computes a step size that is sure to converge",
    )
    compressor = link_of(where, "compressor", compressor, num_clients=graph.peers(topology), contraction=True)

    def memory(params):
        # A copy, so that a state may be donated.
        wide = jax.tree.map(lambda x: jnp.array(x, tree.wide_dtype(x)), params)
        state = jax.vmap(compressor.init)(wide)
        return {"public": wide, "pull": tree.zeros(wide), "compressor": _optimizer.strongly_typed(state)}

    def averaged(x, pull):
        return jax.tree.map(lambda x, d: (x + step_size * d).astype(x.dtype), x, pull)

    def step(net, x, g, optimizer, memory):
        updates, optimizer = net.descend(g)
        x = plus(x, updates)
        if overlap:
            x = averaged(x, memory["pull"])

        def encode(change, state, i):
            own = jax.random.fold_in(jax.random.fold_in(net.key, _keys.UPLINK), i)
            message, state = compressor.update(
                change, _keys.with_own_keys(state, own), key=own, round=net.round, **sender_for(state, i, net.key)
            )
            return _rounding.opened(message), state

        all_peers = jnp.arange(graph.peers(topology))
        message, state = jax.vmap(encode)(minus(x, memory["public"]), memory["compressor"], all_peers)
        reached = mix.received_by_all(topology, net.weights)
        q = jax.vmap(compress.decode)(message)
        q = tree.select(reached, q, tree.zeros(q))
        state = tree.select(reached, state, memory["compressor"])
        public = plus(memory["public"], q)
        # Sums of differences, so that a part common to all models leaves no rounding error.
        pull = plus(memory["pull"], minus(net.mix(q, _rounding.closed(message), reached), q))
        if not overlap:
            x = averaged(x, pull)
        return x, optimizer, {"public": public, "pull": pull, "compressor": state}

    return with_options(where, work, topology, options, step=step, memory=memory, lost=mix.nothing)
