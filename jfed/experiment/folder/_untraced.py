"""Describes code that no traced program shows: a round in Python, `summarise`, callbacks and metrics of the host.

The description is taken from the functions that the method's factory has made, so it has what that factory has computed
or read from a file. Their code and jfed's objects decide results, and enter the checksum of the program. A variable may
also be a time stamp or the path of a log, so the user may accept its change even under differential privacy.

A list, set or deque counts as a log, and is not compared, if this process has seen it empty in a `compare`.
"""

import argparse
import collections
import dataclasses
import functools
import hashlib
import inspect
import numbers
import os
import pathlib
import sys
import types
from collections.abc import Iterable
from typing import Any

import numpy as np

from jfed._base import _marks, _origins
from jfed._host import _torch
from jfed._user_code import _variables
from jfed.core import ClientWork
from jfed.experiment import _described, _source_text
from jfed.experiment.folder import _logs, _model, _user_code
from jfed.models.interface import Model

ON_HOST = " (on the host)"
"""Ends the names of `variables`, so that these meet no entry that an earlier version has described otherwise."""

_DEPTH = 3  # values may hold each other, and then have paths of any length
_READING = {"open", "read_text", "read_bytes", "read_csv", "read_table", "load", "loadtxt", "genfromtxt"}
_WRITING = {"write", "write_text", "write_bytes", "writelines", "writer", "print", "dump", "save", "savez", "to_csv"}
_READ_ALL_FIELDS = {"vars", "asdict", "astuple", "__dict__"}
_WITH_HYPERPARAMETERS = ("sklearn.base", "sklearn.gaussian_process.kernels")  # the modules of estimators and kernels


def checksum(arguments: tuple) -> str:
    """Of the user's code and of jfed's objects in the arguments of `in_python`; it holds within one installation."""
    reached = list(_variables.reached(arguments, skip=_logs.is_log))
    code = sorted({_text_of(code) for code in _codes(reached)})
    before = _described.WITH_VARIABLES.set(False)  # `variables` has these
    try:
        objects = _with_paths(reached)
        # Each with its path, and not in the order of the search, which a set changes from process to process.
        placed = sorted({repr([place, _described.described(x)]) for place, x in objects})
        parts = [_described.described(x) for x in arguments if not callable(x)]
    finally:
        _described.WITH_VARIABLES.reset(before)
    return _described.checksum([code, parts, placed])


def variables(functions: Iterable[Any]) -> dict[str, Any]:
    """What some functions read, by name, without the entries of logs."""
    reached = [(value, [*read, *_bound_to(value)]) for value, read in _variables.reached(functions, skip=_logs.is_log)]
    codes = _codes(reached)
    with_fields = any(_READ_ALL_FIELDS.intersection(_variables.words_in(code)) for code in codes)
    code = _user_code.of_variables(reached, contents=functools.partial(_contents, with_fields=with_fields))
    entries = dict(code.source)
    if bytecode := sorted(_text_of(one) for one in codes if not _source_text.of(one)):
        entries[f"the code without a source file, under {sys.implementation.cache_tag}"] = _described.checksum(bytecode)
    if settings := _model.settings_in(value for value, _ in reached):
        entries["the settings of PyTorch's modules"] = _described.checksum(settings)
    return {name + ON_HOST: x for name, x in entries.items()}


def files(functions: Iterable[Any]) -> dict[str, str]:
    """Checksums of the files whose paths those of some functions have that read files and write none."""
    checksums = {}
    for function, read in _variables.reached(functions, skip=_logs.is_log):
        words = {*_variables.words_in(function.__code__)} if _user_code.is_users_function(function) else set()
        if not words & _READING or words & _WRITING:
            continue
        for path in (*function.__code__.co_consts, *(x for _, x in read)):
            if isinstance(path, str | pathlib.Path) and os.path.isfile(path):
                with open(path, "rb") as file:
                    checksums[f"the file {os.path.basename(path)}"] = hashlib.file_digest(file, "sha256").hexdigest()
    return checksums


