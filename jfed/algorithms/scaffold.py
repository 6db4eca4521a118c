"""SCAFFOLD: control variates correct client drift.

A local step descends `g_i(y) - c_i + c`; the control variates c_i and c are estimates of the client's
and of the global gradient (Karimireddy et al. 2020, arXiv:1910.06378, Algorithm 1, option II).

Notation of the paper: x global model, y_i client's model, c and c_i control variates, K local steps,
eta_l local and eta_g global rate, S cohort, N clients.
"""

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed.algorithms._declaring import declared
from jfed.algorithms._round.client import TrackedByServer
from jfed.algorithms._work import by_part, corrected, equally_weighted, measured, per_array, server_of, specialised
from jfed.core import Algorithm, ClientWork


@declare.method("SCAFFOLD", paper="Karimireddy et al. 2020, arXiv:1910.06378")
def scaffold(
    work: ClientWork, *, num_clients: int, server: optax.GradientTransformation | None = None, **options
) -> Algorithm:
    """SCAFFOLD: FedAvg with control variates, `c_i <- c_i - c + (x - y_i) / (K eta_l)`.

    `K eta_l` is measured, so clients may stop early and rates may decay; with momentum
    it is the length of the path. Clients send the change of c_i, not c_i, and weigh alike, whatever the
    cohort's weights, as in the paper: only so does c stay the mean of all c_i. A client drawn twice in a round takes
    part once, for the same reason. Messages double in both directions.

    Args:
      work: `local.sgd(...)` or `local.full_batch(...)`, with an optimizer that is linear in each parameter's gradients.
      num_clients: N, the size of the population.
      server: the server optimizer; by default `optax.sgd(1.0)`, eta_g = 1.
      **options: those of `fedavg` except `normalise_by`.

    Returns:
      The method.
    """
    server = server_of("scaffold", server)
    controlled = corrected("scaffold", work, lambda shared, client, y: optax.tree.sub(shared.extra, client.state))
    inner, _ = measured("scaffold", controlled)

    def finish_fn(shared, client, carry):
        (change, length), added = inner.finish(shared, client, carry)  # x - y_i, K eta_l

        def new(c_i, c, d, a):
            return jnp.where(a > 0, c_i - c + d / jnp.where(a > 0, a, 1.0), c_i).astype(c_i.dtype)

        c_i = jax.tree.map(new, client.state, shared.extra, change, per_array(length, change))
        c_i = tree.with_running(c_i, client.state)  # statistics have no gradient to correct: zeros
        return ({"model": change, "control": jax.tree.map(jnp.subtract, c_i, client.state)}, c_i), added

    def update_fn(mean, state, params=None, *, reports, **extra_args):
        updates, inner_state = server.update(mean["model"], state["server"], params, reports=reports, **extra_args)
        share = reports.astype(float) / num_clients
        c = jax.tree.map(lambda c, d: (c + share * d).astype(c.dtype), state["c"], mean["control"])
        return updates, {"server": inner_state, "c": c}

    def init_fn(params):
        return {"server": server.init(params), "c": optax.tree.zeros_like(tree.wide(params))}

    method = specialised(
        "scaffold",
        inner._replace(finish=finish_fn),
        by_part("scaffold", options, "model", "control"),
        server=optax.GradientTransformationExtraArgs(init_fn, update_fn),
        steps_by=server,
        num_clients=num_clients,
        memory=TrackedByServer(optax.tree.zeros_like),
        message=lambda params: {"model": params, "control": params},
        broadcast=lambda state, shared, clients: optax.tree.cast_like(state["c"], shared.params),
        needs_mean=True,  # the server needs the mean over the clients that report
    )
    return equally_weighted(declared(method, tracks_clients=True))
