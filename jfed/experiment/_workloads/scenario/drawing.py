"""Applies a scenario to the clients of a seed, on the host: first `clients`, then `tests` and `training`."""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from jfed import data
from jfed.core import Population, Tree
from jfed.data._checks import numpy_generator
from jfed.data._parts import Rows, joined, ranks, rows_of
from jfed.experiment._workloads.evaluation import Newcomers
from jfed.experiment._workloads.scenario.records import Changes, Scenario, Tests

TESTED_SHARE = 0.25
"""Of a held-out client without test examples, if a model adapts on its other examples."""

_STREAMS = 8  # of the scenario's key
_SHIFT, _TEST_SHIFT, _LABELS, _DOMAINS, _SETS, _TASKS, _REPLAY, _VALIDATION = range(_STREAMS)


def clients(scenario: Scenario, key: jax.Array, population: Population, test: Tree) -> tuple[Population, Tree, dict]:
    """Changes, holds out and divides the domains.

    Args:
      scenario: of the cell.
      key: of the seed.
      population: the training examples of each domain.
      test: their test examples, common ones, or None.

    Returns:
      The clients that train, the test examples, and further ones for `Tests.beside`.
    """
    keys, has_own_tests = jax.random.split(key, _STREAMS), isinstance(test, Population)
    if has_own_tests and len(test.size) != len(population.size):
        raise ValueError(
            "compare(test): the test population and `train` have different numbers of clients. Give test.examples as "
            "one common test set, or give both the same clients with data.align."
        )
    of_inputs, of_labels = ([one for one in scenario.shift.each if one.tested == tested] for tested in (True, False))
    population = _changed(keys[_SHIFT], of_inputs, population, scenario.shifted)
    if has_own_tests:
        test = _changed(keys[_TEST_SHIFT], of_inputs, test, scenario.shifted)
    whole = [population, test] if has_own_tests else [population]  # held-out clients keep their true labels
    population = _changed(keys[_LABELS], of_labels, population, scenario.shifted)
    population = _divided(scenario, keys[_DOMAINS], population)
    test = _divided(scenario, keys[_DOMAINS], test) if has_own_tests else test
    if scenario.held_out:
        rows = joined(*map(rows_of, whole))
        unseen = _some(rows._replace(clients=None), np.isin(rows.owner, scenario.held_out), "the clients in hold_out")
        return population, unseen, {} if test is None else {"seen": test}
    if scenario.leaving and has_own_tests:
        rows = rows_of(test)
        leaves = np.isin(rows.owner, scenario.leaving)
        remaining = _some(rows, ~leaves, "the clients that are not in `forget`")
        return population, remaining, {"forgotten": _some(rows, leaves, "the clients in `forget`")}
    return population, test, {}


def newcomers(scenario: Scenario, key: jax.Array, population: Population, test: Tree) -> Newcomers:
    """Finds the training and the test examples of each held-out client among those that `clients` has joined.

    Args:
      scenario: of the cell.
      key: of the seed.
      population: the training examples of each domain.
      test: their test examples; if they have none of their own, a share of each client's examples serves.

    Returns:
      The rows.
    """
    held_out, parts = np.sort(scenario.held_out), [population, test] if isinstance(test, Population) else [population]
    owners = [np.repeat(np.arange(len(held_out)), np.asarray(part.size)[held_out]) for part in parts]
    owner = np.concatenate(owners)
    is_test = np.arange(len(owner)) >= len(owners[0])
    if len(parts) == 1:
        chance = numpy_generator("compare", jax.random.fold_in(key, _STREAMS)).random(len(owner))
        is_test = ranks(owner, chance) < np.ceil(TESTED_SHARE * np.bincount(owner))[owner]

    def part(chosen: np.ndarray) -> Population:
        rows = np.flatnonzero(chosen).astype(np.int32)
        size: Any = np.bincount(owner[rows], minlength=len(held_out)).astype(np.int32)
        by_client = rows[np.argsort(owner[rows], kind="stable")]
        rows_and_one = np.append(by_client, np.int32(0))  # since a population needs a row
        return Population(rows_and_one, np.cumsum(size, dtype=np.int32) - size, size)

    return Newcomers(part(~is_test), part(is_test))


def own_part(scenario: Scenario, key: jax.Array, part: Population) -> Population:
    """Changes, holds out and divides the validation examples of the domains as their test examples are.

    Args:
      scenario: of the cell.
      key: of the seed.
      part: the examples of each domain.

    Returns:
      Those of the clients that train.
    """
    key = jax.random.split(key, _STREAMS)[_VALIDATION]
    changed = _changed(key, [one for one in scenario.shift.each if one.tested], part, scenario.shifted)
    return _divided(scenario, key, changed)


