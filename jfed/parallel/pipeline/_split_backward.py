"""Splits the backward pass of a function into the gradient of its input and that of its weights.

    forward           y, and residuals for the later two phases
    input_gradient    dh, and residuals for the last phase
    weight_gradient   dparams

Value and gradients are traced as one program. Each operation belongs to the first phase that needs its result:
operations that lead to y, those that lead to dh, the rest. Only values that cross from a phase to a later one are kept.
Values that follow from the parameters alone are computed again, so parameters that are gathered in the forward pass are
gathered again, not kept; and so are views and wider copies of kept values. Matrix products for weights can thus wait,
layer by layer, without a second backward pass (Qi et al. 2023, arXiv:2401.10241).
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn, Literal

from jfed import statistics
from jfed._base import _axis, _running, _validate
from jfed._jax import bodies, operations, passes, programs
from jfed._jax.dataflow import Dataflow, variables
from jfed._jax.operations import Kind
from jfed.core import Tree
from jfed.parallel.layers import _transposes
from jfed.tree import nbytes


class Phases(NamedTuple):
    """The phases of `f(params, h) -> y`; `kept` and `waiting` are lists of arrays."""

    forward: Callable  # (params, h) -> (y, kept)
    backward: Callable  # (params, kept, dy) -> (dparams, dh)
    input_gradient: Callable  # (params, kept, dy) -> (dh, waiting)
    weight_gradient: Callable  # (params, kept, waiting) -> dparams
    kept: list  # their shapes and dtypes, of one call
    waiting: list


class Variables(NamedTuple):
    """The inputs and results of a program that computes `y = f(params, h)` and its gradients, as trees."""

    params: Tree
    h: Tree
    dy: Tree
    y: Tree
    dparams: Tree
    dh: Tree


def phases(f: Callable, params: Tree, h: Tree, *, recompute: bool) -> Phases:
    """Traces `f(params, h)`, given arrays or their shapes, and its gradients, and assigns operations to phases.

    If `recompute`, only `h` is kept of the forward phase, and the backward phases compute the rest again.
    """

    def joint(params: Tree, h: Tree, dy: Tree) -> tuple:
        y, pull = _running.as_step(statistics.vjp)(f, params, h)
        return y, *pull(dy)

    y = jax.eval_shape(f, params, h)
    closed = _flat(jax.make_jaxpr(joint)(params, h, y))
    # From here on, trees of the program's variables.
    y, dparams, dh = jax.tree.unflatten(jax.tree.structure((y, params, h)), closed.jaxpr.outvars)
    params, h, dy = jax.tree.unflatten(jax.tree.structure((params, h, y)), closed.jaxpr.invars)
    program = Dataflow.of(closed)
    return split(program, Variables(params, h, dy, y, dparams, dh), program.reached_from(params), recompute=recompute)


class _Inliner(passes.Inliner):
    """Keeps the conjugate collectives of a map without types, whose rules a derivative inside that map needs."""

    def add(self, eqn: JaxprEqn, operands: list) -> list:
        if not _transposes.needs_its_rule(eqn):
            return super().add(eqn, operands)
        if _axis.is_simulated():  # JAX traces a rule late, when a `vmap` has forgotten the name of its axis
            return self.open(_transposes.as_primitives(eqn), operands, eqn)
        return self.append(eqn, operands)


def _flat(program: ClosedJaxpr) -> ClosedJaxpr:
    """The program without calls. A checkpoint stays one operation, so that nothing within it is kept."""
    inliner, inputs = _Inliner(keep=(bodies.Checkpoint, bodies.CustomRule, bodies.PlainForm)), program.jaxpr.invars
    results = inliner.open(program, inputs)
    return programs.built(inputs, inliner.eqns, results, program.jaxpr, inliner.constants)


def split(program: Dataflow, ends: Variables, always: set, *, recompute: bool) -> Phases:
    """Assigns the operations of a value and its gradients to phases; every phase computes those of `always` anew."""
    params, h, dy, y, dparams, dh = ends
    first = set() if recompute else program.between((), y) - always
    kept = _crossing(program, (dparams, dh), first | variables(h), stop=dy)
    second = program.between(kept, dh) - always
    waiting = _crossing(program, dparams, second | variables(dy), stop=kept)
    return Phases(
        forward=program.function((params, h), (y, kept)),
        backward=program.function((params, kept, dy), (dparams, dh)),
        input_gradient=program.function((params, kept, dy), (dh, waiting)),
        weight_gradient=program.function((params, kept, waiting), dparams),
        kept=[v.aval for v in kept],
        waiting=[v.aval for v in waiting],
    )


def lean(f: Callable) -> Callable:
    """`f(params, h)` whose residuals exclude values that follow from the parameters alone.

    In a loop over layers with sharded parameters, the gathered parameters are thus not kept.
    """

    def lean_fn(params: Tree, h: Tree) -> Tree:
        program, y = jax.make_jaxpr(f, return_shape=True)(params, h)
        if _validate.is_concrete(program.consts):
            return _lean(f)(params, h)

        def of_all(both: tuple, h: Tree) -> Tree:  # the rules of a `custom_vjp` must not close over tracers
            results = programs.run(programs.with_constants_first(program), *jax.tree.leaves((both, h)))
            return jax.tree.unflatten(jax.tree.structure(y), results)

        return _lean(of_all)((program.consts, params), h)

    return lean_fn


def _lean(f: Callable) -> Callable:
    def forward(params: Tree, h: Tree) -> tuple:
        y, kept = phases(f, params, h, recompute=False).forward(params, h)
        return y, (params, kept, h)

    def backward(residuals: tuple, dy: Tree) -> tuple:
        params, kept, h = residuals
        return phases(f, params, h, recompute=False).backward(params, kept, dy)

    lean_fn = jax.custom_vjp(lambda params, h: f(params, h))
    lean_fn.defvjp(forward, backward)
    return lean_fn


def _crossing(program: Dataflow, wanted: Tree, earlier: set, *, stop: Tree) -> list:
    """Variables of `earlier` that must be kept for `wanted`; views of kept ones are computed again."""
    known = variables(stop)
    kept = {v for v in earlier - known if v not in program.maker or not _is_view(program.maker[v])}
    return [v for v in program.needed(wanted, lambda v: v in kept or v in known) if v in kept]


def _is_view(eqn: Any) -> bool:
    inputs = [v for v in eqn.invars if not isinstance(v, Literal)]
    is_free = bool(operations.kind(eqn) & Kind.VIEW) or eqn.primitive.name == "neg"
    is_free |= _transposes.needs_its_rule(eqn) and not bodies.inner(eqn)[0].eqns  # `copied`
    return is_free and len(inputs) == 1 and nbytes(inputs[0].aval) <= nbytes(eqn.outvars[0].aval)
