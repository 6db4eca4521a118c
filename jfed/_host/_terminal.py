"""What a run shows on the terminal: progress, tables, numbers a person can read."""

import contextlib
import importlib.util
import math
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from jfed._base import _validate
from jfed._host import _display, _stopwatch

_CONTROLS = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")  # all but the end of a line


@contextlib.contextmanager
def progress(
    total: int, description: str, *, start: int = 0, unit: str = "rounds", seconds: float = 10.0, writer: bool = True
) -> Iterator[Callable[..., None]]:
    """Shows how far a loop is, on stderr: a live bar on a terminal, elsewhere a plain line now and then.

    Yields `advance(n=1, **metrics)`. Metrics may be arrays on a device: they are fetched only when
    shown, so that dispatch stays ahead.

    Of `total` units, `start` were done before, as in a resumed run; they do not count for the rate. `description` is a
    word or two, and plain lines are `seconds` apart. `writer=False` shows nothing; pass `run.writer`.

    >>> with progress(200, "FedAvg", writer=False) as advance:
    ...     advance(10, loss=0.31)
    """
    _validate.positive("progress", "total", total, "give the number of rounds")
    from rich.console import Console

    console = Console(stderr=True)
    if console.is_jupyter:
        live = writer and importlib.util.find_spec("ipywidgets") is not None  # without which rich only warns
    else:
        live = writer and console.is_terminal and not console.is_dumb_terminal
    description = escape_controls(description)
    bar, room = _bar(console, description, total) if live else (None, 0)
    task = bar.add_task("", total=total, completed=start, status="") if bar else None
    done, shown = start, -math.inf
    seen = deque([(_clock(), start)], maxlen=50)  # recent times, for a rate that follows changes

    def advance(n: int = 1, **metrics: Any) -> None:
        nonlocal done, shown
        done, now = done + n, time.monotonic()
        seen.append((_clock(), done))
        if not writer or (now - shown < (0.1 if bar else seconds) and done < total):
            return
        shown = now
        rate = (done - seen[0][1]) / max(seen[-1][0] - seen[0][0], 1e-9)
        left = (total - done) / rate if rate > 0 else 0
        texts = [f"{rate:.3g} {unit}/s", f"{human_seconds(left)} left" * (left >= 1)]
        texts = [escape_controls(x) for x in (*texts, *(f"{name} {_cell(x)}" for name, x in metrics.items()))]
        if bar:
            bar.update(task, completed=done, status=_status(texts, room))
        else:
            print(f"{description} {done}/{total} {unit} · {_status(texts, math.inf)}", file=sys.stderr, flush=True)

    with bar or contextlib.nullcontext():
        yield advance


def _bar(console: Any, description: str, total: int) -> tuple[Any, int]:
    """A bar with its count and its time, for which a long description loses its middle; and the columns left."""
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

    half, width = console.width // 5, console.width // 8
    if len(description) > 2 * half + 1:
        description = f"{description[:half]}…{description[len(description) - half :]}"
    title = TextColumn(description.replace("{", "{{").replace("}", "}}"), markup=False)
    status = TextColumn("{task.fields[status]}", markup=False)
    bar = Progress(title, BarColumn(width), MofNCompleteColumn(), TimeElapsedColumn(), status, console=console)
    return bar, console.width - width - len(f"{description}  {total}/{total} 0:00:00 ")


def _status(texts: list[str], room: float) -> str:
    """Joins the rate, the time left and the metrics. For room, the rate goes first, and the last metric last."""
    for place in (0, *range(2, len(texts) - 1), 1, -1):
        if len(" · ".join(filter(None, texts))) <= room:
            break
        texts[place] = ""
    return " · ".join(filter(None, texts))


def _clock() -> float:
    """Seconds without those of compiling, which later rounds do not take again."""
    return time.monotonic() - _stopwatch.seconds_of("compiling")


