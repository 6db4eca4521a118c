"""The metrics that the options `metric` and `metrics` add to the usual ones of a workload."""

import functools
from collections.abc import Mapping
from typing import Any, NamedTuple

from jfed import declare, metrics
from jfed._base import _validate
from jfed.experiment import _by_name, _spelling, registry
from jfed.experiment._workloads.blueprints import Task
from jfed.metrics.named import Metric, by_name
from jfed.report._orders import base_of

_OF_REGRESSIONS = ("mae", "mse", "rmse")


class Scored(NamedTuple):
    """The metrics that the host computes."""

    metrics: Mapping[str, Metric] = {}
    model: Any = None  # as `run.score` takes it
    shown: tuple[str, ...] = ()  # the names of all that were asked for, which the table shows


def are_named(value: Any) -> bool:
    """Whether a value of `metrics` names metrics, and is no function of parameters and batch."""
    if _by_name.required(value)[:1] in (["y_true"], ["labels"], ["y1"]):
        raise ValueError(
            "compare(metrics=...): a single function must take (params, batch), but this one takes labels and "
            "predictions. Put it in a list, as in metrics=[function]."
        )
    return isinstance(value, str | list | tuple | Mapping)


def name_of(metric: Any) -> str | None:
    """The column of the argument `metric`."""
    if metric is None or (isinstance(metric, str) and not _spelling.is_own(metric)):
        return metric
    if type(metric) in (list, tuple, dict):
        raise ValueError(
            "compare(metric=...): it takes only one metric, by which runs are tuned and ranked. Give further metrics "
            "as `metrics`."
        )
    return min(by_name(_loaded(metric)))


def scored(metric: Any, others: Any, model: Any, task: Task, values: Mapping[str, Any]) -> Scored:
    """Finds the metrics that a workload adds to its usual ones.

    Args:
      metric: the argument of `compare`.
      others: the value of `metrics` if it names some, or else None.
      model: as `run.score` takes it.
      task: what the model predicts.
      values: of the cell. If they have `metrics` or `evaluate`, a name refers to the results of these.

    Returns:
      The metrics.
    """
    has_own = values.get("metrics") is not None or values.get("evaluate") is not None
    usual = ("loss", *(_OF_REGRESSIONS if task.is_regression else ["accuracy"]))
    load = functools.partial(_loaded, regression=task is Task.NUMBERS)
    if isinstance(others, Mapping):
        chosen = by_name({name: load(one) for name, one in others.items()})
        shown = list(chosen)
    else:
        listed = [others] if isinstance(others, Metric) else _validate.listed(others or ())
        chosen = by_name([load(one) for one in listed if one not in usual])
        shown = [str(name_of(one)) for one in listed]
    if metric is not None and name_of(metric) != metric:
        chosen |= by_name(load(metric))
    elif metric is not None and not has_own and base_of(metric) in metrics.NAMED.keys() - {*usual, *chosen}:
        chosen |= by_name(base_of(metric))
    if chosen and values.get("evaluate") is not None:
        raise ValueError(
            f"compare(evaluate=...): your function `evaluate` replaces all metrics, so {min(chosen)} would not be "
            f"computed. Compute {min(chosen)} inside that function with run.score, or leave out evaluate."
        )
    return Scored(chosen, model, tuple(shown))


def _loaded(metric: Any, regression: bool = False) -> Any:
    """A function as a metric, with the order that it declares; "file.py:function" may have arguments."""
    named: dict[str, Any] = {}
    if isinstance(metric, str) and _spelling.is_own(metric):
        function, unnamed, named = registry.found("metric", metric)
        if unnamed:
            raise ValueError(
                f"compare(metric={metric!r}): the arguments of a metric must be given by name. Write each as "
                "name=value, as in average=macro."
            )
        metric = function
    if not callable(metric):
        return metric
    order = next(iter(declare.orders_of(metric).values()), None)
    arguments: dict[str, Any] = {"order": order, "reads": "outputs" if regression else None} | named
    return metrics.of(metric, **arguments)
