"""Personal models of a deployment: a server refuses those that need a client's state, and a node makes its own."""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jfed._jax import dataflow
from jfed._storage._snapshots import Snapshot
from jfed._training import _declaration, _optimizer
from jfed.algorithms import FederatedState
from jfed.algorithms.in_python import PythonState
from jfed.core import Tree


class AtNodes(ValueError):
    """A personal model needs a client's state, of which the server has only the first value."""


def at_server(personal: Callable, made: _declaration.Made) -> Callable:
    """The function `personal` of a deployed method, which raises `AtNodes` if it needs the state of a node."""

    def personal_fn(state: Tree, i: Any) -> Tree:
        if _needs_node(personal, made, state, i):
            raise AtNodes(
                "personal(state, i): this model needs the client's state, which stays at its node, and the server has "
                "only its initial value. Give the server's state to `node.personal(state)` at that node, or run a "
                "study (jfed compare --listen), whose sites test and keep their own models."
            )
        return personal(state, i)

    return personal_fn


def with_kept(state: Tree, client: int, kept: Mapping[str, Tree]) -> Tree:
    """A server's state with what one node has `kept`, by the fields of `FederatedState`, in that client's rows."""

    def with_row(whole: jax.Array, own: jax.Array) -> jax.Array:
        return jnp.asarray(whole).at[client].set(own)

    def completed(node: Any) -> Any:
        if isinstance(node, PythonState):
            return node._replace(at_clients=Snapshot({"memory": {client: jax.tree.leaves(kept["memory"])}}))
        if not isinstance(node, FederatedState):
            return node
        return node._replace(**{name: jax.tree.map(with_row, getattr(node, name), x) for name, x in kept.items()})

    return jax.tree.map(completed, state, is_leaf=lambda node: isinstance(node, FederatedState | PythonState))


def _needs_node(personal: Callable, made: _declaration.Made, state: Tree, i: Any) -> bool:
    if made.remote is not None:
        return made.remote.method.memory is not None
    of_clients = [(node.memory, node.uplink) for node in _optimizer.nodes(state, FederatedState)]
    at_nodes = set() if made.server_reads_memory else set(map(id, jax.tree.leaves(of_clients)))
    if not at_nodes:
        return False
    try:
        are_read = dataflow.are_read(jax.make_jaxpr(lambda state: personal(state, i))(state).jaxpr)
    except jax.errors.JAXTypeError:  # it computes with numpy
        return True
    return any(is_read and id(x) in at_nodes for x, is_read in zip(jax.tree.leaves(state), are_read, strict=True))
