"""Describes the values of a comparison by what the user gave, as JSON for its folder.

    numbers and words                 as they are
    arrays                            their shape and checksum
    objects of jfed                   the public call that made them, such as "compress.top_k(fraction=0.1)"
    the user's functions              their name, and a checksum of their source and of the values that they hold
    functions of optax and JAX        the names of their factories, and the numbers that they hold

Nothing private to jfed enters a description.
"""

import contextlib
import contextvars
import functools
import inspect
import types
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import models
from jfed._base import _marks, _origins, _unread
from jfed._base._records import Record
from jfed._jax.equality import arrays
from jfed._training._linked import InGraph
from jfed._user_code._variables import LIBRARIES, closure_of, is_public, is_users, package_of
from jfed.core import Population, Tree
from jfed.experiment import _source_text, _spelling
from jfed.models.published._sharding import on_host
from jfed.privacy.budgets import _without_default_norm

_LONGEST = 160  # characters of an argument

WITH_VARIABLES = contextvars.ContextVar("with_variables", default=True)
"""Whether the description of a user's function has the values that it holds, besides its source."""


def is_plain(value: Any) -> bool:
    """Whether JSON holds a value as it is."""
    if type(value) in (list, tuple):
        return all(map(is_plain, value))
    if isinstance(value, Mapping):
        return all(isinstance(key, str) and is_plain(x) for key, x in value.items())
    return value is None or isinstance(value, str | bool | int | float)


def is_by_name(value: Any) -> bool:
    """Whether a value is all numbers, words, arrays and public calls of jfed, and so has no code of the user's."""
    if isinstance(value, str):
        return not _spelling.has_own(value)
    if type(value) in (list, tuple, dict):
        return all(map(is_by_name, value.values() if isinstance(value, dict) else value))
    if origin := _origins.of(value):
        return is_by_name([origin.args, origin.kwargs])
    if isinstance(value, functools.partial):
        return is_by_name([value.func, value.args, value.keywords])
    return is_plain(value) or is_public(value) or arrays.is_array(value)


def described(value: Any, seen: frozenset[int] = frozenset()) -> Any:
    """A value as JSON; `seen` are the values that hold it."""
    if value is None or isinstance(value, str | bool | int | float):
        return value
    if isinstance(value, _unread.Unread):
        return described(np.asarray(value))
    if isinstance(value, jax.Array | np.ndarray | np.generic):
        is_number = value.size == 1 and not jnp.issubdtype(value.dtype, jax.dtypes.extended)
        return value.item() if is_number else arrays.checksum(value)
    value = _marks.behind_declaration(value)
    if id(value) in seen:
        return "itself"
    seen = seen | {id(value)}
    if isinstance(value, Mapping):
        return {key: described(x, seen) for key, x in value.items() if isinstance(key, str)}
    if type(value) in (list, tuple):
        return [described(x, seen) for x in value]
    if origin := _origins.of(value):
        return _call(origin, seen)
    if is_public(value):
        return value.__name__
    if package_of(value) in LIBRARIES[1:] and (isinstance(value, tuple) or inspect.isfunction(value)):
        return f"{package_of(value)}({_short(', '.join(dict.fromkeys(_held_by_library(value, seen))))})"
    name = getattr(value, "__name__", type(value).__name__)
    if _is_private(value):
        return "jfed"
    parts = [described(x, seen) for x in _parts(value)]
    text = parts if isinstance(value, Population) else _canonical(parts)  # data are compared with older folders
    return f"{name} {checksum(text)}" if parts else name


def checksum(value: Any) -> str:
    """Of a described value."""
    return f"{zlib.crc32(repr(value).encode()):08x}"


def is_outside_jax(function: Any) -> bool:
    """Whether a function is neither of jfed nor of the libraries that it is built on."""
    return str(function.__module__).partition(".")[0] not in LIBRARIES


