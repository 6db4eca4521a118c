"""The node of running statistics, which `jfed.statistics` offers, and the optimizers of jfed's own training."""

import contextlib
import enum
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.ad_checkpoint import checkpoint_name

from jfed._base import _tracing
from jfed.core import Tree


class Running(NamedTuple):
    """A node of `params` that holds running statistics.

    Attributes:
      value: the statistics, any tree of arrays.
    """

    value: Tree


Running.__module__ = "jfed.statistics"  # the name that stored states and descriptions of runs have


def is_running(node: Any) -> bool:
    """Whether a node of `params` holds running statistics; for `jax.tree.map(..., is_leaf=is_running)`."""
    return isinstance(node, Running)


class Label(enum.StrEnum):
    """The names by which an update of running statistics is found in a program."""

    CHANGE = "jfed_change_of_statistics"  # of one pass, which `statistics.vjp` counts
    UPDATE = "jfed_update_of_statistics"  # in the user's hands, from where a step is checked
    WEIGHED = "jfed_weighed_update"  # by `statistics.scale`
    PASSED = "jfed_passed_update"  # by the optimizer
    DROPPED = "jfed_dropped_update"  # by `tree.with_running`, in a declared step
    HELD = "jfed_held_update"  # by `carried`, before its function
    RELEASED = "jfed_released_update"  # by `carried`, after it

    def on(self, arrays: Tree, *details: object) -> Tree:
        """The same arrays with this label, which the details follow as words."""
        return jax.tree.map(lambda x: checkpoint_name(x, " ".join(map(str, (self, *details)))), arrays)


def statistics_of(tree: Tree) -> list[jax.Array]:
    """The leaves of all `Running` nodes."""
    return jax.tree.leaves(list(filter(is_running, jax.tree.leaves(tree, is_leaf=is_running))))


def with_statistics(tree: Tree, leaves: Iterable[jax.Array]) -> Tree:
    """`tree` with these leaves in its `Running` nodes."""
    remaining = iter(leaves)

    def one(node: Tree) -> Tree:
        return jax.tree.map(lambda _: next(remaining), node) if is_running(node) else node

    return jax.tree.map(one, tree, is_leaf=is_running)


def carried(name: str, function: Callable[[Tree], tuple], tree: Tree, summed_over: Any = ()) -> tuple:
    """`function(tree)`, whose first result the check of a step takes for the updates of `tree`, summed over some axes.

    Calls within each other need different names.
    """
    if not _tracing.now().is_in_step or not statistics_of(tree):
        return function(tree)

    def labelled(label: Label, tree: Tree, *details: object) -> Tree:
        return with_statistics(tree, (label.on(x, f"{name}{i}", *details) for i, x in enumerate(statistics_of(tree))))

    result, *rest = function(labelled(Label.HELD, tree))
    return labelled(Label.RELEASED, result, jax.lax.axis_size(summed_over)), *rest


@contextlib.contextmanager
def in_step() -> Iterator[None]:
    """Within this block, the gradient at running statistics is their update."""
    with _tracing.changed(is_in_step=True, axes_of_step=None):
        yield


def as_step(function: Callable[..., Any]) -> Callable[..., Any]:
    """The same function within `in_step`, which as a decorator could not be pickled."""

    @functools.wraps(function)
    def step_fn(*args: Any, **kwargs: Any) -> Any:
        with in_step():
            return function(*args, **kwargs)

    return step_fn


def require_step(where: str, params: Tree) -> None:
    """Refuses to hand out an update of running statistics where nothing checks what becomes of it."""
    if statistics_of(params) and not _tracing.now().is_in_step:
        raise ValueError(
            f"{where}: the model has running statistics, whose update an optimizer would take for a gradient. Decorate "
            "the step of gradient and optimizer with @jfed.statistics.updating, and wrap that optimizer in "
            "statistics.with_running_statistics."
        )


def beside_statistics(optimizer: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """`statistics.with_running_statistics` for updates that come from `statistics.vjp` or from trained models."""
    optimizer = optax.with_extra_args_support(optimizer)

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        if not any(map(is_running, jax.tree.leaves(updates, is_leaf=is_running))):
            return optimizer.update(updates, state, params, **extra_args)
        weights = jax.tree.map(
            lambda node: jax.tree.map(jnp.zeros_like, node) if is_running(node) else node, updates, is_leaf=is_running
        )
        with in_step():  # `optimizer` may be one of `with_running_statistics`
            moved, state = optimizer.update(weights, state, params, **extra_args)
        steps = [Label.PASSED.on(jnp.negative(x)) for x in statistics_of(updates)]
        return with_statistics(moved, itertools.cycle(steps)), state  # `optax.lookahead` moves two copies

    return optax.GradientTransformationExtraArgs(optimizer.init, update_fn)
