"""Searches the user's code that some values reach, and the Python variables that it reads.

The user's code is that outside Python's library, jfed and installed packages. The search goes through containers,
closures and classes, and through the variables that a function reads, such as `config.threshold`. Of an object that is
passed on as a whole, those attributes count that any of the functions names. Objects of other libraries stay closed.
"""

import argparse
import contextlib
import dataclasses
import dis
import functools
import importlib.util
import inspect
import os
import sys
import sysconfig
import types
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed._base import _marks, _origins
from jfed._base._records import Record

LIBRARIES = ("jfed", "jax", "optax", "flax")
_OF_PYTHON = Path(sysconfig.get_path("stdlib"))
_OF_JFED = Path(__file__).parents[1]
_OF_PACKAGES = {"site-packages", "dist-packages"}
_CONSTANTS = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")
_SIZES = {"__len__", "dtype", "ndim", "shape"}
_LEAVES = str | bytes | int | float | jax.Array | np.ndarray | np.generic | None

Read = list[tuple[str, Any]]
"""The variables that a function reads, or the attributes that are read of an object, with their names."""


def reached(values: Iterable[Any], *, skip: Callable[[Any], bool] = lambda value: False) -> Iterator[tuple[Any, Read]]:
    """Yields each value that some values reach once, with what it reads by name; it enters none that is to `skip`."""
    values = list(values)
    found = list(_search(values, set(), skip))
    functions = [value for value, _ in found if inspect.isfunction(value) and is_users(value)]
    words = {word for function in functions for word in words_in(function.__code__)}
    return _search(values, words, skip) if words else iter(found)


def is_public(value: Any) -> bool:
    """Whether a value is a public function of jfed, such as a method."""
    if not inspect.isfunction(value) or package_of(value) != "jfed":
        return False
    return value.__qualname__.isidentifier() and not value.__name__.startswith("_")


def package_of(value: Any) -> str:
    """Where a function was written, whatever `functools.wraps` has copied; for other values, their class."""
    value = _marks.behind_declaration(value)
    module = value.__globals__.get("__name__", "") if inspect.isfunction(value) else type(value).__module__
    return module.partition(".")[0]


def closure_of(function: types.FunctionType) -> dict[str, Any]:
    """The variables that a function has taken from the functions around it."""
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # not yet assigned
            variables[name] = cell.cell_contents
    return variables


def _search(values: list[Any], attributes: Set[str], skip: Callable[[Any], bool]) -> Iterator[tuple[Any, Read]]:
    """Of the user's objects, it reads the named `attributes`."""
    seen: dict[int, Any] = {}  # they stay alive, so that their ids stay theirs
    waiting = list(values)
    while waiting:
        value = _marks.behind_declaration(waiting.pop())
        if issubclass(type(value), _LEAVES) or id(value) in seen or skip(value):
            continue
        seen[id(value)] = value
        with contextlib.suppress(Exception):  # an object may run code of its own when it is looked at; it stays closed
            read: Read = []
            if origin := _origins.of(value):
                waiting += [origin.args, origin.kwargs]
            elif not is_public(value):
                read = list(read_by(value) if inspect.isfunction(value) else _attributes(value, attributes))
                waiting += [*_parts(value), *(x for _, x in read)]
            yield value, read


def _parts(value: Any) -> Iterable[Any]:
    """The values that a container, a function, a class or an object holds."""
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, list | tuple | set | frozenset | Record):
        return value
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if inspect.ismethod(value):
        return value.__func__, value.__self__
    if isinstance(value, type):
        return methods_of(value)
    attributes = members(value)
    if inspect.isfunction(value):
        return *closure_of(value).values(), attributes.get("__wrapped__")
    return [type(value), *attributes.values()] if callable(value) or dataclasses.is_dataclass(value) else [type(value)]


def members(value: Any) -> Mapping[Any, Any]:
    """The entries of a mapping, or the attributes that an object holds itself."""
    if isinstance(value, Mapping):
        return {} if value is os.environ else value
    if isinstance(value, Record):
        return value._asdict()
    if isinstance(value, tuple):
        return dict(zip(getattr(type(value), "_fields", ()), value, strict=False))
    slots = [name for base in type(value).__mro__ if is_users(base) for name in vars(base).get("__slots__", ())]
    return {name: getattr(value, name) for name in slots if hasattr(value, name)} | dict(getattr(value, "__dict__", {}))


def defined_in(kind: type) -> dict[str, Any]:
    """The attributes of a class itself, without the function that computes its annotations from Python 3.14."""
    return {name: x for name, x in vars(kind).items() if name != "__annotate_func__"}


