"""Runs code that is written for one device inside a `jax.shard_map` with `check_vma=True`.

There each array's type says along which axes it differs between devices. A loop whose carry starts from zeros is
refused, and the gradient of a shared model is summed over devices that train separately. So a function is traced
without these types, and its program is then run with every value cast to one that varies.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import ClosedJaxpr, JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir

from jfed import _reverse
from jfed._base import _axis, _validate
from jfed._distributed import _explicit
from jfed._jax import bodies, compatibility, operations, programs, retracing
from jfed._programs import _dependence
from jfed.core import Tree

_Axis = str | tuple[str, ...]


class _UsedAxisError(ValueError):
    """A part uses an axis of the map. Each part around it raises this again, so the user reads the name they called."""


def named_on_any_types[Function: Callable[..., Any]](function: Function) -> Function:
    """`on_any_types` for a public function, whose errors have its name."""
    return on_any_types(function, function.__name__)


def on_any_types[Function: Callable[..., Any]](function: Function, where: str = "round") -> Function:
    """Lets a function run in such a `shard_map`, and on arrays that are split over explicit axes."""

    def applied(kwargs: dict, *args: Any) -> Tree:
        return function(*args, **kwargs)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Tree:
        if compatibility.checks_types():
            return on_each_device(where, applied, kwargs, *args)
        return _explicit.called_if_needed(applied, kwargs, *args)

    return cast(Function, call)


def on_each_device(where: str, function: Callable, *args: Any) -> Tree:
    """Calls a function that returns arrays; each varies along the axes of the arguments and constants that it reads."""
    leaves = [x for x in jax.tree.leaves(args) if isinstance(x, jax.core.Tracer)]
    program, structure = _traced(lambda *untyped: function(*_with_tracers(args, iter(untyped))), *leaves)
    manual = jax.sharding.get_abstract_mesh().manual_axes
    named = {getattr(effect, "name", None) for effect in program.effects}  # by collectives and `axis_index`
    if used := [name for name in manual if name in named]:
        return _with_own_types(where, function, args, used[0])
    operands = [*program.consts, *leaves]
    axes = tuple(name for name in manual if name in _axis.varying_axes(operands))
    results = _run(axes, program, *leaves)
    whole = programs.with_constants_first(program)
    for name in axes:
        reads = _dependence.dependent(whole.jaxpr, [_axis.varies(x, name) for x in operands], {})
        results = [x if varies else as_invariant(x, name) for x, varies in zip(results, reads, strict=True)]
    return jax.tree.unflatten(structure, results)


def _with_tracers(args: tuple, tracers: Iterator) -> list:
    """Replaces the tracers in some arguments; one that has none stays the same object."""

    def replaced(x: Any) -> Any:
        return next(tracers) if isinstance(x, jax.core.Tracer) else x

    return [x if _validate.is_concrete(x) else jax.tree.map(replaced, x) for x in args]


def _traced(function: Callable, *args: Tree) -> tuple[ClosedJaxpr, Any]:
    """The program of a function without varying types, and the structure of its results."""
    with compatibility.without_types():
        program, results = jax.make_jaxpr(function, return_shape=True)(*jax.tree.map(_without_type, args))
    return program, jax.tree.structure(results)


def _without_type(x: Any) -> jax.ShapeDtypeStruct:
    aval = jax.typeof(x)
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)


def _with_own_types(where: str, function: Callable, args: tuple, axis: str) -> Tree:
    """Calls a function that communicates, since the gradient of a user's `lax.psum` is right only with types."""
    try:
        return function(*args)
    except (TypeError, AssertionError, _UsedAxisError) as error:  # JAX asserts at a sum over an axis of `vmap`
        raise _UsedAxisError(
            f"{where}: its loss or another of your functions uses the axis {axis!r} in a collective, which fails here "
            "inside a shard_map with check_vma=True. Use jfed.mesh.shard_map instead, and communicate with the "
            "functions of jfed.parallel.conjugate."
        ) from error


def _run(axes: tuple[str, ...], program: ClosedJaxpr, *operands: Any) -> list:
    """The results of a program in which all values vary along some axes."""

    def varying(values: Sequence) -> list:
        return [x if not axes or jax.typeof(x).dtype == jax.dtypes.float0 else _axis.vary(x, axes) for x in values]

    def rule(eqn: JaxprEqn, operands: list) -> list:
        with _marked_like(eqn):
            return varying(_results(functools.partial(_run, axes), eqn, varying(operands)))

    return varying(programs.run(program, *operands, rule=rule))


def with_varying_constants(axis_name: str, function: Callable[[], Tree]) -> Tree:
    """Returns `function()`, as if the floats that it closes over varied along an axis.

    JAX sums the derivative of a shared value where that value meets a varying one. Within a branch that only some
    devices take, that sum would wait for the others for ever.
    """

    def run(program: ClosedJaxpr) -> list:
        is_float = [isinstance(x, jax.core.Tracer) and jnp.issubdtype(x.dtype, jnp.inexact) for x in program.consts]
        constants = [_axis.vary(x, axis_name) if yes else x for x, yes in zip(program.consts, is_float, strict=True)]
        return _retyped(axis_name, programs.with_constants_first(program), *constants)

    return programs.computed_by(run, function, always=True) if _axis.has_types(axis_name) else function()


