"""Agnostic federated learning (AFL): minimises the loss of the worst mixture of clients.

`min_w max_lambda sum_k lambda_k F_k(w)`, lambda in the simplex: the model descends the mixture's
gradient while the mixture ascends the losses (Mohri et al. 2019, arXiv:1902.00146, Algorithm 1,
Stochastic-AFL).

Notation of the paper: lambda mixture, w model, gamma_w and gamma_lambda rates.
"""

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training._declaration import wrapped
from jfed._training._traffic import Message
from jfed.algorithms._declaring import declared
from jfed.algorithms._round.client import ReadByServer
from jfed.algorithms._work import by_part, equally_weighted, scaled, server_of, specialised, whole_of
from jfed.algorithms.federated import FederatedState
from jfed.core import Algorithm, ClientWork, Cohort


@declare.method(
    "AFL", paper="Mohri et al. 2019, arXiv:1902.00146", usual={"server_rate": 0.1}, at_server=("learning_rate",)
)
def afl(work: ClientWork, *, learning_rate: float, num_clients: int, **options) -> Algorithm:
    """AFL: trains on a mixture of the clients' losses whose weights grow for clients with a high loss.

    The paper's step is one gradient, `local.gradient` with `server=optax.sgd(gamma_w)`; with local training
    in its place the mixture weights the clients' changes. Every present client counts alike in the
    ascent, whatever its weight in the cohort; the mixture starts uniform. With a part of the clients a
    round the mixture is normalised over those; its projection moves the shares of the absent as well.
    A client drawn twice in a round takes part once, with its one share. `params` is the last model, whereas q-FedAvg's
    code for AFL tests the mean of the models of all rounds.

    Args:
      work: `local.gradient(...)` or `local.sgd(...)`.
      learning_rate: the mixture's, gamma_lambda.
      num_clients: the size of the population.
      **options: `server`, and those of `fedavg` except `normalise_by`.

    Returns:
      The method.
    """
    _validate.at_least_one("afl", "num_clients", num_clients, "it is the number of clients in the population")
    _validate.positive("afl", "learning_rate", learning_rate, "0.1 is a good start")
    whole = whole_of("afl", work)
    server = server_of("afl", options.pop("server", None))

    def finish_fn(shared, client, carry):
        change, added = work.finish(shared, client, carry)
        sums = whole(shared, client, shared.params)
        ascended = client.state + learning_rate * tree.ratio(sums.loss, sums.examples)
        return ({"delta": scaled(client.state, change), "share": client.state}, ascended), added

    def update_fn(mean, state, params=None, **extra_args):
        return server.update(scaled(tree.ratio(1.0, mean["share"]), mean["delta"]), state, params, **extra_args)

    inner = specialised(
        "afl",
        work._replace(finish=finish_fn),
        by_part("afl", options, "delta"),
        server=optax.GradientTransformationExtraArgs(server.init, update_fn),
        num_clients=num_clients,
        memory=ReadByServer(lambda params: jnp.full((), 1.0 / num_clients)),
        message=lambda params: {"delta": params, "share": jnp.zeros(())},
        needs_mean=True,  # it would cancel: the server divides one sum by another
    )

    def round_fn(state: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[FederatedState, dict]:
        state, metrics = inner.round(state, cohort, key)
        return state._replace(memory=project(state.memory)), metrics

    # The server reads each loss. It knows the shares, so the bytes of "share" in the update are those of the loss.
    losses = Message("their losses", up=lambda now: jnp.zeros_like(now.measured.up))
    return equally_weighted(wrapped(declared(inner, losses), round=round_fn))


def project(v: jax.Array) -> jax.Array:
    """Projects a vector onto the probability simplex (Duchi et al. 2008, Figure 1).

    >>> print(project(jnp.array([0.5, 1.0, -1.0])))
    [0.25 0.75 0.  ]
    """
    falling = jnp.sort(v, descending=True)
    excess = (jnp.cumsum(falling) - 1.0) / jnp.arange(1, v.size + 1)
    last = jnp.sum(falling > excess) - 1
    return jnp.maximum(v - excess[last], 0.0)
