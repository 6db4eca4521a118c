"""Keeps the model of a strategy where its state lies: when it is loaded or drawn, evaluated, and exported."""

import warnings
from collections.abc import Callable
from typing import Any

import jax
from optax.contrib import ScheduleFreeState

from jfed._base import _unread, _validate
from jfed._training import _declaration, _optimizer
from jfed.core import Algorithm, Population, Tree
from jfed.experiment._workloads.clients import examples_of, length
from jfed.experiment._workloads.evaluation import Evaluation, with_root
from jfed.parallel._traced.evaluation import Evaluator
from jfed.parallel._traced.training import CompiledParams, State, Training, shapes_of
from jfed.parallel._traced.workers import PlannedWorkers


def plan_of(algorithm: Algorithm, model: Any) -> Training | None:
    """The decisions of `on_mesh`, if a strategy trains this model by it."""
    return _if_of_model(_declaration.of(algorithm).on_mesh, model)


def plan_of_weights(algorithm: Algorithm, model: Any) -> Training | None:
    """`plan_of`, or the plan of a worker of several devices, by which the global model is split too."""
    planned = planned_workers(algorithm)
    return plan_of(algorithm, model) if planned is None else _if_of_model(planned.training, model)


def planned_workers(algorithm: Algorithm) -> PlannedWorkers | None:
    """The workers of a strategy of the DiLoCo family, if each has several devices."""
    pieces = _declaration.of(algorithm).local_round
    return None if pieces is None else pieces.local.team.planned


def _if_of_model(training: Training | None, model: Any) -> Training | None:
    if training is None:
        return None
    return training if training.request.params == shapes_of(jax.eval_shape(model.init, jax.random.key(0))) else None


def first_state(algorithm: Algorithm, model: Any, init: Callable[[jax.Array], Tree], key: jax.Array) -> Tree:
    """`algorithm.init(init(key))` for parameters of this model, which leaves no other copy of them behind."""
    training = plan_of_weights(algorithm, model)
    if training is None:
        return algorithm.init(init(key))
    params = _unread.placed(init, key, jax.tree.map(lambda x: x.sharding, training.plan.layout.spread()))
    if training.plan.frozen.arrays or planned_workers(algorithm) or not _is_spread(params):
        return algorithm.init(params)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Some donated buffers were not usable")  # those that a pipeline packs
        return jax.jit(algorithm.init, donate_argnums=0)(params)


def final_model(algorithm: Algorithm, state: Tree) -> Tree:
    """`algorithm.params(state)`, without a copy where the state holds these very arrays."""
    is_plain = isinstance(state, State) and isinstance(algorithm.params, CompiledParams)
    if is_plain and not _optimizer.nodes(state.optimizer.shapes(), ScheduleFreeState):
        return state.params._viewed()
    return algorithm.params(state)


def on_one_device(params_of: Callable[[Tree], Tree]) -> Callable[[Tree], Tree]:
    """Takes one copy of a model that every device has, so that not all of them evaluate it."""

    def params_fn(state: Tree) -> Tree:
        params = params_of(state)
        leaves = jax.tree.leaves(params)
        if _validate.is_concrete(leaves) and all(isinstance(x, jax.Array) and x.is_fully_replicated for x in leaves):
            return jax.tree.map(lambda x: x.addressable_data(0), params)
        return params

    return params_fn


def evaluation(training: Training, algorithm: Algorithm, metrics: Callable, *, may_be_padded: bool) -> Evaluation:
    """Evaluates a model by the plan that trains it; with `may_be_padded`, a population ends in rows of no client."""
    planned = planned_workers(algorithm)
    evaluator = Evaluator(training, lambda both: algorithm.params(both[0]), metrics)

    def means(state: Tree, examples: Tree, population: Population) -> dict[str, jax.Array]:
        rows = examples_of(examples)
        count = examples.size.sum() if may_be_padded and isinstance(examples, Population) else length(rows)
        return with_root(evaluator.means((state, planned and planned.frozen()), rows, count))

    return Evaluation("global", means)


def _is_spread(params: Tree) -> bool:
    return all(isinstance(x, jax.Array) and isinstance(x.sharding, jax.NamedSharding) for x in jax.tree.leaves(params))
