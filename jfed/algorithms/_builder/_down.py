"""What the server sends to each client of a method of `build`.

In a simulation a client computes it from the server's state when it starts, so that no array has a row for each client.
For clients on other machines, `delivered` computes it at the server, and the state stays there.

Notation: C clients in the cohort.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import tree
from jfed.algorithms._builder import _shares
from jfed.core import ClientWork, Cohort, Shared, Tree

Down = Callable[[Tree, Tree, jax.Array], Tree]
"""`(params, state, id) -> got`."""


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Source:
    """The server's state, with the function that says what a client gets of it."""

    state: Tree
    down: Down = dataclasses.field(metadata={"static": True})


class Delivered(NamedTuple):
    """What one client has got, in place of the server's state."""

    got: Tree


def received(shared: Shared, client: Cohort) -> Tree:
    """What the server has sent to one client."""
    if isinstance(shared.extra, Delivered):
        return shared.extra.got
    if isinstance(shared.extra, Source):
        return shared.extra.down(shared.params, shared.extra.state, client.ids)
    return shared.params


def is_global_model(shared: Shared) -> bool:
    """Whether clients are sent the global model as it is, because the method has no `down`."""
    return not isinstance(shared.extra, Source | Delivered)


def delivered(work: ClientWork, shared: Shared, clients: Cohort) -> tuple[ClientWork, Shared, Cohort]:
    """The arguments of a client map, in which each client has what it is sent, and nothing else of the server's."""
    if not isinstance(shared.extra, Source):
        return work, shared, clients
    got = jax.vmap(lambda i: shared.extra.down(shared.params, shared.extra.state, i))(clients.ids)
    model = jax.eval_shape(lambda: shared.params)

    def with_own(function: Callable) -> Callable:
        def called(common: Shared, client: Cohort, *rest: Any) -> Tree:
            # Uplinks read the shapes of the model.
            seen = common._replace(params=tree.zeros(model), extra=Delivered(client.state["got"]))
            return function(seen, client, *rest)

        return called

    assert work.send is not None
    viewing = work._replace(
        start=with_own(work.start), step=with_own(work.step), finish=with_own(work.finish), send=with_own(work.send)
    )
    return viewing, shared._replace(params=(), extra=()), clients._replace(state=clients.state | {"got": got})


def nbytes(where: str, down: Down, params: Tree, state: Tree, ids: jax.Array, *, model_is_known: bool) -> jax.Array:
    """The bytes that each of the clients `ids` [C] is sent; the model is left out if clients know it."""

    def of_client(i: jax.Array) -> jax.Array:
        got = down(params, state, i)
        if not model_is_known:
            return _shares.nbytes(got)
        model = set(map(id, jax.tree.leaves(params)))
        if not model & set(map(id, jax.tree.leaves(got))):
            raise ValueError(
                f"compressed_downlink({where}): a downlink compresses changes of the global model, but the clients of "
                "this method are not sent the global model. Leave out the downlink."
            )
        return _shares.nbytes(jax.tree.map(lambda x: None if id(x) in model else x, got))

    return jax.vmap(of_client)(jnp.asarray(ids))
