"""Labels that a model puts into its program, only while its layers or its auxiliary losses are asked for.

A label is an operation that returns its operand. So it passes through wrappers that trace or rewrite the model, as
`jax.jit`, mixed precision and rematerialisation do. A layer does not know its name: it labels its parameters, and
`reading` follows these back to their paths.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any, Concatenate

import jax
import numpy as np
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed import tree
from jfed._base import _tracing
from jfed._jax import axes, operations
from jfed.core import Tree


@dataclasses.dataclass(frozen=True, eq=False)
class Parameter:
    """A parameter of a whole model, whose paths name the layers."""

    path: str
    model: object  # differs between two models whose paths may be the same


@dataclasses.dataclass(frozen=True, eq=False)
class Begin:
    """The operations up to the matching `End` are those of one layer or module."""

    names_all: bool  # whether it labels the layers inside it itself


@dataclasses.dataclass(frozen=True, eq=False)
class End:
    """See `Begin`."""


@dataclasses.dataclass(frozen=True, eq=False)
class Own:
    """A parameter of the layer or module that has begun last."""

    path: str  # within it


@dataclasses.dataclass(frozen=True, eq=False)
class Statistic:
    """A running statistic before or after the batch."""

    is_new: bool


@dataclasses.dataclass(frozen=True, eq=False)
class Loss:
    """An auxiliary loss; see `auxiliary`."""

    is_transformed: bool = False  # by a `vmap` or a derivative around the model


@dataclasses.dataclass(frozen=True, eq=False)
class Value:
    """An array of the input or the output of a layer."""

    layer: str  # its path within the module that has begun last; "" is that module
    side: str  # "input" or "output"
    structure: Any  # of that side
    index: int  # among its leaves
    has_gradient: bool  # whether the model goes on with the labelled array
    shown: Callable[[jax.Array], jax.Array] | None = None  # turns it, or its gradient, into the user's layout
    doubt: str | None = None  # why its gradient may be wrong
    is_transformed: bool = False  # by a `vmap` or a derivative inside the model


def label(x: Any, tag: Any) -> jax.Array:
    """Returns an array with one of the records above as its label."""
    return LABEL.bind(x, tag=tag)


def as_whole(params: Tree) -> Tree:
    """Returns the parameters of a model, whose paths from here on name its layers."""
    if not _tracing.now().labels_layers:
        return params
    model = object()
    return jax.tree.map_with_path(
        lambda path, x: label(x, Parameter(tree.name_of(path), model)) if is_array(x) else x, params
    )


@contextlib.contextmanager
def within(params: Tree, *, names_all: bool = True) -> Iterator[None]:
    """Declares that a block computes the module with these parameters; the block labels its layers by `labelled`."""
    if _tracing.now().labels_layers:
        label(np.float32(0), Begin(names_all))
        for path, x in tree.by_path(params).items():
            if is_array(x):
                label(x, Own(path))
    yield
    if _tracing.now().labels_layers:
        label(np.float32(0), End())


def labelled(name: str, side: str, value: Tree) -> Tree:
    """Labels the input or the output of a layer, and returns the value to go on with.

    Only arrays and tuples are replaced. The model may change a list in place, or rely on the order of a dict.
    """
    if not _tracing.now().labels_layers:
        return value
    leaves, structure = jax.tree.flatten(value)
    is_replaced = is_immutable(value)
    leaves = [
        label(x, Value(name, side, structure, i, is_replaced)) if is_array(x) else x for i, x in enumerate(leaves)
    ]
    return jax.tree.unflatten(structure, leaves) if is_replaced else value


def called(name: str, call: Callable, args: tuple, named: dict[str, Any]) -> Tree:
    """Calls a layer, and labels its first argument and its result."""
    args, named = with_first(functools.partial(labelled, name, "input"), args, named)
    return labelled(name, "output", call(*args, **named))


def with_first(change: Callable[[Any], Any], args: tuple, named: dict[str, Any]) -> tuple[tuple, dict[str, Any]]:
    """Changes the first argument of a call, which may have a name."""
    if args:
        return (change(args[0]), *args[1:]), named
    return args, {name: x if place else change(x) for place, (name, x) in enumerate(named.items())}


def layer[**Others](function: Callable[Concatenate[Tree, Others], Any]) -> Callable[Concatenate[Tree, Others], Any]:
    """Declares `function(params, x, ...)` as a layer, whose name is the path of its `params` in the model's."""

    @functools.wraps(function)
    def layer_fn(params: Tree, /, *args: Others.args, **named: Others.kwargs) -> Any:
        return _as_layer(functools.partial(function, params), params, args, named)

    return layer_fn


def _as_layer(call: Callable, params: Tree, args: tuple, named: dict[str, Any]) -> Any:
    if not _tracing.now().labels_layers:
        return call(*args, **named)
    with within(params, names_all=False):
        return called("", call, args, named)


def statistics(old: Tree, new: Tree) -> None:
    """Labels running statistics, so that a loss which reads only inner layers updates them too."""
    if _tracing.now().labels_layers:
        for is_new, values in ((False, old), (True, new)):
            for x in jax.tree.leaves(values):
                label(x, Statistic(is_new))


def is_array(value: Any) -> bool:
    """Whether a leaf is an array, and no flag or object."""
    return isinstance(value, jax.Array | np.ndarray)


def is_immutable(value: Tree) -> bool:
    """Whether a value is a leaf, or made of tuples alone."""
    if isinstance(value, tuple):
        return all(map(is_immutable, value))
    return value is None or jax.tree_util.all_leaves([value])


def _transformed(x: jax.Array, tag: Any) -> jax.Array:
    return label(x, dataclasses.replace(tag, is_transformed=True) if isinstance(tag, Value | Loss) else tag)


LABEL = Primitive("jfed_label")
operations.declare(LABEL, operations.Row(operations.Kind.ELEMENTWISE, axes.elementwise))
LABEL.def_impl(lambda x, tag: x)
LABEL.def_abstract_eval(lambda x, tag: x)
mlir.register_lowering(LABEL, lambda context, x, tag: [x])
batching.primitive_batchers[LABEL] = lambda operands, axes, tag: (_transformed(operands[0], tag), axes[0])
ad.primitive_jvps[LABEL] = lambda primals, tangents, tag: (_transformed(primals[0], tag), tangents[0])
