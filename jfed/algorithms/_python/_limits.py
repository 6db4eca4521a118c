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
        limits = _exchanges.LIMITS.get()
        self._where, self._sampled, self.is_private = where, set(sampled), limits is not None
        self._most = math.inf if declared is None else declared
        self._most = self._most if limits is None else min(self._most, limits.exchanges)
        self._used = collections.Counter[int]()
        if limits is not None:
            limits.rounds.append(where)
            if len(limits.rounds) > 1:
                raise ValueError(
                    f"{where}: a function around its round calls it twice, and the noise is calibrated for one call. "
                    "Train twice within the round and give in_python exchanges=2, or give the method privacy=none."
                )

    def spend(self, call: str, costs: Sequence[tuple[int, int]]) -> None:
        """Refuses a call that would give a client too many further exchanges; `costs` has them with its id."""
        exchanges = dict(costs)
        if self.is_private and len(exchanges) < len(costs):
            raise ValueError(
                f"{self._where}: {call} names a client twice, whose replies would have the same noise. Ask it in two "
                "calls, and give in_python exchanges=2."
            )
        for i, count in exchanges.items():
            if self.is_private and i not in self._sampled:
                raise ValueError(
                    f"{self._where}: {call} asks the client {i}, and the noise is calibrated for those of "
                    "server.sampled. Give cohort=none, which samples all."
                )
            if self._used[i] + count > self._most:
                raise ValueError(
                    f"{self._where}: with {call}, the client {i} has {self._used[i] + count} exchanges in a round, and "
                    f"the method allows {self._most}. Give in_python exchanges={self._used[i] + count}."
                )
        self._used.update(exchanges)

    def check_message(self, call: str, reveals_examples: bool) -> None:
        """Refuses a message that depends on a client's examples other than through the noise."""
        if reveals_examples:
            raise ValueError(
                f"{self._where}: in {call}, clients send something about their examples that no noise covers, or only "
                "noise of their own. Pass the work and the uplink on; under privacy=local, give compressed=True and "
                "send no Share; or give the method privacy=none."
            )
