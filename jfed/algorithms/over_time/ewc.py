"""Elastic weight consolidation, with a Fisher diagonal at each client.

Kirkpatrick et al. 2017, arXiv:1612.00796, with the constants of TARGET's code (Zhang et al. 2023, arXiv:2303.06937).
That code computes the penalty on the global network and trains a copy, so its penalty has no effect; here it has.
It also renews F and w* in every round, from the client's own model.

Notation: F a client's Fisher diagonal, w* the global model at the end of the last task.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms._declaring import declared
from jfed.algorithms.builder import Client, Forward, build
from jfed.algorithms.over_time import _earlier
from jfed.algorithms.over_time._earlier import Earlier
from jfed.algorithms.over_time._losses import over_new, over_seen
from jfed.availability.stages import Stages
from jfed.core import Algorithm, ClientWork, Tree


class Fisher(NamedTuple):
    """The state of a client."""

    earlier: Tree  # F, the mean over the tasks that it has finished
    latest: Tree  # from its last round
    stage: jax.Array  # [] int32, of its last round; -1 before the first
    tasks: jax.Array  # [] float32, in `earlier`

    def at(self, stage: jax.Array) -> "Fisher":
        """The state in a round of `stage`, with a task that has ended in the mean."""
        has_ended = ((self.stage >= 0) & (stage > self.stage)).astype(self.tasks.dtype)
        share = tree.ratio(has_ended, self.tasks + has_ended)
        earlier = optax.incremental_update(self.latest, self.earlier, share)
        return Fisher(earlier, self.latest, stage, self.tasks + has_ended)


@declare.method("FedEWC", paper="Kirkpatrick et al. 2017, arXiv:1612.00796")
def fedewc(
    work: ClientWork,
    model: Any,
    *,
    stages: Stages,
    strength: float = 1000.0,
    cap: float = 1e-4,
    fisher_batch: int = 128,
    **options: Any,
) -> Algorithm:
    """EWC: clients descend the loss of `task_finetune` plus `strength sum(F (w - w*)^2) / 2`.

    After each of its rounds, a client averages the squared gradients of its batches, in evaluation mode. The last such
    mean of a task goes into F.

    Args:
      work: the local training.
      model: the classifier of the work's loss.
      stages: the tasks.
      strength: the weight of the penalty.
      cap: the largest entry of F. SGD is stable if `learning_rate strength cap` is below 2.
      fisher_batch: the size of these batches; 1 gives the empirical Fisher information.
      **options: those of `federated`, with `num_clients`.

    Returns:
      The method.
    """
    _earlier.check("fedewc", stages, unlearns=False)
    _validate.at_least_zero("fedewc", "strength", strength, "1000 is usual")
    _validate.positive("fedewc", "cap", cap, "0.0001 is usual")
    _validate.at_least_one("fedewc", "fisher_batch", fisher_batch, "128 is usual")

    def memory(params: Tree) -> Fisher:
        zeros = tree.wide(tree.zeros(params))
        return Fisher(zeros, zeros, jnp.int32(-1), jnp.float32(0))

    def begin(got: tuple[Tree, Earlier], client: Client) -> tuple[Tree, tuple[Earlier, Fisher]]:
        (params, earlier), stage = got, stages.at(client.round)
        return params, (earlier.at(stage, params), client.memory.at(stage))

    def loss(batch: Forward, context: tuple[Earlier, Fisher]) -> jax.Array:
        anchor, _ = context
        return over_new(stages, anchor.stage, batch)

    def gradient_term(gradient: Tree, params: Tree, context: tuple[Earlier, Fisher]) -> Tree:
        anchor, fisher = context
        return jax.tree.map(lambda f, w, old: strength * f * tree.wide(w - old), fisher.earlier, params, anchor.params)

    def up(first: Tree, last: Tree, context: tuple[Earlier, Fisher], client: Client) -> tuple[Tree, Fisher]:
        _, fisher = context

        def add(total: Tree, batch: Forward) -> Tree:
            gradient = jax.grad(lambda w: over_seen(stages, fisher.stage, batch.at(w)).mean(where=batch.real))(last)
            return jax.tree.map(lambda x, g: x + g**2, total, tree.wide(gradient))

        total = client.fold(add, tree.zeros(fisher.latest), last, batch_size=fisher_batch)
        batches = tree.wide(-(-client.size // fisher_batch))
        latest = jax.tree.map(lambda x: jnp.minimum(tree.ratio(x, batches), cap), total)
        return optax.tree.sub(first, last), fisher._replace(latest=latest)

    options |= _earlier.sent_to_clients(stages) | {"memory": memory, "gradient_term": gradient_term}
    method = build(work, model, name="fedewc", begin=begin, loss=loss, up=up, **options)
    return declared(method, further_examples=lambda size: size)
