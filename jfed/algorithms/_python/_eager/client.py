"""Calls a client in plain Python: a function, an object with `fit`, one as in PFLlib, or Flower's `NumPyClient`."""

import contextlib
import copy
import functools
import inspect
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import _torch, _validate, messages
from jfed._storage import _snapshots
from jfed._user_code import _variables
from jfed.algorithms._python._arrays import Arrays, copied
from jfed.algorithms._python._eager import datasets, devices
from jfed.algorithms._python._eager.state import Stored, Surroundings
from jfed.core import Tree
from jfed.models.members import chosen, members_of
from jfed.models.parts import Part
from jfed.models.pytorch import origin_of

NAMES = "weights", "net", "dataset", "test_dataset", "context", "state", "id", "round", "steps", "device", "seed"
"""The arguments that a client may have."""

_OF_TORCH = "net", "device"
_STATE, _ATTRIBUTES = "state", "self"  # the two parts of what a client keeps


class Call(NamedTuple):
    """What one client gets."""

    id: int
    round: int
    steps: int
    seed: int
    model: Tree  # the global one
    params: Tree  # that the server has sent; None for none
    context: Any
    rows: Tree  # its examples to train on
    stored: Stored | None  # its state
    test_rows: Tree = None  # only in a test


class Result(NamedTuple):
    """What one client has returned."""

    weights: Tree  # None for none
    first: Tree  # those that it was sent in their place; None if there were none
    further: dict[str, Tree]
    metrics: dict[str, float]
    share: float  # of its weight in the mean
    stored: Stored | None
    reads_steps: bool


class ClientError(RuntimeError):
    """The code of a client has raised an exception, which is its cause."""


