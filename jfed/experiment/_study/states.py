"""The part of a method's state that a site needs to test: what the evaluation reads, and of the clients only its own.

A personal model of a round in Python needs the server's state, which may hold the models of all clients. So the server
makes that model and sends it, unless it also needs the client's `memory`, which only the site has.

Notation: N clients.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._jax import dataflow
from jfed._storage import _snapshots
from jfed._storage._snapshots import Snapshot
from jfed._training import _declaration, _optimizer
from jfed.algorithms import FederatedState
from jfed.algorithms._python._method import SENT_MODEL
from jfed.algorithms.in_python import PythonState
from jfed.core import Algorithm, Tree
from jfed.deploy import _personal, _works
from jfed.run.client_state import of_clients


def places_read(function: Callable[[Tree], Tree], state: Tree) -> list[int]:
    """The places of those leaves of a state on which a function's result depends."""
    program = jax.make_jaxpr(function)(state)
    return [place for place, is_read in enumerate(dataflow.are_read(program.jaxpr)) if is_read]


def is_personal_in_python(algorithm: Algorithm) -> bool:
    """Whether a method has personal models that cannot be traced."""
    return _declaration.of(algorithm).in_python and algorithm.personal is not None


def has_memory_in_python(algorithm: Algorithm) -> bool:
    """Whether the clients of a deployed round in Python have a `memory`."""
    remote = _works.remote_of(_declaration.of(algorithm).nodes)
    return remote is not None and remote.method.memory is not None


def places_tested(algorithm: Algorithm, test: Callable[[Tree], Tree], state: Tree) -> list[int]:
    """The places of the leaves that a site needs for a function of a method's state."""
    if not is_personal_in_python(algorithm):
        return places_read(test, state)
    (own,) = _optimizer.nodes(state, PythonState)
    unread = {id(x) for x in jax.tree.leaves((own.first, own.aggregator))} - {*map(id, jax.tree.leaves(own.params))}
    return [place for place, x in enumerate(jax.tree.leaves(state)) if id(x) not in unread]


def for_site(algorithm: Algorithm, state: Tree, places: Sequence[int], client: int) -> list[np.ndarray]:
    """These leaves as plain arrays; of one with a row for each client, only that of this client."""
    leaves, by_client = jax.tree.leaves(state), {id(x) for x in of_clients(state)}
    chosen = [leaves[place] for place in places]
    arrays = [np.asarray(x) for x in _works.flat([x[client] if id(x) in by_client else x for x in chosen])]
    if not is_personal_in_python(algorithm):
        return arrays
    (own,) = _optimizer.nodes(state, PythonState)
    method = _works.remote_of(_declaration.of(algorithm).nodes).method
    if method.memory is not None:
        return [*arrays, _snapshots.to_bytes(Snapshot({"state": own.at_server.value}))]
    return [*arrays, _snapshots.to_bytes(Snapshot({SENT_MODEL: method.personal_model(own, client)}))]


def at_site(first: Tree, places: Sequence[int], arrays: Sequence[np.ndarray], client: int, kept: Mapping) -> Tree:
    """The state that a site tests.

    Args:
      first: any state of the method.
      places: as in `for_site`.
      arrays: its result.
      client: the site's number.
      kept: the fields of the state that the site's node remembers, without the axis of the clients.

    Returns:
      A state whose evaluation for this client is that of the server's state in a simulation.
    """
    leaves, structure = jax.tree.flatten(first)
    by_client = {id(x) for x in of_clients(first)}

    def with_own_row(whole: jax.Array, own: jax.Array) -> jax.Array:
        return jnp.asarray(whole).at[client].set(own)

    for place, array in zip(places, arrays[: len(places)], strict=True):
        leaf = jnp.asarray(leaves[place])
        value = _works.restored([jnp.asarray(array)], leaf)
        leaves[place] = with_own_row(leaf, value) if id(leaves[place]) in by_client else value.astype(leaf.dtype)

    def with_kept(node: Any) -> Any:
        if isinstance(node, PythonState) and len(arrays) > len(places):
            return _in_python(node, _snapshots.from_bytes(np.asarray(arrays[-1])).value, {client: kept["memory"]})
        return _personal.with_kept(node, client, kept) if isinstance(node, FederatedState) else node

    state = jax.tree.unflatten(structure, leaves)
    return jax.tree.map(with_kept, state, is_leaf=lambda node: isinstance(node, FederatedState | PythonState))


def _in_python(state: PythonState, sent: Mapping[str, Any], memory: Mapping[int, Tree]) -> PythonState:
    """A state with what `for_site` has added to its leaves, and with the site's own memory."""
    if SENT_MODEL in sent:
        return state._replace(at_clients=Snapshot(sent))
    arrays = {client: jax.tree.leaves(own) for client, own in memory.items()}
    return state._replace(at_server=Snapshot(sent["state"]), at_clients=Snapshot({"memory": arrays}))
