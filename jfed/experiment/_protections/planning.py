"""Gives a cell its system, its privacy budget and its probes."""

import dataclasses
from collections.abc import Callable

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment._dp_fedavg import dp_fedavg
from jfed.experiment._protections import audit, checks, inversion
from jfed.experiment._protections.private import Private, budget_of
from jfed.experiment._protections.system import OF_DEVICES, system
from jfed.experiment.cell import Cell
from jfed.experiment.options import names
from jfed.experiment.plan import _recipe


def protected(cell: Cell, options: Values, once: Callable) -> Cell:
    """Completes a cell by its options of the owners "system" and "privacy".

    Args:
      cell: without them.
      options: all of its values that are options.
      once: `(inputs, make) -> result`, which all cells share.

    Returns:
      The cell, after the checks that need no trace.
    """
    own = {name: options[name] for name in names("system", "privacy") if name in options}
    if not own:
        return cell
    cell = dataclasses.replace(cell, protections=frozenset(own), probes=_probes(own))
    of_system = {name: x for name, x in own.items() if name in names("system")}
    budget = budget_of(own.get("privacy"))
    if cell.declared.clients == "pooled" and of_system:
        messages.note(
            f"{cell.label} trains centrally, so the options for simulated devices and secure aggregation do not apply "
            "to it."
        )
        of_system = {}
    elif (budget is not None or "secure_sum" in own) and checks.sends_nothing(cell):
        messages.note(
            f"The clients of {cell.label} send nothing, so this method runs without DP noise and without secure "
            "aggregation."
        )
        cell, of_system, budget = dataclasses.replace(cell, probes={}), of_system | {"secure_sum": None}, None
    if budget is not None:
        size = np.asarray(cell.clients.of_seed(0)[0].size)
        private = Private(budget, size, checks.has_client_state(cell), checks.exchanges(cell))
        sampler = cell.sampler if "sampler" in cell.given else _recipe.uniform
        has_own_sampler = "sampler" in cell.declared.usual and not _by_name.rests_on(cell.declared, dp_fedavg)
        if has_own_sampler and sampler is not cell.sampler:
            raise ValueError(
                f"compare(privacy={str(budget)!r}): {cell.label} has a client sampler of its own, but the noise is "
                "calibrated for another. Give the method privacy=none, or declare it without a usual `sampler`."
            )
        cell = dataclasses.replace(cell, private=private, sampler=sampler)
    is_sampled = cell.values.get("cohort") not in (None, cell.clients.number) and "sampler" not in cell.given
    is_sampled &= "cohort" in _by_name.takes(cell.sampler)
    devices = system(cell.label, of_system, cell.workload, is_sampled=is_sampled, once=once)
    if devices.fleet is not None:
        _check_one_clock(cell, [name for name in OF_DEVICES if name in devices.values])
    if "first" in devices.values and "duration" in _by_name.takes(cell.method):
        messages.note(
            f"{cell.label} is asynchronous, so it ignores first={devices.values['first']}. Its buffer size decides how "
            "many updates the server waits for."
        )
    if devices.sends is not None and "duration" in _by_name.takes(cell.method):
        messages.note(
            f"In {cell.label}, a device that waits for send_when still counts as one of the concurrent clients. To "
            "invite only devices that can send, add that condition to train_when, as in train_when='charging+wifi'."
        )
    cell = dataclasses.replace(cell, system=devices)
    checks.check_options(cell)
    if "secret" in cell.probes and cell.grid:
        raise ValueError(
            "compare(secret=True): a secret key protects the saved model, but the runs of a grid save no model. Give "
            "the values to try as tune= instead of grid=."
        )
    for name, probe in {"audit": audit, "invert": inversion}.items():
        if name in cell.probes and cell.grid:
            raise ValueError(
                f"compare({name}=...): this result is stored in the summary of a run, but the runs of a grid have no "
                "summary. Give the values to try as tune= instead of grid=."
            )
        if name in cell.probes:
            probe.check(cell)
    return cell


def _check_one_clock(cell: Cell, of_fleet: list[str]) -> None:
    """Refuses any other source of time in a cell that gets a fleet by these options."""

    def refusal(option: str) -> ValueError:
        return ValueError(
            f"compare({option}=...): the time of {cell.label} would be simulated twice, by `{option}` and by the "
            f"devices that you ask for with {' and '.join(f'`{name}`' for name in of_fleet)}. Leave one of them out."
        )

    if cell.clock is not None:
        raise refusal("clock")
    cell.workload.check_fleet(cell.label)
    if "duration" in cell.given:
        raise refusal("duration")


def _probes(options: Values) -> Values:
    flags = {name: _by_name.meant(name, options.get(name) or False, False) for name in ("invert", "secret")}
    _validate.flags("compare", **flags)
    probes = {"audit": _by_name.meant("audit", options.get("audit"), None), **flags}
    return {name: x for name, x in probes.items() if x not in (None, False, "none")}
