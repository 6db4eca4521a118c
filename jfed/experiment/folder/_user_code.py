"""Finds the user's code that some values reach, with the constants that it reads and the names of jfed that it uses.

The user's code is that outside Python's library, jfed and installed packages. The search goes through containers,
closures and classes, and through the variables that a function reads, such as `config.threshold`. Of an object that is
passed on as a whole, those attributes count that any of the functions names. Objects of other libraries stay closed.
"""

import argparse
import contextlib
import dataclasses
import dis
import enum
import functools
import importlib.util
import inspect
import os
import sys
import sysconfig
import types
from collections.abc import Iterable, Iterator, Mapping, Set
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import _origins
from jfed.experiment import _described, _source_text

_OF_PYTHON = Path(sysconfig.get_path("stdlib"))
_OF_PACKAGES = {"site-packages", "dist-packages"}
_LEAVES = str | bytes | int | float | jax.Array | np.ndarray | np.generic | None

_Read = list[tuple[str, Any]]


class Reached(NamedTuple):
    """What some values reach."""

    source: dict[str, Any]  # by name: the numbers that are read, and a checksum of other constants and of functions
    public: set[str]  # the functions of jfed, by their public names


def reached(values: Iterable[Any], *, with_lists: bool = True) -> Reached:
    """Searches some values. Without `with_lists` it leaves out lists and sets, in which functions collect results."""
    values = list(values)
    functions = [value for value, _ in _search(values, set()) if inspect.isfunction(value) and _is_users(value)]
    attributes = {word for function in functions for word in _words_in(function.__code__)}
    entries: dict[str, list[Any]] = {}
    public: set[str] = set()
    for value, read in _search(values, attributes):
        if origin := _origins.of(value):
            public |= origin.factories
        elif _described.is_public(value):
            public.add(_origins.public_name(value))
        for name, entry in _entries(value, read, with_lists):
            entries.setdefault(name, []).append(entry)
    return Reached({name: _merged(entries[name]) for name in sorted(entries)}, public)


def _search(values: list[Any], attributes: Set[str]) -> Iterator[tuple[Any, _Read]]:
    """Yields each value that is reached once, with what it reads by name."""
    seen: dict[int, Any] = {}  # they stay alive, so that their ids stay theirs
    waiting = list(values)
    while waiting:
        value = waiting.pop()
        if issubclass(type(value), _LEAVES) or id(value) in seen:
            continue
        seen[id(value)] = value
        with contextlib.suppress(Exception):  # an object may run code of its own when it is looked at; it stays closed
            read: _Read = []
            if origin := _origins.of(value):
                waiting += [origin.args, origin.kwargs]
            elif not _described.is_public(value):
                read = list(_variables(value) if inspect.isfunction(value) else _attributes(value, attributes))
                waiting += [*_parts(value), *(x for _, x in read)]
            yield value, read


def _merged(entries: list[Any]) -> Any:
    """Several functions may have one name, as lambdas do, and read variables of one name."""
    distinct = {repr(entry): entry for entry in entries}
    return entries[0] if len(distinct) == 1 else [distinct[text] for text in sorted(distinct)]


def _entries(value: Any, read: _Read, with_lists: bool) -> Iterator[tuple[str, Any]]:
    if inspect.isfunction(value) and _is_users(value) and (text := _source_text.of(value.__code__)):
        yield f"the source of {value.__qualname__.rpartition('<locals>.')[2]}", _described.checksum(text)
    for name, x in read:
        if with_lists or not isinstance(x, list | set):
            with contextlib.suppress(Exception):  # such as an array that was donated, or lies in other processes
                constant = _described.described(_comparable(x))
                yield name, constant if isinstance(constant, int | float | None) else _described.checksum(constant)


def _comparable(value: Any, within: frozenset[int] = frozenset()) -> Any:
    """A constant in the form that `described` shows whole; a library's function is its name, whatever its version."""
    if id(value) in within:
        return "itself"
    if value is os.environ:
        return "the environment"
    if isinstance(value, Mapping):
        return {repr(key): _comparable(x, within | {id(value)}) for key, x in value.items()}
    if type(value) in (list, tuple):
        return [_comparable(x, within | {id(value)}) for x in value]
    if isinstance(value, set):
        return frozenset(value)
    if isinstance(value, enum.Enum):
        return [value.name, _comparable(value.value)]
    has_name = callable(value) and "<locals>" not in getattr(value, "__qualname__", "<locals>")
    return value.__name__ if has_name or isinstance(value, types.ModuleType) else value


def _parts(value: Any) -> Iterable[Any]:
    """The values that a container, a function, a class or an object holds."""
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, list | tuple | set | frozenset):
        return value
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if inspect.ismethod(value):
        return value.__func__, value.__self__
    if isinstance(value, type):
        return _methods(value)
    attributes = _members(value)
    if inspect.isfunction(value):
        return *_described.closure_of(value).values(), attributes.get("__wrapped__")
    return [type(value), *attributes.values()] if callable(value) or dataclasses.is_dataclass(value) else [type(value)]


