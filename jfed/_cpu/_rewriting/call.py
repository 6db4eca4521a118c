"""The call that marks a program for the kernels. Its derivatives and its `vmap` are marked calls again."""

import collections
import contextlib
import contextvars
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, jaxpr_as_fun
from jax.interpreters import ad, batching

from jfed._base import _marks
from jfed._cpu import _kernels
from jfed._cpu._rewriting import lowering
from jfed._cpu._rewriting.lowering import marked_call
from jfed._host import _machine, _xla_cpu
from jfed._jax import bodies, flat, programs
from jfed._programs import _dependence
from jfed.core import Tree

_is_marking = contextvars.ContextVar("is_marking", default=False)  # saves tracing a function for a second mark


def with_kernels(function: Callable[..., Tree], *, always: bool = False) -> Callable[..., Tree]:
    """Returns the same function, whose program a CPU computes by kernels.

    Unless `always`, a program is marked only if it has a convolution, a pool's gradient or a large matrix product.
    For a GPU every program is, so that `jfed._gpu` rewrites it.
    """

    @functools.wraps(function)
    def with_kernels_fn(*args: Any, **kwargs: Any) -> Tree:
        if not (_xla_cpu.APPLIED or _machine.host_runs_loops()) or not programs.is_compiling():
            return function(*args, **kwargs)
        with _marking():
            return programs.computed_by(run, functools.partial(function, *args, **kwargs), unless=_lacks_an_axis)

    def run(program: ClosedJaxpr) -> list[jax.Array]:
        if not (always or lowering.gains(program.jaxpr)):
            return marked(program, kernels=False) if _machine.host_runs_loops() else jaxpr_as_fun(program)()
        _kernels.prepare()  # while the rest of the program is traced
        return marked(program)

    return _marks.in_place_of(function, with_kernels_fn)


