"""Finds the head of a flax module, and reads its input, the features, while the module runs.

The features leave the head as a variable of flax, so that they also pass through flax's `jit` and `remat`.
"""

import contextlib
import functools
from collections.abc import Iterator, Mapping
from typing import Any

import jax

from jfed import tree
from jfed.core import Tree
from jfed.models._from_flax import _flax

COLLECTION = "jfed_features"


def checked(where: str, head: Any, params: Tree) -> str:
    """Returns the path of a submodule that has parameters, with `/` between its names.

    Raises:
      ValueError: if `head`, a path with `/` or `.`, is none in `params`.
    """
    paths = [path.split("/") for path in tree.by_path(params)]
    layers = dict.fromkeys("/".join(path[:length]) for path in paths for length in range(1, len(path)))
    found = [path for path in (head, str(head).replace(".", "/")) if isinstance(path, str) and path in layers]
    if not found:
        some = sorted(layers, key=lambda path: path.count("/"))[:12]
        raise ValueError(
            f"{where}(head={head!r}): the module has no such submodule with parameters. Set head to the layer that "
            f"maps the features to the output, such as one of {', '.join(some)}."
        )
    return found[0]


def _missing(head: str) -> ValueError:
    return ValueError(
        f"head={head!r}: this submodule exists, but the forward pass did not call it. Set head to the layer that maps "
        "the features to the output."
    )


# NNX: the class of the head is replaced.


def watch_nnx(module: Any, head: str) -> Any:
    """Makes the head of an `nnx.Module` keep its input, and returns the head; changes it in place."""
    nnx = _flax.package("nnx")
    layer = next(node for path, node in nnx.iter_graph(module) if "/".join(map(str, path)) == head)
    if not callable(layer):
        raise _missing(head)
    object.__setattr__(layer, "__class__", _keeping(type(layer)))  # type: ignore[arg-type]
    return layer


def kept_in_nnx(layer: Any, head: str) -> jax.Array:
    """The input of the last call of a layer that `watch_nnx` returned."""
    if not hasattr(layer, COLLECTION):
        raise _missing(head)
    return getattr(layer, COLLECTION)[...]


@functools.cache
def _keeping(kind: Any) -> type:
    def call(self: Any, *args: Any, **rest: Any) -> Any:
        setattr(self, COLLECTION, _flax.package("nnx").Intermediate((*args, *rest.values())[0]))
        return kind.__call__(self, *args, **rest)

    return _flax.subclass((kind,), call)


# Linen: calls are intercepted.


@contextlib.contextmanager
def watched_in_linen(head: str | None) -> Iterator[None]:
    """Makes the head of a Linen module, if there is one, put its input into `COLLECTION` inside the `with` block."""

    def intercept(call: Any, args: tuple, rest: dict, context: Any) -> Any:
        layer = context.module
        if context.method_name == "__call__" and layer.scope is not None and "/".join(layer.path) == head:
            if not layer.is_mutable_collection(COLLECTION):
                raise ValueError(
                    f"head={head!r}: this layer runs inside flax's vmap or scan, where jfed cannot read its input "
                    "features. Wrap the vmap or scan in a plain module, and name that module as the head."
                )
            layer.put_variable(COLLECTION, COLLECTION, (*args, *rest.values())[0])
        return call(*args, **rest)

    with contextlib.nullcontext() if head is None else _flax.package("linen").intercept_methods(intercept):
        yield


def kept_in_linen(collections: Mapping[str, Tree], head: str) -> jax.Array:
    """The input of the head, among the collections that a module changed."""
    found = jax.tree.leaves(collections.get(COLLECTION))
    if not found:
        raise _missing(head)
    return found[0]
