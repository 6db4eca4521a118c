"""Imports flax when a model needs it, and calls its modules with the right inputs, training mode and masks.

Padding rows of a short batch must not count in running statistics. A layer that has some gets the rows that count
through the argument `mask` of its `__call__`, which flax's BatchNorm has. Users' modules need not pass it on.

Notation: B rows in the batch.
"""

import contextlib
import dataclasses
import functools
import importlib
import importlib.metadata
import inspect
import itertools
import types
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed._base._validate import takes
from jfed.core import Tree

_IN_TRAINING = {
    "train": True,
    "training": True,
    "is_training": True,
    "deterministic": False,
    "use_running_average": False,
}


def package(name: str) -> Any:
    """Imports a module of flax, such as `nnx`; an `ImportError` if flax is missing or does not suit JAX."""
    try:
        return importlib.import_module(f"flax.{name}")
    except (ImportError, AttributeError) as error:  # flax looks for names that jax no longer has
        raise _misfit(error) from None


def check_linen() -> None:
    """Raises an `ImportError` if flax cannot run even a dense layer: some versions fail only at their first use."""
    linen = package("linen")
    try:
        jax.eval_shape(lambda: linen.Dense(1).init(jax.random.key(0), jnp.ones((1, 1))))
    except Exception as error:
        raise _misfit(error) from None


def _misfit(error: Exception) -> ImportError:
    cure = "pip install --upgrade flax"
    try:
        found = f"flax {importlib.metadata.version('flax')} does not work with jax {jax.__version__}"
    except importlib.metadata.PackageNotFoundError:
        return ImportError(f"This model is a flax module, and flax is not installed; run {cure}.")
    reason = " ".join(str(error).split())
    return ImportError(f"{found}; run {cure}. ({type(error).__name__}: {reason})")


def mode(module: Any, training: bool, method: str = "__call__") -> dict[str, bool]:
    """Returns the arguments of a method that select training or evaluation.

    An argument is left out if the module has an attribute that selects it.
    """
    arguments = inspect.signature(getattr(type(module), method)).parameters
    return {
        name: value is training
        for name, value in _IN_TRAINING.items()
        if name in arguments and not isinstance(getattr(module, name, None), bool)
    }


def set_fields(module: Any, training: bool) -> Any:
    """Sets the fields of a Linen module that select training or evaluation, unless the user changed them."""
    defaults = {field.name: field.default for field in dataclasses.fields(module)}
    fields = [
        name
        for name in _IN_TRAINING
        if isinstance(held := getattr(module, name, None), bool) and (defaults.get(name) in (held, dataclasses.MISSING))
    ]
    return module.clone(**{name: _IN_TRAINING[name] is training for name in fields}) if fields else module


def inputs(module: Any, x: Tree, method: str = "__call__") -> tuple[tuple, dict[str, Tree]]:
    """Returns the arguments of a method: `x`, or the entries of a tuple or dict `x` if the module needs several."""
    _, *arguments = inspect.signature(getattr(type(module), method)).parameters.values()
    needed = [a for a in arguments if a.default is a.empty and a.kind is a.POSITIONAL_OR_KEYWORD]
    several = len([a for a in needed if a.name not in _IN_TRAINING]) > 1
    if several and isinstance(x, dict):
        return (), x
    return (tuple(x) if several and isinstance(x, tuple | list) else (x,)), {}


class _Real(NamedTuple):
    """The rows that count for batch statistics."""

    of_batch: jax.Array | None = None
    pooled: jax.Array | None = None


_real = ContextVar("real", default=_Real())  # noqa: B039
_traces = itertools.count()


@contextlib.contextmanager
def counting(real: jax.Array | None) -> Iterator[None]:
    """Restricts running statistics to real rows inside the `with` block.

    All rows count if `real` [B] is None or all False.
    """
    token = _real.set(_real.get()._replace(of_batch=None if real is None else real | ~jnp.any(real)))
    try:
        yield
    finally:
        _real.reset(token)


@contextlib.contextmanager
def counting_pooled(real: jax.Array) -> Iterator[None]:
    """Names the real rows of inputs with another length than the batch's, such as graphs after pooling their nodes."""
    token = _real.set(_real.get()._replace(pooled=real))
    try:
        yield
    finally:
        _real.reset(token)


def _mask(layer: Any, x: jax.Array, given: jax.Array | None) -> jax.Array | None:
    """Returns the value of `mask` for a layer's input [B, ...]."""
    real, name = _real.get().of_batch, type(layer).__name__
    if real is None:
        return given
    if getattr(layer, "axis_name", None) is not None:
        raise ValueError(
            f"{name}(axis_name={layer.axis_name!r}): a mean over devices would include the padding rows of a short "
            "batch. You can leave out axis_name, since jfed averages running statistics together with the parameters."
        )
    if (pooled := _real.get().pooled) is not None and x.shape[:1] == pooled.shape:
        real = pooled
    if x.shape[:1] != real.shape:
        raise ValueError(
            f"{name}(x of shape {x.shape}): the first axis of x must be the batch of {real.size} examples, so that "
            "jfed can exclude padding rows. BatchNorm accepts inputs of any rank, so call it before axes are merged."
        )
    rows = real.reshape(-1, *[1] * (x.ndim - 1))
    return rows if given is None else rows & jnp.asarray(given, bool)


