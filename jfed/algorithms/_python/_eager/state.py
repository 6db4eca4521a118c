"""Stores what a client in plain Python keeps from round to round, without pickle.

Beside all that a `Snapshot` holds, it takes the objects of PyTorch, scikit-learn and the user apart into their
attributes, and makes them again without calling their code. What a client is given anew in each round, and whatever
else its constructor has made that cannot be stored, is named by its *path* among these. The objects that a
constructor has made get their stored contents in place, since hooks and closures may hold them.
"""

import collections
import inspect
import json
import random
import types
from collections.abc import Iterator, Mapping, Set
from typing import Any

import jax
import numpy as np

from jfed._host import _torch
from jfed._storage import _snapshots
from jfed._user_code import _variables
from jfed.algorithms._python._eager import remade

Stored = dict[str, tuple[str, list[Any]]]
"""For each part of a state, an outline as JSON and its arrays."""

OF_OBJECT = "object."
"""Begins the paths of the attributes of a client's object."""

_LIBRARIES = "torch", "torchvision", "timm", "sklearn", "argparse"
_OF_DATA = "dataset "  # begins the paths of the arrays of a client's examples
_FILLED = list, dict, collections.OrderedDict, collections.defaultdict
_PLAIN = str | bytes | int | float | np.ndarray | np.generic | jax.Array | None


