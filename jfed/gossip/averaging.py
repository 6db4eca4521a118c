"""Gossip averaging without training: peers agree on the mean of the models they started with, `x <- W x`.

It shows how well a topology mixes: the consensus distance shrinks by `1 - spectral gap` a round.
Xiao and Boyd 2004 (Fast linear iterations for distributed averaging).
"""

from jfed.core import Algorithm
from jfed.gossip.decentralised import adapt_then_mix, with_options
from jfed.gossip.topology import graph


def averaging(topology: graph.Topology, **options) -> Algorithm:
    """Gossip averaging: peers mix their models and do not train.

    All peers start from one model; `state._replace(params=...)`, leaves [n, ...], gives them different ones.

    Rows of the topology must add up to 1; if columns do, too, the mean of the models stays the same. `options` are
    those of `decentralised` except `optimizer` and `client_map`.

    >>> import jax, jax.numpy as jnp
    >>> from jfed import core
    >>> from jfed.gossip import topology
    >>> algorithm = averaging(topology.one_peer_exponential(4))
    >>> population = core.Population((), jnp.arange(4), jnp.ones(4, int))
    >>> cohort = core.make_cohort(population, jnp.arange(4), steps=lambda size: size)
    >>> state = algorithm.init(jnp.array(0.0))._replace(params=jnp.array([1.0, 2.0, 3.0, 6.0]))
    >>> for t in range(2):
    ...     state, metrics = algorithm.round(state, cohort, jax.random.key(t))
    >>> print(state.params, metrics["consensus"])
    [3. 3. 3. 3.] 0.0
    """
    graph.check_rows("averaging", topology)
    return with_options("averaging", None, topology, options, step=adapt_then_mix)
