"""Lets clients in plain Python test themselves.

Notation: N clients.
"""

from typing import Any

import jax
import numpy as np

from jfed._storage import _snapshots
from jfed._training._declaration import TESTED_EXAMPLES
from jfed.algorithms._python import _arrays
from jfed.algorithms._python._eager import datasets
from jfed.algorithms._python._eager.arguments import Call
from jfed.algorithms._python._method import STATES, Method
from jfed.core import Population, Tree


def of_clients(method: Method, state: Tree, examples: Tree, population: Population) -> dict[str, np.ndarray]:
    """The metrics that each client finds for itself.

    Args:
      method: whose clients test.
      state: its `PythonState`, or that of a method around it.
      examples: a population of the clients' own test examples, or examples on which all of them test.
      population: the examples on which they train.

    Returns:
      Leaves [N]; NaN for a client without examples.
    """
    now: Any = next(node for node in jax.tree.leaves(state, _is_own) if _is_own(node))
    params = _arrays.copied(now.params)
    round, stored, found = int(now.round), now.at_clients.value.get(STATES, {}), dict[int, dict[str, float]]()
    for i, size in enumerate(np.asarray(population.size).tolist()):
        test_rows = _rows(examples, i)
        if size and (count := len(jax.tree.leaves(test_rows)[0])):
            seed = int(np.random.SeedSequence([int(now.seed), round, i]).generate_state(1)[0])
            given = i, round, method.steps_of(size), seed, params, now.first, params, None, _rows(population, i)
            own = {TESTED_EXAMPLES: count} | method.client.tested(Call(*given, stored.get(i), test_rows))
            found |= {i: own} if own[TESTED_EXAMPLES] else {}
    names = dict.fromkeys([TESTED_EXAMPLES, *(name for own in found.values() for name in own)])
    if len(names) == 1:
        raise ValueError(
            f"{method.where}(test): no client returned a test metric for any example. Give the clients test examples, "
            "and make their test return metrics computed on the argument `test_dataset`."
        )
    return {name: np.array([found.get(i, {}).get(name, np.nan) for i in range(len(population.size))]) for name in names}


def _rows(examples: Tree, client: int) -> Tree:
    if isinstance(examples, Population):
        return datasets.rows_of(examples.examples, int(examples.start[client]), int(examples.size[client]))
    return datasets.rows_of(examples, 0, len(jax.tree.leaves(examples)[0]))


def _is_own(node: Any) -> bool:
    return isinstance(getattr(node, "at_clients", None), _snapshots.Snapshot)
