"""Quasi-global momentum: momentum along the common direction of all models (Lin et al. 2021, arXiv:2102.04761).

    x^{t+1/2} = x^t - eta (beta m^t + g^t)
    x^{t+1}   = W x^{t+1/2}
    m^{t+1}   = mu m^t + (1 - mu) (x^t - x^{t+1}) / eta

If peers' data differ, momentum of a peer's own gradients drives it away from the others; the difference of two mixed
models is closer to the common descent direction. This is Algorithm 1, QG-DSGDm, with mu = beta by default; QG-DSGDm-N
looks ahead as Nesterov does, along `beta (beta m + g) + g`.

Notation of the paper: W the mixing matrix, x a peer's model, m its momentum buffer, eta the learning rate.
"""

import jax
import jax.numpy as jnp

from jfed import declare, tree
from jfed._base import _validate
from jfed.core import Algorithm, ClientWork
from jfed.gossip.decentralised import with_options
from jfed.gossip.topology import graph


@declare.method(
    "Quasi-global momentum",
    paper="Lin et al. 2021, arXiv:2102.04761",
    usual={"server_rate": 1.0},
    at_server=("learning_rate", "momentum"),
    clients="all",
    tested="peers",
    global_model=False,
)
def quasi_global(
    work: ClientWork,
    topology: graph.Topology,
    *,
    learning_rate: float,
    momentum: float = 0.9,
    buffer_momentum: float | None = None,
    nesterov: bool = False,
    **options,
) -> Algorithm:
    """Decentralised SGD (adapt then combine) with quasi-global momentum; it sends no extra bytes.

    `learning_rate` is eta, and may be traced. `momentum` is beta and `buffer_momentum` is mu, by default beta; both are
    in [0, 1). The paper's experiments look ahead, `nesterov=True`. In the authors' code mu is 0.9 whatever beta is.

    `work` is as in `dpsgd`, usually one gradient a round, and the topology's rows must add up to 1. Options are those
    of `decentralised` except `optimizer`, which this method replaces.
    """
    where = "quasi_global"
    mu = momentum if buffer_momentum is None else buffer_momentum
    _validate.positive(where, "learning_rate", learning_rate, "0.1 is usual")
    _validate.within(where, "momentum", momentum, 0, 1, "0.9 is usual")
    _validate.within(where, "buffer_momentum", mu, 0, 1, "leave it out to use the same value as momentum")
    _validate.flags(where, nesterov=nesterov)
    for name, value in (("momentum", momentum), ("buffer_momentum", mu)):
        if _validate.is_concrete(value) and value >= 1:
            raise ValueError(f"{where}({name}={value!r}): {name} must be below 1. A usual value is 0.9.")
    graph.check_rows(where, topology)
    eta = learning_rate

    def step(net, x, g, optimizer, m):
        def ahead(x, g, m):
            direction = momentum * m + g
            direction = momentum * direction + g if nesterov else direction
            return (x - eta * direction).astype(x.dtype)

        half = tree.with_running(jax.tree.map(ahead, x, g, m), jax.tree.map(jnp.subtract, x, g))
        half = tree.select(net.trained, half, x)
        new = net.mix(half)
        m = jax.tree.map(lambda m, x, n: (mu * m + (1 - mu) * (x - n) / eta).astype(m.dtype), m, x, new)
        return new, optimizer, tree.without_running(m)

    return with_options(where, work, topology, options, step=step, memory=tree.zeros, optimizer=None)
