"""Traces of real phones, as FLASH and FedScale publish them, and habits fitted to a trace.

The files do not come with jfed. FLASH has `state_traces.json` (Yang et al. 2021, arXiv:2006.06983), FedScale
`client_behave_trace` and `client_device_capacity` (Lai et al. 2022, arXiv:2105.11367). The latter two are pickles,
which can run code; here they are read by an unpickler that makes numbers, lists and dicts only. A trace is cut to
whole days before it is repeated, so that midnight stays midnight; FLASH and FedScale repeat it at its end.

Notation: K phones in a trace, S half-hours.
"""

import datetime
import io
import os
import pickle
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Unpack

import jax.numpy as jnp
import numpy as np

from jfed import messages
from jfed._storage import _files
from jfed.systems.fleet import _DAY, SLOT, Available, Fleet, _slot, devices

if TYPE_CHECKING:
    from jfed.systems._keywords import DeviceOptions

_YEAR = 366 * _DAY
_ON = {"battery_charged_on": "charging", "wifi": "wifi", "screen_lock": "locked"}
_OFF = {"battery_charged_off": "charging", "screen_unlock": "locked"} | dict.fromkeys(
    ("2g", "3g", "4g", "5g", "unknown"), "wifi"
)


def read_flash(path: str | os.PathLike) -> np.ndarray:
    """Reads `state_traces.json`: whether each phone charges on WiFi with a locked screen, [K, S] bool.

    Phones whose trace is damaged, shorter than a day or longer than a year are left out, with a warning. The first
    half-hour begins at midnight.
    """
    phones = _files.read_json(_files.located(path))
    try:
        entries = list(phones.values() if isinstance(phones, dict) else phones)
        spans = [_ready(line[0] for line in re.finditer(r"[^\r\n]+", one["messages"])) for one in entries]
    except _files.MISFIT as error:
        cure = "Pass that file, in which each phone has a string under 'messages'"
        raise ValueError(
            f"read_flash({path}): the file is not in the format of FLASH's state_traces.json ({error}). {cure}."
        ) from None
    return _table("read_flash", path, spans)


def read_fedscale(path: str | os.PathLike) -> np.ndarray:
    """Reads `client_behave_trace`: whether each phone charges, [K, S] bool.

    Phones whose trace is shorter than a day or longer than a year are left out.

    Raises:
      ValueError: if the file is no such trace, or holds anything but numbers, texts, lists and dicts.
    """
    spans = []
    for one in _unpickled("read_fedscale", path):
        try:
            active, inactive = ([float(moment) for moment in one[name]] for name in ("active", "inactive"))
            spans.append((list(zip(active, inactive, strict=False)), float(one["finish_time"])))
        except _files.MISFIT as error:
            raise ValueError(
                f"read_fedscale({path}): the file is not in the format of FedScale's client_behave_trace ({error}). "
                "Pass that file, in which each client has 'active', 'inactive' and 'finish_time'."
            ) from None
    return _table("read_fedscale", path, spans)


def read_fedscale_devices(path: str | os.PathLike, **others: "Unpack[DeviceOptions]") -> Fleet:
    """Reads `client_device_capacity`: the speed and rate of each phone.

    A kilobit has 1000 bits here, and 1024 in FedScale, whose transfers are therefore 2.3 % shorter.

    Further numbers of `devices`, such as `watts=4.5`, may follow. Errors are those of `read_fedscale`.
    """
    try:
        numbers = [(x["computation"], x["communication"]) for x in _unpickled("read_fedscale_devices", path)]
        milliseconds, kilobits = np.asarray(numbers, float).T
    except _files.MISFIT as error:
        raise ValueError(
            f"read_fedscale_devices({path}): the file is not in the format of FedScale's client_device_capacity "
            f"({error}). Pass that file, in which each client has 'computation' and 'communication'."
        ) from None
    rate = kilobits * 1000 / 8  # its column is in kilobits, not kilobytes
    return devices(seconds=3 * milliseconds / 1000, down=rate, up=rate, **others)


def replay(table: np.ndarray) -> Available:
    """Availability as in a trace, which starts again after its end; client i is phone i modulo K.

    >>> available = replay(np.array([[True, False], [False, False]]))
    >>> print(available(jnp.arange(3), jnp.float32(0)), available(jnp.arange(3), jnp.float32(1800)))
    [ True False  True] [False False False]
    """
    held = jnp.asarray(table, bool)
    return lambda ids, seconds: held[ids % held.shape[0], _slot(seconds) % held.shape[1]]


