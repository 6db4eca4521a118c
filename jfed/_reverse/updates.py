"""Refuses the gradients at running statistics that a user's loop would mistake for their update."""

from collections.abc import Sequence
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed._base import _tangents, _validate
from jfed._reverse import linear
from jfed.core import Tree

_UNDECLARED = (
    "jax.grad: the model trains with running statistics, whose gradient is their update only in a declared step. To "
    "train, decorate the step of gradient and optimizer with @jfed.statistics.updating, and wrap that optimizer in "
    "statistics.with_running_statistics. For a derivative, call the model without a key, or take jax.jacfwd; "
    "jfed.tree.with_running(params, of=jax.lax.stop_gradient(params)) treats the statistics as constants."
)


def without_gradient_at(statistics: Tree, output: Tree) -> Tree:
    """Returns `output`, whose gradient at `statistics` cannot be used; forward mode and other gradients stay true."""
    leaves, structure = jax.tree.flatten(output)
    floats = list(map(_tangents.is_float, leaves))
    if _validate.is_concrete(statistics) or not any(floats):
        return output
    passed = _passed(linear.chosen(leaves, floats), jax.tree.leaves(statistics))
    return jax.tree.unflatten(structure, linear.replaced(leaves, floats, passed))


def _rule(primals: tuple[list, list], tangents: tuple[list, list]) -> tuple[list, list]:
    (values, statistics), (of_values, of_statistics) = primals, tangents
    varies = linear.are_given(of_statistics)
    if not any(varies):
        return _passed(values, statistics), of_values

    types = tuple(jax.typeof(x).to_tangent_aval() for x in values)

    def backward(statistics: list, cotangents: list) -> list:
        return [*_dense(cotangents, types), *(_unusable.bind(jnp.zeros_like(x)) for x in statistics)]

    rule = linear.Linear(lambda _, given: given[: len(types)], backward, sum(varies), types, frozenset())
    given = [*_dense(of_values, types), *linear.chosen(of_statistics, varies)]
    return _passed(values, statistics), linear.applied(rule, linear.chosen(statistics, varies), given)


def _dense(arrays: Sequence, types: Sequence) -> list[jax.Array]:
    pairs = zip(arrays, types, strict=True)
    return [ad.zeros_like_aval(aval) if x is None or isinstance(x, SymbolicZero) else x for x, aval in pairs]


def _refuse(*_: Any) -> NoReturn:
    raise ValueError(_UNDECLARED)


_passed = _tangents.with_rule(_rule)

# It is refused when it is run or compiled, so a jitted function may read only the gradient of the weights.
_unusable = Primitive("jfed_undeclared_update")
_unusable.def_impl(_refuse)
_unusable.def_abstract_eval(lambda x: x)
mlir.register_lowering(_unusable, _refuse)
batching.defvectorized(_unusable)
