"""Gives a state that starts as a Python integer, such as `0`, the type of what the method stores in it."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._user_code import _purity
from jfed.algorithms._builder import _at_client
from jfed.algorithms._builder._at_client import AtClient
from jfed.algorithms._builder._at_server import AtServer, Server, Stack
from jfed.core import Tree


def typed(at_client: AtClient, at_server: AtServer, down: Callable | None) -> tuple[AtClient, AtServer]:
    """Wraps the functions that make the first client state and the first server state.

    Args:
      at_client: the clients' part of a method.
      at_server: the server's part.
      down: makes what a client receives, if that is not the model.

    Returns:
      Both parts. Their Python integers are floats where a trace of `up` or `update` returns floats.
    """

    def first(name: str, params: Tree) -> Tree:
        makers: dict[str, Any] = {"memory": at_client.memory, "state": at_server.state}
        own = makers.pop(name)(params)
        if not _whole_numbers(own):
            return own
        starts = {name: own} | {kind: make(params) for kind, make in makers.items() if make is not None}
        while count := _whole_numbers(starts):  # a float may make another in the next round
            stored: dict[str, Tree] = {}
            # A function may need examples; the round then refuses what it would cut.
            with _purity.tracing(at_client, at_server, {"down": down}), contextlib.suppress(Exception):
                jax.eval_shape(functools.partial(_trace, at_client, at_server, down, starts, stored), params)
            with contextlib.suppress(ValueError):  # the round refuses a state of another structure
                starts |= {
                    kind: jax.tree.map(_as_stored, starts[kind], stored[kind]) for kind in starts if kind in stored
                }
            if _whole_numbers(starts) == count:
                break
        return starts[name]

    memory = None if at_client.memory is None else functools.partial(first, "memory")
    state = None if at_server.state is None else functools.partial(first, "state")
    return at_client._replace(memory=memory), at_server._replace(state=state)


def _whole_numbers(values: Tree) -> int:
    return sum(type(x) is int for x in jax.tree.leaves(values))


def _as_stored(start: Any, is_float: bool) -> Any:
    return float(start) if type(start) is int and is_float else start


def _trace(
    at_client: Any,
    at_server: AtServer,
    down: Callable | None,
    starts: dict[str, Tree],
    stored: dict[str, Tree],
    params: Tree,
) -> None:
    """Notes in `stored` which leaves of both states are floats after one round of one client."""

    def up(first: Tree, last: Tree, context: Tree, client: Any) -> tuple[Tree, Tree]:
        message, memory = at_client.up(first, last, context, client)
        stored["memory"] = _are_floats(memory)
        return message, client.memory

    memory, state = jax.tree.map(jnp.asarray, (starts.get("memory"), starts.get("state", ())))
    watched = at_client if at_client.memory is None else at_client._replace(up=up, memory=lambda params: memory)
    zero = jnp.int32(0)
    message = _at_client.without_examples(
        watched, params if down is None else down(params, state, zero), params
    ).message
    if at_server.update is None:
        return
    stack = Stack(jax.tree.map(lambda x: x[None], message), zero[None], jnp.ones(1))
    server = Server(at_server, {"round": zero, "key": jax.random.key(0), "reports": zero}, params)
    _, after, *_ = at_server.update(stack if at_server.stacked else tree.wide(message), params, state, server)
    stored["state"] = _are_floats(after)


def _are_floats(values: Tree) -> Tree:
    return jax.tree.map(lambda x: jnp.issubdtype(jnp.asarray(x).dtype, jnp.floating), values)
