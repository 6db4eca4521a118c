"""The works and the client state of a node whose method has a round in Python.

Such a round shows its exchanges only as it runs, so the node traces each when a request first describes it. Each
exchange of a round has its own state of the uplink, so the client state is a dict that grows, stored as bytes.
"""

import functools
import threading
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._storage import _snapshots
from jfed._training import _exchanges
from jfed.algorithms._python import _arrays
from jfed.algorithms._python._remote import Remote
from jfed.clients import vectorised
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.deploy import _works
from jfed.deploy._notes import Offer
from jfed.deploy._terms import Terms, who_is

_KEPT = 32  # traced exchanges; the one that was not asked for longest goes first


class Exchanges:
    """The exchanges that nodes of one method were asked for.

    Attributes:
      first: the client state before any; no array if the method keeps nothing at clients, and has no budget.
    """

    def __init__(self, remote: Remote, params: Tree, terms: Terms):
        """`params` is the initial model."""
        if terms.fewest:
            raise ValueError(
                f"Node(fewest={terms.fewest}): fewest needs secure aggregation, but a method with a round in Python "
                "(algorithms.in_python) reads each client's message. Write the method with algorithms.build, or leave "
                "out fewest=."
            )
        self._remote, self._params, self._terms = remote, jax.tree.map(jnp.asarray, params), terms
        method = remote.method
        has_state = method.memory is not None or "uplink" in method.options or method.work.keeps_optimizer
        self.first = _stored({}) if has_state or terms.updates is not None else []
        self._works: dict[tuple, tuple[_works.Asked, Tree]] = {}  # each with the first state of its uplink
        self._lock = threading.Lock()

    def work(self, exchange: str, node: Any, examples: Tree) -> _works.Asked:
        """The work that a server has described to a node; a `ValueError` says why the node refuses it."""
        with self._lock:
            memory = self._first_memory(node.client)
            kind = exchange, _arrays.shapes(memory)
            if kind not in self._works:
                with node.compiling():
                    self._works[kind] = self._traced(exchange, who_is(node), memory, examples)
            self._works[kind] = one, _ = self._works.pop(kind)
            if len(self._works) > _KEPT:
                del self._works[next(iter(self._works))]
        self._terms.check_noise(who_is(node), node.rows, [one])
        return one

    def part_of(self, state: list[np.ndarray], one: _works.Asked, offer: Offer, client: int) -> list[np.ndarray]:
        """The arrays that a work remembers, from the whole client state."""
        stored = _entries(state)
        first_uplink = next(first for own, first in self._works.values() if own is one)
        memory = stored["memory"] if "memory" in stored else _plain(self._first_memory(client))
        uplink = stored[_name(offer)] if _name(offer) in stored else _plain(first_uplink)
        return [*memory, *uplink]

    def with_part(self, state: list[np.ndarray], one: _works.Asked, offer: Offer, part: list) -> list[np.ndarray]:
        """The whole client state after a work."""
        count = len(jax.tree.leaves(one.remembered["memory"]))
        return _stored(_entries(state) | {"memory": part[:count], _name(offer): part[count:]}) if state else []

    def memory_in(self, state: list[np.ndarray], client: int) -> Tree:
        """The method's `memory` of this client."""
        first, stored = self._first_memory(client), _entries(state)
        return _works.restored([*map(jnp.asarray, stored["memory"])], first) if "memory" in stored else first

    def _first_memory(self, client: int) -> Tree:
        return self._remote.method.memory_of(self._params, {}, client)

    def _traced(self, exchange: str, who: str, memory: Tree, examples: Tree) -> tuple[_works.Asked, Tree]:
        found = list[_works.Asked]()

        def look(work: ClientWork, shared: Shared, clients: Cohort) -> tuple[Tree, Tree]:
            found.append(_works.own_work(work, shared, clients))
            return tree.zeros(jax.eval_shape(functools.partial(vectorised(), work), shared, clients))

        try:
            with _exchanges.under(limits=self._terms.limits()):
                program = self._remote.traced(exchange, self._params, memory, examples, look)
        except ValueError as error:
            raise ValueError(f"{who}: {str(error).rstrip('.')}.") from error
        if program.reveals_examples:
            raise ValueError(
                f"{who}: the server asks for a message that reveals this node's data without DP noise, which the "
                "privacy budget does not cover. Build the method from the work and uplink of privacy.mechanism, and "
                "let every message pass through them."
            )
        return found[-1], program.first_uplink


def _name(offer: Offer) -> str:
    return f"uplink {offer.uplink}"


def _plain(value: Tree) -> list[np.ndarray]:
    return [np.asarray(x) for x in _works.flat(value)]


def _stored(entries: dict[str, list[np.ndarray]]) -> list[np.ndarray]:
    return [_snapshots.to_bytes(_snapshots.Snapshot(entries))]


def _entries(state: list[np.ndarray]) -> dict[str, list[np.ndarray]]:
    return _snapshots.from_bytes(state[0]).value if state else {}
