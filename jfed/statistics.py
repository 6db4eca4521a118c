"""Running statistics of a model, as in batch normalisation, which are averaged but not trained by descent.

Batch normalisation keeps a running mean and variance for evaluation. They are part of `params`, so that clients send
them and servers average them. A node `Running` separates them from weights.

In jfed's rounds, and in a step that `updating` declares, `measure` defines their gradient as `old - new`. An optimizer
from `with_running_statistics` subtracts that without scaling, so that the new statistics replace the old ones. If a
loss runs a layer several times, `vjp` takes the mean of these gradients, and leaves out what the loss itself adds
there, as by a penalty on all parameters. Elsewhere a derivative is the true one, but the gradient at the statistics of
a model in training is refused, since it could be meant either way.
"""

import functools
from collections.abc import Callable
from typing import Any, Literal, NamedTuple, cast

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import ClosedJaxpr, jaxpr_as_fun

from jfed import _reverse
from jfed._base import _axis, _tracing
from jfed._base._running import (
    Label,
    Running,
    as_step,
    beside_statistics,
    is_running,
    require_step,
    statistics_of,
    with_statistics,
)
from jfed._jax import bodies, compatibility, dataflow, programs
from jfed._programs import _pruning
from jfed._reverse import factors as _factors
from jfed._reverse import steps as _steps
from jfed._reverse import updates as _updates
from jfed.core import Tree

__all__ = ["Auxiliary", "Running", "is_running", "measure", "scale", "updating", "vjp", "with_running_statistics"]


class Auxiliary(NamedTuple):
    """A node that a method trains beside the model, and that is no part of it, such as the length of a client's path.

    Attributes:
      value: any tree of arrays.
    """

    value: Tree


def updating[Step: Callable[..., Any]](step: Step) -> Step:
    """Declares a training step of your own, within which the gradient at running statistics is their update.

    jfed's methods need no such declaration. The step must be pure, as for `jax.jit`. A derivative through it is its
    finite difference, as that through a round. The step must hold the optimizer too, and is refused unless its
    sums and factors show that the statistics move by their mean update.
    Under `jax.disable_jit` there is no program to check.

    >>> optimizer = with_running_statistics(optax.sgd(0.1))
    >>> @updating
    ... def step(params):
    ...     gradient = jax.grad(lambda params: measure(1.0, params["mean"].value, 2.0))(params)
    ...     return optax.apply_updates(params, optimizer.update(gradient, optimizer.init(params))[0])
    >>> print(step({"mean": Running(jnp.array(5.0))})["mean"].value)
    2.0
    """

    @functools.wraps(step)
    def step_fn(*args: Any, **kwargs: Any) -> Any:
        is_whole = not _tracing.now().is_in_step

        def check(program: ClosedJaxpr) -> bool:
            _steps.check_declared(program, "_measure", is_whole=is_whole)
            return False

        with _tracing.changed(is_in_step=True, axes_of_step=jax.sharding.get_abstract_mesh().manual_axes):
            if jax.config.jax_disable_jit:
                return step(*args, **kwargs)
            call = functools.partial(step, *args, **kwargs)
            return programs.computed_by(lambda program: jaxpr_as_fun(program)(), call, unless=check)

    return cast(Step, _reverse.calling(step_fn))


def measure(output: Tree, old: Tree, new: Tree) -> Tree:
    """Returns `output`, and within `updating` defines `old - new` as the gradient at `old`.

    A model calls it in training, so that the gradient of any loss updates its running statistics. The methods of jfed
    average the gradients of several calls; in a training loop of your own, `vjp` does that. Statistics that the devices
    of a `jax.shard_map` share get the mean of their gradients.

    Args:
      output: the model's predictions.
      old: the value of a `Running` node.
      new: the updated statistics, of the same structure.

    Returns:
      `output`, unchanged.

    >>> print(measure(1.0, old=jnp.array(5.0), new=jnp.array(2.0)))
    1.0
    """
    if not _tracing.now().is_in_step:
        return _updates.without_gradient_at(old, output)
    axes = jax.sharding.get_abstract_mesh().manual_axes
    if _tracing.now().axes_of_step not in (None, axes) and not compatibility.checks_types():
        raise ValueError(
            f"statistics.updating: the step has a map over {axes} with check_vma=False, around which a gradient would "
            "add up the devices' updates of running statistics. Put @statistics.updating inside the map, or take the "
            "gradient by statistics.vjp."
        )
    with _reverse.for_optimizers():
        return _measure(output, old, new)


