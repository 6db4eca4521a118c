"""Copies and stores Python values whose structure changes, such as a growing list of arrays, without pickle.

A value becomes an *outline*, which is JSON, and a list of arrays. A node of the outline is a number, a text or None as
it is, or a list that begins with its kind. Classes are looked up among known ones and in loaded modules, and only
named tuples and dataclasses are made, without calling their code.

The bytes of a stored value are the length of a header in 8 bytes, the header as JSON, and then the bytes of each array.
"""

import collections
import dataclasses
import json
import sys
import types
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed._host import _torch
from jfed._storage import _formats
from jfed._training import _chacha20
from jfed.core import Tree

Encoded = tuple[Any, list[Any]]
"""An outline, and its arrays of numpy or JAX."""

_OBJECTS = "nn.Module", "optim.Optimizer", "optim.lr_scheduler.LRScheduler"
_SEQUENCES = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
_MAPPINGS = {kind.__name__: kind for kind in (dict, collections.OrderedDict, collections.Counter)}
_DEFAULTS = {kind.__name__: kind for kind in (list, dict, set, int, float)}  # of a defaultdict


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True, eq=False)
class Snapshot:
    """A value that nobody changes any more. In a pytree it has no leaves, and checkpoints store it whole."""

    value: Any = dataclasses.field(repr=False)


class Known(NamedTuple):
    """What a value may hold, and an outline cannot make."""

    objects: list[Any]  # PyTorch's modules, optimizers and trained tensors; an outline has only their contents
    classes: list[type]  # that no module need have, such as those defined in a function


class NotStorable(ValueError):
    """A part of a value cannot be stored; the text is its path and what it is."""

    def __init__(self, text: str, fix: str = ""):
        super().__init__(text)
        self.fix = fix  # a sentence without its full stop, if the caller's usual fix would not help


def is_snapshot(node: Any) -> bool:
    """Whether a node of a pytree is a `Snapshot`."""
    return isinstance(node, Snapshot)


def holds(tree: Tree) -> bool:
    """Whether a pytree has a `Snapshot`, as the state of a method whose round is Python does."""
    return any(map(is_snapshot, jax.tree.leaves(tree, is_leaf=is_snapshot)))


def encoded(value: Any, known: Known | None = None, *, adds_objects: bool = False) -> Encoded:
    """Takes a value apart; its arrays are not copied.

    Args:
      value: containers of arrays, tensors, numbers and texts.
      known: what else it may hold.
      adds_objects: whether its objects are added to the known ones.

    Returns:
      Its outline and arrays.

    Raises:
      NotStorable: for any other part.
    """
    encoder = Encoder(known or Known([], []), adds_objects)
    return encoder.node(value, ""), encoder.arrays


def decoded(parts: Encoded, known: Known | None = None) -> Any:
    """Makes a value anew, with copies of numpy's arrays; what was one list or array in several places is one again.

    Args:
      parts: of `encoded`.
      known: as in `encoded`; its objects get their contents. Without it, contents stand for objects, and
        namespaces for the records of unknown classes.

    Returns:
      The value.
    """
    outline, arrays = parts
    return Decoder(arrays, known).value(outline)


def to_bytes(snapshot: Snapshot) -> np.ndarray:
    """The bytes of a snapshot, uint8."""
    outline, arrays = encoded(snapshot.value)
    arrays = [np.asarray(x, order="C") for x in arrays]
    header = {"format": _formats.SNAPSHOT, "outline": outline, "arrays": [[str(x.dtype), x.shape] for x in arrays]}
    text = json.dumps(header).encode()
    start = np.frombuffer(len(text).to_bytes(8, "little") + text, np.uint8)
    return np.concatenate([start, *(x.reshape(-1).view(np.uint8) for x in arrays)])


def from_bytes(stored: np.ndarray) -> Snapshot:
    """Undoes `to_bytes`."""
    place = 8 + int.from_bytes(stored[:8].tobytes(), "little")
    header, arrays = json.loads(stored[8:place].tobytes()), []
    _formats.check("The state of this checkpoint", header["format"], _formats.SNAPSHOT)
    for dtype, shape in header["arrays"]:
        arrays.append(np.ndarray(shape, np.dtype(dtype), stored, place))
        place += arrays[-1].nbytes
    return Snapshot(decoded((header["outline"], arrays)))


