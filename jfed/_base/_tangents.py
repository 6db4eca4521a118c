"""Gives values another derivative than that of the operations which made them, and changes no bit of them.

Rounding, codes of integers and masks have no useful derivative, and a root has none at 0. Each function here adds one
operation that returns its values as they are. The function that says what their derivative is gets traced only if a
derivative is taken, so it costs a forward program nothing.
"""

import functools
from collections.abc import Callable
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
from jax import lax
from jax.custom_derivatives import SymbolicZero

from jfed._base import _axis, _validate
from jfed._jax import bodies, compatibility
from jfed.core import Tree


def derived_from(values: Tree, function: Callable[..., Tree], *operands: Tree) -> Tree:
    """Returns values with the derivative of a function, in place of their own.

    Args:
      values: under `vmap` they must have an axis wherever that derivative has one.
      function: of the operands; it returns as many floating arrays as the values have, of their shapes. It may use
        named axes, and must not close over traced arrays.
      *operands: any trees.

    Returns:
      The values.

    >>> print(jax.value_and_grad(lambda x: derived_from(jnp.round(x), lambda x: 2 * x, x))(1.25)[1])
    2.0
    """
    leaves, structure = jax.tree.flatten(values)
    places = [i for i, x in enumerate(leaves) if is_float(x)]
    if not places or _validate.is_concrete((leaves, operands)):
        return values
    given, of_operands = jax.tree.flatten(operands)
    pushed = functools.partial(_pushed, function, of_operands, compatibility.named_axes())

    def rule(primals: tuple[list, list], tangents: tuple[list, list]) -> tuple[list, list]:
        return call(*primals), pushed(*primals, tangents[1])

    call = with_rule(rule)
    for place, x in zip(places, call([leaves[i] for i in places], given), strict=True):
        leaves[place] = x
    return jax.tree.unflatten(structure, leaves)


def straight_through(rounded: Tree, unrounded: Tree) -> Tree:
    """Rounded values with the derivative of those that they were made of (Bengio et al. 2013, arXiv:1308.3432)."""
    return derived_from(rounded, lambda x: x, unrounded)


def constant(values: Tree) -> Tree:
    """As `lax.stop_gradient`, whose operation would change the checksums of programs."""
    return derived_from(values, tuple)


def carrier(values: Tree) -> Tree:
    """Zeros with the derivative of some floats, to be added up beside the codes of these."""
    # Selected, so that `vmap` and `shard_map` give the zeros the axes and types of the values.
    zeros = jax.tree.map(lambda x: lax.select(False, x, jnp.zeros_like(x)), values)
    return straight_through(zeros, values)


def refused(values: Tree, reason: str) -> Tree:
    """The same values, whose derivative raises a `ValueError` unless it is 0 for certain."""

    def refuse(_: Tree) -> NoReturn:
        raise ValueError(reason)

    return derived_from(values, refuse, values)


def root(squares: jax.Array) -> jax.Array:
    """The square root, with the derivative 0 at 0.

    >>> print(jax.grad(root)(0.0), jax.grad(root)(4.0))
    0.0 0.25
    """
    return derived_from(jnp.sqrt(squares), lambda x: jnp.sqrt(jnp.where(x == 0, 1, x)), squares)


def with_rule(rule: Callable) -> Callable[[list, list], list]:
    """The function `(values, operands) -> values` with a rule of `jax.custom_jvp`, which gets symbolic zeros."""

    def unchanged(values: list, operands: list) -> list:
        return values

    unchanged.__name__ = unchanged.__qualname__ = bodies.ONLY_A_RULE
    call = jax.custom_jvp(unchanged)
    call.defjvp(rule, symbolic_zeros=True)
    return call


def no_tangents(values: list) -> list[SymbolicZero]:
    """What such a rule returns for values that do not change."""
    return [SymbolicZero(jax.typeof(x).to_tangent_aval()) for x in values]


def is_float(x: Any) -> bool:
    """Whether a leaf can have a derivative."""
    return jnp.issubdtype(jax.typeof(x).dtype, jnp.floating)


def _pushed(function: Callable, structure: Any, axes: dict, values: list, operands: list, tangents: list) -> list:
    """The tangents of a function's floating results, in the types of the values."""
    varying = {i: x for i, x in enumerate(tangents) if not isinstance(x, SymbolicZero) and is_float(x)}
    if not varying:
        return no_tangents(values)

    def of_varying(some: dict[int, jax.Array]) -> list[jax.Array]:
        arguments = jax.tree.unflatten(structure, [some.get(i, x) for i, x in enumerate(operands)])
        results = filter(is_float, jax.tree.leaves(function(*arguments)))
        return [_axis.typed_like(x.astype(jax.typeof(y).dtype), y) for x, y in zip(results, values, strict=True)]

    with compatibility.naming(axes):
        return jax.jvp(of_varying, ({i: operands[i] for i in varying},), (varying,))[1]
