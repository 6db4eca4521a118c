"""q-FedAvg: clients with a higher loss weigh more, so that accuracies are more equal.

The objective is `sum_k p_k / (q + 1) F_k(w)^(q + 1)` (Li et al. 2020, arXiv:1905.10497, Algorithm 2). Each
client's change is scaled by `F_k^q` and the step by an upper bound of the local Lipschitz constant, so
that no rate has to be tuned anew for each q.

Notation of the paper: q, L Lipschitz constant, F_k loss of client k at the global model w, Delta_k, h_k.
"""

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms._work import by_part, scaled, specialised, whole_of
from jfed.core import Algorithm, ClientWork

_TINY = 1e-10  # added to a loss before it is raised to a negative power, as the authors' code does


@declare.method(
    "q-FedAvg",
    paper="Li et al. 2020, arXiv:1905.10497",
    usual={"q": 1.0},
    at_chance="Its step shrinks with q times the square of a client's change, which momentum and many local steps "
    "enlarge; try qfedavg:q=0.001.",
)
def qfedavg(work: ClientWork, *, q: float, learning_rate: float, **options) -> Algorithm:
    """q-FedAvg: FedAvg with each client reweighted by its loss, `F_k^q`; `q=0` is FedAvg with the cohort's weights.

    The paper draws clients by size and weights them alike, which is `sampling.by_size`; with any other
    sampler its weights are the p_k. The authors' code weighs clients alike with any sampler, as `equal_weights` does.

    `q`, at least 0, sets how much fairness counts. `learning_rate` is 1 / L; the paper takes the rate of the clients'
    optimizer, tuned at q = 0. `work` is `local.sgd(...)`; with one full-batch step the method is q-FedSGD, Algorithm 1.
    Options are those of `fedavg` except `normalise_by`.
    """
    _validate.at_least_zero("qfedavg", "q", q, "1 is a good start, and 0 gives FedAvg")
    _validate.positive("qfedavg", "learning_rate", learning_rate, "use the learning rate of the clients")
    whole = whole_of("qfedavg", work)
    lipschitz = 1.0 / learning_rate

    def finish_fn(shared, client, carry):
        change, added = work.finish(shared, client, carry)  # w - w_k
        sums = whole(shared, client, shared.params)
        loss = tree.ratio(sums.loss, sums.examples) + _TINY
        leaves = jax.tree.leaves(tree.wide(tree.without_running(change)))
        square = sum(jnp.vdot(x, x, precision="highest") for x in leaves)
        h = q * loss ** (q - 1) * (lipschitz**2 * square) + lipschitz * loss**q
        return {"delta": tree.with_running(scaled(loss**q * lipschitz, change), change), "h": h}, added

    def update_fn(mean, params):
        # 0 only where all losses are, or their powers too small for a float: then no client counts.
        updates = scaled(tree.ratio(-1.0, mean["h"]), mean["delta"])
        return tree.with_running(updates, jax.tree.map(jnp.negative, mean["delta"]))

    return specialised(
        "qfedavg",
        work._replace(finish=finish_fn),
        by_part("qfedavg", options, "delta"),
        server=optax.stateless(update_fn),
        message=lambda params: {"delta": params, "h": jnp.zeros(())},
        needs_mean=True,  # it would cancel: the server divides one sum by another
    )
