"""Runs the rounds of a method in Python, whose metrics may have other names and lengths in each round."""

from typing import Any

import jax
import numpy as np

from jfed import mesh
from jfed._base import _marks
from jfed._cpu import _cores
from jfed._training import _declaration, _exchanges, _keys
from jfed.core import Algorithm, Cohort, Population, Sampler, Tree


def sampled_round(
    algorithm: Algorithm, sampler: Sampler, state: Tree, population: Population, key: jax.Array, t: int
) -> tuple[Tree, dict]:
    """Draws the cohort of round t of a run, and trains it; the round may also reach all other clients."""
    cohort, everyone, round_key = _drawn(sampler, population, key, np.int32(t))
    _exchanges.check_not_traced(_declaration.of(algorithm).name, (cohort, round_key))
    if cohort.examples is None:
        cohort, everyone = (
            cohort._replace(examples=population.examples),
            _as_sampled(cohort, everyone or population[1:]),
        )
    else:
        everyone = None
    with _exchanges.under(everyone=everyone):
        state, metrics = algorithm.round(state, cohort, round_key)
    return mesh.onto(state, mesh.of(key)), metrics


def streamed_round(algorithm: Algorithm, state: Tree, cohort: Cohort, key: jax.Array, t: int) -> tuple[Tree, dict]:
    """Trains a cohort that has its own examples."""
    return algorithm.round(state, cohort, _keys.of_round(key, t)[1])


def stacked(metrics: list[dict]) -> dict:
    """Stacks the metrics of several rounds. A missing number is NaN, and a missing client an empty slot."""
    names = dict.fromkeys(name for one in metrics for name in one)
    return {name: _stacked([one.get(name) for one in metrics]) for name in names}


def _draw(sampler: Sampler, population: Population, key: jax.Array, t: jax.Array) -> tuple[Cohort, Any, jax.Array]:
    """The cohort has None for the population's own examples, of which a program would return a copy."""
    sample_key, round_key = _keys.of_round(key, t)
    cohort, view = sampler(population, sample_key, t), _marks.of(sampler).view
    is_shared = list(map(id, jax.tree.leaves(cohort.examples))) == list(map(id, jax.tree.leaves(population.examples)))
    everyone = None if view is None else view(population, t)[1:]
    return cohort._replace(examples=None) if is_shared else cohort, everyone, round_key


_drawn = _cores.OwnedJit(_draw, static=1)


def _as_sampled(cohort: Cohort, rows: tuple[jax.Array, jax.Array]) -> _exchanges.Everyone | None:
    """The rows of all clients, unless the sampler has given other rows to those that it drew."""
    everyone = _exchanges.Everyone(*map(np.asarray, rows))
    ids, start, size = map(np.asarray, cohort[:3])
    ids, start, size = ids[size > 0], start[size > 0], size[size > 0]
    if ids.max(initial=0) >= len(everyone.size):
        return None
    return everyone if np.array_equal((start, size), (everyone.start[ids], everyone.size[ids])) else None


def _stacked(values: list[Any]) -> Any:
    like = next(x for x in values if x is not None)
    if isinstance(like, dict):
        return stacked([{} if x is None else x for x in values])
    if hasattr(like, "ids"):
        return like._make(_with_slots(column, name) for name, column in zip(like._fields, zip(*values), strict=True))  # noqa: B905
    return np.stack([np.float32(np.nan) if x is None else x for x in values])


def _with_slots(arrays: tuple, name: str) -> Any:
    """Stacks one field of a record by client, such as `Traffic`."""
    if isinstance(arrays[0], tuple) or not np.ndim(arrays[0]):
        return jax.tree.map(lambda *each: np.stack(each), *arrays)
    longest, empty = max(map(len, arrays)), _keys.NO_CLIENT if name == "ids" else 0
    return np.stack([np.pad(x, (0, longest - len(x)), constant_values=empty) for x in arrays])
