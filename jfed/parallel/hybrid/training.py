"""Hybrid training, with one update of the dense layers a step or one after every turn.

Notation: n workers, b examples of each, B = n b in a batch; a layer has I inputs, O units.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import AbstractMesh, Mesh, PartitionSpec

from jfed import _reverse, mesh, statistics
from jfed._base import _running, _validate
from jfed._distributed import _explicit
from jfed._storage._checkpoints.workers import has_rows_for_workers
from jfed._training import _optimizer
from jfed._training._keys import portable
from jfed.core import Algorithm, Tree
from jfed.parallel._elementwise import check_elementwise
from jfed.parallel.hybrid.models import Dense, HybridModel, HybridParams, Scheme, Turns, dense_layers, in_parts
from jfed.parallel.layers._sizes import check_split
from jfed.parallel.mesh._placement import placed
from jfed.parallel.replicated import _losses, _workers
from jfed.tree import wide


@has_rows_for_workers("dense")
class HybridState(NamedTuple):
    """State of `hybrid` and `hybrid_variable_batch` between two steps."""

    features: Tree  # parameters, the same on all workers
    dense: tuple[Dense, ...]  # leaves [n, I, O / n] and [n, O / n], each worker's units
    features_optimizer: Tree  # its state
    dense_optimizer: Tree  # leaves [n, ...], over each worker's units
    step: jax.Array  # [] int32, steps completed


@_explicit.takes_mesh
def hybrid(
    model: HybridModel,
    loss: Callable,
    optimizer: optax.GradientTransformation,
    *,
    workers: Mesh | AbstractMesh | int,
    scheme: Scheme = in_parts,
    dense_optimizer: optax.GradientTransformation | None = None,
    all_reduce: Callable | None = None,
) -> Algorithm:
    """Trains convolutional layers data-parallel and dense layers model-parallel, by the gradient of the whole batch.

    `round(state, batch, key)`: a batch is `{"x", "y"}` with leaves [B, ...], worker 0's examples first; the key is for
    compressed all-reduces. Metrics: `"loss"`, the mean over the batch.

    Guarantees:
      * With every scheme it equals one worker on the whole batch, up to the order of additions.
      * A worker holds an n-th of the dense layers, and of their optimizer's state.

    Sent by a worker: `bytes_sent`.

    Args:
      model: such as `alexnet()`.
      loss: `(logits [b', O], y [b', ...]) -> [b']`.
      optimizer: an elementwise one, such as sgd and adam; any, if there is a `dense_optimizer`. It is also given
        `value`, the loss.
      workers: a mesh, all of whose devices take part, or a number of workers to simulate on one device. With an
        `AbstractMesh`, whose devices need not exist, a round can be traced, and its messages counted.
      scheme: by which features are sent to all workers; the program's length grows with its turns.
      dense_optimizer: of the dense layers, by default `optimizer`; with several workers an elementwise one.
      all_reduce: of gradients of convolutional layers, as in `data_parallel`.

    Raises:
      ValueError: when traced, if n does not divide the batch.

    >>> model = HybridModel(None, lambda p, x: p * x)
    >>> loss = lambda logits, y: (logits.sum(1) - y) ** 2 / 2
    >>> method = hybrid(model, loss, optax.sgd(0.5), workers=2)
    >>> state = method.init(HybridParams(jnp.ones(()), (Dense(jnp.ones((1, 2)), jnp.zeros(2)),)))
    >>> state, metrics = jax.jit(method.round)(state, {"x": jnp.ones((4, 1)), "y": jnp.ones(4)}, jax.random.key(0))
    >>> print(metrics["loss"], method.params(state).dense[0].kernel)
    0.5 [[0.5 0.5]]
    """
    return _hybrid("hybrid", model, loss, optimizer, dense_optimizer, workers, scheme, all_reduce, None)


@_explicit.takes_mesh
def hybrid_variable_batch(
    model: HybridModel,
    loss: Callable,
    optimizer: optax.GradientTransformation,
    *,
    workers: Mesh | AbstractMesh | int,
    scheme: Scheme = in_parts,
    dense_optimizer: optax.GradientTransformation,
    all_reduce: Callable | None = None,
) -> Algorithm:
    """`hybrid` with dense layers updated after every turn: their batch size is b, that of convolutions B.

    This is not the gradient of one model: convolutions descend the mean gradient over the dense layers of all turns.
    Workers send as many bytes as in `hybrid`.

    `optimizer` updates the convolutional part once a step, and `dense_optimizer` the dense layers once a turn; smaller
    batches usually want smaller rates. The scheme needs several turns. Other arguments are those of `hybrid`.

    >>> model = HybridModel(None, lambda p, x: p * x)
    >>> loss = lambda logits, y: (logits.sum(1) - y) ** 2 / 2
    >>> method = hybrid_variable_batch(model, loss, optax.sgd(0.0), workers=2, dense_optimizer=optax.sgd(0.25))
    >>> state = method.init(HybridParams(jnp.ones(()), (Dense(jnp.ones((1, 2)), jnp.zeros(2)),)))
    >>> state, _ = jax.jit(method.round)(state, {"x": jnp.ones((4, 1)), "y": jnp.ones(4)}, jax.random.key(0))
    >>> print(method.params(state).dense[0].kernel, "after two updates, of .25 and of 0")
    [[0.75 0.75]] after two updates, of .25 and of 0
    """
    where = "hybrid_variable_batch"
    if dense_optimizer is None:
        raise ValueError(
            f"{where}(dense_optimizer=None): the dense layers are updated several times per step, so they need their "
            "own optimizer. Give an optax optimizer as dense_optimizer."
        )
    return _hybrid(where, model, loss, optimizer, dense_optimizer, workers, scheme, all_reduce, 1)


class _Method(NamedTuple):
    """The arguments of a method, checked."""

    where: str  # its name, for errors
    model: HybridModel
    loss: Callable  # (logits [b', O], y [b', ...]) -> [b']
    team: _workers.Workers
    turns: Turns
    mean: _workers.Mean  # of the convolutional part's gradients
    optimizer: optax.GradientTransformationExtraArgs  # of the convolutional part
    dense_optimizer: optax.GradientTransformationExtraArgs
    period: int  # turns between two updates of the dense layers


def _hybrid(
    where: str,
    model: HybridModel,
    loss: Callable,
    optimizer: optax.GradientTransformation,
    dense_optimizer: optax.GradientTransformation | None,
    workers: Mesh | AbstractMesh | int,
    scheme: Scheme,
    all_reduce: Callable | None,
    period: int | None,  # None: all turns
) -> Algorithm:
    abstract = isinstance(workers, AbstractMesh)
    team = _workers.Workers(workers.size, workers.axis_names, workers) if abstract else _workers.of(where, workers)
    optimizer = _running.beside_statistics(_optimizer.transform_of(where, "optimizer", optimizer))
    same, dense_optimizer = dense_optimizer is None, optimizer if dense_optimizer is None else dense_optimizer
    dense_optimizer = _optimizer.transform_of(where, "dense_optimizer", dense_optimizer)
    mean = _workers.mean(where, team, all_reduce, None)
    if not isinstance(model, HybridModel) or not callable(model.features):
        raise ValueError(
            f"{where}(model={_validate.shown(model)}): it needs a model with a function `features` and dense layers "
            "after it. Give a HybridModel such as alexnet()."
        )
    if not callable(loss):
        raise ValueError(
            f"{where}(loss={_validate.shown(loss)}): it must be a function of (logits, labels). Give one such as "
            "optax.softmax_cross_entropy_with_integer_labels."
        )
    turns = scheme(team.count) if callable(scheme) else None
    if not isinstance(turns, Turns):
        raise ValueError(
            f"{where}(scheme={scheme!r}): this is not a scheme for exchanging activations. Give one of the functions "
            "assemble_all, in_turns or in_parts (not its name as a string), or your own function that returns "
            "parallel.Turns."
        )
    if period and team.count > 1 and len(turns.collect) == 1:
        raise ValueError(
            f"{where}(scheme={scheme!r}): this scheme sends all examples to the dense layers at once, so these cannot "
            "be updated several times per step. Use scheme=in_turns or scheme=in_parts."
        )
    method = _Method(where, model, loss, team, turns, mean, optimizer, dense_optimizer, period or len(turns.collect))
    spread = _workers.stepping(team, functools.partial(_step, method), HybridState, "dense", "dense_optimizer")

    @_reverse.calling
    def round_fn(state: HybridState, batch: Tree, key: jax.Array) -> tuple[HybridState, dict]:
        _check_batch(method, state, batch)
        shares = jax.tree.map(lambda x: x.reshape(team.count, -1, *x.shape[1:]), (batch["x"], batch["y"]))
        return spread(state, shares, portable(key))

    return Algorithm(functools.partial(_start, method, same), round_fn, _together)


def _start(method: _Method, one_optimizer: bool, params: HybridParams) -> HybridState:
    """The state before the first step; `one_optimizer` is that of the whole model."""
    team, optimizer = method.team, method.dense_optimizer
    _check_layers(method.where, params, team.axis_name, team.count)
    if team.count > 1 or one_optimizer:  # one device has one optimizer, of the whole model
        name, seen = ("optimizer", params) if one_optimizer else ("dense_optimizer", params.dense)
        check_elementwise(
            method.where,
            name,
            optimizer,
            seen,
            "Use an elementwise optimizer, such as optax.adam, for the dense layers",
        )
    features, dense = _workers.placed(team, params.features), _split(team, params.dense)
    states = _workers.each(team, optimizer.init, own=(True,))(dense)
    state = HybridState(features, dense, method.optimizer.init(features), states, jnp.zeros((), jnp.int32))
    state = _workers.placed(team, state)
    # A compiled round labels arrays of one device as whole, and would be compiled again for a part.
    on_one_device = team.count == 1 and isinstance(team.mesh, Mesh) and _validate.is_concrete(state)
    return mesh.replicate(state, team.mesh) if on_one_device else state


def _check_batch(method: _Method, state: HybridState, batch: Tree) -> None:
    """Rejects a batch that cannot be split, and models or losses in which examples influence each other."""
    where, n, divisor = method.where, method.team.count, method.turns.divisor
    why = f"the axis {method.team.axis_name!r} has {n} workers, which need equal shares of the batch"
    cut = f", and each share is divided again into {divisor} equal parts" if divisor > 1 else ""
    _workers.check_length(where, batch, n * divisor, why + cut)
    _losses.check_rows(where, "features", method.model.features, state.features, batch["x"], n)
    logits = jax.ShapeDtypeStruct((len(batch["x"]), state.dense[-1].bias.size), state.dense[-1].bias.dtype)
    parts = len(method.turns.collect)
    _losses.check_rows(where, "loss", lambda _, given: method.loss(*given), (), (logits, batch["y"]), parts)


def _check_layers(where: str, params: HybridParams, axis_name: Any, n: int) -> None:
    if not params.dense:
        raise ValueError(
            f"{where}(params with no dense layer): the model needs a dense layer to compute the logits. Put at least "
            "one layer into params.dense."
        )
    inputs = params.dense[0].kernel.shape[0]
    for i, (kernel, bias) in enumerate(params.dense):
        if jnp.shape(kernel) != (inputs, *jnp.shape(bias)):
            raise ValueError(
                f"{where}(dense[{i}] with kernel {jnp.shape(kernel)} and bias {jnp.shape(bias)}): this layer gets "
                f"{inputs} inputs, and these shapes do not fit. Give it a kernel of shape [{inputs}, outputs] and a "
                "bias of shape [outputs]."
            )
        inputs = kernel.shape[1]
        fix = f"Give that layer a multiple of {n} units, or use a number of workers that divides {inputs}"
        check_split(where, inputs, f"units of params.dense[{i}]", axis=axis_name, devices=n, fix=fix)


def _split(team: _workers.Workers, dense: tuple[Dense, ...]) -> tuple[Dense, ...]:
    """Splits whole layers over workers, [n, I, O / n] and [n, O / n], on the mesh."""

    def one(x: jax.Array) -> jax.Array:
        return jnp.moveaxis(jnp.reshape(x, (*x.shape[:-1], team.count, -1)), -2, 0)

    rows = jax.tree.map(one, dense)
    if team.mesh is None:
        return rows
    return placed(rows, jax.tree.broadcast(PartitionSpec(team.axis_name), rows), team.mesh)


def _together(state: HybridState) -> HybridParams:
    """The params of `model.init`, joined from all workers' units."""

    def one(rows: jax.Array) -> jax.Array:
        columns = jnp.moveaxis(rows, 0, -2)
        return columns.reshape(*columns.shape[:-2], -1)

    return HybridParams(state.features, jax.tree.map(one, state.dense))


