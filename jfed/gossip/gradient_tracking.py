"""Gradient tracking: each peer estimates the mean of all gradients and descends that estimate.

    x^{t+1} = W (x^t - eta y^t)
    y^{t+1} = W y^t + g^{t+1} - g^t,    y^0 = g^0

The mean of y equals the mean of g in every round, so with a constant learning rate peers settle at the common optimum,
which D-PSGD does not reach. Pu and Nedić 2018 (arXiv:1805.11454, equation 2), Nedić et al. 2017 (arXiv:1607.03218).

Notation: W the mixing matrix, x a peer's model, y its estimate of the mean gradient, g its own gradient.
"""

from jfed import declare, tree
from jfed.core import Algorithm, ClientWork
from jfed.gossip.decentralised import minus, plus, with_options
from jfed.gossip.topology import graph


@declare.method(
    "Gradient tracking", paper="Pu and Nedić 2018, arXiv:1805.11454", clients="all", tested="peers", global_model=False
)
def gradient_tracking(work: ClientWork, topology: graph.Topology, **options) -> Algorithm:
    """Gradient tracking: decentralised SGD along an estimate of the mean gradient, which peers send with their models.

    A peer that does not train takes no step, and its last gradient stays in the mean. Lost messages bring back a bias;
    on directed graphs absent peers and failed links do, too.

    Rows and columns of the topology must add up to 1. `work` usually computes one gradient a round, and `optimizer`
    descends y. Otherwise the arguments are those of `dpsgd`.
    """
    graph.check_rows("gradient_tracking", topology)
    graph.check_columns("gradient_tracking", topology)

    def memory(params):
        return tree.zeros({"mixed": params, "gradient": params})

    def step(net, x, g, optimizer, memory):
        g = tree.select(net.trained, g, memory["gradient"])
        y = tree.with_running(plus(memory["mixed"], minus(g, memory["gradient"])), g)
        updates, optimizer = net.descend(y)
        sent = net.mix({"model": plus(x, updates), "gradient": y})
        return sent["model"], optimizer, tree.without_running({"mixed": sent["gradient"], "gradient": g})

    return with_options("gradient_tracking", work, topology, options, step=step, memory=memory)