class Encoder:
    """Makes the outline of values; a subclass may know further objects."""

    def __init__(self, known: Known, adds_objects: bool):
        self.arrays: list[Any] = []
        self._objects, self._classes, self._adds_objects = known.objects, known.classes, adds_objects
        self._done: dict[int, tuple[int, Any]] = {}  # by id: its number, and itself, so that its id stays its own
        self._open: set[int] = set()

    def node(self, value: Any, path: str) -> Any:
        """The outline of a value, which errors call by its `path`."""
        if value is None or type(value) in (bool, int, float, str):
            return value
        if id(value) in self._done:
            return ["again", self._done[id(value)][0]]
        if id(value) in self._open:
            raise NotStorable(f"{path} contains itself", "Remove this circular reference")
        self._open.add(id(value))
        node = self._of_object(value, path) or self._of_array(value) or self._of_container(value, path)
        self._open.remove(id(value))
        self._done[id(value)] = len(self._done), value
        return node

    def _of_object(self, value: Any, path: str) -> list | None:
        is_trained = _torch.is_a(value, "Tensor") and value.requires_grad and value.is_leaf
        if not is_trained and not any(_torch.is_a(value, kind) for kind in _OBJECTS):
            return None
        if not any(value is known for known in self._objects):
            if not self._adds_objects:
                raise NotStorable(f"{path} is a {type(value).__name__} that the function `state` has not made")
            self._objects.append(value)
        number = next(i for i, known in enumerate(self._objects) if known is value)
        contents = _plain(value.detach() if is_trained else value.state_dict())
        modes = [layer.training for layer in value.modules()] if _torch.is_a(value, "nn.Module") else []
        return ["object", number, self.node(contents, path), modes]

    def _of_array(self, value: Any) -> list | None:
        array: Any
        if _torch.is_a(value, "Tensor"):
            kind, array = ["tensor"], _torch.array(value)
        elif isinstance(value, jax.Array) and jnp.issubdtype(value.dtype, jax.dtypes.prng_key):
            kind, array = ["key", str(jax.random.key_impl(value))], jax.random.key_data(value)
        elif isinstance(value, jax.Array):
            kind, array = ["jax"], jnp.asarray(value, value.dtype) if value.weak_type else value
        elif (type(value) is np.ndarray or isinstance(value, np.generic)) and _has_plain_dtype(value):
            kind, array = ["numpy" if isinstance(value, np.ndarray) else "scalar"], np.asarray(value)
        else:
            return None
        self.arrays.append(array)
        return [*kind, len(self.arrays) - 1]

    def _of_container(self, value: Any, path: str) -> list:
        kind = type(value)
        if isinstance(value, set | frozenset | dict) and any(map(_has_tensor, value)):
            fix = "Use a Python number as the key, such as int(key), since tensors are hashed by identity"
            raise NotStorable(f"{path} has a tensor as a key", fix)
        if kind in _SEQUENCES.values():
            return [kind.__name__, self._entries(value, path)]
        if kind is collections.deque:
            return ["deque", self._entries(value, path), value.maxlen]
        if kind in _MAPPINGS.values():
            return [kind.__name__, self._pairs(value, path)]
        if kind is collections.defaultdict and value.default_factory in _DEFAULTS.values():
            return ["defaultdict", self._pairs(value, path), value.default_factory.__name__]
        if kind is types.SimpleNamespace:
            return ["namespace", self._fields(vars(value), path)]
        if isinstance(value, tuple) and hasattr(kind, "_fields"):
            fields = dict(zip(value._fields, value, strict=True))  # type: ignore[attr-defined]
        elif dataclasses.is_dataclass(kind):
            fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
            fields |= getattr(value, "__dict__", {})
        elif kind is np.ndarray:
            raise NotStorable(f"{path} is a ndarray of {value.dtype}", "Use a list, or arrays of plain numbers")
        else:
            raise NotStorable(f"{path} is a {kind.__name__}")
        if class_named(kind.__module__, kind.__qualname__, self._classes) is not kind:
            fix = "Define the class at the top level of its file"
            raise NotStorable(f"{path} is a {kind.__name__}, whose class is defined within a function", fix)
        return ["record", self._fields(fields, path), kind.__module__, kind.__qualname__]

    def _entries(self, values: Any, path: str) -> list:
        return [self.node(x, f"{path}[{i}]") for i, x in enumerate(values)]

    def _pairs(self, values: dict, path: str) -> list:
        return [
            [self.node(key, f"{path} has a key that"), self.node(x, f"{path}[{key!r}]")] for key, x in values.items()
        ]

    def _fields(self, values: dict[str, Any], path: str) -> list:
        return [[name, self.node(x, f"{path}.{name}")] for name, x in values.items()]


