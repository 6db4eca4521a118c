"""Shows an interrupt as one line in a notebook and in a script. It stays a `KeyboardInterrupt` that code can catch."""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any


class _Line(str):
    """IPython prints what the attribute `_render_traceback_` of an error returns, in place of its frames."""

    def __call__(self) -> list[str]:
        return [str(self)]


class _Hook:
    """Python's hook for uncaught errors; it leaves all others to the earlier hook."""

    def __init__(self, earlier: Callable[..., Any]):
        self._earlier = earlier

    def __call__(self, kind: Any, error: BaseException, frames: Any) -> None:
        line = vars(error).get("_render_traceback_")
        if isinstance(line, _Line):
            print(line, file=sys.stderr)
        else:
            self._earlier(kind, error, frames)


def shorten(interrupt: KeyboardInterrupt, advice: str = "") -> None:
    """Lets an interrupt print one line, unless JFED_TRACEBACK is set. Advice that it has already stays."""
    if os.environ.get("JFED_TRACEBACK"):
        return
    if advice or "_render_traceback_" not in vars(interrupt):
        vars(interrupt)["_render_traceback_"] = _Line(f"Interrupted. {advice}".strip())
    if not isinstance(sys.excepthook, _Hook):
        sys.excepthook = _Hook(sys.excepthook)


@contextlib.contextmanager
def in_one_line(advice: str = "") -> Iterator[None]:
    """Shortens an interrupt of a block."""
    try:
        yield
    except KeyboardInterrupt as interrupt:
        shorten(interrupt, advice)
        raise
