"""Finds the head of a model that declares none, by following its program."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from jfed import _jaxpr, tree
from jfed.core import Tree

_PRODUCTS = ("dot_general", "conv_general_dilated")


class _Sources(NamedTuple):
    """What an array is computed from."""

    params: frozenset[str] = frozenset()  # their paths
    has_input: bool = False
    features: frozenset[str] | None = None  # the parameters before its last product of inputs and parameters


def head_of(model: Any, x: Tree) -> Callable[[str], bool]:
    """Returns whether a path belongs to the head of a model, which is the declared one if there is one.

    Otherwise the head is the last product of a kernel with activations, with all parameters that act after it.

    Args:
      model: a `Model` or a `Part`.
      x: a batch of inputs, or their shapes.

    Raises:
      ValueError: if the model has no such layer, as with tied embeddings.
    """
    whole = getattr(model, "model", model)
    if hasattr(whole.apply, "head") or hasattr(whole, "architecture"):
        return model.is_head
    params = jax.eval_shape(model.init, jax.random.key(0))
    program = _jaxpr.flat(lambda params, x: model.apply(params, x), params, x)
    given = [_Sources()] * len(program.consts) + [_Sources(frozenset([path])) for path in tree.by_path(params)]
    given += [_Sources(has_input=True)] * len(jax.tree.leaves(x))
    output = _joined(_jaxpr.evaluate(program.jaxpr, given, _through, lambda literal: _Sources()))
    head = frozenset() if output.features is None else output.params - output.features
    if not head:
        raise ValueError(
            "This model has no last layer with parameters of its own; give is_local, a function that tells for the "
            "path of a parameter whether it stays at the client, or name the head with models.classifier."
        )
    return head.__contains__


def _through(eqn: Any, operands: list[_Sources]) -> list[_Sources]:
    result = _joined(operands)
    activations = [one for one in operands if one.has_input]
    kernels = [one for one in operands if one.params and not one.has_input]
    if activations and kernels and _multiplies(eqn):
        result = result._replace(features=_joined(activations).params)
    return [result] * len(eqn.outvars)


def _multiplies(eqn: Any) -> bool:
    """Whether an operation is a product with a kernel, or holds one, as a scan does."""
    return eqn.primitive.name in _PRODUCTS or any(_multiplies(one) for body in _jaxpr.inner(eqn) for one in body.eqns)


def _joined(sources: list[_Sources]) -> _Sources:
    features = [one.features for one in sources if one.features is not None]
    return _Sources(
        frozenset().union(*(one.params for one in sources)),
        any(one.has_input for one in sources),
        frozenset().union(*features) if features else None,
    )
