"""Calls of a module's further methods and submodules, such as `encode`, and the choice among its outputs.

A model offers them by `methods`, a function `(params, request, key, real)` that each wrapper of jfed passes on.
"""

import difflib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed.core import Tree


class Request(NamedTuple):
    """What to call."""

    name: str  # of a method or submodule, with "/" between names
    x: Tree  # inputs of the model, which wrappers prepare as for `apply`; None if there are none
    args: tuple  # which follow them as they are
    function: Callable | None = None  # a client's loss in PyTorch, in place of a method


def own_examples() -> None:
    """As the `function` of a request, asks for the examples as a client's loss in PyTorch would get them."""


class Missing(BaseException):
    """Such a loss has read something of its batch that the request lacks. No handler of errors may catch it."""

    def __init__(self, name: str):
        super().__init__(name)
        self.name = name


class TracedVariable(ValueError):
    """Such a loss reads a variable that JAX is tracing, as the hyperparameters of a sweep are."""


def call(model: Any, params: Tree, request: Request, key: jax.Array | None, real: jax.Array | None) -> Tree:
    """Computes a request under a model."""
    function = model.methods
    if function is None:
        raise ValueError(
            f"call({request.name!r}): jfed cannot reach the methods and layers of this model. Use a model from "
            "models.from_nnx, from_linen or from_torch, and do not wrap its `apply`, since a call would bypass the "
            "wrapper."
        )
    arguments = [] if request.function else jax.tree.leaves(request.args)
    if any(getattr(x, "dtype", None) == jnp.uint8 and x.ndim > 2 for x in arguments):
        raise ValueError(
            f"call({request.name!r}, bytes): uint8 images passed as a positional argument would not be scaled like "
            "the model's inputs. Pass the images by keyword, as x=images."
        )
    return function(params, request._replace(name=request.name.replace(".", "/")), key, real)


def passed_on(model: Any, prepare: Callable[[Tree], Tree] = lambda x: x) -> Callable:
    """The `methods` of a wrapper that has the parameters of a model, and may prepare its inputs."""

    def call_fn(params: Tree, request: Request, key: jax.Array | None, real: jax.Array | None) -> Tree:
        return call(model, params, request if request.x is None else request._replace(x=prepare(request.x)), key, real)

    return call_fn


def unknown(request: Request, names: Iterable[str]) -> ValueError:
    """The error for a name that is none of a module's methods and submodules."""
    return ValueError(
        f"call({request.name!r}): the module has no such method or submodule. {suggestion(request.name, names)}"
    )


def no_attribute(model: Any, name: str) -> AttributeError:
    """The error for an attribute of the module that is asked of its model."""
    return AttributeError(
        f"A {type(model).__name__} has no attribute {name!r}. To call a method or submodule of the wrapped module, "
        f"write model.call(params, {name!r}, x=x), or batch.call({name!r}) inside a federated method."
    )


def suggestion(name: str, names: Iterable[str]) -> str:
    """A sentence with the names that are nearest to a wrong one."""
    nearest = difflib.get_close_matches(name, list(dict.fromkeys(names)), n=6, cutoff=0)
    return f"The nearest names are {', '.join(nearest)}." if nearest else "There are no names to choose from."


def prediction(where: str, outputs: Any, output: int | str | Callable | None) -> Tree:
    """Picks the prediction among the outputs of a module, by its place, its name or a function of all."""
    if callable(output):
        return output(outputs)
    if output is None or hasattr(outputs, "shape"):
        return outputs
    try:
        is_field = isinstance(output, str) and not isinstance(outputs, Mapping)
        return getattr(outputs, str(output)) if is_field else outputs[output]
    except (LookupError, AttributeError, TypeError):
        shapes = jax.tree.map(lambda x: list(jnp.shape(x)), outputs)
        raise ValueError(
            f"{where}(output={output!r}): the module returns {shapes}, which has no such entry. Set output to an "
            "index or key of this result."
        ) from None
