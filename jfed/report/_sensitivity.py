"""The results of a comparison over the value of a setting, such as a hyperparameter or the alpha of a partition."""

import json
import math
import os
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from jfed import plot
from jfed.report import _figures, _tables
from jfed.report._cells import Plan, key_of
from jfed.report._columns import is_logarithmic, label_of

if TYPE_CHECKING:
    from jfed.report.comparison import Comparison

Points = Mapping[str, Mapping[float, Plan]]
"""The cells of one panel, by method and by their place on the x axis."""

_NUMBER = r"[-+]?(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d+)?"
_NAME_WITH_NUMBER = re.compile(rf"([\w-]+:(?:\w+=)?)({_NUMBER})((?:[+,].*)?)", re.IGNORECASE)
_WIDE = 30  # the ratio of the largest value to the smallest from which the axis is logarithmic


class _Place(NamedTuple):
    """Where a setting lies for one option."""

    x: float
    kind: str  # the value without its number, such as "dirichlet:" for "dirichlet:0.1"; empty for a plain number


def varied(result: "Comparison", fewest: int) -> list[str]:
    """The options of the settings of which a method has results for at least so many numbers."""
    names = dict.fromkeys(name for plan in result.plans for name in _values(plan))
    panels = {name: _panels(result, name).values() for name in names}
    return [name for name in names if any(len(own) >= fewest for one in panels[name] for own in one.values())]


def figure(
    result: "Comparison", path: str | os.PathLike | None, metric: str, option: str, look: Mapping[str, Any]
) -> Any:
    """Plots a metric over an option, with a panel for each combination of the other values of the settings.

    Args:
      result: the comparison, with only the cells to draw.
      path: the file to write, if any.
      metric: the column on the y axis.
      option: one of `varied`.
      look: arguments of `plot.plot_bands`.

    Returns:
      The path of the file, or without one the figure.
    """
    panels = _panels(result, option, metric)
    places = [place for plan in result.plans if (place := _place(_values(plan).get(option)))]
    kinds = [kind.partition(":")[0].replace("_", " ") for kind in dict.fromkeys(place.kind for place in places) if kind]
    xlabel = option.replace("_", " ") + (f" ({', '.join(kinds)})" if kinds else "")
    lowest, highest = min(place.x for place in places), max(place.x for place in places)
    return draw(result, path, panels, metric, {"xlabel": xlabel, "log_x": 0 < _WIDE * lowest <= highest} | dict(look))


def draw(
    result: "Comparison",
    path: str | os.PathLike | None,
    panels: Mapping[str, Points],
    metric: str,
    look: Mapping[str, Any],
) -> Any:
    """Plots the final results of some cells as points.

    Args:
      result: the comparison.
      path: the file to write, if any.
      panels: by title.
      metric: the column on the y axis.
      look: arguments of `plot.plot_bands`, with `xlabel`.

    Returns:
      The path of the file, or without one the figure.
    """
    label, factor = label_of(result, metric)
    drawn = {}
    for title, by_method in panels.items():
        lines, notes = {}, {}
        for method, points in by_method.items():
            xs = sorted(points)
            finals = [factor * result.final(*key_of(points[x]), metric=metric) for x in xs]
            lines[method] = xs, np.stack([own[: min(map(len, finals))] for own in finals], 1)
            lost = [f"{x:g}" for x in xs if result.diverged(*key_of(points[x])).any()]
            notes[method] = f"diverged at {', '.join(lost)}" if lost else ""
        drawn[title] = plot.Panel(lines, notes=notes)
    usual = {"ylabel": label, "log_y": is_logarithmic(result, metric), "points": True}
    return _figures.draw(result, path, drawn, usual | dict(look))


def _panels(result: "Comparison", option: str, metric: str | None = None) -> dict[str, Points]:
    groups: dict[str, list[tuple[Plan, _Place]]] = {}
    for plan in result.plans:
        values = _values(plan)
        place = _place(values.get(option))
        if place is None or not result.has(*key_of(plan)) or (metric or result.metric) not in result[key_of(plan)]:
            continue
        others = _other_parts(plan.setting, option, values[option])
        others = others if others != plan.setting else {name: x for name, x in values.items() if name != option}
        groups.setdefault(repr([others, place.kind]), []).append((plan, place))
    titles = [_title(result, [plan for plan, _ in group]) if len(groups) > 1 else "" for group in groups.values()]
    panels: dict[str, Any] = {}
    for title, group in zip(_tables.told_apart(titles), groups.values(), strict=True):
        for plan, place in group:
            panels.setdefault(title, {}).setdefault(plan.method, {})[place.x] = plan
    return panels


def _values(plan: Plan) -> dict[str, Any]:
    """The values of a cell's setting. Earlier folders have them only in labels such as "epochs 5"."""
    if "setting" in plan.facts:
        return dict(json.loads(plan.facts["setting"]))
    parts = (re.fullmatch(rf"(\w+) ({_NUMBER})", part) for part in plan.setting.split(", "))
    return {part[1]: int(part[2]) if part[2].isdecimal() else float(part[2]) for part in parts if part}


def _place(value: Any) -> _Place | None:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return _Place(float(value), "") if math.isfinite(value) else None
    named = _NAME_WITH_NUMBER.fullmatch(value) if isinstance(value, str) else None
    return None if named is None else _Place(float(named[2]), named[1] + named[3])


def _other_parts(setting: str, option: str, value: Any) -> Any:
    """A label without the part that a list of this option has made."""
    own = value if isinstance(value, str) else f"{option} {value}"
    return ", ".join(part for part in setting.split(", ") if part != own)


def _title(result: "Comparison", plans: Sequence[Plan]) -> str:
    """The words that the settings of some cells share; if they share none, all of them."""
    settings = list(dict.fromkeys(result.words.of_setting(plan.setting) for plan in plans))
    first, *others = map(_tables.parts_of, settings)
    return ", ".join(part for part in first if all(part in one for one in others)) or "; ".join(settings)
