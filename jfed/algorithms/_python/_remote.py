"""Tells a node which exchange a round in Python asks for, which the node traces from its own copy of the method."""

import json
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._storage import _snapshots
from jfed._user_code import _python_state
from jfed.algorithms._builder._at_client import AtClient
from jfed.algorithms._python._exchange import Program, Sent, Task, as_sent, only
from jfed.algorithms._python._method import Method
from jfed.algorithms._python._references import References
from jfed.core import ClientMap, Cohort, Shared, Tree

_OF_CLIENT = "begin", "loss", "gradient_term", "up", "path_length", "after_step", "trains"


class Remote:
    """A method in Python whose clients are nodes; the server and each node have one."""

    def __init__(self, method: Method, functions: dict[str, Any]):
        """`functions` are those that `in_python` was given."""
        self.method = method
        self._references = References(functions | {"work": method.work, "model": method.model, "as_sent": as_sent})
        self._round = functions["round"]
        self._first: _python_state.Values | None = None  # the variables outside the round, before it first ran

    def begin_round(self) -> None:
        """Notes the values of the variables of which nodes have their own copy."""
        if self._first is None:
            self._first = _python_state.values(self._round)

    def described(self, call: str, task: Task, sent: Sent, is_own: Sequence[bool], params: Tree) -> str:
        """An exchange as JSON.

        Args:
          call: its name.
          task: what clients do.
          sent: what one of them gets.
          is_own: whether each part of that differs from client to client.
          params: the global model.

        Returns:
          The argument of `traced`.
        """
        values = {name: getattr(task.at_client, name) for name in _OF_CLIENT}
        values |= {"optimizer": task.optimizer, "function": task.question, "compressed": task.compressed}
        values |= jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), sent)._asdict()
        try:
            description = self._references.described(values, params)
        except _snapshots.NotStorable as error:
            raise ValueError(
                f"{self.method.where}: in {call}, {error}, and such an object cannot be sent to the nodes. Send arrays "
                "as the context, and create other objects outside the round, so that each node builds its own."
            ) from None
        has_memory, variables = task.at_client.memory is not None, _read_by(task)
        self._check_unchanged(call, variables)
        return json.dumps([description, has_memory, list(is_own), _plain(variables)])

    def _check_unchanged(self, call: str, variables: _python_state.Values) -> None:
        """Refuses a variable outside the round that the round has changed, since nodes would read its first value."""
        first = self._first or ()
        other = {name for name, _ in set(variables) - set(first)} & {name for name, _ in first if name}
        if other and (changed := other & {*_python_state.changed(first, _python_state.values(self._round))}):
            raise ValueError(
                f"{self.method.where}: in {call}, clients read `{min(changed)}`, which has changed at the server only, "
                "so the nodes would use an old value. Keep that variable in the server's state, and send it as the "
                "context."
            )

    def traced(self, text: str, params: Tree, memory: Tree, examples: Tree, client_map: ClientMap) -> Program:
        """Makes the exchange that a server has described, and shows its work to a client map.

        Args:
          text: of `described`.
          params: the initial model.
          memory: like that of the client.
          examples: the node's rows.
          client_map: is called once, with shapes.

        Returns:
          Its program; a `ValueError` says what differs at the server.
        """
        description, has_memory, is_own, of_server = json.loads(text)
        try:
            values = self._references.made(description, params)
        except LookupError as error:
            raise ValueError(
                f"the server's round uses {error}, which this node cannot find in its own code; run the same code on "
                "the server and on the nodes"
            ) from None
        task, sent = self._task(values, has_memory=has_memory), tree.zeros(Sent(values["params"], values["context"]))
        for name, own in _plain(_read_by(task)).items():
            if of_server.get(name, own) != own:
                both = f"{', '.join(of_server[name])} there and {', '.join(own)} here"
                raise ValueError(
                    f"the server's round uses a different `{name}` than this node ({both}); build the same method on "
                    "the server and on the nodes"
                )
        shared = Shared(None, examples, jax.random.key(0), jnp.int32(0))
        program = Program(
            task, self.method.options | {"client_map": client_map}, shared, sent, memory, self.method.nodes
        )
        state = {"uplink": program.first_uplink, "memory": memory, "sent": only(sent, is_own)}
        zero = jnp.int32(0)
        one = Cohort(zero, zero, zero, zero, jnp.float32(1), state=state)
        common = only(sent, [not yes for yes in is_own])
        jax.eval_shape(program.run, shared, common, jax.tree.map(lambda x: jnp.asarray(x)[None], one))
        return program

    def _task(self, values: dict[str, Any], *, has_memory: bool) -> Task:
        """Its work, model and memory are always the node's own."""
        method, question = self.method, values["function"]
        nested = method.arrays.nested if method.state_dicts and question is None else None
        functions = {name: values[name] for name in _OF_CLIENT}
        memory = method.memory if has_memory else None
        at_client = AtClient(method.where, method.work, method.model, memory, **functions, nested=nested)
        return Task(at_client, values["optimizer"], question, values["compressed"])


def _read_by(task: Task) -> _python_state.Values:
    """The variables that the round's functions for clients read."""
    return _python_state.values(*(getattr(task.at_client, name) for name in _OF_CLIENT), task.question)


def _plain(variables: _python_state.Values) -> dict[str, list[str]]:
    """The numbers and words among some variables, by name."""
    plain = [(name, x) for name, x in variables if isinstance(x, str)]
    return {name: sorted({x for other, x in plain if other == name}) for name, _ in plain}
