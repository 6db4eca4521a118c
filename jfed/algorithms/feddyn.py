"""FedDyn: each client's objective is regularised so that its optimum agrees with the global one.

A local step descends `L_k(theta) - <g_k, theta> + alpha / 2 |theta - theta_t|^2`, where g_k is the
gradient at which the client last stopped; the server adds what those leave over (Acar et al. 2021,
arXiv:2111.04263, Algorithm 1).

Notation of the paper: theta_t global model, theta_k client's, g_k = grad L_k(theta_k), h, alpha, m clients,
P_t cohort.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._storage import _offload
from jfed.algorithms._declaring import declared
from jfed.algorithms._round.client import TrackedByServer
from jfed.algorithms._round.round import FederatedState
from jfed.algorithms._work import corrected, equally_weighted, specialised
from jfed.core import Algorithm, ClientWork, Cohort, Shared, Tree


@declare.method("FedDyn", paper="Acar et al. 2021, arXiv:2111.04263", usual={"alpha": 0.01})
def feddyn(
    work: ClientWork,
    *,
    alpha: float,
    num_clients: int,
    mean_size: float | None = None,
    tested_model: str = "server",
    **options: Any,
) -> Algorithm:
    """FedDyn: FedAvg with dynamic regularisation.

    Clients weigh alike, whatever the cohort's weights, as in the paper: only so is h what all of them leave over.
    For the same reason, a client drawn twice in a round takes part once.

    The defaults follow the paper's algorithm. The authors' code (alpemreacar/FedDyn) divides `alpha` by a client's
    relative size, as `mean_size` does. It never tests the server's model, but those of `tested_model="cohort"` and
    `"all"`. It also clips each step's gradient to norm 10, all but its part `alpha theta`.

    Args:
      work: `local.sgd(...)` or `local.full_batch(...)`.
      alpha: the strength of the regulariser; the paper uses 0.001 to 0.1.
      num_clients: m, the size of the population.
      mean_size: the mean number of examples of a client. If it is given, a client with n_k examples has the strength
        `alpha mean_size / n_k`, so that the method minimises the mean loss over examples, and not over clients.
      tested_model: which model is `params` of the method; training is the same. "server" is theta_t. "cohort" is the
        mean of the models of the last round's clients. "all" is the mean of the last models of all m clients, where
        one that never took part counts with the initial model; it doubles the client state.
      **options: those of `fedavg` except `normalise_by`.

    Returns:
      The method.
    """
    _validate.positive("feddyn", "alpha", alpha, "0.01 is a good start")
    if mean_size is not None:
        _validate.positive("feddyn", "mean_size", mean_size, "it is the mean number of training examples of a client")
    _check_tested_model(tested_model, options)
    keeps_models = tested_model == "all"

    def alpha_of(client: Cohort) -> Any:
        return alpha if mean_size is None else alpha * mean_size / jnp.maximum(client.size, 1)

    def gradient_of(client: Cohort) -> Tree:
        return client.state["gradient"] if keeps_models else client.state

    def first_memory(params: Tree) -> Tree:
        return {"gradient": optax.tree.zeros_like(params), "model": params}

    def term(shared: Shared, client: Cohort, params: Tree) -> Tree:
        trees = params, shared.params, gradient_of(client)
        alpha_k = alpha_of(client)
        return jax.tree.map(lambda theta, theta_t, g_k: alpha_k * (theta - theta_t) - g_k, *trees)

    regularised = corrected("feddyn", work, term)

    def finish_fn(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, Tree]:
        change, added = regularised.finish(shared, client, carry)  # theta_t - theta_k
        alpha_k, before = alpha_of(client), gradient_of(client)
        g_k = jax.tree.map(lambda g, d: (g + alpha_k * d).astype(g.dtype), before, change)
        memory = tree.with_running(g_k, before)
        if keeps_models:
            memory = {"gradient": memory, "model": optax.apply_updates(shared.params, optax.tree.scale(-1, change))}
        return (change, memory), added

    def update_fn(mean: Tree, h: Tree, params: Tree = None, **given: Any) -> tuple[Tree, Tree]:
        rate = alpha * given["reports"] / num_clients
        h = jax.tree.map(lambda h, d: (h + rate * d).astype(h.dtype), h, mean)
        return jax.tree.map(lambda d, h: (-d - h / alpha).astype(d.dtype), mean, h), h

    # `build` would put its context in `extra`, where a client optimizer expects what the option `broadcast` sends.
    method = specialised(
        "feddyn",
        regularised._replace(finish=finish_fn),
        {name: value for name, value in options.items() if value is not None},
        server=optax.GradientTransformationExtraArgs(optax.tree.zeros_like, update_fn),
        num_clients=num_clients,
        memory=TrackedByServer(first_memory if keeps_models else optax.tree.zeros_like),
        needs_mean=True,  # the server needs the mean over the clients that report
    )

    def mean_of_cohort(state: FederatedState) -> Tree:
        correction = jax.tree.map(lambda h: h / alpha, tree.trained(state.server))
        return tree.merged(optax.apply_updates(tree.trained(state.params), correction), tree.untrained(state.params))

    if tested_model != "server":
        method = method._replace(params=_mean_of_all if keeps_models else mean_of_cohort)
    return equally_weighted(declared(method, tracks_clients=True))


def _check_tested_model(tested_model: str, options: dict[str, Any]) -> None:
    if tested_model not in ("server", "cohort", "all"):
        raise ValueError(f"feddyn(tested_model={tested_model!r}): it must be 'server', 'cohort' or 'all'.")
    bypassed = [name for name in ("summed_as", "uplink", "aggregator") if options.get(name) is not None]
    if tested_model == "all" and bypassed:
        raise ValueError(
            f"feddyn(tested_model='all', {bypassed[0]}=...): 'all' tests the mean of the clients' own models, which "
            "bypasses the noise, compression or defence that you set. Give tested_model='cohort'."
        )


def _mean_of_all(state: FederatedState) -> Tree:
    if _offload.holds(state):
        return _offload.mean(lambda state, i: tree.take(state.memory, i)["model"], state)
    return jax.tree.map(lambda x: jnp.mean(x, 0), state.memory["model"])
