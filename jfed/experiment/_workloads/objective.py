"""Finds out from options and labels what a model predicts, and makes it with the loss and the metrics for that."""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from jfed import messages, models
from jfed._base import _validate
from jfed.core import Tree
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import blueprints, parties
from jfed.experiment._workloads.blueprints import Blueprint, Task
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import labels, pretrained, pytorch
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.scenario.reading import classes_of_tasks
from jfed.experiment.options import OPTIONS, STANDARDISE
from jfed.local.gradients import without_terms
from jfed.models.precision import precision_name


def planned(request: Request, train: Tree) -> tuple[Blueprint, Task]:
    """The blueprint of a workload's model, and its task; `train` are the examples or the population of seed 0."""
    options, source = request.options, request.data
    has_criterion = pytorch.is_criterion(options.get("loss"))
    has_own_loss = "loss" in options and not has_criterion
    builds_own_model = has_own_loss or ("work" in options and not {"loss", "model"} & _by_name.takes(options["work"]))
    if source.text is not None:
        if standardises(options):
            raise ValueError(
                "compare(standardise=True): the tokens of a language model cannot be standardised. Leave out "
                "standardise."
            )
        stated = source.text.stated if pretrained.is_untrained(options["model"]) else 0
        plan = blueprints.for_corpus(options["model"], source.text.train.length, max(source.text.vocabulary, stated))
        return _with_arithmetic(plan, options, builds_own_model), Task.CLASSES
    has_own_metrics = options.get("metrics") is not None or options.get("evaluate") is not None
    regression = not has_own_metrics and blueprints.is_regression(train, has_loss="loss" in options)
    regression = regression or (source.kind == "regression" and not has_own_loss) or labels.are_amounts(request, train)
    regression = regression or (source.window is not None and examples_of(train)["y"].dtype.kind == "f")
    usual = "word_lstm" if source.words else None
    model = (usual or blueprints.usual_name(train)) if options["model"] is None else options["model"]
    plan = blueprints.blueprint(model, train, options["test"], of_images=source.kind == "images", regression=regression)
    if plan.outputs and not regression:
        needed = [label for name, label in _new_classes(request, train).items() if _decides(name, request.values)]
        plan = _with_outputs(plan, max(1 + max(needed, default=0), len(source.declared_classes)))
    plan = _with_parties(_with_arithmetic(plan, options, builds_own_model), request)
    if source.public is not None and plan.targets not in (None, blueprints.UNSCALED):
        plan = plan._replace(targets=blueprints.target_moments(np.asarray(examples_of(source.public)["y"])))
    if source.words:  # all its words, whichever of them the clients use
        plan = plan._replace(outputs=len(source.words), vocabulary=len(source.words))
    if standardises(options):
        if builds_own_model or "metrics" in options:
            default = ", which is on by default for tables," * (source.rules is not None)
            raise ValueError(
                f"compare(standardise=True): this option{default} cannot be applied to a custom loss, metrics or work. "
                "Give standardise=False, and build your functions from models.standardised(model, mean, deviation)."
            )
        plan = plan._replace(inputs=input_moments(request, train))
    if has_criterion and plan.targets:  # its outputs may be logits
        plan = plan._replace(targets=blueprints.UNSCALED)
    if regression:
        return plan, Task.ZEROS_AND_ONES if np.isin(np.asarray(examples_of(train)["y"]), (0, 1)).all() else Task.NUMBERS
    is_all_custom = has_own_metrics and (has_own_loss or "work" in options)
    binary = None if is_all_custom else _with_logit_for_each_label(plan, model_of(request, plan), train)
    return (plan, Task.CLASSES) if binary is None else (binary, Task.LABELS)


