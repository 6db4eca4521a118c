"""Decentralised parallel SGD (D-PSGD) and diffusion: three orders of local training and averaging, or averaging alone.

    dpsgd               x <- W x - eta g(x)      Lian et al. 2017, arXiv:1705.09056, Algorithm 1
    adapt_then_combine  x <- W (x - eta g(x))    diffusion, Chen and Sayed 2012, arXiv:1111.0034
    combine_then_adapt  x <- W x - eta g(W x)
    averaging           x <- W x                 Xiao and Boyd 2004, "Fast linear iterations for distributed averaging"

In the first, models are sent while gradients are computed. If peers' data differ and the learning rate is constant, all
three settle away from the optimum, farther on graphs with a smaller spectral gap: see `d2`, `gradient_tracking` and
`relay`. Averaging shows how well a topology mixes: the consensus distance shrinks by `1 - spectral gap` a round.

Notation: W the mixing matrix, x_i a peer's model, g_i its gradient, eta the learning rate.
"""

from jfed import declare, tree
from jfed.core import Algorithm, ClientWork
from jfed.gossip.decentralised import adapt_then_mix, plus, with_options
from jfed.gossip.topology import graph


@declare.method("D-PSGD", paper="Lian et al. 2017, arXiv:1705.09056", clients="all", tested="peers", global_model=False)
def dpsgd(work: ClientWork, topology: graph.Topology, **options) -> Algorithm:
    """Decentralised parallel SGD: each peer trains its own model and averages it with its neighbours.

    Gradients are taken at the models before averaging. On the complete graph too it therefore differs from synchronous
    data-parallel SGD, which the other two orders are.

    `work` is `local.sgd(...)` for local steps, or `local.stochastic_gradient(...)` for one gradient a round that
    `optimizer` descends. The topology's rows must add up to 1; if its columns do not, peers agree on a weighted mean.
    Options are those of `decentralised`: `optimizer`, `client_map`, `mixing`, `lost`.

    >>> import jax, jax.numpy as jnp, optax
    >>> from jfed import core, local
    >>> from jfed.gossip import topology
    >>> work = local.gradient(lambda w, x, key: (w - x) ** 2 / 2)
    >>> algorithm = dpsgd(work, topology.ring(3), optimizer=optax.sgd(0.5))
    >>> population = core.Population(jnp.array([0.0, 3.0, 6.0]), jnp.arange(3), jnp.ones(3, int))
    >>> cohort = core.make_cohort(population, jnp.arange(3), steps=work.steps)
    >>> state, metrics = algorithm.round(algorithm.init(jnp.array(0.0)), cohort, jax.random.key(0))
    >>> print(state.params, algorithm.params(state))
    [0.  1.5 3. ] 1.5
    """
    graph.check_rows("dpsgd", topology)

    def step(net, x, g, optimizer, memory):
        updates, optimizer = net.descend(g)
        # Statistics are mixed after they are measured: a mean of variances is one, W x plus a change need not be.
        mixed = net.mix(tree.with_running(x, plus(x, updates)))
        return tree.with_running(plus(mixed, updates), mixed), optimizer, memory

    return with_options("dpsgd", work, topology, options, step=step)


@declare.method(
    "Diffusion (ATC)", paper="Chen and Sayed 2012, arXiv:1111.0034", clients="all", tested="peers", global_model=False
)
def adapt_then_combine(work: ClientWork, topology: graph.Topology, **options) -> Algorithm:
    """Diffusion, adapt then combine: each peer descends its gradient, then averages with its neighbours.

    With `topology.complete` it is FedAvg with all clients and equal weights; with one gradient a round it is
    synchronous data-parallel SGD.

    The arguments are those of `dpsgd`.
    """
    graph.check_rows("adapt_then_combine", topology)
    return with_options("adapt_then_combine", work, topology, options, step=adapt_then_mix)


@declare.method(
    "Diffusion (CTA)", paper="Chen and Sayed 2012, arXiv:1111.0034", clients="all", tested="peers", global_model=False
)
def combine_then_adapt(work: ClientWork, topology: graph.Topology, **options) -> Algorithm:
    """Diffusion, combine then adapt: each peer averages with its neighbours, then descends its gradient there.

    The arguments are those of `dpsgd`.
    """
    graph.check_rows("combine_then_adapt", topology)

    def step(net, x, g, optimizer, memory):
        updates, optimizer = net.descend(g)
        return plus(x, updates), optimizer, memory

    def before(net, x, memory):
        x = net.mix(x)
        return x, x

    return with_options("combine_then_adapt", work, topology, options, before=before, step=step)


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
