"""Describes values as folders of formats 1 and 2 do: functions by checksums of their closures."""

import contextlib
import functools
import inspect
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _marks, local, models
from jfed._jax.equality import arrays
from jfed._user_code._variables import closure_of
from jfed.experiment._described import _sample, checksum, is_outside_jax
from jfed.local._batching import Batching
from jfed.models._from_flax import _flax_losses
from jfed.models.precision import MixedPretrained
from jfed.models.published.forward import Architecture

_LATER_ARGUMENTS = {  # of jfed's functions; folders hold checksums without them, and their defaults change nothing
    "sgd": ("augment", "keep_optimizer", "drop_last", "shuffle", "batches"),
    "full_batch": ("keep_optimizer",),
    "feddyn": ("mean_size", "tested_model"),
    "fetchsgd": ("server_decay",),
    "fedexp": ("eps_decay",),
    "pfedme": ("personal_weight_decay",),
    "choco": ("overlap",),
    "fedmd": ("smoothing",),
    "fedu": ("drift_in",),
    "fedema": ("drift_in",),
    **dict.fromkeys(("top_k", "random_k", "rand_k"), ("max_fraction",)),
}
_LATER_VARIABLES = {"attacked.<locals>.update_fn": ("has_state",)}  # which follow from the others of a closure


def described(value: Any, seen: set[int] | None = None) -> Any:
    """A value as JSON; arrays, functions and their tuples have a checksum. Released folders hold these texts."""
    if value is None or isinstance(value, str | bool | int | float):
        return value
    if isinstance(value, jax.Array | np.ndarray | np.generic):
        is_number = value.size == 1 and not jnp.issubdtype(value.dtype, jax.dtypes.extended)
        return value.item() if is_number else arrays.checksum(value)
    if isinstance(value, Batching) and value.is_plain:  # where those works held their batch size
        return described(value.size)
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


def is_private(value: Any, seen: frozenset[int] = frozenset()) -> bool:
    """Whether the description of a value depends on a function of jfed."""
    value = _marks.behind_declaration(value)
    if id(value) in seen:
        return False
    seen = seen | {id(value)}
    if inspect.isfunction(value) and value.__globals__.get("__name__", "").startswith("jfed."):
        return True
    parts = value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else _parts(value)
    return any(is_private(part, seen) for part in parts)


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
    if any(value is _marks.of(factory).computes_as for factory in (local.sgd, local.full_batch)):
        return [_former_defaults(value)]
    if not inspect.isfunction(value):
        return [value.__wrapped__] if hasattr(value, "__wrapped__") else ()  # of `jax.jit`
    if value.__module__ == "jfed.models.model" and value.__name__ == "run":
        # Likewise without what the adapters of flax hold for `output=None`, `losses=None`, methods and fixed arrays.
        held = closure_of(value)
        of_fixed_arrays = "fixed", "has_fixed", "collections", "others"
        left_out = ("run", "sample", *of_fixed_arrays, *(["output"] if held["output"] is None else []))
        return [x for name, x in held.items() if name not in left_out and x is not _flax_losses.DEFAULT]
    is_of_jfed = value.__globals__.get("__name__", "").startswith("jfed.")
    has_later_default = is_of_jfed and value.__code__.co_varnames[: value.__code__.co_argcount][-1:] == ("retypes",)
    defaults = (value.__defaults__ or ())[:-1] if has_later_default else value.__defaults__
    parts: list[Any] = [x for x in (defaults, _former_defaults(value)) if x]
    later = _LATER_VARIABLES.get(value.__code__.co_qualname, ()) if is_of_jfed else ()
    parts += [x for name, x in closure_of(value).items() if name not in later]
    if is_outside_jax(value):
        with contextlib.suppress(OSError):  # typed at a prompt
            parts.append(inspect.getsource(value))
    return parts


def _former_defaults(function: Any) -> dict[str, Any]:
    """The defaults of a function's keyword arguments, without those that jfed has added since."""
    is_of_jfed = function.__globals__.get("__name__", "").startswith("jfed.")
    later = _LATER_ARGUMENTS.get(function.__name__, ()) if is_of_jfed else ()
    return {name: x for name, x in (function.__kwdefaults__ or {}).items() if name not in later}
