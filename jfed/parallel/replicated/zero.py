"""ZeRO: data-parallel training in which each worker keeps the optimizer's state of its share of the model only.

Gradients are reduce-scattered, each worker updates its share, and an all-gather reassembles the model: the bytes of an
all-reduce, and an n-th of the state (Rajbhandari et al. 2020, arXiv:1910.02054).

    zero1    optimizer states are sharded: gradients of microbatches are added up, then reduce-scattered once
    zero2    gradients too: each microbatch's is reduce-scattered at once, and a worker adds up its share only

Each leaf is split separately, and its last share padded: bytes and states below are up to that. An elementwise
optimizer updates shares. Any other, such as one that looks at norms, sees whole arrays: gradients and its state are
gathered.

Notation: n workers, B examples in a batch, m microbatches, k bytes of the model.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import Mesh

from jfed._base import _running, _validate
from jfed._base._axis import cut, joined, uncut
from jfed._distributed import _explicit
from jfed._host import _machine
from jfed._jax import passes, programs
from jfed._storage._checkpoints.workers import has_rows_for_workers
from jfed._training import _optimizer
from jfed.core import Algorithm, Tree
from jfed.parallel._elementwise import on_parts
from jfed.parallel.replicated import _losses, _workers
from jfed.parallel.replicated.data import accumulated, squared_length
from jfed.tree import wide, with_running, without_running


def _regrouped(stored: "ZeroState", like: "ZeroState") -> "ZeroState | None":
    """A stored state for other workers; None if the optimizer has an array that is not shaped like its parameter."""
    sizes = sorted(((path, x.size) for path, x in jax.tree.leaves_with_path(stored.params)), key=lambda x: -len(x[0]))

    def one(path: tuple, x: np.ndarray, new: Any) -> np.ndarray | None:
        if x.ndim == 1:  # a number that all workers hold
            return np.full(new.shape, x[0])
        size = next((size for end, size in sizes if path[len(path) - len(end) :] == end), 0)
        if any(shape[1] != -(-size // shape[0]) for shape in (x.shape, new.shape)):
            return None
        with jax.default_device(_machine.cpu()):
            return np.asarray(cut(uncut(jnp.reshape(x, (len(x), -1)), size), new.shape[0])).reshape(new.shape)

    optimizer = jax.tree.map_with_path(one, stored.optimizer, like.optimizer)
    is_whole = len(jax.tree.leaves(optimizer)) == len(jax.tree.leaves(like.optimizer))
    return stored._replace(optimizer=optimizer) if is_whole else None


@has_rows_for_workers("optimizer", regroup=_regrouped)
class ZeroState(NamedTuple):
    """State of `zero1` and `zero2` between two steps."""

    params: Tree
    optimizer: Tree  # leaves [n, ...], over each worker's share: of a leaf of d numbers, [ceil(d / n), 1, ...]
    step: jax.Array  # [] int32, steps completed


@_explicit.takes_mesh
def zero1(
    loss: Callable,
    optimizer: optax.GradientTransformation,
    *,
    workers: Mesh | int,
    reduce_scatter: Callable | None = None,
    all_gather: Callable | None = None,
    accumulate: int = 1,
    clip_norm: float | None = None,
    separate: bool = False,
    gradient_norm: bool = False,
) -> Algorithm:
    """Data-parallel training with the optimizer's state sharded over workers (ZeRO, stage 1).

    Guarantees:
      * It equals `data_parallel`, with any optimizer.

    Sent by a worker: 2 k (n - 1) / n bytes a step on a ring; with an optimizer that is not elementwise also the model,
    the gradient and the optimizer's state.

    Args:
      loss: `(params, batch, key) -> [B]`, or their mean, or a pair `(total, count)` for a mean over tokens.
      optimizer: an optax optimizer that needs no more than the gradient, the parameters and `value`, the loss.
      workers: a mesh, all of whose devices take part, or a number of workers to simulate on one device.
      reduce_scatter: a function of `(x, axis_name)` that maps leaves [n, ...] to [...], such as
        `jfed.collectives.ring_reduce_scatter`; by default JAX's own.
      all_gather: a function of `(x, axis_name)` that maps leaves [...] to [n, ...]; by default JAX's own.
      accumulate: the number of microbatches, m, over which each worker accumulates gradients.
      clip_norm: if given, the gradient is clipped to this global norm before the optimizer, for which a worker sends
        one number. Prefer it to the equivalent `optax.clip_by_global_norm`, with which every worker gathers the whole
        state in every step.
      separate: whether to treat each microbatch as a batch of its own, whose examples may influence each other, as in
        batch normalisation per worker. The result then depends on n and m.
      gradient_norm: adds the metric `"gradient_norm"`, the Euclidean norm before clipping. A worker sends one number.

    Returns:
      An `Algorithm` whose round is one optimizer step on a batch with leaves [B, ...].

    >>> method = zero1(lambda w, x, key: jnp.sum((w[None] - x) ** 2, 1) / 2, optax.adam(0.5), workers=2)
    >>> state, _ = jax.jit(method.round)(method.init(jnp.zeros(3)), jnp.ones((4, 3)), jax.random.key(0))
    >>> print(state.params.round(3), state.optimizer[0].mu.shape)
    [0.5 0.5 0.5] (2, 2)
    """
    return _zero(
        "zero1", loss, optimizer, workers, reduce_scatter, all_gather, accumulate, clip_norm, separate, gradient_norm
    )


@_explicit.takes_mesh
def zero2(
    loss: Callable,
    optimizer: optax.GradientTransformation,
    *,
    workers: Mesh | int,
    reduce_scatter: Callable | None = None,
    all_gather: Callable | None = None,
    accumulate: int = 1,
    clip_norm: float | None = None,
    separate: bool = False,
    gradient_norm: bool = False,
) -> Algorithm:
    """`zero1` with the gradients of microbatches sharded, too (ZeRO, stage 2).

    Sent by a worker: (m + 1) k (n - 1) / n bytes a step on a ring.

    Args:
      loss: `(params, batch, key) -> [B]`, or their mean, or a pair `(total, count)` for a mean over tokens.
      optimizer: an optax optimizer that needs no more than the gradient, the parameters and `value`, the loss.
      workers: a mesh, all of whose devices take part, or a number of workers to simulate on one device.
      reduce_scatter: a function of `(x, axis_name)` that maps leaves [n, ...] to [...], such as
        `jfed.collectives.ring_reduce_scatter`; by default JAX's own.
      all_gather: a function of `(x, axis_name)` that maps leaves [...] to [n, ...]; by default JAX's own.
      accumulate: the number of microbatches, m, over which each worker accumulates gradients.
      clip_norm: if given, the gradient is clipped to this global norm before the optimizer, for which a worker sends
        one number. Prefer it to the equivalent `optax.clip_by_global_norm`, with which every worker gathers the whole
        state in every step.
      separate: whether to treat each microbatch as a batch of its own, whose examples may influence each other, as in
        batch normalisation per worker. The result then depends on n and m.
      gradient_norm: adds the metric `"gradient_norm"`, the Euclidean norm before clipping. A worker sends one number.

    Returns:
      An `Algorithm` whose round is one optimizer step on a batch with leaves [B, ...].

    >>> method = zero2(lambda w, x, key: jnp.sum((w[None] - x) ** 2, 1) / 2, optax.sgd(0.5), workers=2, accumulate=2)
    >>> state, metrics = jax.jit(method.round)(method.init(jnp.zeros(3)), jnp.ones((4, 3)), jax.random.key(0))
    >>> print(state.params, metrics["loss"])
    [0.5 0.5 0.5] 1.5
    """
    return _zero(
        "zero2", loss, optimizer, workers, reduce_scatter, all_gather, accumulate, clip_norm, separate, gradient_norm
    )


def _zero(
    where: str,
    loss: Callable,
    optimizer: optax.GradientTransformation,
    workers: Any,
    reduce_scatter: Callable | None,
    all_gather: Callable | None,
    accumulate: int,
    clip_norm: Any,
    separate: bool,
    gradient_norm: bool,
) -> Algorithm:
    team = _workers.of(where, workers)
    optimizer = _optimizer.transform_of(where, "optimizer", optimizer)
    for name, value in (("reduce_scatter", reduce_scatter), ("all_gather", all_gather)):
        if value is not None and not callable(value):
            raise ValueError(
                f"{where}({name}={value!r}): it must be a function of (x, axis_name). Give one such as "
                f"jfed.collectives.ring_{name}."
            )
    if clip_norm is not None:
        _validate.positive(where, "clip_norm", clip_norm, "use 1.0, which is usual, or None for no gradient clipping")
    _validate.flags(where, gradient_norm=gradient_norm)
    reduce_scatter = _reduce_scatter if reduce_scatter is None else reduce_scatter
    all_gather = _all_gather if all_gather is None else all_gather
    one = _losses.total_and_gradient(where, loss)

    def scattered(gradient: Tree) -> Tree:
        shares = jax.tree.map(lambda g: _shares(g, team), gradient)
        return _workers.over_workers(team, lambda x: reduce_scatter(x, team.axis_name), shares)

    def clipped(gradient: Tree) -> Tree:
        squares = sum(jnp.sum(jnp.square(wide(g))) for g in jax.tree.leaves(without_running(gradient)))
        norm = jnp.sqrt(lax.psum(squares, team.axis_name))
        short = jax.tree.map(lambda g: jnp.where(norm < clip_norm, g, (g / norm).astype(g.dtype) * clip_norm), gradient)
        return with_running(short, gradient)

    def share_of(params: Tree, batch: Tree, key: jax.Array) -> tuple[Tree, Tree]:
        value, gradient = one(params, batch, key)
        return value, scattered(gradient)

    def init_fn(params: Tree) -> ZeroState:
        params = _workers.placed(team, params)
        states = _workers.each(team, lambda p: _of_shares(optimizer, p, team).init(_own(p, team)))(params)
        return _workers.placed(team, ZeroState(params, states, jnp.zeros((), jnp.int32)))

    def step(before: ZeroState, parts: Tree, key: jax.Array) -> tuple[ZeroState, dict]:
        params, state, count = before
        mine, key = _own(params, team), jax.random.fold_in(key, lax.axis_index(team.axis_name))
        if where == "zero2":
            value, gradient = accumulated(share_of, mine)(params, parts, key)
        else:
            value, gradient = accumulated(one, params)(params, parts, key)
            gradient = scattered(gradient)
        value, gradient = _losses.over_count(lax.pmean(value, team.axis_name), gradient, mine)
        metrics = {"loss": value}
        if gradient_norm:
            metrics["gradient_norm"] = jnp.sqrt(lax.psum(squared_length(gradient), team.axis_name))
        gradient = gradient if clip_norm is None else clipped(gradient)
        updates, state = _running.beside_statistics(_of_shares(optimizer, params, team)).update(
            gradient, state, mine, value=value
        )
        whole = all_gather(_optimizer.stepped(mine, updates), team.axis_name)
        params = jax.tree.map(lambda p, w: uncut(w.reshape(team.count, -1), p.size).reshape(p.shape), params, whole)
        return ZeroState(params, state, count + 1), metrics

    spread = _workers.stepping(team, step, ZeroState, "optimizer")
    round_fn = _workers.in_microbatches(where, team, loss, spread, accumulate, separate)
    return Algorithm(init_fn, round_fn, lambda state: state.params)


def _shares(x: jax.Array, team: _workers.Workers) -> jax.Array:
    """All workers' shares of an array [...], with as many axes: [n, ceil(d / n), 1, ...]."""
    rows = cut(x.reshape(-1), team.count)
    return rows.reshape(*rows.shape, *(1,) * (x.ndim - 1))


