"""Checks and adapts optax optimizers."""

import abc
import functools
import inspect
import re
import types
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from optax.contrib import ScheduleFreeState

from jfed import messages, tree
from jfed._base import _axis, _validate
from jfed._training import _callers, _draws, _effects, _keys
from jfed.core import Tree

_ASKS_FOR_MORE = re.compile(
    r"[\w.<>]*update\w*\(\) (missing|got an unexpected)|\w+ must be provided|.* attribute '?fast\b"
)
"""Errors of optimizers that are called with other arguments than they need: line searches, SAM, Lookahead."""

_OPTIMIZERS = "optimizer", "server", "inner", "outer", "dense_optimizer", "distill", "digest"
"""The arguments whose transform must return a step."""


def _example_for(name: str) -> str:
    """What an error suggests for an argument that takes a transform."""
    if name in _OPTIMIZERS:
        return "an optax optimizer, such as optax.sgd(0.1)"
    if name == "aggregator":
        return "an aggregation rule, such as aggregate.median()"
    return "a compressor, such as compress.top_k(0.01)"


def transform_of(where: str, name: str, given: Any) -> optax.GradientTransformationExtraArgs:
    """An optax transformation that may be called with extra arguments; of `optax.MultiSteps`, its own.

    >>> transform_of("federated", "server", optax.adam)
    Traceback (most recent call last):
    ...
    ValueError: federated(server=<function adam>): this is not an optax transform; give an optax optimizer, ...

    An optimizer that asks for more than it is given, such as L-BFGS for the loss as a function, is refused when it is
    traced.
    """
    if isinstance(given, optax.MultiSteps):
        given = given.gradient_transformation()
    if isinstance(given, str) and name in ("uplink", "compressor"):
        raise ValueError(
            f"{where}({name}={given!r}): {name} must be an optax transform, not a string. Write "
            f"compress.named({given!r})."
        )
    if not all(callable(getattr(given, name, None)) for name in ("init", "update")):  # as optax looks at it
        shown = f"<function {given.__name__}>" if hasattr(given, "__name__") else repr(given)
        raise ValueError(f"{where}({name}={shown}): this is not an optax transform; give {_example_for(name)}.")
    optimizer = optax.with_extra_args_support(given)

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        state, replaced = _draws.numbered(state)
        try:
            returned = optimizer.update(updates, state, params, **extra_args)
        except (TypeError, ValueError, AttributeError) as error:
            if not _ASKS_FOR_MORE.match(str(error)):
                raise
            given = ", ".join(["a gradient", *extra_args])
            raise ValueError(
                f"{where}({name}): its update function needs arguments that jfed does not pass ({error}). jfed passes "
                f"only {given}. Use {_example_for(name)}, that needs nothing else."
            ) from error
        if not isinstance(returned, tuple | list) or len(returned) != 2:
            raise ValueError(
                f"{where}({name}): the transform's update function must return a pair. End that function with `return "
                "updates, state`."
            )
        updates, state = returned
        if name in _OPTIMIZERS:
            refuse_messages(
                f"{where}({name})", updates, "this optimizer returns a compressed message instead of a parameter update"
            )
        return updates, _draws.restored(state, replaced)

    return optax.GradientTransformationExtraArgs(optimizer.init, update_fn)


def links(transform: Any) -> list[Callable]:
    """The `update` of each link of an `optax.chain`, also of a nested or named one; `optax.identity` is left out.

    What a link declares is a mark on that function. Any other transform is its own single link.

    >>> len(links(optax.chain(optax.identity(), optax.chain(optax.scale(2.0), optax.clip(1.0)))))
    2
    """
    update = _effects.behind_witness(getattr(transform, "update", transform))
    code = getattr(update, "__code__", None)
    if code is optax.identity().update.__code__:
        return []
    if code not in _codes_of_chains():
        return [update]
    held = [cell.cell_contents for cell in update.__closure__]
    parts = jax.tree.leaves(held, is_leaf=lambda node: isinstance(node, optax.GradientTransformation))
    return [link for part in parts if not isinstance(part, str) for link in links(part)]


def is_scaled_afterwards(update: Callable) -> bool:
    """Whether a chain that is calling this `update` multiplies its result, as an optimizer does by its rate."""
    scaling = optax.scale(1.0).update.__code__, optax.scale_by_schedule(optax.constant_schedule(1.0)).update.__code__
    for held in _callers.containers():
        parts = [part[-1] if isinstance(part, tuple) and part else part for part in held]  # as in `optax.named_chain`
        parts = [part for part in parts if inspect.isfunction(getattr(part, "update", part))]
        chain = [link for part in parts for link in links(part)]
        later = chain[chain.index(update) + 1 :] if update in chain else []
        for link in (link for link in later if getattr(link, "__code__", None) in scaling):
            factors = [cell.cell_contents for cell in link.__closure__ or ()]
            if not any(isinstance(factor, int | float) and factor == 1 for factor in factors):
                return True
    return False


@functools.cache
def _codes_of_chains() -> list[types.CodeType]:
    """The code of the functions by which optax only passes an update from one link to the next."""
    plain = optax.GradientTransformation(*optax.identity())
    chains = optax.chain(plain), optax.named_chain(("link", plain)), optax.with_extra_args_support(plain)
    return [chain.update.__code__ for chain in chains]


