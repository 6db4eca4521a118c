"""Treats plain examples and a population alike: as rows on the host, each with its client."""

from typing import Any, NamedTuple

import jax
import numpy as np

from jfed.core import Population, Tree
from jfed.data._checks import owned_rows
from jfed.data.population import by_owner


class Rows(NamedTuple):
    """Examples in any order."""

    examples: Tree  # leaves [E, ...]
    owner: np.ndarray  # [E]
    clients: int | None  # None for plain examples, whose owner is 0

    def at(self, chosen: Any) -> "Rows":
        """The rows of a mask, or of indices."""
        return Rows(jax.tree.map(lambda x: x[chosen], self.examples), self.owner[chosen], self.clients)

    def with_leaves(self, **leaves: Any) -> "Rows":
        """The rows with further leaves [E], for which a single number serves too."""
        more = {name: np.broadcast_to(x, self.owner.shape) for name, x in leaves.items()}
        return self._replace(examples={**self.examples, **more})

    def part(self) -> Tree:
        """Plain examples, or a population in which each client's rows keep their order."""
        if self.clients is None:
            return self.examples
        return by_owner(self.examples, self.owner, num_clients=self.clients, allow_empty=True)


def rows_of(part: Tree) -> Rows:
    """The rows of examples, or those that the clients of a population own."""
    if not isinstance(part, Population):
        return Rows(jax.tree.map(np.asarray, part), np.zeros(len(jax.tree.leaves(part)[0]), int), None)
    owner, rows = owned_rows("population", part)
    return Rows(jax.tree.map(lambda x: np.asarray(x)[rows], part.examples), owner, len(part.size))


def joined(*parts: Rows) -> Rows:
    """The rows of several parts, with the clients of the first."""
    examples = jax.tree.map(lambda *leaves: np.concatenate(leaves), *(part.examples for part in parts))
    return Rows(examples, np.concatenate([part.owner for part in parts]), parts[0].clients)


def ranks(groups: np.ndarray, priority: np.ndarray) -> np.ndarray:
    """The place of each row among the rows of its group, by rising priority."""
    order = np.lexsort((priority, groups))
    places = np.empty(len(order), int)
    places[order] = np.arange(len(order)) - np.searchsorted(groups[order], groups[order])
    return places
