"""Gives the populations of all seeds one shape, so that they share their programs.

The seeds of a comparison may hold out, or leave out, different numbers of rows. Rows that no client owns make up for
that. A user's function may count all rows, so it never gets such a population.
"""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed.core import Population, Tree
from jfed.experiment import _by_name
from jfed.experiment._workloads.clients import length
from jfed.experiment.cell import Cell

_SLACK = 1 / 32  # of the rows, besides one for each client, whose share is rounded
_LARGE = 2**30  # bytes of examples, whose copy may not fit


class Padded(NamedTuple):
    """The clients of a seed."""

    trained_on: Population
    population: Population  # the same, for evaluations
    test: Tree


class Room:
    """The rows for the seeds of a cell: some more than seed 0 has. A seed that has still more is not padded."""

    def __init__(self, cell: Cell):
        self._cell = cell

    @functools.cached_property
    def _rows(self) -> dict[str, int]:
        """Of seed 0, whichever seeds a job trains, so that a resumed run has its program again."""
        parts = dict(zip(("train", "test"), self._cell.clients.of_seed(0), strict=True))
        rows = {name: length(part.examples) for name, part in parts.items() if isinstance(part, Population)}
        return {name: count + int(_SLACK * count) + self._cell.clients.number for name, count in rows.items()}

    def padded(self, population: Population, test: Tree) -> Padded:
        """Pads a result of `Clients.of_seed`, as far as seeds may differ."""
        cell, clients = self._cell, self._cell.clients
        is_by_jfed = _by_name.is_of_jfed(cell.method) and not cell.given & {"work", "sampler"}
        if not is_by_jfed or cell.workload.stages is not None or clients.have_one_partition or clients.are_streams:
            return Padded(population, population, test)
        may_differ = callable(clients.train) or (
            not isinstance(clients.train, Population) and length(population.examples) != length(clients.train)
        )
        trained_on = self._filled("train", population) if may_differ else population
        if cell.evaluate is not None or cell.summarise is not None:
            return Padded(trained_on, population, test)
        return Padded(trained_on, trained_on, self._filled("test", test) if clients.may_pad_tests else test)

    def _filled(self, part: str, population: Population) -> Population:
        rows = length(population.examples)
        if not rows or tree.nbytes(population.examples) > _LARGE or rows > self._rows[part]:
            return population
        # On the host, since JAX would compile for each length. A copy of the last row has a label that exists.
        more = (0, self._rows[part] - rows)
        examples = jax.tree.map(lambda x: np.pad(x, [more] + [(0, 0)] * (x.ndim - 1), "edge"), population.examples)
        return population._replace(examples=jax.tree.map(jnp.asarray, examples))
