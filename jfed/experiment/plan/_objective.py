"""The model of a cell, and the loss and the metrics that suit its labels."""

from collections.abc import Callable, Mapping, Set
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import messages, models
from jfed.core import Tree
from jfed.experiment.plan import _models, _recipe
from jfed.experiment.plan._by_name import Values
from jfed.experiment.plan._clients import Clients, examples_of
from jfed.experiment.plan._data import Data
from jfed.experiment.plan._models import Blueprint
from jfed.experiment.plan.scenario import staging


class Objective(NamedTuple):
    """What a cell trains and evaluates, unless its values replace loss or metrics."""

    blueprint: Blueprint
    model: Any
    loss: Callable
    metrics: Callable
    outputs: Any  # as `run.score` takes a model
    regression: bool = False
    may_be_logits: bool = False  # the labels of a regression are all 0 or 1, as for a binary loss of the user's


def objective(
    given: Values,
    recipe: Set[str],
    train: Tree,
    clients: Clients,
    read: Data,
    *,
    build: Callable,
    loss: Callable | None,
    criterion: Any,
    symmetric_pixels: bool,
) -> Objective:
    """Makes the model of a cell with its loss and metrics.

    Args:
      given: its values that are not defaults.
      recipe: the names of those that the recipe takes.
      train: the examples or the population of seed 0.
      clients: of the cell.
      read: the shared data.
      build: `(blueprint, the user's model) -> model`.
      loss: that of the user or the method, if there is one.
      criterion: PyTorch's, if the user gives one.
      symmetric_pixels: whether standardised pixels lie between -1 and 1.

    Returns:
      The objective.
    """
    has_own_metrics = given.get("metrics") is not None or given.get("evaluate") is not None
    regression = not has_own_metrics and _models.is_regression(train, has_loss="loss" in given or criterion is not None)
    regression = regression or (read.kind == "regression" and "loss" not in given)
    regression = regression or (read.window is not None and examples_of(train)["y"].dtype.kind == "f")
    blueprint = _models.blueprint(
        _models.usual_name(train) if given["model"] is None else given["model"],
        train,
        given["test"],
        of_images=read.kind == "images",
        regression=regression,
    )
    precision, remat = _recipe.arithmetic(given, recipe)
    blueprint = blueprint._replace(precision=precision, remat=remat)
    if _recipe.standardises(given, recipe):
        seen = clients.of_seed(0)[0] if clients.scenario and clients.scenario.held_out else train
        moments = [x.tolist() for x in _models.moments(seen, of_windows=read.window is not None)]
        blueprint = blueprint._replace(inputs=[[0.5], [0.5]] if symmetric_pixels else moments)
    if criterion is not None and blueprint.targets:  # its outputs may be logits
        blueprint = blueprint._replace(targets=[0.0, 1.0])
    model = build(blueprint, given["model"])
    is_classifier = not regression and not (has_own_metrics and given.keys() & {"loss", "work"})
    binary = _with_logit_for_each_label(blueprint, model, train) if is_classifier else None
    if binary is not None:
        blueprint, model = binary, build(binary, given["model"])
    loss = loss if criterion is None else models.torch_loss(model, criterion)
    if regression:
        loss = loss or _models.regression_loss(model, blueprint)
        is_binary = bool(np.isin(np.asarray(examples_of(train)["y"]), (0, 1)).all())
        return Objective(blueprint, model, loss, _models.regression_metrics(model, loss), model, True, is_binary)
    stages = clients.stages
    if binary is not None:
        usual, metrics, outputs = models.binary_cross_entropy(model), models.binary_metrics(model), model
    elif stages is not None and stages.classes:
        usual, metrics, outputs = staging.with_seen_classes(model, stages)
        if loss is not None or has_own_metrics:
            messages.warn(
                messages.Notice,
                "compare(tasks): your own loss or metrics also get the logits of classes that are still to come",
                "Leave them out, or rule those classes out by batch['stage'], the number of the present task",
            )
    else:
        usual, metrics, outputs = models.cross_entropy(model), models.metrics(model), model
    return Objective(blueprint, model, loss or usual, metrics, outputs)


def _with_logit_for_each_label(plan: Blueprint, model: Any, train: Tree) -> Blueprint | None:
    """For labels of 0 and 1 that are no classes for a model, the blueprint with a logit for each; else None."""
    examples = examples_of(train)
    y: Any = examples.get("y") if isinstance(examples, Mapping) and "x" in examples else None
    if not hasattr(y, "shape") or not y.size or not np.isin(np.asarray(y), (0, 1, -1, -100)).all():
        return None
    is_one_hot = y.ndim > 1 and y.shape[-1] > 1 and np.all(np.asarray(y).sum(-1) == 1)
    shape = None if is_one_hot else _output_shape(model, examples["x"])
    if shape in (y.shape[1:], (*y.shape[1:], 1)):
        found = plan
    elif shape is not None and plan.outputs and shape == (*y.shape[1:-1], plan.outputs) and y.ndim > 1:
        found = plan._replace(outputs=y.shape[-1])
    else:
        return None
    messages.note("The labels are 0 and 1 with a logit for each, so the test loss is binary cross-entropy.")
    return found


def _output_shape(model: Any, x: Tree) -> tuple[int, ...] | None:
    def apply(key: jax.Array, x: Tree) -> Any:
        return model.apply(model.init(key), x)

    try:
        return jax.eval_shape(apply, jax.random.key(0), jax.tree.map(lambda leaf: leaf[:2], x)).shape[1:]
    except Exception:  # the checks of the cell explain it, if the model is used in this way at all
        return None
