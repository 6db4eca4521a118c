"""Reads the folders of `compare` that earlier releases wrote. What these hold is fixed, so this package is frozen.

Formats 1 and 2 describe objects by checksums of their closures. Formats up to 3 describe a user's function by all lines
of its source, and do not hold what it reads. A cell of such a folder is translated once, when it is resumed, and then
has the current format. `_readings` has the cases in which a file is read otherwise than it was.
"""

import inspect
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from jfed import algorithms, declare
from jfed.experiment import _by_name, _described
from jfed.experiment._released import _checksums, _format1, _heads
from jfed.experiment._released._epsilons import restate_epsilons
from jfed.experiment._released._partitions import as_first_drawn, partitions_of_comparison, partitions_of_script
from jfed.experiment._released._protections import with_stored_defaults
from jfed.experiment._released._readings import other_readings, with_former_reading
from jfed.experiment._released._stages import with_stored_lists
from jfed.experiment._released._wrappers import planned_as_stored, with_stored_wrappers
from jfed.experiment._workloads.blueprints import Blueprint
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _identity
from jfed.experiment.folder._identity import Description
from jfed.report._folder import _plain

__all__ = [
    "as_first_drawn",
    "other_readings",
    "partitions_of_comparison",
    "partitions_of_script",
    "planned_as_stored",
    "restate_epsilons",
    "with_former_reading",
    "with_stored_defaults",
    "with_stored_lists",
    "with_stored_wrappers",
]

LAST_FORMAT = 3
_LAST_WITH_CLOSURES = 2
_FORMER_NAMES = {"plain_sgd": "_sgd", "uniform": "_uniform"}  # of the default work and sampler


class Former(NamedTuple):
    """The values of a cell, as earlier formats would describe them."""

    config: dict[str, Any]  # of format 3
    closures: dict[str, Any]  # of formats 1 and 2


def as_begun(cell: Cell, stored: Description, faults: list[str]) -> Cell:
    """Gives a cell the defaults, the head and the standardisation with which an earlier release began its runs.

    Args:
      cell: as it is planned today.
      stored: what its folder holds.
      faults: gets a phrase for each way in which it then trains another method than today's.

    Returns:
      The cell that continues these runs.
    """
    is_heterofl = getattr(cell.method, "func", cell.method) is algorithms.heterofl
    if stored.begun_in <= _LAST_WITH_CLOSURES and is_heterofl and "rescale" in _by_name.takes(cell.method) - cell.given:
        cell = cell.with_values({"rescale": False})
    has_seen_tests = cell.clients.are_fitted and not stored.same_test
    if stored.blueprint is not None and (has_seen_tests or (stored.begun_in == 3 and cell.clients.have_test_sets)):
        cell = _with_stored_statistics(cell, stored.blueprint)
    if cell.workload.origin and stored.blueprint and stored.blueprint.inputs and not cell.workload.blueprint.inputs:
        # A loaded model was standardised once more.
        cell = cell.with_workload(cell.workload.with_blueprint({"inputs": stored.blueprint.inputs}))
    return _format1.as_begun(cell, faults) if stored.begun_in == 1 else _heads.as_begun(cell, stored, faults)


def _with_stored_statistics(cell: Cell, stored: Blueprint) -> Cell:
    """Format 3 also took the moments of labels from held-out clients, and all moments from the clients to forget.

    Later releases took them from test rows too. Such runs keep them, so that their checkpoints and models stay valid;
    `_revisions` refuses them until that is accepted.
    """
    workload = cell.workload
    pairs = {name: (getattr(stored, name), getattr(workload.blueprint, name)) for name in ("inputs", "targets")}
    statistics = {name: old for name, (old, new) in pairs.items() if old and new and old != new}
    return cell.with_workload(workload.with_blueprint(statistics)) if statistics else cell


