"""The file `steps.csv` of a run, with the training loss and the gradient's norm of each call of its strategy."""

import time
from collections.abc import Callable

from jfed import report
from jfed._storage import _files

_HEADER = "step,train_loss,gradient_norm\n"
_PAUSE = 5.0  # seconds between two writes


class StepLog:
    """Collects lines, and appends them every few seconds. A resumed run drops those that follow its checkpoint.

    Attributes:
      loss: the last one, or None.
      before_writing: adds the line of a call that is still running.
    """

    def __init__(self, run: report.Run, steps: int):
        """Begins after so many steps."""
        self._path, self._is_writer, self._lines = run.folder / "steps.csv", run.writer, list[str]()
        self._next = time.monotonic() + _PAUSE
        self.loss: float | None = None
        self.before_writing: Callable[[], None] = lambda: None
        if run.writer:
            _files.write(self._path, _HEADER + "".join(self._stored(steps)))

    def add(self, steps: int, loss: float, gradient_norm: float | None = None) -> None:
        """Notes the call that has ended with this step."""
        norm = "" if gradient_norm is None else f"{gradient_norm:.9g}"
        self._lines.append(f"{steps},{loss:.9g},{norm}\n")
        self.loss = loss

    def write_if_due(self) -> None:
        """Writes the lines so far, unless that was done just now."""
        if time.monotonic() >= self._next:
            self._append()

    def write(self) -> None:
        """Writes the lines of all calls that have begun, as a checkpoint needs them."""
        self.before_writing()
        self._append()

    def _append(self) -> None:
        if self._is_writer and self._lines:
            _files.append(self._path, "".join(self._lines))
        self._lines, self._next = [], time.monotonic() + _PAUSE

    def _stored(self, steps: int) -> list[str]:
        """The whole lines up to a step."""
        lines = _files.content(self._path).decode(errors="replace").splitlines(True) if self._path.exists() else []
        numbered = ((line.partition(",")[0], line) for line in lines if line.endswith("\n"))
        return [line for step, line in numbered if step.isdecimal() and int(step) <= steps]
