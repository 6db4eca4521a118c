"""RelaySGD: peers relay sums of models along a tree, so that every model reaches every peer (Vogels et al. 2021).

Instead of averaging with its neighbours, a peer sends each of them the sum of its own model and of the sums that it
received from the others, with the number of models in it. After as many rounds as the diameter of the tree, all peers
compute the same mean of models, some of them delayed. No model loses weight on its way, so differences between peers'
data matter no more than the delay.

    m_{i->j} = x_i^{t+1/2} + sum_{k != j} m_{k->i},   n_{i->j} = 1 + sum_{k != j} n_{k->i}   (of the round before)
    x_i      = (x_i^{t+1/2} + sum_j m_{j->i} + (n - n_i) x_i^t) / n,   n_i = 1 + sum_j n_{j->i}

arXiv:2110.04175, Algorithm 1, with the rule of its section on unreliable networks, as in its published code: a peer
uses its previous model for each one that did not arrive, as in the first rounds, while sums are still in flight.
In the other experiments, that code uses the first model for these.

Notation of the paper: n peers, m messages, n_{i->j} models in one; S slots, in which a peer stores what it received.
"""

import jax
import jax.numpy as jnp
import numpy as np

from jfed import declare, tree
from jfed.core import Algorithm, ClientWork
from jfed.gossip.decentralised import plus, with_options
from jfed.gossip.mix import column, own_instead
from jfed.gossip.topology import graph, measures


@declare.method(
    "RelaySGD",
    paper="Vogels et al. 2021, arXiv:2110.04175",
    usual={"topology": "binary_tree"},
    clients="all",
    tested="peers",
    global_model=False,
)
def relay(work: ClientWork, topology: graph.Topology, **options) -> Algorithm:
    """RelaySGD: averaging over all peers of a tree by relayed sums; it sends one number a message more than D-PSGD.

    Its memory is that of all models times the largest number of neighbours: little on a chain, much on a star. Sums are
    in float32 or better.

    The topology must be a tree, such as `chain`, `star` or `binary_tree`; its weights are not used. Otherwise the
    arguments are those of `dpsgd`, without `lost`.
    """
    graph.check_static("relay", topology)
    n, slots = graph.peers(topology), topology.source.shape[1]
    reverse = _reverse(topology)

    def step(net, x, g, optimizer, memory):
        updates, optimizer = net.descend(g)
        own = {"said": plus(x, updates), "count": jnp.ones(n)}
        total = jax.tree.map(lambda m: jnp.sum(m, 1), memory)

        def received(s):
            # The sum for a neighbour leaves out what that neighbour sent.
            sent = jax.tree.map(lambda h, a, m: h + (a - _row(m, reverse[s])), own, total, memory)
            return tree.select(net.weights.came[s], net.receive(sent, s), tree.zeros(sent))

        new = jax.tree.map(lambda *m: jnp.stack(m, 1), *map(received, range(slots))) if slots else memory
        missing = n - 1.0 - jnp.sum(new["count"], 1)

        def mean(h, m, x):
            return ((h + jnp.sum(m, 1) + column(missing, x) * x) / n).astype(h.dtype)

        return jax.tree.map(mean, own["said"], new["said"], x), optimizer, new

    def memory(params):  # "said" is the name in saved checkpoints
        received = jax.tree.map(lambda x: jnp.zeros((n, slots, *x.shape[1:]), tree.wide_dtype(x)), params)
        return {"said": received, "count": jnp.zeros((n, slots))}

    return with_options("relay", work, topology, options, step=step, memory=memory, lost=own_instead)


def _row(m: jax.Array, slot: np.ndarray) -> jax.Array:
    """[n, S, ...] at a slot of each peer, [n, ...]."""
    return jnp.take_along_axis(m, column(slot, m), 1)[:, 0]


def _reverse(topology: graph.Topology) -> np.ndarray:
    """[S, n] int32: the slot in which a sender receives from the one it sends to in slot s; any value if none."""
    source, n = topology.source[0], graph.peers(topology)
    edges = [(int(source[s, i]), i, s) for s in range(source.shape[0]) for i in range(n) if source[s, i] != i]
    slot = {(j, i): s for j, i, s in edges}
    oneway = [(j, i) for j, i in slot if (i, j) not in slot]
    if oneway or len(edges) != 2 * (n - 1) or not measures.is_connected(topology):
        raise ValueError(
            f"relay(topology={topology.name!r}): RelaySum needs an undirected tree (a connected graph without cycles), "
            "and this graph is not a tree. Use topology.chain, topology.star or topology.binary_tree."
        )
    reverse = np.zeros((source.shape[0], n), np.int32)
    for j, i, s in edges:
        reverse[s, j] = slot[i, j]
    return reverse
