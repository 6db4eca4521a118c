"""Fine-tuning, LwF and replay: the baselines of federated class-incremental learning that differ only in their loss.

They follow the code of TARGET (Zhang et al. 2023, arXiv:2303.06937), which weighs all clients equally. Here they count
by their cohort's weights; for equal ones, use `sampling.equally_weighted`.

Notation: CE_new and CE_seen the loss over the logits of this task's classes, or of all classes so far; KD the
cross-entropy from the softmax of the last task's final model to that of the local one, over the earlier classes.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed import declare
from jfed._base import _validate
from jfed.algorithms._by_example import by_example
from jfed.algorithms.builder import Client, Forward, build
from jfed.algorithms.over_time import _earlier
from jfed.algorithms.over_time._earlier import Earlier
from jfed.algorithms.over_time._losses import over_new, over_seen
from jfed.availability.stages import Stages
from jfed.core import Algorithm, ClientWork, Tree


@declare.method("Fine-tuning on tasks", paper="Zhang et al. 2023, arXiv:2303.06937")
def task_finetune(work: ClientWork, model: Any, *, stages: Stages, **options: Any) -> Algorithm:
    """FedAvg whose loss has only the logits of the present task's classes.

    Plain `fedavg` has those of all classes so far, and forgets more. Papers call both fine-tuning.

    Args:
      work: the local training.
      model: the classifier of the work's loss.
      stages: the tasks.
      **options: those of `federated`.

    Returns:
      The method.
    """
    _earlier.check("task_finetune", stages, unlearns=False)

    def begin(params: Tree, client: Client) -> tuple[Tree, jax.Array]:
        return params, stages.at(client.round)

    def loss(batch: Forward, stage: jax.Array) -> jax.Array:
        return over_new(stages, stage, batch)

    return build(work, model, name="task_finetune", begin=begin, loss=loss, **options)


@declare.method("FedLwF", paper="Li and Hoiem 2016, arXiv:1606.09282")
def fedlwf(
    work: ClientWork, model: Any, *, stages: Stages, strength: float = 3.0, temperature: float = 2.0, **options: Any
) -> Algorithm:
    """Learning without forgetting: FedAvg whose clients descend `CE_new + strength KD`.

    The server sends the teacher with the model in every round, since a client may have missed the end of the task.

    Args:
      work: the local training.
      model: the classifier of the work's loss.
      stages: the tasks.
      strength: the weight of the distillation, which has no factor `temperature^2`.
      temperature: divides the logits of both models.
      **options: those of `federated`.

    Returns:
      The method.
    """
    return _distilling("fedlwf", over_new, work, model, stages, strength, temperature, options)


@declare.method("Replay", paper="Rebuffi et al. 2017, arXiv:1611.07725", usual={"replay": 300})
def fedreplay(
    work: ClientWork, model: Any, *, stages: Stages, strength: float = 1.0, temperature: float = 2.0, **options: Any
) -> Algorithm:
    """Replay with distillation, often called iCaRL: clients descend `CE_seen + strength KD` on new and kept examples.

    The kept examples are part of a stage's data; `run.compare` adds them by its option `replay`. They are drawn at
    random and not by herding, and the test uses the head and not the nearest class mean.

    Args:
      work: the local training.
      model: the classifier of the work's loss.
      stages: the tasks.
      strength: the weight of the distillation.
      temperature: divides the logits of both models.
      **options: those of `federated`.

    Returns:
      The method.
    """
    return _distilling("fedreplay", over_seen, work, model, stages, strength, temperature, options)


def _distilling(
    where: str,
    of_labels: Callable,
    work: ClientWork,
    model: Any,
    stages: Stages,
    strength: float,
    temperature: float,
    options: dict[str, Any],
) -> Algorithm:
    _earlier.check(where, stages, unlearns=False)
    _validate.at_least_zero(where, "strength", strength, "1 to 3 are usual")
    _validate.positive(where, "temperature", temperature, "2 is usual")

    def begin(got: tuple[Tree, Earlier], client: Client) -> tuple[Tree, Earlier]:
        params, earlier = got
        return params, earlier.at(stages.at(client.round), params)

    def loss(batch: Forward, teacher: Earlier) -> jax.Array:
        old = stages.seen(teacher.stage - 1, batch.logits.shape[-1])
        target = jax.nn.softmax(stages.only(old, batch.evaluated(teacher.params).logits) / temperature)
        each = -jnp.sum(target * jax.nn.log_softmax(stages.only(old, batch.logits) / temperature), -1)
        distillation = jnp.where(teacher.stage > 0, by_example(each), 0)
        return of_labels(stages, teacher.stage, batch) + strength * distillation

    options |= _earlier.sent_to_clients(stages)
    return build(work, model, name=where, begin=begin, loss=loss, **options)
