"""Traces a function once, for as long as it is declared not to change.

A public function of jfed traces a user's function in each call, since a variable that it reads may have changed. A
comparison declares its loss, metrics and model as fixed, so all methods, seeds and evaluations share their traces.
"""

import contextlib
import contextvars
import functools
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import jax

from jfed import _cpu, messages
from jfed._base import _marks, _validate

_Answers = dict[int, tuple[Any, dict]]  # by the id of a function: the function, and what is known about it

_active: contextvars.ContextVar[_Answers] = contextvars.ContextVar("fixed")


class Fixed:
    """Some functions or models that do not change. What is found out about them lives as long as this object."""

    def __init__(self, *functions: Any):
        self._answers: _Answers = {id(one): (one, {}) for one in functions if one is not None}

    def declared(self) -> contextlib.AbstractContextManager:
        """Within this block they are traced once."""
        return _with(self._answers | _active.get({}))


def none() -> contextlib.AbstractContextManager:
    """Within this block no function is fixed. It is for a user's code, which may change what a function reads."""
    return _with({})


@contextlib.contextmanager
def _with(answers: _Answers) -> Iterator[None]:
    before = _active.set(answers)
    try:
        yield
    finally:
        _active.reset(before)


def once[Answer](function: Any, question: Hashable, answer: Callable[[], Answer]) -> Answer:
    """Calls `answer`, unless the function is fixed and the question was asked before; its doubts are raised again."""
    if id(function) not in _active.get({}):
        return answer()
    _, known = _active.get()[id(function)]
    if question in known:
        for doubt in known[question][1]:
            messages.warn(getattr(messages, doubt.category), doubt.text)
    else:
        with messages.collected() as doubts:
            known[question] = answer(), doubts
    return known[question][0]


def kinds(*arrays: Any) -> Hashable:
    """The structure, shapes and dtypes of some trees, as a part of a question."""
    leaves, structure = jax.tree.flatten(arrays)
    return structure, *map(_kind, leaves)


def _kind(x: Any) -> Any:
    return (x.shape, x.dtype, getattr(x, "weak_type", False)) if hasattr(x, "dtype") else type(x)


def traced_once(function: Callable, *, of: Callable | None = None) -> Callable:
    """The same function. If it is fixed, a program that calls it takes a copy of its operations and derivatives.

    A function that reads nothing but its arguments and the function `of` is fixed if that is.
    """
    owner, name = (function, None) if of is None else (of, function.__code__)
    if id(owner) not in _active.get({}):
        return function

    @functools.wraps(function, updated=())
    def traced_once_fn(*args: Any, **kwargs: Any) -> Any:
        if not all(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves((args, kwargs))):
            return function(*args, **kwargs)  # which may need these values
        batch = next((i for i, x in enumerate(args) if x is _validate.BATCH.get()), None)
        question = name, _cpu.is_marking(), batch, kinds(args, kwargs)
        return once(owner, question, lambda: _inlined(function, batch, args, kwargs))(*args, **kwargs)

    return _marks.in_place_of(function, traced_once_fn)


def _inlined(function: Callable, batch: int | None, args: tuple, kwargs: dict) -> Callable:
    """The function behind `jax.jit`; `batch` is the place of the argument whose labels a loss checks."""

    def call(*args: Any, **kwargs: Any) -> Any:
        before = _validate.BATCH.set(None if batch is None else args[batch])
        try:
            return function(*args, **kwargs)
        finally:
            _validate.BATCH.reset(before)

    jitted = jax.jit(call, inline=jax.Inline.JAX_EARLY)
    try:
        jitted.trace(*args, **kwargs)
    except messages.ResultInDoubt:  # which may be raised only once
        raise
    except Exception:  # it returns something else than arrays, or its mistake shows again where it is explained
        return function
    return jitted
