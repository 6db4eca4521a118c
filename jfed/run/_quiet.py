"""Keeps `print` and `breakpoint` quiet while JAX traces, so that they show real values only.

jfed traces a user's function for its shapes and its gradient, also in `run.debug`. Code that only looks at a value, as
`if loss > 10: breakpoint()` does, must get through those traces.
"""

import builtins
import contextlib
import pdb
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import jax
import numpy as np
from jax.extend.core import get_opaque_trace_state

from jfed import messages
from jfed._base import _tracing
from jfed._user_code import _variables

_READERS = "__bool__", "__float__", "__int__", "__format__", "__array__", "item", "tolist"


@contextlib.contextmanager
def traces(*, always: bool = False) -> Iterator[None]:
    """Within this block a traced value reads as zeros in the user's code, which neither prints nor stops there.

    With `always`, it does not for real values either.
    """
    outside, noted = get_opaque_trace_state(), set[tuple[str, int]]()

    def is_quiet() -> bool:
        return always or get_opaque_trace_state() != outside

    with contextlib.ExitStack() as patches, _tracing.changed(is_quiet=True):
        for owner, name in ((builtins, "print"), (sys, "breakpointhook"), (pdb, "set_trace")):
            patches.enter_context(mock.patch.object(owner, name, _Unless(is_quiet, getattr(owner, name))))
        for name in _READERS:
            patches.enter_context(mock.patch.object(jax.core.Tracer, name, _reader(name, noted), create=True))
        yield


class _Unless:
    """A function that does nothing under a condition. It adds no frame, in which a debugger would stop."""

    def __init__(self, condition: Callable[[], bool], function: Callable):
        self._condition, self._function = condition, function

    @property
    def __call__(self) -> Callable:
        return (lambda *args, **kwargs: None) if self._condition() else self._function


def _reader(name: str, noted: set[tuple[str, int]]) -> Callable:
    """A method of tracers, which gives the user's code a value where JAX's raises an error."""
    own = getattr(jax.core.Tracer, name, None)

    def read(tracer: Any, *args: Any, **kwargs: Any) -> Any:
        caller = sys._getframe(1)
        line = caller.f_code.co_filename, caller.f_lineno
        if not _variables.is_users_file(line[0]):
            return (own or getattr(tracer.aval, name).fun)(tracer, *args, **kwargs)
        if line not in noted and name != "__format__":
            noted.add(line)
            messages.note(
                f"{Path(line[0]).name}:{line[1]} needs the value of an array, which a compiled run cannot provide. "
                "While debugging, this line gets real values in the steps that are shown and zeros in the others. "
                "Remove it before a normal run, where it raises an error."
            )
        value = tracer.to_concrete_value()
        return getattr(np.zeros(tracer.shape, tracer.dtype) if value is None else np.asarray(value), name)(
            *args, **kwargs
        )

    return read
