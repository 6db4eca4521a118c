"""FedOSD: unlearning by orthogonal steepest descent.

Pan et al. 2025, arXiv:2412.20200.

Notation: C clients in a cohort, P parameters, w_0 the model at the end of training, p_y the probability of the label.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.flatten_util import ravel_pytree

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Forward, Server, Stack, build
from jfed.algorithms.over_time import _earlier
from jfed.algorithms.over_time._earlier import Earlier
from jfed.availability.stages import Stages
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("FedOSD", paper="Pan et al. 2025, arXiv:2412.20200")
def fedosd(
    work: ClientWork, *, stages: Stages, unlearning_rate: float = 0.1, recovery_rate: float = 0.1, **options: Any
) -> Algorithm:
    """FedOSD: FedAvg, then unlearning without conflict with the other clients, then recovery that does not return.

    In unlearning, the clients to forget descend `-log(1 - p_y / 2)`. The server projects their mean update off the span
    of the other clients' updates. In recovery, it projects each update off `w - w_0`, and takes their plain mean.
    Projected updates are scaled back to their norm. From unlearning on, running statistics are the other clients' mean.

    Args:
      work: the local training, with the cross-entropy as its loss.
      stages: names the clients to forget.
      unlearning_rate: multiplies the gradients of all clients in unlearning, and so the learning rate of SGD. The
        authors take 0.008 for 100 rounds on CIFAR-10.
      recovery_rate: the same in recovery; they take 0.00002.
      **options: those of `federated`.

    Returns:
      The method.
    """
    _earlier.check("fedosd", stages, unlearns=True)
    _validate.positive("fedosd", "unlearning_rate", unlearning_rate, "0.1 is a good start")
    _validate.positive("fedosd", "recovery_rate", recovery_rate, "0.1 is a good start")

    def begin(params: Tree, client: Client) -> tuple[Tree, dict[str, jax.Array]]:
        stage = stages.at(client.round)
        rate = jnp.select([stage == 0, stage == 1], [1.0, unlearning_rate], recovery_rate)
        return params, {"rate": rate, "unlearns": stages.is_leaving(client.id) & (stage == 1)}

    def loss(batch: Forward, context: dict[str, jax.Array]) -> jax.Array:
        return jnp.where(context["unlearns"], -jnp.log1p(-jnp.exp(-batch.loss) / 2), batch.loss)

    def gradient_term(gradient: Tree, params: Tree, context: dict[str, jax.Array]) -> Tree:
        return optax.tree.scale(context["rate"] - 1, tree.wide(gradient))

    def update(stack: Stack, params: Tree, earlier: Earlier, server: Server) -> tuple[Tree, Earlier]:
        stage, reports = stages.at(server.round), stack.weights > 0
        trained = earlier.at(jnp.minimum(stage, 1), params)
        leaves = stages.is_leaving(stack.ids)
        stays = reports & ~leaves
        messages = tree.wide(tree.select(reports, stack.messages, tree.zeros(stack.messages)))
        mean = _mean(messages, jnp.where(stage == 0, stack.weights, tree.wide(stays)))
        away, restore = _flat(tree.wide(optax.tree.sub(params, trained.params)))
        updates = jax.vmap(lambda message: _flat(message)[0])(messages)

        def unlearning() -> Tree:
            return restore(_off(jnp.where(stays[:, None], updates, 0), _mean(updates, leaves)[None])[0])

        def recovery() -> Tree:
            return restore(_mean(_off(away[None], updates), stays))

        step = jax.lax.switch(stage, [lambda: mean, unlearning, recovery])
        return optax.tree.sub(tree.wide(params), tree.with_running(step, mean)), trained

    options |= {"state": _earlier.first, "begin": begin, "loss": loss, "gradient_term": gradient_term}
    return build(work, name="fedosd", update=update, stacked=True, **options)


def _flat(params: Tree) -> tuple[jax.Array, Any]:
    return ravel_pytree(tree.without_running(params))


def _mean(stack: Tree, weights: jax.Array) -> Tree:
    shares = tree.ratio(tree.wide(weights), tree.wide(weights).sum())
    return jax.tree.map(lambda x: jnp.tensordot(shares.astype(x.dtype), x, 1, precision="highest"), stack)


def _off(spanning: jax.Array, updates: jax.Array) -> jax.Array:
    """Projects updates [C, P] off the span of some rows, and restores their norms; 0 for an update within the span."""

    def norms(rows: jax.Array) -> jax.Array:
        return jnp.linalg.norm(rows, axis=1, keepdims=True)

    units = tree.ratio(spanning, norms(spanning))
    with jax.default_matmul_precision("highest"):
        rest = updates - updates @ units.T @ jnp.linalg.pinv(units @ units.T, 1e-6, hermitian=True) @ units
    is_rounding = norms(rest) < 1e-3 * norms(updates)
    return jnp.where(is_rounding, 0, rest * tree.ratio(norms(updates), norms(rest)))
