"""Lets the methods that a function of `declare.method` returns know the call that has made them."""

import sys
from collections.abc import Callable
from typing import Any

from jfed._base import _marks
from jfed._training._declaration import Call, changed, of
from jfed.core import Algorithm


def noting_calls(function: Callable) -> Callable:
    """The same function of `declare.method`, whose results have their call in their declarations."""

    def make(*args: Any, **kwargs: Any) -> Any:
        return _noted(Call(make, args, kwargs), function)

    if getattr(sys.modules.get(function.__module__), function.__qualname__, None) is function:
        return _marks.with_signature(function, _Redeclared())
    return _marks.with_signature(function, make)


def calls_in(error: BaseException) -> tuple[Call, ...]:
    """The calls of declared methods that an error has ended, the outermost first."""
    return getattr(error, "_ended_calls", ())


class _Ended(tuple[Call, ...]):
    """The calls in an error. They stay behind if it is sent to another process, since closures cannot be pickled."""

    def __reduce__(self) -> tuple:
        return tuple, ()


class _Redeclared:
    """The result of `noting_calls` for a function that keeps its name in its module, by which pickle would find it."""

    __wrapped__: Callable

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return _noted(Call(self, args, kwargs), self.__wrapped__)

    def __reduce__(self) -> str | tuple:
        name = self.__wrapped__.__qualname__
        has_its_name = getattr(sys.modules[self.__wrapped__.__module__], name, None) is self
        return name if has_its_name else (noting_calls, (self.__wrapped__,))


def _noted(call: Call, function: Callable) -> Any:
    try:
        made = function(*call.args, **call.kwargs)
    except Exception as error:
        vars(error)["_ended_calls"] = _Ended((call, *calls_in(error)))
        raise
    if not isinstance(made, Algorithm):
        return made
    if (nodes := of(made).nodes) is not None and nodes.made is not None:
        nodes.made.calls = (call, *nodes.made.calls)
    return changed(made, calls=(call, *of(made).calls))