def without_slow_ways(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Returns the same function, whose convolutions and pools a CPU computes by XLA's faster operations.

    Its program holds no kernel unless `with_kernels` surrounds it, so XLA can count its operations.
    """

    def without_slow_ways_fn(*args: Any) -> Tree:
        if is_marking() or not _xla_cpu.APPLIED or not programs.is_compiling():
            return function(*args)
        return programs.computed_by(run, functools.partial(function, *args), unless=_lacks_an_axis)

    def run(program: ClosedJaxpr) -> list[jax.Array]:
        has_windows = not lowering.WINDOWS.isdisjoint(bodies.primitives(program.jaxpr))
        return marked(program, kernels=False) if has_windows else jaxpr_as_fun(program)()

    return _marks.in_place_of(function, without_slow_ways_fn)


def is_marking() -> bool:
    """Whether `with_kernels` is tracing its function, within which `without_slow_ways` adds nothing."""
    return _is_marking.get()


@contextlib.contextmanager
def _marking() -> Iterator[None]:
    token = _is_marking.set(True)
    try:
        yield
    finally:
        _is_marking.reset(token)


def marked(program: ClosedJaxpr, *operands: Any, kernels: bool = True) -> list[jax.Array]:
    """Calls a program as a marked one; without `kernels`, a CPU only avoids the operations that XLA is slow at."""
    if not programs.can_be_called(program) or "check" in bodies.primitives(program.jaxpr):  # checkify must see those
        return jaxpr_as_fun(program)(*operands)
    return marked_call.bind(*program.consts, *operands, jaxpr=programs.with_constants_first(program), kernels=kernels)


# Transformations.


def _again(function: Callable[[], Tree], kernels: bool) -> Tree:
    return programs.computed_by(functools.partial(marked, kernels=kernels), function)


def _of_some(jaxpr: ClosedJaxpr, operands: Sequence[Any], chosen: Sequence[bool]) -> Callable[..., list]:
    """The program as a function of the chosen operands."""

    def function(*some: Any) -> list:
        given = iter(some)
        return jaxpr_as_fun(jaxpr)(*(next(given) if yes else x for x, yes in zip(operands, chosen, strict=True)))

    return function


def _batch(axis: Any, operands: Sequence, axes: Sequence, *, jaxpr: ClosedJaxpr, kernels: bool) -> tuple[list, list]:
    if any(at is not None for at in axes) and _ignored_operands(jaxpr.jaxpr):
        # JAX would trace a result without the axis, whose derivative has it.
        pairs = zip(operands, axes, strict=True)
        operands = [jax.lax.broadcast(x, (axis.size,)) if at is None else x for x, at in pairs]
        axes = [at or 0 for at in axes]
    result_axes = _dependence.axes_of_results(jaxpr, axes, axis.name)
    if all(at is None for at in (*axes, *result_axes)):
        return marked_call.bind(*operands, jaxpr=jaxpr, kernels=kernels), result_axes
    options = {"axis_name": axis.name, "axis_size": axis.size, "spmd_axis_name": axis.spmd_name}
    mapped = jax.vmap(jaxpr_as_fun(jaxpr), tuple(axes), result_axes, **options)
    return _again(lambda: mapped(*operands), kernels), result_axes


@bodies.once_for_each
def _ignored_operands(jaxpr: Jaxpr) -> set[tuple[int, int]]:
    """The ranks `(operand, result)` wherever a result of a `custom_jvp` does not depend on a floating operand."""
    ranks = set[tuple[int, int]]()
    for eqn in jaxpr.eqns:
        ranks.update(*map(_ignored_operands, bodies.inner(eqn)))
        if len(eqn.invars) > 1 and isinstance(call := bodies.of(eqn), bodies.CustomJvp):
            ranks.update(_unread_ranks(call.body))
    return ranks


def _unread_ranks(body: ClosedJaxpr) -> Iterator[tuple[int, int]]:
    floats = collections.defaultdict[int, int](int)  # by their rank, with a bit for each input
    for place, x in enumerate(body.in_avals):
        if isinstance(x, jax.core.ShapedArray) and jax.dtypes.issubdtype(x.dtype, np.inexact):
            floats[x.ndim] |= 1 << place
    for y, read in zip(body.out_avals, _dependence.inputs_read(body), strict=True):
        yield from ((rank, y.ndim) for rank, inputs in floats.items() if inputs & ~read)


def _lacks_an_axis(program: ClosedJaxpr) -> bool:
    """Whether `vmap` may have given an axis to a derivative and not to its value, which breaks a traced program."""
    return any(of_operand > of_result for of_operand, of_result in _ignored_operands(program.jaxpr))


def _jvp(primals: Sequence, tangents: Sequence, *, jaxpr: ClosedJaxpr, kernels: bool) -> tuple[list, list]:
    """Two calls, of which the second is linear in the tangents, so that it can be transposed."""
    varies = [not isinstance(x, ad.Zero) for x in tangents]
    some, directions = ([x for x, yes in zip(xs, varies, strict=True) if yes] for xs in (primals, tangents))
    linear, kept, masks, operands = [], list[Any](), set[int](), set(map(id, primals))

    def results_and_residuals() -> tuple[list, list]:
        results, push = jax.linearize(_of_some(jaxpr, primals, varies), *some)
        program = jax.make_jaxpr(push)(*directions)
        # Neither `push` nor its constants are kept, since they hold values of this trace.
        linear.append(programs.with_constants_first(program).jaxpr)
        kept.extend(x if id(x) in operands else None for x in program.consts)
        # An operand does not pass through the call, or a scan around it would keep a copy for each of its steps.
        return results, [None if id(x) in operands else x for x in program.consts]

    def forward(program: ClosedJaxpr) -> list[jax.Array]:
        computed = marked(program, kernels=kernels)
        masks.update(map(id, itertools.compress(computed, _are_masks(program) if kernels else ())))
        return computed

    def pushed() -> list:
        # False times infinity is 0 only in a program that sees the bools.
        given = [operand if x is None else x for x, operand in zip(residuals, kept, strict=True)]
        given = [(x != 0).astype(x.dtype) if id(x) in masks else x for x in given]
        return programs.evaluate(linear[0], [*given, *directions], programs.bound)

    results, residuals = programs.computed_by(forward, results_and_residuals)
    changes = _again(pushed, kernels)
    # A custom derivative may depend on operands that the result does not, so the primal program cannot tell.
    depends = _dependence.dependent(linear[0], [False] * len(kept) + [True] * len(directions), {})
    return results, [
        dy if yes and dy.dtype != jax.dtypes.float0 else ad.Zero(jax.typeof(y).to_tangent_aval())
        for y, dy, yes in zip(results, changes, depends, strict=True)
    ]


def _are_masks(program: ClosedJaxpr) -> list[bool]:
    """For each result of a program, whether it holds bools that were converted to numbers."""
    found = flat.Flat(program, lambda eqn: None)
    writers = {v: eqn for eqn in found.eqns for v in eqn.outvars}
    return [flat.is_mask(v, writers) for v in found.results]


def _transpose(cotangents: Sequence, *operands: Any, jaxpr: ClosedJaxpr, kernels: bool) -> list:
    """Leaves out unused results and gradients of 0, since 0 times an infinite derivative would be NaN."""
    linear = [ad.is_undefined_primal(x) for x in operands]
    used = [i for i, x in enumerate(cotangents) if not isinstance(x, ad.Zero)]

    def of_used(*some: Any) -> list:
        results = _of_some(jaxpr, operands, linear)(*some)
        return [results[i] for i in used]

    def pulled() -> Sequence:
        zeros = [ad.zeros_like_aval(x.aval) for x in operands if ad.is_undefined_primal(x)]
        return jax.linear_transpose(of_used, *zeros)([cotangents[i] for i in used])

    def without_zeros(program: ClosedJaxpr) -> list:
        computed = marked(program, kernels=kernels)
        return [None if is_zero else x for x, is_zero in zip(computed, _are_zeros(program.jaxpr), strict=True)]

    gradients = iter(programs.computed_by(without_zeros, pulled))
    return [next(gradients) if yes else None for yes in linear]


def _are_zeros(jaxpr: Jaxpr) -> list[bool]:
    """For each result of a program, whether it is the constant 0, as JAX writes a gradient that nothing reaches."""

    def rule(eqn: JaxprEqn, operands: list[bool]) -> list[bool]:
        return [eqn.primitive.name == "broadcast_in_dim" and operands[0]] * len(eqn.outvars)

    inputs = [False] * (len(jaxpr.constvars) + len(jaxpr.invars))
    return programs.evaluate(
        jaxpr, inputs, rule, lambda atom: isinstance(atom.aval.dtype, np.dtype) and not np.any(atom.val)
    )


def _expanded(*operands: Any, jaxpr: ClosedJaxpr, kernels: bool) -> list:
    return marked(programs.without_high_primitives(jaxpr, *operands), *operands, kernels=kernels)


marked_call.is_high = lambda *avals, jaxpr, **_: jaxpr.jaxpr.is_high  # type: ignore[method-assign]
marked_call.to_lojax = _expanded  # type: ignore[method-assign]
batching.fancy_primitive_batchers[marked_call] = _batch
ad.primitive_jvps[marked_call] = _jvp
ad.primitive_transposes[marked_call] = _transpose