class Client:
    """The clients of one method.

    Attributes:
      arrays: converts their weights: state_dicts for a PyTorch model, and else trees of numpy's arrays.
      is_torch: whether the model is one.
    """

    def __init__(self, where: str, function: Callable, model: Any, test: Callable | bool | None):
        """Takes the arguments of `in_python`."""
        self._where, self._function, self._model, self._test = where, function, model, test
        members = () if model is None else members_of(model) or [model]
        self.is_torch = bool(members) and all(origin_of(one) is not None for one in members)
        if self.is_torch and isinstance(model, Part):
            raise ValueError(f"{where}(model): a client in Python trains a whole module. Freeze parameters in PyTorch.")
        self.arrays = Arrays(where, model, self.is_torch)
        self._for_torch = datasets.ForTorch(model) if self.is_torch else None
        self._lacks_cuda = False
        for one in (function, test) if callable(test) else (function,):
            self._check_arguments(one, ("client",) * (one is test))

    @functools.cached_property
    def _reached(self) -> list[Any]:
        """What all clients share, such as the `args` that a closure holds."""
        reached = _variables.reached([self._function])
        return [value for value, read in reached for value in (value, *(x for _, x in read))]

    def trained(self, call: Call) -> Result:
        """Lets a client train."""
        return self._guarded(self._trained, call, f"round {call.round + 1}")

    def tested(self, call: Call) -> dict[str, float]:
        """Lets a client test itself; what it then changes is not kept."""
        return self._guarded(self._tested, call, f"its test after round {call.round}")

    def state_in(self, stored: Stored | None) -> dict[str, Any]:
        """What a client keeps: its `state`, with the attributes of an object."""
        kept = {} if stored is None else Surroundings({}, set(), self._classes()).restored(stored)
        return kept.get(_ATTRIBUTES, {}) | kept.get(_STATE, {})

    def _trained(self, call: Call) -> Result:
        arguments = _Arguments(self, call)
        returned, surroundings = self._begun(arguments)
        share, attributes, reads_steps = 1.0, {}, _validate.takes(self._function, "steps")
        if _is_of_flower(returned):
            lists, count, metrics = returned.fit(
                arguments.as_list(), {} if call.context is None else arguments["context"]
            )
            share, returned = count / max(len(arguments["dataset"]), 1), (arguments.from_list(lists), None, metrics)
        elif _is_object(returned):
            attributes, reads_steps = (
                vars(returned),
                reads_steps or _validate.takes(getattr(returned, "fit", 0), "steps"),
            )
            returned = arguments.call(returned.fit) if hasattr(returned, "fit") else _as_in_pfllib(returned, arguments)
        weights, further, metrics = self._parts(returned)
        weights, first = self._weights(weights, arguments)
        kept = {name: x for name, x in {_STATE: arguments.state, _ATTRIBUTES: attributes}.items() if x}
        stored = self._stored(surroundings, kept) if kept else None
        further = copied(self.arrays.taken(dict(further), "what a client returns"))
        return Result(weights, first, further, self._numbers(metrics), share, stored, reads_steps)

    def _tested(self, call: Call) -> dict[str, float]:
        arguments = _Arguments(self, call)
        if callable(self._test) and not _validate.takes(self._test, "client"):
            self._restored(arguments, {})
            return self._numbers(arguments.call(self._test))
        client, _ = self._begun(arguments)
        if callable(self._test):
            return self._numbers(arguments.call(self._test, client=client))
        if _is_of_flower(client):
            loss, _, metrics = client.evaluate(arguments.as_list(), {})
            return self._numbers({"loss": loss} | metrics)
        if hasattr(client, "evaluate"):
            return self._numbers(arguments.call(client.evaluate))
        raise _Refused(f"{self._where}(test=True): the client has no method `evaluate`. Give a function as `test`.")

    def _begun(self, arguments: "_Arguments") -> tuple[Any, Surroundings]:
        """Calls the user's function with the client's state; an object that it returns gets its attributes."""
        surroundings, _ = self._restored(arguments, {})
        returned = arguments.call(self._function)
        returned = getattr(returned, "numpy_client", returned)
        if not _is_object(returned) or _is_of_flower(returned):
            return returned, surroundings
        surroundings, attributes = self._restored(arguments, {"object": returned, **vars(returned)}, keeps_state=True)
        if attributes:
            vars(returned).clear()
            vars(returned).update(attributes)
        return returned, surroundings

    def _restored(self, arguments: "_Arguments", own: dict, *, keeps_state: bool = False) -> tuple[Surroundings, dict]:
        """The surroundings of a call with an object's `own` values, and its stored attributes."""
        given = arguments.data_sets()
        shared = {*map(id, [*given.values(), *self._reached, own.get("object")])} - {id(None)}
        surroundings = Surroundings(given | arguments.made_net() | own, shared, self._classes())
        if arguments.stored is None:
            return surroundings, {}
        kept = surroundings.restored(arguments.stored)
        if not keeps_state:
            arguments.state.update(kept.get(_STATE, {}))
        return surroundings, kept.get(_ATTRIBUTES, {})

    def _classes(self) -> list[type]:
        members = members_of(self._model) or [self._model] if self.is_torch else []
        layers = [type(layer) for one in members for layer in origin_of(one).module.modules()]
        return [kind for kind in [*layers, *self._reached] if isinstance(kind, type) and _variables.is_users(kind)]

    def _stored(self, surroundings: Surroundings, kept: dict[str, dict]) -> Stored:
        try:
            return surroundings.stored(kept)
        except _snapshots.NotStorable as error:
            raise _Refused(
                f"{self._where}: a client's {error}, so a checkpoint cannot store it. Keep its arrays instead, or make "
                "it in the constructor of a class."
            ) from None

    def _parts(self, returned: Any) -> tuple[Any, Mapping, Mapping]:
        parts = (
            (*returned, None, None)[:3] if type(returned) is tuple and 1 < len(returned) < 4 else (returned, None, None)
        )
        weights, further, metrics = parts[0], parts[1] or {}, parts[2] or {}
        if not (isinstance(further, Mapping) and isinstance(metrics, Mapping)) or (weights is None and not further):
            raise _Refused(
                f"{self._where}: a client returns {_validate.shown(returned)}. Return its weights, or (weights, a dict "
                "of further arrays, a dict of metrics)."
            )
        if "weights" in further:
            raise _Refused(f"{self._where}: a client's further arrays have the name 'weights'. Give them another.")
        return weights, further, metrics

    def _weights(self, weights: Any, arguments: "_Arguments") -> tuple[Tree, Tree]:
        """The weights that a client has returned, and the part of those that it was sent which they replace."""
        if weights is None:
            return None, None
        weights, sent = dict(weights.state_dict()) if _torch.is_a(weights, "nn.Module") else weights, arguments.sent()
        if self.is_torch and isinstance(weights, Mapping):
            weights = _torch.unwrapped(weights, sent.keys() if isinstance(sent, Mapping) else set())
            self.arrays.check_frozen(weights)
        if isinstance(weights, Mapping) and isinstance(sent, Mapping) and weights.keys() < sent.keys():
            sent = {name: sent[name] for name in weights}
        weights, first = (self.arrays.taken(_as_dict(x), "the weights of a client") for x in (weights, sent))
        is_alike = jax.tree.map(np.shape, weights) == jax.tree.map(np.shape, first)
        if not is_alike:
            return copied(weights), None
        return jax.tree.map(lambda x, like: np.array(x, like.dtype), weights, first), first

    def _numbers(self, metrics: Any) -> dict[str, float]:
        """The metrics that are single numbers; Flower's may also be texts."""
        if not isinstance(metrics, Mapping):
            raise _Refused(f"{self._where}(test): it returns {_validate.shown(metrics)}. Return a dict of numbers.")
        values = {name: _torch.array(x) for name, x in metrics.items()}
        return {name: float(x.item()) for name, x in values.items() if x.size == 1 and x.dtype.kind in "biuf"}

    def _guarded(self, function: Callable[[Call], Any], call: Call, when: str) -> Any:
        """Seeds all generators, and repeats a call that has asked for a missing GPU on another device."""
        try:
            with (
                _torch.generators_seeded(call.seed),
                devices.without_cuda() if self._lacks_cuda else contextlib.nullcontext(),
            ):
                return function(call)
        except _Refused as refusal:
            raise ValueError(str(refusal)) from None
        except messages.JfedWarning:
            raise
        except Exception as error:
            if self._lacks_cuda or not devices.lacks_cuda(error):
                cause = f"{type(error).__name__}: {error}"
                fix = ". PyTorch has no GPU; let this line use the argument `device`" * devices.lacks_cuda(error)
                failed = f"{self._where}: client {call.id} failed in {when} with {cause}{fix}"
                raise ClientError(failed) from _from_users_frame(error)
        self._lacks_cuda = True
        messages.note(f"PyTorch has no GPU, so the clients run on {devices.best()}. For CUDA, install a build with it.")
        return self._guarded(function, call, when)

    def _check_arguments(self, function: Callable, further: tuple[str, ...]) -> None:
        known = [name for name in (*NAMES, *further) if self.is_torch or name not in _OF_TORCH]
        for name in _required(function):
            if name not in known:
                why = "needs a model of models.from_torch" if name in _OF_TORCH else "is unknown"
                raise ValueError(
                    f"{self._where}: a client gets its arguments by name, and `{name}` {why}. Choose among "
                    f"{', '.join(known)}, and bind others by a lambda."
                )


