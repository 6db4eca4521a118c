"""Runs a `scan` beside kernels, without the copies that take much of a recurrent layer's time.

A product copies its matrix into narrow panels. Here a matrix that all steps read is laid out so once, before the loop.
And the results of the steps go to memory that is not filled with zeros first.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend import source_info_util
from jax.extend.core import ClosedJaxpr, JaxprEqn, Var

from jfed._cpu import _kernels
from jfed._cpu._kernels import library
from jfed._jax import programs

_PANEL = 64 if library.has_wide_vectors() else 16  # columns of a tile of `jfed/_cpu/_kernels/contract.h`, at most
_FEWEST_STEPS = 4
_MOST_COPIED = 2**23  # numbers of all matrices of a loop, so that a frozen model is not held twice
_LARGE_STACK = 2**16  # numbers


def gains(
    eqns: Sequence[JaxprEqn], constants: Sequence[Var], ys: Sequence[Any], length: int, dtype: np.dtype | None
) -> bool:
    """Whether `scan` is faster than that of `lax`, for a flat body with these constant inputs and stacked results."""
    return bool(_products(eqns, constants, length, dtype) or _stacks(ys, length, dtype))


def scan(step: ClosedJaxpr, given: Sequence, start: Sequence, xs: Sequence, dtype: np.dtype | None, **of: Any) -> tuple:
    """Computes `lax.scan` of a flat program.

    Args:
      step: maps the constants, the carry and an entry of each of `xs` to the new carry and further results.
      given: the constants.
      start: the first carry.
      xs: the scanned arrays.
      dtype: of the kernels; None makes a plain scan.
      **of: `length`, `reverse` and `unroll`.

    Returns:
      The lists of the last carry and of the stacked results.
    """
    body, carried = step.jaxpr, len(start)
    constants = dict(zip(body.invars, given, strict=False))
    products = _products(body.eqns, list(constants), of["length"], dtype)
    panels = {id(eqn): _as_panels(eqn, constants[eqn.invars[1]]) for eqn in products}
    shapes = _stacks(body.outvars[carried:], of["length"], dtype)

    def rule(eqn: JaxprEqn, operands: list) -> list:
        names = source_info_util.current_name_stack() + eqn.source_info.name_stack  # by which a profile finds its layer
        with source_info_util.set_name_stack(names), eqn.ctx.manager:
            if id(eqn) in panels:
                return [_by_panels(eqn, operands[0], panels[id(eqn)])]
            return programs.bound(eqn, operands)

    def step_fn(carry: tuple[list, dict], entry: tuple[jax.Array, Sequence]) -> tuple[tuple[list, dict], dict]:
        (state, stacks), (number, x) = carry, entry
        found = programs.evaluate(body, [*step.consts, *given, *state, *x], rule)
        ys = dict(enumerate(found[carried:]))
        stacks = {i: lax.dynamic_update_index_in_dim(stack, ys.pop(i), number, 0) for i, stack in stacks.items()}
        return (found[:carried], stacks), ys

    empty = _reserved(shapes, [*given, *start, *xs], dtype) if shapes else {}
    numbers = jnp.arange(of["length"], dtype=jnp.uint32)
    (state, stacks), ys = lax.scan(step_fn, (list(start), empty), (numbers, xs), **of)
    return state, [y for _, y in sorted((stacks | ys).items())]


def _products(eqns: Sequence[Any], constants: Sequence[Var], length: int, dtype: np.dtype | None) -> list:
    """The products whose second operand is a constant matrix that fills whole panels, or less than one."""

    def has_matrix(eqn: Any) -> bool:
        (_, summed), (batch, _) = eqn.params["dimension_numbers"]
        matrix = eqn.invars[1]
        if batch or len(summed) != 1 or matrix.aval.ndim != 2 or not any(matrix is v for v in constants):
            return False
        columns = matrix.aval.shape[1 - summed[0]]
        has_rows = matrix.aval.size > 0 and eqn.outvars[0].aval.size > columns  # a single row copies no matrix
        return matrix.aval.dtype == dtype and has_rows and (columns < _PANEL or columns % _PANEL == 0)

    if dtype is None or length < _FEWEST_STEPS:
        return []
    found = [eqn for eqn in eqns if eqn.primitive is lax.dot_general_p and has_matrix(eqn)]
    return found if sum(eqn.invars[1].aval.size for eqn in found) <= _MOST_COPIED else []


def _as_panels(product: JaxprEqn, matrix: jax.Array) -> jax.Array:
    """The matrix of a product as [panels, depth, columns of a panel]."""
    (_, (summed,)), _ = product.params["dimension_numbers"]
    matrix = jnp.moveaxis(matrix, summed, 0)
    depth, columns = matrix.shape
    return matrix.reshape(depth, -1, min(columns, _PANEL)).swapaxes(0, 1)


def _by_panels(product: JaxprEqn, x: jax.Array, panels: jax.Array) -> jax.Array:
    (summed, _), batch = product.params["dimension_numbers"]
    parameters = product.params | {"dimension_numbers": ((summed, (1,)), batch)}
    (y,) = programs.bound(product.replace(params=parameters), [x, panels])
    return lax.collapse(y, -2)


def _stacks(ys: Sequence[Any], length: int, dtype: np.dtype | None) -> dict[int, jax.ShapeDtypeStruct]:
    """The large stacks of the kernels' dtype, by their places among the results of a step."""
    if dtype is None:
        return {}
    large = [i for i, y in enumerate(ys) if y.aval.dtype == dtype and length * y.aval.size >= _LARGE_STACK]
    return {i: jax.ShapeDtypeStruct((length, *ys[i].aval.shape), dtype) for i in large}


def _reserved(shapes: dict[int, jax.ShapeDtypeStruct], operands: Sequence, dtype: Any) -> dict[int, jax.Array]:
    """Arrays of any content. They depend on the operands, or XLA would make them before an outer loop and copy them."""
    floats = [jnp.zeros(1, dtype), *(x for x in operands if x.dtype == dtype and x.size)]
    return {i: _kernels.call("reserve", shape, [i], *floats) for i, shape in shapes.items()}  # XLA merges equal calls
