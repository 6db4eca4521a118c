"""Finds the user's functions within those of libraries, and notes which of their variables change during a call."""

import collections
import contextlib
import dataclasses
import functools
import gc
import inspect
import itertools
import operator
import random
import re
import sys
import types
import weakref
from collections.abc import Hashable, Iterable, Iterator, Mapping
from typing import Any

import jax
import numpy as np

from jfed._base import _marks
from jfed._base._records import Record
from jfed._host import _torch
from jfed._user_code import _python_state, _variables

WHOLE = ...
"""The key that stands for all entries of a container, and for the state of an array, an iterator or a generator."""
MISSING: Any = object()

Place = tuple[int, Hashable]
"""A variable: the id of the cell, container or object that holds it, and its key there."""

MAKERS = frozenset({"default_rng", "RandomState", "SeedSequence", "PCG64", "Random"})
"""What makes a generator; one without a seed changes no variable."""

CONTAINERS = dict | list | set | collections.deque
_PLAIN = str | bytes | int | float | np.generic | None
_MOST = 2**12  # objects, and entries of a container or of an array, that are looked at
_ENTRIES, _FEW = 2**16, 16  # beyond so many entries in all, only containers with a few are looked at
_ONCE = "init", "state", "memory"  # the arguments whose functions make a first state, and so may draw
_INITIALISER = re.compile(r"(?!carry_)(\w+_)?init(iali[sz]er)?")  # a recurrent cell makes its carry in each call
_ARGUMENTS = {
    *("select", "down", "begin", "loss", "gradient_term", "after_step", "up", "update", "personal", "nbytes"),
    *("tested_model", "augment", "apply", "attack", "sampler", "metrics", "round"),
}

_of_user = weakref.WeakKeyDictionary[type, bool]()  # weak, since the methods of a class may hold arrays


def is_users(value: Any) -> bool:
    """Whether a value is a Python function of the user's."""
    is_function = type(value) is types.FunctionType
    return is_function and _variables.is_users_file(value.__code__.co_filename) and _variables.is_users(value)


def is_users_class(kind: type) -> bool:
    """Whether the attributes of a class and of its objects are the user's variables."""
    if kind not in _of_user:
        _of_user[kind] = kind is types.SimpleNamespace or _variables.is_users(kind)
    return _of_user[kind]


def called(value: Any) -> tuple[types.FunctionType, tuple, dict] | None:
    """The user's function that runs when a value is called, with the arguments that are bound already."""
    if is_users(value):
        return value, (), {}
    if isinstance(value, functools.partial):
        inner = called(value.func)
        return inner and (inner[0], (*inner[1], *value.args), inner[2] | value.keywords)
    if isinstance(value, types.MethodType):
        function, owner = value.__func__, value.__self__
    elif isinstance(value, type):
        return None
    elif callable(value) and is_users_class(type(value)) and not _torch.is_a(value, "nn.Module"):
        function, owner = inspect.getattr_static(type(value), "__call__"), value
    else:
        return None
    function = inspect.unwrap(function, stop=lambda x: is_users(x) or hasattr(x, "cache_info"))  # as Flax wraps them
    return (function, (owner,), {}) if is_users(function) else None


def is_of(value: Any, *packages: str) -> bool:
    """Whether a function or a class is defined in one of these packages."""
    return str(getattr(value, "__module__", "")).partition(".")[0] in packages


def is_initialiser(argument: Any) -> bool:
    """Whether the argument of a layer makes initial parameters, as `kernel_init` of Flax and `w_init` of Haiku do."""
    return isinstance(argument, str) and _INITIALISER.fullmatch(argument) is not None


def entries(root: Any) -> list[tuple[Any, str]]:
    """The user's callables that a library's code holds, each with the argument that it was given as, or ""."""
    found: dict[int, tuple[Any, str]] = {}
    seen: dict[int, Any] = {}  # they stay alive, so that their ids stay theirs
    waiting: list[tuple[Any, str]] = [(root, "")]
    while waiting:
        value, argument = waiting.pop()
        if id(value) in found and not found[id(value)][1]:
            found[id(value)] = value, argument
        if id(value) in seen or issubclass(type(value), _PLAIN | np.ndarray | types.ModuleType):
            continue
        seen[id(value)] = value
        with contextlib.suppress(Exception):  # an object may run code of its own when it is looked at
            if called(value):
                found[id(value)] = value, argument
                continue
            for name, part in _held_by(value):
                if name not in _ONCE and not is_initialiser(name):
                    waiting.append((part, name if name in _ARGUMENTS else argument if callable(value) else ""))
    return list(found.values())


