"""Describes the values of a comparison as JSON, for its folder: arrays and functions by their checksums."""

import contextlib
import functools
import inspect
import types
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _jaxpr, _marks, local, models
from jfed.core import Tree
from jfed.models.precision import MixedPretrained
from jfed.models.published.forward import Architecture

_LIBRARIES = ("jfed", "jax", "optax", "flax")


def is_plain(value: Any) -> bool:
    """Whether JSON holds a value as it is."""
    if type(value) in (list, tuple):
        return all(map(is_plain, value))
    if isinstance(value, Mapping):
        return all(isinstance(key, str) and is_plain(x) for key, x in value.items())
    return value is None or isinstance(value, str | bool | int | float)


def described(value: Any, seen: set[int] | None = None) -> Any:
    """A value as JSON; arrays, functions and their tuples have a checksum. Released folders hold these texts."""
    if value is None or isinstance(value, str | bool | int | float):
        return value
    if isinstance(value, jax.Array | np.ndarray | np.generic):
        is_number = value.size == 1 and not jnp.issubdtype(value.dtype, jax.dtypes.extended)
        return value.item() if is_number else _jaxpr.checksum(value)
    value = _marks.of(value).computes_as or value
    name = getattr(value, "__name__", type(value).__name__)
    seen = seen or set()
    if id(value) in seen:  # a function that calls itself
        return name
    seen = seen | {id(value)}
    if isinstance(value, Mapping):
        return {key: described(x, seen) for key, x in value.items() if isinstance(key, str)}
    if type(value) in (list, tuple):
        return [described(x, seen) for x in value]
    parts = [described(x, seen) for x in _parts(value)]
    return f"{name} {checksum(parts)}" if parts else name


def checksum(value: Any) -> str:
    """Of a described value."""
    return f"{zlib.crc32(repr(value).encode()):08x}"


def read_by(function: Any, seen: set[int] | None = None) -> dict[str, Any]:
    """Describes the constants and helpers that a user's function finds in its module, and those that they find.

    Lists and sets are left out, since functions collect results in them.
    """
    function, seen = getattr(function, "func", function), set() if seen is None else seen
    if not inspect.isfunction(function) or not _is_users(function) or id(function) in seen:
        return {}
    seen.add(id(function))
    names = sorted(set(_names_in(function.__code__)))
    found = {name: function.__globals__[name] for name in names if name in function.__globals__}
    for owner, value in list(found.items()):  # such as `config.threshold`
        if not callable(value):
            attributes = getattr(value, "__dict__", {})
            found |= {f"{owner}.{name}": attributes[name] for name in names if name in attributes}
    read = {name: described(x) for name, x in found.items() if not isinstance(x, list | set)}
    for value in found.values():
        read |= read_by(value, seen)
    return read


def _names_in(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _names_in(constant)


def _is_users(function: Any) -> bool:
    return str(function.__module__).partition(".")[0] not in _LIBRARIES


def _sample(params: Tree) -> list[np.ndarray]:
    """Some numbers of each array of a large model, chosen on its device."""
    arrays = [x if isinstance(x, jax.Array) else np.asarray(x) for x in jax.tree.leaves(params)]
    return [np.asarray(x.ravel()[:: x.size // 1000 + 1]) for x in arrays]


def _parts(value: Any) -> Sequence[Any]:
    """The values that a tuple or a function holds, and the source of a user's function."""
    if isinstance(value, models.Model):
        return [*value, str(jax.eval_shape(value.init, jax.random.key(0)))]
    if isinstance(value, models.Part):
        return value.model, value.into, _sample(value.frozen), str(jax.eval_shape(value.init, jax.random.key(0)))
    if isinstance(value, MixedPretrained):
        return value.name, value.architecture, _sample(value.params), value.precision
    if isinstance(value, models.Pretrained):
        return value.name, value.architecture, _sample(value.params)
    if isinstance(value, Architecture):  # folders hold the checksum of these fields; the traced program has the others
        return value[: value._fields.index("dropout") + 1]
    if isinstance(value, tuple):
        return value
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if value is local.sgd:  # folders hold its checksum without `augment`, whose default changes nothing
        return [{name: x for name, x in (value.__kwdefaults__ or {}).items() if name != "augment"}]
    if not inspect.isfunction(value):
        return [value.__wrapped__] if hasattr(value, "__wrapped__") else ()  # of `jax.jit`
    parts: list[Any] = [x for x in (value.__defaults__, value.__kwdefaults__) if x]
    for cell in value.__closure__ or ():
        with contextlib.suppress(ValueError):  # not yet assigned
            parts.append(cell.cell_contents)
    if _is_users(value):
        with contextlib.suppress(OSError):  # typed at a prompt
            parts.append(inspect.getsource(value))
    return parts
