"""Describes the user's code that some values reach, with its constants and the names of jfed that it uses."""

import contextlib
import enum
import inspect
import os
import types
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Union, get_origin

from jfed._base import _origins
from jfed._user_code import _variables
from jfed.experiment import _described, _source_text

SOURCE_OF = "the source of "
"""Begins the entry of a function."""


class Reached(NamedTuple):
    """What some values reach."""

    source: dict[str, Any]  # by name: the numbers that are read, and a checksum of other constants and of functions
    public: set[str]  # the functions of jfed, by their public names


def reached(values: Iterable[Any], *, with_lists: bool = True, contents: Callable = lambda x: x) -> Reached:
    """Searches some values.

    Args:
      values: functions, and anything that holds some.
      with_lists: whether to describe lists and sets, in which functions collect results.
      contents: replaces each object by what is to be compared of it.

    Returns:
      What they reach.
    """
    return of_variables(list(_variables.reached(values)), with_lists=with_lists, contents=contents)


def of_variables(
    variables: list[tuple[Any, _variables.Read]], *, with_lists: bool = True, contents: Callable = lambda x: x
) -> Reached:
    """Describes the result of `_variables.reached`; `contents` replaces each object by what is to be compared of it."""
    entries: dict[str, list[Any]] = {}
    public: set[str] = set()
    constructors = _constructors_of_options(value for value, _ in variables)
    for value, read in variables:
        if any(value is constructor for constructor in constructors):
            continue
        if origin := _origins.of(value):
            public |= origin.factories
        elif _variables.is_public(value):
            public.add(_origins.public_name(value))
        for name, entry in _entries(value, read, with_lists, contents):
            entries.setdefault(name, []).append(entry)
    return Reached({name: _merged(entries[name]) for name in sorted(entries)}, public)


def is_users_function(value: Any) -> bool:
    """Whether a value is a function whose source counts."""
    return inspect.isfunction(value) and _variables.is_users(value)


def entry_of(function: types.FunctionType) -> str:
    """The name under which `Reached.source` has the checksum of a function's source."""
    return f"{SOURCE_OF}{function.__qualname__.rpartition('<locals>.')[2]}"


def _constructors_of_options(values: Iterable[Any]) -> list[Any]:
    """Those of a script's options. Their defaults change with each new option, and the options that are read count."""
    classes = [value for value in values if issubclass(type(value), type) and hasattr(value, "_change_no_run")]
    return [vars(base).get("__init__") for options in classes for base in options.__mro__]


def _merged(entries: list[Any]) -> Any:
    """Several functions may have one name, as lambdas do, and read variables of one name."""
    distinct = {repr(entry): entry for entry in entries}
    return entries[0] if len(distinct) == 1 else [distinct[text] for text in sorted(distinct)]


def _entries(value: Any, read: _variables.Read, with_lists: bool, contents: Callable) -> Iterator[tuple[str, Any]]:
    if is_users_function(value) and (text := _source_text.of(value.__code__)):
        yield entry_of(value), _described.checksum(text)
    harmless = inspect.getattr_static(value, "_change_no_run", ())  # of a script's options
    for name, x in read:
        if name.rpartition(".")[2] in harmless or _is_union(x):
            continue
        if with_lists or not isinstance(x, list | set):
            with contextlib.suppress(Exception):  # such as an array that was donated, or lies in other processes
                constant = _described.described(_comparable(x, contents))
                yield name, constant if isinstance(constant, int | float | None) else _described.checksum(constant)


def _is_union(value: Any) -> bool:
    """Whether a value is a type such as `ArrayLike`. Only its name would be described, which Python 3.14 changed."""
    return get_origin(value) in (Union, types.UnionType)


def _comparable(value: Any, contents: Callable, within: frozenset[int] = frozenset()) -> Any:
    """A constant in the form that `described` shows whole; a library's function is its name, whatever its version."""
    if id(value) in within:
        return "itself"
    if value is os.environ:
        return "the environment"
    within, value = within | {id(value)}, contents(value)
    if isinstance(value, Mapping):
        return {repr(key): _comparable(x, contents, within) for key, x in value.items()}
    if type(value) in (list, tuple):
        return [_comparable(x, contents, within) for x in value]
    if isinstance(value, set):
        return frozenset(value)
    if isinstance(value, enum.Enum):
        return [value.name, _comparable(value.value, contents)]
    has_name = callable(value) and "<locals>" not in getattr(value, "__qualname__", "<locals>")
    return value.__name__ if has_name or isinstance(value, types.ModuleType) else value
