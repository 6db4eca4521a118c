"""Gives a function with a backward pass of its own a forward mode too, which `jax.custom_vjp` alone refuses."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.custom_derivatives import SymbolicZero
from jax.extend.core import ClosedJaxpr, jaxpr_as_fun
from jax.interpreters import ad

from jfed._base import _tracing
from jfed._jax import compatibility, programs
from jfed._reverse import linear, mending, reads
from jfed._reverse.linear import chosen, replaced
from jfed.core import Tree


def in_both_modes(function: Callable[[], Tree]) -> Tree:
    """Returns `function()`, whose `custom_vjp`s serve reverse mode, while forward mode goes through their bodies.

    >>> double = jax.custom_vjp(lambda x: 2 * x)
    >>> double.defvjp(lambda x: (2 * x, None), lambda _, cotangent: (2 * cotangent,))
    >>> print(jax.jacfwd(lambda x: in_both_modes(lambda: double(x)))(1.0))
    2.0
    """

    def served() -> Tree:
        with mending.for_optimizers():
            return function()

    if _tracing.now().is_in_step or not compatibility.is_transformed():
        return served()
    return programs.computed_by(_with_rule, served)


def _with_rule(closed: ClosedJaxpr) -> list[jax.Array]:
    program = ClosedJaxpr(programs.with_constants_first(closed).jaxpr, ())
    sizes = dict(compatibility.named_axes())

    def rule(primals: Sequence, tangents: Sequence) -> tuple[list, list]:
        with compatibility.naming(sizes):
            return _jvp(program, primals, tangents)

    function = jax.custom_jvp(lambda *operands: jaxpr_as_fun(program)(*operands))
    function.defjvp(rule, symbolic_zeros=True)
    return function(*closed.consts)


def _jvp(program: ClosedJaxpr, primals: Sequence, tangents: Sequence) -> tuple[list, list]:
    varies, has_tangent = linear.are_given(tangents), [reads.is_float(aval) for aval in program.out_avals]
    types = linear.tangent_types(program, has_tangent)

    def of_varying(*some: Any) -> tuple[list, list]:
        results = jaxpr_as_fun(program)(*replaced(primals, varies, some))
        return chosen(results, has_tangent), results

    _, pull, results = jax.vjp(of_varying, *chosen(primals, varies), has_aux=True)
    kept, structure = jax.tree.flatten(pull)
    is_array = [isinstance(x, jax.Array) for x in kept]
    others = replaced(kept, is_array, [None] * len(kept))

    def forward(residuals: list, tangents: list) -> list:
        operands = residuals[: len(varies)]
        plain = linear.of_some(jaxpr_as_fun(mending.mended(program)), operands, varies, has_tangent)
        return jax.jvp(plain, chosen(operands, varies), tangents)[1]

    def backward(residuals: list, cotangents: list) -> list:
        pull = jax.tree.unflatten(structure, replaced(others, is_array, residuals[len(varies) :]))
        pairs = zip(cotangents, types, strict=True)
        return list(pull([ad.zeros_like_aval(aval) if x is None else x for x, aval in pairs]))

    residuals = [*primals, *chosen(kept, is_array)]
    rule = linear.Linear(forward, backward, len(residuals), types, frozenset(program.effects))
    changes = linear.applied(rule, residuals, chosen(tangents, varies))
    return results, linear.with_zeros(results, has_tangent, changes, SymbolicZero)
