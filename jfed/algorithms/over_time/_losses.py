"""The loss of a batch over the logits of some classes."""

import jax
import jax.numpy as jnp

from jfed.algorithms.builder import Forward
from jfed.availability.stages import Stages


def over_seen(stages: Stages, stage: jax.Array, batch: Forward) -> jax.Array:
    """Over all classes so far, [B]."""
    if not stages.classes:
        return batch.loss
    return batch.loss_of(stages.only(stages.seen(stage, batch.logits.shape[-1]), batch.logits))


def over_new(stages: Stages, stage: jax.Array, batch: Forward) -> jax.Array:
    """Over the classes of this task, [B]; for a replayed example, over all so far."""
    if not stages.classes:
        return batch.loss
    new, seen = (classes(stage, batch.logits.shape[-1]) for classes in (stages.new, stages.seen))
    classes = jnp.where(new[batch["y"]][:, None], new[None], seen[None])
    return batch.loss_of(stages.only(classes, batch.logits))