class Decoder:
    """Makes the values of an outline."""

    def __init__(self, arrays: list[Any], known: Known | None):
        self._arrays, self._known = arrays, known
        self._done: list[Any] = []

    def value(self, node: Any) -> Any:
        """Undoes `Encoder.node`."""
        if not isinstance(node, list):
            return node
        if node[0] == "again":
            return self._done[node[1]]
        value = self._made(node)
        self._done.append(value)
        return value

    def _made(self, node: list) -> Any:
        match node:
            case ["numpy", number]:
                return np.array(self._arrays[number], order="C")
            case ["scalar", number]:
                return self._arrays[number][()]
            case ["tensor", number]:
                return _torch.tensor(self._arrays[number])
            case ["jax", number]:
                return _on_device(self._arrays[number])
            case ["key", impl, number]:
                return jax.random.wrap_key_data(_on_device(self._arrays[number]), impl=_chacha20.generator_named(impl))
            case ["object", number, contents, modes]:
                contents = self.value(contents)
                return contents if self._known is None else _loaded(self._known.objects[number], contents, modes)
            case ["deque", entries, longest]:
                return collections.deque(map(self.value, entries), longest)
            case ["defaultdict", pairs, default]:
                return collections.defaultdict(_DEFAULTS[default], self._dict(pairs))
            case ["namespace", pairs]:
                return types.SimpleNamespace(**self._dict(pairs))
            case ["record", pairs, module, name]:
                return _record(module, name, self._dict(pairs), self._known)
            case [kind, pairs] if kind in _MAPPINGS:
                return _MAPPINGS[kind](self._dict(pairs))
        kind, entries = node
        return _SEQUENCES[kind](map(self.value, entries))

    def _dict(self, pairs: list) -> dict:
        return {self.value(key): self.value(x) for key, x in pairs}


def _plain(contents: Any) -> Any:
    """A `state_dict` without the trained tensors that it may refer to; JAX could not sort an optimizer's keys."""
    return _torch.package().utils._pytree.tree_map_only(_torch.package().Tensor, lambda x: x.detach(), contents)


def _has_tensor(key: Any) -> bool:
    return any(map(_has_tensor, key)) if isinstance(key, tuple) else _torch.is_a(key, "Tensor")


def _has_plain_dtype(x: Any) -> bool:
    return not x.dtype.hasobject and x.dtype.fields is None


def _on_device(x: Any) -> jax.Array:
    return x if isinstance(x, jax.Array) else jnp.array(x)


def _loaded(target: Any, contents: Any, modes: list[bool]) -> Any:
    """Gradients are not stored, so they never outlast a round."""
    if _torch.is_a(target, "Tensor"):
        target.data, target.grad = contents.to(target.device), None
        return target
    target.load_state_dict(contents)
    if modes:
        target.zero_grad()
        for layer, training in zip(target.modules(), modes, strict=True):
            layer.training = training
    return target


def class_named(module: str, name: str, classes: list[type]) -> Any:
    """Finds a class or a function; it reads only what modules and classes hold, so that no code of theirs runs."""
    found = sys.modules.get(module)
    for word in name.split("."):
        found = getattr(found, "__dict__", {}).get(word)
    return next((kind for kind in classes if kind.__qualname__ == name), found)


def _record(module: str, name: str, fields: dict[str, Any], known: Known | None) -> Any:
    kind = class_named(module, name, known.classes if known else [])
    if kind is None and known is None:
        return types.SimpleNamespace(**fields)
    if isinstance(kind, type) and issubclass(kind, tuple) and getattr(kind, "_fields", None) == tuple(fields):
        return tuple.__new__(kind, fields.values())
    if not isinstance(kind, type) or not dataclasses.is_dataclass(kind):
        raise ValueError(
            f"The saved state contains a {module}.{name} with the fields {list(fields)}, but no such class is loaded. "
            "Import or define this class at the top of the method's file, with the fields that it had when the run "
            "began."
        )
    record = object.__new__(kind)
    for field, x in fields.items():
        object.__setattr__(record, field, x)
    return record