class _Refused(Exception):
    """A client has done something that jfed refuses; it becomes a `ValueError`, and no `ClientError`."""


class _Arguments:
    """The values of one call, each made when a function first names it."""

    def __init__(self, client: Client, call: Call):
        self._client, self._call = client, call
        self.stored, self.state = call.stored, dict[Any, Any]()
        self._made = {name: getattr(call, name) for name in ("id", "round", "steps", "seed")} | {"state": self.state}

    def __getitem__(self, name: str) -> Any:
        if name not in self._made:
            self._made[name] = getattr(self, f"_{name}")()
        return self._made[name]

    def call(self, function: Callable, **further: Any) -> Any:
        """Calls a function with the arguments that it names."""
        bound = getattr(function, "keywords", {})
        names = [name for name in NAMES if name not in bound and _validate.takes(function, name)]
        names = [name for name in names if self._client.is_torch or name not in _OF_TORCH]
        return function(**{name: self[name] for name in names}, **further)

    def sent(self) -> Any:
        """The weights that the server has sent, which share its memory."""
        return None if self._call.params is None else self._client.arrays.shown(copied(self._call.params))

    def data_sets(self) -> dict[str, Any]:
        """The data sets and their arrays, which no state needs to store."""
        sets = {name: self[name] for name in ("dataset", "test_dataset")}
        arrays = {f"{name} {i}": x for name in sets for i, x in enumerate(jax.tree.leaves(sets[name].examples))}
        return sets | arrays

    def made_net(self) -> dict[str, Any]:
        """The model's own module, whose hooks and lambdas a copy in the state shares."""
        return {"module": self._module()} if self._client.is_torch else {}

    def as_list(self) -> list[np.ndarray]:
        """The weights as Flower has them."""
        weights = self["weights"]
        return [*map(_torch.array, weights.values())] if self._client.is_torch else jax.tree.leaves(weights)

    def from_list(self, arrays: list[np.ndarray]) -> Any:
        """Undoes `as_list`; a list of another length stays one."""
        weights = self["weights"]
        if len(arrays) != len(jax.tree.leaves(weights)):
            return list(arrays)
        if self._client.is_torch:
            return dict(zip(weights, arrays, strict=True))
        return jax.tree.unflatten(jax.tree.structure(weights), arrays)

    def _weights(self) -> Any:
        return self.sent()

    def _context(self) -> Any:
        return copy.deepcopy(self._call.context)

    def _device(self) -> Any:
        return devices.best()

    def _dataset(self) -> datasets.Dataset:
        return self._of_rows(self._call.rows)

    def _test_dataset(self) -> datasets.Dataset:
        if self._call.test_rows is not None:
            return self._of_rows(self._call.test_rows)
        own = self["dataset"]  # no client sees its test examples while it trains
        return type(own)(jax.tree.map(lambda x: x[:0], own.examples))

    def _of_rows(self, rows: Tree) -> datasets.Dataset:
        for_torch = self._client._for_torch
        return datasets.Dataset(rows) if for_torch is None else for_torch(rows, self._of_member())

    def _net(self) -> Any:
        """A module with the weights that were sent, and with the global ones where those lack any."""
        from jfed.models._from_torch import initial

        net, sent = initial.copied(self._module()), self.sent()
        names = net.state_dict().keys()
        if not (isinstance(sent, Mapping) and sent.keys() == names):
            whole = self._client.arrays.shown(copied(self._of_member()))
            sent = (
                whole | {name: x for name, x in sent.items() if name in names} if isinstance(sent, Mapping) else whole
            )
        net.load_state_dict(sent)
        return net.train().to(self["device"])

    def _module(self) -> Any:
        members = members_of(self._client._model)
        return origin_of(chosen(members, self._of_member())[0] if members else self._client._model).module

    def _of_member(self) -> Tree:
        """Parameters that name this client's member of a model of `one_of`."""
        params, members = self._call.params, members_of(self._client._model)
        names_one = isinstance(params, dict) and len(params) == 1 and params.keys() <= {*map(str, range(len(members)))}
        return params if names_one else self._call.model


