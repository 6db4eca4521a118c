"""Holds a round in Python to its declared exchanges, and to what a guarantee of differential privacy has assumed.

The noise of such a guarantee is calibrated for the sampled clients, each of which sends so many noisy messages or
trains so often. Whatever the server computes from them is private too.
"""

import collections
import math
from collections.abc import Collection, Sequence

from jfed._training import _exchanges


class Allowance:
    """Counts the exchanges of each client in one round.

    Attributes:
      is_private: whether the round runs under a guarantee.
    """

    def __init__(self, where: str, declared: int | None, sampled: Collection[int]):
        """`declared` is the argument `exchanges` of `in_python`."""
        limits = _exchanges.around().limits
        self._where, self._sampled, self.is_private = where, set(sampled), limits is not None
        self._most = math.inf if declared is None else declared
        self._most = self._most if limits is None else min(self._most, limits.exchanges)
        self._used = collections.Counter[int]()

    def spend(self, call: str, costs: Sequence[tuple[int, int]]) -> None:
        """Refuses a call that would give a client too many further exchanges; `costs` has them with its id."""
        exchanges = dict(costs)
        if self.is_private and len(exchanges) < len(costs):
            raise ValueError(
                f"{self._where}: {call} names a client twice, and both replies would have the same DP noise. Ask that "
                "client in two separate calls, and pass exchanges=2 to in_python."
            )
        for i, count in exchanges.items():
            if self.is_private and i not in self._sampled:
                raise ValueError(
                    f"{self._where}: {call} asks client {i}, but the DP noise is calibrated only for the clients in "
                    "server.sampled. Ask only those clients, or give cohort=none to sample all clients."
                )
            if self._used[i] + count > self._most:
                raise ValueError(
                    f"{self._where}: with {call}, client {i} has {self._used[i] + count} exchanges in a round (it "
                    f"trains or sends a message that often), but the method allows {self._most}. Pass "
                    f"exchanges={self._used[i] + count} to in_python."
                )
        self._used.update(exchanges)

    def check_message(self, call: str, reveals_examples: bool) -> None:
        """Refuses a message that depends on a client's examples other than through the noise."""
        if reveals_examples:
            raise ValueError(
                f"{self._where}: in {call}, clients send data that no noise covers (noise that you add yourself does "
                "not count), so the DP guarantee fails. Pass the work and the uplink that your method receives to "
                "in_python; under privacy=local, also use compressed=True and no Share. Or give the method "
                "privacy=none."
            )
