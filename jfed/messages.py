"""The warnings and notes of jfed.

A warning of the category `ResultInDoubt` says that a number may be wrong. Run folders keep such warnings, and tables,
pages and summaries show them. `strict()`, `--strict` or `JFED_STRICT=1` makes them errors.

Notes say what jfed has chosen. They go to stderr through the logger "jfed"; its level `logging.WARNING` hides them.

A folder keeps the warnings of a whole command, also of a script of `experiment.cli`, or those of one call of
`run.compare` or `experiment.record`. Its summary has them under "jfed_warnings", and `report.warnings_of(folder)` lists
them. The arrays of `read_table`, `read_texts` and `read_images` remember their warnings, also in the populations that
`jfed.data` makes of them; arrays that you compute from them do not. Losses and labels are checked when a round is
traced, so a compiled method that you reuse is not checked again.
"""

import contextlib
import logging
import os
import sys
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, cast

import jax

from jfed._base import _marks

__all__ = [
    "Doubt",
    "DoubtfulComparison",
    "DoubtfulData",
    "DoubtfulModel",
    "DoubtfulTraining",
    "JfedWarning",
    "NoPrivacyGuarantee",
    "Notice",
    "ProgramNotRead",
    "ResultInDoubt",
    "RunChanged",
    "SlowOrLarge",
    "strict",
]


class JfedWarning(UserWarning):
    """The base of all warnings of jfed."""


class ResultInDoubt(JfedWarning, ValueError):
    """A result may be wrong. As an error it is a `ValueError`, like jfed's other refusals."""


class DoubtfulData(ResultInDoubt):
    """Examples or labels may have been read otherwise than they were meant."""


class DoubtfulModel(ResultInDoubt):
    """A model may compute something else than its files or its name suggest."""


class DoubtfulTraining(ResultInDoubt):
    """A gradient, a metric or a method may not be the one that was meant."""


class Diverged(DoubtfulTraining):
    """A run that `may_diverge` has NaN in its model, or has lost the updates of some clients for good."""


class DoubtfulComparison(ResultInDoubt):
    """A comparison may be unfair, or a value in it has two meanings."""


class NoPrivacyGuarantee(ResultInDoubt):
    """Noise is added, but the differential privacy that it suggests does not hold."""


class RunChanged(ResultInDoubt):
    """A resumed run may compute something else than it did before."""


class ProgramNotRead(JfedWarning):
    """jfed could not read a traced program, and runs it as it is."""


class SlowOrLarge(JfedWarning):
    """The result is right, but takes more time or memory than it needs."""


class Notice(JfedWarning):
    """Something unusual was handled, and results are not affected."""


class Doubt(NamedTuple):
    """A warning of the category `ResultInDoubt`, as a run folder keeps it."""

    category: str  # the name of its class
    text: str


def strict() -> None:
    """Makes every warning that puts a result in doubt an error.

    It adds a filter of Python's `warnings`, so `warnings.catch_warnings()` limits it to a block, and a later filter
    exempts a category.

    >>> with warnings.catch_warnings():
    ...     strict()
    ...     warn(DoubtfulData, "The last row holds totals", "delete it")
    Traceback (most recent call last):
    jfed.messages.DoubtfulData: The last row holds totals. Delete it.
    """
    warnings.simplefilter("error", ResultInDoubt)


def warn(category: type[JfedWarning], what: str, fix: str = "") -> None:
    """Warns in two sentences, at the line that has called jfed.

    Args:
      category: one of the classes above.
      what: what happened, without a full stop.
      fix: what to do, if anything.

    Returns:
      Nothing; a filter may make it raise the warning.
    """
    text = " ".join(f"{part.removesuffix('.')}." for part in (what, fix[:1].upper() + fix[1:]) if part)
    warnings.warn(text, category, stacklevel=_frames_to_user())
    if issubclass(category, ResultInDoubt):
        _tell(Doubt(category.__name__, text))


def note(text: str) -> None:
    """Says what jfed has chosen or done."""
    _logger.info("%s", text)


@contextlib.contextmanager
def collected(on_each: Callable[[Doubt], None] = lambda doubt: None) -> Iterator[list[Doubt]]:
    """Yields a list of the doubts that any thread raises in a block, also of those that filters hide."""
    found: list[Doubt] = []

    def listen(doubt: Doubt) -> None:
        if doubt not in found:
            found.append(doubt)
        on_each(doubt)

    _listeners.append(listen)
    try:
        yield found
    finally:
        _listeners.remove(listen)


@contextlib.contextmanager
def unheard() -> Iterator[None]:
    """Hides the warnings of a trial, also from `collected`, since the real call will give them."""
    listeners = _listeners[:]
    _listeners.clear()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        _listeners[:0] = listeners


def passes_doubts_on[Function: Callable[..., Any]](function: Function) -> Function:
    """Lets the arrays that a function returns keep its doubts, and those of its arguments, for a later run."""

    def call(*args: Any, **kwargs: Any) -> Any:
        with collected() as raised:
            result = function(*args, **kwargs)
        if doubts := [*doubts_of((args, kwargs)), *raised]:
            for array in _arrays(result):
                _of_arrays[id(array)] = doubts
                weakref.finalize(array, _of_arrays.pop, id(array), None)
        return result

    return cast(Function, _marks.with_signature(function, call))


def doubts_of(tree: Any) -> list[Doubt]:
    """The doubts that were raised while the arrays of a tree were read."""
    arrays = _arrays(tree) if _of_arrays else []
    return list(dict.fromkeys(doubt for array in arrays for doubt in _of_arrays.get(id(array), ())))


def _arrays(tree: Any) -> list[Any]:
    """Any dict counts, also one whose keys JAX cannot sort."""
    if isinstance(tree, Mapping | list | tuple):
        return [x for part in (tree.values() if isinstance(tree, Mapping) else tree) for x in _arrays(part)]
    return [x for x in jax.tree.leaves(tree) if getattr(x, "ndim", 0)]


def _tell(doubt: Doubt) -> None:
    for listen in list(_listeners):
        listen(doubt)


def _frames_to_user() -> int:
    """The `stacklevel` of the first caller of `warn` outside jfed and the libraries that call it back."""
    frame, level = sys._getframe(1), 1
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("jfed", "jax", "contextlib"):
        frame, level = frame.f_back, level + 1
    return level


class _ToStderr(logging.Handler):
    """Writes to the current `sys.stderr`, which progress bars and notebooks replace."""

    def emit(self, record: logging.LogRecord) -> None:
        print(f"jfed: {self.format(record)}", file=sys.stderr, flush=True)


_listeners: list[Callable[[Doubt], None]] = []
_of_arrays: dict[int, list[Doubt]] = {}  # by the id of an array, while it lives

_logger = logging.getLogger("jfed")
_logger.setLevel(_logger.level or logging.INFO)
if not _logger.handlers:
    _logger.addHandler(_ToStderr())
    _logger.propagate = False  # or a handler of the root would repeat each note
if os.environ.get("JFED_STRICT") == "1":
    strict()
