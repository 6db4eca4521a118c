"""Translates between the options of `jfed compare`, as its command line and its files have them, and `compare`."""

import os
from collections.abc import Mapping, Set
from pathlib import Path
from typing import Any

import numpy as np

from jfed import _validate
from jfed.experiment import _by_name, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data import reading
from jfed.experiment.folder import _config
from jfed.experiment.options import OPTIONS, Option, names
from jfed.experiment.plan import _design

_LISTS = names("cell", kind="list")
_ONE_LIST = names("scenario", "parts", kind="list")  # their values are no settings
_SWITCH_OR_MORE = ("quoted", "labels", "masks")  # options of readers that take True, False and other values


def arguments(options: Values) -> Values:
    """The arguments of `compare` for these options. Texts are read as words, and several values make settings."""
    defaults = {name: OPTIONS[name].default for name in ("data", "model", "rounds")}
    if "problem" in {*options, *(options.get("settings") or {})} - _taken(options):
        defaults["data"] = None
    options = defaults | ({"rounds": None} if "protocol" in options else {}) | options
    source, found = _single("data", options["data"]), {}
    of_reader = {name.removesuffix("_part") for name in reading.reader_options(source)}
    settings = _values(options.get("settings") or {})
    taken = _taken(options)
    for name, value in options.items():
        if name == "methods":
            found[name] = _methods(value)
        elif name in _LISTS:
            found[name] = _lists(name, value)
        elif name in _ONE_LIST and name not in taken:
            found[name] = _one_list(value)
        elif reading.is_list(source, name) and name not in taken:
            found[name] = [_text(name, x) for x in value] if isinstance(value, list) else value
        elif name in names(single=True) or name in of_reader - taken:
            found[name] = _typed(OPTIONS["train_part" if name == "train" else name], _single(name, value))
        elif isinstance(value, list) and len(value) != 1:
            settings[name] = _value(value)
        elif name != "settings":
            found[name] = _value(_single(name, value))
    if "train" in found:  # the part of a folder of images; `compare` has the data under that name
        found["train_part"] = found.pop("train")
    found["train"] = found.pop("data")
    if len({isinstance(x, Mapping) for x in settings.values()}) > 1:
        raise ValueError("compare(settings): beside settings by label, each other option takes a single value.")
    first = {name: settings[name][0] for name in ("model", "rounds", "test") if name in settings and settings[name]}
    return first | found | {"settings": settings}


def save(folder: Path, given: Values, methods: Mapping[str, Any], relabelled: Set[str], *, is_job: bool) -> None:
    """Adds a call to the file that repeats a comparison, if its arguments are names and numbers.

    Args:
      folder: of the comparison; the caller holds the lock of its index.
      given: the arguments of `compare` that decide its results, except the methods.
      methods: each as it was given, by label.
      relabelled: the methods whose earlier runs have become a setting of this call.
      is_job: whether earlier calls keep their seeds, if they have more.
    """
    if not isinstance(given["train"], str | os.PathLike | None) or not _config.can_hold([given, methods]):
        return
    given = given | {"settings": _with_labels(given.get("settings"))}
    call = {name: _spelled(name, x) for name, x in given.items() if x is not None or name == "cohort"}
    call = {
        "methods": {label: _spelled_method(one) for label, one in methods.items()},
        "data": call.pop("train", None),
    } | call
    call = {"train" if name == "train_part" else name: x for name, x in call.items() if x != {}}
    documents = []
    for held in _config.read(folder / _config.FILE) if (folder / _config.FILE).exists() else []:
        is_like, is_covered = _apart_from_methods(held) == _apart_from_methods(call), _covers(call, held)
        call |= {"columns": held["columns"]} if are_columns("columns", held.get("columns")) else {}
        if is_job and is_like:
            call["seeds"] = max(call["seeds"], _value(held["seeds"]))
        replaced = {*relabelled, *(methods if is_covered else ())}
        others = {label: one for label, one in held["methods"].items() if label not in replaced}
        if is_like and (is_job or _value(held["seeds"]) == call["seeds"]):
            call["methods"] = held["methods"] | call["methods"] if others else call["methods"]
        elif others:
            documents.append(held | {"methods": others})
    _config.write(folder, [*documents, call])


def are_columns(name: str, value: Any) -> bool:
    """Whether an option names the columns of the table; a number of columns is a value, as of FetchSGD's sketch."""
    words = value if isinstance(value, list) else [value]
    return name == "columns" and all(isinstance(_value(word), str) for word in words)


def save_columns(folder: Path, columns: list[str]) -> None:
    """Adds the columns of its tables to the file that repeats a comparison; the caller holds the lock of its index."""
    if (folder / _config.FILE).exists():
        _config.write(folder, [held | {"columns": columns} for held in _config.read(folder / _config.FILE)])


def _with_labels(settings: Any) -> Any:
    """Lists of settings; with their labels if a file would write their numbers otherwise, as those of float32."""
    lists = [x for x in (settings or {}).values() if not isinstance(x, Mapping)]
    is_same = all(str(x) == str(_by_name.meant("", x)) for tried in lists for x in tried if isinstance(x, np.number))
    return settings if is_same else _design.labelled_settings(settings)


