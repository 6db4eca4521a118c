"""What a bare function, such as a loss, a sampler or the `update` of an optax transform, declares about itself.

`functools.wraps` and `jax.jit` copy the record to a wrapper, which may compute something else. So what it says about
the computation is void there, unless a wrapper of jfed calls `carry`. What it says about arguments, parameters and the
names of results still holds, since such a wrapper has the same ones.
"""

import dataclasses
import functools
import inspect
import weakref
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

_ATTRIBUTE = "_jfed_marks"
_OF_COMPUTATION = ("scales_bytes", "with_features", "methods")  # facts of a model that a wrapper may make untrue


class LocalSteps(NamedTuple):
    """What the local steps of a work do."""

    gradients: int = 1  # that each of them takes
    batch_size: int | None = None  # the examples that each of them reads
    shuffles: bool = False  # each has a batch of `local.sgd`, which could be drawn otherwise
    batching: Any = None  # their `Batching`, unless they visit all examples in random orders


class Nodes(NamedTuple):
    """The other machines of a client map."""

    secret: Callable | None = None  # `key -> key` that only the server knows
    session: Any = None  # of a server: what it knows of its nodes, which a recorded run saves
    made: Any = None  # the `_declaration.Made` of one method that uses the client map


class Loss(NamedTuple):
    """What a loss is made of: it is `criterion(apply(x), y)`, as far as these are given."""

    apply: Callable | None = None
    criterion: Callable | None = None
    masks: Callable | None = None  # `(logits, batch) -> logits`, which it applies before its criterion


class Reading(NamedTuple):
    """Which examples the cohorts of a sampler read, if not all."""

    rows: Callable | None = None  # only `rows(size, round)`
    most: int | None = None  # at most so many of each client, to which it narrows the client


class Compression(NamedTuple):
    """What a compressed all-reduce does."""

    compressor: Any = None
    exact: Callable | None = None  # the exact all-reduce that sends alike
    in_buckets: Callable | None = None  # its way for `collectives._buckets`


@dataclasses.dataclass(frozen=True)
class Interface:
    """The marks that also hold for a wrapper."""

    method: Any = None  # a `declare.Method`
    orders: Mapping[str, Callable] | None = None  # of a function of metrics
    traits: Any = None  # of an aggregator's `update`
    view: Callable | None = None  # `(population, t) -> population`, from which a sampler draws
    nodes: Nodes | None = None  # of a client map that sends its work to other machines
    facts: Mapping[str, Any] | None = None  # those of its `Model` or `Algorithm`, for a new record of the same function


@dataclasses.dataclass(frozen=True)
class Marks(Interface):
    """All marks of a function."""

    find_head: Callable | None = None  # of an `apply` without a declared head: `() -> is_head`, which searches once
    independent: bool = False  # the examples of a batch do not influence each other
    made_of: Loss = Loss()
    reads: Reading = Reading()
    private: Any = None  # how a gradient of DP-SGD was made
    under_dp: Literal["inside clipping", "handles noise"] | None = None  # of a change of a gradient: what DP-SGD does
    for_single_examples: bool = False  # a gradient holds a change that DP-SGD applies to each example
    local_steps: LocalSteps = LocalSteps()  # of a work's `steps`
    compresses: Compression = Compression()
    rounds: bool = False  # a compressor's `update` only rounds each number, so it may get a tree in parts
    protects: Any = None  # of a summation's `encode`: a `_summands.Protection`
    mechanism: Any = None  # the `privacy.Mechanism` whose noise it adds
    origin: Any = None  # the public call that has made it; see `_origins`
    computes_as: Callable | None = None  # it differs from that function only in speed or in the devices that it uses


class _Owner:
    """A weak reference that can be pickled; a cycle would keep the arrays of a function until the next collection."""

    def __init__(self, function: Callable):
        self._get = weakref.ref(function) if type(function).__weakrefoffset__ else lambda: function

    def __call__(self) -> Any:
        return self._get()

    def __reduce__(self) -> tuple:
        return _Owner, (self(),)


class _Held(NamedTuple):
    """The attribute of a marked function."""

    marks: Marks = Marks()
    owner: Callable[[], Any] = lambda: None  # returns the function for which they were made
    copied_from: Callable | None = None


def of(function: Any) -> Marks:
    """The marks that hold for a function."""
    marks = _held(function).marks
    if are_own(function):
        return marks
    facts = marks.facts and {name: x for name, x in marks.facts.items() if name not in _OF_COMPUTATION}
    shared = Marks(**{field.name: getattr(marks, field.name) for field in dataclasses.fields(Interface)})
    return dataclasses.replace(shared, facts=facts)


def are_own(function: Any) -> bool:
    """Whether marks were made for this very function."""
    return _held(function).owner() is function


def copied_from(function: Any) -> Callable | None:
    """The function whose marks a wrapper has copied."""
    held = _held(function)
    return held.copied_from if are_own(function) else held.owner()


def add[Function: Callable[..., Any]](function: Function, **marks: Any) -> Function:
    """Declares fields of `Marks` for a function, and returns it."""
    held = _Held(dataclasses.replace(of(function), **marks), _Owner(function), copied_from(function))
    setattr(function, _ATTRIBUTE, held)
    return function


def carry[Function: Callable[..., Any]](inner: Callable, wrapper: Function, *names: str) -> Function:
    """Gives a wrapper those marks of the function inside it that it keeps true, and returns the wrapper."""
    return add(wrapper, **{name: getattr(of(inner), name) for name in names})


def in_place_of[Function: Callable[..., Any]](inner: Callable, wrapper: Function) -> Function:
    """Declares that a wrapper computes the same as the function inside it, so all marks hold; returns the wrapper."""
    marks = of(inner)
    marks = dataclasses.replace(marks, computes_as=marks.computes_as or inner)
    setattr(wrapper, _ATTRIBUTE, _Held(marks, _Owner(wrapper), copied_from(inner)))
    return wrapper


def with_signature[Function: Callable[..., Any]](inner: Callable, wrapper: Function) -> Function:
    """Like `in_place_of`, for the decorator of a public function, whose name, text and defaults tools may read."""
    functools.update_wrapper(wrapper, inner, (*functools.WRAPPER_ASSIGNMENTS, "__defaults__", "__kwdefaults__"))
    vars(wrapper)["__signature__"] = inspect.signature(inner)
    return in_place_of(inner, wrapper)


def behind_partial(function: Any) -> Any:
    """The function of a `functools.partial`, and any other as it is."""
    return function.func if isinstance(function, functools.partial) else function


def behind_declaration(value: Any) -> Any:
    """The function as its author wrote it, if a value only adds the declaration of a method; any other as it is."""
    if not callable(value) or not isinstance(inspect.getattr_static(value, _ATTRIBUTE, None), _Held):
        return value
    marks = of(value)
    return marks.computes_as if marks.method is not None and marks.computes_as is not None else value


def _held(function: Any) -> _Held:
    held = getattr(function, _ATTRIBUTE, None)
    return held if isinstance(held, _Held) else _Held()