def _step(method: _Method, before: HybridState, batch: tuple, key: jax.Array) -> tuple[HybridState, dict]:
    """Updates both parts of the model on a worker's examples."""
    (features, dense, state, dense_state, count), (x, y) = before, batch
    model, turns, axis_name = method.model, method.turns, method.team.axis_name
    h, back = _running.as_step(statistics.vjp)(lambda features: model.features(features, x), features)
    if h.shape != (x.shape[0], dense[0].kernel.shape[0]):
        raise ValueError(
            f"{method.where}: model.features returned shape {h.shape} for {x.shape[0]} examples, but the first dense "
            f"layer has {dense[0].kernel.shape[0]} inputs. Let model.features return a flat array of shape [examples, "
            f"{dense[0].kernel.shape[0]}]."
        )
    collected, sent_back = jax.vjp(lambda h: tuple(collect(h, axis_name) for collect in turns.collect), h)
    labels = [jax.tree.map(lambda v, c=collect: c(v, axis_name), y) for collect in turns.collect]
    dense, dense_state, value, signals = _update_dense(method, dense, dense_state, collected, labels)
    (signal,) = sent_back(signals)
    (gradient,) = back(signal * (method.team.count / len(collected)))  # of the mean over this worker's examples
    gradient, _, _ = method.mean.update(gradient, (), (), features, key=key, round=count)
    updates, state = method.optimizer.update(gradient, state, features, value=value)
    return HybridState(_optimizer.stepped(features, updates), dense, state, dense_state, count + 1), {"loss": value}