def _own(tree: Tree, team: _workers.Workers) -> Tree:
    """This worker's share of every leaf."""
    me = lax.axis_index(team.axis_name)
    return jax.tree.map(lambda x: lax.dynamic_index_in_dim(_shares(x, team), me, keepdims=False), tree)


def _of_shares(
    optimizer: optax.GradientTransformationExtraArgs, params: Tree, team: _workers.Workers
) -> optax.GradientTransformationExtraArgs:
    """An optimizer for a worker's shares of the params, with the effect of `optimizer` on the whole.

    Shares are [ceil(d / n), 1, ...], with as many axes as the parameter. The state is split likewise; all workers hold
    its numbers, except those that belong to a parameter that is a number.
    """

    def cut_shape(shape: tuple[int, ...]) -> tuple[int, ...]:
        return (-(-math.prod(shape) // team.count), *(1,) * (len(shape) - 1))

    def whole(x: jax.Array, like: Any) -> jax.Array:
        if not x.ndim:
            return x
        return uncut(lax.all_gather(x.reshape(-1), team.axis_name), like.size).reshape(like.shape)

    def evaluated(f: Callable, like: tuple[Tree, ...], shares: tuple[Tree, ...], results: Tree) -> Tree:
        """`f` of whole arrays shaped `like`, from their shares; `results` has the shapes of the result's shares."""
        program, given = jax.make_jaxpr(f)(*like), [jnp.asarray(x) for x in jax.tree.leaves(shares)]
        kinds, structure = jax.tree.flatten(results)
        found = on_parts(program, given)
        if found is None:
            found = programs.run(
                passes.inline(program).program,
                *(whole(*pair) for pair in zip(given, jax.tree.leaves(like), strict=True)),
            )
            found = [_own(x, team) if kind.shape else x for x, kind in zip(found, kinds, strict=True)]
        leaves = [jnp.broadcast_to(x, kind.shape) for x, kind in zip(found, kinds, strict=True)]
        return jax.tree.unflatten(structure, leaves)

    small = jax.tree.map(lambda x: jax.ShapeDtypeStruct(cut_shape(x.shape), x.dtype), params)
    like, kept = (jax.eval_shape(optimizer.init, tree) for tree in (params, small))
    same = jax.tree.structure(kept) == jax.tree.structure(like)  # type: ignore[operator]
    kept = kept if same else like  # masks may look at shapes
    states = jax.tree.map(
        lambda x, y: jax.ShapeDtypeStruct(cut_shape(x.shape) if x.shape or y.shape else (), x.dtype), like, kept
    )

    def update_fn(updates: Tree, state: Tree, mine: Tree, **extra: Any) -> tuple[Tree, Tree]:
        def update(gradient: Tree, state: Tree, params: Tree, extra: Tree) -> tuple[Tree, Tree]:
            return optimizer.update(gradient, state, params, **extra)

        return evaluated(update, (params, like, params, extra), (updates, state, mine, extra), (small, states))

    return optax.GradientTransformationExtraArgs(
        lambda mine: evaluated(optimizer.init, (params,), (mine,), states), update_fn
    )


def _reduce_scatter(x: Tree, axis_name: Any) -> Tree:
    return joined(lambda rows: lax.psum_scatter(rows, axis_name), x, lead=1)


def _all_gather(x: Tree, axis_name: Any) -> Tree:
    return joined(lambda part: lax.all_gather(part, axis_name), x)
