"""The values that a method was made with, which a server and its nodes compare on any versions and devices.

They are the numbers and words in the calls of jfed's factories, and the numbers in optax's transforms. Arrays and the
user's own functions are left out, since a node may have its own; so is a value that only one version knows.
"""

import collections
import functools
import inspect
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed._base import _marks, _origins
from jfed._base._records import Record
from jfed._training._declaration import Call, Made
from jfed._user_code._variables import closure_of, package_of
from jfed.core import ClientWork
from jfed.privacy import mechanisms

OF_CLIENTS = WORK, UPLINK, SUM = "local training", "uplink", "summation"
METHOD, MODEL = "method", "model or loss"

_TOLERANCE = 1e-3  # relative; versions of the accountant calibrate noise a little differently
_RATE = "optax.scale(step_size)"  # the negative learning rate
_NOISE = "noise multiplier"
_LOCAL_NOISE = "privacy.local_gaussian(noise)"
_WORDS = {
    _RATE: "learning rate",
    "optax.trace(decay)": "momentum",
    "local.sgd(batch_size)": "batch size",
    "local.sgd(epochs)": "number of local epochs",
    _LOCAL_NOISE: _NOISE,
    **{f"privacy.{name}(noise)": _NOISE for name in ("gaussian", "correlated", "discrete_gaussian")},
    **{
        f"privacy.{name}(clip)": "clipping norm"
        for name in ("private_examples", "local_gaussian", "gaussian", "correlated", "discrete_gaussian")
    },
}
# The first is compared for a node's size, and of the second the stricter one holds.
_NOT_COMPARED = "privacy.private_examples(noise)", "privacy.secure_aggregation(fewest)"


class Declared(NamedTuple):
    """The values of a method.

    Attributes:
      parts: the names of the factories, for each group such as `WORK`.
      values: for each group, `{"factory(parameter)": the value in each of its calls}`.
      noise: of DP-SGD: its multiplier, or a function that gives it for the size of a client.
      mechanism: the `privacy.mechanism` whose noise it has, if any.
    """

    parts: Mapping[str, list[str]] = {}
    values: Mapping[str, Mapping[str, list]] = {}
    noise: float | Callable[[jax.Array], jax.Array] | None = None
    mechanism: mechanisms.Mechanism | None = None

    def noise_at(self, size: Any) -> Any:
        """The noise multiplier of DP-SGD for a client of this size; NaN if it is not known."""
        if not callable(self.noise):
            return math.nan if self.noise is None else self.noise
        return self.noise(size)

    def noises(self, size: int) -> dict[str, float]:
        """The noise multiplier of each group that is known to have one, for a client of this size."""
        found = {} if self.noise is None else {WORK: float(self.noise_at(np.int32(size)))}
        for group in (UPLINK, SUM):
            values = self.values.get(group, {})
            if multipliers := [x for name in values if _WORDS.get(name) == _NOISE for x in values[name]]:
                found[group] = max(multipliers)
        return found


def of(made: Made | None) -> Declared:
    """Reads the values of a method."""
    if made is None:
        return Declared()
    reader = _Reader()
    given = [(call, _arguments(call.function, call.args, call.kwargs)) for call in made.calls]
    works = [x for _, arguments in given for x in arguments.values() if isinstance(x, ClientWork)] + [made.work]
    for group, value in {WORK: works, UPLINK: made.uplink, SUM: made.summed_as}.items():
        reader.parts[group] = []
        reader.read(group, value)
    reader.parts[METHOD] = [call.function.__name__ for call in made.calls if _is_jfeds(call)][:1]
    for call, arguments in given:
        for name, x in arguments.items():
            if x is not None:  # the default of a part, such as a server optimizer
                reader.note(METHOD, f"{call.function.__name__}({name})", x)
    noises = (noise for work in works for noise in _noises_of(work))
    return Declared(dict(reader.parts), dict(reader.values), next(noises, None), reader.mechanism)


def difference(server: Declared, node: Declared, *, values: Iterable[str], parts: Iterable[str]) -> str:
    """Says what differs first in the values and parts of some groups, as "batch size (8 there and 4 here)"; else ""."""
    parts = [group for group in parts if group in server.parts and group in node.parts]
    for group in sorted(parts, key=lambda group: group != METHOD):
        there, here = server.parts[group], node.parts[group]
        is_known = (there and here) or group in (UPLINK, SUM)
        if is_known and {*there} != {*here}:
            return _said(group, _only(there, here), _only(here, there))
    for group in values:
        of_server, of_node = server.values.get(group, {}), node.values.get(group, {})
        for name in of_node:
            pairs = zip(of_server[name], of_node[name], strict=True) if _is_in_both(name, of_server, of_node) else ()
            for one, other in pairs:
                if differ(one, other):
                    sign = -1 if name == _RATE else 1
                    return _said(_WORDS.get(name, name), *(_shown(x, sign) for x in (one, other)))
    return ""