def _update_dense(
    method: _Method, dense: tuple[Dense, ...], state: Tree, collected: Sequence, labels: Sequence
) -> tuple[tuple[Dense, ...], Tree, jax.Array, tuple]:
    """Updates dense layers by the mean gradient of every `period` turns, whose features are `collected`.

    Returns the layers, the optimizer's state, the mean loss, and the gradient of each turn's features.
    """

    def loss_fn(dense: tuple[Dense, ...], h: jax.Array, y: Tree) -> jax.Array:
        values = method.loss(dense_layers(dense, h, method.model.activation, method.team.axis_name), y)
        if values.shape != h.shape[:1]:
            raise ValueError(
                f"{method.where}: the loss returned shape {values.shape} for {h.shape[0]} examples. Let it return one "
                f"value per example, with shape ({h.shape[0]},)."
            )
        return jnp.mean(wide(values))

    values, gradients, signals, period = [], [], [], method.period
    for h, y in zip(collected, labels, strict=True):
        with _running.in_step():
            value, (gradient, signal) = jax.value_and_grad(loss_fn, (0, 1))(dense, h, y)
        values.append(value)
        gradients.append(gradient)
        signals.append(signal)
        if len(values) % period == 0:
            mean = jax.tree.map(lambda p, *g: (sum(wide(g)) / period).astype(p.dtype), dense, *gradients[-period:])
            updates, state = method.dense_optimizer.update(mean, state, dense, value=sum(values[-period:]) / period)
            dense = _optimizer.stepped(dense, updates)
    return dense, state, sum(values) / len(values), tuple(signals)