def _apart_from_methods(options: Values) -> Values:
    return {
        name: _value(x) for name, x in options.items() if name not in ("methods", "seeds") and not are_columns(name, x)
    }


def _covers(call: Values, held: Values) -> bool:
    """Whether a call has all settings of an earlier one."""
    now, before = (_values(one.get("settings", {})) for one in (call, held))
    if any(isinstance(x, Mapping) for x in before.values()):
        return before.keys() <= now.keys()
    return now.keys() == before.keys() and all(x in now[name] for name, tried in before.items() for x in tried)


def _spelled(name: str, value: Any) -> Any:
    """A value as a file has it; one that is a list itself becomes text, since a list would be several values."""
    if name in ("settings", *_LISTS, *names("reader", kind="list")) or not isinstance(value, list | tuple):
        return value
    return repr(value)


def _spelled_method(method: Any) -> Any:
    if isinstance(method, Mapping):
        return {name: _spelled(name, x) for name, x in method.items()}
    return method


def _methods(given: Any) -> Any:
    def one(method: Any) -> Any:
        if not isinstance(method, Mapping):
            return method
        by_setting = method.get("settings")
        labels = {"settings": {n: _value(x) for n, x in by_setting.items()}} if isinstance(by_setting, Mapping) else {}
        return _values(method) | labels | ({"method": method["method"]} if "method" in method else {})

    if isinstance(given, Mapping):
        return {label: one(method) for label, method in given.items()}
    return [one(method) for method in (given if isinstance(given, list) else [given])]


def _lists(kind: str, given: Any) -> Values:
    """The lists of `tune` or `grid`, from a table, or from words such as `mu=0.01,0.1`."""
    if isinstance(given, Mapping):
        return _values(given)
    found: Values = {}
    for word in _validate.listed(given or ()):
        name, _, tried = str(word).partition("=")
        if not tried.strip(","):
            raise ValueError(
                f"compare(--{kind} {word}): write a name and its values without spaces, as in mu=0.01,0.1."
            )
        earlier = found.setdefault(name.replace("-", "_"), [])
        earlier += [x for x in map(_by_name.literal, filter(None, _by_name.at_commas(tried))) if x not in earlier]
    return found


def _taken(options: Values) -> set[str]:
    """The options that would be lists, the reader's or a problem, but that a method has as arguments of its own."""
    doubtful, methods = options.keys() & {*_ONE_LIST, *names(yields=True), "problem"}, options.get("methods", ())
    listed = methods.values() if isinstance(methods, Mapping) else _validate.listed(methods)
    taken: set[str] = set()
    for one in listed if doubtful else ():
        method = registry.method(one)[1]["method"]
        taken |= _by_name.named(method).keys() - ({"problem"} if _by_name.declaration(method).gradients else set())
    return doubtful & taken


def _one_list(value: Any) -> Any:
    """Words, one word such as "[0, 1]", or a table whose keys are names and keep their dashes."""
    if isinstance(value, Mapping):
        return {name: _value(x) for name, x in value.items()}
    return _value(value[0] if isinstance(value, list) and len(value) == 1 and isinstance(value[0], str) else value)


def _typed(option: Option, value: Any) -> Any:
    """The value of an option that no function of a cell interprets, by the option's kind."""
    if option.kind == "flag":
        return _config.flag(option.name, value)
    if option.kind == "text":
        return None if value is None else _text(option.name, value)
    if option.name in _SWITCH_OR_MORE and _config.switch(value) is not None:
        return _config.switch(value)
    if option.kind in ("whole", "number"):
        return _by_name.meant(option.name, _value(value), None)
    return _value(value)


def _text(name: str, value: Any) -> str:
    if value is None or isinstance(value, Mapping | list):
        shown = "null" if value is None else _validate.shown(value)
        raise ValueError(f"compare({name}: {shown}): the file gives no text here; write the value in quotation marks.")
    return str(value)


def _single(name: str, value: Any) -> Any:
    if not isinstance(value, list):
        return value
    if len(value) != 1:
        words = " ".join(map(str, value))
        reason = "it is the number of seeds" if name == "seeds" else "it is the same for all runs"
        raise ValueError(f"compare(--{name.replace('_', '-')} {words}): {reason}; give one value.")
    return value[0]


def _values(given: Any) -> Values:
    if not isinstance(given, Mapping):
        raise ValueError(f"compare({_validate.shown(given)}): this must be a table of values by name.")
    found = {name if isinstance(x, Mapping) else str(name).replace("-", "_"): _value(x) for name, x in given.items()}
    if len(found) < len(given):
        raise ValueError(
            f"compare({list(given)}): a name is given twice, with a dash and with an underscore; keep one."
        )
    return found


def _value(value: Any) -> Any:
    if isinstance(value, Mapping):
        return _values(value)
    if isinstance(value, list | tuple | range | np.ndarray):
        return [_value(x) for x in value]
    return _by_name.literal(value) if isinstance(value, str) else value
