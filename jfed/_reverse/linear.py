"""A linear function with a program for each mode: `jax.custom_vjp` has no forward mode, and a `while` no transpose."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero
from jax.extend.core import ClosedJaxpr, Primitive
from jax.interpreters import ad, batching, mlir

from jfed._jax import compatibility, operations
from jfed._reverse import zeros


@dataclasses.dataclass(frozen=True, eq=False)
class Linear:
    """A function that is linear in some tangents. Its two forms are traced only if they are needed.

    Attributes:
      forward: `(residuals, tangents) -> results`, all lists of arrays.
      backward: `(residuals, cotangents) -> gradients`, with one for each tangent. A cotangent of zeros is None.
      residuals: their number.
      results: the types of the results.
      effects: those of both forms.
    """

    forward: Callable[[list, list], list]
    backward: Callable[[list, list], list]
    residuals: int
    results: tuple[Any, ...]
    effects: frozenset


def applied(linear: Linear, residuals: Sequence, tangents: Sequence) -> list[jax.Array]:
    """The results of a linear function, which JAX can transpose, batch and differentiate."""
    return primitive.bind(*residuals, *tangents, linear=linear)


def chosen[T](values: Sequence[T], flags: Sequence[bool]) -> list[T]:
    """The values whose flags are set."""
    return [x for x, yes in zip(values, flags, strict=True) if yes]


def replaced(values: Sequence, flags: Sequence[bool], some: Sequence) -> list:
    """The same values with `some` in the places of those whose flags are set."""
    given = iter(some)
    return [next(given) if yes else x for x, yes in zip(values, flags, strict=True)]


def of_some(
    function: Callable[..., list], operands: Sequence, varies: Sequence[bool], used: Sequence[bool]
) -> Callable:
    """The `used` results of a function, as a function of the operands that vary."""
    return lambda *some: chosen(function(*replaced(operands, varies, some)), used)


def pulled(function: Callable[..., list], operands: Sequence, varies: Sequence[bool], cotangents: Sequence) -> list:
    """The gradients at the operands that vary. Results with a cotangent of None are left out, as 0 * inf is NaN."""
    used = [x is not None for x in cotangents]
    _, pull = jax.vjp(of_some(function, operands, varies, used), *chosen(operands, varies))
    return zeros.kept(pull, chosen(cotangents, used))


def are_given(tangents: Sequence) -> list[bool]:
    """For each tangent of a rule, whether it may be other than zeros."""
    return [not isinstance(x, ad.Zero | SymbolicZero) and x.dtype != jax.dtypes.float0 for x in tangents]


def tangent_types(program: ClosedJaxpr, has_tangent: Sequence[bool]) -> tuple[Any, ...]:
    """The types of the tangents of some results."""
    return tuple(aval.to_tangent_aval() for aval in chosen(program.out_avals, has_tangent))


def with_zeros(results: Sequence, has_tangent: Sequence[bool], tangents: Sequence, zero: type) -> list:
    """A tangent for each result: one of `tangents`, or a symbolic `zero`."""
    return replaced([zero(jax.typeof(x).to_tangent_aval()) for x in results], has_tangent, tangents)


def _forward(*operands: Any, linear: Linear) -> list[jax.Array]:
    return linear.forward(list(operands[: linear.residuals]), list(operands[linear.residuals :]))


def _program(*operands: Any, linear: Linear) -> ClosedJaxpr:
    return jax.make_jaxpr(functools.partial(_forward, linear=linear))(*operands)


def _transpose(cotangents: Sequence, *operands: Any, linear: Linear) -> list:
    given = [None if isinstance(x, ad.Zero) else x for x in cotangents]
    if all(x is None for x in given):
        return [None] * len(operands)
    gradients = [None] * linear.residuals + linear.backward(list(operands[: linear.residuals]), given)
    return [x if ad.is_undefined_primal(operand) else None for x, operand in zip(gradients, operands, strict=True)]


def jvp(call: Callable, primals: Sequence, tangents: Sequence, *, linear: Linear) -> tuple[list, list]:
    """A second derivative is that of the forward form, within a `call`."""
    varies = are_given(tangents)

    def function(*some: Any) -> list:
        return call(functools.partial(_forward, *replaced(primals, varies, some), linear=linear))

    return primitive.bind(*primals, linear=linear), jax.jvp(
        function, chosen(primals, varies), chosen(tangents, varies)
    )[1]


def _batch(axis: Any, operands: Sequence, axes: Sequence, *, linear: Linear) -> tuple[list, list]:
    if all(at is None for at in axes):
        return primitive.bind(*operands, linear=linear), [None] * len(linear.results)
    of_residuals, of_tangents = list(axes[: linear.residuals]), list(axes[linear.residuals :])
    options = {"axis_name": axis.name, "axis_size": axis.size, "spmd_axis_name": axis.spmd_name}

    def backward(residuals: list, cotangents: list) -> list:
        gradients = jax.vmap(linear.backward, (of_residuals, 0), **options)(residuals, cotangents)
        return [
            x.sum(0) if at is None else jnp.moveaxis(x, 0, at) for x, at in zip(gradients, of_tangents, strict=True)
        ]

    results = tuple(_stacked(aval, axis.size) for aval in linear.results)
    forward = jax.vmap(linear.forward, (of_residuals, of_tangents), **options)
    effects = frozenset(effect for effect in linear.effects if getattr(effect, "name", None) != axis.name)
    batched = Linear(forward, backward, linear.residuals, results, effects)
    return primitive.bind(*operands, linear=batched), [0] * len(results)


def _stacked(aval: Any, size: int) -> Any:
    sharding = aval.sharding.update(spec=jax.P(None, *aval.sharding.spec))
    return aval.update(shape=(size, *aval.shape), sharding=sharding)


primitive = Primitive("jfed_linear")
primitive.multiple_results = True
primitive.def_impl(_forward)
primitive.def_effectful_abstract_eval(lambda *_, linear: (linear.results, linear.effects))
operations.declare(primitive, operations.Row(plain=_forward))
mlir.register_lowering(primitive, mlir.lower_fun(_forward, multiple_results=True))
compatibility.check_by_program(primitive, _program)
ad.primitive_transposes[primitive] = _transpose
batching.fancy_primitive_batchers[primitive] = _batch