def methods_of(kind: type) -> list[Any]:
    """The functions of a class and of its bases, as far as these are the user's, without their decorators."""
    found = [x for base in kind.__mro__ if is_users(base) for x in defined_in(base).values()]
    found = [x.fget if isinstance(x, property) else x for x in found]
    found = [x.func if isinstance(x, functools.cached_property) else x for x in found]
    return [function for function in map(inspect.unwrap, found) if inspect.isfunction(function)]


def read_by(function: types.FunctionType, *, sizes: bool = True) -> Iterator[tuple[str, Any]]:
    """The variables that a user's function reads; only an entry or an attribute, where it reads no more.

    Without `sizes`, those are left out of which it takes only the length, the shape or the dtype.
    """
    if not is_users(function):
        return
    scopes = {"global": function.__globals__, "closure": closure_of(function), "import": sys.modules}
    for scope, name, *steps in _paths(function.__code__, function.__globals__.get("__package__")):
        if name not in scopes[scope] or (not sizes and _SIZES.intersection(steps)):
            continue
        value = scopes[scope][name]
        for step in steps:
            if _is_library(value):
                break
            parts = {} if callable(value) else members(value)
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
    if not is_users(owner) and owner not in (types.SimpleNamespace, argparse.Namespace):
        return
    holders = [base for base in reversed(value.__mro__) if is_users(base)] if isinstance(value, type) else [value]
    attributes = {name: x for holder in holders for name, x in members(holder).items()}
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
            if rest[0].argval == "get" and rest[1].opname in _CONSTANTS:
                path, rest = [*path, rest[1].argval], []
            elif rest[0].opname == "LOAD_ATTR":
                path, rest = [*path, rest[0].argval], rest[1:]
            elif rest[0].opname in _CONSTANTS and _is_subscript(rest[0].argval, rest[1]):
                path, rest = [*path, rest[0].argval], rest[2:]
            else:
                break
        is_measured = steps[place - 1].argval == "len" and rest and (rest[0].opname, rest[0].arg) == ("CALL", 1)
        yield [*path, "__len__"] if is_measured else path
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _paths(constant, package)


def _is_subscript(key: Any, step: dis.Instruction) -> bool:
    """Whether a step takes the entry of a constant key. Slices, which are constants from Python 3.14, are not keys."""
    is_subscript = step.opname == "BINARY_SUBSCR" or (step.opname, step.argrepr) == ("BINARY_OP", "[]")
    return is_subscript and not any(isinstance(x, slice) for x in (key if isinstance(key, tuple) else [key]))


def words_in(code: types.CodeType, *, in_tuples: bool = False) -> Iterator[str]:
    """The names and the literal texts in some code, also in the functions that it defines.

    Only with those `in_tuples` are they the same in all versions of Python: 3.13 joins the keys of a dict in a tuple.
    """
    yield from code.co_names
    constants = list(code.co_consts)
    for constant in constants:
        if isinstance(constant, types.CodeType):
            yield from words_in(constant, in_tuples=in_tuples)
        elif in_tuples and isinstance(constant, tuple | frozenset):
            constants.extend(constant)
        elif isinstance(constant, str) and constant.isidentifier():
            yield constant


def _is_library(value: Any) -> bool:
    """Whether a value is a module of neither the user nor jfed."""
    return isinstance(value, types.ModuleType) and not is_users(value) and value.__name__.split(".")[0] != "jfed"


def is_users(value: Any) -> bool:
    """Whether a function, a class or a module is the user's."""
    if inspect.isfunction(value):
        module, file = value.__globals__.get("__name__", ""), value.__code__.co_filename
    else:
        module = value.__name__ if isinstance(value, types.ModuleType) else str(value.__module__)
        file = getattr(sys.modules.get(module), "__dict__", {}).get("__file__") or ""
    return _is_users_module(module, file)


@functools.cache
def _is_users_module(module: str, file: str) -> bool:
    package, path = module.partition(".")[0], Path(file)
    if package in LIBRARIES or (package in sys.stdlib_module_names and not path.is_absolute()):
        return False
    return not _OF_PACKAGES.intersection(path.parts) and not path.is_relative_to(_OF_PYTHON)


@functools.cache
def is_users_file(file: str) -> bool:
    """Whether the code of a file, as a frame names it, is the user's."""
    path = Path(file)
    is_library = _OF_PACKAGES.intersection(path.parts) or any(map(path.is_relative_to, (_OF_PYTHON, _OF_JFED)))
    return not is_library and not file.startswith("<frozen")
