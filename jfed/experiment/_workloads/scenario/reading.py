"""Reads the options of a scenario: changes, clients by name, test sets, tasks and clients to forget."""

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed.availability.stages import Stages
from jfed.core import Population, Tree
from jfed.data._classes import AS_LABEL
from jfed.data._classes import named as named_classes
from jfed.data.changes import Change
from jfed.experiment import _by_name, _spelling, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.scenario.records import Changes, Scenario

_NEEDS = {"shifted": ("shift",), "replay": ("tasks",), "stage_rounds": ("tasks", "forget")}
_APART = (("tasks", "forget"), ("tasks", "tests"), ("forget", "tests"))


def scenario(
    given: Values, examples: Tree, domains: Sequence[str], rounds: int, *, validates: bool, labels: Sequence[str] = ()
) -> Scenario | None:
    """Understands the options of a cell.

    Args:
      given: those of the owner "scenario" that it has.
      examples: the training examples of all clients.
      domains: the names of the clients of the data or the partition.
      rounds: of a run.
      validates: whether validation data choose the round.
      labels: those for which the numbers of the classes stand; empty if each is its own number.

    Returns:
      The scenario; None if there is nothing to do.
    """
    if not given and not validates:
        return None
    _check_together(given)
    per_domain, replay = given.get("clients_per_domain", 1), given.get("replay", 0)
    _validate.at_least_one(
        "compare", "clients_per_domain", per_domain, "leave it out to keep one client for each domain"
    )
    _validate.whole_number(
        "compare", "replay", replay, "give the number of examples of earlier tasks that each client keeps"
    )
    columns, sets = _tests(given.get("tests", {}), examples)
    without_stages = Scenario(
        given=given,
        domains=tuple(domains),
        shift=_changes("shift", given.get("shift", "none"), examples),
        shifted=ids_of("shifted", given.get("shifted", 1.0), domains),
        held_out=ids_of("hold_out", given["hold_out"], domains, leaves_some=True) if "hold_out" in given else (),
        per_domain=per_domain,
        columns=columns,
        sets=sets,
        validates=validates,
        replay=replay,
    )
    if "forget" in given:
        leaving = ids_of("forget", given["forget"], without_stages.clients, leaves_some=True)
        if rounds < 3 and "stage_rounds" not in given:
            raise ValueError(
                f"compare(rounds={rounds}): `forget` divides a run into 3 stages, and each needs a round. Give "
                "rounds=3 or more."
            )
        fifth = max(rounds // 5, 1)
        lengths = _lengths(given.get("stage_rounds", [rounds - 2 * fifth, fifth, fifth]), 3, rounds)
        return without_stages._replace(stages=Stages(lengths, leaving=leaving))
    if "tasks" in given:
        tasks, classes = _tasks(given["tasks"], examples, labels)
        lengths = _lengths(given.get("stage_rounds", max(rounds // len(tasks), 1)), len(tasks), rounds)
        return without_stages._replace(stages=Stages(lengths, classes), tasks=tasks, columns="tasks")
    return without_stages


def without_effect(options: Values) -> set[str]:
    """The names of the options that need another one, which is missing."""
    return {name for name, needed in _NEEDS.items() if name in options and not options.keys() & set(needed)}


def _check_together(options: Values) -> None:
    for name in sorted(without_effect(options)):
        raise ValueError(
            f"compare({name}=...): this option has no effect by itself. Give {' or '.join(_NEEDS[name])} too, or leave "
            f"out {name}."
        )
    for one, other in _APART:
        if one in options and other in options:
            raise ValueError(
                f"compare({one}=..., {other}=...): these options cannot be combined, since the table of results has "
                f"columns for only one of them. Leave out {one} or {other}."
            )


def _listed(value: Any) -> list[Any]:
    is_list = type(value) in (list, tuple, range) or isinstance(value, np.ndarray)
    return list(value) if is_list else [value]


def ids_of(option: str, given: Any, names: Sequence[str], *, leaves_some: bool = False) -> tuple[int, ...]:
    """Finds some clients.

    Args:
      option: that names them, for errors.
      given: their names or numbers, or a share, which takes the last ones.
      names: of all clients.
      leaves_some: whether it is an error to name all.

    Returns:
      Their ids.
    """
    listed, known = _listed(given), {name: i for i, name in enumerate(names)}
    if len(listed) == 1 and isinstance(listed[0], float) and 0 < listed[0] <= 1:
        listed = list(names[-max(round(listed[0] * len(names)), 1) :])
    are_numbers = any(name.isdecimal() for name in names)  # then a number is a name, and no place
    for one in listed:
        if str(one) not in known and (are_numbers or not _validate.is_whole(one) or one >= len(names)):
            raise ValueError(
                f"compare({option}={one!r}): there is no such client. Give a share such as 0.2, or choose among "
                f"{_validate.shown(list(names))}."
            )
    ids = tuple(dict.fromkeys(int(known.get(str(one), one)) for one in listed))
    if not ids:
        raise ValueError(
            f"compare({option}={_validate.shown(given)}): this selects no client. Select at least one, or leave out "
            f"{option}."
        )
    if leaves_some and len(ids) == len(names):
        raise ValueError(
            f"compare({option}={_validate.shown(given)}): this selects {len(ids)} of {len(names)} clients, so none is "
            "left to train. Select fewer clients, as with the share 0.2."
        )
    return ids


def _changes(option: str, value: Any, examples: Tree) -> Changes:
    """The changes of a text such as "long_tail:0.1+noisy_labels:0.2", of functions, or of a list of these."""

    def change_of(one: Any) -> Change:
        if isinstance(one, str) and _spelling.is_own(one):
            function, unnamed, named = registry.found("shift", one)
            return Change(lambda key, examples: function(key, examples, *unnamed, **named))
        if isinstance(one, str):
            needs_classes = "num_classes" in _by_name.takes(registry.found("shift", one).function)
            known = {"num_classes": _classes(option, examples, one)} if needs_classes else {}
            return registry.made("shift", one, known)
        if not isinstance(one, Change) and (not callable(one) or one in registry.functions("shift").values()):
            raise ValueError(
                f"compare({option}={_validate.shown(one)}): this value is not a transformation of examples. Give a "
                "name such as 'rotate:30', a change such as data.changes.rotate(30), or a function (key, examples) -> "
                "examples."
            )
        return one if isinstance(one, Change) else Change(one)

    parts = [part for one in _listed(value) for part in (_spelling.parts_of(one) if isinstance(one, str) else [one])]
    return Changes(tuple(change_of(part) for part in parts if str(part).lower() != "none"))


def _classes(option: str, examples: Tree, change: str = "") -> int:
    """The number of classes, which a change of this name needs, or else a split into tasks."""
    y = np.asarray(examples["y"] if isinstance(examples, Mapping) and "y" in examples else ())
    if y.ndim != 1 or y.dtype.kind not in "iu":
        what, unfit = (repr(change), repr(change)) if change else ("splitting the classes into tasks", option)
        raise ValueError(
            f"compare({option}=...): {what} needs one integer class label 'y' for each example, which these data do "
            f"not have. Leave out {unfit}, or, if each example does have one class, give the classes as integers."
        )
    return int(y.max()) + 1


def _by_label(option: str, value: Any) -> dict[str, Any]:
    """A dict as it is, or a list of texts by these."""
    if isinstance(value, Mapping):
        return {str(name): one for name, one in value.items()}
    listed = _listed(value)
    if not all(isinstance(one, str) for one in listed) or len(set(listed)) < len(listed):
        raise ValueError(
            f"compare({option}=...): each entry needs a unique name for its column in the table of results. Give a "
            "dict from names to entries, as in {'rotated': 'rotate:30'}."
        )
    return {"clean" if one.lower() == "none" else _spelling.after_files(one): one for one in listed}


def _tests(value: Any, examples: Tree) -> tuple[str, dict[str, Any]]:
    """What parts the test examples, or else the other test sets by name."""
    sets = _by_label("tests", value)
    if not isinstance(value, Mapping) and list(sets) in (["clients"], ["domains"]):
        return min(sets), {}
    changes = functools.partial(_changes, "tests", examples=examples)
    return "", {name: one if isinstance(one, Mapping | Population) else changes(one) for name, one in sets.items()}


def _tasks(
    value: Any, examples: Tree, labels: Sequence[str]
) -> tuple[dict[str, Changes | None], tuple[tuple[int, ...], ...]]:
    """The tasks by name, and their classes if these define them."""
    listed = _listed(value)
    if len(listed) == 1 and isinstance(listed[0], str) and listed[0] == "stage":
        if not isinstance(examples, Mapping) or "stage" not in examples:
            raise ValueError(
                "compare(tasks='stage'): the examples have no array 'stage' that assigns them to tasks. Join the "
                "examples of the tasks with data.in_stages, which adds that array."
            )
        return {f"task {i + 1}": None for i in range(int(np.max(examples["stage"])) + 1)}, ()
    if classes := classes_of_tasks(value, examples, labels):
        return {f"task {i + 1}": None for i in range(len(classes))}, classes
    return {name: _changes("tasks", one, examples) for name, one in _by_label("tasks", value).items()}, ()


def classes_of_tasks(value: Any, examples: Tree, labels: Sequence[str]) -> tuple[tuple[int, ...], ...]:
    """Finds the classes of class-incremental tasks.

    Args:
      value: of the option `tasks`.
      examples: the training examples of all clients.
      labels: those for which the numbers of the classes stand; empty if each is its own number.

    Returns:
      The numbers of each task's classes; empty if the tasks are changes or stages.
    """
    listed, classes = _listed(value), list[Any]()
    if len(listed) == 1 and isinstance(listed[0], int | float):
        count = _classes("tasks", examples)
        if not _validate.is_whole(listed[0], 1) or listed[0] > count:
            raise ValueError(
                f"compare(tasks={listed[0]}): the {count} classes of the data cannot be split into this number of "
                f"tasks. Give a whole number from 1 to {count}."
            )
        classes = _even_tasks(np.asarray(examples["y"]), count, int(listed[0]))
    elif named := _labels_of_tasks(listed, labels):
        _classes("tasks", examples)
        if all(map(_validate.is_whole, listed)):
            raise ValueError(
                f"compare(tasks={listed}): a flat list of numbers is ambiguous. Give one number of tasks, or a list of "
                "classes for each task, as in [[0, 1], [2]]."
            )
        classes = named_classes("compare(tasks)", named, labels)
    elif listed:
        return ()
    if not classes or not all(map(len, classes)):
        what = "one of the tasks has no classes" if classes else "the list of tasks is empty"
        raise ValueError(f"compare(tasks=...): {what}. List the classes of each task, as in [[0, 1], [2, 3]].")
    if odd := [one for task in classes for one in task if not _validate.is_whole(one)]:
        raise ValueError(
            f"compare(tasks=...): {odd[0]} is not a class of the data. Give the classes as whole numbers from 0."
        )
    return tuple(tuple(map(int, task)) for task in classes)


def rereads_tasks(scenario: Scenario, examples: Tree) -> bool:
    """Whether the classes of the tasks differ from the numbers that their option lists, or would split evenly."""
    classes = scenario.stages.classes if scenario.stages else ()
    return bool(classes) and classes != _by_numbers(_listed(scenario.given["tasks"]), examples)


def _by_numbers(listed: list[Any], examples: Tree) -> tuple[tuple[Any, ...], ...]:
    """The classes of the tasks if all numbers from 0 to the largest are classes, and each is its own label."""
    if len(listed) == 1 and _validate.is_whole(listed[0]):
        listed = np.array_split(np.arange(_classes("tasks", examples)), listed[0])
    return tuple(tuple(_listed(task)) for task in listed)


def _even_tasks(y: np.ndarray, count: int, tasks: int) -> list[np.ndarray]:
    """Splits the numbers below `count` evenly, or only those that occur if the tasks would else be uneven."""
    present, classes = np.unique(y[y >= 0]), np.array_split(np.arange(count), tasks)
    sizes = [np.isin(task, present).sum() for task in classes]
    if len(present) < tasks:
        raise ValueError(
            f"compare(tasks={tasks}): only {len(present)} classes have examples, and each task needs at least one. "
            f"Give at most {len(present)} tasks."
        )
    return classes if min(sizes) > 0 and np.ptp(sizes) <= 1 else np.array_split(present, tasks)


def _labels_of_tasks(listed: list[Any], labels: Sequence[str]) -> list[list[Any]]:
    """The labels of each task, as in [[1, 2], [3]] or ["cat,dog", "bird"]; none if the tasks are changes."""
    tasks = [task.split(",") if isinstance(task, str) else _listed(task) for task in listed]
    given = [label for task in tasks for label in task]
    are_numbers = all(_validate.is_whole(label, -(2**31) if labels else 0) for label in given)
    has_lists = any(not isinstance(task, str) or "," in task for task in listed)
    is_marked = any(isinstance(label, str) and label.startswith(AS_LABEL) for label in given)
    return tasks if are_numbers or is_marked or (has_lists and {*map(str, given)} & {*labels}) else []


def _lengths(value: Any, count: int, rounds: int) -> tuple[int, ...]:
    """The rounds of each stage."""
    lengths = _listed(value) * (count if len(_listed(value)) == 1 else 1)
    if len(lengths) != count or not all(_validate.is_whole(one, 1) for one in lengths):
        raise ValueError(
            f"compare(stage_rounds={_validate.shown(value)}): each of the {count} stages needs a whole number of "
            f"rounds of at least 1. Give one such number for all stages, or a list of {count} such numbers."
        )
    if sum(lengths) != rounds:
        raise ValueError(
            f"compare(rounds={rounds}): the stages have {_validate.shown(lengths)} rounds, which do not add up to "
            f"{rounds}. Give rounds={sum(lengths)}, or stage_rounds that add up to {rounds}."
        )
    return tuple(map(int, lengths))
