"""Translates between the options of `jfed compare`, as its command line and its files have them, and `compare`."""

import os
from collections.abc import Mapping, Sequence, Set
from pathlib import Path
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed.data._tables import _site_files
from jfed.experiment import _by_name, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data import reading
from jfed.experiment.folder import _code, _config
from jfed.experiment.options import OPTIONS, Option, names
from jfed.experiment.plan import _design

_LISTS = names("cell", kind="list")
_ONE_LIST = (*names("scenario", "parts", kind="list"), "reuse")  # their values are no settings
_SWITCH_OR_MORE = ("quoted", "labels", "masks")  # options of readers that take True, False and other values


def arguments(options: Values) -> Values:
    """The arguments of `compare` for these options. Texts are read as words, and several values make settings."""
    defaults = {name: OPTIONS[name].default for name in ("data", "model", "rounds")}
    if "problem" in {*options, *(options.get("settings") or {})} - _taken(options):
        defaults["data"] = None
    if "protocol" in options or "online" in {*options, *(options.get("settings") or {})}:
        defaults["rounds"] = None
    options = defaults | options
    taken, found = _taken(options), {}
    given_settings = options.get("settings") or {}
    settings = _values(given_settings)
    if "data" in settings and "data" not in taken and not isinstance(settings["data"], Mapping):
        settings = {"train" if name == "data" else name: x for name, x in settings.items()}
    for label, own in given_settings.items():
        if isinstance(own, Mapping):
            settings[label] = _of_setting(own, options["data"], taken)
    of_settings = [own.get("train") for own in settings.values() if isinstance(own, Mapping)]
    if isinstance(options["data"], list) and len(options["data"]) != 1:
        settings = {"train": [_text("data", x) for x in options["data"]]} | settings
    if isinstance(settings.get("train"), list) or (of_settings and None not in of_settings):
        options["data"] = None  # each setting has its own
    sources = [_single("data", options["data"]), *of_settings, *_listed_data(settings)]
    for name, value in options.items():
        if name == "methods":
            found[name] = _methods(value)
        elif name in ("data", "test") and _site_files.are_named(value):
            found[name] = dict(value)
        elif name in _LISTS:
            found[name] = _lists(name, value)
        elif name in _ONE_LIST and name not in taken:
            found[name] = _one_list(value)
        elif name == "data" or name in names(single=True) or _is_of_reader(name, sources, taken):
            found[name] = _as_declared(name, value, sources, taken)
        elif isinstance(value, list) and len(value) != 1:
            settings[name] = _value(value)
        elif name != "settings":
            found[name] = _value(_single(name, value))
    if "train" in found:  # the part of a folder of images; `compare` has the data under that name
        found["train_part"] = found.pop("train")
    found["train"] = found.pop("data")
    lists = {name: x for name, x in settings.items() if isinstance(x, list) and x}
    first = {name: lists[name][0] for name in ("model", "rounds", "test") if name in lists}
    return first | found | {"settings": settings}


def _listed_data(settings: Values) -> list[Any]:
    return settings["train"] if isinstance(settings.get("train"), list) else []


def _of_setting(given: Mapping[str, Any], shared_data: Any, taken: Set[str]) -> Values:
    """The values of a setting with a label, whose data and reader are spelled as at the top of a file."""
    values = _values(given)
    as_given = {str(name).replace("-", "_"): x for name, x in given.items()}
    has_data = "data" in values and "data" not in taken
    sources = [as_given["data"]] if has_data else [as_given["train"]] if "train" in values else shared_data
    sources = sources if isinstance(sources, list) else [sources]
    for name in values:
        if (name != "train" or has_data) and _is_of_reader(name, sources, taken):
            values[name] = _as_declared(name, as_given[name], sources, taken)
    values |= {name: as_given[name] for name in ("train", "test") if _site_files.are_named(as_given.get(name))}
    if not has_data:
        return values
    values = {"train_part" if name == "train" else name: x for name, x in values.items() if name != "data"}
    source = as_given["data"]
    return {"train": source if _site_files.are_named(source) else _text("data", source)} | values


