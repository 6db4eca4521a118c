"""Describes the functions of an exchange as JSON, so that a node makes them again from its own copy of the method.

No code travels. What the method reached when it was made is named by its *path*, such as `round.pulled`. A function
that the round has defined is named by its place in the code around it, with the round's variables that it reads. The
same holds for the functions within optax's transforms, and a part of `jfed.local` is named by the call that made it.
So a server can only combine functions that the node's own method names.
"""

import collections
import dataclasses
import functools
import inspect
import sys
import types
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np

from jfed._base import _origins
from jfed._storage import _snapshots
from jfed._user_code import _variables
from jfed.core import Tree

_MOST_ENTRIES = 1024  # of all arrays that the functions of an exchange read from the round
_NOT_OWN = {*_variables.LIBRARIES, *sys.stdlib_module_names}


class References:
    """What one method reaches.

    Attributes:
      values: the functions and objects, by their paths.
      classes: the user's.
      words: the names in the user's code.
    """

    def __init__(self, roots: Mapping[str, Any]):
        """`roots` are the arguments of `in_python`."""
        self._package = _variables.package_of(getattr(roots["round"], "__self__", roots["round"]))
        self.values = dict(self._walked(roots))
        self.paths = {id(value): path for path, value in self.values.items()}
        self.classes = [x for x in self.values.values() if isinstance(x, type)]
        own = {path: x for path, x in self.values.items() if inspect.isfunction(x) and self.is_own(x)}
        self.words = {word for x in own.values() for word in _variables.words_in(x.__code__, in_tuples=True)}
        self.owners = {id(code): path for path, x in own.items() for code in _codes_in(x.__code__)}
        self.cells = {id(cell): [path, name] for path, x in own.items() for name, cell in _cells_of(x).items()}

    def described(self, values: Mapping[str, Any], params: Tree) -> list:
        """Describes some named values, among whose leaves may be shapes; `params` is like the model.

        Raises:
          NotStorable: with the name of a value that cannot travel.
        """
        encoder = _Encoder(self, params)
        outline = [[name, encoder.node(x, name)] for name, x in values.items()]
        return [outline, [[str(x.dtype), x.shape, np.asarray(x).tobytes().hex()] for x in encoder.arrays]]

    def made(self, description: list, params: Tree) -> dict[str, Any]:
        """Undoes `described`; a `LookupError` names what this copy of the method lacks."""
        outline, stored = description
        arrays = [np.frombuffer(bytes.fromhex(data), dtype).reshape(shape) for dtype, shape, data in stored]
        decoder = _Decoder(self, params, arrays)
        return {name: decoder.value(node) for name, node in outline}

    def is_own(self, value: Any) -> bool:
        """Whether a function, a class or a module is the user's, as is the package of a round that is installed."""
        is_installed = _package_of(value) == self._package and self._package not in _NOT_OWN
        return is_installed or _variables.is_users(value)

    def is_trusted(self, value: Any) -> bool:
        """Whether a function, a class or an object is the user's, or of a library that only computes."""
        if isinstance(value, functools.partial):
            return self.is_trusted(value.func)
        owner = value if isinstance(value, type) or inspect.isfunction(value) else type(value)
        return _package_of(owner) in (*_variables.LIBRARIES, "jaxlib") or self.is_own(owner)

    def _walked(self, roots: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        """Each function and object that the roots reach, with its shortest path, which is the same under any Python."""
        waiting, seen = collections.deque(roots.items()), dict[int, Any]()
        while waiting:
            path, value = waiting.popleft()
            if id(value) in seen or isinstance(value, str | bytes | int | float | np.ndarray | np.generic | None):
                continue
            seen[id(value)] = value
            if self.is_trusted(value) and not isinstance(value, jax.Array | types.ModuleType):
                yield path, value
            waiting.extend((f"{path}.{name}", x) for name, x in self._held_by(value).items())

    def _held_by(self, value: Any) -> Mapping[Any, Any]:
        """What a value holds by name; the functions of libraries stay closed."""
        if inspect.isfunction(value):
            return self._named_by(value) if self.is_own(value) else {}
        if inspect.ismethod(value):
            return {"self": value.__self__}
        if isinstance(value, functools.partial):
            return {"func": value.func, "args": value.args, "keywords": value.keywords}
        if isinstance(value, type):
            bases = [base for base in reversed(value.__mro__) if self.is_own(base)]
            attributes = [pair for base in bases for pair in _variables.defined_in(base).items()]
            return {name: inspect.unwrap(x) for name, x in attributes if callable(x)}
        if type(value) in (list, tuple):
            return dict(enumerate(value))
        if self.is_own(type(value)):
            return {**_variables.members(value), "class": type(value)}
        is_record = isinstance(value, tuple | dict) or dataclasses.is_dataclass(value)
        return _variables.members(value) if is_record else {}

    def _named_by(self, function: types.FunctionType) -> dict[str, Any]:
        """The variables of a function, and of the user's modules among them only the attributes that it names."""
        words = sorted({*_variables.words_in(function.__code__, in_tuples=True)})
        variables = {name: function.__globals__[name] for name in words if name in function.__globals__}
        variables |= _variables.closure_of(function) | {"defaults": (function.__defaults__, function.__kwdefaults__)}
        waiting, seen = list(variables.items()), set[int]()
        for path, x in waiting:
            if isinstance(x, types.ModuleType) and self.is_own(x) and id(x) not in seen:
                seen.add(id(x))
                waiting += [(f"{path}.{name}", vars(x)[name]) for name in words if name in vars(x)]
        return dict(waiting)


class _Encoder(_snapshots.Encoder):
    def __init__(self, references: References, params: Tree):
        super().__init__(_snapshots.Known([], references.classes), adds_objects=False)
        self._references = references
        self._model: Any = jax.tree.structure(params)

    def _of_object(self, value: Any, path: str) -> list | None:
        if id(value) in self._references.paths:
            return ["known", self._references.paths[id(value)]]
        if isinstance(value, jax.ShapeDtypeStruct):
            return ["shape", value.shape, "key" if _is_key(value) else str(value.dtype)]
        if self._is_model(value):  # whose containers may be of any library
            return ["model", [self.node(x, path) for x in jax.tree.leaves(value)]]
        if isinstance(value, functools.partial):
            return ["partial", self.node([value.func, value.args, value.keywords], path)]
        if inspect.ismethod(value):
            return ["method", self.node(value.__self__, path), value.__name__]
        if (origin := _origins.of(value)) and _origins.public_name(origin.factory).startswith("local."):
            return self._of_call(origin, value, path)
        return self._of_function(value, path) if inspect.isfunction(value) else None

    def _of_array(self, value: Any) -> list | None:
        node = super()._of_array(value)
        return node if sum(x.size for x in self.arrays) <= _MOST_ENTRIES else None

    def _is_model(self, value: Any) -> bool:
        leaves, structure = jax.tree.flatten(value) if self._model.num_nodes > 1 else ([], None)
        return structure == self._model and all(isinstance(x, jax.ShapeDtypeStruct) for x in leaves)

    def _of_call(self, origin: _origins.Origin, value: Any, path: str) -> list:
        name = getattr(value, "__qualname__", None)  # if it is one function of a record
        return ["local", origin.factory.__name__, self.node([origin.args, origin.kwargs], path), name]

    def _of_function(self, function: types.FunctionType, path: str) -> list | None:
        code = function.__code__
        if id(code) in self._references.owners:
            owner = ["known", self._references.owners[id(code)]]
        elif _variables.package_of(function) == "optax":
            owner = ["optax", function.__globals__["__name__"], code.co_qualname.partition(".")[0]]
        else:
            return None
        alike = [one for one in _codes_in(_owner(self._references, owner).__code__) if one.co_name == code.co_name]
        place = next((i for i, one in enumerate(alike) if one is code), None)
        if place is None:
            return None
        cells, variables = self._references.cells, _variables.closure_of(function)
        own = {name: cells[id(cell)] for name, cell in _cells_of(function).items() if id(cell) in cells}
        sent = [
            [name, self.node(x, f"{path} reads `{name}`, which")] for name, x in variables.items() if name not in own
        ]
        defaults = self.node([function.__defaults__, function.__kwdefaults__], f"{path} has a default that")
        return ["function", owner, code.co_name, place, own, sent, defaults]


class _Decoder(_snapshots.Decoder):
    def __init__(self, references: References, params: Tree, arrays: list[np.ndarray]):
        super().__init__(arrays, _snapshots.Known([], references.classes))
        self._references = references
        self._model: Any = jax.tree.structure(params)

    def _made(self, node: list) -> Any:
        match node:
            case ["known", path]:
                return self._references.values[path]
            case ["shape", shape, dtype]:
                return jax.ShapeDtypeStruct(shape, jax.random.key(0).dtype if dtype == "key" else np.dtype(dtype))
            case ["model", leaves]:
                return self._model.unflatten([self.value(x) for x in leaves])
            case ["partial", parts]:
                function, args, keywords = self.value(parts)
                return functools.partial(function, *args, **keywords)
            case ["method", holder, name]:
                return self._method(self.value(holder), name)
            case ["local", factory, arguments, name]:
                args, kwargs = self.value(arguments)
                return _of_local(factory, args, kwargs, name)
            case ["function", owner, name, place, own, sent, defaults]:
                return self._function(_owner(self._references, owner), name, place, own, sent, defaults)
        value = super()._made(node)
        is_inert = self._references.is_trusted(value) and not callable(value)
        if node[0] == "record" and not (is_inert or self._references.is_own(type(value))):
            raise LookupError(type(value).__name__)
        return value

    def _method(self, holder: Any, name: str) -> types.MethodType:
        """A method that the user's code names, of an object that it has or of one of its own classes."""
        references, function = self._references, inspect.getattr_static(type(holder), name, None)
        is_known = id(holder) in references.paths or references.is_own(type(holder))
        if not (inspect.isfunction(function) and is_known and name in references.words):
            raise LookupError(name)
        return types.MethodType(function, holder)

    def _function(
        self, owner: types.FunctionType, name: str, place: int, own: dict, sent: list, defaults: Any
    ) -> types.FunctionType:
        alike = [code for code in _codes_in(owner.__code__) if code.co_name == name]
        if place >= len(alike):
            raise LookupError(f"{owner.__name__}.{name}")
        cells = {variable: types.CellType(self.value(x)) for variable, x in sent}
        cells |= {variable: _cells_of(self._references.values[path])[key] for variable, (path, key) in own.items()}
        closure = tuple(cells[variable] for variable in alike[place].co_freevars)
        function = types.FunctionType(alike[place], owner.__globals__, closure=closure)
        function.__defaults__, function.__kwdefaults__ = self.value(defaults)
        return function


def _owner(references: References, node: list) -> types.FunctionType:
    """The function in whose code another is defined."""
    if node[0] == "known":
        return references.values[node[1]]
    _, module, name = node
    function = inspect.unwrap(vars(sys.modules[module])[name])
    if not inspect.isfunction(function) or _variables.package_of(function) != "optax":
        raise LookupError(f"{module}.{name}")
    return function


def _package_of(value: Any) -> str:
    """Of a function, a class or a module."""
    if inspect.isfunction(value):
        return _variables.package_of(value)
    return (value.__name__ if isinstance(value, types.ModuleType) else str(value.__module__)).partition(".")[0]


def _of_local(factory: str, args: tuple, kwargs: dict, name: str | None) -> Any:
    """What a public factory of `jfed.local` returns, or its function of that name."""
    package = sys.modules["jfed.local"]
    if factory not in package.__all__:
        raise LookupError(f"local.{factory}")
    made = getattr(package, factory)(*args, **kwargs)
    if name is None or callable(made):
        return made
    return {getattr(x, "__qualname__", None): x for x in made}[name]


def _codes_in(code: types.CodeType) -> Iterator[types.CodeType]:
    """Some code, and that of all functions which it defines."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _codes_in(constant)


def _cells_of(function: types.FunctionType) -> dict[str, types.CellType]:
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def _is_key(x: jax.ShapeDtypeStruct) -> bool:
    return jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key)