def _with_parties(plan: Blueprint, request: Request) -> Blueprint:
    """The blueprint of one party's model, or of a split network, if the options ask for one."""
    options = {name: x for name, x in request.options.items() if name in parties.OPTIONS}
    if all(x is None for x in options.values()):
        return plan
    if plan.name is None:
        raise ValueError(
            "compare(model): each party needs a network of its own size, so the model must be given by name. Give a "
            "name such as mlp:64, or mine.py:net for a function that takes num_features and num_classes."
        )
    if "loss" in request.options:
        raise ValueError(
            "compare(loss=...): with parties, compare builds each party's network and the loss itself, so it cannot "
            "use your loss. Leave out `loss`."
        )
    return plan._replace(parties=parties.planned(options, request.data, tuple(plan.shape)))


def check_logits(request: Request, model: Any, train: Tree, task: Task) -> None:
    """Refuses test labels for which a classifier has no logit, since its metrics would be NaN as if it had diverged."""
    examples = examples_of(train)
    largest = _new_classes(request, train) if task is Task.CLASSES and request.data.text is None else {}
    shape = output_shape(model, examples["x"]) if largest and "x" in examples else None
    for name, label in largest.items():
        if shape and label >= shape[-1]:
            found = (
                f"compare({name}): this set has class {label}, but the model has only {shape[-1]} logits, for the "
                f"classes 0 to {shape[-1] - 1}"
            )
            give = "Build a model with" if isinstance(request.options["model"], str | None) else "Give the model"
            fix = f"{give} {label + 1} outputs, or remove the examples of such classes"
            raise ValueError(f"{found}. {fix}.")


def _new_classes(request: Request, train: Tree) -> dict[str, int]:
    """For each test and validation set, its largest scored class, if the training set has none so large."""
    own, values = labels.leaf(train), request.values
    has_own_metrics = values.get("metrics") is not None or values.get("evaluate") is not None
    if own is None or own.dtype.kind not in "iu" or has_own_metrics:
        return {}
    leaves = {name: labels.leaf(part) for name, part in labels.tested(values).items()}
    if not (request.validates or request.tunes_on_given):
        leaves.pop("validation", None)
    alike = {name: np.asarray(y) for name, y in leaves.items() if y.dtype.kind in "iu" and y.ndim == own.ndim}
    new = {name: y[y > np.max(own)] for name, y in alike.items()}
    if any(map(len, new.values())) and values.get("tasks") is not None:
        if tasks := classes_of_tasks(values["tasks"], examples_of(train), request.data.classes):
            new = {name: y[np.isin(y, np.concatenate(tasks))] for name, y in new.items()}
    return {name: int(y.max()) for name, y in new.items() if y.size}


def _decides(name: str, values: Values) -> bool:
    """Whether the main result needs a set. Only such a set adds logits, so that a further one changes no training."""
    if name == "validation":
        return True
    return values.get("hold_out") is None and (name == "test" or values["test"] is None)


def _with_outputs(plan: Blueprint, classes: int) -> Blueprint:
    if classes <= plan.outputs:
        return plan
    return plan._replace(outputs=classes, vocabulary=plan.vocabulary and max(plan.vocabulary, classes))


def standardises(options: Values) -> bool:
    """Whether the inputs are standardised, by either spelling of the option."""
    flags = {name: options[name] for name in STANDARDISE if options.get(name) is not None}
    _validate.flags("compare", **flags)
    if len({*map(bool, flags.values())}) > 1:
        raise ValueError(
            "compare(standardise=..., standardize=...): these are two spellings of one option, and their values "
            "disagree. Give only one of them."
        )
    return any(flags.values())


def input_moments(request: Request, train: Tree) -> list[list[float]]:
    """The mean and the deviation by channel with which a model standardises the inputs of these examples."""
    train = train if request.data.public is None else request.data.public
    moments = [x.tolist() for x in blueprints.moments(train, of_windows=request.data.window is not None)]
    return [[0.5], [0.5]] if request.symmetric_pixels else moments


def model_of(request: Request, blueprint: Blueprint) -> Any:
    """The model of a blueprint; PyTorch modules are converted once for all workloads."""
    converted: dict = request.memo.once(("converted",), dict)
    return blueprints.built(
        blueprint, request.options["model"], converted, is_split=request.is_split, is_dry=request.is_dry
    )


