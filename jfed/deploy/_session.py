"""What a server knows of a run with nodes: the numbers of its requests, and whose answers have counted.

A node's client state is that after its last answer that counted. A recorded run saves these numbers in its checkpoints,
so that server and nodes go on from the same round, whoever was away meanwhile.

Notation: N clients.
"""

import collections
import secrets
from collections.abc import Callable, Collection

import numpy as np

from jfed._training._declaration import Made
from jfed.core import Tree
from jfed.deploy import _personal
from jfed.deploy._asking import Asker
from jfed.deploy._notes import Offer
from jfed.deploy._request import PER_ROUND


class Session:
    """Numbers the requests of a run, and remembers whose answers counted.

    Attributes:
      counted: the number of the last request that did, for each client.
      run: see `Offer`.
      asker: sends them.
    """

    def __init__(self, asker: Asker):
        self.counted: dict[int, int] = {}
        self.run, self.asker = 0, asker
        self._round, self._works = -1, list[str]()  # the last round, and the works that were asked for in it
        self._none = 0  # sent to a client if none of its answers has counted
        self._saved: dict[int, int] = {}  # `counted` in the newest checkpoint
        self._start = self._origin = 0
        self._is_announced = self._is_restored = False  # the next request, by `resume`
        self._turns = collections.Counter[int]()  # in a round in Python, the requests to each client
        self._exchange = self._uplink = ""  # see `Offer`

    def resume(self, run: int, used: np.ndarray | None, origin: int = 0) -> None:
        """Announces a recorded run: the `used` [N] of its checkpoint, or None; and its `Offer.origin`."""
        self._origin = origin
        self._round, self._is_announced, self._is_restored = -1, True, used is not None
        self.run, self._none = run, 0
        self.counted = {} if used is None else dict(enumerate(used.tolist()))
        self.is_saved()

    def is_saved(self) -> None:
        """Notes that a checkpoint has all rounds so far."""
        self._saved = dict(self.counted)

    def begin_exchanges(self, t: int) -> None:
        """Announces a round in Python, which may ask a client for the same work several times."""
        if self._round < 0 or t <= self._round:
            self._begin(t, t * PER_ROUND + 1)
        self._round, self._turns = t, collections.Counter()

    def announce(self, exchange: str, uplink: str) -> None:
        """Notes what the next requests of that round ask for."""
        self._exchange, self._uplink = exchange, uplink

    def numbers(self, t: int, work: str, clients: Collection[int], *, in_python: bool) -> dict[int, int]:
        """The number of each client's request for this work in round t."""
        if not in_python:
            self._exchange = self._uplink = ""
            return dict.fromkeys(clients, self._next(t, work))
        self._turns.update(list(clients))
        if max(self._turns.values(), default=0) > PER_ROUND:
            raise ValueError(
                f"deploy.over: one round of this method sends a node more than {PER_ROUND} requests, which is the "
                "limit. Split the method's round into several rounds."
            )
        return {client: t * PER_ROUND + self._turns[client] for client in clients}

    def _next(self, t: int, work: str) -> int:
        first = self._round < 0 or t < self._round or (t == self._round and work in self._works)
        self._works = [] if first or t != self._round else self._works
        number = t * PER_ROUND + len(self._works) + 1
        if first:  # of a run, or since it was resumed
            self._begin(t, number)
        self._round = t
        self._works.append(work)
        return number

    def used(self, client: int) -> int:
        """The last answer of a client that counted, as reported to its node."""
        return self.counted.get(client, self._none)

    def offer(self, client: int) -> Offer:
        """What a node is told of the run."""
        saved = self._saved.get(client, 0)
        offer = Offer(run=self.run, saved=saved, start=self._start, origin=self._start or self._origin)
        return offer._replace(exchange=self._exchange, uplink=self._uplink)

    def checked(self, personal: Callable, made: Made) -> Callable:
        """A method's `personal` at this server. That of a study only traces it, to learn what its sites need."""
        return personal if self.asker.is_study else _personal.at_server(personal, made)

    def lacks(self, personal: Callable, state: Tree) -> bool:
        """Whether such a function refuses the models of a state."""
        try:
            personal(state, 0)
        except _personal.AtNodes:
            return True
        return False

    def _begin(self, t: int, number: int) -> None:
        if not (self._is_restored and t):
            self.counted, self._saved, self._none = {}, {}, -number if t else 0
            self.run = self.run if t else _random()
        self._start = 0 if self._is_announced else _random()  # a recorded run repeats requests after a restart
        self._is_announced = self._is_restored = False
        self.asker.begin()


def _random() -> int:
    return secrets.randbits(62) + 1
