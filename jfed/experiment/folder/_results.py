"""Writes the tables, figures and page of a finished comparison, as `jfed compare` leaves them in its folder."""

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from jfed import report
from jfed._host import _stopwatch
from jfed._storage import _files
from jfed.experiment.folder import _folder, _repeat
from jfed.report import _attacks, _budgets, _captions, _columns, _figures, _layout, _numbers, _sensitivity, _tables
from jfed.report._cells import TUNING_CURVES, key_of, seed_folder

_OF_TOKENS = ("trained_tokens", "bytes_sent", "seconds_on_internet", "seconds_on_ethernet", "seconds_on_nvlink")
_FEWEST_POINTS = 3  # of a setting that gets a figure without being asked


class Look(NamedTuple):
    """The options of the command that shape tables and figures, under their names in `Comparison.table`."""

    columns: Sequence[str] | None = None
    against: str | None = None
    methods: Sequence[str] | None = None


def conclude(result: report.Comparison | None, look: Look) -> dict[str, Any] | None:
    """Writes and prints the results of a call, unless it is a job that others have to finish.

    Returns:
      The options of the table, and under "figures" the names of the main figures; None if nothing was written.
    """
    if result is None or not result.run.writer:  # --debug has no result
        return None
    if not result.finished:
        command = f"jfed compare --resume --out {result.folder}"
        print(
            f"\n{result}\n\nSome runs are not finished. The job that ends last writes the tables and the figure. To "
            f"finish the comparison yourself, run: {command}"
        )
        return None
    with _folder.locked(result.folder, "+files"), _stopwatch.doing("saving"), _figures.kept():
        return look._asdict() | {"figures": _write(result, look)}


def _write(result: report.Comparison, look: Look) -> list[str]:
    """Writes all files and prints the table; the last line that it prints is the path of the figure."""
    result, columns = _layout.chosen(result, look.methods, None), look.columns
    folder, shown = result.folder, report.by_defence(result) if look.against is None else result
    for ending in ("tex", "md", "csv"):
        shown.table(folder / f"table.{ending}", columns=columns, against=look.against)
    if saved := {name: x for name, x in {"columns": columns, "against": look.against}.items() if x}:
        with _folder.locked(folder):
            _repeat.save_table(folder, saved)
    _files.write(folder / "caption.txt", "".join(f"{x}\n" for x in _captions.split(_captions.of(result)) if x))
    if references := result.bibtex():
        _files.write(folder / "references.bib", references + "\n")
    name = re.sub(r"[/\\]", "-", result.metric)
    _write_tuning(result)
    sensitivities = _draw_sensitivities(shown, name)
    shown.figure(folder / f"{name}.png")
    if any("attack_success" in cell.curves for cell in shown.cells):
        shown.figure(folder / "attack_success.png", metric="attack_success")
    if any("online" in plan.facts for plan in shown.plans):
        for ending in ("png", "pdf"):
            recent = f"recent_{result.metric.removeprefix('recent_')}"
            path = shown.figure(folder / f"{name}_over_periods.{ending}", metric=recent)
        print(f"period by period: {path}")
    if any(plan.facts.keys() & {"clock", "fleet"} for plan in shown.plans):
        timed = list(dict.fromkeys(cell.method for cell in _columns.having(shown, "simulated_seconds")))
        for ending in ("png", "pdf"):
            path = shown.figure(folder / f"{name}_over_time.{ending}", x="simulated_seconds", methods=timed)
        print(f"over simulated time: {path}")
    counts_bits = any("bits" in plan.facts for plan in shown.plans) and not _columns.has_tokens(shown)
    over_traffic = _draw_over_traffic(shown, name, columns) if counts_bits else []
    for cost in _OF_TOKENS if _columns.has_tokens(shown) else ():
        _draw_over(shown, cost, name)
    if _budgets.has_several(shown):
        _budgets.plot(shown, folder / f"{name}_over_epsilon.png")
        print(f"over epsilon: {_budgets.plot(shown, folder / f'{name}_over_epsilon.pdf')}")
    for path in (seed_folder(cell.folder, 0) / "inversion.png" for cell in shown.cells):
        if path.exists():
            print(f"inversion: {path}")
    if _attacks.by_attack(result) and look.against is None:
        for ending in ("tex", "md"):
            report.attack_table(result, folder / f"attacks.{ending}", columns=columns)
        print(f"\n{report.attack_table(result, columns=columns)}\n\nattacks by defences: {folder / 'attacks.tex'}, .md")
    else:
        print(f"\n{shown.table(columns=columns, against=look.against)}\n")
    print(_stopwatch.summary())
    print(f"tables: {folder / 'table.tex'}, .md and .csv")
    if _columns.attack_ends(shown):
        report.plot_durability(result, folder / "durability.png")
        print(f"durability: {report.plot_durability(result, folder / 'durability.pdf')}")
    print(f"page: {report.write_page([folder])}")
    print(shown.figure(folder / f"{name}.pdf"))
    return (sensitivities or [name]) + over_traffic[:1]


