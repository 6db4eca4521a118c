"""Says what a comparison is doing while the user waits, and adds up the time of each activity.

It imports no library, so that a command can start it before anything else.
"""

import contextlib
import contextvars
import logging
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator

from jfed._host import _status_line

ACTIVITIES = ("starting", "reading", "converting", "checking", "compiling", "training", "saving")
_PATIENCE = 1.5  # seconds of silence, after which the current activity is named

_running: contextvars.ContextVar["Stopwatch | None"] = contextvars.ContextVar("stopwatch", default=None)


class Stopwatch:
    """The seconds of each activity of one thread; those of an activity within another count only for the inner one."""

    def __init__(self, first: float):
        self.stack = [("starting", "")]  # activities, each with its subject
        self._seconds = Counter[str]()
        self._since = time.monotonic()
        self._said_at = self._since - _PATIENCE + first
        self._said: set[tuple[str, str]] = set()

    def seconds(self) -> dict[str, float]:
        """Of the activities so far, in the order of `ACTIVITIES`."""
        self.lap()
        return {name: self._seconds[name] for name in ACTIVITIES if name in self._seconds}

    def lap(self) -> None:
        """Adds the time since the last lap to the current activity."""
        now = time.monotonic()
        self._seconds[self.stack[-1][0]] += now - self._since  # type: ignore[assignment]
        self._since = now

    def clear(self) -> None:
        """Sets all times to zero."""
        self.lap()
        self._seconds.clear()

    def say_if_long(self) -> None:
        """Names the current activity, once, if the user has heard of none for a while."""
        current, now = self.stack[-1], time.monotonic()
        if current[0] == "training":  # which has its own progress
            self._said_at = now
        elif now - self._said_at >= _PATIENCE and current not in self._said:
            self._said.add(current)
            self._said_at = now
            _note(f"{' '.join(current).strip()} ...")


@contextlib.contextmanager
def running(first: float = _PATIENCE, *, in_command: bool = False) -> Iterator[Stopwatch]:
    """Yields the stopwatch that runs already, or runs one in this block, which is silent for the `first` seconds.

    Only a command may take over the terminal for a status line.
    """
    if (watch := _running.get()) is not None:
        yield watch
        return
    watch, has_ended = Stopwatch(first), threading.Event()

    def keep_saying() -> None:
        while not has_ended.wait(0.1):
            with contextlib.suppress(OSError, ValueError):  # stderr is closed
                watch.say_if_long()

    thread = threading.Thread(target=keep_saying, name="jfed says what it does", daemon=True)
    with contextlib.suppress(RuntimeError):  # no thread can be started
        thread.start()
    before = _running.set(watch)
    try:
        with _status_line.ticking(lambda: " ".join(watch.stack[-1]).strip(), in_command=in_command):
            yield watch
    finally:
        _running.reset(before)
        has_ended.set()


@contextlib.contextmanager
def doing(activity: str, subject: str | None = None) -> Iterator[None]:
    """Counts a block for one of `ACTIVITIES`, if a stopwatch runs. Without a `subject`, the last one stays."""
    watch = _running.get()
    if watch is None:
        yield
        return
    watch.lap()
    watch.stack.append((activity, watch.stack[-1][1] if subject is None else subject))
    try:
        yield
    finally:
        watch.lap()
        watch.stack.pop()


def seconds_of(activity: str) -> float:
    """The time that the running stopwatch has counted for an activity; 0 if none runs."""
    watch = _running.get()
    return 0.0 if watch is None else watch.seconds().get(activity, 0.0)


def start_over() -> None:
    """Forgets the times so far, so that the next `summary` has only those of the next experiment."""
    if (watch := _running.get()) is not None:
        watch.clear()


def summary() -> str:
    """The time of each activity so far, as a line below a table; a stopwatch must run."""
    with running() as watch:
        return "time: " + ", ".join(f"{name} {seconds:.1f} s" for name, seconds in watch.seconds().items())


def _note(text: str) -> None:
    logger = logging.getLogger("jfed")
    if logger.handlers:
        logger.info("%s", text)
    else:  # `messages` is still being imported
        print(f"jfed: {text}", file=sys.stderr, flush=True)
