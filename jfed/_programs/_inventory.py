"""What a program holds, at any depth: calls of the host, dtypes, and multiplications."""

import math

import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn

from jfed._jax import axes, bodies, operations
from jfed._jax.operations import Kind


def calls_host(jaxpr: Jaxpr) -> bool:
    """Returns whether a jaxpr calls Python for a result."""
    return not bodies.primitives(jaxpr).isdisjoint({"pure_callback", "io_callback"})


def floats(jaxpr: Jaxpr) -> set[np.dtype]:
    """Returns the floating dtypes that the operations of a jaxpr read or compute, at any depth.

    >>> import jax
    >>> sorted(map(str, floats(jax.make_jaxpr(jax.jit(lambda x: x.astype("bfloat16") > 0))(1.0).jaxpr)))
    ['bfloat16', 'float32']
    """
    dtypes = {getattr(v.aval, "dtype", None) for eqn in bodies.equations(jaxpr) for v in (*eqn.invars, *eqn.outvars)}
    return {dtype for dtype in dtypes if dtype is not None and jnp.issubdtype(dtype, jnp.floating)}


def multiplications(eqn: JaxprEqn) -> int:
    """How many multiplications a matrix product, a convolution or an attention takes; 0 for other operations."""
    if (plain := operations.plain_form(eqn)) is not None:
        return sum(map(multiplications_within, plain.eqns))
    if not operations.kind(eqn) & Kind.PRODUCT:
        return 0
    operation = operations.of(eqn)
    if operation.name == operations.RAGGED_PRODUCT:
        (left, right, *_), numbers = operation.shapes, operation.params["ragged_dot_dimension_numbers"]
        (_, summed), (_, batch) = numbers.dot_dimension_numbers
        columns = axes.others(len(right), [*summed, *batch, *numbers.rhs_group_dimensions])
        return math.prod(left) * math.prod(right[dim] for dim in columns)
    (left, right, result), numbers = operation.shapes, operation.params["dimension_numbers"]
    if operations.kind(eqn) & Kind.CONVOLUTION:
        outputs = right[numbers.rhs_spec[0]]
        return math.prod(result) * math.prod(right) // max(outputs * math.prod(operation.params["lhs_dilation"]), 1)
    return math.prod(result) * math.prod(left[dim] for dim in numbers[0][0])


def multiplications_within(eqn: JaxprEqn) -> int:
    """The same with those of its bodies: of all steps of a scan, and of the most costly branch."""
    within = [sum(map(multiplications_within, body.eqns)) for body in bodies.inner(eqn)]
    return multiplications(eqn) + bodies.steps(eqn) * max(within, default=0)
