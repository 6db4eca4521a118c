"""Lets a comparison learn whether its options act on a method, and why a row cannot be compared with the others.

A part that is `witnessed` reports when it is traced or called. A row has a caveat for each part that was `expected` and
has never `acted`, in any seed; if the part was `required`, since the user gave it, the comparison ends in an error. Any
code that runs while a method is made, traced or trained can add a caveat of its own:

    _effects.caveat("its clients ignore the batch size")

The table then says so, and the row takes no mark as the best. Outside a comparison nobody listens.
"""

import contextlib
import contextvars
import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Literal, NamedTuple

from jfed._base import _marks


class Event(NamedTuple):
    """Something that is known of a row."""

    kind: Literal["expected", "required", "acted", "caveat", "uncounted"]
    name: str  # of a part, or of a column that is not counted
    text: str = ""  # a clause about the row, such as "the uplink has not acted on it"


_listener = contextvars.ContextVar[Callable[[Event], None]]("listener", default=lambda event: None)


@contextlib.contextmanager
def heard_by(listener: Callable[[Event], None]) -> Iterator[None]:
    """Gives the events of a block to this function alone."""
    before = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(before)


def report(events: Iterable[Event]) -> None:
    """Passes events on to the present listener."""
    for event in events:
        _listener.get()(event)


def caveat(text: str) -> None:
    """Says in a clause why the row of the present method is not what the caption describes."""
    report([Event("caveat", "", text)])


def witnessed(function: Callable, *names: str) -> Callable:
    """The same function, whose calls report that the parts with these names have acted."""

    def witness(*args: Any, **kwargs: Any) -> Any:
        report(Event("acted", name) for name in names)
        return function(*args, **kwargs)

    return _marks.in_place_of(function, witness)


def behind_witness(function: Any) -> Any:
    """The function that a result of `witnessed` calls; any other value as it is."""
    while inspect.isfunction(function) and function.__code__ in witnessed.__code__.co_consts:
        function = inspect.getclosurevars(function).nonlocals["function"]
    return function


def missed(events: Sequence[Event]) -> list[Event]:
    """The expectations among all events of a row whose parts have never acted."""
    acted = {event.name for event in events if event.kind == "acted"}
    return [event for event in events if event.kind in ("expected", "required") and event.name not in acted]


def caveats(events: Sequence[Event]) -> list[str]:
    """The clauses that follow from all events of a row."""
    stated = [event for event in events if event.kind == "caveat"]
    return list(dict.fromkeys(event.text for event in (*missed(events), *stated)))
