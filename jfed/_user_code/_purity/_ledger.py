"""Decides, from the reads and writes of variables that have changed, which of them carry state from call to call.

A variable does if it is updated from its own value, or read before it is overwritten. One that is only filled under a
test of such a variable is a cache, and one that is overwritten before it is read is scratch space.
"""

from collections.abc import Hashable
from typing import Any, NamedTuple

from jfed._user_code._purity._snapshot import MISSING, WHOLE, Place, holds_tracer


class Read(NamedTuple):
    """A line that reads a variable which has changed, or that draws from a generator."""

    file: str
    line: int
    function: str
    text: str  # the expression
    place: Place
    is_draw: bool = False


class Value(NamedTuple):
    """What is known about an expression."""

    reads: frozenset[Read] = frozenset()  # on which it depends
    known: Any = MISSING  # the object itself, if that exists outside the call
    is_argument: bool = False  # a library has passed it to the user's function


class Ledger:
    """The accounts of all changed variables.

    Attributes:
      overwritten: what the present call has stored, whatever was there before.
      is_seeded: whether it has seeded a generator, whose draws are then meant to be the same in each call.
    """

    def __init__(self, changes: dict[Place, tuple[Any, Any]], *, is_traced: bool):
        self._changes, self._is_traced = changes, is_traced
        self._holders = {holder for holder, _ in changes}
        self._carried: set[Place] = set()
        self._grown: set[Place] = set()
        self._flags: set[Place] = set()
        self._harmless: set[Place] = set()
        self.begin_call()

    def begin_call(self) -> None:
        """Starts with another function that a library calls."""
        self._read: set[Place] = set()
        self.overwritten: dict[Place, Value] = {}
        self.is_seeded = False

    def has_changed(self, place: Place) -> bool:
        """Whether a variable has, or any entry if its key is `WHOLE`."""
        holder, key = place
        if key is WHOLE or (isinstance(key, int) and key < 0):
            return holder in self._holders
        return place in self._changes or (holder, WHOLE) in self._changes

    def read(self, read: Read) -> Value | None:
        """Notes a read. Returns what the call itself has stored there, if anything."""
        stored = self.overwritten.get(read.place) or self.overwritten.get((read.place[0], WHOLE))
        if stored is None:
            self._read.add(read.place)
        return stored

    def update(self, place: Place) -> None:
        """Notes that a variable is computed from its own value."""
        if place not in self.overwritten and (place[0], WHOLE) not in self.overwritten:
            self._carried.add(place)

    def grow(self, holder: Any, value: Value, guards: frozenset[Read]) -> None:
        """Notes that a container gets or loses an entry, under tests that depend on `guards`."""
        place = id(holder), WHOLE
        if place in self.overwritten:
            self.overwritten[place] = Value(self.overwritten[place].reads | value.reads)
        elif not guards or self._is_of_this_call(value, list(holder)):
            self._grown.add(place)
            if (id(holder), -1) in self._read:
                self._carried.add((id(holder), -1))

    def write(self, place: Place, value: Value, guards: frozenset[Read], *, is_reset: bool = False) -> None:
        """Notes an assignment, under tests that depend on `guards`; `is_reset` if it replaces all entries."""
        old, new = self._old_and_new(place)
        if guards:
            if self._is_of_this_call(value, new):
                self._carried.add(place)
            elif isinstance(old, bool) and isinstance(new, bool):
                self._flags.add(place)
            else:  # the flag only says whether this variable is filled
                self._harmless |= {guard.place for guard in guards} - self._carried - self._grown - {place}
            return
        was_read = place in self._read
        if was_read and (holds_tracer(new) or not (old is None or old is MISSING)):
            self.update(place)
        if not was_read and is_reset:
            self._harmless.add(place)
        if place[1] is not WHOLE or is_reset:
            self.overwritten[place] = Value(value.reads)

    def fills(self, holder: Any, guards: frozenset[Read]) -> bool:
        """Whether a write under tests of a container only adds entries to it, as to a cache."""
        former = [old for (number, _), (old, _) in self._changes.items() if number == id(holder)]
        return any(guard.place[0] == id(holder) for guard in guards) and all(old is MISSING for old in former)

    def carries(self, place: Place) -> bool:
        """Whether the value that a call reads from a variable is one that an earlier call has left."""
        holder, key = place
        if (holder, WHOLE) in self._harmless and place not in self._carried:
            return False
        if place in self._flags - self._harmless or place in self._grown:
            return True
        return any(holder == other and _may_be_same(key, own) for other, own in self._carried)

    def _is_of_this_call(self, value: Value, stored: Any) -> bool:
        return value.is_argument and (holds_tracer(stored) or not self._is_traced)

    def _old_and_new(self, place: Place) -> tuple[Any, Any]:
        pairs = (x for (holder, key), x in self._changes.items() if holder == place[0] and _may_be_same(key, place[1]))
        return next(pairs, (MISSING, MISSING))


def _may_be_same(key: Hashable, other: Hashable) -> bool:
    return key is WHOLE or other is WHOLE or key == other
