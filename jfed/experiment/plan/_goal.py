"""What decides a comparison: its metric, whether more or less of it is better, and the round of a run's result."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jfed import declare, messages
from jfed.experiment import protocols
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import host_metrics, pooling
from jfed.experiment.cell import Cell
from jfed.experiment.training._resuming import Goal
from jfed.report._numbers import known_order
from jfed.report._orders import OF_ATTACKS, base_of

_ORDERS = {min: min, max: max, "min": min, "max": max}


def of(cells: Sequence[Cell], options: Values, protocol: protocols.Protocol | None) -> tuple[Goal, dict[str, Callable]]:
    """What the comparison is decided by, and the orders of metrics that are declared or given."""
    workload = cells[0].workload
    metric = host_metrics.name_of(options["metric"]) or workload.metric
    metric = metric if workload.sites is None else pooling.column_of(workload.scored, metric)
    orders = _orders(cells, metric, options.get("order"))
    if any(cell.workload.stages for cell in cells):
        if options.get("result", "last") != "last" or options["last"] != 1:
            raise ValueError(
                "compare: a run with `tasks` or `forget` always reports its result after the last stage, so you cannot "
                "choose other rounds. Leave out `result` and `last`."
            )
        protocol = None
    if workload.clients.are_streams and (options.get("result", "last") != "last" or options["last"] != 1):
        raise ValueError(
            "compare(online=...): the result of online learning covers all periods, so you cannot choose its rounds. "
            "Leave out `result` and `last`."
        )
    goal = Goal(
        metric=metric,
        last=options["last"],
        order=orders.get(metric, known_order(base_of(metric) if workload.clients.have_test_sets else metric)),
        keep_models=options.get("keep_models"),
        result=kind_of_result(options.get("result"), options["last"], protocol),
        client_state=str(options.get("client_state", "auto")),
    )
    return goal, orders


def kind_of_result(result: Any, last: float, protocol: protocols.Protocol | None) -> str:
    """The round that gives a result, "last", "best" or "validation", by the option or else by the protocol."""
    if result is None:
        return protocol.result if protocol is not None and last == 1 else "last"
    if result not in ("last", "best", "validation"):
        raise ValueError(
            f"compare(result={result!r}): this option says which round gives a run's result. It must be 'last', 'best' "
            "(the best round on test data) or 'validation' (the best round on validation data)."
        )
    if result != "last" and last != 1:
        raise ValueError(
            f"compare(result={result!r}, last={last}): `result` picks the single best round, while `last` averages the "
            "final evaluations. The two options conflict, so leave one of them out."
        )
    return str(result)


def _orders(cells: Sequence[Cell], metric: str, stated_by_user: Any) -> dict[str, Callable]:
    """`min` or `max` for each metric whose function declares it, or for which it is given."""
    orders: dict[str, Callable] = {}
    for cell in cells:
        orders |= {} if cell.threat is None else OF_ATTACKS
        orders |= {name: one.order for name, one in cell.workload.scored.metrics.items() if one.order is not None}
        for function in (cell.evaluate or cell.values["metrics"], cell.summarise):
            orders |= declare.orders_of(function)
    named: Values = (
        dict(stated_by_user)
        if isinstance(stated_by_user, Mapping)
        else {}
        if stated_by_user is None
        else {metric: stated_by_user}
    )
    for name, order in named.items():
        if order not in list(_ORDERS):
            raise ValueError(
                f"compare(order={order!r}): the order must be min or max, so give min if less of {name} is better, or "
                "max if more is."
            )
        orders[name] = _ORDERS[order]
    stated = orders.get(metric, orders.get(base_of(metric)))
    if stated is not None and any(cell.clients.have_test_sets for cell in cells):
        orders = {metric: stated, base_of(metric): stated} | orders
    return orders


def show_guessed_order(cells: Sequence[Cell], goal: Goal, stated: Mapping[str, Callable]) -> None:
    """Says which order chooses a value, a round or the time to a target, and refuses to choose without one."""
    decides = any(cell.tune or cell.target is not None or (cell.grid and not cell.pick) for cell in cells)
    decides = decides or goal.result == "validation"
    has_own_metrics = any(cell.given & {"metrics", "evaluate"} or cell.workload.scored.metrics for cell in cells)
    if decides and has_own_metrics and goal.order is not None and goal.metric not in (*stated, "accuracy", "loss"):
        messages.note(
            f"From the name of the metric {goal.metric}, jfed assumes order={goal.order.__name__} (max means that "
            "higher is better, min that lower is). Give `order` if that is wrong."
        )
    if goal.order is None and decides:
        raise ValueError(
            f"compare(metric={goal.metric!r}): jfed does not know whether higher or lower values of this metric are "
            "better. Give order=max or order=min."
        )
