"""Stochastic gradient push: D-PSGD on directed graphs (Assran et al. 2019, arXiv:1811.10792, Algorithm 1).

    z = x / w;    x <- P (x - eta g(z));    w <- P w

A peer divides its x among its receivers in any proportions: only the columns of P must add up to 1. Then x converges to
the mean times a factor. The weight w, which starts at 1 and is sent along, converges to the same factor. The quotient z
is the peer's model.

Notation of the paper: P the mixing matrix, x what is sent, w the push-sum weight, z = x / w.
"""

import jax
import jax.numpy as jnp

from jfed import declare, tree
from jfed.core import Algorithm, ClientWork
from jfed.gossip import mix
from jfed.gossip.decentralised import adapt_then_mix, plus, with_options
from jfed.gossip.mix import column
from jfed.gossip.topology import graph


@declare.method(
    "Stochastic gradient push",
    paper="Assran et al. 2019, arXiv:1811.10792",
    clients="all",
    tested="peers",
    global_model=False,
)
def push_sum(work: ClientWork | None, topology: graph.Topology, **options) -> Algorithm:
    """Stochastic gradient push (SGP) for directed graphs; with `work=None` push-sum averaging (Kempe et al. 2003).

    `state.params` is x; `algorithm.personal` and `algorithm.params` are computed from z.

    A peer keeps the share of an absent receiver. Lost messages are treated in one of two ways:

      * `lost=mix.mass_replaced`, the default: a receiver uses its own x and w instead, as in the experiments of Vogels
        et al. 2021 (arXiv:2110.04175). w stays 1 if rows add up to 1; otherwise it grows without bound, and with 30 %
        lost it overflows within thousands of rounds.
      * `lost=mix.mass_returned`: x and w of a lost message are gone, as if no peer noticed, and w goes to 0. Models
        remain weighted means, but a step eta of x is a step eta / w of the model, so training freezes or diverges.

    Columns of the topology must add up to 1, as with `topology.push`, and own weights must be above 0. Otherwise the
    arguments are those of `dpsgd`.
    """
    graph.check_columns("push_sum", topology)
    graph.check_keeps("push_sum", topology)

    def memory(params):
        return jnp.ones(graph.peers(topology))

    def before(net, x, memory):
        return x, _quotient(x, memory)

    def step(net, x, g, optimizer, w):
        updates, optimizer = net.descend(g)
        # Running statistics were measured of z; those of x are w times as large.
        updates = tree.with_running(updates, jax.tree.map(lambda u: (column(w, u) * u).astype(u.dtype), updates))
        sent = net.mix({"model": plus(x, updates), "weight": w})
        return sent["model"], optimizer, sent["weight"]

    options = {"lost": mix.mass_replaced} | options
    return with_options("push_sum", work, topology, options, before=before, step=step, memory=memory, model=_quotient)


@declare.method(
    "Biased gradient push",
    paper="Assran et al. 2019, arXiv:1811.10792",
    clients="all",
    tested="peers",
    global_model=False,
)
def biased_push(work: ClientWork | None, topology: graph.Topology, **options) -> Algorithm:
    """Push-sum without its weights, as a baseline: if rows do not add up to 1, peers do not agree on the mean.

    The arguments are those of `push_sum`.
    """
    graph.check_columns("biased_push", topology)
    return with_options("biased_push", work, topology, {"lost": mix.mass_replaced} | options, step=adapt_then_mix)


def _quotient(x, w):
    return jax.tree.map(lambda x: (x / (column(w, x) if jnp.ndim(w) else w)).astype(x.dtype), x)
