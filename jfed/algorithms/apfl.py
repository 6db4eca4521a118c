"""APFL: each client's model is a mixture of the global model and one of its own.

The own part v_i is trained by the loss of the mixture `alpha v_i + (1 - alpha) w_i`, the local version
w_i of the global model by its own loss, on the same batches (Deng et al. 2020, arXiv:2003.13461,
Algorithm 1); alpha may be learned, down the gradient of that loss in it.

Notation of the paper: w_i local version of the global model w, v_i own part, alpha_i mixing weight.
"""

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training._influence import handles_noise
from jfed.algorithms._declaring import declared
from jfed.algorithms._work import remade, scaled, seen_as, side_by_side, specialised
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("APFL", paper="Deng et al. 2020, arXiv:2003.13461", usual={"alpha": 0.5}, tested="personal")
def apfl(work: ClientWork, *, alpha: float, num_clients: int, alpha_learning_rate: float = 0.0, **options) -> Algorithm:
    """APFL: FedAvg, and for each client a personal mixture of the global and a local model.

    It mixes parameters, as the paper does. The authors' code (MLOPTPSU/FedTorch) mixes logits, which is the same only
    for linear models. That code also trains v_i after the step of w_i, adapts alpha once a round by another gradient,
    and takes an unweighted mean.

    Args:
      work: `local.sgd(...)` or `local.full_batch(...)`.
      alpha: in [0, 1], the initial weight of a client's local model in the mixture: 0 is FedAvg, 1 is training alone.
        That model starts from the initial global one.
      num_clients: the size of the population.
      alpha_learning_rate: of the gradient steps of that weight; 0 keeps it fixed.
      **options: `server`, and those of `fedavg`.

    Returns:
      The method.
    """
    _validate.within("apfl", "alpha", alpha, 0.0, 1.0, "0.5 is a good start")
    _validate.at_least_zero("apfl", "alpha_learning_rate", alpha_learning_rate, "0 keeps alpha fixed")
    within_bounds = optax.stateless(lambda slope, alpha: clipped(alpha - alpha_learning_rate * slope) - alpha)

    @handles_noise  # only the first gradient leaves the client
    def gradient_fn(gradient, shared, client, params, batch):
        shared = shared._replace(params=shared.params["w"])
        sums = gradient(shared, client, params["w"], batch)
        at_mixture = gradient(shared, client, mix(params["alpha"], params["v"], params["w"]), batch).gradient
        slopes = jax.tree.map(
            lambda v, w, g: jnp.vdot(v - w, g, precision="highest"),
            params["v"],
            params["w"],
            tree.without_running(at_mixture),
        )
        slope = sum(jax.tree.leaves(slopes)).astype(params["alpha"].dtype)
        own = tree.with_running(scaled(params["alpha"], at_mixture), at_mixture)
        return sums._replace(gradient={"w": sums.gradient, "v": own, "alpha": slope})

    inner = remade("apfl", work, gradient=gradient_fn, optimizer=lambda o: side_by_side(w=o, v=o, alpha=within_bounds))
    inner = seen_as(inner, lambda shared, client: shared._replace(params={"w": shared.params, **client.state}))

    def finish_fn(shared, client, carry):
        kept, added = inner.finish(shared, client, carry)
        return (kept["w"], {"v": carry.params["v"], "alpha": carry.params["alpha"]}), added

    whole_round = specialised(
        "apfl",
        inner._replace(finish=finish_fn),
        options,
        num_clients=num_clients,
        memory=lambda params: {"v": params, "alpha": jnp.asarray(alpha, float)},
    )

    def personal(state, i):
        own = tree.take(state.memory, i)
        return mix(own["alpha"], own["v"], state.params)

    return declared(whole_round, gradients=2, starts_personal=True)._replace(personal=personal)


def clipped(alpha: jax.Array) -> jax.Array:
    """Into [0, 1]."""
    return jnp.clip(alpha, 0.0, 1.0)


def mix(alpha: jax.Array, v: Tree, w: Tree) -> Tree:
    """`alpha v + (1 - alpha) w`; running statistics are those of v, which were measured at the mixture."""
    return tree.with_running(jax.tree.map(lambda v, w: (alpha * v + (1 - alpha) * w).astype(w.dtype), v, w), v)