def widened(optimizer: optax.GradientTransformationExtraArgs) -> optax.GradientTransformationExtraArgs:
    """The same optimizer in float32 or better: in half precision squares of updates vanish, and long sums stall."""

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        return optimizer.update(tree.wide(updates), state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(lambda params: optimizer.init(tree.wide(params)), update_fn)


def check_precision(trained: Tree) -> None:
    """Warns if parameters that are trained have too few digits for small steps."""
    dtypes = map(jnp.result_type, jax.tree.leaves(trained))
    if any(jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4 for dtype in dtypes):
        messages.warn(
            messages.DoubtfulTraining,
            "training in half precision: steps below about 1/256 of a parameter in bfloat16, or 1/2048 in float16, "
            "are rounded away",
            "Convert the parameters to float32 with jfed.tree.wide(params), and use models.mixed_precision(model) to "
            "compute in 16 bits. For a pretrained model, you can instead train with models.lora",
        )


def stepped(params: Tree, updates: Tree) -> Tree:
    """`optax.apply_updates`, which warns if small updates would be lost."""
    check_precision(params)
    return optax.apply_updates(params, updates)


def check_rate(where: str, rate: optax.ScalarOrSchedule, cure: str) -> None:
    """Raises a `ValueError` unless a learning rate is a schedule, traced, or a finite number above 0."""
    if not callable(rate):
        _validate.positive(where, "learning_rate", rate, cure)


def strongly_typed(tree: Tree) -> Tree:
    """Arrays of the dtypes that an update returns: a second call then needs no program of its own.

    Typed keys become portable, since each client draws from its own.
    """

    def one(x: Any) -> jax.Array:
        dtype = jnp.result_type(x)
        return _keys.portable(x) if jnp.issubdtype(dtype, jax.dtypes.prng_key) else jnp.asarray(x, dtype)

    return jax.tree.map(one, tree)


def for_each(states: Tree, count: int) -> Tree:
    """States with leaves [count, ...]; a single number that a user has set, such as an injected rate, is repeated."""
    return jax.tree.map(lambda x: x if jnp.ndim(x) else jnp.full(count, x, jnp.result_type(x)), states)


def unshared(state: Tree, others: Tree = ()) -> Tree:
    """Copies the arrays that a state has twice, or in common with other arguments; JAX cannot donate such."""
    seen = {id(x) for x in jax.tree.leaves(others)}

    def one(x: Any) -> Any:
        is_shared = isinstance(x, jax.Array) and id(x) in seen
        seen.add(id(x))
        return jnp.copy(x) if is_shared else x

    return jax.tree.map(one, state)


class SummedByServer(metaclass=abc.ABCMeta):  # noqa: B024
    """States of an uplink whose sum over clients the server keeps; their classes `register` here."""


def unless_lost(state: Tree, before: Tree, mean: Tree, axis_name: Any) -> Tree:
    """The state of an uplink after a step; if the server sums it, the old one unless the mean is finite.

    Args:
      state: after the step.
      before: the step.
      mean: of the messages of all senders.
      axis_name: of the senders. Beside another axis no device sees the whole mean, so the new state always counts.

    Returns:
      One of the two states.
    """
    if not nodes(state, SummedByServer) or _axis.others_than(axis_name):
        return state
    return tree.select(tree.all_finite(mean), state, before)


class Message(metaclass=abc.ABCMeta):  # noqa: B024
    """Nodes that stand for an array in a compressed form; their class `register`s here."""


def refuse_messages(
    where: str, updates: Tree, what: str = "it got a compressed message, but needs plain arrays"
) -> None:
    """Raises a `ValueError` if a tree holds compressed arrays."""
    if nodes(updates, Message):
        raise ValueError(f"{where}: {what}. Put compress.decoded() directly after the compressor.")


def nodes(state: Tree, kind: type | tuple[type, ...]) -> list[Any]:
    """The states of this kind in that of an optimizer, such as `optax.MaskedState`."""
    found = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, kind))
    return [node for node in found if isinstance(node, kind)]


def state_has(optimizer: optax.GradientTransformation, params: Tree, kind: type) -> bool:
    """Whether a link of the optimizer keeps a state of this kind."""
    return bool(nodes(jax.eval_shape(optimizer.init, params), kind))


def evaluated(params: Tree, state: Tree) -> Tree:
    """The parameters to evaluate: `optax.contrib.schedule_free` takes gradients at others.

    >>> print(evaluated(jnp.array(6.5), optax.contrib.schedule_free_sgd(b1=0.5).init(jnp.array(6.0))))
    7.0
    """
    if isinstance(state, dict) and isinstance(params, dict) and state.keys() == params.keys():  # one for each part
        return {name: evaluated(part, state[name]) for name, part in params.items()}
    for held in nodes(state, ScheduleFreeState):

        def one(z: Any, y: Tree, b1: jax.Array = held.b1) -> Tree:
            return y if isinstance(z, optax.MaskedNode) else ((y - (1 - b1) * z) / b1).astype(y.dtype)

        moved = jax.tree.map(one, held.z, params, is_leaf=lambda node: isinstance(node, optax.MaskedNode))
        params = tree.with_running(moved, params)
    return params
