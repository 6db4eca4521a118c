"""What all rounds of a method in Python share: its arguments, its programs, and how its states begin."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed._base import _marks, _validate
from jfed._host import _torch
from jfed._storage import _snapshots
from jfed._user_code import _variables
from jfed.algorithms._builder import _first_keys, _phases
from jfed.algorithms._python._aggregation import Aggregator
from jfed.algorithms._python._arrays import Arrays, copied
from jfed.algorithms._python._on_device import GlobalModel
from jfed.algorithms._python._programs import Programs
from jfed.core import ClientWork, Tree

SENT_MODEL, STATES = "sent model", "states of clients"  # among what a `PythonState` has at clients


class Method:
    """The arguments of `in_python`, and what follows from them.

    Attributes:
      where: its name, for errors.
      options: `client_map`, and `uplink` and `aggregator` if it has them.
      state_dicts, exchanges: as in `in_python`.
      arrays: converts what the round gets and gives.
      programs: those of its exchanges.
      aggregator: the attack and the defence within that option.
      has_aggregated: whether a round has applied the defence.
      rounds: how many it has begun, in all its runs.
      global_model: moves the model between host and device.
      nodes: those of its client map, if that sends the work to other machines.
      client: calls its clients, if they are plain Python.
      summed: combines their results, if `federated` does.
    """

    def __init__(
        self,
        where: str,
        work: ClientWork,
        model: Any,
        functions: dict[str, Callable | None],
        options: dict[str, Any],
        state_dicts: bool,
        exchanges: int | None = None,
    ):
        """`functions` are "round", "state", "memory", "personal" and "client"."""
        self.where, self.work, self.model, self.options = where, work, model, options
        self._functions, self.memory = functions, functions["memory"]
        self.arrays, self.programs = Arrays(where, model, state_dicts), Programs(where)
        self.aggregator, self.has_aggregated = Aggregator(where, options.get("aggregator")), False
        self.state_dicts, self.exchanges = state_dicts, exchanges
        self.rounds, self.global_model = 0, GlobalModel()
        self.nodes: _marks.Nodes | None = None
        self.client: Any = None
        self.summed: Any = None
        self.steps_of = functools.cache(functools.partial(_steps_of, where, work))
        self._known: dict[int, _snapshots.Known] = {}  # by the seed of the present run
        self._read: tuple[_snapshots.Snapshot, Any] | None = None
        self._common_memory: tuple[Tree, Tree] | None = None  # with the initial model that it was made of
        self._structures: dict[int, Any] = {}

    # The server's state

    def state_of(self, stored: _snapshots.Snapshot, params: Tree, seed: int) -> Any:
        """The state that a round gets. After a restart, `state` makes its modules and optimizers again."""
        self._read = None
        if stored.value is None or seed not in self._known:
            reached = _variables.reached(self._functions.values())
            classes = [kind for kind, _ in reached if inspect.isclass(kind) and _variables.is_users(kind)]
            self._known = {seed: _snapshots.Known([], classes)}
            make = self._functions["state"] or (lambda params: {})
            first = self.stored(self._called(make, params, jax.random.key(seed)), seed, adds_objects=True)
            stored = first if stored.value is None else stored
        return _snapshots.decoded(stored.value, self._known[seed])

    def state_to_read(self, stored: _snapshots.Snapshot, params: Tree, seed: int) -> Any:
        """The same, as one copy for the personal models of all clients."""
        if self._read is None or self._read[0] is not stored:
            self._read = stored, self.state_of(stored, params, seed)
        return self._read[1]

    def stored(self, state: Any, seed: int, *, adds_objects: bool = False) -> _snapshots.Snapshot:
        """The state between two rounds."""
        try:
            return _snapshots.Snapshot(_snapshots.encoded(state, self._known[seed], adds_objects=adds_objects))
        except _snapshots.NotStorable as error:
            fix = error.fix or (
                "Keep only arrays, numbers and strings in the state, within dicts, lists or dataclasses, and create "
                "PyTorch modules and optimizers in the function `state`"
            )
            raise ValueError(f"{self.where}: state{error}, so a checkpoint cannot store it. {fix}.") from None

    # The clients' memories

    def memory_of(self, first: Tree, stored: dict[int, list], i: int) -> Tree:
        """What a client remembers, from the arrays that are `stored` by id, or else from the initial model."""
        if self.memory is None:
            return ()
        if i in stored and i in self._structures:
            return self._structures[i].unflatten(stored[i])
        memory = self._first_memory(first, i)
        self._structures[i] = jax.tree.structure(memory)
        return self._structures[i].unflatten(stored[i]) if i in stored else memory

    def personal_model(self, now: Any, i: int) -> Tree:
        """The model of a client in a `PythonState`; that of a site's state is the one which its server has sent."""
        personal, at_clients = self._functions["personal"], now.at_clients.value
        assert personal is not None
        if SENT_MODEL in at_clients:
            return at_clients[SENT_MODEL]
        own = self.memory_of(now.first, at_clients.get("memory", {}), i)
        params, own = (self.arrays.shown(copied(x)) for x in (now.params, own))
        own = own if self.client is None else self.client.state_in(at_clients.get(STATES, {}).get(i))
        state = self.state_to_read(now.at_server, now.params, int(now.seed))
        return self.arrays.taken(self.arrays.joined(personal(params, state, own, i)), "the personal model")

    def _first_memory(self, first: Tree, i: int) -> Tree:
        assert self.memory is not None
        if self._common_memory is not None and self._common_memory[0] is first:
            return self._common_memory[1]
        is_own = any(_validate.takes(self.memory, name) for name in ("id", "key"))
        key = jax.random.fold_in(_first_keys.key_of(first, _first_keys.MEMORY), i if is_own else 0)
        memory = copied(self.arrays.taken(self._called(self.memory, first, key, i), "memory"))
        self._common_memory = None if is_own else (first, memory)
        return memory

    def _called(self, make: Callable, params: Tree, key: jax.Array, i: int | None = None) -> Any:
        """Calls `state` or `memory` with the further arguments that it names; all its draws follow from the key."""
        further = {
            name: x for name, x in {"key": key, "id": i}.items() if x is not None and _validate.takes(make, name)
        }
        with _torch.generators_seeded(seed_of(key)):
            return make(self.arrays.shown(copied(params)), **further)


def seed_of(key: jax.Array) -> int:
    """A seed for the generators of the host."""
    return int(_bits(key))


@jax.jit
def _bits(key: jax.Array) -> jax.Array:
    return jax.random.bits(key, dtype=jnp.uint32)


def _steps_of(where: str, work: ClientWork, size: int, *, epochs: int | None = None) -> int:
    """The local steps of a client that completes its work, or so many epochs."""
    steps = _phases.steps_of(where, work, jnp.int32(size), None, epochs)
    return int(work.steps(jnp.int32(size)) if steps is None else steps) if size else 0