def _refuse(layer: Any) -> None:
    raise ValueError(
        f"{type(layer).__name__} keeps running statistics, but cannot exclude the padding rows of a short batch. Give "
        "its __call__ an argument mask (a bool array [B, 1, ...], or None for all rows), and count only the rows "
        "where mask is True."
    )


# Linen: calls are intercepted.


@contextlib.contextmanager
def linen_layers_told() -> Iterator[None]:
    """Passes the rows of `counting` to Linen layers with running statistics inside the `with` block."""
    linen, told, trace = package("linen"), set(), next(_traces)

    def intercept(call: Any, args: tuple, rest: dict, context: Any) -> Any:
        layer = context.module
        if _real.get().of_batch is None or layer.scope is None:
            return call(*args, **rest)
        # Keeps a `linen.jit` inside the module from reusing a program that holds the rows of an earlier `counting`.
        layer.scope.flags = {**layer.scope.flags, "counting_trace": trace}
        if context.method_name != "__call__" or not _own_statistics(layer):
            return call(*args, **rest)
        if takes(context.orig_method, "mask"):
            told.add(layer.path)
            x = args[0] if args else next(iter(rest.values()))
            rest = rest | {"mask": _mask(layer, x, rest.get("mask"))}
        out = call(*args, **rest)
        is_of_weights = isinstance(layer, linen.SpectralNorm)
        if layer.path not in told and not is_of_weights and _has_floats(_own_statistics(layer)):
            _refuse(layer)
        return out

    with linen.intercept_methods(intercept):
        yield


def _own_statistics(layer: Any) -> list[Tree]:
    """The running statistics of a layer, without those of the layers inside it."""
    return [value for value in layer.variables.get("batch_stats", {}).values() if not isinstance(value, Mapping)]


def _has_floats(statistics: Tree) -> bool:
    """False for mere flags and counters, which need no mask of rows."""
    return any(jnp.issubdtype(jnp.result_type(x), jnp.inexact) for x in jax.tree.leaves(statistics))


# NNX: the classes of layers are replaced.


def tell_nnx_layers(module: Any) -> None:
    """Makes the layers with running statistics of an `nnx.Module` use the rows of `counting`; changes it in place."""
    for layer in _measuring(module):
        kind: Any = type(layer)
        object.__setattr__(layer, "__class__", _told(kind))


def begin_trace(module: Any) -> None:
    """Keeps an `nnx.jit` inside a module from reusing a program that holds the rows of an earlier `counting`."""
    if _real.get().of_batch is not None:
        this = object()
        for layer in _measuring(module):
            layer.counting_trace = this  # a static attribute: another value, another program


def _measuring(module: Any) -> list[Any]:
    """Lists the layers that have running statistics of their own."""
    nnx = package("nnx")
    layers = [node for _, node in nnx.iter_graph(module) if isinstance(node, nnx.Module)]
    return [layer for layer in layers if any(isinstance(value, nnx.BatchStat) for value in vars(layer).values())]


@functools.cache
def _told(kind: type) -> type:
    """Makes a subclass of a layer's class whose masks leave out padding rows."""
    by_mask = next((k for k in kind.__mro__ if "__call__" in vars(k) and takes(vars(k)["__call__"], "mask")), None)
    if by_mask is None:
        return subclass((kind,), _unless_masked(kind))
    told = _with_mask(by_mask)
    # Python then finds `told` between `kind` and `by_mask`, so a user's subclass of BatchNorm need not handle masks.
    return told if kind is by_mask else subclass((kind, told))


@functools.cache
def _with_mask(kind: type) -> type:
    def call(self: Any, x: jax.Array, *args: Any, mask: jax.Array | None = None, **rest: Any) -> jax.Array:
        return kind.__call__(self, x, *args, mask=_mask(self, x, mask), **rest)

    return subclass((kind,), call)


def subclass(bases: tuple[type, ...], call: Callable | None = None) -> type:
    """Makes a class of the same name as its first base, with `call` as its `__call__`."""
    return types.new_class(bases[0].__name__, bases, {}, lambda body: body.update({"__call__": call} if call else {}))


def _unless_masked(kind: Any) -> Callable:
    def call(self: Any, *args: Any, **rest: Any) -> Any:
        _refuse_while_counting(self)
        return kind.__call__(self, *args, **rest)

    return call


def _refuse_while_counting(layer: Any) -> None:
    own = [value for value in vars(layer).values() if isinstance(value, package("nnx").BatchStat)]
    if _real.get().of_batch is not None and _has_floats(own):
        _refuse(layer)