@jax.custom_vjp
def _measure(output: Tree, old: Tree, new: Tree) -> Tree:
    del old, new
    return output


def _measure_forward(output: Tree, old: Tree, new: Tree) -> tuple[Tree, Tree]:
    # Second derivatives are those of the loss alone; the derivative of a round passes, see `_reverse.mending`.
    change = jax.lax.stop_gradient(jax.tree.map(lambda o, n: (o - n).astype(jnp.result_type(o)), old, new))
    return output, jax.tree.map(_mean_over_devices, change, old)


def _mean_over_devices(change: jax.Array, old: jax.Array) -> jax.Array:
    """Statistics that the devices of a `shard_map` share move by the mean of their changes."""
    axes = _axis.varying_axes(change) - _axis.varying_axes(old)
    return jax.lax.pmean(change, tuple(sorted(axes))) if axes else change


def _measure_backward(change: Tree, output: Tree) -> tuple[Tree, Tree, None]:
    pulled = _tracing.now().pulls_statistics
    if pulled == "counts":  # a layer that a pass does not use has no change
        change = jax.tree.map(lambda x: jnp.where(jnp.any(x != 0), jnp.ones_like(x), x), change)
    if pulled != "sums":
        change = (Label.CHANGE if pulled else Label.UPDATE).on(change)
    # Zeros would flow on from `new` to `old`, and `vjp` would then count, and divide by 1, for a single pass too.
    return output, change, None


_measure.defvjp(_measure_forward, _measure_backward)


def vjp(function: Callable, *primals: Tree, has_aux: bool = False) -> tuple:
    """`jax.vjp` for a declared step, whose gradient at running statistics is their mean update over the forward passes.

    The sum of several changes would overshoot the batch statistics, and could make a variance negative. A pass counts
    for the layers that it uses, if the function's result depends on them. Only `measure` contributes to this gradient:
    a penalty that reads the statistics, such as a norm of all parameters, does not change them.

    Args:
      function: what to differentiate.
      *primals: its arguments, which may hold `Running` nodes.
      has_aux: whether it returns a pair whose second part is not differentiated.

    Returns:
      `(result, pull)` or `(result, pull, aux)`, as `jax.vjp` does.

    >>> twice = lambda mean: measure(1.0, mean.value, 2.0) + measure(1.0, mean.value, 4.0)
    >>> optimizer = with_running_statistics(optax.sgd(0.1))
    >>> @updating
    ... def step(mean):
    ...     (gradient,) = vjp(twice, mean)[1](1.0)
    ...     return optax.apply_updates(mean, optimizer.update(gradient, optimizer.init(mean))[0])
    >>> print(step(Running(jnp.array(5.0))).value)
    3.0
    """
    require_step("statistics.vjp", primals)
    return _vjp(function, *primals, has_aux=has_aux)


