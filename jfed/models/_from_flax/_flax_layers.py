"""Labels the submodules of a flax module, and finds its methods and submodules by name."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax

from jfed._base import _tracing
from jfed.core import Tree
from jfed.models._from_flax import _flax
from jfed.models._inner import labels, methods
from jfed.models._inner.methods import Request


def _called(owner: Any, method: str, request: Request, training: bool) -> Tree:
    """Calls a method of a module in a mode."""
    args, named = ((), {}) if request.x is None else _flax.inputs(owner, request.x, method)
    return getattr(owner, method)(*args, *request.args, **named, **_flax.mode(owner, training, method))


def _found(module: Any, name: str, kind: type) -> tuple[Any, str] | None:
    """The module and the method that a path of attributes leads to."""
    owner, found = None, module
    for part in name.split("/"):
        owner = found
        found = _child(owner, part)
    if isinstance(found, kind):
        return (found, "__call__") if callable(found) else None
    return (owner, part) if isinstance(owner, kind) and callable(getattr(type(owner), part, None)) else None


def _child(node: Any, name: str) -> Any:
    with contextlib.suppress(AttributeError):
        return getattr(node, name)
    with contextlib.suppress(LookupError, TypeError):
        return node[int(name) if name.isdigit() else name]
    return None


def _own_methods(module: Any, kind: type) -> list[str]:
    return [name for name in dir(type(module)) if not hasattr(kind, name) and callable(getattr(type(module), name))]


# NNX: the classes of submodules are replaced.


def label_nnx(module: Any) -> None:
    """Makes the submodules of an `nnx.Module` label their calls, if that is wanted; changes it in place."""
    for name, layer in _submodules(module).items() if _tracing.now().labels_layers else ():
        layer.jfed_name = name
        kind: Any = type(layer)
        object.__setattr__(layer, "__class__", _labelling(kind))


def call_nnx(module: Any, request: Request, training: bool) -> Tree:
    """Computes a request with an `nnx.Module`."""
    kind = _flax.package("nnx").Module
    found = _found(module, request.name, kind)
    if found is None:
        raise methods.unknown(request, [*_own_methods(module, kind), *_submodules(module)])
    return _called(*found, request, training)


def _submodules(module: Any) -> dict[str, Any]:
    nnx = _flax.package("nnx")
    nodes = {"/".join(map(str, path)): node for path, node in nnx.iter_graph(module)}
    return {name: node for name, node in nodes.items() if name and isinstance(node, nnx.Module) and callable(node)}


@functools.cache
def _labelling(kind: Any) -> type:
    @functools.wraps(kind.__call__)  # `nnx.Sequential` reads the signature
    def call(self: Any, *args: Any, **named: Any) -> Any:
        return labels.called(self.jfed_name, functools.partial(kind.__call__, self), args, named)

    return _flax.subclass((kind,), call)


# Linen: calls are intercepted.


@contextlib.contextmanager
def labelled_in_linen() -> Iterator[None]:
    """Makes the submodules of a Linen module label their calls inside the `with` block, if that is wanted."""
    running: list[str] = [""]

    def intercept(call: Any, args: tuple, named: dict, context: Any) -> Any:
        name = _name_of_call(context)
        if name is None or name in running:  # as in `super().__call__`
            return call(*args, **named)
        running.append(name)
        try:
            return labels.called(name, call, args, named)
        finally:
            running.pop()

    with (
        _flax.package("linen").intercept_methods(intercept)
        if _tracing.now().labels_layers
        else contextlib.nullcontext()
    ):
        yield


def linen_method(request: Request, training: bool, forward: Callable[[], Tree]) -> Callable[[Any], Tree]:
    """Makes the `method` for Linen's `apply` that computes a request; `forward` applies the module as usual."""
    linen = _flax.package("linen")

    def method(module: Any) -> Tree:
        found = _found(module, request.name, linen.Module)
        if found is not None:
            return _called(*found, request, training)
        made = _made_in(forward)  # the submodules of a compact method are no attributes
        if request.name not in made:
            raise methods.unknown(request, [*_own_methods(module, linen.Module), *filter(None, made)])
        scope = functools.reduce(
            lambda scope, name: scope.push(name, reuse=True), request.name.split("/"), module.scope
        )
        return _called(made[request.name].clone(parent=scope), "__call__", request, training)

    return method


def _made_in(forward: Callable[[], Tree]) -> dict[str, Any]:
    """The submodules that a forward pass calls, without their variables."""
    made = {}

    def intercept(call: Any, args: tuple, named: dict, context: Any) -> Any:
        if (name := _name_of_call(context)) is not None:
            made[name] = context.module.clone(_deep_clone=True, _reset_names=True, name=None)
        return call(*args, **named)

    with _flax.counting(None), _flax.package("linen").intercept_methods(intercept):
        jax.eval_shape(forward)
    return made


def _name_of_call(context: Any) -> str | None:
    is_call = context.method_name == "__call__" and context.module.scope is not None
    return "/".join(context.module.path) if is_call else None
