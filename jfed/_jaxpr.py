"""Evaluates jaxprs operation by operation, and reads the operations that they hold."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal

CALLS = {"pjit", "jit", "closed_call", "core_call", "custom_jvp_call", "custom_vjp_call", "custom_vjp_call_jaxpr"}
"""Primitives that run another jaxpr once."""

ELEMENTWISE = frozenset(
    "abs add add_any and cbrt ceil clamp convert_element_type copy div eq erf exp exp2 expm1 floor ge gt integer_pow "
    "is_finite le log log1p logistic lt max min mul ne neg nextafter not or pow rem round rsqrt select_n sign sqrt "
    "square stop_gradient sub tanh xor".split()
)
"""Primitives that compute each number of their result from the numbers at its place."""


def bound(eqn: Any, values: list) -> list:
    """Results of one operation on `values`."""
    given = eqn.primitive.get_bind_params(eqn.params)
    functions, parameters = given if isinstance(given, tuple) else ((), given)  # a pair before jax 0.10
    result = eqn.primitive.bind(*functions, *values, **parameters)
    return result if eqn.primitive.multiple_results else [result]


def evaluate(jaxpr: Jaxpr, values: Sequence, rule: Callable, literal: Callable = lambda atom: atom.val) -> list:
    """Returns the results of a jaxpr whose constants and inputs have `values`, which may be of any kind.

    `rule(eqn, operands)` returns the results of an operation, and `literal(atom)` the value of a literal.
    """
    known = dict(zip([*jaxpr.constvars, *jaxpr.invars], values, strict=True))

    def read(atoms: Sequence) -> list:
        return [literal(atom) if isinstance(atom, Literal) else known[atom] for atom in atoms]

    for eqn in jaxpr.eqns:
        known |= zip(eqn.outvars, rule(eqn, read(eqn.invars)), strict=True)
    return read(jaxpr.outvars)


def callee(eqn: JaxprEqn) -> ClosedJaxpr | None:
    """The jaxpr that one of `CALLS` runs; None for other operations."""
    bodies = (value for value in eqn.params.values() if isinstance(value, ClosedJaxpr))
    return next(bodies, None) if eqn.primitive.name in CALLS else None


def inlined(closed: ClosedJaxpr, *values: jax.Array) -> list:
    """Evaluates a jaxpr operation by operation, calls included."""

    def rule(eqn: JaxprEqn, operands: list) -> list:
        return bound(eqn, operands) if (body := callee(eqn)) is None else inlined(body, *operands)

    return evaluate(closed.jaxpr, [*closed.consts, *values], rule)


def flat(f: Callable, *args: Any) -> ClosedJaxpr:
    """Traces `f(*args)` to a jaxpr without calls."""
    return jax.make_jaxpr(functools.partial(inlined, jax.make_jaxpr(f)(*args)))(*jax.tree.leaves(args))


def inner(eqn: JaxprEqn) -> list[Jaxpr]:
    """Returns the jaxprs within an equation: bodies, branches and called functions."""
    found = []
    for value in eqn.params.values():
        for one in value if isinstance(value, tuple | list) else (value,):
            if isinstance(one, ClosedJaxpr):
                found.append(one.jaxpr)
            elif isinstance(one, Jaxpr):
                found.append(one)
    return found


def scanned(eqn: JaxprEqn) -> tuple[int, int]:
    """Returns how many inputs of a scan are constants, and how many after those are carried."""
    if "num_carry" in eqn.params:
        return eqn.params["num_consts"], eqn.params["num_carry"]
    parts = eqn.params["ft_in"].update(list(range(len(eqn.invars)))).unpack()  # from jax 0.12
    consts, carry, _ = (len(list(part)) for part in parts)
    return consts, carry
