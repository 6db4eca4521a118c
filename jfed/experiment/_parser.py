"""Reads command lines into dataclasses, by tyro, for the kit's commands and for experiment scripts."""

import dataclasses
import sys
from collections.abc import Mapping, Sequence
from typing import Any, get_args, get_type_hints

from jfed.experiment import _by_name
from jfed.experiment._flags import Flag, flags, words
from jfed.experiment.folder import _config


def parsed[Options](options: type[Options], arguments: Sequence[str], program: str | None, **more: Any) -> Options:
    """Reads a command line into a dataclass; a mistake or `--help` ends the process. `more` goes to `tyro.cli`."""
    import tyro

    plain: dict[str, Any] = {"config": (tyro.conf.FlagCreatePairsOff,)} if program else {}
    return tyro.cli(options, args=list(arguments), prog=program, **plain | more)


def names_in(arguments: Sequence[str]) -> set[str]:
    """The options that a command line gives, whatever their values; `--no-name` gives `name`."""
    names = {flag.name for flag in flags(arguments)}
    return names | {name.removeprefix("no_") for name in names}


def aliases_and_help(options: Any, participants: str | None) -> tuple[dict[str, str], str | None]:
    """The option of a script that each alias stands for, and the script's docstring with a line about the alias."""
    docstring = sys.modules[options.__module__].__doc__
    if participants is None:
        return {}, docstring
    if participants not in options.__dataclass_fields__ or "num_clients" in options.__dataclass_fields__:
        if "num_clients" in options.__dataclass_fields__:
            fault = "already have a field num_clients. Leave `participants` out"
        else:
            fault = "have no field of this name. Give the name of an existing field"
        raise ValueError(
            f"cli(participants={participants!r}): --num-clients is to be an alias of this option, but the script's "
            f"options {fault}."
        )
    line = f"--num-clients is another name for --{participants.replace('_', '-')}."
    return {"num_clients": participants}, f"{docstring or ''}\n{line}"


def unaliased(arguments: Sequence[str], aliases: Mapping[str, str]) -> list[str]:
    """The command line with the name of its option in place of each alias; names have underscores."""
    found = []
    for flag in flags(arguments):
        is_alias = flag.name in aliases
        found += [f"--{aliases[flag.name].replace('_', '-')}", *flag.values] if is_alias else flag.words
    return found


def with_config(options: type, arguments: Sequence[str], aliases: Mapping[str, str]) -> list[str]:
    """The command line of an experiment, with the other options of the file that `--config` names."""
    given = flags(arguments)
    files = [flag for flag in given if flag.name == "config" and "config" not in get_type_hints(options)]
    if not files:
        return list(arguments)
    try:
        if len(files) > 1 or len(files[0].values) != 1:
            raise ValueError(
                "--config: this option needs exactly one file. Give it once, with the path of one TOML or YAML file."
            )
        values, *more = _config.read(files[0].values[0])
        if more:
            raise ValueError(
                "--config: the file has several documents separated by ---, but an experiment script reads only one. "
                "Keep one YAML document in the file."
            )
        from_file = _of_file(options, {aliases.get(name.replace("-", "_"), name): x for name, x in values.items()})
    except ValueError as error:
        sys.exit(f"error: {error}")
    given = [flag for flag in given if flag not in files]
    named = {flag.name.removeprefix("no_") for flag in given}
    kept = [flag for flag in from_file if flag.name.removeprefix("no_") not in named]
    return words([*given, *kept])


def _of_file(options: Any, values: Mapping[str, Any], prefix: str = "") -> list[Flag]:
    """The command line that gives the fields of a dataclass these values, which a file holds."""
    types, found = get_type_hints(options), []
    for given, value in values.items():
        name = given.replace("-", "_")
        if name not in types:
            raise ValueError(
                f"--config: there is no option {prefix}{name} in this script; {_by_name.hint(name, types)}"
            )
        flag = f"{prefix}{name}".replace("_", "-")
        if isinstance(value, Mapping) and dataclasses.is_dataclass(types[name]):
            found += _of_file(types[name], value, f"{prefix}{name}.")
        elif types[name] is bool:
            is_on = _config.flag(name, value)
            found += flags([f"--{flag}" if is_on else f"--{prefix}no-{name}".replace("_", "-")])
        elif value is None and types[name] is str:
            raise ValueError(
                f"--config: {prefix}{name} has no value in the file. Give it a string, or remove that entry."
            )
        else:
            found += flags([f"--{flag}", *_as_words(value, _plain_types(types[name]))])
    return found


def _plain_types(annotation: Any) -> set[Any]:
    """The types inside unions, tuples and literals."""
    if get_args(annotation):
        return set().union(*map(_plain_types, get_args(annotation)))
    return {annotation if isinstance(annotation, type) else type(annotation)}


def _as_words(value: Any, types: set[Any]) -> list[str]:
    if isinstance(value, Mapping):
        return _as_words(list(value.items()), types)
    if isinstance(value, list | tuple):
        return [word for x in value for word in _as_words(x, types)]
    is_switch = str(value).isalpha() and _config.switch(value) is not None
    if is_switch and bool in types and (str not in types or value in ("true", "false")):
        return [str(_config.switch(value))]
    return [str(value)]