def loss_and_metrics(request: Request, model: Any, blueprint: Blueprint, task: Task) -> tuple[Callable, Callable]:
    """Makes what a workload trains by, and what it evaluates.

    Args:
      request: may have a loss of the user's or of the method's, or a criterion of PyTorch's.
      model: the workload's.
      blueprint: of that model.
      task: what it predicts.

    Returns:
      The loss, and the usual metrics of the task.
    """
    loss = request.values.get("loss")
    if pytorch.is_criterion(request.options.get("loss")):
        loss = models.torch_loss(model, request.options["loss"])
    if task.is_regression:
        loss = loss or blueprints.regression_loss(model, blueprint)
        return loss, blueprints.regression_metrics(model, without_terms(loss))
    if request.data.words:
        return loss or models.cross_entropy(model), models.next_word_metrics(model)
    if task is Task.LABELS:
        return loss or models.binary_cross_entropy(model), models.binary_metrics(model)
    return loss or models.cross_entropy(model), models.metrics(model)


def _with_arithmetic(plan: Blueprint, options: Values, builds_own_model: bool) -> Blueprint:
    """Adds the precision of a model, whether it recomputes activations, and its LoRA matrices."""
    precision, remat = options.get("precision"), options.get("remat") or False
    precision = precision_name("compare", OPTIONS["precision"].default if precision is None else precision)
    _validate.flags("compare", remat=remat)
    if (remat or precision != "float32") and builds_own_model:
        value = "remat=True" if remat else f"precision={precision!r}"
        model = "rematerialised(model)" if remat else f"mixed_precision(model, {precision!r})"
        raise ValueError(
            f"compare({value}): this option cannot be applied to a custom loss or work. Remove the option, and build "
            f"the loss from models.{model}."
        )
    if options.get("lora") is not None:
        _validate.at_least_one("compare", "lora", options["lora"], "give the rank of the LoRA matrices, such as 8")
        if builds_own_model:
            raise ValueError(
                "compare(lora=...): this option cannot be applied to a custom loss or work. Remove the option, and "
                "build the model and its loss from models.lora(model, params, rank=8)."
            )
    return plan._replace(precision=precision, remat=bool(remat), lora=options.get("lora"))


def _with_logit_for_each_label(plan: Blueprint, model: Any, train: Tree) -> Blueprint | None:
    """For labels of 0 and 1 that are no classes for a model, the blueprint with a logit for each; else None."""
    examples = examples_of(train)
    y: Any = examples.get("y") if isinstance(examples, Mapping) and "x" in examples else None
    if not hasattr(y, "shape") or not y.size or not np.isin(np.asarray(y), (0, 1, -1, -100)).all():
        return None
    is_one_hot = y.ndim > 1 and y.shape[-1] > 1 and np.all(np.asarray(y).sum(-1) == 1)
    shape = None if is_one_hot else output_shape(model, examples["x"])
    if shape in (y.shape[1:], (*y.shape[1:], 1)):
        binary = plan
    elif shape is not None and plan.outputs and shape == (*y.shape[1:-1], plan.outputs) and y.ndim > 1:
        binary = plan._replace(outputs=y.shape[-1])
    else:
        return None
    messages.note(
        "The labels are 0 and 1, and the model has one logit for each label, so the test loss is binary cross-entropy."
    )
    return binary


def output_shape(model: Any, x: Tree) -> tuple[int, ...] | None:
    """The shape of a model's output for one of these inputs; None if it cannot take them."""

    def apply(key: jax.Array, x: Tree) -> Any:
        return model.apply(model.init(key), x)

    try:
        return jax.eval_shape(apply, jax.random.key(0), jax.tree.map(lambda leaf: leaf[:2], x)).shape[1:]
    except Exception:  # the checks of the cell explain it, if the model is used in this way at all
        return None