class Surroundings:
    """What exists anew in each call of a client, before it gets its state.

    Attributes:
      values: those that are not stored, by their paths.
      made: all others.
      classes: the user's, which no module need have.
    """

    def __init__(self, roots: Mapping[str, Any], shared: Set[int], classes: list[type], named: Mapping[str, Any]):
        """Takes the client's arguments and attributes, the ids of what it shares, and the variables that it reads."""
        self._shared = shared
        reached = list(self._walked(roots))
        self.values = {path: x for path, x in reached if id(x) in shared or not _is_storable(x)}
        self.made = {path: x for path, x in reached if path not in self.values}
        self.values |= {name: x for name, x in named.items() if not (isinstance(x, _PLAIN) or _is_storable(x))}
        self.classes = [*classes, *{type(x) for _, x in reached if _variables.is_users(type(x))}]

    def stored(self, parts: Mapping[str, dict]) -> Stored:
        """Takes some dicts apart; raises `NotStorable` with the path of what it cannot store."""
        stored = {}
        for name, part in parts.items():
            encoder = _Encoder(self)
            outline = json.dumps(encoder.node(dict(part), f"`{name}`"))
            stored[name] = outline, [x if isinstance(x, jax.Array) else np.array(x) for x in encoder.arrays]
        return stored

    def restored(self, stored: Stored, name: str) -> dict[str, Any]:
        """Makes one of these dicts again; without any surroundings, None stands for their values."""
        if name not in stored:
            return {}
        outline, arrays = stored[name]
        return dict(_Decoder(self, arrays).value(json.loads(outline)))

    def of_constructor(self) -> dict[str, Any]:
        """The attributes and their parts that cannot be stored, and so begin anew in each round, by their paths."""
        own = {path: x for path, x in self.values.items() if path.startswith(OF_OBJECT) and id(x) not in self._shared}
        return {path.removeprefix(OF_OBJECT): x for path, x in own.items()}

    def checksums(self) -> dict[str, remade.Checksum]:
        """Of each of those, without what it holds of the stored and the shared objects."""
        others = {*self._shared, *map(id, self.made.values())}
        return {path: remade.checksum(x, others) for path, x in self.of_constructor().items()}

    def _walked(self, roots: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        waiting, seen = collections.deque(roots.items()), dict[int, Any]()
        while waiting:
            path, value = waiting.popleft()
            if isinstance(value, _PLAIN) and id(value) not in self._shared or id(value) in seen:
                continue
            seen[id(value)] = value
            yield path, value
            if id(value) not in self._shared:
                waiting.extend((f"{path}.{name}", x) for name, x in _parts(value))


class _Encoder(_snapshots.Encoder):
    def __init__(self, surroundings: Surroundings):
        super().__init__(_snapshots.Known([], surroundings.classes), adds_objects=False)
        tensors = {path: x for path, x in surroundings.values.items() if _torch.is_a(x, "Tensor")}
        changed = {path for path, x in tensors.items() if path.startswith(_OF_DATA) and x._version}  # in place
        self._paths = {id(x): path for path, x in surroundings.values.items() if path not in changed}

        self._made = {id(x): path for path, x in surroundings.made.items()}

    def _of_object(self, value: Any, path: str) -> list | None:
        if id(value) in self._paths:
            return ["given", self._paths[id(value)]]
        if id(value) in self._made and (type(value) in _FILLED or _is_open(value) or _torch.is_a(value, "Tensor")):
            return ["into", self._made[id(value)], self._of_own(value, path) or self._of_container(value, path)]
        if _torch.is_a(value, "Tensor") and value._backward_hooks:
            raise _snapshots.NotStorable(
                f"{path} is a tensor with a backward hook that was registered outside the constructor"
            )
        return self._of_own(value, path)

    def _of_own(self, value: Any, path: str) -> list | None:
        if _torch.is_a(value, "Tensor"):
            is_parameter, is_trained = _torch.is_a(value, "nn.Parameter"), value.requires_grad and value.is_leaf
            return ["of torch", self._of_array(value), str(value.device), is_parameter, is_trained]
        if _torch.is_a(value, "device") or _torch.is_a(value, "dtype") or _torch.is_a(value, "Size"):
            return [type(value).__name__, list(value) if isinstance(value, tuple) else str(value)]
        if type(value) is range:
            return ["range", [value.start, value.stop, value.step]]
        if (drawn := _of_generator(value)) is not None:
            return ["generator", drawn[0], self.node(drawn[1], path)]
        if _has_name(value):
            return ["named", value.__module__, value.__name__ if inspect.isbuiltin(value) else value.__qualname__]
        if type(value) in (dict, collections.defaultdict) and any(_torch.is_a(key, "Tensor") for key in value):
            return ["by parameter", self._pairs(value, path)]  # the state of an optimizer
        if _is_open(value):
            kind = type(value)
            if _snapshots.class_named(kind.__module__, kind.__qualname__, self._classes) is not kind:
                raise _snapshots.NotStorable(f"{path} is a {kind.__name__}, whose class is defined within the client")
            return ["instance", self._fields(_attributes(value), path), kind.__module__, kind.__qualname__]
        return None


class _Decoder(_snapshots.Decoder):
    def __init__(self, surroundings: Surroundings, arrays: list[Any]):
        super().__init__(arrays, _snapshots.Known([], surroundings.classes))
        self._surroundings = surroundings

    def _made(self, node: list) -> Any:
        match node:
            case ["given", path]:
                return self._given(path)
            case ["into", path, contents]:
                return _filled(self._surroundings.made.get(path), self._made(contents))
            case ["of torch", array, device, is_parameter, is_trained]:
                tensor = super()._made(array).to(_available(device))
                return (
                    _torch.package().nn.Parameter(tensor, is_trained)
                    if is_parameter
                    else tensor.requires_grad_(is_trained)
                )
            case ["device", name]:
                return _torch.package().device(name)
            case ["dtype", name]:
                return getattr(_torch.package(), name.removeprefix("torch."))
            case ["Size", lengths]:
                return _torch.package().Size(lengths)
            case ["range", bounds]:
                return range(*bounds)
            case ["generator", kind, state]:
                return _generator(kind, self.value(state))
            case ["named", module, name]:
                return self._found(module, name)
            case ["by parameter", pairs]:
                return collections.defaultdict(dict, self._dict(pairs))
            case ["instance", fields, module, name]:
                instance = object.__new__(self._found(module, name))
                vars(instance).update(self._dict(fields))
                return instance
        return super()._made(node)

    def _given(self, path: str) -> Any:
        values = self._surroundings.values
        if values and path not in values:
            raise _snapshots.NotStorable(
                f"its stored state refers to {path}, which its constructor did not create in this round. Make the "
                "constructor create the same objects in every round."
            )
        return values.get(path)

    def _found(self, module: str, name: str) -> Any:
        found = _snapshots.class_named(module, name, self._surroundings.classes)
        if found is None or not _is_of_known_code(found):
            raise ValueError(
                f"A client's stored state contains an object of {module}.{name}, which is not imported or defined now. "
                f"Import or define {name} at the top of the method's file, as when the run began."
            )
        return found


def _filled(target: Any, value: Any) -> Any:
    """An object of the constructor with the contents of a stored one; the latter if they are of other kinds."""
    if isinstance(target, dict) and isinstance(value, dict) or type(target) is list is type(value):
        target.clear()
        target.update(value) if isinstance(target, dict) else target.extend(value)
    elif type(target) is not type(value):
        return value
    elif _torch.is_a(target, "Tensor"):
        if not target.is_leaf or target.dtype != value.dtype:
            return value
        target.requires_grad_(value.requires_grad).data = value.data
    else:
        counting = {name: x for name, x in vars(target).items() if name not in _attributes(target)}
        vars(target).clear()
        vars(target).update(counting | vars(value))
    return target


def _parts(value: Any) -> list[tuple[Any, Any]]:
    """What a container or an open object holds, by names that are the same in each call."""
    if isinstance(value, Mapping):
        return [(key if isinstance(key, str) else place, x) for place, (key, x) in enumerate(value.items())]
    if isinstance(value, list | tuple):
        return list(enumerate(value))
    return list(_attributes(value).items()) if _is_open(value) else []


def _attributes(value: Any) -> dict[str, Any]:
    """Those of an object, without what its library makes again."""
    attributes = dict(vars(value))
    if _torch.is_a(value, "optim.Optimizer"):  # a scheduler's counting wrapper, which only serves a warning
        attributes.pop("step", None)
    if _torch.is_a(value, "utils.data.DataLoader"):  # its workers
        attributes["_iterator"] = None
    if type(value).__module__.startswith("sklearn."):  # each fit sets it
        attributes.pop("_loss_function_", None)
    return attributes


def _is_storable(value: Any) -> bool:
    """Whether a value has an outline of its own; its parts may not."""
    is_container = type(value) in (list, tuple, set, dict, collections.OrderedDict, collections.defaultdict)
    is_container |= isinstance(value, tuple | range | collections.deque | collections.Counter | types.SimpleNamespace)
    is_of_torch = any(_torch.is_a(value, name) for name in ("Tensor", "device", "dtype"))
    return is_container or is_of_torch or _has_name(value) or _is_open(value) or _of_generator(value) is not None


def _is_open(value: Any) -> bool:
    """Whether all that an object is lies in its attributes."""
    kind = type(value)
    has_slots = any(vars(base).get("__slots__") for base in kind.__mro__)  # those of `ABC` and `Generic` are empty
    is_python = kind.__new__ is object.__new__ and hasattr(value, "__dict__") and not has_slots
    is_python |= _torch.is_a(value, "utils.data.DataLoader") or _torch.is_a(value, "utils.data.Sampler")
    return is_python and _is_of_known_code(kind)


def _has_name(value: Any) -> bool:
    """Whether a value is a function or a class that its module has under its name."""
    if not (inspect.isfunction(value) or inspect.isbuiltin(value) or isinstance(value, type)) or not value.__module__:
        return False
    name = value.__name__ if inspect.isbuiltin(value) else value.__qualname__
    return _is_of_known_code(value) and _snapshots.class_named(value.__module__, name, []) is value


def _is_of_known_code(value: Any) -> bool:
    return str(value.__module__).partition(".")[0] in _LIBRARIES or _variables.is_users(value)


def _of_generator(value: Any) -> tuple[str, Any] | None:
    """The kind and the state of a generator of random numbers."""
    if isinstance(value, np.random.Generator):
        return "numpy", value.bit_generator.state
    if isinstance(value, np.random.RandomState):
        return "legacy", value.get_state(legacy=False)
    if type(value) is random.Random:
        return "python", value.getstate()
    if _torch.is_a(value, "Generator") and value.device.type == "cpu":
        return "torch", value.get_state().numpy()
    return None


def _generator(kind: str, state: Any) -> Any:
    if kind == "python":
        generator: Any = random.Random()
        generator.setstate(state)
        return generator
    if kind == "torch":
        return _torch.package().Generator().set_state(_torch.tensor(state))
    bits = {x.__name__: x for x in np.random.BitGenerator.__subclasses__()}[state["bit_generator"]]()
    generator = np.random.Generator(bits) if kind == "numpy" else np.random.RandomState(bits)
    if kind == "numpy":
        bits.state = state
    else:
        generator.set_state(state)
    return generator


def _available(device: str) -> str:
    """A run that began on a GPU may go on without one."""
    return "cpu" if device.startswith("cuda") and not _torch.package().cuda.is_available() else device