def _members(value: Any) -> Mapping[Any, Any]:
    """The entries of a mapping, or the attributes that an object holds itself."""
    if isinstance(value, Mapping):
        return {} if value is os.environ else value
    if isinstance(value, tuple):
        return dict(zip(getattr(type(value), "_fields", ()), value, strict=False))
    slots = [name for base in type(value).__mro__ if _is_users(base) for name in vars(base).get("__slots__", ())]
    return {name: getattr(value, name) for name in slots if hasattr(value, name)} | dict(getattr(value, "__dict__", {}))


def _methods(kind: type) -> list[Any]:
    """The functions of a class and of its bases, as far as these are the user's, without their decorators."""
    members = [x for base in kind.__mro__ if _is_users(base) for x in vars(base).values()]
    members = [x.fget if isinstance(x, property) else x for x in members]
    members = [x.func if isinstance(x, functools.cached_property) else x for x in members]
    return [function for function in map(inspect.unwrap, members) if inspect.isfunction(function)]


def _variables(function: types.FunctionType) -> Iterator[tuple[str, Any]]:
    """The variables that a user's function reads; only an entry or an attribute, where it reads no more."""
    if not _is_users(function):
        return
    scopes = {"global": function.__globals__, "closure": _described.closure_of(function), "import": sys.modules}
    for scope, name, *steps in _paths(function.__code__, function.__globals__.get("__package__")):
        if name not in scopes[scope]:
            continue
        value = scopes[scope][name]
        for step in steps:
            if _is_library(value):
                break
            parts = {} if callable(value) else _members(value)
            if step not in parts or _origins.of(value):
                break
            name, value = f"{name}.{step}", parts[step]
        if not _is_library(value):
            yield name, value
    if function.__defaults__ or function.__kwdefaults__:
        yield f"the defaults of {function.__name__}", (function.__defaults__, function.__kwdefaults__)


def _attributes(value: Any, named: Set[str]) -> Iterator[tuple[str, Any]]:
    """The named attributes of a namespace, or of a module, a class or an object of the user's."""
    owner = value if isinstance(value, type | types.ModuleType) else type(value)
    if not _is_users(owner) and owner not in (types.SimpleNamespace, argparse.Namespace):
        return
    holders = [base for base in reversed(value.__mro__) if _is_users(base)] if isinstance(value, type) else [value]
    attributes = {name: x for holder in holders for name, x in _members(holder).items()}
    attributes |= getattr(value, "_field_defaults", {}) if isinstance(value, type) else {}  # of a NamedTuple
    for name in sorted(named & attributes.keys()):
        if not name.startswith("__") and not (isinstance(value, type) and callable(attributes[name])):
            yield f"{owner.__name__}.{name}", attributes[name]


def _paths(code: types.CodeType, package: str | None) -> Iterator[list[Any]]:
    """The scope and the name of each variable that some code loads, with the attributes and keys that follow it."""
    scopes = {"LOAD_GLOBAL": "global", "LOAD_NAME": "global", "LOAD_DEREF": "closure", "IMPORT_NAME": "import"}
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for place, first in enumerate(steps):
        if first.opname not in scopes:
            continue
        path, rest = [scopes[first.opname], first.argval], steps[place + 1 : place + 20]
        if first.opname == "IMPORT_NAME" and package:  # its level is loaded two steps earlier
            path[1] = importlib.util.resolve_name("." * steps[place - 2].argval + first.argval, package)
        while len(rest) > 1:
            if (rest[0].argval, rest[1].opname) == ("get", "LOAD_CONST"):
                path, rest = [*path, rest[1].argval], []
            elif rest[0].opname in ("LOAD_ATTR", "LOAD_METHOD"):
                path, rest = [*path, rest[0].argval], rest[1:]
            elif (rest[0].opname, rest[1].opname) == ("LOAD_CONST", "BINARY_SUBSCR"):
                path, rest = [*path, rest[0].argval], rest[2:]
            else:
                break
        yield path
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _paths(constant, package)


def _words_in(code: types.CodeType) -> Iterator[str]:
    """The names and the literal texts in some code, also in the functions that it defines."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _words_in(constant)
        elif isinstance(constant, str) and constant.isidentifier():
            yield constant


def _is_library(value: Any) -> bool:
    """Whether a value is a module of neither the user nor jfed."""
    return isinstance(value, types.ModuleType) and not _is_users(value) and value.__name__.split(".")[0] != "jfed"


def _is_users(value: Any) -> bool:
    """Whether a function, a class or a module is the user's."""
    if inspect.isfunction(value):
        module, file = value.__globals__.get("__name__", ""), value.__code__.co_filename
    else:
        module = value.__name__ if isinstance(value, types.ModuleType) else str(value.__module__)
        file = getattr(sys.modules.get(module), "__dict__", {}).get("__file__") or ""
    package, path = module.partition(".")[0], Path(file)
    if package in _described.LIBRARIES or (package in sys.stdlib_module_names and not path.is_absolute()):
        return False
    return not _OF_PACKAGES.intersection(path.parts) and not path.is_relative_to(_OF_PYTHON)
