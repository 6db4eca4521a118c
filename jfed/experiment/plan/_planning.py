"""The steps from the arguments of `compare` to its cells."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jfed.experiment._by_name import Values
from jfed.experiment._workloads.choice import Workloads
from jfed.experiment._workloads.data import frames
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
    design, options = _with_frames(design, options | {"train": train})
    train = options.pop("train")
    design, options = _routing.with_call_options(design, options, reader_options(*design.sources(train)))
    return design, options | {"train": train, "test": design.shared.get("test")}


def _with_frames(design: Design, options: Values) -> tuple[Design, Values]:
    """The design and the options of the call, with pandas' frames for the tables of other libraries."""
    is_label_free = "label" not in _routing._arguments(design.levels)
    takes_any_test = any(level.get(name) is not None for level in design.levels for name in ("evaluate", "summarise"))
    converted: dict[int, Any] = {}  # so that cells with the same table still share their workload

    def changed(values: Values) -> Values:
        label = (design.shared | values).get("label") if is_label_free else None

        def once(part: Any, *, is_train: bool = False) -> Any:
            if id(part) not in converted:
                converted[id(part)] = frames.in_pandas(part, label if is_train or not takes_any_test else None)
            return converted[id(part)]

        names = [name for name in ("train", "test", "validation", "public_data") if name in values]
        parts: Values = {name: once(values[name], is_train=name == "train") for name in names}
        if isinstance(values.get("tests"), Mapping):
            parts["tests"] = {name: once(part) for name, part in values["tests"].items()}
        return values | parts

    methods, settings = ({name: changed(own) for name, own in x.items()} for x in (design.methods, design.settings))
    return design._replace(methods=methods, settings=settings, shared=changed(design.shared)), changed(options)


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
        rounds = _periods(design, workloads) or of_protocol.get("rounds", OPTIONS["rounds"].default)
        design = design._replace(shared=design.shared | {"rounds": rounds})
    design = _handed_on.resolved(_with_variants(design, workloads), workloads)
    cells = _cells.cells(design, workloads)
    if any(cell.following for cell in cells) and (longer := _local_only.added(design, cells)) is not None:
        design, cells = longer, _cells.cells(longer, workloads)
    _routing.report_collisions(design, cells, reader_options(*design.sources(options["train"])))
    return design, cells


def _periods(design: Design, workloads: Workloads) -> int:
    """The most periods of online learning in any setting; 0 without it."""
    timelines = [_cells.with_data(design, workloads, label)[0].data.timeline for label in design.settings]
    return max((timeline.periods for timeline in timelines if timeline is not None), default=0)


def _with_variants(design: Design, workloads: Workloads) -> Design:
    """Replaces each setting by those that it stands for."""
    settings = {}
    for label in design.settings:
        of_setting, read = _cells.with_data(design, workloads, label)
        for ending, values in of_setting.variants(_routing.shared_options(read)[label]).items():
            settings[", ".join(filter(None, (label, ending)))] = design.settings[label] | values
    return design._replace(settings=settings)
