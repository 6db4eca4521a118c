"""Views of a comparison with attacks: defences as rows, tables of attacks by defences, a backdoor's durability."""

import dataclasses
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from jfed import plot
from jfed._base import _validate
from jfed._host import _display
from jfed._storage import _files
from jfed.report import _captions, _columns, _doubts, _figures, _tables
from jfed.report._cells import Plan, key_of
from jfed.report._label_words import Words

if TYPE_CHECKING:
    from jfed.report.comparison import Comparison

_Key = tuple[str, str]  # method and setting


def by_defence(result: "Comparison") -> "Comparison":
    """The same comparison with a row for each defence, if its settings differ by the name of their `aggregator`.

    The name moves from the label of the setting to that of the method, so that tables mark the best defence against
    each attack, and figures have a curve for each. Any other comparison is returned as it is.
    """
    defences = {key_of(plan): _part(plan, "aggregator") for plan in result.plans}
    if not defences or not all(defences.values()):
        return result
    has_methods = len({method for method, _ in defences}) > 1
    keys = {
        (method, setting): (f"{method}, {name}" if has_methods else name, _without(setting, name))
        for (method, setting), name in defences.items()
    }
    methods = {}
    for (method, setting), name in defences.items():
        defence = result.words.derived({name: setting}, lambda option: option == "aggregator").of_setting(name)
        methods[keys[method, setting][0]] = f"{result.words.of_method(method)}, {defence}" if has_methods else defence
    words = result.words.derived({new[1]: old[1] for old, new in keys.items()}, lambda option: option != "aggregator")
    return _relabelled(result, keys, words._replace(methods=methods))


def attack_table(
    result: "Comparison",
    path: str | os.PathLike | None = None,
    *,
    style: str | None = None,
    columns: Sequence[str] | None = None,
) -> str:
    """Returns tables of attacks by defences: a row for each defence and method, and a column for each attack.

    There is one table for each quantity and each value of the other settings, such as the partition.

    Args:
      result: a comparison whose settings differ by the name of their `attack`.
      path: a file to write the tables to.
      style: "text", "markdown" or "latex"; by default the ending of `path` tells.
      columns: the quantities, as in `Comparison.table`; by default those of its table.

    Returns:
      The tables, and the caption after the last.
    """
    style, groups = _tables.style_of(path, style), by_attack(result)
    if not groups or style == "csv":
        cause = (
            "this makes several tables, but a CSV file holds only one. Choose another style"
            if groups
            else "the settings do not differ by their attack. Run compare with several names under `attack`"
        )
        raise ValueError(f"attack_table: {cause}, or use result.table instead.")
    names = _columns.usual(result) if columns is None else _validate.listed(columns)
    defended = by_defence(result)
    sources = {_without(plan.setting, _part(plan, "attack")): plan.setting for plan in defended.plans}
    of_others = defended.words.derived(sources, lambda option: option != "attack")
    parts = []
    for others, group in groups.items():
        setting = of_others.of_setting(others)
        for name in names:
            column = _columns.named(group, name)
            filled = [(key, x) for key, x in enumerate(column.values) if not isinstance(x, str) or x]
            places, keys = [place for place, _ in filled], _columns.keys_of(group)
            diverged = column.diverged and [column.diverged[place] for place in places]
            column = column._replace(values=[x for _, x in filled], diverged=diverged)
            if filled:
                labels = group.words.of_cells([keys[place] for place in places])
                parts.append((labels, column, f"Setting: {setting}." * bool(others)))
    captions = [[(caption, 0)] for _, _, caption in parts]
    captions[-1] += _captions.of_table(result)
    text = _display.joined(
        _tables.written(style, keys, [column], caption, _doubts.joined_lines(result.warnings))
        for (keys, column, _), caption in zip(parts, captions, strict=True)
    )
    if path is not None and result.run.writer:
        file = _files.stored(path).absolute()
        file.parent.mkdir(parents=True, exist_ok=True)
        _files.write(file, text + "\n")
    return text


def by_attack(result: "Comparison") -> dict[str, "Comparison"]:
    """For each value of the other settings, the comparison `by_defence` whose settings are the attacks alone.

    It is empty unless the settings differ by the name of their attack.
    """
    result = by_defence(result)
    groups: dict[str, dict[_Key, _Key]] = {}
    for plan in result.plans:
        attack = _part(plan, "attack")
        if not attack:
            return {}
        groups.setdefault(_without(plan.setting, attack), {})[key_of(plan)] = plan.method, attack
    sources = {new[1]: old[1] for keys in groups.values() for old, new in keys.items()}
    words = result.words.derived(sources, lambda option: option == "attack")
    return {others: _relabelled(result, keys, words) for others, keys in groups.items()}


def plot_durability(result: "Comparison", path: str | os.PathLike | None = None, **look: Any) -> Any:
    """Plots how long backdoors last: the success rate over the rounds since the attack has ended.

    Args:
      result: a comparison with an `attack_end` before its last round.
      path: a PDF, SVG or PNG file, if any.
      **look: arguments of `plot.plot_bands`, such as `smooth` and `size`.

    Returns:
      The path, or without one the figure. It has a panel for each setting and a curve for each row of `by_defence`.
    """
    result = by_defence(result)
    ends = _columns.attack_ends(result)
    if not ends:
        raise ValueError(
            "plot_durability: the plot needs a targeted attack that ends before the last round, and this comparison "
            "has none. Run compare with attack='backdoor' and an attack_end below `rounds`."
        )
    label, factor = _columns.label_of(result, "attack_success")
    curves: dict[str, dict[str, tuple]] = {}
    for key, end in ends.items():
        since, success = _columns.after_attack(result.cell(*key), end)
        curves.setdefault(key[1], {})[key[0]] = since, factor * success
    labels: dict[str, Any] = {"xlabel": "rounds since the attack ended", "ylabel": label, "ylim": (-2, 102)}
    panels = {setting: plot.Panel(own) for setting, own in curves.items()}
    return _figures.draw(result, path, panels, labels | look)


def _part(plan: Plan, fact: str) -> str:
    """The name of the attack or the aggregator of a cell, if it is a part of its setting's label."""
    name = plan.facts.get(fact, "")
    return name if name in plan.setting.split(", ") else ""


def _without(setting: str, part: str) -> str:
    parts = setting.split(", ")
    parts.remove(part)
    return ", ".join(parts)


def _relabelled(result: "Comparison", keys: dict[_Key, _Key], words: Words) -> "Comparison":
    """The cells that have one of these keys, under their new labels, which have these words."""

    def renamed(cells: Sequence[Any]) -> list[Any]:
        chosen = [(cell, keys[key_of(cell)]) for cell in cells if key_of(cell) in keys]
        return [cell._replace(method=method, setting=setting) for cell, (method, setting) in chosen]

    if len({*keys.values()}) < len(keys):  # labels of the user's that would become the same
        return result
    colours = result.colours if {method for method, _ in keys.values()} <= {*result.colours} else ()
    cells, plans = renamed(result.cells), tuple(renamed(result.plans))
    return dataclasses.replace(result, cells=cells, plans=plans, words=words, colours=colours)
