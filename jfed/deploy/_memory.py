"""What a node remembers: its client state after recent answers, what it has spent, its last noisy update and its sums.

As arrays it is the numbers of its states, these states, and `Spent` if anything is, which is all that earlier versions
saved; then its secure sums if it has any, the checksum of its rows, the arrays of the last update, and a trailer with a
checksum of all this.
"""

import hashlib
import json
import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jfed.deploy._notes import Offer
from jfed.deploy._request import PER_ROUND, Request
from jfed.deploy._terms import Spent, spent_in

_STATES = 4
"""The newest states that a node keeps, beside that of the server's checkpoint."""

_SUMS = 256
"""The newest secure sums whose nodes it remembers."""

_TAG = 0x6A666565  # begins the trailer
_OF_SUMS = b"jfed sums"  # begins their JSON
_OF_ROWS = b"jfed rows"  # begins their checksum
ANEW = "otherwise begin a new run without it, in which the node's client state and any privacy budget start anew"


class Update(NamedTuple):
    """What a node has computed for a request."""

    request: int  # its `digest`; 0 if the update must not be sent twice
    sent: list[np.ndarray]
    state: list[np.ndarray]  # of the client, if it counts


class Memory(NamedTuple):
    """All that a node needs to start again."""

    states: list[tuple[int, list[np.ndarray]]]  # each with the number of the request after which it was so
    spent: Spent = Spent()  # noqa: RUF009
    run: int = 0  # see `Offer`
    last: Update | None = None  # it is sent again if the server repeats its request, which then costs no privacy
    sums: Mapping[int, list[int]] = {}  # the nodes of those that it has helped to decrypt, by `digest_of_round`
    rows: int = 0  # the `digest_of_rows` on which it has last trained; 0 if that is not known

    def had_other_rows(self, rows: int, request: Request, offer: Offer) -> bool:
        """Whether a request continues a run for which the node has trained on other rows than those of this digest."""
        is_continued = request.used != 0 and (offer.run in (0, self.run) or not self.run)
        return is_continued and self.rows not in (0, rows)

    def with_rows(self, rows: int) -> "Memory":
        """The memory of a node that trains on the rows of this digest; it repeats no update of other rows."""
        return self._replace(rows=rows, last=self.last if self.rows in (0, rows) else None)

    def before(self, request: Request, offer: Offer, first: list[np.ndarray], *, has_budget: bool) -> "Memory":
        """The memory up to the last answer that the server has used.

        Raises:
          LookupError: with the rounds after which it lacks a state or an account that the server relies on.
        """
        used, states = request.used, self.states
        if used == 0:
            return self._replace(states=[(0, first)], run=offer.run)
        if used != -1:
            states = [one for one in states if one[0] <= (used if used > 0 else -used - 1)]
        if used > 0:
            is_of_other_run = offer.run and self.run and offer.run != self.run
            has_state = states and states[-1][0] == used and not is_of_other_run
            if (first and not has_state) or (has_budget and self.spent.round < (used - 1) // PER_ROUND):
                raise LookupError((used - 1) // PER_ROUND + 1)
        elif first and not states:
            raise LookupError((-used - 1) // PER_ROUND)
        return self._replace(states=states or [(0, first)])

    def after(self, number: int, update: Update, spent: Spent, saved: int) -> "Memory":
        """The memory once an update has left the node; the server may go back to the answer with the number `saved`."""
        states = [*self.states, (number, update.state)]
        states = [one for one in states[:-_STATES] if one[0] == saved > 0] + states[-_STATES:]
        return self._replace(states=states, spent=spent, last=update if update.request else None)

    def without(self, number: int) -> "Memory":
        """Takes back the last state, if it is that after this request. Its cost stays."""
        is_last = len(self.states) > 1 and self.states[-1][0] == number
        return self._replace(states=self.states[:-1]) if is_last else self

    def summed_in(self, round_: int) -> list[int]:
        """The nodes whose sum the server may have decrypted in the round with this digest; none if it is new."""
        return self.sums.get(round_, [])

    def with_sum(self, round_: int, nodes: Sequence[int]) -> "Memory":
        """Notes the nodes of a sum; raises a `ValueError` if the same round had a sum of others."""
        if self.summed_in(round_) not in ([], sorted(nodes)):
            raise ValueError(
                f"the server repeats a round whose sum had the nodes {self.summed_in(round_)} with other nodes, which "
                "would reveal the updates of the rest. Repeat the round with the same nodes, or begin a new run."
            )
        return self._replace(sums=dict([*self.sums.items(), (round_, sorted(nodes))][-_SUMS:]))

    def as_arrays(self) -> list[np.ndarray]:
        """The form in which it is saved."""
        arrays = [np.array([number for number, _ in self.states]), *(x for _, one in self.states for x in one)]
        arrays += [self.spent.as_array()] if self.spent.updates else []
        arrays += [np.frombuffer(_OF_SUMS + json.dumps([*self.sums.items()]).encode(), np.uint8)] if self.sums else []
        arrays += [np.frombuffer(_OF_ROWS + str(self.rows).encode(), np.uint8)] if self.rows else []
        last = self.last or Update(0, [], [])
        arrays += [*last.sent, *last.state]
        fields = np.array([_TAG, self.run, last.request, len(last.sent), len(last.state)], np.int64)
        return [*arrays, np.append(fields, _checksum([*arrays, fields]))]


def read(arrays: Sequence[np.ndarray], first: list[np.ndarray], *, grows: bool = False) -> Memory:
    """Undoes `Memory.as_arrays` for a client whose first state this is; a `ValueError` says what is wrong.

    The arrays of a state that `grows` may have any length.
    """
    arrays, run, last = list(map(np.asarray, arrays)), 0, None
    if len(arrays) > 1 and arrays[-1].shape == (6,) and arrays[-1][0] == _TAG:
        trailer = arrays.pop()
        _, run, request, sent, state, checksum = map(int, trailer)
        if checksum != _checksum([*arrays, trailer[:-1]]):
            raise ValueError("is damaged")
        arrays, update = arrays[: len(arrays) - sent - state], arrays[len(arrays) - sent - state :]
        last = Update(request, update[:sent], update[sent:]) if request else None
    sums, rows = {}, 0
    if arrays and (text := arrays[-1].tobytes()).startswith(_OF_ROWS):
        arrays, rows = arrays[:-1], int(text.removeprefix(_OF_ROWS))
    if arrays and (text := arrays[-1].tobytes()).startswith(_OF_SUMS):
        arrays, sums = arrays[:-1], dict(json.loads(text.removeprefix(_OF_SUMS)))
    if not arrays:
        raise ValueError("is empty")
    numbers, count, spent = arrays[0], len(first), Spent()
    if not numbers.ndim:  # as earlier versions saved it
        numbers = np.array([0, numbers])
    if len(arrays) == 2 + count * len(numbers) and (found := spent_in(arrays[-1])):
        spent, arrays = found, arrays[:-1]
    stored, expected = ([(x.ndim if grows else x.shape, x.dtype) for x in some] for some in (arrays[1:], first))
    if stored != expected * len(numbers):
        raise ValueError("is of another method or model than this node's")
    states = [(int(number), arrays[1 + i * count : 1 + (i + 1) * count]) for i, number in enumerate(numbers)]
    return Memory(states, spent, run, last, sums, rows)


def digest(request: Request, offer: Offer) -> int:
    """A number above 0 that is equal only for a request that repeats another."""
    return _digest(f"{request.work} {request.number} {request.used} {offer.start}{offer.exchange}", request.arrays)


def digest_of_round(request: Request, offer: Offer | None, shared: Sequence[np.ndarray]) -> int:
    """The same for a round, by the arrays that all nodes get; two runs may begin with the same ones."""
    return _digest(f"{request.number} {offer.origin if offer and not request.round else 0}", shared)


def digest_of_rows(leaves: Sequence[np.ndarray]) -> int:
    """The same for examples, leaves [n, ...], in any order of their rows. It could identify them, and never travels."""
    each = np.array([_checksum(row) for row in zip(*leaves, strict=True)], np.uint32)
    return _digest("", [np.sort(each)])


def _digest(text: str, arrays: Sequence[np.ndarray]) -> int:
    hashed = hashlib.sha256(text.encode())
    for array in arrays:
        hashed.update(np.asarray(array).tobytes())
    return int.from_bytes(hashed.digest()[:7]) + 1


def _checksum(arrays: Sequence[np.ndarray]) -> int:
    checksum = 0
    for array in arrays:
        checksum = zlib.crc32(array.tobytes(), checksum)
    return checksum
