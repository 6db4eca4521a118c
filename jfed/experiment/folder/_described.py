"""Describes the values of a comparison by what the user gave, as JSON for its folder.

    numbers and words                 as they are
    arrays                            their shape and checksum
    objects of jfed                   the public call that made them, such as "compress.top_k(fraction=0.1)"
    the user's functions              their name, and a checksum of their source and of the values that they hold
    functions of optax and JAX        the names of their factories, and the numbers that they hold

Nothing private to jfed enters a description.
"""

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

from jfed import _origins, models
from jfed._programs import _jaxpr
from jfed._training._linked import InGraph
from jfed.core import Population, Tree

_LIBRARIES = ("jfed", "jax", "optax", "flax")
_LONGEST = 160  # characters of an argument


def is_plain(value: Any) -> bool:
    """Whether JSON holds a value as it is."""
    if type(value) in (list, tuple):
        return all(map(is_plain, value))
    if isinstance(value, Mapping):
        return all(isinstance(key, str) and is_plain(x) for key, x in value.items())
    return value is None or isinstance(value, str | bool | int | float)


def is_public(value: Any) -> bool:
    """Whether a value is a public function of jfed, such as a method."""
    if not inspect.isfunction(value) or _package(value) != "jfed":
        return False
    return value.__qualname__.isidentifier() and not value.__name__.startswith("_")


def described(value: Any, seen: frozenset[int] = frozenset()) -> Any:
    """A value as JSON; `seen` are the values that hold it."""
    if value is None or isinstance(value, str | bool | int | float):
        return value
    if isinstance(value, jax.Array | np.ndarray | np.generic):
        is_number = value.size == 1 and not jnp.issubdtype(value.dtype, jax.dtypes.extended)
        return value.item() if is_number else _jaxpr.checksum(value)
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
    if _package(value) in _LIBRARIES[1:] and (isinstance(value, tuple) or inspect.isfunction(value)):
        return f"{_package(value)}({_short(', '.join(dict.fromkeys(_held_by_library(value, seen))))})"
    name = getattr(value, "__name__", type(value).__name__)
    if _is_private(value):
        return "jfed"
    parts = [described(x, seen) for x in _parts(value)]
    text = parts if isinstance(value, Population) else _canonical(parts)  # data are compared with older folders
    return f"{name} {checksum(text)}" if parts else name


def checksum(value: Any) -> str:
    """Of a described value."""
    return f"{zlib.crc32(repr(value).encode()):08x}"


def read_by(function: Any, seen: set[int] | None = None) -> dict[str, Any]:
    """Describes the constants and helpers that a user's function finds in its module and in objects, recursively.

    Lists and sets are left out, since functions collect results in them.
    """
    function, seen = getattr(function, "func", function), set() if seen is None else seen
    method = _method_of(function)
    function = function if method is None else method.__func__
    if not inspect.isfunction(function) or not _is_users(function) or id(function) in seen:
        return {}
    seen.add(id(function))
    names = sorted(set(_names_in(function.__code__)))
    found = {name: function.__globals__[name] for name in names if name in function.__globals__}
    owners = {name: x for name, x in (found | _closure(function)).items() if not callable(x)}
    for owner, value in (owners if method is None else owners | {"self": method.__self__}).items():
        attributes = getattr(value, "__dict__", {})  # such as `config.threshold`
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


def _package(value: Any) -> str:
    """Where a function was written, whatever `functools.wraps` has copied; for other values, their class."""
    module = value.__globals__.get("__name__", "") if inspect.isfunction(value) else type(value).__module__
    return module.partition(".")[0]


def _is_private(value: Any) -> bool:
    """Whether jfed has made a value without recording its call; only the traced program then shows what it is."""
    if isinstance(value, functools.partial):
        return _is_private(value.func)
    if _package(value) != "jfed" or is_public(value):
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
    return f"{origin.factory.__module__.split('.')[1]}.{origin.factory.__name__}({', '.join(words)})"


def _canonical(found: Any) -> Any:
    """One spelling of a description: 10.0 is 10, and dicts are sorted."""
    if isinstance(found, dict):
        return {name: _canonical(found[name]) for name in sorted(found)}
    if isinstance(found, list):
        return list(map(_canonical, found))
    return (int(found) if found.is_integer() else float(found)) if isinstance(found, float) else found


def _short(text: str) -> str:
    return text if len(text) <= _LONGEST else f"{text[:40]}... {checksum(text)}"


def _held_by_library(value: Any, seen: frozenset[int]) -> Iterator[str]:
    """The factories and the numbers in a library's function, or in a tuple of them such as an optimizer."""
    if inspect.isfunction(value):
        yield value.__qualname__.partition(".")[0]
    for name, part in _closure(value).items() if inspect.isfunction(value) else (("", x) for x in value):
        is_within = isinstance(part, list | tuple) or (inspect.isfunction(part) and _package(part) in _LIBRARIES[1:])
        if is_within and not is_plain(part) and not _origins.of(part) and id(part) not in seen:
            yield from _held_by_library(part, seen | {id(part)})
        elif part is not None:
            yield f"{name}={_canonical(described(part, seen))}".removeprefix("=")


def _method_of(value: Any) -> types.MethodType | None:
    """The user's method that a value is, or by which it is called."""
    method = value if inspect.ismethod(value) or not callable(value) else value.__call__
    return method if inspect.ismethod(method) and _is_users(method) and not hasattr(value, "__wrapped__") else None


def _closure(function: types.FunctionType) -> dict[str, Any]:
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # not yet assigned
            found[name] = cell.cell_contents
    return found


def _parts(value: Any) -> Sequence[Any]:
    """The values that a record or a user's function holds, and the source of that function."""
    if isinstance(value, models.Pretrained):
        return _sample(value.params), getattr(value, "precision", None)
    if isinstance(value, InGraph):
        return value.ids, value.store.graph.x, value.store.graph.edges, value.store.part, value.store.hops
    if isinstance(value, models.Part):
        return value.model, value.into, _sample(value.frozen)
    if isinstance(value, tuple):
        return value
    if isinstance(value, range | frozenset):
        return [repr(value)] if isinstance(value, range) else sorted(repr(x) for x in value if is_plain(x))
    if method := _method_of(value):
        return [method.__func__]
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if not inspect.isfunction(value):
        return [value.__wrapped__] if hasattr(value, "__wrapped__") else ()  # of `jax.jit`
    parts = [value.__defaults__, value.__kwdefaults__, _closure(value)]
    with contextlib.suppress(OSError):  # typed at a prompt
        return [*parts, inspect.getsource(value.__code__)]
    return parts