def table(title: str, rows: list[Mapping[str, Any]]) -> str:
    """A table as text, its columns the keys in order of appearance; numbers to four digits. A notebook formats it.

    >>> print(table("Uplink", [{"method": "FedAvg", "sent": "7.0 MB"}, {"method": "top-k", "accuracy": 0.85}]))
    Uplink
      method   sent     accuracy
     ────────────────────────────
      FedAvg   7.0 MB   –
      top-k    –        0.85
    """
    names = list(dict.fromkeys(name for row in rows for name in row))
    numeric = [all(name in row and not isinstance(row[name], str) for row in rows) for name in names]
    return grid(title, list(map(escape_controls, names)), [[row.get(name) for name in names] for row in rows], numeric)


def grid(title: str, head: list[str], rows: list[list[Any]], numeric: list[bool] | None = None) -> str:
    """A table whose headings may repeat and have several lines; `numeric` columns are aligned on the right."""
    from rich import box
    from rich.console import Console
    from rich.table import Table

    fields = Table(box=box.SIMPLE_HEAD)
    for name, is_numeric in zip(head, numeric or [False] * len(head), strict=True):
        fields.add_column(name, justify="right" if is_numeric else "left", no_wrap=True)
    texts = [list(map(_cell, row)) for row in rows]
    for row in texts:
        fields.add_row(*row)
    plain: dict[str, Any] = dict.fromkeys(("force_terminal", "force_jupyter", "markup", "emoji", "highlight"), False)
    console = Console(width=10_000, color_system=None, **plain)
    with console.capture() as capture:
        console.print(fields)
    title = escape_controls(title)
    lines = [line.rstrip() for line in [title, *capture.get().splitlines()] if line.strip()]
    return _display.text("\n".join(lines), _display.table(title, head, texts))


def escape_controls(text: Any) -> str:
    r"""Shows control codes of a text as escapes, so that a terminal, plot or page neither obeys nor hides them.

    >>> print(escape_controls("\x1b[2Jill"))
    \x1b[2Jill
    """
    return _CONTROLS.sub(lambda code: ascii(code[0])[1:-1], str(text))


def decimals_for(number: float, digits: int) -> int:
    """The decimals that show so many digits of a number; negative for tens and more.

    >>> decimals_for(64.15, 3), decimals_for(0.9996, 3), decimals_for(1234, 2)
    (1, 2, -2)
    """
    return digits - 1 - math.floor(math.log10(abs(float(f"{number:.{digits}g}")) or 1))


def human_number(number: float) -> str:
    """A result without a deviation: three digits, or all before the point.

    >>> human_number(64.0), human_number(0.51234), human_number(1234.4), human_number(2e-7)
    ('64.0', '0.512', '1234', '2e-07')
    """
    if number and not 1e-5 < abs(number) < 1e9:
        return f"{number:.3g}"
    return f"{number:z.{max(decimals_for(number, 3), 0)}f}"


def human_bytes(n: float) -> str:
    """Bytes in decimal units.

    >>> human_bytes(999), human_bytes(7_000_000), human_bytes(999_999)
    ('999 B', '7.0 MB', '1.0 MB')
    """
    for unit in ("B", "kB", "MB", "GB", "TB"):
        if abs(n) < (999.5 if unit == "B" else 999.95) or unit == "TB":
            return f"{n:.0f} B" if unit == "B" else f"{n:.1f} {unit}"
        n /= 1000
    raise AssertionError("unreachable")


def human_seconds(seconds: float) -> str:
    """A duration in the units one would say it in.

    >>> [human_seconds(s) for s in (0.0032, 12.34, 125, 7380)]
    ['3.2 ms', '12.3 s', '2 min 05 s', '2 h 03 min']
    """
    if seconds < 0.99995:
        return f"{1000 * seconds:.1f} ms"
    if seconds < 59.95:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    if whole < 3600:
        return f"{whole // 60} min {whole % 60:02d} s"
    return f"{whole // 3600} h {whole % 3600 // 60:02d} min"


def _cell(value: Any) -> str:
    """A value as a person reads it: numbers, arrays of one number included, to four digits."""
    if value is None:
        return "–"
    if isinstance(value, str | bool | int):
        return escape_controls(value)
    return f"{float(value):.4g}"
