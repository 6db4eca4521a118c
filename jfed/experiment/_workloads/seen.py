"""The examples that the functions of a method get: none on which the same run is tested or validated."""

import functools
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed.core import Population, Tree
from jfed.data._checks import owned_rows
from jfed.data._parts import rows_of
from jfed.experiment._workloads.clients import Clients, checksums, examples_of


class Run(NamedTuple):
    """One run of a cell."""

    seed: int = 0
    tunes: bool = False  # whether it is one of those on validation data

    def examples(self, clients: Clients) -> tuple[Population, Tree]:
        """Its clients, and what it is evaluated on."""
        return clients.for_tuning() if self.tunes else clients.of_seed(self.seed)


def holds_out(clients: Clients, *, tunes: bool) -> bool:
    """Whether a run is tested or validated on some of the examples of `clients.train`."""
    validates = isinstance(clients.validation, float) and (tunes or clients.validate)
    return validates or isinstance(clients.test, float) or clients.have_newcomers or clients.are_streams


def train_of(clients: Clients, run: Run) -> Any:
    """The argument `train` in a run: what its clients train on, in the form in which the user gave it."""
    if not holds_out(clients, tunes=run.tunes):
        return clients.train
    with jax.ensure_compile_time_eval():  # a grid makes its methods while it is traced
        return _trained_on(clients, run)


@functools.lru_cache(maxsize=1)  # a cell is made many times for one run
def _trained_on(clients: Clients, run: Run) -> Any:
    population = run.examples(clients)[0]
    if clients.are_streams:  # a view would hold the later examples too
        population = rows_of(clients.at_start(population)).part()
    if isinstance(clients.train, Population):
        return population
    if callable(clients.train):
        return lambda seed: population  # that of another seed has this one's test examples
    rows = owned_rows("compare", population)[1]
    if clients.gap is None:  # else the first examples would be those of one client
        rows = np.random.RandomState(0).permutation(rows)  # numpy never changes this stream
    return jax.tree.map(lambda x: np.asarray(x)[rows], population.examples)


def count_evaluated(value: Any, trained: Tree, evaluated: Tree) -> int:
    """The number of inputs within an argument that a run is evaluated on, and that none of its clients has.

    Args:
      value: any argument of a function.
      trained: the examples of the run's clients.
      evaluated: any tree of examples and populations.

    Returns:
      The count; 0 unless examples have an array "x".
    """
    own = _inputs(trained)
    arrays = _arrays_like(own[0], value) if own else []
    held_out = [x for x in _inputs(evaluated) if arrays and x.shape[1:] == own[0].shape[1:]]
    if not held_out:
        return 0

    def rows(parts: list[Any]) -> np.ndarray:
        return np.concatenate([checksums(np.asarray(x, own[0].dtype)) for x in parts])

    return int(np.isin(rows(arrays), np.setdiff1d(rows(held_out), rows(own))).sum())


def may_hold_inputs(value: Any) -> bool:
    """Whether an argument is an array, or of a type in which `count_evaluated` looks for some."""
    return _is_array(value) or isinstance(value, list | tuple | dict)


def _inputs(examples: Tree) -> list[Any]:
    """The arrays "x" in a tree."""
    parts = jax.tree.leaves(examples, is_leaf=lambda node: isinstance(node, Mapping) and "x" in node)
    return [part["x"] for part in map(examples_of, parts) if isinstance(part, Mapping) and _is_array(part["x"])]


def _arrays_like(inputs: Any, value: Any) -> list[Any]:
    """The arrays in a value whose rows could be such inputs."""
    if may_hold_inputs(value) and not _is_array(value):
        return [x for part in (_parts(value)) for x in _arrays_like(inputs, part)]
    is_alike = _is_array(value) and value.ndim == inputs.ndim and value.shape[1:] == inputs.shape[1:]
    return [value] if is_alike and value.dtype.kind == inputs.dtype.kind else []


def _parts(container: list | tuple | dict) -> Iterable[Any]:
    return container.values() if isinstance(container, dict) else container


def _is_array(value: Any) -> bool:
    return isinstance(value, np.ndarray | jax.Array)
