"""Computes the norms and inner products of flattened arrays in the arrays' own shapes.

`jnp.vdot` and `ravel` join all dimensions, after which an array that is padded or cut into pieces would be gathered.
"""

import functools
from typing import Any

from jax import lax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import operations, programs
from jfed._jax.dataflow import variables
from jfed.parallel._traced import tracing


def undone(program: ClosedJaxpr) -> ClosedJaxpr:
    """The same program without calls, in which nothing is flattened only to be reduced."""
    if not any(map(_is_ravel, program.eqns)):
        return program
    return tracing.traced(functools.partial(programs.run, program, rule=functools.partial(_rule, {})), program.in_avals)


def _is_ravel(eqn: JaxprEqn) -> bool:
    return eqn.primitive.name == "reshape" and len(eqn.params["new_sizes"]) == 1 and eqn.params["dimensions"] is None


def _rule(unflattened: dict[Any, Any], eqn: Any, operands: list) -> list:
    """Notes each vector's entries in the shape that they had. Vectors that nothing reads are dropped afterwards."""
    if _is_ravel(eqn) and eqn.invars[0].aval.ndim > 1:
        unflattened[eqn.outvars[0]] = operands[0]
    arrays = [v for v in eqn.invars if v.aval.ndim]
    shapes = {unflattened[v].shape if variables(v) and v in unflattened else None for v in arrays}
    if len(shapes) != 1 or None in shapes:
        return programs.bound(eqn, operands)
    shaped = [unflattened[v] if v.aval.ndim else x for v, x in zip(eqn.invars, operands, strict=True)]
    dims, result = tuple(range(unflattened[arrays[0]].ndim)), eqn.outvars[0].aval
    if operations.is_elementwise(eqn):
        (unflattened[eqn.outvars[0]],) = programs.bound(eqn, shaped)
    elif eqn.primitive.name in ("reduce_sum", "reduce_max", "reduce_min") and not result.ndim:
        return programs.bound(eqn.replace(params=eqn.params | {"axes": dims}), shaped)
    elif eqn.primitive.name == "dot_general" and not result.ndim and all(x.dtype == result.dtype for x in shaped):
        return [lax.reduce_sum(lax.mul(*shaped), dims)]
    return programs.bound(eqn, operands)
