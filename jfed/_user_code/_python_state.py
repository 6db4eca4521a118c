"""The values of the Python variables that functions read, as something to compare.

Two functions with equal values trace to the same program, also if they were made apart, as the `lambda`s and optimizers
in two rounds of a method are.
"""

import argparse
import collections
import dataclasses
import functools
import inspect
import random
import types
import zlib
from collections.abc import Hashable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _origins, _validate
from jfed._base._records import Record
from jfed._host import _torch
from jfed._user_code import _variables

Values = tuple[tuple[str, Hashable], ...]
"""The name and the value of each variable; several functions may read variables of one name."""


@dataclasses.dataclass(frozen=True)
class _Itself:
    """An object that equals only itself, and stays alive so that no other gets its id."""

    number: int
    value: Any = dataclasses.field(compare=False)


def values(*functions: Any) -> Values:
    """The variables that some functions, or records of them, read now; the functions come first, without a name."""
    read = [pair for _, pairs in _variables.reached(functions) for pair in pairs]
    return tuple((name, _frozen(x, frozenset())) for name, x in [("", functions), *read])


def changed(before: Values, after: Values) -> list[str]:
    """The names of the variables that have other values."""
    return sorted({name for name, _ in set(before) ^ set(after) if name})


def _frozen(value: Any, within: frozenset[int]) -> Hashable:
    """What a value is now. Of the user's functions and objects, `reached` finds the variables and attributes."""
    if value is None or isinstance(value, bool | int | float | complex | str | bytes | range):
        return repr(value)
    if id(value) in within:
        return "itself"
    if _torch.is_a(value, "Tensor"):  # its version misses a change through `.data`
        return contents(_torch.array(value))
    if (held := contents(value)) is not None:
        return held
    if (parts := _parts(value)) is not None:
        return tuple(_frozen(x, within | {id(value)}) for x in parts)
    if isinstance(value, types.CodeType):
        return value
    return _Itself(id(value), value)


def contents(value: Any) -> Hashable | None:
    """Of an array or a generator; None for other values, and for arrays that cannot change."""
    if isinstance(value, np.ndarray | np.generic) and value.dtype != object:
        return value.shape, value.dtype, zlib.crc32(value.tobytes())
    if isinstance(value, jax.Array) and _validate.is_concrete(value) and not value.ndim:
        return None if value.is_deleted() else (value.dtype, jax.typeof(value).weak_type, _bytes_of(value))
    if _torch.is_a(value, "Tensor"):
        return _Itself(id(value), value), 0 if value.is_inference() else value._version
    if isinstance(value, np.random.Generator):
        return repr(value.bit_generator.state)
    if isinstance(value, np.random.RandomState):
        return _frozen(value.get_state(legacy=False), frozenset())
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return value.getstate()
    if _torch.is_a(value, "Generator"):
        return value.get_state().numpy().tobytes()
    return None


def _bytes_of(x: jax.Array) -> bytes:
    return np.asarray(jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x).tobytes()


def _parts(value: Any) -> list[Any] | None:
    """What decides a container or a function; None for a value that equals only itself."""
    if origin := _origins.of(value):
        return [origin.factory, origin.args, origin.kwargs]
    if isinstance(value, dict):
        return [type(value), *value.keys(), *value.values()]
    if isinstance(value, list | tuple | set | frozenset | collections.deque | Record):
        return [type(value), *value]
    if isinstance(value, functools.partial):
        return [value.func, value.args, value.keywords]
    if inspect.ismethod(value):
        return [value.__func__, value.__self__]
    if inspect.isfunction(value):
        if _variables.is_users(value):
            return [value.__code__]
        is_of_jfed = _variables.package_of(value) == "jfed"  # which may keep what it has found out
        return None if is_of_jfed else [value.__code__, value.__defaults__, _variables.closure_of(value)]
    if isinstance(value, np.random.BitGenerator):
        return [value.state]
    if _torch.is_a(value, "nn.Module"):
        return [*value.parameters(), *value.buffers()]
    is_record = isinstance(value, types.SimpleNamespace | argparse.Namespace) or dataclasses.is_dataclass(type(value))
    return [type(value), vars(value)] if is_record and isinstance(getattr(value, "__dict__", None), Mapping) else None