def _codes(reached: list[tuple[Any, _variables.Read]]) -> list[types.CodeType]:
    """The code of the user's functions, without the methods that Python generates and renames for a record."""
    functions = [value for value, _ in reached if _user_code.is_users_function(value)]
    return [x.__code__ for x in functions if x.__qualname__ == x.__code__.co_qualname or _source_text.of(x.__code__)]


def _with_paths(reached: list[tuple[Any, _variables.Read]]) -> list[tuple[tuple, Any]]:
    """The objects of jfed, each with every path of at most `_DEPTH` names, keys and indices that ends at it."""
    holders = collections.defaultdict[int, list](list)
    for holder, read in reached:
        for place, value in (*read, *_entries(holder)):
            holders[id(value)].append((place, holder))

    def paths_to(value: Any, depth: int) -> Iterable[tuple]:
        yield ()
        for place, holder in holders[id(value)] if depth else ():
            yield from ((*path, place) for path in paths_to(holder, depth - 1))

    return [(path, x) for x, _ in reached if _is_of_jfed(x) for path in paths_to(x, _DEPTH)]


def _entries(value: Any) -> Iterable[tuple[Any, Any]]:
    """The entries of a list or a dict, with their indices or keys."""
    if isinstance(value, dict):
        return [(_described.described(key), x) for key, x in value.items()]
    return enumerate(value) if type(value) in (list, tuple) else ()


def _is_of_jfed(value: Any) -> bool:
    return isinstance(value, ClientWork | Model) or _origins.of(value) is not None


def _text_of(code: types.CodeType) -> str:
    """The source of a function, or else its bytecode, as for one that was typed at a prompt."""
    return _source_text.of(code) or repr([code.co_code, code.co_names, *map(_constant, code.co_consts)])


def _constant(value: Any) -> Any:
    if isinstance(value, types.CodeType):
        return _text_of(value)
    return sorted(map(repr, value)) if isinstance(value, frozenset) else value


def _bound_to(value: Any) -> _variables.Read:
    if isinstance(value, functools.partial) and _user_code.is_users_function(_marks.behind_declaration(value.func)):
        return [(f"the arguments of {value.func.__name__}", (value.args, value.keywords))]
    return []


def _contents(value: Any, *, with_fields: bool) -> Any:
    """What is compared of an object of which `described` has only the type; no method of the user's is called."""
    value = _marks.behind_declaration(value)
    if _is_of_jfed(value):  # which the checksum has; `remat` and `client_map` change them, and no result
        return "jfed"
    if _logs.is_log(value):
        return _logs.LOG
    if type(value) is functools.partial:  # which may hold a log, as a closure may
        return [value.func, value.args, value.keywords]
    if _user_code.is_users_function(value) and "<locals>" in value.__qualname__:
        return [_text_of(value.__code__), value.__defaults__, value.__kwdefaults__, _variables.closure_of(value)]
    if isinstance(value, bytes | slice | np.dtype | pathlib.PurePath):
        return str(value)
    if isinstance(value, numbers.Number) and not isinstance(value, int | float | np.generic):
        return str(value)
    if isinstance(value, collections.deque):
        return list(value)
    if _torch.is_a(value, "Tensor") and not _variables.is_users(type(value)):
        return _torch.array(value)
    pandas = sys.modules.get("pandas")
    if pandas is not None and isinstance(value, pandas.DataFrame | pandas.Series | pandas.Index):
        table = pandas.DataFrame(value)  # without the methods of a subclass
        hashes = pandas.util.hash_pandas_object(table.astype(str))  # it cannot hash cells that are lists
        return [list(map(str, table.columns)), hashes.to_numpy().tobytes().hex()]
    bases: tuple[Any, ...] = type(value).__mro__
    if any(base.__module__ in _WITH_HYPERPARAMETERS for base in bases):
        hyperparameters = {name for base in bases for name in inspect.signature(base.__init__).parameters}
        return [type(value).__name__, {name: x for name, x in vars(value).items() if name in hyperparameters}]
    is_record = dataclasses.is_dataclass(type(value)) or isinstance(value, types.SimpleNamespace | argparse.Namespace)
    return _variables.members(value) if with_fields and is_record else value
