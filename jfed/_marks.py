"""What a function declares about itself, in one record that names the function it was made for.

`functools.wraps` and `jax.jit` copy the record to a wrapper, which may compute something else. So what it says about
the computation is void there, unless a wrapper of jfed calls `carry`. What it says about arguments, parameters and the
names of results still holds, since such a wrapper has the same ones.
"""

import dataclasses
import functools
import inspect
import weakref
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

_ATTRIBUTE = "_jfed_marks"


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


@dataclasses.dataclass(frozen=True)
class Interface:
    """The marks that also hold for a wrapper."""

    method: Any = None  # a `declare.Method`
    orders: Mapping[str, Callable] | None = None  # of a function of metrics
    head: str | None = None  # the path of a classifier's head in its parameters
    units: Any = None  # a model's `submodels.Layers`, or the reason why it has no sub-models
    normalises_images: bool = False  # so its inputs must not be standardised
    torch: Any = None  # the converted PyTorch module of a model, whose weights have their outputs first
    graph: Any = None  # the `graphs.networks.Parts` of a graph neural network
    members: tuple = ()  # the models among which the parameters of a `models.one_of` choose
    traits: Any = None  # of an aggregator's `update`
    view: Callable | None = None  # `(population, t) -> population`, from which a sampler draws
    nodes: Nodes | None = None  # of a client map that sends its work to other machines, and of that work's `finish`
    declaration: Any = None  # of an algorithm's `round`: its messages, work and needs


@dataclasses.dataclass(frozen=True)
class Marks(Interface):
    """All marks of a function."""

    owner: Callable[[], Any] = lambda: None  # returns the function for which they were made
    copied_from: Callable | None = None  # the function whose marks this wrapper had copied
    features_and_logits: Callable | None = None  # computes a classifier's `apply` and the input of its head
    inputs: Any = None  # of a model without a declared head: the shapes of a batch, with which that is searched
    found_head: Any = None  # the result of that search
    call: Callable | None = None  # computes `Model.call`: `(params, request, key, real)`
    scales_bytes: bool = False  # a model divides bytes by 255
    independent: bool = False  # the examples of a batch do not influence each other
    made_of: tuple[Callable, Callable] | None = None  # a loss is `criterion(apply(x), y)`: (apply, criterion)
    masks: Callable | None = None  # `(logits, batch) -> logits`, which a loss applies before its criterion
    rows: Callable | None = None  # a sampler only takes the examples `rows(size, round)`
    reads_rows: Callable | None = None  # of a source's `load`: `rows -> examples`, where rows count through all clients
    start: Callable | None = None  # of a sweep's `init`: `traced seed -> (params, key, sampler)`, which replaces it
    most_rows: int | None = None  # a sampler narrows each client to at most so many examples, and only these are read
    private: Any = None  # how a gradient of DP-SGD was made
    inside_clipping: bool = False  # DP-SGD must apply this change of a gradient to each example
    for_single_examples: bool = False  # a gradient holds such a change
    handles_noise: bool = False  # DP-SGD need not examine this change of a gradient
    local_steps: LocalSteps = LocalSteps()  # of a work's `steps`
    stacks: bool = False  # a compressor's `encode` draws nothing and takes many kernels, so arrays may share them
    compresses: tuple | None = None  # of a compressed all-reduce: its compressor, and the exact one that sends alike
    in_buckets: Callable | None = None  # of a compressed ring: its way for `collectives._buckets`
    rounds: bool = False  # a compressor's `update` only rounds each number, so it may get a tree in parts
    protects: Any = None  # of a summation's `encode`: a `_summands.Protection`
    poisons: Any = None  # of a malicious work's `finish`: what its attack does to a client in plain Python
    covered: Any = None  # of a guarantee's `spent`: a `_declaration.Covered`; of the noisy part of a mechanism: that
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


def of(function: Any) -> Marks:
    """The marks that hold for a function."""
    marks = _held(function)
    if marks.owner() is function:
        return marks
    return Marks(
        copied_from=marks.owner(), **{field.name: getattr(marks, field.name) for field in dataclasses.fields(Interface)}
    )


def add[Function: Callable[..., Any]](function: Function, **marks: Any) -> Function:
    """Declares fields of `Marks` for a function, and returns it."""
    setattr(function, _ATTRIBUTE, dataclasses.replace(of(function), owner=_Owner(function), **marks))
    return function


def carry[Function: Callable[..., Any]](inner: Callable, wrapper: Function, *names: str) -> Function:
    """Gives a wrapper those marks of the function inside it that it keeps true, and returns the wrapper."""
    return add(wrapper, **{name: getattr(of(inner), name) for name in names})


def in_place_of[Function: Callable[..., Any]](inner: Callable, wrapper: Function) -> Function:
    """Declares that a wrapper computes the same as the function inside it, so all marks hold; returns the wrapper."""
    marks = of(inner)
    setattr(
        wrapper, _ATTRIBUTE, dataclasses.replace(marks, owner=_Owner(wrapper), computes_as=marks.computes_as or inner)
    )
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
    if not callable(value) or not isinstance(inspect.getattr_static(value, _ATTRIBUTE, None), Marks):
        return value
    marks = of(value)
    return marks.computes_as if marks.method is not None and marks.computes_as is not None else value


def _held(function: Any) -> Marks:
    marks = getattr(function, _ATTRIBUTE, None)
    return marks if isinstance(marks, Marks) else Marks()
