"""Tells logs from constants: a log is a list, a set or a deque that this process has seen empty.

It is known by its identity, so it stays a log when one comparison has filled it and another begins a new folder. One
that a comparison leaves empty is forgotten, so entries that the user then adds are an edit.
"""

import collections
import sys
from typing import Any

LOG = "a log"
"""Stands for the entries of a log."""

_logs: dict[int, Any] = {}  # they stay alive, so that their ids stay theirs; lists take no weak references


def noted(value: Any) -> Any:
    """Returns a value, and remembers it as a log if it is empty."""
    if type(value) in (list, set, collections.deque) and not value:
        _logs[id(value)] = value
    return value


def is_log(value: Any) -> bool:
    """Whether a value is empty, which notes it, or was so when it was noted."""
    return id(noted(value)) in _logs


def without_entries(value: Any) -> Any:
    """An empty container in place of a log, and any other value as it is."""
    return type(value)() if is_log(value) else value


def forget_empty() -> None:
    """Ends a comparison: what it has not filled may be a list of settings."""
    for number in [number for number, log in _logs.items() if not log]:
        del _logs[number]


def release_unused() -> None:
    """Frees the logs that the user no longer holds, which may contain models."""
    for number in list(_logs):
        if sys.getrefcount(_logs[number]) <= 2:  # the dict and the argument
            del _logs[number]