def tests(scenario: Scenario, key: jax.Array, part: Tree, *, is_beside: bool = False) -> Tests:
    """Makes the named sets of test or validation examples.

    Args:
      scenario: of the cell.
      key: of the seed.
      part: the examples; None takes those of all given test sets.
      is_beside: whether they are for `Tests.beside`, where test sets that are given as examples have no place.

    Returns:
      The sets, with nothing beside them.
    """
    key = jax.random.fold_in(jax.random.split(key, _STREAMS)[_SETS], is_beside)
    own_sets = [one for one in scenario.sets.values() if not isinstance(one, Changes)]
    if part is None and own_sets:
        part = joined(*map(rows_of, own_sets)).examples
    if scenario.columns == "tasks":
        rows = _in_tasks(scenario, key, part)
        stage = rows.examples["stage"]
        return Tests(rows.part(), [_some(rows, stage == i, repr(name)) for i, name in enumerate(scenario.tasks)], {})
    if scenario.columns == "domains" and isinstance(part, Population):
        rows = rows_of(part)
        domain = rows.owner // scenario.per_domain
        sets = [_some(rows, domain == i, f"client {name!r}") for i, name in enumerate(scenario.domains)]
        return Tests(part, sets, {})
    if is_beside and own_sets:
        return Tests(part, [], {})
    named = [_changed(key, one.each, part) if isinstance(one, Changes) else one for one in scenario.sets.values()]
    return Tests(part, named, {})


def training(scenario: Scenario, key: jax.Array, population: Population, *, pooled: bool) -> Population:
    """Orders each client's examples by task, with those that it keeps for replay.

    Args:
      scenario: of the cell.
      key: of the seed.
      population: the clients that train.
      pooled: whether one client holds the examples of all, apart from those to forget.

    Returns:
      The population of a run.
    """
    if not scenario.tasks and not pooled:
        return population
    keys = jax.random.split(key, _STREAMS)
    rows = _in_tasks(scenario, keys[_TASKS], population) if scenario.tasks else rows_of(population)
    if scenario.replay:
        rows = _with_replay(scenario, keys[_REPLAY], rows)
    if pooled:
        rows = Rows(rows.examples, np.zeros_like(rows.owner), 1).at(~np.isin(rows.owner, scenario.leaving))
    return (rows.at(np.argsort(rows.examples["stage"], kind="stable")) if scenario.tasks else rows).part()


def _changed(key: jax.Array, changes: Sequence, part: Tree, ids: Sequence[int] | None = None) -> Tree:
    for i, change in enumerate(changes):
        part = data.changes.apply(jax.random.fold_in(key, i), change, part, ids)
    return part


def _some(rows: Rows, chosen: np.ndarray, name: str) -> Tree:
    if not chosen.any():
        raise ValueError(
            f"compare: the test set or the validation set has no example for {name}. Give sets that include such "
            "examples, or hold out a larger share, as in test=0.3 or validation=0.3."
        )
    return rows.at(chosen).part()


def _divided(scenario: Scenario, key: jax.Array, population: Population) -> Population:
    """Leaves out the held-out domains, and deals the examples of each other one to its clients."""
    if not scenario.held_out and scenario.per_domain == 1:
        return population
    rows, kept, each = rows_of(population), scenario.training_domains, scenario.per_domain
    rows = rows.at(np.isin(rows.owner, kept))
    within = ranks(rows.owner, numpy_generator("compare", key).random(len(rows.owner))) % each
    return Rows(rows.examples, np.searchsorted(kept, rows.owner) * each + within, len(kept) * each).part()


def _in_tasks(scenario: Scenario, key: jax.Array, part: Tree) -> Rows:
    """The rows of all tasks, each with the number of its task as "stage"."""
    assert scenario.stages is not None
    changes = [one for one in scenario.tasks.values() if one is not None]
    if changes:
        return rows_of(
            data.in_stages([_changed(jax.random.fold_in(key, i), c.each, part) for i, c in enumerate(changes)])
        )
    rows = rows_of(part)
    if not scenario.stages.classes:
        if "stage" not in rows.examples:
            raise ValueError(
                "compare(tasks='stage'): the test examples have no array 'stage' that assigns them to tasks. Join the "
                "test sets of the tasks with data.in_stages, which adds that array."
            )
        return rows
    stage = np.full(len(rows.owner), -1, np.int32)
    for number, classes in enumerate(scenario.stages.classes):
        stage[np.isin(rows.examples["y"], classes)] = number
    return rows.with_leaves(stage=stage, y=rows.examples["y"].astype(np.int32)).at(stage >= 0)


def _with_replay(scenario: Scenario, key: jax.Array, rows: Rows) -> Rows:
    """Adds to each task what a client keeps of the earlier ones, evenly from its classes; what it drops stays lost."""
    assert scenario.stages is not None
    stage, chance = rows.examples["stage"], numpy_generator("compare", key).random(len(rows.owner))
    group = rows.examples["y"] if scenario.stages.classes else stage
    priority = ranks(rows.owner * (int(group.max()) + 1) + group, chance) + chance
    kept = []
    for now in range(1, len(scenario.tasks)):
        is_first = ranks(rows.owner, np.where(stage < now, priority, np.inf)) < scenario.replay
        kept.append(rows.at(is_first & (stage < now)).with_leaves(stage=np.int32(now)))
    return joined(rows, *kept)