def _as_in_pfllib(client: Any, arguments: _Arguments) -> Any:
    """Such a client copies the model that it is sent, and its server then reads `model`."""
    if arguments["weights"] is not None:
        client.set_parameters(arguments._net())
    client.train()
    return client.model


def _is_of_flower(value: Any) -> bool:
    return isinstance(value, getattr(sys.modules.get("flwr.client"), "NumPyClient", ()))


def _is_object(value: Any) -> bool:
    """Whether a function has made a client, and has not been one."""
    has_methods = hasattr(value, "fit") or (hasattr(value, "train") and hasattr(value, "set_parameters"))
    return has_methods and not _torch.is_a(value, "nn.Module")


def _as_dict(weights: Any) -> Any:
    """JAX tells an `OrderedDict` from a dict."""
    return dict(weights) if isinstance(weights, dict) else weights


def _required(function: Callable) -> list[str]:
    parameters = inspect.signature(function).parameters.values()
    return [x.name for x in parameters if x.default is x.empty and x.kind not in (x.VAR_POSITIONAL, x.VAR_KEYWORD)]


def _from_users_frame(error: Exception) -> Exception:
    """An error whose traceback begins in the client's own code."""
    frames = error.__traceback__
    while frames is not None and frames.tb_next is not None and frames.tb_frame.f_globals.get("__name__") == __name__:
        frames = frames.tb_next
    return error.with_traceback(frames)
