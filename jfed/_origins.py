"""Lets jfed's objects remember the public call that made them, by which a run folder describes them."""

import contextvars
import dataclasses
import functools
import inspect
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar, cast

from jfed import _marks

_Function = TypeVar("_Function", bound=Callable[..., Any])
_is_inside = contextvars.ContextVar("is_inside", default=False)


class Origin(NamedTuple):
    """A call of a factory."""

    factory: Callable
    args: tuple
    kwargs: dict[str, Any]
    result: Any


def recorded(factory: _Function) -> _Function:
    """Marks the functions that a public factory makes with its call; the factories that it calls are not recorded."""

    @functools.wraps(factory)
    def make(*args: Any, **kwargs: Any) -> Any:
        if _is_inside.get():
            return factory(*args, **kwargs)
        outside = _is_inside.set(True)
        try:
            result = factory(*args, **kwargs)
        finally:
            _is_inside.reset(outside)
        given = {id(function) for argument in (*args, *kwargs.values()) for function in _functions(argument)}
        for function in _functions(result):
            if id(function) not in given and _is_new(function):
                _marks.add(function, origin=Origin(make, args, kwargs, result))
        return result

    return cast(_Function, _marks.in_place_of(factory, make))


def of(value: Any) -> Origin | None:
    """The call that made a function, or a record of functions that has not been changed since."""
    origins = (_marks.of(function).origin for function in _functions(value))
    return next((origin for origin in origins if origin and (origin.result is value or callable(value))), None)


def _functions(value: Any) -> list[Callable]:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = tuple(getattr(value, "__dict__", {}).values())
    return [part for part in (value if isinstance(value, tuple) else [value]) if callable(part)]


def _is_new(function: Callable) -> bool:
    """False for a function of a module, which all calls of a factory share."""
    if inspect.isfunction(function):
        return "<locals>" in function.__code__.co_qualname
    return isinstance(function, functools.partial)