def _draw_sensitivities(result: report.Comparison, name: str) -> list[str]:
    """Draws the metric over each option that has several numbers as settings; returns the names of the figures."""
    drawn = []
    for option in _sensitivity.varied(result, fewest=_FEWEST_POINTS):
        if option != "privacy" and option.isidentifier():  # budgets have a figure of their own
            drawn.append(f"{name}_over_{option}")
            for ending in ("png", "pdf"):
                path = _sensitivity.figure(result, result.folder / f"{drawn[-1]}.{ending}", result.metric, option, {})
            print(f"over {option}: {path}")
    return drawn


def _draw_over_traffic(result: report.Comparison, name: str, columns: Sequence[str] | None) -> list[str]:
    """Draws the metric over what is sent, in the unit of the table, and over gradients; returns the figures' names."""
    in_bits = any(column.startswith("bits_") for column in columns or _columns.usual(result))
    unit, drawn = "bits" if in_bits else "bytes", []
    for cost in (f"{unit}_up", f"{unit}_both", "gradient_calls"):
        ends = [cell.curves[cost].max() for cell in result.cells if cost in cell.curves]
        if len(ends) < len(result.cells):
            continue
        drawn.append(f"{name}_over_{cost}")
        is_wide = 0 < 30 * min(ends) < max(ends)
        for ending in ("png", "pdf"):
            path = result.figure(result.folder / f"{drawn[-1]}.{ending}", x=cost, log_x=is_wide)
            if cost.startswith("bytes_"):  # papers include the figure over bits that earlier releases drew
                bits = cost.replace("bytes", "bits")
                result.figure(result.folder / f"{name}_over_{bits}.{ending}", x=bits, log_x=is_wide)
        print(f"over {_columns.label_of(result, cost)[0]}: {path}")
    return drawn


def _write_tuning(result: report.Comparison) -> None:
    """Writes `tuning.csv`, with the score on validation data of each combination that a method has tried."""
    tuned = [cell for cell in result.cells if (cell.folder / f"{TUNING_CURVES}.json").exists()]
    keys, tried, scores, is_chosen = [], [], [], []
    for cell in tuned:
        grid = result.tuning(*key_of(cell))
        ends = _numbers.ending(grid.curves.get(result.metric, np.full((len(grid.settings), 1, 1), np.nan)), result.last)
        for values, score in zip(grid.settings, ends[:, 0], strict=True):
            keys.append(key_of(cell))
            tried.append(" ".join(f"{name}={x}" for name, x in values.items()))
            scores.append(float(f"{score:.6g}") if np.isfinite(score) else "")
            is_chosen.append("yes" * (values.items() <= cell.tuned.items()))
    if tuned:
        columns: dict[str, Any] = {"values": tried, f"validation {result.metric}": scores, "chosen": is_chosen}
        text = _tables.written("csv", keys, [_tables.Column(*column) for column in columns.items()], [])
        _files.write(result.folder / "tuning.csv", text + "\n")


def _draw_over(result: report.Comparison, cost: str, name: str) -> None:
    """Draws the methods that have a cost over it, if any do; `name` is that of the metric in a file's name."""
    ends = {cell.method: cell.curves[cost].max() for cell in result.cells if np.any(cell.curves.get(cost, 0))}
    if not ends:
        return
    is_wide = 30 * min(ends.values()) < max(ends.values())
    for ending in ("png", "pdf"):
        path = result.figure(result.folder / f"{name}_over_{cost}.{ending}", x=cost, methods=list(ends), log_x=is_wide)
    print(f"over {_columns.label_of(result, cost)[0]}: {path}")