def _retyped(axis_name: str, program: ClosedJaxpr, *operands: Any) -> list:
    """The results of a program with types, more of whose operands vary along an axis than when it was traced."""

    def body(program: ClosedJaxpr, *operands: Any) -> list:
        return _axis.vary(_retyped(axis_name, program, *operands), axis_name)

    def rule(eqn: JaxprEqn, operands: list) -> list:
        pairs = zip(operands, eqn.invars, strict=True)
        if all(_axis.varies(x, axis_name) == _axis.varies(v.aval, axis_name) for x, v in pairs):
            return programs.bound(eqn, operands)
        operands = _axis.vary(operands, axis_name)
        if eqn.primitive.name == "pvary":
            return functools.reduce(_axis.vary, eqn.params["axes"], operands)
        with _marked_like(eqn):
            return retracing.results(body, eqn, operands) or programs.bound(eqn, operands)

    return programs.run(program, *operands, rule=rule)


def _marked_like(eqn: JaxprEqn) -> contextlib.AbstractContextManager:
    """A block for what replaces an operation, so that `_reverse.mending` still knows whether it has served."""
    return _reverse.for_optimizers() if compatibility.was_differentiated(eqn) else contextlib.nullcontext()


def _results(run: Callable[..., list], eqn: JaxprEqn, operands: list) -> list:
    """The results of an operation, whose bodies `run` computes."""
    holder = bodies.of(eqn)
    if isinstance(holder, bodies.CustomDerivative):
        return _with_derivative(run, eqn, holder, operands)
    if eqn.primitive.name == bodies.REVERSIBLE:
        return _reverse.call(functools.partial(run, *bodies.held(eqn), *operands))
    if (results := retracing.results(run, eqn, operands)) is not None:
        return results
    if eqn.primitive is lax.psum_p and all(isinstance(axis, int) for axis in eqn.params["axes"]):
        return [jnp.sum(x, eqn.params["axes"], dtype=x.dtype) for x in operands]  # of `vmap`; its transpose has no type
    if operations.kind(eqn) & operations.Kind.PLACEMENT and jax.sharding.get_abstract_mesh().are_all_axes_manual:
        return operands  # which says nothing there, and takes no varying array
    return programs.bound(eqn, operands)


def _with_derivative(run: Callable[..., list], eqn: JaxprEqn, call: bodies.CustomDerivative, operands: list) -> list:
    """A call with a custom derivative, whose rule is traced and run like the rest of the program."""

    def original(*operands: Any) -> list:
        return programs.bound(eqn, operands)

    def typed(function: Callable, *args: Tree) -> Tree:
        program, structure = _traced(function, *args)
        return jax.tree.unflatten(structure, run(program, *jax.tree.leaves(args)))

    def jvp(operands: tuple, tangents: tuple) -> tuple:
        return typed(functools.partial(jax.jvp, original), operands, tangents)

    def backward(operands: tuple, cotangents: list) -> tuple:
        return typed(lambda operands, cotangents: jax.vjp(original, *operands)[1](cotangents), operands, cotangents)

    if isinstance(call, bodies.CustomJvp):
        forward_mode = jax.custom_jvp(lambda *operands: run(call.body, *operands))
        forward_mode.defjvp(jvp)
        return forward_mode(*operands)
    reverse_mode = jax.custom_vjp(lambda *operands: run(call.body, *operands))
    reverse_mode.defvjp(lambda *operands: (run(call.body, *operands), operands), backward)
    return reverse_mode(*operands)


def as_invariant(tree: Tree, axis_name: _Axis) -> Tree:
    """Declares that all devices of the axis hold the same bits; it sends nothing."""
    return _as_invariant(tree, axis_name) if _axis.has_types(axis_name) else tree


@functools.partial(jax.jit, static_argnums=1)
def _as_invariant(tree: Tree, axis_name: _Axis) -> Tree:
    return jax.tree.map(functools.partial(_cast, axis_name=axis_name), tree)


def _cast(x: jax.Array, axis_name: _Axis) -> jax.Array:
    kind = jax.typeof(x).manual_axis_type
    result = jax.typeof(x).update(manual_axis_type=kind.update(varying=kind.varying - set(_axis.names_of(axis_name))))
    return x if result == jax.typeof(x) else _invariant.bind(x, axis_name=axis_name, result=result)


def _transpose(cotangent: Any, _: Any, *, axis_name: _Axis, result: Any) -> list[jax.Array]:
    """One device gets the cotangent, and the transposed all-reduce passes it to all."""
    whole = _axis.vary(ad.instantiate_zeros(cotangent), axis_name)
    return [jnp.where(lax.axis_index(axis_name) == 0, whole, 0)]


_invariant = Primitive("jfed_invariant")
_invariant.def_abstract_eval(lambda x, *, axis_name, result: result)
mlir.register_lowering(_invariant, lambda context, x, **_: [x])
ad.deflinear2(_invariant, _transpose)
batching.primitive_batchers[_invariant] = lambda xs, axes, *, axis_name, result: (_cast(xs[0], axis_name), axes[0])
