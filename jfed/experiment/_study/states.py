"""The part of a method's state that a site needs to test: what the evaluation reads, and of the clients only its own.

Notation: N clients.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._jax import dataflow
from jfed.algorithms import FederatedState
from jfed.core import Tree
from jfed.deploy import _works
from jfed.run.client_state import of_clients


def places_read(function: Callable[[Tree], Tree], state: Tree) -> list[int]:
    """The places of those leaves of a state on which a function's result depends."""
    program = jax.make_jaxpr(function)(state)
    return [place for place, is_read in enumerate(dataflow.are_read(program.jaxpr)) if is_read]


def for_site(state: Tree, places: Sequence[int], client: int) -> list[np.ndarray]:
    """These leaves as plain arrays; of one with a row for each client, only that of this client."""
    leaves, by_client = jax.tree.leaves(state), {id(x) for x in of_clients(state)}
    chosen = [leaves[place] for place in places]
    return [np.asarray(x) for x in _works.flat([x[client] if id(x) in by_client else x for x in chosen])]


def at_site(first: Tree, places: Sequence[int], arrays: Sequence[np.ndarray], client: int, kept: Mapping) -> Tree:
    """The state that a site tests.

    Args:
      first: any state of the method.
      places: as in `for_site`.
      arrays: its result.
      client: the site's number.
      kept: the fields of a `FederatedState` that the site's node remembers, without the axis of the clients.

    Returns:
      A state whose evaluation for this client is that of the server's state in a simulation.
    """
    leaves, structure = jax.tree.flatten(first)
    by_client = {id(x) for x in of_clients(first)}

    def with_own_row(whole: jax.Array, own: jax.Array) -> jax.Array:
        return jnp.asarray(whole).at[client].set(own)

    for place, array in zip(places, arrays, strict=True):
        leaf = jnp.asarray(leaves[place])
        value = _works.restored([jnp.asarray(array)], leaf)
        leaves[place] = with_own_row(leaf, value) if id(leaves[place]) in by_client else value.astype(leaf.dtype)

    def with_kept(node: Any) -> Any:
        if not isinstance(node, FederatedState):
            return node
        return node._replace(**{name: jax.tree.map(with_own_row, getattr(node, name), x) for name, x in kept.items()})

    state = jax.tree.unflatten(structure, leaves)
    return jax.tree.map(with_kept, state, is_leaf=lambda node: isinstance(node, FederatedState))
