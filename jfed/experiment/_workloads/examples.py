"""The workload of examples in arrays: a partition among clients, and a model with the loss that suits their labels."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, Self

import jax
import numpy as np

from jfed import data
from jfed._base import _validate
from jfed._programs import _head
from jfed.core import Population, Tree
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import blueprints, class_metrics, fitting, host_metrics, objective, parties, rates
from jfed.experiment._workloads.blueprints import Blueprint, Task
from jfed.experiment._workloads.clients import Clients, examples_of
from jfed.experiment._workloads.data import frames, held_out, labels, public, pytorch
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.workload import Facts, Outline, Workload
from jfed.experiment.options import OPTIONS


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class Examples(Workload):
    """Examples with a model that is built from a blueprint.

    Attributes:
      request: what it was made from.
      task: what the model predicts.
    """

    request: Request
    task: Task

    def statistics_of(self, population: Population) -> Values:
        """The moments of the inputs if the model standardises them, and of the labels if it predicts numbers."""
        return _statistics(self.request, self.blueprint, population)

    def other_splits(self) -> list[Tree]:
        """The data before they were split; or before they were pooled, and after the usual split."""
        source = self.request.data
        if source.is_split:
            return [source.unsplit, examples_of(source.unsplit)]
        if not (fitting.holds_out(self.clients, self.request) or self.clients.are_streams) or callable(source.train):
            return []
        parts = [source.train]
        with contextlib.suppress(ValueError):  # too few rows, so that no run had this split
            parts += [held_out.at_random(source).train] if source.kind in ("images", "classes", "regression") else []
        return [*parts, *map(examples_of, parts)]

    def with_blueprint(self, fields: Values) -> Self:
        """The workload with model, loss and metrics for these fields."""
        return dataclasses.replace(self, **_with_model(self.request, self.blueprint._replace(**fields), self.task))

    @functools.cached_property
    def stable_rate(self) -> float | None:
        """That of a regression by the usual loss, from the clients that train in seed 0."""
        return self.rate_for(lambda: self.clients.at_start(self.clients.of_seed(0)[0]))

    def rate_for(self, population: Callable[[], Population]) -> float | None:
        """None if the encoding comes from elsewhere, as under privacy, so that the examples must decide nothing."""
        if not self.task.is_regression or "loss" in self.request.values or self.has_public_data or self.origin:
            return None
        return self._rate_of(population())

    def _rate_of(self, population: Population) -> float | None:
        return rates.stable(population, self.blueprint.inputs)

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Adds the task, how the inputs are scaled, and the accuracy of a guess, for `report/_chance`."""
        scaling = "scaled to lie between -1 and 1" if self.request.symmetric_pixels else "standardised by channel"
        own = {"standardised": scaling if self.blueprint.inputs else "", "chance": self._chance}
        own |= {"task": "regression"} if self.task.is_regression else {}
        own |= {} if self._parties is None else {"parties": self._parties.caption()}
        return super().caption(facts, outline) | own

    def by_name(self) -> Values:
        """Adds the bytes that the parties of a split network send."""
        nbytes = None if self._parties is None else self._parties.bytes_of_example
        return super().by_name() | ({} if nbytes is None else {"bytes_of_example": nbytes})

    @property
    def _parties(self) -> parties.Parties | None:
        return None if self.blueprint.parties is None else parties.Parties(*self.blueprint.parties)

    @functools.cached_property
    def _chance(self) -> str:
        """The share of the most frequent class among the test labels; "" if they are no classes."""
        test = examples_of(self.clients.test)
        examples = test if isinstance(test, Mapping) else self.clients.first_examples()
        y = examples.get("y") if isinstance(examples, Mapping) and self.task is Task.CLASSES else None
        if not isinstance(y, np.ndarray | jax.Array) or y.ndim != 1 or not np.issubdtype(y.dtype, np.integer):
            return ""
        labels, counts = np.unique(np.asarray(y), return_counts=True)
        return f"{counts[labels >= 0].max() / counts[labels >= 0].sum():.3f}" if labels.max() >= 0 else ""

    def fields_of_cell(self) -> Values:
        """Adds whether it is a regression."""
        return super().fields_of_cell() | {"regression": self.task.is_regression}