def blueprint(stored: Description, facts: Mapping[str, str], *, scaled_inputs: bool) -> Blueprint:
    """The blueprint of a cell's kept models; formats up to 3 lack the parts that only such a model needs.

    Args:
      stored: what the cell's folder holds.
      facts: those of its caption.
      scaled_inputs: whether the caller scales the features, whose moments such a folder lacks.

    Returns:
      The blueprint.
    """
    assert stored.blueprint is not None
    if stored.format > LAST_FORMAT:
        return stored.blueprint
    steps = re.findall("standardised|normalised", facts.get("graph", "") + facts.get("problem", ""))
    if steps and not scaled_inputs:
        how = "with the mean and deviation of all training examples"
        if "graph" in facts:
            how = f"by {' and then '.join(f'graphs.{step}' for step in steps)} of the graph that was trained on"
        raise ValueError(
            f"load_model: this model takes {' and '.join(steps)} features, and its folder, which is from an earlier "
            f"jfed, does not record their scaling. Give scaled_inputs=True, and scale the features yourself {how}."
        )
    return stored.blueprint._replace(dimension=stored.config["dimension"] if "problem" in facts else None)


def former(cell: Cell, metric: str, last: float) -> Former:
    """Describes the values of a cell, which must not have been traced yet; the others are those of `compare`."""
    before = _described.SOURCE.set(inspect.getsource)
    try:
        config = _identity.config(cell, metric, last)
    finally:
        _described.SOURCE.reset(before)
    values = {name: x for name, x in _identity.values_of(cell).items() if name in cell.reads}
    return Former(config, {name: _plain(_checksums.described(x), name, nonfinite=str) for name, x in values.items()})


def translated(
    stored: Description, current: Description, cell: Cell, former: Former | None
) -> tuple[Description, list[str]]:
    """Translates what a folder holds to the current format; a value that has changed keeps its old text.

    Args:
      stored: what the folder holds, in any format.
      current: what the cell would write.
      cell: the cell.
      former: its description in earlier formats; None if the folder had none of these when the call began.

    Returns:
      What `_changes.check` compares with `current`, and the names of the values that may differ for all it can tell.
    """
    if stored.format > LAST_FORMAT or former is None:
        return stored, []
    if stored.format > _LAST_WITH_CLOSURES:
        same = [name for name, text in former.config.items() if stored.config.get(name) == text]
        config, names = stored.config | {name: current.config[name] for name in same}, list[str]()
    else:
        config, names = _of_closures(stored, current, cell, former.closures)
    numbers = {name: x for name, x in stored.fingerprint.read.items() if isinstance(x, int | float)}
    is_same_program = stored.fingerprint.program == current.fingerprint.program
    description = stored._replace(config=config, fingerprint=stored.fingerprint._replace(read=numbers))
    return description, [] if is_same_program else names


def unverified(cell: Cell, stored: Description, names: Sequence[str]) -> list[str]:
    """Says what a folder of an earlier format cannot show.

    Args:
      cell: the one that resumes.
      stored: what its folder holds.
      names: of the values that `translated` could not verify.

    Returns:
      A phrase for each.
    """
    phrases = [f"perhaps its {name}, which a folder of an earlier jfed does not show" for name in names]
    if stored.format <= LAST_FORMAT and any(name.startswith("the source") for name in _identity.code_of(cell).source):
        phrases.append("perhaps the variables that your functions read, which an earlier jfed has not recorded")
    return phrases


def _of_closures(
    stored: Description, current: Description, cell: Cell, closures: Mapping[str, Any]
) -> tuple[dict[str, Any], list[str]]:
    config = _format1.config(stored.config, cell) if stored.format == 1 else dict(stored.config)
    values, names = cell.first().by_name(), []
    for name in sorted(config.keys() & closures.keys()):
        value, text = values[name], closures[name]
        function = str(text).partition(" ")[0]
        has_same_name = str(config[name]).partition(" ")[0] in (function, _FORMER_NAMES.get(function))
        is_default = name not in cell.given and not _described.is_plain(value) and has_same_name
        is_method = declare.of(value) is not None and _described.is_public(value) and has_same_name
        if config[name] != text and not (is_default or is_method):
            is_name = name == "model" and cell.workload.blueprint.name is not None
            if is_name or not _checksums.is_private(value) or _described.is_public(value):
                continue
            names.append(name)
        config[name] = current.config.get(name)
    if "whole_model" in current.config.keys() - config.keys() and stored.begun_in == 1:
        config["whole_model"] = True
    if "rescale" in current.config.keys() - config.keys():
        config["rescale"] = False
    return config, names