def noise_difference(of_server: float, node: Declared, size: int) -> str:
    """The same for the noise of DP-SGD at a node of this size."""
    own = float(node.noise_at(np.int32(size)))
    if math.isnan(own) or math.isnan(of_server) or not differ(of_server, own):
        return ""
    return _said(f"{_NOISE} for its {size} rows", _shown(of_server), _shown(own))


def differ(one: Any, other: Any) -> bool:
    """Whether two values are more than rounding apart."""
    if isinstance(one, int | float) and isinstance(other, int | float) and float in (type(one), type(other)):
        return not (math.isclose(one, other, rel_tol=_TOLERANCE) or (math.isnan(one) and math.isnan(other)))
    return bool(one != other)


class _Reader:
    """Collects the parts and values of a method."""

    def __init__(self) -> None:
        self.parts = collections.defaultdict[str, list[str]](list)
        self.values = collections.defaultdict[str, dict[str, list]](dict)
        self.mechanism: mechanisms.Mechanism | None = None
        self._seen: dict[int, Any] = {}  # they stay alive, so that their ids stay theirs

    def read(self, group: str, value: Any) -> None:
        if id(value) in self._seen:
            return
        self._seen[id(value)] = value
        if not (callable(value) or isinstance(value, tuple | list)) and package_of(value) != "jfed":
            return
        for part in value if isinstance(value, tuple | Record) else [value]:
            if callable(part) and (mechanism := _marks.of(part).mechanism) is not None:
                self.mechanism = mechanism
        if origin := _origins.of(value):
            factory = _origins.public_name(origin.factory)
            self.parts[group].append(factory)
            for name, x in _arguments(origin.factory, origin.args, origin.kwargs).items():
                self.note(group, f"{factory}({name})", x)
                self.read(MODEL if name == "loss" else group, x)
        elif isinstance(value, tuple | list | Record):
            for x in value:
                self.read(group, x)
        elif isinstance(value, functools.partial) and value.func is mechanisms._with_default_norm:
            _, noise = value.args
            self.parts[group].append(_LOCAL_NOISE.partition("(")[0])
            self.note(group, _LOCAL_NOISE, noise)
        elif inspect.isfunction(value) and package_of(value) == "optax":
            factory = f"optax.{value.__qualname__.partition('.')[0]}"
            for name, x in closure_of(value).items():
                if isinstance(_plain(x), float):
                    self.parts[group].append(factory)
                    self.note(group, f"{factory}({name})", x)
                self.read(group, x)

    def note(self, group: str, name: str, value: Any) -> None:
        if name not in _NOT_COMPARED and (plain := _plain(value)) is not NotImplemented:
            self.values[group].setdefault(name, []).append(plain)


def _plain(value: Any) -> Any:
    """A number, a word or a list of sizes as JSON returns it; else `NotImplemented`."""
    if isinstance(value, np.generic | np.ndarray | jax.Array) and not isinstance(value, jax.core.Tracer):
        return value.item() if not value.ndim and getattr(value.dtype, "kind", "V") in "biuf" else NotImplemented
    if type(value) in (tuple, list):
        return list(value) if value and all(type(x) is int for x in value) else NotImplemented
    return value if value is None or isinstance(value, str | int | float) else NotImplemented


def _arguments(function: Callable, args: tuple, kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of a call by name, with its defaults."""
    bound = inspect.signature(function).bind(*args, **kwargs)
    bound.apply_defaults()
    return bound.arguments | dict(kwargs)


def _is_jfeds(call: Call) -> bool:
    """The name of a user's function says nothing about its method."""
    return call.function.__module__.startswith("jfed.")


def _noises_of(work: ClientWork) -> Iterator[Any]:
    """The noise of DP-SGD, which its gradient declares however often the work was remade."""
    gradients = []

    def look(gradient: Callable, optimizer: Any) -> tuple[Callable, Any]:
        gradients.append(gradient)
        return gradient, optimizer

    if work.by_example and work.remake is not None:
        work.remake(look)
    return (private.noise for gradient in gradients if (private := _marks.of(gradient).private))


def _is_in_both(name: str, one: Mapping[str, list], other: Mapping[str, list]) -> bool:
    return name in one and len(one[name]) == len(other[name])


def _only(parts: list[str], others: list[str]) -> str:
    own = [name for name in dict.fromkeys(parts) if name not in others]
    return ", ".join(own) or f"no {_only(others, parts)}"


def _shown(value: Any, sign: int = 1) -> str:
    return f"{sign * value:.4g}" if isinstance(value, float) else repr(value)


def _said(what: str, there: str, here: str) -> str:
    return f"{what} ({there} there and {here} here)"
