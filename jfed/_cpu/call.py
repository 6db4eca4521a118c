"""The call that marks a program for the kernels. Its derivatives and its `vmap` are marked calls again."""

import contextlib
import contextvars
import functools
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Primitive, jaxpr_as_fun
from jax.interpreters import ad, batching, mlir

from jfed import _jaxpr, _kernels, _xla_cpu
from jfed._cpu import by_xla, flat, in_place, rewrite
from jfed.core import Tree

PLAIN: dict[Primitive, Callable] = {}
"""For jfed's own primitives, the function `(*operands, **parameters)` that computes one by other operations."""

_LARGE_PRODUCT = 2**21  # multiplications; XLA is as fast in a program whose products are all smaller
_SMALL_ARRAY = 256  # numbers; XLA compiles a loop that has no larger array to one function, which is faster
_WINDOWS = {"conv_general_dilated", "conv_forward", "conv_input", "conv_weights", "select_and_scatter_add"}
_HOLD_PROGRAMS = {"scan", "while", "cond", "shard_map", "checkpoint", "remat2", "jit", "pjit"}
_is_marking = contextvars.ContextVar("is_marking", default=False)  # saves tracing a function for a second mark


def with_kernels(function: Callable[..., Tree], *, always: bool = False) -> Callable[..., Tree]:
    """Returns the same function, whose program a CPU computes by kernels.

    Unless `always`, a program is marked only if it has a convolution, a pool's gradient or a large matrix product.
    """

    @functools.wraps(function)
    def with_kernels_fn(*args: Any, **kwargs: Any) -> Tree:
        if not _xla_cpu.APPLIED or not _jaxpr.is_compiling():
            return function(*args, **kwargs)
        with _marking():
            return _jaxpr.computed_by(run, functools.partial(function, *args, **kwargs))

    def run(program: ClosedJaxpr) -> list[jax.Array]:
        return marked(program) if always or _gains(program.jaxpr) else jaxpr_as_fun(program)()

    return with_kernels_fn


