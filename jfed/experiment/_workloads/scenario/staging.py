"""Carries a method through stages: counts its rounds, shows it each stage's clients, and hides classes to come.

The stages share one compiled program, and the state of the method passes through them.

No model is standardised with the examples that the clients to forget hold in seed 0.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import availability, models
from jfed._base import _marks, _validate
from jfed._training._declaration import wrapped
from jfed.availability.stages import Stages
from jfed.core import Algorithm, Cohort, Population, Tree
from jfed.models._inner import auxiliary
from jfed.models.interface import as_model


class Counted(NamedTuple):
    """The state of a method in stages, from which an evaluation knows the stage."""

    method: Tree
    round: jax.Array  # [] int32, those that are completed


def counted(algorithm: Algorithm) -> Algorithm:
    """The method with a `Counted` state."""

    def round_fn(state: Counted, cohort: Cohort, key: jax.Array) -> tuple[Counted, dict]:
        after, metrics = algorithm.round(state.method, cohort, key)
        return Counted(after, state.round + 1), metrics

    personal = algorithm.personal
    return wrapped(
        algorithm,
        init=lambda params: Counted(algorithm.init(params), jnp.zeros((), jnp.int32)),
        round=round_fn,
        params=lambda state: algorithm.params(state.method),
        personal=None if personal is None else lambda state, i: personal(state.method, i),
    )


def view(stages: Stages, *, unlearns: bool, pooled: bool) -> availability.View:
    """The clients of each round.

    Args:
      stages: of the run.
      unlearns: whether the method knows the stages; other methods lose the clients to forget when training ends.
      pooled: whether one client holds all examples, among which are none to forget.

    Returns:
      The view.
    """
    if stages.leaving and pooled:
        return lambda population, t: population

    def without_unlearning(population: Population, t: jax.Array) -> Population:
        return stages.view(population, jnp.where(stages.at(t) == 1, stages.ends[1], t))

    return without_unlearning if stages.leaving and not unlearns else stages.view


def with_seen_classes(model: Any, stages: Stages) -> tuple[Callable, Callable, Callable]:
    """Loss, metrics and `(params, batch) -> logits` of a classifier whose head has only the classes so far."""
    takes_real = _validate.takes(model.apply, "real")
    of_logits = models.metrics(models.from_pair(lambda key: (), lambda params, logits: logits))

    def masked(logits: jax.Array, batch: Tree) -> jax.Array:
        if "stage" not in batch:  # examples that a method has made
            return logits
        return stages.only(jax.vmap(stages.seen, (0, None))(batch["stage"], logits.shape[-1]), logits)

    def logits_fn(params: Tree, batch: Tree, *key: Any, **real: Any) -> jax.Array:
        return masked(model.apply(params, batch["x"], *key, **real), batch)

    def loss_fn(params: Tree, batch: Tree, key: jax.Array | None = None) -> jax.Array:
        logits, sown = auxiliary.call(logits_fn, params, batch, key)
        return auxiliary.added(models.cross_entropy_of(logits, batch["y"]), sown)

    def loss_of_real_fn(params: Tree, batch: Tree, key: jax.Array | None = None, real: Any = None) -> jax.Array:
        logits, sown = auxiliary.call(logits_fn, params, batch, key, real=real)
        return auxiliary.added(models.cross_entropy_of(logits, batch["y"]), sown)

    def metrics_fn(params: Tree, batch: Tree) -> dict[str, Any]:
        return of_logits((), {"x": logits_fn(params, batch), "y": batch["y"]})

    loss = loss_of_real_fn if takes_real else _marks.carry(model.apply, loss_fn, "independent")
    return _marks.add(loss, made_of=_marks.Loss(model.apply, models.cross_entropy_of, masked)), metrics_fn, logits_fn


def among_classes(model: Any, classes: Sequence[int]) -> models.Model:
    """A classifier that only predicts these classes, as in the test after the last task."""

    def apply(params: Tree, x: Tree, *arguments: Any, **options: Any) -> jax.Array:
        logits = model.apply(params, x, *arguments, **options)
        return Stages.only(jnp.asarray(np.isin(np.arange(logits.shape[-1]), classes)), logits)

    kept = ("converted", "graph_parts", "members", "methods")
    return models.Model(model.init, apply, **{name: getattr(as_model(model), name) for name in kept})
