"""The primitive of a marked call: which programs gain from one, and what a CPU or GPU compiles in its place."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Primitive, Var, jaxpr_as_fun
from jax.interpreters import mlir

from jfed._cpu import _kernels
from jfed._cpu._rewriting import by_xla, draws, groups, in_place, recurrent, rewrite
from jfed._gpu import rewriting
from jfed._host import _xla_cpu
from jfed._jax import bodies, compatibility, flat, operations, passes, programs, unread

WINDOWS = {"conv_general_dilated", "conv_forward", "conv_input", "conv_weights", "select_and_scatter_add"}
"""The primitives that XLA may compute many times too slowly, whatever their size."""

_LARGE_PRODUCT = 2**21  # multiplications; XLA is as fast in a program whose products are all smaller
_SMALL_ARRAY = 2**14  # numbers; XLA is faster in a loop that computes no larger array, and no large product
_WITH_OWN_LOWERING = (*passes.TRANSPARENT, bodies.ShardMap)  # whose bodies are marked for themselves


def is_marked(eqn: JaxprEqn) -> bool:
    """Whether an operation is a marked call."""
    return eqn.primitive is marked_call


def gains(jaxpr: Jaxpr) -> bool:
    """Whether a program has operations that kernels make faster, outside the calls that are marked already."""
    return any(map(_operation_gains, jaxpr.eqns))


def _operation_gains(eqn: JaxprEqn) -> bool:
    if is_marked(eqn) and eqn.params["kernels"]:
        return False
    if eqn.primitive.name in WINDOWS:
        return True
    if (plain := operations.plain(eqn)) is not None and _has_known_sizes(eqn):
        return gains(operations.expanded(eqn, plain).jaxpr)
    if eqn.primitive is jax.lax.dot_general_p and _has_known_sizes(eqn):
        (summed, _), (batch, _) = eqn.params["dimension_numbers"]
        x, _, result = _avals(eqn)
        return math.prod([*result.shape[len(batch) :], *(x.shape[axis] for axis in summed)]) >= _LARGE_PRODUCT
    return any(map(gains, bodies.inner(eqn)))


def _avals(eqn: JaxprEqn) -> list[Any]:
    return [v.aval for v in (*eqn.invars, *eqn.outvars)]


def _has_known_sizes(eqn: JaxprEqn) -> bool:
    """Whether no size is symbolic, as for `jax.export`."""
    return all(isinstance(size, int) for x in _avals(eqn) for size in x.shape)


def _as_it_is(context: Any, *operands: Any, jaxpr: ClosedJaxpr, **_: Any) -> Any:
    return compatibility.lowered_call(context, operands, jaxpr, "jfed")


def _on_cpus(context: Any, *operands: Any, jaxpr: ClosedJaxpr, kernels: bool, carried: range = range(0)) -> Any:
    """In the body of a loop, the first results take the places of the `carried` operands."""
    if not context.module_context.lowering_parameters.for_export:  # which may run anywhere, and with any batch size
        try:
            jaxpr = _rewritten(jaxpr, kernels, _kernels.can_call(context), carried)
        except Exception as error:
            unread.warn(
                error,
                "So the program runs without jfed's CPU optimisations. Training is correct but runs more slowly, and "
                "you need not do anything",
            )
    return _as_it_is(context, *operands, jaxpr=jaxpr)


def _on_gpus(platform: str, context: Any, *operands: Any, jaxpr: ClosedJaxpr, **_: Any) -> Any:
    is_exported = context.module_context.lowering_parameters.for_export
    if not is_exported:
        with unread.reading("So its recurrent layers run as they are written. Training is correct but may be slower"):
            jaxpr = _with_fast_recurrences(jaxpr, platform)
    return _as_it_is(context, *operands, jaxpr=rewriting.rewritten(jaxpr, context))


def _with_fast_recurrences(program: ClosedJaxpr, platform: str) -> ClosedJaxpr:
    from jfed._gpu import recurrences  # which a CPU need not load

    if not recurrences.are_in(program.jaxpr):
        return program
    found = flat.Flat(program, lambda eqn: None, (platform,))
    eqns = [_with_marked_bodies(eqn, False, recurrences.are_in) for eqn in found.eqns]
    eqns = recurrences.rewritten(eqns, platform)
    return programs.built(found.inputs, eqns, found.results, program.jaxpr, found.constants)


def _rewritten(program: ClosedJaxpr, kernels: bool, can_call: bool, carried: range) -> ClosedJaxpr:
    dtype = _main_dtype(program.jaxpr)
    has_kernels = kernels and can_call and _kernels.is_available(dtype.name)
    expansion = functools.partial(_expansion, dtype if has_kernels else None, not kernels)
    found = flat.Flat(program, expansion, (_xla_cpu.KERNELS, "cpu") if has_kernels else ("cpu",))
    eqns = [_with_marked_bodies(eqn, kernels, lambda body: not _is_small(body)) for eqn in found.eqns]
    results = found.results
    if has_kernels:
        eqns, results = rewrite.rewritten(eqns, results, dtype, program.jaxpr)
        eqns = in_place.overwriting(eqns, results, [found.inputs[i] for i in carried])
    return programs.built(found.inputs, eqns, results, program.jaxpr, found.constants)


def _main_dtype(jaxpr: Jaxpr) -> np.dtype:
    """Float64 if the largest array of floats that a program computes has that dtype; else float32."""
    avals: list[Any] = [v.aval for eqn in bodies.equations(jaxpr) for v in eqn.outvars]
    floats = [x for x in avals if isinstance(x, jax.core.ShapedArray) and x.dtype in (np.float32, np.float64)]
    return max(floats, key=lambda x: x.size).dtype if floats else np.dtype(np.float32)


def _expansion(dtype: np.dtype | None, is_counted: bool, eqn: JaxprEqn) -> Callable | None:
    """The function that takes the place of an operation, in a program with kernels for `dtype` or without any."""
    plain = operations.plain(eqn)
    if plain is not None and (dtype is not None or eqn.primitive.name in WINDOWS):  # others lower well to XLA
        return plain
    if isinstance(bodies.of(eqn), bodies.Scan) and not is_counted:
        return recurrent.replacement(eqn, lambda body: None if _is_small(body) else dtype)
    if eqn.primitive.name == draws.PRIMITIVE and dtype is not None:
        return draws.replacement(eqn)
    if eqn.primitive.name not in WINDOWS:
        return None
    avals = _avals(eqn)
    if any(any(x.sharding.spec) or not x.size for x in avals):
        return None
    if eqn.primitive is jax.lax.conv_general_dilated_p and not is_counted and (joined := groups.replacement(eqn)):
        return joined
    if dtype is not None and all(x.dtype == dtype for x in avals):
        return None
    if dtype is not None and dtype == np.float32 and all(x.dtype in (dtype, jnp.bfloat16, jnp.float16) for x in avals):
        return by_xla.in_float32(eqn.primitive, avals[-1].dtype)
    return by_xla.replacement(eqn, is_counted=is_counted)


def _with_marked_bodies(eqn: JaxprEqn, kernels: bool, is_worth: Callable[[Jaxpr], bool]) -> JaxprEqn:
    """Marks the bodies of a loop or a branch. They are rewritten when they are lowered, on their own devices."""
    holder = bodies.of(eqn)
    if not isinstance(holder, _WITH_OWN_LOWERING) or is_marked(eqn):
        return eqn

    def marked(closed: ClosedJaxpr) -> ClosedJaxpr:
        body = closed.jaxpr
        inputs: list[Any] = [*body.constvars, *body.invars]
        if not is_worth(body) or not programs.are_arrays(inputs):
            return closed
        results = [Var(v.aval) for v in body.outvars]
        program = programs.built(inputs, body.eqns, body.outvars, body, {})
        parameters = dict(jaxpr=program, kernels=kernels, carried=_carried(holder, closed))
        call = body.eqns[0].replace(inputs, results, marked_call, parameters, body.effects, flat.unnamed(eqn))
        return ClosedJaxpr(body.replace(eqns=[call], outvars=results), closed.consts)

    return bodies.with_bodies(eqn, list(map(marked, holder.bodies)))


def _carried(holder: bodies.Holder, body: ClosedJaxpr) -> range:
    """The places of what a loop carries, among the constants and inputs of one of its bodies."""
    if not isinstance(holder, bodies.Scan | bodies.While) or body is not holder.body:
        return range(0)
    return range(len(body.consts) + holder.carry.start, len(body.consts) + holder.carry.stop)


def _is_small(jaxpr: Jaxpr) -> bool:
    results = (v.aval for eqn in bodies.equations(jaxpr) for v in eqn.outvars)
    return all(getattr(x, "size", 0) < _SMALL_ARRAY for x in results) and not gains(jaxpr)


marked_call = Primitive("jfed_call")
"""Calls its parameter "jaxpr". With the parameter "kernels" False, a CPU only avoids XLA's slow operations."""
marked_call.multiple_results = True
bodies.declare_call(marked_call)
marked_call.def_impl(lambda *operands, jaxpr, **_: jaxpr_as_fun(jaxpr)(*operands))
marked_call.def_effectful_abstract_eval(lambda *operands, jaxpr, **_: (jaxpr.out_avals, jaxpr.effects))
compatibility.check_by_program(marked_call, lambda *operands, jaxpr, **_: jaxpr)
mlir.register_lowering(marked_call, _as_it_is)
mlir.register_lowering(marked_call, _on_cpus, platform="cpu")
for _platform in rewriting.PLATFORMS:
    mlir.register_lowering(marked_call, functools.partial(_on_gpus, _platform), platform=_platform)
