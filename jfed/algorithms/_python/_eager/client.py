"""Calls a client in plain Python: a function, an object with `fit`, one as in PFLlib, or Flower's `NumPyClient`."""

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed._host import _torch
from jfed._storage import _snapshots
from jfed._training import _declaration
from jfed._user_code import _variables
from jfed.algorithms._python._arrays import Arrays, copied
from jfed.algorithms._python._eager import datasets, devices, remade
from jfed.algorithms._python._eager.arguments import NAMES, OF_TORCH, Arguments, Call
from jfed.algorithms._python._eager.state import OF_OBJECT, Stored, Surroundings
from jfed.core import Tree
from jfed.models.members import members_of
from jfed.models.parts import Part
from jfed.models.pytorch import origin_of

_STATE, _ATTRIBUTES = "state", "self"  # the two parts of what a client keeps

note_once = functools.cache(messages.note)
"""For what all clients, rounds and seeds would repeat."""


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
      function: the user's.
      is_torch: whether the model is one.
    """

    def __init__(self, where: str, function: Callable, model: Any, test: Callable | bool | None):
        """Takes the arguments of `in_python`."""
        self._where, self.function, self._model, self._test = where, function, model, test
        members = () if model is None else members_of(model) or [model]
        self.is_torch = bool(members) and all(origin_of(one) is not None for one in members)
        if self.is_torch and isinstance(model, Part):
            raise ValueError(
                f"{where}(model): a client in plain Python trains a whole PyTorch module, but this model is an adapter "
                "or a subset of one. Pass the whole module, and freeze parameters with requires_grad_(False)."
            )
        self.arrays = Arrays(where, model, self.is_torch)
        self._for_torch = datasets.ForTorch(model) if self.is_torch else None
        self._lacks_cuda, self._has_gpu = False, self.is_torch and devices.best().type != "cpu"
        for one in (function, test) if callable(test) else (function,):
            self._check_arguments(one, ("client",) * (one is test))

    @functools.cached_property
    def _reached(self) -> list[Any]:
        """What all clients share, such as the `args` that a closure holds."""
        reached = _variables.reached([self.function])
        return [value for value, read in reached for value in (value, *(x for _, x in read))]

    @functools.cached_property
    def _by_name(self) -> dict[str, Any]:
        """The variables that the client's code reads, by names that are the same after a restart."""
        functions = [(x, read) for x, read in _variables.reached([self.function]) if inspect.isfunction(x)]
        return {f"{function.__qualname__} {name}": x for function, read in functions for name, x in read}

    def trained(self, call: Call) -> Result:
        """Lets a client train."""
        return self._guarded(self._trained, call, f"round {call.round + 1}")

    def tested(self, call: Call) -> dict[str, float]:
        """Lets a client test itself; what it then changes is not kept."""
        return self._guarded(self._tested, call, f"its test after round {call.round}")

    def state_in(self, stored: Stored | None) -> dict[str, Any]:
        """What a client keeps: its `state`, with the attributes of an object."""
        if stored is None:
            return {}
        surroundings = Surroundings({}, set(), self._classes, {})
        return surroundings.restored(stored, _ATTRIBUTES) | surroundings.restored(stored, _STATE)

    def _trained(self, call: Call) -> Result:
        arguments = Arguments(self._model, self.arrays, self._for_torch, call)
        returned, surroundings = self._begun(arguments)
        share, attributes, reads_steps = 1.0, {}, _validate.takes(self.function, "steps")
        if _is_of_flower(returned):
            lists, count, metrics = returned.fit(
                arguments.as_list(), {} if call.context is None else arguments["context"]
            )
            share, returned = count / max(len(arguments["dataset"]), 1), (arguments.from_list(lists), None, metrics)
        elif surroundings is not None:
            attributes, checksums = vars(returned), surroundings.checksums()
            reads_steps |= hasattr(returned, "fit") and _validate.takes(returned.fit, "steps")
            returned = arguments.call(returned.fit) if hasattr(returned, "fit") else _as_in_pfllib(returned, arguments)
            self._check_lost_changes(surroundings, checksums)
        if self.is_torch and _torch.package().initial_seed() != call.seed and not arguments.has("seed"):
            messages.warn(
                messages.DoubtfulTraining,
                f"{self._where}: a client calls torch.manual_seed, as PFLlib's constructors do, so its random numbers "
                "do not depend on the run's seed",
                "Add the argument `seed` to the client, and call torch.manual_seed(seed) after the existing call",
            )
        weights, further, metrics = self._parts(returned)
        weights, first = self._weights(weights, arguments)
        stored = self._stored(arguments, surroundings, attributes)
        further = copied(self.arrays.taken(dict(further), "what a client returns"))
        return Result(weights, first, further, self._numbers(metrics), share, stored, reads_steps)

    def _tested(self, call: Call) -> dict[str, float]:
        arguments = Arguments(self._model, self.arrays, self._for_torch, call)
        if callable(self._test) and not _validate.takes(self._test, "client"):
            self._restore_state(arguments)
            return self._numbers(arguments.call(self._test))
        client, _ = self._begun(arguments)
        if _is_object(client) and not hasattr(client, "fit"):  # PFLlib's server sends the model before each test
            client.set_parameters(arguments.new_net())
        if callable(self._test):
            return self._numbers(arguments.call(self._test, client=client))
        if _is_of_flower(client):
            loss, count, metrics = client.evaluate(arguments.as_list(), {})
            return self._numbers({"loss": loss} | metrics | {_declaration.TESTED_EXAMPLES: count})
        if hasattr(client, "evaluate"):
            return self._numbers(arguments.call(client.evaluate))
        raise _Refused(
            "the client has no method `evaluate` to test itself with. Add that method, or pass a function as `test`."
        )

    def _begun(self, arguments: Arguments) -> tuple[Any, Surroundings | None]:
        """Calls the user's function with the client's state; an object that it returns gets its attributes."""
        self._restore_state(arguments)
        returned = arguments.call(self.function)
        returned = getattr(returned, "numpy_client", returned)
        if _is_object(returned):  # PFLlib's constructor calls torch.manual_seed(0), which would repeat every shuffle
            _torch.seed_generators(arguments["seed"], on_gpus=self._has_gpu)
        if not _is_object(returned) or _is_of_flower(returned):
            return returned, None
        self._check_constructor(returned)
        surroundings = self._surroundings(arguments, returned)
        if arguments.stored is not None and (attributes := surroundings.restored(arguments.stored, _ATTRIBUTES)):
            vars(returned).clear()
            vars(returned).update(attributes)
        return returned, surroundings

    def _check_constructor(self, made: Any) -> None:
        """Refuses a value of each round that only the constructor gets, since stored attributes would replace it."""
        fit = getattr(made, "fit", None)
        for names in (("net", "weights"), ("context",), ("round",), ("steps",)):
            given = [name for name in names if _validate.takes(self.function, name)]
            gets_it = "net" in names if fit is None else any(_validate.takes(fit, name) for name in names)
            if given and not gets_it:
                raise _Refused(
                    f"only its constructor takes `{given[0]}`, so the client would keep the value from its first "
                    f"round. Give the class a method `fit` with the argument `{given[0]}`."
                )

    def _check_lost_changes(self, surroundings: Surroundings, checksums: dict[str, remade.Checksum]) -> None:
        """Refuses a change to an attribute that the next round gets from the constructor again."""
        for path, checksum in surroundings.checksums().items():
            if checksum != checksums[path]:
                kind = type(surroundings.of_constructor()[path]).__name__
                raise _Refused(
                    f"it changes `self.{path}`, but jfed cannot store this {kind} between rounds, "
                    f"so the change would be lost. Create the {kind} in the method that trains, "
                    "and keep what later rounds need as arrays."
                )
            if not checksum.is_complete:
                note_once(
                    f"{self._where}: jfed can neither store nor read `self.{path}`, so the client's constructor "
                    "creates it anew in each round. If it must persist between rounds, keep its contents as arrays."
                )

    def _restore_state(self, arguments: Arguments) -> None:
        if arguments.stored is not None:
            arguments.state.update(self._surroundings(arguments).restored(arguments.stored, _STATE))

    def _surroundings(self, arguments: Arguments, made: Any = None) -> Surroundings:
        """Those of a call, with what the constructor of an object has just `made`."""
        given = arguments.data_sets() | ({} if made is None else {"object": made} | arguments.examples())
        shared = {*map(id, [*given.values(), *self._reached])} - {id(None)}
        attributes = {OF_OBJECT + name: x for name, x in getattr(made, "__dict__", {}).items()}
        return Surroundings(given | arguments.own_module() | attributes, shared, self._classes, self._by_name)

    @functools.cached_property
    def _classes(self) -> list[type]:
        members = members_of(self._model) or [self._model] if self.is_torch else []
        layers = [type(layer) for one in members for layer in origin_of(one).module.modules()]
        return [kind for kind in [*layers, *self._reached] if isinstance(kind, type) and _variables.is_users(kind)]

    def _stored(self, arguments: Arguments, of_object: Surroundings | None, attributes: dict) -> Stored | None:
        try:
            stored = self._surroundings(arguments).stored({_STATE: arguments.state}) if arguments.state else {}
            return stored | (of_object.stored({_ATTRIBUTES: attributes}) if of_object and attributes else {}) or None
        except _snapshots.NotStorable as error:
            fix = error.fix or (
                "Keep only the arrays of that object, or create the object outside the client or in the constructor "
                "of the client's class"
            )
            raise _Refused(f"its {error}, so a checkpoint cannot store it. {fix}.") from None

    def _parts(self, returned: Any) -> tuple[Any, Mapping, Mapping]:
        parts = (
            (*returned, None, None)[:3] if type(returned) is tuple and 1 < len(returned) < 4 else (returned, None, None)
        )
        weights, further, metrics = parts[0], parts[1] or {}, parts[2] or {}
        if not (isinstance(further, Mapping) and isinstance(metrics, Mapping)) or (weights is None and not further):
            raise _Refused(
                f"it returns {_validate.shown(returned)}. Return its weights, or a tuple (weights, a dict of further "
                "arrays, a dict of metrics)."
            )
        if "weights" in further:
            raise _Refused(
                "the dict of further arrays that it returns has the key 'weights', which is reserved for the model. "
                "Rename that key."
            )
        return weights, further, metrics

    def _weights(self, weights: Any, arguments: Arguments) -> tuple[Tree, Tree]:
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
            raise _Refused(
                f"it returns {_validate.shown(metrics)} as its metrics. Return a dict of numbers, such as "
                "{'loss': 0.3}."
            )
        values = {name: _torch.array(x) for name, x in metrics.items()}
        numbers = {name: float(x.item()) for name, x in values.items() if x.size == 1 and x.dtype.kind in "biuf"}
        for name in (name for name in values if name not in numbers):
            note_once(
                f"{self._where}: the metric {name!r} that clients return is not a single number, so it is not recorded."
            )
        return numbers

    def _guarded(self, function: Callable[[Call], Any], call: Call, when: str) -> Any:
        """Seeds all generators, and repeats a call that has asked for a missing GPU on another device."""
        try:
            with (
                _torch.generators_seeded(call.seed),
                devices.without_cuda() if self._lacks_cuda else contextlib.nullcontext(),
            ):
                _torch.seed_generators(call.seed, on_gpus=self._has_gpu)
                return function(call)
        except (_Refused, _snapshots.NotStorable) as refusal:
            raise _validate.RefusedCode(f"{self._where}: client {call.id} is refused in {when}: {refusal}") from None
        except messages.JfedWarning:
            raise
        except Exception as error:
            if self._lacks_cuda or not devices.lacks_cuda(error):
                cause = f"{type(error).__name__}: {error}"
                fix = (
                    ". PyTorch has no GPU here, so add the argument `device` to the client and use it instead of CUDA"
                    * devices.lacks_cuda(error)
                )
                if call.test_rows is None and _validate.takes(self.function, "test_dataset"):
                    fix += ". Note that the client's test_dataset is empty during training"
                failed = f"{self._where}: client {call.id} failed in {when} with {cause}{fix}"
                raise ClientError(failed) from _from_users_frame(error)
        self._lacks_cuda = True
        messages.note(
            f"PyTorch has no GPU, so the clients run on {devices.best()} instead. To use an NVIDIA GPU, install a CUDA "
            "build of PyTorch."
        )
        return self._guarded(function, call, when)

    def _check_arguments(self, function: Callable, further: tuple[str, ...]) -> None:
        known = [name for name in (*NAMES, *further) if self.is_torch or name not in OF_TORCH]
        for name in _required(function):
            if name not in known:
                why = "needs a model of models.from_torch" if name in OF_TORCH else "is not a name that jfed knows"
                raise ValueError(
                    f"{self._where}: jfed passes a client's arguments by name, and `{name}` {why}. Use names among "
                    f"{', '.join(known)}, and bind other arguments with a lambda."
                )


class _Refused(Exception):
    """A client has done something that jfed refuses; it becomes a `ValueError` with its id, and no `ClientError`."""


def _as_in_pfllib(client: Any, arguments: Arguments) -> Any:
    """Such a client copies the model that it is sent, and its server then reads `model`."""
    if arguments["weights"] is not None:
        client.set_parameters(arguments.new_net())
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
    while (
        frames is not None
        and frames.tb_next is not None
        and frames.tb_frame.f_globals.get("__package__") == __package__
    ):
        frames = frames.tb_next
    return error.with_traceback(frames)
