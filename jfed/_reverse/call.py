"""The call whose loops can be differentiated in reverse.

Its derivative is that of its program under `jax.checkpoint`, in which each outermost loop, and each such call within
it, is a part with a `linear` tangent. The backward pass keeps the operands of the call, and the results of those parts
that it needs and that are small: so clients train once more, and not twice.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import jax
from jax.custom_derivatives import SymbolicZero
from jax.extend.core import ClosedJaxpr, JaxprEqn, Primitive, jaxpr_as_fun
from jax.interpreters import ad, batching, mlir
from jax.interpreters import partial_eval as pe

from jfed._base import _marks
from jfed._jax import bodies, compatibility, passes, programs
from jfed._programs import _dependence
from jfed._reverse import codes, linear, mending, opening, reads
from jfed._reverse.linear import chosen, replaced
from jfed._reverse.loops import Loop
from jfed.core import Tree

_KEPT = 2  # times the bytes of a call's results, up to which those of a part are kept

type Check = Callable[[ClosedJaxpr], None]


def call(function: Callable[[], Tree], check: Check = lambda program: None) -> Tree:
    """Returns `function()`, which `jax.grad` can go through even if it has loops of traced length.

    If the function is traced, `check` sees its program first.

    >>> import jax.numpy as jnp
    >>> power = lambda x, n: call(lambda: jax.lax.fori_loop(0, n, lambda i, y: x * y, 1.0))
    >>> print(jax.jit(jax.grad(power))(2.0, 3))
    12.0
    """

    def run(program: ClosedJaxpr) -> list[jax.Array]:
        check(program)
        return bound(program)

    if not compatibility.is_transformed():
        return function()
    if not jax.config.jax_disable_jit:
        return programs.computed_by(run, function)
    if not compatibility.is_differentiated():
        return function()
    with jax.disable_jit(False):  # the derivative needs the program
        return programs.computed_by(run, function)


def calling[Function: Callable[..., Any]](function: Function, check: Check = lambda program: None) -> Function:
    """The same function, whose calls are those of `call`."""

    @functools.wraps(function)
    def calling_fn(*args: Any, **kwargs: Any) -> Tree:
        return call(lambda: function(*map(_entered, args), **{key: _entered(x) for key, x in kwargs.items()}), check)

    return cast(Function, _marks.in_place_of(function, calling_fn))


def _entered(argument: Any) -> Any:
    """Copies the tracers of `jax.jvp` into the call, since `lax.stop_gradient` would take their tangents off unseen."""
    if not any(isinstance(x, ad.JVPTracer) for x in jax.tree.leaves(argument)):
        return argument
    return jax.tree.map(lambda x: x.copy() if isinstance(x, ad.JVPTracer) else x, argument)


def bound(program: ClosedJaxpr, *operands: Any) -> list[jax.Array]:
    """Calls a program as `call` calls a function. One with a `Ref` is only mended, and JAX reverses its loops."""
    if not programs.can_be_called(program):
        return jaxpr_as_fun(mending.mended(program))(*operands)
    return primitive.bind(*program.consts, *operands, call_jaxpr=programs.with_constants_first(program))


def _jvp(primals: Sequence, tangents: Sequence, *, call_jaxpr: ClosedJaxpr) -> tuple[list, list]:
    varies = linear.are_given(tangents)
    program = mending.mended(call_jaxpr)
    codes.check(program, varies)
    has_tangent = _have_tangents(program, varies)

    def function(*some: Any) -> tuple[list, list]:
        results = opening.run(_as_part, _is_part, program, *replaced(primals, varies, some))
        return chosen(results, has_tangent), results

    def is_kept(operation: Primitive, *_: Any, **parameters: Any) -> bool:
        return operation is primitive and _nbytes(_body(parameters)) <= _KEPT * _nbytes(program)

    if all(hasattr(effect, "name") for effect in program.effects):  # of axes; a callback must not be repeated
        function = jax.checkpoint(function, policy=is_kept, prevent_cse=False)
    _, changes, results = jax.jvp(function, chosen(primals, varies), chosen(tangents, varies), has_aux=True)
    return results, linear.with_zeros(results, has_tangent, changes, ad.Zero)


def _body(parameters: Mapping[str, Any]) -> ClosedJaxpr:
    return bodies.Call(parameters, operands=0).body


def _nbytes(program: ClosedJaxpr) -> int:
    return reads.nbytes(program.out_avals)


def _have_tangents(program: ClosedJaxpr, varies: Sequence[bool]) -> list[bool]:
    return [bool(read & reads.as_set(varies)) for read in reads.of_derivatives(program)]


def _is_part(eqn: JaxprEqn) -> bool:
    return eqn.primitive is primitive or opening.is_loop(eqn)


def _as_part(eqn: JaxprEqn, operands: list) -> list:
    """The results of a loop or a call, with a tangent that keeps nothing but its operands."""
    program = _body(eqn.params) if eqn.primitive is primitive else opening.alone(eqn)
    function = jax.custom_jvp(functools.partial(bound, program))
    function.defjvp(functools.partial(_jvp_of_part, program), symbolic_zeros=True)
    return function(*operands)


def _jvp_of_part(program: ClosedJaxpr, primals: Sequence, tangents: Sequence) -> tuple[list, list]:
    _check_repeatable(program)
    varies = linear.are_given(tangents)
    results, has_tangent = bound(program, *primals), _have_tangents(program, varies)

    def forward(operands: list, tangents: list) -> list:
        plain = functools.partial(opening.run, _opened, lambda eqn: eqn.primitive is primitive, program)
        return jax.jvp(linear.of_some(plain, operands, varies, has_tangent), chosen(operands, varies), tangents)[1]

    def backward(operands: list, cotangents: list) -> list:
        of_results = replaced([None] * len(has_tangent), has_tangent, cotangents)
        pulled = functools.partial(linear.pulled, functools.partial(_Reversed(), program), operands, varies, of_results)
        return programs.computed_by(bound, pulled)  # so that it can be differentiated again

    types = linear.tangent_types(program, has_tangent)
    rule = linear.Linear(forward, backward, len(primals), types, frozenset(program.effects))
    changes = linear.applied(rule, primals, chosen(tangents, varies)) if types else []
    return results, linear.with_zeros(results, has_tangent, changes, SymbolicZero)


def _check_repeatable(program: ClosedJaxpr) -> None:
    """Refuses floats from the host, which the backward pass would fetch again. Masks fetch integers, which cancel."""
    for eqn in bodies.equations(program.jaxpr):
        if eqn.primitive.name == "io_callback" and any(reads.is_float(v.aval) for v in eqn.outvars):
            raise ValueError(
                "io_callback: a derivative runs training again in its backward pass, and this callback might then "
                "return different numbers. Pass the numbers as part of the examples, draw them with jax.random, or "
                "use jax.pure_callback."
            )


def _opened(eqn: JaxprEqn, operands: list) -> list:
    return opening.run(_opened, lambda eqn: eqn.primitive is primitive, _body(eqn.params), *operands)


class _Reversed:
    """Runs programs within a backward pass, where each loop is a `Loop`, which is traced once."""

    def __init__(self) -> None:
        self._loops: dict[int, tuple[JaxprEqn, Callable[..., list]]] = {}

    def __call__(self, program: ClosedJaxpr, *operands: Any) -> list:
        return opening.run(self._operation, _is_part, program, *operands)

    def _operation(self, eqn: JaxprEqn, operands: list) -> list:
        if eqn.primitive is primitive:
            return self(_body(eqn.params), *operands)
        if id(eqn) not in self._loops:
            self._loops[id(eqn)] = eqn, self._reversible(eqn)
        return self._loops[id(eqn)][1](*operands)

    def _reversible(self, eqn: JaxprEqn) -> Callable[..., list]:
        loop = bodies.of(eqn)
        if not isinstance(loop, bodies.While):
            return functools.partial(self, opening.as_while(eqn))
        if opening.takes_one_step_at_most(loop):
            return functools.partial(opening.as_branch, self, loop)
        return Loop(loop, self)


def _batch(axis: Any, operands: Sequence, axes: Sequence, *, call_jaxpr: ClosedJaxpr) -> tuple[list, list]:
    result_axes = _dependence.axes_of_results(call_jaxpr, axes, axis.name)
    if all(at is None for at in (*axes, *result_axes)):
        return primitive.bind(*operands, call_jaxpr=call_jaxpr), result_axes
    options = {"axis_name": axis.name, "axis_size": axis.size, "spmd_axis_name": axis.spmd_name}
    mapped = jax.vmap(jaxpr_as_fun(passes.for_vmap(call_jaxpr)), tuple(axes), result_axes, **options)
    return programs.computed_by(bound, lambda: mapped(*operands)), result_axes


def _transpose(cotangents: Sequence, *operands: Any, call_jaxpr: ClosedJaxpr) -> list:
    """For `jax.linear_transpose` of a function that is linear in some operands."""
    varies = [ad.is_undefined_primal(x) for x in operands]
    zeros = [ad.zeros_like_aval(x.aval) for x in chosen(operands, varies)]
    given = [None if isinstance(x, ad.Zero) else x for x in cotangents]
    gradients = linear.pulled(functools.partial(bound, call_jaxpr), replaced(operands, varies, zeros), varies, given)
    return replaced([None] * len(operands), varies, gradients)


def _lowered(context: Any, *operands: Any, call_jaxpr: ClosedJaxpr) -> Any:
    return compatibility.lowered_call(context, operands, call_jaxpr, "jfed")


def _expanded(*operands: Any, call_jaxpr: ClosedJaxpr) -> list:
    return bound(programs.without_high_primitives(call_jaxpr, *operands), *operands)


primitive = Primitive(bodies.REVERSIBLE)
primitive.multiple_results = True
bodies.declare_call(primitive)
primitive.def_impl(lambda *operands, call_jaxpr: jaxpr_as_fun(call_jaxpr)(*operands))
primitive.def_effectful_abstract_eval(lambda *operands, call_jaxpr: (call_jaxpr.out_avals, call_jaxpr.effects))
primitive.is_high = lambda *avals, call_jaxpr: call_jaxpr.jaxpr.is_high  # type: ignore[method-assign]
primitive.to_lojax = _expanded  # type: ignore[method-assign]
mlir.register_lowering(primitive, _lowered)
compatibility.check_by_program(primitive, lambda *operands, call_jaxpr: call_jaxpr)
ad.primitive_jvps[primitive] = _jvp
ad.primitive_jvps[linear.primitive] = functools.partial(linear.jvp, call)
ad.primitive_transposes[primitive] = _transpose
batching.fancy_primitive_batchers[primitive] = _batch
pe.dce_rules[primitive] = pe.dce_jaxpr_closed_call_rule
