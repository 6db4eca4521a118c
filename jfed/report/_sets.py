"""Results over several test sets: named sets, stages, and domains that are held out in turn.

With a[t, j] a metric of task j after task t of T, and more of it being better:

    average       the mean over t of the metric on all tasks up to t
    forgetting    the mean over j < T of (the largest a[t, j] over t, T included) - a[T, j]
    transfer      the mean over j < T of a[T, j] - a[j, j]

Notation: K seeds, P evaluations, T stages.
"""

import json
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from jfed.report._cells import Cell, Plan, key_of
from jfed.report._label_words import Words
from jfed.report._orders import base_of
from jfed.report._tables import Column

if TYPE_CHECKING:
    from jfed.report.comparison import Comparison

_Key = tuple[str, str]  # method and setting
_MOST_COLUMNS = 12  # of named sets in the usual table
_OF_STAGES = {"trained": "trained {}", "unlearned": "unlearned {}", "average": "average {}"}
_NOTES = {
    "trained": "Trained and unlearned are the results after these stages, and the others those after recovery.",
    "average": "The average is over the results at the ends of the tasks.",
    "forgetting": "Forgetting is the fall from a task's best result to its final one, as a mean over earlier tasks.",
}
_OF_DOWNLINKS = (
    "A compressed downlink sends a client the changes of all rounds that it has missed, or the whole model if that is "
    "smaller or the client is new. So it saves less when clients are sampled."
)
_DIFFERENCES = ("forgetting", "backward_transfer")  # of the comparison's metric


def listed(plans: Sequence[Plan], fact: str) -> list[Any]:
    """The entries of a fact that is a list, from all plans."""
    return list(dict.fromkeys(one for plan in plans for one in json.loads(plan.facts.get(fact, "[]"))))


def facts_of(result: "Comparison") -> set[str]:
    """The names of the facts of any cell."""
    return {fact for plan in result.plans for fact in plan.facts}


def metric_of(result: "Comparison", column: str) -> str:
    """The metric that a column holds for some test set or stage; the column itself if it is a user's own."""
    if not facts_of(result) & {"sets", "stage_ends", "held_out", "validated"}:
        return column
    names = base_of(column), column.partition("/")[0]
    return next((name for name in names if any(name in cell.curves for cell in result.cells)), column)


def label_of(result: "Comparison", column: str, of_metric: Callable[[str], tuple[str, float]]) -> tuple[str, float]:
    """The label and the factor of a column.

    Args:
      result: the comparison.
      column: its name.
      of_metric: gives both for a metric.

    Returns:
      Those of its metric, with the name of its set.
    """
    metric, (before, _, name) = metric_of(result, column), column.partition("/")
    if "tasks" in facts_of(result) and column in _DIFFERENCES:
        metric, name = metric_of(result, result.metric), column.replace("_", " ")
    elif metric == column:
        return of_metric(column)
    label, factor = of_metric(metric)
    words = before.replace("_", " ")
    if name in _OF_STAGES and "stage_ends" in facts_of(result):
        words = _OF_STAGES[name].format(words)
    elif name:
        words = name if metric == metric_of(result, result.metric) and not name.isdecimal() else f"{words} on {name}"
    return words + ", %" * label.endswith(", %"), factor


def at_stage_ends(cell: Cell, plan: Plan, name: str) -> np.ndarray:
    """A curve at the end of each stage, [K, T]."""
    return cell.curves[name][:, np.searchsorted(cell.curves["round"][0], listed([plan], "stage_ends"))]


def by_task(cell: Cell, plan: Plan, metric: str) -> np.ndarray:
    """The matrix a of each seed, [K, T, T]."""
    return np.stack([at_stage_ends(cell, plan, f"{metric}/{task}") for task in listed([plan], "sets")], -1)


def with_stages(cell: Cell, plan: Plan, metric: str, order: Callable) -> Cell:
    """Adds the results of a cell's stages to its curves, as [K, 1].

    Args:
      cell: as its folder has it.
      plan: its entry in the index.
      metric: that of the comparison, without a set.
      order: `min` or `max`.

    Returns:
      The cell.
    """
    found = {}
    if "forget" in plan.facts:
        for name in cell.curves.keys() & {metric, "attack_success"}:
            found[f"{name}/trained"], found[f"{name}/unlearned"], _ = at_stage_ends(cell, plan, name).T
    elif "tasks" in plan.facts and f"mean_{metric}" in cell.curves:
        found[f"{metric}/average"] = at_stage_ends(cell, plan, metric).mean(1)
        earlier = by_task(cell, plan, metric)[..., :-1] * (1 if order is max else -1)
        if earlier.size:
            found["forgetting"] = np.mean(np.fmax.reduce(earlier, 1) - earlier[:, -1], 1)
            found["backward_transfer"] = np.mean(earlier[:, -1] - earlier.diagonal(0, 1, 2), 1)
    return cell._replace(
        curves=cell.curves | {name: x[:, None] for name, x in found.items() if name not in cell.curves}
    )


