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
from jax.extend.core import ClosedJaxpr, Literal

from jfed import statistics
from jfed._programs._jaxpr import bound, flat
from jfed.core import Tree
from jfed.tree import nbytes

_VIEWS = {"reshape", "transpose", "convert_element_type", "broadcast_in_dim", "squeeze", "expand_dims", "copy", "neg"}


class Phases(NamedTuple):
    """The phases of `f(params, h) -> y`; `kept` and `waiting` are lists of arrays."""

    forward: Callable  # (params, h) -> (y, kept)
    backward: Callable  # (params, kept, dy) -> (dparams, dh)
    input_gradient: Callable  # (params, kept, dy) -> (dh, waiting)
    weight_gradient: Callable  # (params, kept, waiting) -> dparams
    kept: list  # their shapes and dtypes, of one call
    waiting: list


def phases(f: Callable, params: Tree, h: Tree, *, recompute: bool) -> Phases:
    """Traces `f(params, h)`, given arrays or their shapes, and its gradients, and assigns operations to phases.

    If `recompute`, only `h` is kept of the forward phase, and the backward phases compute the rest again.
    """

    def joint(params: Tree, h: Tree, dy: Tree) -> tuple:
        y, pull = statistics.vjp(f, params, h)
        return y, *pull(dy)

    y = jax.eval_shape(f, params, h)
    program = _Program(closed := flat(joint, params, h, y))
    # From here on, trees of the program's variables.
    y, dparams, dh = jax.tree.unflatten(jax.tree.structure((y, params, h)), closed.jaxpr.outvars)
    params, h, dy = jax.tree.unflatten(jax.tree.structure((params, h, y)), closed.jaxpr.invars)

    always = program.reached_from(params)
    first = set() if recompute else program.between((), y) - always
    kept = program.crossing((dparams, dh), first | _variables(h), stop=dy)
    second = program.between(kept, dh) - always
    waiting = program.crossing(dparams, second | _variables(dy), stop=kept)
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

    def forward(params: Tree, h: Tree) -> tuple:
        y, kept = phases(f, params, h, recompute=False).forward(params, h)
        return y, (params, kept, h)

    def backward(residuals: tuple, dy: Tree) -> tuple:
        params, kept, h = residuals
        return phases(f, params, h, recompute=False).backward(params, kept, dy)

    lean_fn = jax.custom_vjp(lambda params, h: f(params, h))
    lean_fn.defvjp(forward, backward)
    return lean_fn


class _Program:
    """A jaxpr without calls, whose operations are found by their results; methods take trees of its variables."""

    def __init__(self, closed: ClosedJaxpr):
        self.eqns = closed.jaxpr.eqns
        self.constants = dict(zip(closed.jaxpr.constvars, closed.consts, strict=True))
        self.maker = {v: eqn for eqn in self.eqns for v in eqn.outvars}

    def reached_from(self, given: Tree) -> set:
        """Variables that follow from `given` and constants alone."""
        reached = _variables(given) | set(self.constants)
        for eqn in self.eqns:
            if _variables(eqn.invars) <= reached:
                reached |= set(eqn.outvars)
        return reached

    def needed(self, wanted: Tree, is_known: Callable[[Any], bool]) -> list:
        """Variables that `wanted` is computed from, itself included, back to inputs and to known ones."""
        found, open_ = dict[Any, None](), jax.tree.leaves(wanted)
        while open_:
            v = open_.pop()
            if not isinstance(v, Literal) and v not in found:
                found[v] = None
                open_ += self.maker[v].invars if v in self.maker and not is_known(v) else []
        return list(found)

    def between(self, given: Tree, wanted: Tree) -> set:
        """All results of the operations that compute `wanted` from `given`."""
        known = _variables(given)
        computed = (set(self.needed(wanted, lambda v: v in known)) - known) & self.maker.keys()
        return {result for v in computed for result in self.maker[v].outvars}

    def crossing(self, wanted: Tree, earlier: set, *, stop: Tree) -> list:
        """Variables of `earlier` that must be kept for `wanted`; views of kept ones are computed again."""
        known = _variables(stop)
        kept = {v for v in earlier - known if v not in self.maker or not _is_view(self.maker[v])}
        return [v for v in self.needed(wanted, lambda v: v in kept or v in known) if v in kept]

    def function(self, given: tuple, wanted: Tree) -> Callable:
        """The function from the values of `given` to those of `wanted`."""
        computed = self.between(given, wanted)

        def phase_fn(*values: Tree) -> Tree:
            known = dict(zip(jax.tree.leaves(given), jax.tree.leaves(values), strict=True)) | self.constants

            def read(v: Any) -> Any:
                return v.val if isinstance(v, Literal) else known[v]

            for eqn in self.eqns:
                if computed.intersection(eqn.outvars):
                    for v, value in zip(eqn.outvars, bound(eqn, [read(v) for v in eqn.invars]), strict=True):
                        known.setdefault(v, value)
            return jax.tree.map(read, wanted)

        return phase_fn


def _variables(atoms: Tree) -> set:
    return {v for v in jax.tree.leaves(atoms) if not isinstance(v, Literal)}


def _is_view(eqn: Any) -> bool:
    inputs = [v for v in eqn.invars if not isinstance(v, Literal)]
    return eqn.primitive.name in _VIEWS and len(inputs) == 1 and nbytes(inputs[0].aval) <= nbytes(eqn.outvars[0].aval)
