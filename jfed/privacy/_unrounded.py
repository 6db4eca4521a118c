"""Gives a sum of integers the derivative of the plain sum, straight through its rounding and its masks.

A summation that rounds declares a second form of itself, which a simulated round takes. There the codes of a client
are `Carried` beside zeros that have the derivative of its message. The first form refuses derivatives by its name.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _marks, _tangents
from jfed._training._summands import Carried, protection_of
from jfed.core import Cohort, Shared, Summation, Tree

Unrounded = Callable[[Tree, Shared, Cohort, Tree], Tree]
"""`(weighted message, shared, client, row) -> floats`, what a client's codes would stand for without rounding."""


def declared(summation: Summation, unrounded: Unrounded, unit: float | jax.Array = 1.0) -> Summation:
    """Declares the derivative of a summation whose clients send integers.

    Args:
      summation: its `decode` returns their sum as floats, or zeros if it has the metric `"too_few"`.
      unrounded: returns an array for each of those floats, in multiples of the unit.
      unit: of all that the codes stand for, also of their noise.

    Returns:
      The same summation.
    """

    def encode(message: Tree, shared: Shared, client: Cohort, row: Tree) -> Carried:
        fixed_message, fixed_row = _tangents.constant((message, row))
        codes = summation.encode(fixed_message, shared, client, fixed_row)
        return Carried(codes, _tangents.carrier(jax.tree.leaves(unrounded(message, shared, client, row))))

    def decode(total: Carried, *arguments: Tree) -> tuple[Tree, Tree, dict]:
        floats, state, metrics = summation.decode(total.codes, *arguments)
        is_used = metrics.get("too_few", 0) == 0
        derived = _tangents.derived_from(floats, _in_units, jax.tree.leaves(floats), total.zeros, unit, is_used)
        return derived, state, metrics

    protection = protection_of(summation)._replace(differentiable=summation._replace(encode=encode, decode=decode))
    _marks.add(summation.encode, protects=protection)
    return summation


def refused(where: str, message: Tree) -> Tree:
    """A message for the first form of a summation."""
    return _tangents.refused(
        message,
        f"{where}(...).encode: its codes are integers, so it cannot be differentiated by itself. Differentiate a whole "
        "simulated round instead, with this summation (alone or in a privacy.chain) as the method's summed_as.",
    )


def in_a_row(parts: tuple[Summation, ...]) -> list[Summation] | None:
    """The parts of the second form of a chain; None if no part rounds."""
    for place, part in enumerate(parts):
        if (differentiable := protection_of(part).differentiable) is not None:
            return [*parts[:place], differentiable, *map(_of_codes, parts[place + 1 :])]
    return None


def _of_codes(part: Summation) -> Summation:
    """A later part of a chain, such as masks, which sees the codes alone."""

    def encode(message: Carried, *arguments: Tree) -> Carried:
        return message._replace(codes=part.encode(message.codes, *arguments))

    def decode(total: Carried, *arguments: Tree) -> tuple[Carried, Tree, dict]:
        codes, state, metrics = part.decode(total.codes, *arguments)
        return total._replace(codes=codes), state, metrics

    return part._replace(encode=encode, decode=decode)


def _in_units(floats: list, zeros: list, unit: jax.Array, is_used: jax.Array) -> list:
    multiples = _tangents.constant([x / unit for x in floats])
    changes = tree.select(jnp.asarray(is_used), zeros, tree.zeros(zeros))
    return optax.tree.scale(unit, optax.tree.add(multiples, changes))