def without_slow_ways(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Returns the same function, whose convolutions and pools a CPU computes by XLA's faster operations.

    Its program holds no kernel unless `with_kernels` surrounds it, so XLA can count its operations.
    """

    def without_slow_ways_fn(*args: Any) -> Tree:
        if _is_marking.get() or not _xla_cpu.APPLIED or not _jaxpr.is_compiling():
            return function(*args)
        return _jaxpr.computed_by(run, functools.partial(function, *args))

    def run(program: ClosedJaxpr) -> list[jax.Array]:
        has_windows = not _WINDOWS.isdisjoint(_jaxpr.primitives(program.jaxpr))
        return marked(program, kernels=False) if has_windows else jaxpr_as_fun(program)()

    without_slow_ways_fn.computes_as = function  # type: ignore[attr-defined]  # for folders of `compare`
    return without_slow_ways_fn


@contextlib.contextmanager
def _marking() -> Iterator[None]:
    token = _is_marking.set(True)
    try:
        yield
    finally:
        _is_marking.reset(token)


def marked(program: ClosedJaxpr, *operands: Any, kernels: bool = True) -> list[jax.Array]:
    """Calls a program as a marked one; without `kernels`, a CPU only avoids the operations that XLA is slow at."""
    jaxpr = program.jaxpr
    inputs = [*jaxpr.constvars, *jaxpr.invars]
    if not all(isinstance(v.aval, jax.core.ShapedArray) for v in inputs):  # the effects of a `Ref` name its place
        return jaxpr_as_fun(program)(*operands)
    closed = flat.program_of(inputs, jaxpr.eqns, jaxpr.outvars, jaxpr, {})
    return _call.bind(*program.consts, *operands, jaxpr=closed, kernels=kernels)


def is_marked(eqn: JaxprEqn) -> bool:
    """Whether an operation is a marked call."""
    return eqn.primitive is _call


def _gains(jaxpr: Jaxpr) -> bool:
    """Whether a program has operations that kernels make faster, outside the calls that are marked already."""

    def gains(eqn: JaxprEqn) -> bool:
        if is_marked(eqn) and eqn.params["kernels"]:
            return False
        if eqn.primitive in PLAIN and eqn.primitive.name not in _WINDOWS and _has_known_sizes(eqn):
            return _gains(flat.expanded(eqn, PLAIN[eqn.primitive]).jaxpr)
        return eqn.primitive.name in _WINDOWS or _is_large_product(eqn) or any(map(_gains, _jaxpr.inner(eqn)))

    return any(map(gains, jaxpr.eqns))


def _is_large_product(eqn: JaxprEqn) -> bool:
    if eqn.primitive is not jax.lax.dot_general_p or not _has_known_sizes(eqn):
        return False
    (summed, _), (batch, _) = eqn.params["dimension_numbers"]
    x, result = eqn.invars[0].aval, eqn.outvars[0].aval
    return math.prod(result.shape[len(batch) :]) * math.prod(x.shape[axis] for axis in summed) >= _LARGE_PRODUCT  # type: ignore[attr-defined]


def _has_known_sizes(eqn: JaxprEqn) -> bool:
    """Whether no size is symbolic, as for `jax.export`."""
    shapes = [getattr(v.aval, "shape", ()) for v in (*eqn.invars, *eqn.outvars)]
    return all(isinstance(size, int) for shape in shapes for size in shape)


# Lowering.


def _lowering(context: Any, *operands: Any, jaxpr: ClosedJaxpr, **_: Any) -> Any:
    return mlir.core_call_lowering(context, *operands, name="jfed", call_jaxpr=jaxpr)


def _lowering_for_cpus(
    context: Any, *operands: Any, jaxpr: ClosedJaxpr, kernels: bool, carried: range = range(0)
) -> Any:
    if not context.module_context.lowering_parameters.for_export:  # which may run anywhere, and with any batch size
        try:
            jaxpr = _for_cpus(jaxpr, kernels, _kernels.can_call(context), carried)
        except Exception as error:
            warnings.warn(f"{_jaxpr.not_understood(error)}, so a CPU trains more slowly.", stacklevel=2)
    return _lowering(context, *operands, jaxpr=jaxpr)


def _for_cpus(program: ClosedJaxpr, kernels: bool, can_call: bool, carried: range) -> ClosedJaxpr:
    dtype = _main_dtype(program.jaxpr)
    has_kernels = kernels and can_call and _kernels.is_available(dtype.name)
    found = flat.Flat(program, functools.partial(_expansion, dtype if has_kernels else None, not kernels))
    eqns, results = [_with_marked_bodies(eqn, kernels) for eqn in found.eqns], found.results
    if has_kernels:
        eqns, results = rewrite.rewritten(eqns, results, dtype)
        eqns = in_place.overwriting(eqns, results, [found.inputs[i] for i in carried])
    return flat.program_of(found.inputs, eqns, results, program.jaxpr, found.constants)


def _main_dtype(jaxpr: Jaxpr) -> np.dtype:
    """Float64 if the largest array of floats that a program computes has that dtype; else float32."""
    avals: list[Any] = [v.aval for eqn in jaxpr.eqns for v in eqn.outvars if hasattr(v.aval, "dtype")]
    floats = [aval for aval in avals if aval.dtype in (np.float32, np.float64)]
    return max(floats, key=lambda aval: aval.size).dtype if floats else np.dtype(np.float32)


def _expansion(dtype: np.dtype | None, is_counted: bool, eqn: JaxprEqn) -> Callable | None:
    """The function that takes the place of an operation, in a program with kernels for `dtype` or without any."""
    avals: list[Any] = [v.aval for v in (*eqn.invars, *eqn.outvars)]
    if eqn.primitive in PLAIN:
        return PLAIN[eqn.primitive]
    if eqn.primitive.name not in _WINDOWS or any(any(x.sharding.spec) or not x.size for x in avals):
        return None
    if dtype is not None and all(x.dtype == dtype for x in avals):
        return None
    if dtype == np.float32 and all(x.dtype in (jnp.float32, jnp.bfloat16, jnp.float16) for x in avals):
        return by_xla.in_float32(eqn.primitive, avals[-1].dtype)
    return by_xla.replacement(eqn, is_counted=is_counted)


def _with_marked_bodies(eqn: JaxprEqn, kernels: bool) -> JaxprEqn:
    """Marks the bodies of a loop or a branch. They are rewritten when they are lowered, on their own devices."""

    def within(value: Any) -> Any:
        if type(value) is tuple:
            return tuple(map(within, value))
        if not isinstance(value, Jaxpr | ClosedJaxpr):
            return value
        body: Jaxpr = getattr(value, "jaxpr", value)
        inputs = [*body.constvars, *body.invars]
        if _is_small(body) or not all(isinstance(v.aval, jax.core.ShapedArray) for v in inputs):
            return value
        results = [jax.extend.core.Var(v.aval) for v in body.outvars]
        params = {"jaxpr": flat.program_of(inputs, body.eqns, body.outvars, body, {}), "kernels": kernels}
        if value is eqn.params.get("body_jaxpr"):
            params["carried"] = range(eqn.params["body_nconsts"], len(inputs))
        if eqn.primitive.name == "scan":
            constants, count = _jaxpr.scanned(eqn)
            params["carried"] = range(constants, constants + count)
        call = body.eqns[0].replace(inputs, results, _call, params, body.effects, flat.unnamed(eqn))
        changed = body.replace(eqns=[call], outvars=results)
        return changed if body is value else ClosedJaxpr(changed, value.consts)

    if eqn.primitive.name not in _HOLD_PROGRAMS:
        return eqn
    return eqn.replace(params={name: within(value) for name, value in eqn.params.items()})


def _is_small(jaxpr: Jaxpr) -> bool:
    results = (v.aval for eqn in _jaxpr.operations(jaxpr) for v in eqn.outvars)
    return all(getattr(x, "size", 0) < _SMALL_ARRAY for x in results) and not _gains(jaxpr)


# Transformations.


def _again(function: Callable[[], Tree], kernels: bool) -> Tree:
    return _jaxpr.computed_by(functools.partial(marked, kernels=kernels), function)


def _of_some(jaxpr: ClosedJaxpr, operands: Sequence[Any], chosen: Sequence[bool]) -> Callable[..., list]:
    """The program as a function of the chosen operands."""

    def function(*some: Any) -> list:
        given = iter(some)
        return jaxpr_as_fun(jaxpr)(*(next(given) if yes else x for x, yes in zip(operands, chosen, strict=True)))

    return function


def _batch(axis: Any, operands: Sequence, axes: Sequence, *, jaxpr: ClosedJaxpr, kernels: bool) -> tuple[list, list]:
    varies = _jaxpr.dependent(jaxpr.jaxpr, [at is not None for at in axes], {})
    has_axis = any(getattr(effect, "name", None) == axis.name for effect in jaxpr.effects)
    if not any(at is not None for at in axes) and not has_axis:
        return _call.bind(*operands, jaxpr=jaxpr, kernels=kernels), [None] * len(varies)
    result_axes = [0 if yes or has_axis else None for yes in varies]
    options = {"axis_name": axis.name, "axis_size": axis.size, "spmd_axis_name": axis.spmd_name}
    mapped = jax.vmap(jaxpr_as_fun(jaxpr), tuple(axes), result_axes, **options)
    return _again(lambda: mapped(*operands), kernels), result_axes


def _jvp(primals: Sequence, tangents: Sequence, *, jaxpr: ClosedJaxpr, kernels: bool) -> tuple[list, list]:
    """Two calls, of which the second is linear in the tangents, so that it can be transposed."""
    varies = [not isinstance(x, ad.Zero) for x in tangents]
    some, directions = ([x for x, yes in zip(xs, varies, strict=True) if yes] for xs in (primals, tangents))
    results, linear = _again(lambda: jax.linearize(_of_some(jaxpr, primals, varies), *some), kernels)
    changes = _again(lambda: linear(*directions), kernels)
    is_zero = [dy.dtype == jax.dtypes.float0 for dy in changes]
    return results, [
        ad.Zero(jax.typeof(y).to_tangent_aval()) if zero else dy
        for y, dy, zero in zip(results, changes, is_zero, strict=True)
    ]


def _transpose(cotangents: Sequence, *operands: Any, jaxpr: ClosedJaxpr, kernels: bool) -> list:
    linear = [ad.is_undefined_primal(x) for x in operands]

    def pulled() -> Sequence:
        zeros = [ad.zeros_like_aval(x.aval) for x in operands if ad.is_undefined_primal(x)]
        pull = jax.linear_transpose(_of_some(jaxpr, operands, linear), *zeros)
        return pull([ad.instantiate_zeros(x) for x in cotangents])

    gradients = iter(_again(pulled, kernels))
    return [next(gradients) if yes else None for yes in linear]


_call = Primitive(_jaxpr.MARKED_CALL)
_call.multiple_results = True
_call.def_impl(lambda *operands, jaxpr, kernels: jaxpr_as_fun(jaxpr)(*operands))
_call.def_effectful_abstract_eval(lambda *operands, jaxpr, kernels: (jaxpr.out_avals, jaxpr.effects))
mlir.register_lowering(_call, _lowering)
mlir.register_lowering(_call, _lowering_for_cpus, platform="cpu")
batching.fancy_primitive_batchers[_call] = _batch
ad.primitive_jvps[_call] = _jvp
ad.primitive_transposes[_call] = _transpose
