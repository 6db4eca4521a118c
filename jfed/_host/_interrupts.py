"""Shows an interrupt as one line in a notebook. It stays a `KeyboardInterrupt` that code can catch."""

import contextlib
import os
from collections.abc import Iterator


class _Line(str):
    """IPython prints what the attribute `_render_traceback_` of an error returns, in place of its frames."""

    def __call__(self) -> list[str]:
        return [str(self)]


def shorten(interrupt: KeyboardInterrupt, advice: str = "") -> None:
    """Lets an interrupt print one line, unless JFED_TRACEBACK is set. Advice that it has already stays."""
    if os.environ.get("JFED_TRACEBACK"):
        return
    if advice or "_render_traceback_" not in vars(interrupt):
        vars(interrupt)["_render_traceback_"] = _Line(f"Interrupted. {advice}".strip())
    if advice:
        interrupt.add_note(advice)  # for the traceback of a script


@contextlib.contextmanager
def in_one_line(advice: str = "") -> Iterator[None]:
    """Shortens an interrupt of a block."""
    try:
        yield
    except KeyboardInterrupt as interrupt:
        shorten(interrupt, advice)
        raise