def workload(request: Request) -> Examples:
    """Makes the workload of examples, a population, or a function from the number of a seed to one."""
    options, source, protocol = request.options, request.data, request.protocol
    test_shots = protocol.test_shots if protocol is not None and isinstance(options["test"], Mapping) else None
    clients = dataclasses.replace(clients_of(options), gap=source.gap, test_shots=test_shots)
    train = first_examples(options["train"])
    blueprint, task = objective.planned(request, train)
    if (source.public is None or source.has_site_files) and (
        source.rules is not None or _is_scaled_by_data(request, blueprint)
    ):
        clients = fitting.with_one_split(clients, request)
    if isinstance(clients.test, float) and _is_scaled_by_data(request, blueprint):
        blueprint = blueprint._replace(**_statistics(request, blueprint, fitting.trained_on(clients, request)))
    parts = _with_model(request, blueprint, task)
    objective.check_logits(request, parts["model"], train, task)
    blueprints.note_bytes(parts["model"], train)
    has_criterion = pytorch.is_criterion(options.get("loss"))  # which the loss replaces
    return Examples(
        clients=clients,
        metric="rmse" if task.is_regression else "accuracy",
        options={name: x for name, x in options.items() if name != "loss" or not has_criterion},
        reads=frozenset({"metrics"} if parts["scored"].shown else ()) | (options.keys() & parties.OPTIONS),
        name=source.name if options["train"] is source.train or source.kind != "arrays" else "",
        has_name_of_kit=source.has_name_of_kit,
        note=source.note,
        classes=source.classes,
        exposes=public.exposed(source, blueprint, symmetric_pixels=request.symmetric_pixels),
        exposes_clients=public.OF_CLIENTS * (source.shares_clients and isinstance(train, Population)),
        has_public_data=source.public is not None,
        mean_over_clients=protocol is not None and protocol.mean_over_clients,
        request=request,
        task=task,
        **parts,
    )


def _is_scaled_by_data(request: Request, blueprint: Blueprint) -> bool:
    has_moments = blueprint.inputs is not None and not request.symmetric_pixels
    return has_moments or blueprint.targets not in (None, blueprints.UNSCALED)


def _statistics(request: Request, blueprint: Blueprint, train: Any) -> Values:
    statistics: Values = {}
    if request.data.public is not None:
        return statistics
    if blueprint.inputs is not None:
        statistics["inputs"] = objective.input_moments(request, train)
    if blueprint.targets not in (None, blueprints.UNSCALED):
        statistics["targets"] = blueprints.target_moments(np.asarray(examples_of(train)["y"]))
    return statistics


def first_examples(train: Any) -> Any:
    """The examples or the population of seed 0."""
    if isinstance(train, data.Images | data.Table | str):
        raise ValueError(
            "compare(train): data that are given to a single method must be arrays of examples or a Population. Give a "
            "data set's name, a file, images or a table to all methods, or to a setting."
        )
    if train is None:
        raise ValueError(
            "compare(train=None): there is nothing to train on. As the argument `train`, give examples or the name "
            "of a data set such as 'mnist'."
        )
    if not callable(train):
        return train
    population = train(0)
    if not isinstance(population, Population):
        raise ValueError(
            f"compare(train): the function that makes the clients returned a {type(population).__name__}. Make it "
            "return a Population, as data.from_clients does."
        )
    return population


def clients_of(options: Values) -> Clients:
    """Checks the options that decide the clients, and completes them by the defaults."""
    train, test = first_examples(options["train"]), options["test"]
    number, partition, validation = (
        options.get(name, OPTIONS[name].default) for name in ("num_clients", "partition", "validation")
    )
    frames.check_apart("test", test)
    frames.check_apart("validation", validation)
    if isinstance(train, Population):
        if options.get("num_clients", len(train.size)) != len(train.size) or "partition" in options:
            raise ValueError(
                f"compare(train): the data are already divided into {len(train.size)} clients. Leave out partition and "
                "num_clients, or give the examples without clients."
            )
        number, partition = len(train.size), None
    elif partition is None:
        raise ValueError(
            "compare(partition=None): the examples need a partition that divides them among the clients. Give one such "
            "as 'iid', or leave out partition for the default."
        )
    _validate.at_least_one("compare", "num_clients", number, "give the number of clients, such as 100")
    for name, share in (("test", test), ("validation", options.get("validation"))):
        if isinstance(share, str | int | float) and not (isinstance(share, float) and 0 < share < 1):
            raise ValueError(
                f"compare({name}={share}): for these data it must be a share of each client's examples that lies in "
                f"(0, 1). Give a float such as {name}=0.2, or give the examples themselves."
            )
    return Clients(options["train"], test, number, partition, validation)


def _with_model(request: Request, blueprint: Blueprint, task: Task) -> Values:
    """The fields of a workload that hold its model."""
    model = objective.model_of(request, blueprint)
    if hasattr(model, "is_head") and not _head.declares_head(model):
        examples = examples_of(first_examples(request.options["train"]))
        if isinstance(examples, Mapping) and "x" in examples:
            _head.with_inputs(model, examples["x"])
    loss, metrics = objective.loss_and_metrics(request, model, blueprint, task)
    scored = host_metrics.scored(request.metric, request.named_metrics, model, task, request.values)
    if task is not Task.NUMBERS:
        scored = class_metrics.adapted(scored, request.data, labels.leaf(request.options["train"]))
    return {"model": model, "blueprint": blueprint, "loss": loss, "metrics": metrics, "scored": scored}