def _is_of_reader(name: str, sources: Sequence[Any], taken: Set[str]) -> bool:
    return name in {option.removesuffix("_part") for option in reading.reader_options(*sources)} - taken


def _as_declared(name: str, value: Any, sources: Sequence[Any], taken: Set[str]) -> Any:
    """The value of an option that makes no settings, by the kind that its row declares."""
    if reading.is_list(sources, name) and name not in taken:
        return [_text(name, x) for x in value] if isinstance(value, list) else value
    return _typed(OPTIONS["train_part" if name == "train" else name], _single(name, value))


def under(options: Mapping[str, Any], later: Mapping[str, Any]) -> Values:
    """Some options of a file, and others that replace them; a value also replaces a list of its name to run or try."""
    kept = dict(options)
    for kind in kept.keys() & {"settings", *_LISTS}:
        if isinstance(kept[kind], dict):
            kept[kind] = {name: x for name, x in kept[kind].items() if name.replace("-", "_") not in later}
    return kept | dict(later)


def save(
    folder: Path,
    given: Values,
    methods: Mapping[str, Any],
    relabelled: Set[str],
    *,
    is_job: bool,
    code: str | None = None,
) -> None:
    """Adds a call to the file that repeats a comparison, if its arguments are names and numbers.

    Args:
      folder: of the comparison; the caller holds the lock of its index.
      given: the arguments of `compare` that decide its results, except the methods.
      methods: each as it was given, by label.
      relabelled: the methods whose earlier runs have become a setting of this call.
      is_job: whether earlier calls keep their seeds, if they have more.
      code: the place in the folder of the copy of the call's code, if it has any.
    """
    is_named = isinstance(given["train"], str | os.PathLike | None) or _site_files.are_named(given["train"])
    if not is_named or not _config.can_hold([given, methods]):
        return
    given = given | {"settings": _with_labels(given.get("settings"))}
    call = {name: _spelled(name, x) for name, x in given.items() if x is not None or name == "cohort"}
    call = {
        "methods": {label: _spelled_method(one) for label, one in methods.items()},
        "data": call.pop("train", None),
    } | call
    call = {"train" if name == "train_part" else name: x for name, x in call.items() if x != {}}
    call |= {_code.KEY: code} if code else {}
    documents, earlier = [], _config.read(folder / _config.FILE) if (folder / _config.FILE).exists() else []
    labels = {label for held in earlier for label in held["methods"]}
    for held in earlier:
        is_like, is_covered = _deciding(held, labels) == _deciding(call, labels), _covers(call, held)
        call |= {name: x for name, x in held.items() if _is_of_table(name, x, labels)}
        if is_job and is_like:
            call["seeds"] = max(call["seeds"], _value(held["seeds"]))
        replaced = {*relabelled, *(methods if is_covered else ())}
        others = {label: one for label, one in held["methods"].items() if label not in replaced}
        rest = _with_needed_code(held | {"methods": others})
        has_one_code = len({one.get(_code.KEY) for one in (rest, _with_needed_code(call))} - {None}) < 2
        if is_like and has_one_code and (is_job or _value(held["seeds"]) == call["seeds"]):
            call["methods"] = held["methods"] | call["methods"] if others else call["methods"]
            call |= {_code.KEY: rest[_code.KEY]} if others and _code.KEY in rest else {}
        elif others:
            documents.append(rest)
    _config.write(folder, [*documents, _with_needed_code(call)])


def _with_needed_code(options: Values) -> Values:
    """Options without the copy of code, unless they name a file."""
    return options if _code.names_in(options) else {name: x for name, x in options.items() if name != _code.KEY}


def _is_of_table(name: str, value: Any, labels: Set[str]) -> bool:
    """Whether a saved option only shapes the table, and is no method's argument of that name."""
    return (name == "against" and isinstance(value, str) and value in labels) or are_columns(name, value)


