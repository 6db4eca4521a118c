"""Warns before training of a user-level budget whose noise leaves nothing to learn from."""

import math

from jfed import messages
from jfed.experiment.cell import Cell
from jfed.privacy import _norms

_MARGIN = 2.0  # of the advice over the least that gives no warning


def check(cell: Cell, numbers: int) -> None:
    """Names the cohort that would do for a model of so many parameters, within the population if that suffices."""
    private = cell.private
    if private is None or private.budget.kind == "example":
        return
    values, num_clients = cell.protected_arguments(), len(private.size)

    def excess(cohort: int) -> float:
        drift = private.calibrated(cell.system, values | {"cohort": cohort}).drift
        return _norms.excess_of_noise(drift, cell.rounds, numbers)

    cohort = values.get("cohort") or num_clients
    if excess(cohort) <= 1:
        return
    if _MARGIN * excess(num_clients) <= 1 and "first" not in cell.system.values:
        while _MARGIN * excess(cohort) > 1:
            cohort = min(2 * cohort, num_clients)
        fix = f"Give cohort={cohort}"
    else:  # the same share of a larger population has the same noise on a larger sum
        times = math.ceil((_MARGIN * excess(cohort)) ** (2 if private.budget.kind == "local" else 1))
        counts = {name: x for name, x in cell.system.values.items() if name in ("first", "secure_sum")}
        counts |= {"cohort": cohort, "num_clients": num_clients}
        fix = "Give a larger population, with " + " and ".join(
            f"{name}={times * count}" for name, count in counts.items()
        )
    messages.warn(
        messages.DoubtfulTraining,
        f"compare(privacy={str(private.budget)!r}): the DP noise is so large that it leaves {cell.label} hardly any "
        "signal to learn from",
        f"{fix}, or a larger epsilon",
    )
