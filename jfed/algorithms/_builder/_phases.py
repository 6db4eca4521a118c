"""A phase of training with its own loss, optimizer, trained parameters and length."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _marks, _validate
from jfed.algorithms._work import remade
from jfed.core import ClientWork, Tree
from jfed.local._batching import Batching
from jfed.local.links import client_optimizer

Trains = Callable[[str], bool]
"""Whether a parameter is trained, by its path, such as "head/kernel"."""


class Phase(NamedTuple):
    """In what a phase differs from the method's local training; None stands for no difference."""

    loss: Callable | None = None
    optimizer: optax.GradientTransformation | None = None
    trains: Trains | None = None


def work_of(where: str, work: ClientWork, optimizer: Any, trains: Trains | None) -> ClientWork:
    """The same work with another optimizer, which moves only the parameters that are trained."""
    if optimizer is not None:
        own = client_optimizer(where, optimizer)
        work = remade(where, work, optimizer=lambda _: own)
    if trains is None:
        return work
    if not callable(trains):
        raise ValueError(
            f"{where}(trains={_validate.shown(trains)}): it is not a function. To select what trains, give a function "
            "of a parameter's path, such as model.is_head or lambda path: path.startswith('encoder/')."
        )
    return remade(where, work, optimizer=lambda inner: _only(where, inner, trains))


def with_frozen(params: Tree, trains: Trains | None) -> Tree:
    """The same parameters, through which a gradient reaches only those that are trained."""
    return params if trains is None else _map_frozen(jax.lax.stop_gradient, params, trains)


def steps_of(where: str, work: ClientWork, size: Any, steps: Any, epochs: int | None) -> jax.Array | None:
    """The local steps of a phase for clients with `size` examples; None if the user has given no length."""
    if epochs is None:
        return None if steps is None else jnp.broadcast_to(jnp.asarray(steps, jnp.int32), jnp.shape(size))
    if steps is not None:
        raise ValueError(
            f"{where}(steps=..., epochs={epochs}): steps and epochs both set the length of training. Leave out one of "
            "them."
        )
    _validate.at_least_one(where, "epochs", epochs, "to train for less than one epoch, pass steps instead")
    batch_size = _marks.of(work.steps).local_steps.batch_size
    if batch_size is None:
        raise ValueError(
            f"{where}(epochs={epochs}): this work does not declare its batch size, so epochs cannot be converted to "
            "steps. Pass steps instead of epochs."
        )
    batching = _marks.of(work.steps).local_steps.batching or Batching(batch_size)
    return jnp.where(size > 0, batching.steps(size, epochs), 0).astype(jnp.int32)


def _only(where: str, optimizer: optax.GradientTransformation, trains: Trains) -> optax.GradientTransformation:
    """Noise in the gradient and weight decay would move frozen parameters."""
    optimizer = optax.with_extra_args_support(optimizer)

    def init_fn(params: Tree) -> Tree:
        paths = list(tree.by_path(tree.trained(params)))
        if paths and not any(map(trains, paths)):
            raise ValueError(
                f"{where}(trains): it selects none of the parameters {_validate.shown(paths)}, so nothing would train. "
                "Make it return True for at least one of these paths."
            )
        return optimizer.init(params)

    def update_fn(gradient: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        updates, state = optimizer.update(_map_frozen(jnp.zeros_like, gradient, trains), state, params, **extra_args)
        return _map_frozen(jnp.zeros_like, updates, trains), state

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _map_frozen(function: Callable, params: Tree, trains: Trains) -> Tree:
    """Running statistics are never frozen, as in PyTorch."""
    frozen, _ = tree.split(tree.trained(params), lambda path: not trains(path))
    return tree.merged(jax.tree.map(function, frozen), params)