def fitted(table: np.ndarray) -> dict[str, float]:
    """The arguments `share`, `peak` and `best` of `charging` that fit a trace.

    >>> hours = np.arange(96) % 48 / 2
    >>> curve = 0.1 * np.exp(np.cos((hours - 2) * np.pi / 12))
    >>> found = fitted(np.random.default_rng(0).uniform(size=(5000, 96)) < curve)
    >>> {name: round(value, 1) for name, value in found.items()}
    {'share': 0.1, 'peak': 1.0, 'best': 2.0}
    """
    days = table[:, : table.shape[1] // _DAY * _DAY].reshape(len(table), -1, _DAY)
    curve = days.mean((0, 1))
    angle = 2 * np.pi * np.arange(_DAY) / _DAY
    wave = np.sum(curve * np.exp(1j * angle)) / max(curve.sum(), 1e-12)
    peaks = np.linspace(0, 20, 4001)
    curves = np.exp(np.outer(peaks, np.cos(angle) - 1))
    means = curves @ np.cos(angle) / curves.sum(1)
    peak = float(peaks[np.argmin(np.abs(means - np.abs(wave)))])
    return {"share": float(curve.mean()), "peak": peak, "best": float(np.angle(wave) % (2 * np.pi) / np.pi * 12)}


def _ready(lines: Iterable[str]) -> tuple[list[tuple[float, float]], float]:
    """When a phone is ready, in seconds since the midnight before its first event, and the length of its trace."""
    state, since, spans = dict.fromkeys(("charging", "wifi", "locked"), False), None, []
    midnight, now = None, 0.0
    for line in filter(str.strip, lines):
        try:
            date, time, event = line.split(maxsplit=3)  # an editor may have written spaces for the tab
            moment = datetime.datetime.fromisoformat(f"{date} {time}")
        except ValueError:
            return [], 0.0
        midnight = midnight or moment.replace(hour=0, minute=0, second=0)
        now, event = (moment - midnight).total_seconds(), event.lower()
        if event in _ON:
            state[_ON[event]] = True
        elif event in _OFF:
            state[_OFF[event]] = False
        ready = all(state.values())
        if ready and since is None:
            since = now
        elif not ready and since is not None:
            spans.append((since, now))
            since = None
    if since is not None:
        spans.append((since, now))
    return spans, now


def _table(where: str, path: Any, spans: list[tuple[list, float]]) -> np.ndarray:
    """Spans as half-hours: a phone is available in those whose middle lies in one; shorter traces are repeated."""
    phones, spans = len(spans), [(own, length) for own, length in spans if _DAY * SLOT <= length <= _YEAR * SLOT]
    if not spans:
        raise ValueError(
            f"{where}({path}): no phone has a readable trace that lasts between a day and a year. Pass a file whose "
            "traces have valid timestamps and cover at least one day."
        )
    if lost := phones - len(spans):
        messages.warn(
            messages.Notice,
            f"{where}({path}): {lost} of {phones} phones have no readable trace that lasts between a day and a year, "
            "so they are left out",
        )
    slots = int(max(length for _, length in spans) // (_DAY * SLOT)) * _DAY
    middle = (np.arange(slots) + 0.5) * SLOT
    table = np.zeros((len(spans), slots), bool)
    for row, (own, length) in zip(table, spans, strict=True):
        moment = middle % (length // (_DAY * SLOT) * _DAY * SLOT)  # whole days, so that midnight stays midnight
        for begin, end in own:
            row |= (moment >= begin) & (moment < end)
    return table


class _Plain(pickle.Unpickler):
    """Makes numbers, texts, lists and dicts, and numpy's numbers; nothing else is looked up."""

    def find_class(self, module: str, name: str) -> Any:
        """Finds the functions that make a number of numpy."""
        if (module, name) == ("numpy", "dtype"):
            return np.dtype
        if name == "scalar" and module in ("numpy.core.multiarray", "numpy._core.multiarray"):
            return _number
        if (module, name) == ("_codecs", "encode"):  # by which Python 3 writes bytes in the protocols of Python 2
            return lambda text, codec: text.encode("latin1")
        raise pickle.UnpicklingError(f"it asks for {module}.{name}, which is not loaded for safety")


def _number(kind: np.dtype, data: Any = b"") -> float:
    if np.dtype(kind).kind not in "iufb" or not isinstance(data, bytes):
        raise pickle.UnpicklingError("it contains values other than numbers")
    return float(np.frombuffer(data, kind)[0])


def _unpickled(where: str, path: Any) -> list[Any]:
    content = _files.content(_files.located(path))
    try:
        return list(_Plain(io.BytesIO(content)).load().values())
    except Exception as error:  # a damaged pickle can raise any error
        raise ValueError(
            f"{where}({path}): the file cannot be read as a pickled trace of FedScale ({error}). Pass FedScale's "
            "original client_behave_trace or client_device_capacity file."
        ) from None
