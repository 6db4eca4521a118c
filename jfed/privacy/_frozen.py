"""Leaves frozen parameters out of the norm that DP-SGD clips.

Their gradient is set to 0 before clipping, so the sensitivity bound holds whatever a method then does with it.
"""

import operator
import warnings
from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _marks
from jfed._jax import passes
from jfed._programs import _dependence
from jfed.core import Cohort, Shared, Tree
from jfed.local.gradients import Gradient, Sums, training_only
from jfed.privacy import _remade


def zeroed(shared: Shared | None, gradient: Tree) -> Tree:
    """A gradient with 0 where `shared.trains` says that nothing is trained."""
    trains = {} if shared is None else shared.trains or {}

    def one(path: tuple, g: jax.Array) -> jax.Array:
        mask = trains.get(tree.name_of(path), True)
        if isinstance(mask, bool):
            return g if mask else jnp.zeros_like(g)
        return jnp.where(mask, g, 0)

    return jax.tree.map_with_path(one, gradient)


def for_optimizer(gradient: Gradient, optimizer: optax.GradientTransformation) -> Gradient:
    """The same private gradient, which is told the arrays that the optimizer trains."""

    def gradient_fn(shared: Shared, client: Cohort, params: Tree, batch: Callable) -> Sums:
        # If these paths are known, the optimizer of a later `remake` has replaced this one.
        if shared is not None and tree.by_path(params).keys().isdisjoint(shared.trains or ()):
            shared = training_only(shared, params, _trained_by(optimizer, shared, client, params))
        return gradient(shared, client, params, batch)

    _marks.add(gradient_fn, computes_as=_marks.of(gradient).computes_as or gradient)
    return _remade.noted(gradient_fn, _marks.of(gradient).private)


def _trained_by(optimizer: optax.GradientTransformation, shared: Shared, client: Cohort, params: Tree) -> Tree:
    """For each array, whether its update can depend on any gradient, of this step or an earlier one."""

    def step(gradient: Tree, state: Tree) -> tuple[Tree, Tree]:
        given = {"anchor": params, "round": shared.round, "epoch": shared.epoch, "value": jnp.zeros(())}
        return optimizer.update(gradient, state, params, extra=shared.extra, memory=client.state, **given)

    leaves, structure = jax.tree.flatten(params)
    try:
        with warnings.catch_warnings(action="ignore"):  # the step itself gives them
            program = jax.make_jaxpr(step)(params, jax.eval_shape(optimizer.init, params)).jaxpr
    except Exception:  # it needs other arguments or another tree; to clip all arrays is always safe
        return jax.tree.map(lambda x: True, params)
    reached = [place < len(leaves) for place in range(len(program.invars))]
    reached, results = passes.fixed_point(lambda now: _dependence.dependent(program, now, {}), reached, operator.or_)
    return jax.tree.unflatten(structure, results[: len(leaves)])
