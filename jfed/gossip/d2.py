"""D2: decentralised SGD without the bias of differing data (Tang et al. 2018, arXiv:1803.07068, Algorithm 1).

    x^1     = W (x^0 - eta g^0)
    x^{t+1} = W (2 x^t - x^{t-1} - eta (g^t - g^{t-1}))

The step is a difference of two steps, so at rest the gradients cancel over all peers and need not vanish at each one.
With `c^t = x^t - x^{t-1} - u^{t-1}`, u = -eta g, and `z^t = x^t + u^t + c^t` this reads

    x^{t+1} = W z^t,   c^{t+1} = c^t + (x^{t+1} - z^t)

Rounding errors do not accumulate in this form: as peers reach consensus the bracket goes to 0. That needs z and c in
float32 or better, also for a model in half precision.

Notation: W the mixing matrix, x a peer's model, u its update, c its correction.
"""

import jax
import optax

from jfed import declare, tree
from jfed._training import _declaration, _needs
from jfed.core import Algorithm, ClientWork, Cohort, Tree
from jfed.gossip.decentralised import minus, plus, with_options
from jfed.gossip.topology import graph, lazy, measures, ring


@declare.method(
    "D²",
    paper="Tang et al. 2018, arXiv:1803.07068",
    usual={"topology": declare.Derived(lambda: lambda num_clients: lazy(ring(num_clients)), "a lazy ring")},
    clients="all",
    tested="peers",
    global_model=False,
)
def d2(work: ClientWork, topology: graph.Topology, **options) -> Algorithm:
    """D2: decentralised SGD corrected by the previous round, so that differing data cause no bias.

    It needs twice the memory of D-PSGD and sends as many bytes, or twice as many for a model in half precision. A peer
    that does not train repeats its last update. Lost messages and absent peers bring back a bias, and a run warns
    of absent peers.

    The topology must be undirected and static, with eigenvalues above -1/3, which `topology.lazy` ensures. The learning
    rate of `optimizer` must stay constant, and `work` usually computes one gradient a round. Otherwise the arguments
    are those of `dpsgd`.
    """
    graph.check_rows("d2", topology)
    graph.check_static("d2", topology)
    graph.check_symmetric("d2", topology)
    smallest = 0.0 if graph.is_traced(topology) else measures.smallest_eigenvalue(topology)
    if smallest <= -1 / 3 + graph.TOLERANCE:
        raise ValueError(
            f"d2(topology={topology.name!r}): the mixing matrix's smallest eigenvalue is {smallest:.4g}, but D2 "
            "converges only if it is above -1/3. Wrap the topology in gossip.topology.lazy(...), which raises its "
            "eigenvalues."
        )

    def memory(params):
        return tree.zeros({"correction": tree.wide(params), "update": params})

    def step(net, x, g, optimizer, memory):
        updates, optimizer = net.descend(g)
        u = tree.select(net.trained, updates, memory["update"])
        ahead = plus(tree.wide(x), u, memory["correction"])
        new = net.mix(ahead)
        correction = plus(memory["correction"], minus(new, ahead))
        # Running statistics are measured and mixed, and need no correction.
        return optax.tree.cast_like(new, x), optimizer, tree.without_running({"correction": correction, "update": u})

    method = _declaration.needing_all(with_options("d2", work, topology, options, step=step, memory=memory))

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        if cohort.ids.shape[0] < graph.peers(topology):
            _needs.warn_that_some_are_absent(_declaration.of(method))
        return method.round(state, cohort, key)

    return _declaration.wrapped(method, round=round_fn)