def _sample(params: Tree) -> list[np.ndarray]:
    """Some numbers of each array of a large model, chosen on its device."""
    arrays = (x if isinstance(x, jax.Array) else np.asarray(x) for x in jax.tree.leaves(params))
    return [on_host(x.ravel()[:: x.size // 1000 + 1].copy()) for x in arrays]


def _is_private(value: Any) -> bool:
    """Whether jfed has made a value without recording its call; only the traced program then shows what it is."""
    if isinstance(value, functools.partial):
        return _is_private(value.func)
    if package_of(value) != "jfed" or is_public(value):
        return False
    return inspect.isfunction(value) or type(value).__name__.startswith("_")


def _call(origin: _origins.Origin, seen: frozenset[int]) -> str:
    """The call of a factory, with those arguments that differ from their defaults."""
    signature, words = inspect.signature(origin.factory), []
    for name, value in signature.bind(*origin.args, **origin.kwargs).arguments.items():
        default = signature.parameters[name].default
        if value is default or (is_plain(value) and value == default):
            continue
        words.append(f"{name}={_short(str(_canonical(described(value, seen))))}")
    return f"{_origins.public_name(origin.factory)}({', '.join(words)})"


def _canonical(description: Any) -> Any:
    """One spelling of a description: 10.0 is 10, and dicts are sorted."""
    if isinstance(description, dict):
        return {name: _canonical(description[name]) for name in sorted(description)}
    if isinstance(description, list):
        return list(map(_canonical, description))
    return (
        (int(description) if description.is_integer() else float(description))
        if isinstance(description, float)
        else description
    )


def _short(text: str) -> str:
    return text if len(text) <= _LONGEST else f"{text[:40]}... {checksum(text)}"


def _held_by_library(value: Any, seen: frozenset[int]) -> Iterator[str]:
    """The factories and the numbers in a library's function, or in a tuple of them such as an optimizer."""
    if inspect.isfunction(value):
        yield value.__qualname__.partition(".")[0]
    for name, part in closure_of(value).items() if inspect.isfunction(value) else (("", x) for x in value):
        is_within = isinstance(part, list | tuple) or (inspect.isfunction(part) and package_of(part) in LIBRARIES[1:])
        if is_within and not is_plain(part) and not _origins.of(part) and id(part) not in seen:
            yield from _held_by_library(part, seen | {id(part)})
        elif part is not None:
            yield f"{name}={_canonical(described(part, seen))}".removeprefix("=")


def _method_of(value: Any) -> types.MethodType | None:
    """The user's method that a value is, or by which it is called."""
    method = value if inspect.ismethod(value) or not callable(value) else value.__call__
    return method if inspect.ismethod(method) and is_outside_jax(method) and not hasattr(value, "__wrapped__") else None


def _parts(value: Any) -> Sequence[Any]:
    """The values that a record or a user's function holds, and the source of that function."""
    if isinstance(value, models.Pretrained):
        return _sample(value.params), getattr(value, "precision", None)
    if isinstance(value, InGraph):
        return value.ids, value.store.graph.x, value.store.graph.edges, value.store.part, value.store.hops
    if isinstance(value, models.Part):
        return value.model, value.into, _sample(value.frozen)
    if isinstance(value, Record):
        return tuple(value)
    if isinstance(value, tuple):
        return _without_default_norm(value)
    if isinstance(value, range | frozenset):
        return [repr(value)] if isinstance(value, range) else sorted(repr(x) for x in value if is_plain(x))
    if method := _method_of(value):
        return [method.__func__]
    function = _marks.behind_declaration(_marks.behind_partial(value))
    if not WITH_VARIABLES.get() and inspect.isfunction(function) and is_users(function):
        return [_source_text.of(function.__code__)]
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if not inspect.isfunction(value):
        return [value.__wrapped__] if hasattr(value, "__wrapped__") else ()  # of `jax.jit`
    parts = [value.__defaults__, value.__kwdefaults__, closure_of(value)]
    with contextlib.suppress(OSError):  # typed at a prompt
        return [*parts, _source_text.of(value.__code__)]
    return parts
