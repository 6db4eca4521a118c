"""A line that ticks on a terminal while nothing else is written, and gives way to all that is.

It imports no library, so that a command can start it before anything else.
"""

import builtins
import contextlib
import logging
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

_PATIENCE = 2.0  # seconds of silence, after which the line appears
_TICK = 0.5  # seconds
_ERASE = "\r\x1b[K"
_ESCAPES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_PROMPTS = ("bdb", "cmd", "getpass")  # modules that wait at a prompt

_words: list[Callable[[], str]] = []  # of the blocks that run; the innermost speaks


class StatusLine:
    """The line on one terminal. All other texts must pass through `watched`."""

    def __init__(self, terminal: Any):
        self._terminal, self._write = terminal, terminal.write
        self._lock = threading.RLock()
        self._heard_at = time.monotonic()
        self._is_shown, self._is_free = False, True  # it is free unless another text has begun a line

    def watched(self, stream: Any) -> Callable[[str], int]:
        """The `write` of a stream, which first erases the line."""
        write, is_seen = stream.write, stream.isatty()

        def write_fn(text: str) -> int:
            with self._lock:
                self.erase()
                if is_seen and (visible := _ESCAPES.sub("", text)):
                    self._heard_at, self._is_free = time.monotonic(), visible.endswith("\n")
                return write(text)

        return write_fn

    def tick(self, words: str, columns: int) -> None:
        """Shows some words and the seconds of the silence, if that is long."""
        with self._lock:
            seconds = time.monotonic() - self._heard_at
            if seconds >= _PATIENCE and self._is_free:
                end = f" ... {seconds:.0f} s"
                printable = "".join(filter(str.isprintable, f"jfed: {words}"))
                self._is_shown = True
                self._show(f"{_ERASE}{printable[: max(columns - len(end) - 1, 0)]}{end}\r")

    def erase(self) -> None:
        """Removes the line."""
        with self._lock:
            if self._is_shown:
                self._is_shown = False
                self._show(_ERASE)

    def _show(self, text: str) -> None:
        self._write(text)
        self._terminal.flush()


@contextlib.contextmanager
def ticking(words: Callable[[], str] = lambda: "working", *, in_command: bool = True) -> Iterator[None]:
    """Shows the `words` during each silence within a command, if stderr is a terminal and notes are not hidden."""
    with _on_terminal() if in_command and not _words and _is_terminal() else contextlib.nullcontext():
        _words.append(words)
        try:
            yield
        finally:
            _words.remove(words)


def _is_terminal() -> bool:
    streams = (sys.stderr, sys.stdout)
    if os.name != "posix" or os.environ.get("TERM") == "dumb" or "ipykernel" in sys.modules:
        return False
    can_watch = all(hasattr(x, "isatty") and "write" not in getattr(x, "__dict__", ["write"]) for x in streams)
    return can_watch and sys.stderr.isatty()


@contextlib.contextmanager
def _on_terminal() -> Iterator[None]:
    terminal, streams = sys.stderr, {sys.stderr, sys.stdout}
    line, has_ended, user = StatusLine(terminal), threading.Event(), threading.get_ident()

    def keep_ticking() -> None:
        while not has_ended.wait(_TICK):
            if logging.getLogger("jfed").level <= logging.INFO and not (_is_at_prompt(user) or asks.is_set()):
                with contextlib.suppress(OSError, ValueError, IndexError):  # stderr is closed, or the block has ended
                    if not _is_in_background(terminal):
                        line.tick(_words[-1](), os.get_terminal_size(terminal.fileno()).columns or 80)

    def input_fn(*prompt: Any) -> str:
        """Python's `input` writes its prompt past the streams."""
        asks.set()
        line.erase()
        try:
            return ask(*prompt)
        finally:
            asks.clear()

    ask, asks, writes = builtins.input, threading.Event(), {stream: line.watched(stream) for stream in streams}
    vars(builtins)["input"] = input_fn
    for stream, write in writes.items():  # they stay the same objects, which others hold
        vars(stream)["write"] = write
    thread = threading.Thread(target=keep_ticking, name="jfed shows that it works", daemon=True)
    with contextlib.suppress(RuntimeError):  # no thread can be started
        thread.start()
    try:
        yield
    finally:
        has_ended.set()
        if thread.is_alive():
            thread.join()
        if builtins.input is input_fn:
            vars(builtins)["input"] = ask
        for stream, write in writes.items():
            if vars(stream).get("write") is write:  # else another library has put its own in front
                del vars(stream)["write"]
        with contextlib.suppress(OSError, ValueError):
            line.erase()


def _is_in_background(terminal: Any) -> bool:
    try:
        return os.tcgetpgrp(terminal.fileno()) != os.getpgrp()
    except OSError:  # it is not the terminal that controls this process
        return False


def _is_at_prompt(thread: int) -> bool:
    frame = sys._current_frames().get(thread)
    while frame is not None and frame.f_globals.get("__name__") not in _PROMPTS:
        frame = frame.f_back
    return frame is not None
