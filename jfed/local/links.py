"""Client optimizers: links for their chain, and batches that add up to a larger one.

A client optimizer may take the extra arguments `anchor` (the round's global params), `round` (rounds
completed before this one), `epoch` (passes over the client's examples completed in this round), `value`
(the batch loss), `extra` (what the method sends to all clients) and `memory` (what it remembers of the
client).

`optax.MultiSteps` steps once in k batches. A client has few batches in a round, perhaps fewer than k, and its optimizer
starts anew in the next, so the client's last step also applies what is left over. With `optax.contrib.schedule_free` it
leads to the parameters to evaluate. Optimizers that evaluate the loss themselves, as L-BFGS, line searches and SAM do,
are refused.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from optax.contrib import ScheduleFreeState

from jfed import tree
from jfed._base import _origins, _validate
from jfed._training import _optimizer
from jfed.core import Tree

accumulates = functools.partial(_optimizer.nodes, kind=(optax.MultiStepsState, ScheduleFreeState))
"""`(state) -> list`, not empty if the optimizer wants to know which step is a client's last."""


@_origins.recorded
def scale_by_round(factor: Callable[[jax.Array], jax.Array]) -> optax.GradientTransformationExtraArgs:
    """Multiplies a client's steps by `factor(round)`: a learning rate that decays over rounds.

    >>> import jax.numpy as jnp
    >>> halve = optax.chain(optax.sgd(1.0), scale_by_round(lambda r: 0.5**r))
    >>> print(halve.update(jnp.array(8.0), halve.init(jnp.array(0.0)), round=2)[0])
    -2.0
    """

    def update_fn(updates, state, params=None, *, round, **extra_args):
        del params, extra_args
        return jax.tree.map(lambda u: (u * factor(round)).astype(u.dtype), updates), state

    return optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), update_fn)


@_origins.recorded
def proximal(mu: float) -> optax.GradientTransformationExtraArgs:
    """Adds the gradient of `mu / 2 |w - w_t|^2`, the pull back to the round's global model (FedProx, arXiv:1812.06127).

    Put it before the optimizer: `optax.chain(proximal(0.1), optax.sgd(0.01))`.

    >>> import jax.numpy as jnp
    >>> pull = proximal(0.5)
    >>> print(pull.update(jnp.array(1.0), pull.init(jnp.array(0.0)), jnp.array(3.0), anchor=jnp.array(1.0))[0])
    2.0
    """
    _validate.at_least_zero("proximal", "mu", mu, "mu=0 gives FedAvg, and values from 0.01 to 1 are usual")
    return add(lambda params, anchor, **_: jax.tree.map(lambda w, w_t: mu * (w - w_t), params, anchor))


@_origins.recorded
def add(term: Callable[..., Tree]) -> optax.GradientTransformationExtraArgs:
    """Adds `term(params, anchor=..., extra=..., memory=..., ...)` to the gradient, in its dtypes."""

    def update_fn(updates, state, params=None, **extra_args):
        return jax.tree.map(lambda u, a: (u + a).astype(u.dtype), updates, term(params, **extra_args)), state

    return optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), update_fn)


def client_optimizer(where: str, given: Any) -> optax.GradientTransformationExtraArgs:
    """An optimizer for local training; if it `accumulates`, it takes a further argument `last`."""
    many = getattr(given.update, "__self__", None) if isinstance(given, optax.GradientTransformation) else given
    adds_up = isinstance(many, optax.MultiSteps)
    optimizer = _optimizer.transform_of(where, "optimizer", _with_rest(many) if adds_up else given)

    def init_fn(params: Tree) -> Tree:
        state = optimizer.init(params)
        if not adds_up and _optimizer.nodes(state, optax.MultiStepsState):
            raise ValueError(
                f"{where}(optimizer with optax.MultiSteps inside): a client would lose the gradients that are still "
                "accumulated after its last step. To avoid this, make MultiSteps the outermost transform, as in "
                "optax.MultiSteps(optax.chain(...), k)."
            )
        return state

    def update_fn(
        updates: Tree, state: Tree, params: Tree = None, *, last: Any = False, **extra_args: Any
    ) -> tuple[Tree, Tree]:
        further = {"last": last} if adds_up else {}
        updates, state = optimizer.update(updates, state, params, **extra_args, **further)
        if not _optimizer.nodes(state, ScheduleFreeState):
            return updates, state
        end = _optimizer.evaluated(optax.apply_updates(params, updates), state)
        return jax.tree.map(lambda u, x, p: jnp.where(last, (x - p).astype(u.dtype), u), updates, end, params), state

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _with_rest(many: optax.MultiSteps) -> optax.GradientTransformationExtraArgs:
    def update_fn(
        updates: Tree, state: optax.MultiStepsState, params: Tree = None, *, last: Any = False, **extra_args: Any
    ) -> tuple[Tree, optax.MultiStepsState]:
        gradient = updates
        updates, state = many.update(gradient, state, params, **extra_args)
        rest = jax.tree.map(lambda sum_, g: sum_.astype(g.dtype), state.acc_grads, gradient)
        step, after = many.inner_opt.update(rest, state.inner_opt_state, params, **extra_args)
        left_over = last & (state.mini_step > 0)
        if _optimizer.nodes(after, ScheduleFreeState):  # else the state may stay: no step follows the last
            state = state._replace(inner_opt_state=tree.select(left_over, after, state.inner_opt_state))
        return jax.tree.map(lambda u, s: jnp.where(left_over, s.astype(u.dtype), u), updates, step), state

    return optax.GradientTransformationExtraArgs(many.init, update_fn)