@as_step
def _vjp(function: Callable, *primals: Tree, has_aux: bool = False) -> tuple:
    result, summed, *aux = jax.vjp(function, *primals, has_aux=has_aux)  # type: ignore[call-overload]
    if not any(map(is_running, jax.tree.leaves(primals, is_leaf=is_running))):
        return result, summed, *aux

    def pull(cotangent: Tree) -> tuple:
        is_checked = _tracing.now().is_in_step and _tracing.now().pulls_statistics is None
        gradients, totals = averaged(cotangent)
        return with_statistics(gradients, Label.UPDATE.on(totals) if is_checked else totals)

    @as_step
    def averaged(cotangent: Tree) -> tuple[Tree, list[jax.Array]]:
        with _tracing.changed(pulls_statistics="sums"):
            backward, shapes = jax.make_jaxpr(summed, return_shape=True)(cotangent)
        structure = jax.tree.structure(shapes)
        gradients = jax.tree.unflatten(structure, jaxpr_as_fun(backward)(*jax.tree.leaves(cotangent)))
        totals = statistics_of(gradients)
        if _has_one_term(backward, statistics_of(jax.tree.unflatten(structure, backward.jaxpr.outvars))):
            return gradients, totals
        counting, reads_cotangent = _backward_pass(summed, cotangent, "counts")
        if reads_cotangent:  # the loss itself has a slope at the statistics, or is a call that hides whether it has
            changes = _pruning.labelled_terms(_backward_pass(summed, cotangent, "terms")[0], Label.CHANGE)
            totals = [x.array if x.is_pruned else total for total, x in zip(totals, changes, strict=True)]
            counting, _ = _needed(functools.partial(_counts, counting))
        if bodies.primitives(counting.jaxpr) & _factors.SUMS:
            passes = jaxpr_as_fun(counting)()
            totals = [total / jnp.maximum(count, 1) for total, count in zip(totals, passes, strict=True)]
        return gradients, totals

    return result, pull, *aux


def _has_one_term(backward: ClosedJaxpr, results: list[Any]) -> bool:
    """Whether these results of a backward pass are the changes of one forward pass, without a penalty."""
    jaxpr = backward.jaxpr
    part = programs.built(
        jaxpr.invars, jaxpr.eqns, results, jaxpr, dict(zip(jaxpr.constvars, backward.consts, strict=True))
    )
    needed = dataflow.without_unused(part, keeps_inputs=False)
    return not needed.in_avals and not bodies.primitives(needed.jaxpr) & _factors.SUMS


def _backward_pass(pull: Callable, cotangent: Tree, pulled: Literal["terms", "counts"]) -> tuple[ClosedJaxpr, bool]:
    """`_needed` for the gradients at running statistics, with labels on the changes that `measure` gives."""
    with _tracing.changed(pulls_statistics=pulled):
        return _needed(lambda cotangent: statistics_of(pull(cotangent)), cotangent)


def _counts(counting: ClosedJaxpr) -> list[jax.Array]:
    return [x.array for x in _pruning.labelled_terms(counting, Label.CHANGE)]


def _needed(function: Callable, *args: Tree) -> tuple[ClosedJaxpr, bool]:
    """The program of a function without unused operations and arguments, and whether it reads any argument."""
    program = dataflow.without_unused(jax.make_jaxpr(function)(*args), keeps_inputs=False)
    return program, bool(program.in_avals)


def scale(gradient: Tree, factor: jax.Array | float) -> Tree:
    """Multiplies only the `Running` nodes of a gradient by `factor`.

    With the number of examples as the factor, the gradient of one batch becomes a sum over examples.
    """

    def one(node: Tree) -> Tree:
        return (
            Label.WEIGHED.on(jax.tree.map(lambda x: (x * factor).astype(x.dtype), node)) if is_running(node) else node
        )

    return jax.tree.map(one, gradient, is_leaf=is_running)


def with_running_statistics(optimizer: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """Extends an optimizer to models with running statistics, from which it subtracts their gradient unscaled.

    `optimizer` gets zeros at `Running` nodes, so that they do not affect its norms, momenta and scales. So its masks
    and guards do not reach them, and a statistic whose update is not finite stays as it is. Without such nodes nothing
    changes. With them, it must be called in the step that takes the gradient; `updating` has an example.
    """
    extended = beside_statistics(optimizer)

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        if statistics_of(updates) and not _tracing.now().is_in_step:
            raise ValueError(
                "with_running_statistics: outside of a declared step, a gradient is the derivative of the loss, and "
                "does not update running statistics. Decorate the function that takes the gradient and calls the "
                "optimizer with @jfed.statistics.updating."
            )
        finite = [jnp.where(jnp.isfinite(x), x, 0) for x in statistics_of(updates)]
        return extended.update(with_statistics(updates, finite) if finite else updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(extended.init, update_fn)
