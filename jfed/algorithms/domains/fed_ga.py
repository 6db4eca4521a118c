"""Generalization Adjustment (GA): the server gives more weight to the clients that lose most by averaging.

Zhang et al., CVPR 2023, as in the authors' code (MediaBrain-SJTU/FedDG-GA).

Notation: a_i the weight of client i, G_i its generalisation gap, d the step size; N clients, R rounds, t the rounds
completed.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training import _labels
from jfed.algorithms._by_example import by_example
from jfed.algorithms.builder import Client, Forward, Server, Stack, build
from jfed.core import Algorithm, ClientWork, Tree


class LocalRisk(NamedTuple):
    """What a client of GA remembers."""

    total: jax.Array  # [], the errors or losses of its last local model
    size: jax.Array  # [] int32, its examples at that time; 0 until it has trained


@declare.method("FedAvg + GA", paper="Zhang et al. 2023, CVPR")
def fed_ga(
    work: ClientWork,
    model: Any,
    *,
    num_clients: int,
    rounds: int,
    step_size: float = 0.2,
    gap: str = "accuracy",
    **options: Any,
) -> Algorithm:
    """FedAvg with GA: `a_i += d_t G_i / (N max |G|)`, clipped to [0, 1] and normalised, weighs the clients' models.

    G_i is how much worse the global model is at client i than that client's last local model. Weights start at 1 / N.
    As in the authors' code, gaps are not centred, and `d_t = d (1 - (t - 2) / R)`; it ends at 0.

    The authors measure gaps on validation examples, and here clients use their training examples. A client sends its
    gap with its next update, which gives the same weights without the authors' second exchange. Their code has the
    constant 3 for N, and divides by 0 if all gaps are 0; here the weights then stay. Their clients all take part in
    every round; here an absent one has no gap, and the mean is over those that report, with equal weights if all of
    theirs are 0. They also keep each client's momentum, for which `local.sgd` has `keep_optimizer=True`.

    Args:
      work: the local training.
      model: the model of the work's loss.
      num_clients: N.
      rounds: R, over which the step size decays.
      step_size: d; 0 gives FedAvg with equal weights.
      gap: "accuracy", the default of the authors' code, or "loss", which also serves a regression.
      **options: those of `federated`, except `server`, `aggregator`, `summed_as` and `normalise_by`.

    Returns:
      The method. The field `server` of its state is the weights a, [N].
    """
    _validate.at_least_one("fed_ga", "rounds", rounds, "it is the number of rounds of the run")
    _validate.at_least_zero("fed_ga", "step_size", step_size, "0.2 is usual")
    if gap not in ("accuracy", "loss"):
        raise ValueError(f"fed_ga(gap={gap!r}): it must be 'accuracy' or 'loss'.")

    def risks(batch: Forward) -> jax.Array:
        if gap == "loss":
            return batch.loss
        _labels.check_classes("fed_ga", batch.logits, batch["y"])
        return by_example(jnp.argmax(batch.logits, -1) != batch["y"])

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, LocalRisk]:
        before = client.memory
        # Totals are subtracted, since the server would scale the rounding error of two equal means to a whole step.
        excess = client.sum(risks, first) - before.total * tree.ratio(client.size, before.size)
        own_gap = jnp.where(before.size > 0, tree.ratio(excess, client.size), 0)
        return {"update": optax.tree.sub(first, last), "gap": own_gap}, LocalRisk(client.sum(risks, last), client.size)

    def update(stack: Stack, params: Tree, weights: jax.Array, server: Server) -> tuple[Tree, jax.Array]:
        gaps, has_reported = stack.messages["gap"], stack.weights > 0
        step = step_size * jnp.maximum(1 - (server.round - 2) / rounds, 0) / num_clients
        moved = weights.at[stack.ids].add(step * tree.ratio(gaps, jnp.max(jnp.abs(gaps))), mode="drop")
        weights = _normalised(jnp.clip(moved, 0, 1), if_zero=weights)
        fractions = _normalised(tree.take(weights, stack.ids) * has_reported, if_zero=stack.weights)
        return optax.tree.sub(params, stack.mean("update", fractions)), weights

    return build(
        work,
        model,
        name="fed_ga",
        num_clients=num_clients,
        state=lambda params: jnp.full(num_clients, 1 / num_clients),
        memory=lambda params: LocalRisk(jnp.zeros(()), jnp.int32(0)),
        up=up,
        update=update,
        compressed=["update"],
        stacked=True,
        equal_weights=True,
        **options,
    )


def _normalised(weights: jax.Array, *, if_zero: jax.Array) -> jax.Array:
    weights = jnp.where(jnp.any(weights > 0), weights, if_zero)
    return tree.ratio(weights, jnp.sum(weights))
