"""The configuration that a run folder stores: plain values, the environment, and whether a run is the same."""

import dataclasses
import enum
import math
import os
import platform
import re
import shlex
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed._distributed import _processes
from jfed._host import _machine
from jfed._storage import _files, _formats


def check_same_run(folder: Path, config: dict[str, Any], resume: bool) -> None:
    """Raises a `ValueError` unless the run in `folder` may be resumed with `config`."""
    if not resume:
        raise ValueError(
            f"{folder}: this folder holds a run already. Continue it with resume=True (--resume on the "
            "command line), or choose another folder for a new run."
        )
    _formats.check_file(folder / "config.json", _formats.RUN)
    try:
        held = flat(_files.read_json(folder / "config.json")["config"])
    except _files.MISFIT as error:
        raise ValueError(
            f"{folder}: config.json is damaged, so the run cannot be resumed. Restore the file from a "
            "backup, or start a new run in another folder."
        ) from error
    given = flat(config)
    names = [name for name in {**held, **given} if held.get(name, "absent") != given.get(name, "absent")]
    if names:
        changes = ", ".join(f"{n} was {held.get(n, 'absent')!r}, is {given.get(n, 'absent')!r}" for n in names)
        raise ValueError(
            f"{folder}: the run in this folder began with another config ({changes}). Use the original "
            "options to resume it, or start a new run in another folder."
        )


def flat(config: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flattens nested settings to dotted names."""
    settings: dict[str, Any] = {}
    for name, value in config.items():
        nested = isinstance(value, dict) and value
        settings |= flat(value, f"{prefix}{name}.") if nested else {prefix + name: value}
    return settings


def environment() -> dict[str, Any]:
    """Lists the versions and devices on which a result may depend, besides the config."""
    return {
        "jfed": _machine.version(),
        "jax": jax.__version__,
        "python": platform.python_version(),
        "platform": jax.default_backend() if _machine.on_accelerator() else "cpu",
        "device": _machine.device().device_kind,
        "devices": _processes.device_count(),
        "processes": _processes.count(),
        "command": _command(),
    }


def _command() -> str | None:
    """The command that repeats this run in a new folder, without secrets; None in a notebook or another program."""
    _, *given = sys.orig_argv
    is_script = bool(given) and given[0].endswith(".py")
    if not is_script and given[:2] != ["-m", "jfed"]:
        return None
    kept = [
        word
        for before, word in zip([""] + given, given, strict=False)
        if word not in ("--resume", "--out") and before != "--out" and not word.startswith("--out=")
    ]
    secret = re.compile(r"--[\w-]*(token|key|secret|password)[\w-]*", re.IGNORECASE)
    for i, word in enumerate(kept):
        if i and secret.fullmatch(kept[i - 1]) and not word.startswith("--") and word not in ("true", "false"):
            kept[i] = "..."
        elif secret.fullmatch(word.partition("=")[0]) and "=" in word:
            kept[i] = f"{word.partition('=')[0]}=..."
    return shlex.join(["python", *kept])


def plain(value: Any, name: str, nonfinite: Callable[[float], Any] = lambda _: None) -> Any:
    """Converts `value` to strict JSON, without numpy, JAX, tuples and NaN; `name` is used in errors."""
    if isinstance(value, enum.Enum):
        return value.name
    if value is None or isinstance(value, str | bool | int):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else nonfinite(value)
    if isinstance(value, os.PathLike):
        return str(value) if _files.is_url(value) else os.fspath(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        value = value._asdict() | getattr(value, "_beside_fields", {})  # a released tuple cannot gain a field
    if isinstance(value, Mapping):
        return {str(key): plain(item, f"{name}[{key!r}]", nonfinite) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item, f"{name}[{i}]", nonfinite) for i, item in enumerate(value)]
    if isinstance(value, jax.Array | np.ndarray | np.generic) and np.asarray(value).dtype.kind != "O":
        return plain(np.asarray(value).tolist(), name, nonfinite)
    raise ValueError(
        f"{name}={value!r}: a {type(value).__name__} cannot be saved as JSON. Give numbers, strings, lists or dicts."
    )