def note_of(result: "Comparison", column: str) -> str:
    """The definition of a result of stages, of peers or of a downlink, for the caption of a table."""
    if "peers" in facts_of(result) and column in ("bytes_up", "bytes_down"):
        return "A message between peers counts both as sent by a client and as sent to one."
    compresses = any(plan.facts.get("downlink", "none") != "none" for plan in result.plans)
    if compresses and column in ("bytes_down", "bits_down"):
        return _OF_DOWNLINKS
    if "peers" in facts_of(result) and column.startswith("averaged_"):
        return "Averaged results are those of the average of the peers' models."
    return _NOTES.get(column.rpartition("/")[2], "") if "stage_ends" in facts_of(result) else ""


def usual(result: "Comparison") -> list[str]:
    """The first columns of the usual table."""
    facts, metric = facts_of(result), metric_of(result, result.metric)
    names, sets = [result.metric], listed(result.plans, "sets")
    if "forget" in facts:
        names = [name + stage for name in (metric, "attack_success") for stage in ("/trained", "/unlearned", "")]
        names += [result.metric, f"forgotten_{metric}"]
    elif "tasks" in facts:
        names += [f"{metric}/average", "forgetting"]
    elif "sets" in facts:
        names = [f"{metric}/{name}" for name in sets if len(sets) <= _MOST_COLUMNS]
        names += [f"mean_{metric}", f"worst_{metric}", result.metric]
    elif "held_out" in facts and not _held_out_in_turn(result):
        names.append(f"seen_{metric}")
    names += listed(result.plans, "metrics")
    measured = {name for cell in result.cells for name in cell.curves} | {result.metric}
    return [name for name in dict.fromkeys(names) if name in measured]


def with_summaries(
    result: "Comparison", keys: list[_Key], columns: list[Column]
) -> tuple[list[_Key], list[Column], Words]:
    """Adds the settings "mean" and "worst" to a table whose settings hold out one domain each.

    Args:
      result: the comparison.
      keys: method and setting of each row.
      columns: of the table.

    Returns:
      Both, with the rows of those methods that have all such settings, and the words for their labels.
    """
    groups, sources = _held_out_in_turn(result), dict[str, str]()
    for (method, others), members in groups.items():
        if len(members) < max(map(len, groups.values())):
            continue
        rows = [keys.index(key) for key in members]
        added = {", ".join(filter(None, (others, name))): members[0][1] for name in ("mean", "worst")}
        keys, sources = keys + [(method, label) for label in added], sources | added
        columns = [_summarised(column, rows) for column in columns]
    return keys, columns, result.words.derived(sources, lambda option: option != "hold_out")


def _held_out_in_turn(result: "Comparison") -> dict[_Key, list[_Key]]:
    """The cells of each method whose settings differ only in the domain that they hold out."""
    groups: dict[_Key, list[_Key]] = {}
    for plan in result.plans if result.finished else ():
        before, domain, after = f", {plan.setting}, ".rpartition(f", {plan.facts.get('held_out')}, ")
        if domain:
            groups.setdefault((plan.method, f"{before}, {after}".strip(", ")), []).append(key_of(plan))
    return {group: members for group, members in groups.items() if len(members) > 1}


def _summarised(column: Column, rows: list[int]) -> Column:
    """A column with two more rows, for each seed's mean and worst of some rows."""
    each, added, lost = [column.values[row] for row in rows], list[Any](["", ""]), np.zeros(0, bool)
    if column.diverged and all(isinstance(x, np.ndarray) for x in each) and len({*map(len, each)}) == 1:
        worst = np.min(each, 0) if column.order is max else np.max(each, 0)
        added = [np.mean(each, 0), worst if column.order else ""]
        lost = np.any([column.diverged[row] for row in rows], 0)
    if column.has_caveats:
        column = column._replace(has_caveats=[*column.has_caveats, *[any(column.has_caveats[row] for row in rows)] * 2])
    return column._replace(values=column.values + added, diverged=column.diverged and [*column.diverged, lost, lost])