def _held_by(value: Any) -> Iterable[tuple[Any, Any]]:
    """The parts of a library's value among which a function may be, with their names."""
    if isinstance(value, types.FunctionType):
        return () if "converted" in (_marks.of(value).facts or {}) else _variables.closure_of(value).items()
    if isinstance(value, type):  # such as a layer of Flax
        return [("", vars(value).get("__call__"))] if is_users_class(value) else ()
    if isinstance(value, functools.partial):
        return *enumerate((value.func, *value.args)), *value.keywords.items()
    if isinstance(value, types.MethodType):
        return enumerate((value.__func__, value.__self__))
    if isinstance(value, Record) or (isinstance(value, tuple) and hasattr(value, "_fields")):
        return _variables.members(value).items()
    if isinstance(value, tuple | list | dict):
        return itertools.islice(value.items() if isinstance(value, dict) else enumerate(value), _MOST)
    if callable(value) and hasattr(value, "__wrapped__"):
        return () if hasattr(value, "cache_info") else [("", value.__wrapped__)]
    if dataclasses.is_dataclass(value):
        held = getattr(value, "__dict__", None)  # `getattr` would make a field that is computed when it is first used
        names = [field.name for field in dataclasses.fields(value)]
        return [(name, held.get(name) if held else getattr(value, name, None)) for name in names]
    return getattr(value, "__dict__", {}).items() if _variables.package_of(value) == "jfed" else ()


def is_generator(value: Any) -> bool:
    """Whether a value is a random generator of the host."""
    return isinstance(value, np.random.Generator | np.random.RandomState | random.Random) or _torch.is_a(
        value, "Generator"
    )


def is_trained(value: Any) -> bool:
    """Whether a value is a module or an optimizer of PyTorch."""
    return _torch.is_a(value, "nn.Module") or _torch.is_a(value, "optim.Optimizer")


def global_generators() -> dict[str, Any]:
    """The generators behind `np.random.normal`, `random.random` and `torch.rand`, by their package."""
    of_torch = {"torch": sys.modules["torch"].default_generator} if "torch" in sys.modules else {}
    return {"numpy": np.random.mtrand._rand, "random": random.random.__self__, **of_torch}  # type: ignore[attr-defined]


def holds_tracer(value: Any) -> bool:
    """Whether there is a traced array in a tree."""
    with contextlib.suppress(Exception):  # JAX cannot sort the keys of every dict
        return any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(value))
    return False


