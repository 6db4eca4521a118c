"""The simulated time of a round in Python, and the replies that arrive after their exchange has ended."""

import copy
import math

from jfed._training import _exchanges
from jfed.algorithms._python._reply import Reply

_NO_CLOCK = "it needs simulated time. Give the run a clock, for example with --clock exponential:1 or --fleet phones"


class Time:
    """The time of one round.

    Attributes:
      seconds: since the run began; None without a clock.
    """

    def __init__(self, where: str, stored: dict[str, dict]):
        """`stored` outlasts the round, and gets the time and the late replies; a run without a clock stores none."""
        self._where, self._clock = where, _exchanges.around().clock
        self._stored = {} if self._clock is None else stored["time"]
        self.seconds: float | None = None if self._clock is None else self._stored.get("seconds", 0.0)
        self._began = 0.0  # the last exchange

    @property
    def busy(self) -> set[int]:
        """The clients whose replies have not arrived yet."""
        return {reply.id for arrival, reply in self._pending if arrival > (self.seconds or 0)}

    def check(self, call: str, waiting: _exchanges.Waiting) -> None:
        """Refuses a deadline in a run without a clock."""
        if waiting.deadline != math.inf and self._clock is None:
            raise ValueError(f"{self._where}: {call} has a deadline, so {_NO_CLOCK}.")

    def passes(self, seconds: float) -> None:
        """Notes the length of an exchange."""
        self._began = self.seconds or 0.0
        self.seconds = self._stored["seconds"] = self._began + seconds

    def on_time(self, replies: list[Reply]) -> list[Reply]:
        """Those replies of the last exchange that have arrived; the others are kept."""
        arrivals = [self._began + (reply.seconds or 0) for reply in replies]
        late = [
            (at, copy.deepcopy(reply)) for at, reply in zip(arrivals, replies, strict=True) if at > (self.seconds or 0)
        ]
        if late:
            self._stored["late"] = sorted([*self._pending, *late], key=lambda one: (one[0], one[1].id))
        return [reply for at, reply in zip(arrivals, replies, strict=True) if at <= (self.seconds or 0)]

    def arrived(self, wait_for: int, deadline: float) -> list[Reply]:
        """Takes the late replies that are there, after waiting for so many, or for so many seconds if that is less."""
        pending = self._pending
        if self._clock is None or self.seconds is None or not (pending or deadline < math.inf):
            return []
        if deadline == math.inf:  # for no more than can still come
            wait_for = min(wait_for, len(pending))
        until = self.seconds + deadline if wait_for or deadline < math.inf else self.seconds
        until = min(until, pending[wait_for - 1][0]) if 0 < wait_for <= len(pending) else until
        if until > self.seconds:
            self._clock.wait(until - self.seconds)
            self.seconds = self._stored["seconds"] = until
        self._stored["late"] = [(at, reply) for at, reply in pending if at > self.seconds]
        return [copy.deepcopy(reply) for at, reply in pending if at <= self.seconds]  # an earlier state keeps its own

    @property
    def _pending(self) -> list[tuple[float, Reply]]:
        """The replies that the round has not taken, each with the time of its arrival, the first first."""
        return self._stored.get("late", [])
