"""The steps from the arguments of `compare` to its cells."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jfed.experiment._by_name import Values
from jfed.experiment._workloads.choice import Workloads
from jfed.experiment._workloads.data.reading import reader_options
from jfed.experiment.cell import Cell
from jfed.experiment.options import OPTIONS
from jfed.experiment.plan import _accumulation, _cells, _design, _handed_on, _local_only, _priors, _routing
from jfed.experiment.plan._design import Design


def designed(
    methods: Any, settings: Mapping[str, Any] | None, shared: Values, train: Any, options: Values
) -> tuple[Design, Values]:
    """Reads the arguments of `compare`.

    Args:
      methods: as in `compare`.
      settings: as in `compare`.
      shared: the values that all cells have, and the options of the reader.
      train: as in `compare`.
      options: those of the whole call that a function may have as arguments too.

    Returns:
      The design, and the options of the whole call with `train` and `test`.
    """
    design = _routing.with_dp_fedavg(_accumulation.in_own_terms(_design.design(methods, settings, shared)))
    design, options = _routing.with_call_options(design, options, reader_options(*design.sources(train)))
    return design, options | {"train": train, "test": shared.get("test")}


def workloads_of(design: Design, options: Values, resumed: Path | None = None, **flags: Any) -> Workloads:
    """The workloads for the results of `designed`, and the folder of runs to resume; the flags are `Workloads`'s."""
    settings, prior_of = list(_routing.shared_options(design).values()), _priors.of_settings(design, resumed)
    return Workloads(options, settings, design.levels, prior_of=prior_of, **flags)


def planned(design: Design, options: Values, workloads: Workloads) -> tuple[Design, list[Cell]]:
    """Reads the data and makes the cells.

    Args:
      design: from `designed`.
      options: from `designed`.
      workloads: from `workloads_of`.

    Returns:
      The design with its rounds, all its settings, and the baseline that a protocol adds; and its cells.
    """
    if design.shared["rounds"] is None:
        of_protocol = {} if workloads.protocol is None else workloads.protocol.values
        design = design._replace(
            shared=design.shared | {"rounds": of_protocol.get("rounds", OPTIONS["rounds"].default)}
        )
    design = _handed_on.resolved(_with_variants(design, workloads), workloads)
    cells = _cells.cells(design, workloads)
    if any(cell.following for cell in cells) and (longer := _local_only.added(design, cells)) is not None:
        design, cells = longer, _cells.cells(longer, workloads)
    _routing.report_collisions(design, cells, reader_options(*design.sources(options["train"])))
    return design, cells


def _with_variants(design: Design, workloads: Workloads) -> Design:
    """Replaces each setting by those that it stands for."""
    settings = {}
    for label in design.settings:
        of_setting, read = _cells.with_data(design, workloads, label)
        for ending, values in of_setting.variants(_routing.shared_options(read)[label]).items():
            settings[", ".join(filter(None, (label, ending)))] = design.settings[label] | values
    return design._replace(settings=settings)