def are_columns(name: str, value: Any) -> bool:
    """Whether an option names the columns of the table; a number of columns is a value, as of FetchSGD's sketch."""
    words = value if isinstance(value, list) else [value]
    return name == "columns" and all(isinstance(_value(word), str) for word in words)


def save_table(folder: Path, options: Values) -> None:
    """Adds the options of its table to the file that repeats a comparison; the caller holds the lock of its index."""
    if (folder / _config.FILE).exists():
        _config.write(folder, [held | options for held in _config.read(folder / _config.FILE)])


def _with_labels(settings: Any) -> Any:
    """Lists of settings; with their labels if a file would write their numbers otherwise, as those of float32."""
    lists = [x for x in (settings or {}).values() if not isinstance(x, Mapping)]
    is_same = all(str(x) == str(_by_name.meant("", x)) for tried in lists for x in tried if isinstance(x, np.number))
    return settings if is_same else _design.labelled_settings(settings)


def _deciding(options: Values, labels: Set[str]) -> Values:
    """The options that decide the runs of a call's methods, apart from their seeds and their code."""
    left_out = "methods", "seeds", _code.KEY
    return {
        name: _value(x) for name, x in options.items() if name not in left_out and not _is_of_table(name, x, labels)
    }


def _covers(call: Values, held: Values) -> bool:
    """Whether a call has all settings of an earlier one."""
    now, before = (_values(one.get("settings", {})) for one in (call, held))
    if any(isinstance(x, Mapping) for x in (*before.values(), *now.values())):
        return bool(before) and _design.labelled_settings(before).keys() <= _design.labelled_settings(now).keys()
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
                f"compare(--{kind} {word}): no values to try are given here. Write a name and its values without "
                "spaces, as in mu=0.01,0.1."
            )
        earlier = found.setdefault(name.replace("-", "_"), [])
        earlier += [x for x in map(_by_name.literal, filter(None, _by_name.at_commas(tried))) if x not in earlier]
    return found


def _taken(options: Values) -> set[str]:
    """The options that would be lists, the reader's or a problem, but that a method has as arguments of its own."""
    settings, methods = options.get("settings"), options.get("methods", ())
    settings = settings if isinstance(settings, Mapping) else {}
    in_settings = {*settings}.union(*(own for own in settings.values() if isinstance(own, Mapping)))
    doubtful = options.keys() & {*_ONE_LIST, *names(yields=True), "problem"} | in_settings & {"data", *names("reader")}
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
        kind = "null" if value is None else "a list" if isinstance(value, list) else "a mapping"
        raise ValueError(
            f"compare({name}: {shown}): this option needs a string, but its value in the config file is read as "
            f"{kind}. Write the value in quotation marks."
        )
    return str(value)


def _single(name: str, value: Any) -> Any:
    if not isinstance(value, list):
        return value
    if len(value) != 1:
        words = " ".join(map(str, value))
        reason = (
            "this option is the number of seeds, not a list of seeds"
            if name == "seeds"
            else "this option is the same for all runs, so it cannot be a list"
        )
        reason = reason if value else "this option has no value"
        raise ValueError(f"compare(--{name.replace('_', '-')} {words}): {reason}. Give one value.")
    return value[0]


def _values(given: Any) -> Values:
    if not isinstance(given, Mapping):
        raise ValueError(
            f"compare({_validate.shown(given)}): this entry must be a mapping from option names to values. Write it as "
            f"in {{epochs: 5}} in YAML, or {{epochs = 5}} in TOML."
        )
    found = {name if isinstance(x, Mapping) else str(name).replace("-", "_"): _value(x) for name, x in given.items()}
    if len(found) < len(given):
        raise ValueError(
            f"compare({list(given)}): one of these names is given twice, once spelled with a dash and once with an "
            "underscore. Remove one of the two entries."
        )
    return found


def _value(value: Any) -> Any:
    if isinstance(value, Mapping):
        return _values(value)
    if isinstance(value, list | tuple | range | np.ndarray):
        return [_value(x) for x in value]
    return _by_name.literal(value) if isinstance(value, str) else value
