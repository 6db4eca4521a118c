"""The baselines of unlearning a client: retraining without it, and projected gradient ascent on its examples."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training._declaration import wrapped
from jfed.algorithms.builder import Client, Server, build
from jfed.algorithms.over_time import _earlier
from jfed.algorithms.over_time._earlier import Earlier
from jfed.availability.stages import Stages
from jfed.availability.stragglers import contacting
from jfed.core import Algorithm, ClientWork, Cohort, Tree


@declare.method("Retraining")
def retrain(work: ClientWork, *, stages: Stages, **options: Any) -> Algorithm:
    """Retraining from scratch: FedAvg in which the clients to forget never take part.

    Args:
      work: the local training.
      stages: names the clients to forget.
      **options: those of `federated`.

    Returns:
      The method.
    """
    _earlier.check("retrain", stages, unlearns=True)
    return _among(build(work, name="retrain", **options), lambda ids, t: ~stages.is_leaving(ids))


@declare.method("Gradient ascent", paper="Halimi et al. 2022, arXiv:2207.05521")
def gradient_ascent(
    work: ClientWork, *, stages: Stages, unlearning_rate: float = 0.1, radius: float = 0.05, **options: Any
) -> Algorithm:
    """Projected gradient ascent: FedAvg whose second stage has only the clients to forget, which ascend their loss.

    Their gradients are clipped to norm 5. The server projects the model onto a ball around the trained model w_0 after
    each round. The paper projects after each step, around the mean of the other clients' last models, and stops early.
    The authors' code also starts the ascent from that mean.

    Args:
      work: the local training.
      stages: names the clients to forget.
      unlearning_rate: multiplies their gradients, and so the learning rate of SGD.
      radius: of the ball, as a share of the norm of w_0.
      **options: those of `federated`.

    Returns:
      The method.
    """
    _earlier.check("gradient_ascent", stages, unlearns=True)
    _validate.positive("gradient_ascent", "unlearning_rate", unlearning_rate, "0.1 is a good start")
    _validate.positive("gradient_ascent", "radius", radius, "0.05 is a good start")

    def begin(params: Tree, client: Client) -> tuple[Tree, jax.Array]:
        return params, stages.at(client.round) == 1

    def gradient_term(gradient: Tree, params: Tree, unlearns: jax.Array) -> Tree:
        factor = -unlearning_rate * _within(5.0, gradient)
        return optax.tree.scale(jnp.where(unlearns, factor - 1, 0), tree.wide(gradient))

    def update(mean: Tree, params: Tree, earlier: Earlier, server: Server) -> tuple[Tree, Earlier]:
        trained, after = earlier.at(stages.at(server.round), params), optax.tree.sub(params, mean)
        away = optax.tree.sub(after, trained.params)
        projected = optax.tree.add_scale(trained.params, _within(radius * _norm(trained.params), away), away)
        return tree.select(trained.stage == 1, projected, after), trained

    options |= {"state": _earlier.first, "begin": begin, "gradient_term": gradient_term, "update": update}
    method = build(work, name="gradient_ascent", **options)
    return _among(method, lambda ids, t: stages.is_leaving(ids) | (stages.at(t) != 1))


def _norm(params: Tree) -> jax.Array:
    return optax.tree.norm(tree.wide(tree.trained(params)))


def _within(radius: Any, change: Tree) -> jax.Array:
    """The factor that shortens a change to at most a radius."""
    return jnp.minimum(tree.ratio(radius, _norm(change)), 1)


def _among(method: Algorithm, takes_part: Callable[[jax.Array, jax.Array], jax.Array]) -> Algorithm:
    """A method that contacts only those clients of a cohort for which `takes_part(ids, round)` holds."""

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        return method.round(state, contacting(cohort, takes_part(cohort.ids, state.round)), key)

    return wrapped(method, round=round_fn)