class Snapshot:
    """The variables that some callables of the user's reach, as they are now."""

    def __init__(self, roots: Iterable[Any]):
        self.holders: dict[int, Any] = {}
        self._before: dict[int, Mapping] = {}
        waiting, entries_so_far = collections.deque(roots), 0
        while waiting and len(self.holders) < _MOST:  # the nearest first, since a data set may hold many objects
            value = waiting.popleft()
            if id(value) in self.holders or issubclass(type(value), _PLAIN):
                continue
            self.holders[id(value)] = value
            with contextlib.suppress(Exception):  # an object may run code of its own when it is looked at
                if entries_so_far > _ENTRIES and isinstance(value, CONTAINERS | tuple) and len(value) > _FEW:
                    continue
                self._before[id(value)] = slots = _slots(value)
                entries_so_far += len(slots)
                waiting += self._parts(value, slots)

    def names_any(self, words: frozenset[str]) -> bool:
        """Whether one of the user's functions has one of these words."""
        return any(words.intersection(_variables.words_in(x.__code__)) for x in self.holders.values() if is_users(x))

    def changes(self) -> dict[Place, tuple[Any, Any]]:
        """The former and the present value of each variable that has changed since."""
        changes = {}
        for number, before in self._before.items():
            with contextlib.suppress(Exception):
                after = _slots(self.holders[number])
                for key in before.keys() | after.keys():
                    old, new = before.get(key, MISSING), after.get(key, MISSING)
                    is_plain = key is WHOLE or (isinstance(old, _PLAIN) and isinstance(new, _PLAIN))
                    if old is not new and (not is_plain or old != new):
                        changes[number, key] = old, new
        return changes

    def _parts(self, value: Any, slots: Mapping) -> list[Any]:
        if is_users(value):
            words = set(_variables.words_in(value.__code__))
            named = self._named(value.__globals__, words)
            for module in [x for x in (*named, *_variables.closure_of(value).values()) if inspect.ismodule(x)]:
                named += self._named(vars(module), words) if _variables.is_users(module) else []
            return [*named, *(value.__closure__ or ()), value.__defaults__, value.__kwdefaults__, *slots.values()]
        if isinstance(value, types.MethodType | types.BuiltinMethodType):
            return [value.__self__, getattr(value, "__func__", None)]
        if isinstance(value, functools.partial):
            return [value.func, value.args, value.keywords]
        if isinstance(value, staticmethod | classmethod | property):
            return [value.fget if isinstance(value, property) else value.__func__]
        if WHOLE in slots or isinstance(value, types.ModuleType):
            return []
        if isinstance(value, type):
            return [*value.__bases__, *slots.values()] if is_users_class(value) else []
        if slots or is_users_class(type(value)):
            return [type(value), *slots.values()]
        return [entry for entry, _ in entries(value)] if callable(value) else []

    def _named(self, scope: dict[str, Any], words: set[str]) -> list[Any]:
        """Notes the variables of a module, and returns those that a function names."""
        self.holders[id(scope)] = scope
        self._before.setdefault(id(scope), _slots(scope))
        return [scope[word] for word in words & scope.keys()]


def _slots(value: Any) -> Mapping:
    """What a value holds now, by key."""
    if isinstance(value, types.CellType):
        return {"": value.cell_contents}
    if isinstance(value, Record):
        return value._asdict()
    if isinstance(value, CONTAINERS | tuple):
        if len(value) > _MOST or isinstance(value, set):
            return {WHOLE: len(value)}
        return dict(value) if isinstance(value, dict) else dict(enumerate(value))
    if (state := _state(value)) is not None:
        return {WHOLE: state}
    if is_users(value) or is_users_class(value if isinstance(value, type) else type(value)):
        return {name: x for name, x in _variables.members(value).items() if not name.startswith("_jfed")}
    return {}


def _state(value: Any) -> Hashable | None:
    """What changes with an array, a generator, an iterator, or a module or an optimizer of PyTorch."""
    if isinstance(value, np.ndarray):
        return value.flat[:: value.size // _MOST + 1].tobytes()
    if isinstance(value, np.random.RandomState):
        state: Any = value.get_state(legacy=False)
        return tuple(np.asarray(x).tobytes() for x in jax.tree.leaves(state))
    if _torch.is_a(value, "nn.Module"):
        return tuple(map(_python_state.contents, value.parameters()))
    if _torch.is_a(value, "optim.Optimizer"):
        return tuple(_python_state.contents(x) for one in value.state.values() for x in one.values() if x is not None)
    if isinstance(value, Iterator) and not is_users_class(type(value)):
        return _position(value)
    return _python_state.contents(value) if is_generator(value) or _torch.is_a(value, "Tensor") else None


def _position(iterator: Any) -> Hashable:
    """How far an iterator has come, as far as Python shows that."""
    if isinstance(iterator, itertools.count):
        return repr(iterator)
    if isinstance(iterator, types.GeneratorType):
        frame = iterator.gi_frame
        held = [x if isinstance(x, _PLAIN) else id(x) for x in frame.f_locals.values()] if frame else []
        return frame and frame.f_lasti, *held
    inner = [x for x in gc.get_referents(iterator) if isinstance(x, Iterator | list)]
    return operator.length_hint(iterator), *(len(x) if isinstance(x, list) else _position(x) for x in inner)
