"""Lets jfed's objects remember the public call that made them, by which a run folder describes them."""

import contextlib
import contextvars
import dataclasses
import functools
import inspect
import operator
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, cast

from jfed._base import _marks
from jfed._base._records import Record


class _Listener(NamedTuple):
    names: set[str]  # of the factories that have been called
    is_factory: bool


_listeners: contextvars.ContextVar[tuple[_Listener, ...]] = contextvars.ContextVar("listeners", default=())


class Origin(NamedTuple):
    """A call of a factory."""

    factory: Callable
    args: tuple
    kwargs: dict[str, Any]
    others: tuple  # the fields of its result, with None for those that have this origin
    factories: frozenset[str]  # the public names of this factory and of those that it has called


def recorded[Function: Callable[..., Any]](factory: Function) -> Function:
    """Marks the functions that a public factory makes with its call; the factories that it calls are not recorded."""

    def make(*args: Any, **kwargs: Any) -> Any:
        if any(listener.is_factory for listener in _listeners.get()):
            _announce(factory)
            return factory(*args, **kwargs)
        with calls(is_factory=True) as factories:
            _announce(factory)
            result = factory(*args, **kwargs)
        given = {id(function) for argument in (*args, *kwargs.values()) for function in _functions(argument)}
        made = {id(one): one for one in _functions(result) if id(one) not in given and _is_new(one)}
        others = tuple(None if id(part) in made else part for part in _fields(result))
        origin = Origin(make, _copied(args), _copied(kwargs), others, frozenset(factories))
        for function in made.values():
            _marks.add(function, origin=origin)
        return result

    return cast(Function, _marks.with_signature(factory, make))


@contextlib.contextmanager
def calls(*, is_factory: bool = False) -> Iterator[set[str]]:
    """Yields a set that collects the public names of the recorded factories which a block calls."""
    names: set[str] = set()
    before = _listeners.set((*_listeners.get(), _Listener(names, is_factory)))
    try:
        yield names
    finally:
        _listeners.reset(before)


def public_name(function: Callable) -> str:
    """The name of a function of jfed with that of its package, such as "compress.top_k"."""
    return f"{function.__module__.split('.')[1]}.{function.__name__}"


def of(value: Any) -> Origin | None:
    """The call that made a function, or a record of functions that has not been changed since."""
    if callable(value):
        return _marks.of(value).origin
    fields = _fields(value)
    origins = [_marks.of(part).origin if callable(part) else None for part in fields]
    for origin in filter(None, origins):
        others = [None if own is origin else part for part, own in zip(fields, origins, strict=True)]
        if len(others) == len(origin.others) and all(map(operator.is_, others, origin.others)):
            return origin
    return None


def _announce(factory: Callable) -> None:
    for names, _ in _listeners.get():
        names.add(public_name(factory))


def _copied(value: Any) -> Any:
    """Copies lists and dicts, which their owner may change later."""
    if isinstance(value, dict):
        return {name: _copied(x) for name, x in value.items()}
    if isinstance(value, list):
        return list(map(_copied, value))
    return tuple(map(_copied, value)) if type(value) is tuple else value


def _fields(value: Any) -> tuple:
    if isinstance(value, Record):
        return tuple(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return tuple(getattr(value, "__dict__", {}).values())
    return value if isinstance(value, tuple) else (value,)


def _functions(value: Any) -> list[Callable]:
    return list(filter(callable, _fields(value)))


def _is_new(function: Callable) -> bool:
    """False for a function of a module, which all calls of a factory share."""
    if inspect.isfunction(function):
        return "<locals>" in function.__code__.co_qualname
    return isinstance(function, functools.partial)
