"""Traces programs that communicate over the axes of a mesh, and simplifies them for the partitioner."""

import contextlib
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
from jax import lax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import bodies, dataflow, operations, passes, programs

ELEMENTARY = (bodies.CustomRule, bodies.PlainForm)
"""What stays closed on a mesh: jfed's products have axes of their own, and a faster lowering than their plain forms."""

_NO_MESH = jax.sharding.AbstractMesh((), ())


def traced(function: Callable, shapes: Sequence[Any], sizes: Mapping[str, int] | None = None) -> ClosedJaxpr:
    """Traces a function of arrays, without unused operations; `sizes` has the axes over which it may communicate."""
    shapes = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=getattr(x, "weak_type", False)), shapes
    )
    trace = jax.make_jaxpr(function, axis_env=list((sizes or {}).items()))
    context = jax.sharding.get_abstract_mesh()
    if not context.empty and not context.manual_axes:
        # The program will run on manual axes, so its operations should not name the mesh of the caller's context.
        # Only a model that needs that mesh, as for a sharding constraint, is traced with it.
        with contextlib.suppress(RuntimeError, ValueError), jax.sharding.use_abstract_mesh(_NO_MESH):
            return dataflow.without_unused(trace(*shapes))
    return dataflow.without_unused(trace(*shapes))


def without_calls(program: ClosedJaxpr) -> ClosedJaxpr:
    """The same program without any call, also in its scans and branches.

    It loses custom derivatives, and the model's own shardings, in whose place comes the plan.
    """

    def rule(eqn: JaxprEqn, operands: list) -> list:
        if operations.kind(eqn) & operations.Kind.PLACEMENT:
            return operands
        if shardings := [name for name, x in eqn.params.items() if isinstance(x, jax.NamedSharding)]:
            eqn = eqn.replace(params=eqn.params | dict.fromkeys(shardings))
        if isinstance(holder := bodies.of(eqn), bodies.Scan | bodies.Cond):
            eqn = bodies.with_bodies(eqn, list(map(without_calls, holder.bodies)))
        return programs.bound(eqn, operands)

    return _retraced(passes.inline(program, ELEMENTARY, barriers=True).program, rule)


def without_barriers(program: ClosedJaxpr) -> ClosedJaxpr:
    """A program without calls or loops in which no barrier ties unrelated arrays together."""

    def rule(eqn: JaxprEqn, operands: list) -> list:
        return operands if eqn.primitive is lax.optimization_barrier_p else programs.bound(eqn, operands)

    return _retraced(program, rule)


def without_branches(program: ClosedJaxpr) -> ClosedJaxpr:
    """A program without calls that computes all branches of each `cond`, and selects the results of one."""

    def rule(eqn: JaxprEqn, operands: list) -> list:
        cond = bodies.of(eqn)
        if not isinstance(cond, bodies.Cond) or eqn.effects or cond.by_platform:
            return programs.bound(eqn, operands)
        branches = [programs.run(branch, *operands[1:], rule=rule) for branch in cond.bodies]
        return [lax.select_n(operands[0], *cases) for cases in zip(*branches, strict=True)]

    return _retraced(program, rule) if bodies.find(program.jaxpr, bodies.Cond) else program


def without_loops(program: ClosedJaxpr) -> ClosedJaxpr:
    """A program without calls in which each `scan` takes only its first step. It has the same dimensions."""

    def rule(eqn: JaxprEqn, operands: list) -> list:
        loop = bodies.of(eqn)
        if not isinstance(loop, bodies.Scan) or not loop.length:
            return programs.bound(eqn, operands)
        constants, carry, sequences = loop.parts(operands)
        rows = [lax.index_in_dim(x, 0, keepdims=False) for x in sequences]
        results = programs.run(without_branches(loop.body), *constants, *carry, *rows, rule=rule)
        return [*results[: len(carry)], *(lax.broadcast(x, [loop.length]) for x in results[len(carry) :])]

    return _retraced(program, rule) if bodies.find(program.jaxpr, bodies.Scan) else program


def _retraced(program: ClosedJaxpr, rule: Callable[[JaxprEqn, list], list]) -> ClosedJaxpr:
    return traced(functools.partial(programs.run, program, rule=rule), program.in_avals)
