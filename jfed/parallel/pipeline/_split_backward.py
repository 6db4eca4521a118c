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

import functools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, Literal

from jfed._jaxpr import bound, inlined
from jfed.core import Tree

_VIEWS = {"reshape", "transpose", "convert_element_type", "broadcast_in_dim", "squeeze", "expand_dims", "copy", "neg"}


class Phases(NamedTuple):
    """The phases of `f(params, h) -> y`; `kept` and `waiting` are lists of arrays."""

    forward: Callable  # (params, h) -> (y, kept)
    backward: Callable  # (params, kept, dy) -> (dparams, dh)
    input_gradient: Callable  # (params, kept, dy) -> (dh, waiting)
    weight_gradient: Callable  # (params, kept, waiting) -> dparams
    kept: list  # jax.ShapeDtypeStructs, of one call
    waiting: list


def phases(f: Callable, params: Tree, h: Tree, *, recompute: bool) -> Phases:
    """Traces `f(params, h)`, given arrays or their shapes, and its gradients, and assigns operations to phases.

    If `recompute`, only `h` is kept of the forward phase, and the backward phases compute the rest again.
    """
    h_leaves, h_tree = jax.tree.flatten(h)
    params_leaves, params_tree = jax.tree.flatten(params)

    def joint(params: Tree, h: Tree, dy: Tree) -> tuple:
        y, pull = jax.vjp(f, params, h)
        return y, *pull(dy)

    y = jax.eval_shape(f, params, h)
    traced = jax.make_jaxpr(joint)(params, h, y)
    flat = jax.make_jaxpr(functools.partial(inlined, traced))(*params_leaves, *h_leaves, *jax.tree.leaves(y))
    program = _Program(flat)
    of_params, of_h, of_dy = _cut(flat.jaxpr.invars, [len(params_leaves), len(h_leaves)])
    y_vars, dparams_vars, dh_vars = _cut(flat.jaxpr.outvars, [len(of_dy), len(of_params)])

    always = program.reached_from(of_params)  # that follows from the parameters alone
    forward = program.before(y_vars)
    first = set() if recompute else {v for i in forward for v in flat.jaxpr.eqns[i].outvars} - always
    kept = program.crossing(dparams_vars + dh_vars, first | set(of_h), stop=set(of_dy))
    backward = program.before(dh_vars, stop=set(kept))
    second = {v for i in backward for v in flat.jaxpr.eqns[i].outvars} - always - set(kept)
    waiting = program.crossing(dparams_vars, second | set(of_dy), stop=set(kept))

    def phase(given: list, *results: tuple[list, Any]) -> Callable:
        """A function of trees whose leaves are `given`; it returns a tree for each (variables, structure)."""

        def phase_fn(*trees: Tree) -> tuple:
            wanted = [v for variables, _ in results for v in variables]
            found = program.evaluate(wanted, dict(zip(given, jax.tree.leaves(trees), strict=True)))
            parts = _cut(found, [len(variables) for variables, _ in results])
            return tuple(jax.tree.unflatten(tree, part) for (_, tree), part in zip(results, parts, strict=False))

        return phase_fn

    def shapes(variables: list) -> list:
        return [jax.ShapeDtypeStruct(v.aval.shape, v.aval.dtype) for v in variables]

    dparams, dh = (dparams_vars, params_tree), (dh_vars, h_tree)
    keep, wait = ((variables, jax.tree.structure(variables)) for variables in (kept, waiting))
    weight_gradient = phase(of_params + kept + waiting, dparams)
    return Phases(
        forward=phase(of_params + of_h, (y_vars, jax.tree.structure(y)), keep),
        backward=phase(of_params + kept + of_dy, dparams, dh),
        input_gradient=phase(of_params + kept + of_dy, dh, wait),
        weight_gradient=lambda *given: weight_gradient(*given)[0],
        kept=shapes(kept),
        waiting=shapes(waiting),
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
    """A jaxpr without calls, whose operations are found by their results."""

    def __init__(self, closed: ClosedJaxpr):
        self.eqns = closed.jaxpr.eqns
        self.constants = dict(zip(closed.jaxpr.constvars, closed.consts, strict=True))
        self.maker = {v: i for i, eqn in enumerate(self.eqns) for v in eqn.outvars}

    def reached_from(self, given: Iterable) -> set:
        """Variables that follow from `given` and constants alone."""
        reached = set(given) | set(self.constants)
        for eqn in self.eqns:
            if all(isinstance(v, Literal) or v in reached for v in eqn.invars):
                reached |= set(eqn.outvars)
        return reached

    def before(self, wanted: Iterable, stop: set | frozenset = frozenset()) -> set:
        """Indices of the operations that compute `wanted` from `stop`."""
        found, open_ = set(), list(wanted)
        while open_:
            v = open_.pop()
            if isinstance(v, Literal) or v in stop or (i := self.maker.get(v)) is None or i in found:
                continue
            found.add(i)
            open_ += self.eqns[i].invars
        return found

    def crossing(self, wanted: Iterable, earlier: set, *, stop: set) -> list:
        """Variables of `earlier` that must be kept for `wanted`; views of kept ones are computed again."""
        kept, seen, open_ = dict[Any, None](), set(), list(wanted)
        while open_:
            v = open_.pop()
            if isinstance(v, Literal) or v in stop or v in seen:
                continue
            seen.add(v)
            i = self.maker.get(v)
            if v in earlier and (i is None or not self._is_view(i)):
                kept[v] = None
            elif i is not None:
                open_ += self.eqns[i].invars
        return list(kept)

    def _is_view(self, i: int) -> bool:
        eqn = self.eqns[i]
        inputs = [v for v in eqn.invars if not isinstance(v, Literal)]
        smaller = len(inputs) == 1 and _nbytes(inputs[0]) <= _nbytes(eqn.outvars[0])
        return eqn.primitive.name in _VIEWS and smaller

    def evaluate(self, wanted: list, env: dict) -> list:
        """Values of `wanted` from those in `env`."""
        env = env | self.constants

        def read(v: Any) -> Any:
            return v.val if isinstance(v, Literal) else env[v]

        for i in sorted(self.before(wanted, stop=set(env))):
            eqn = self.eqns[i]
            for v, value in zip(eqn.outvars, bound(eqn, [read(v) for v in eqn.invars]), strict=True):
                env.setdefault(v, value)
        return [read(v) for v in wanted]


def _cut(values: list, lengths: list[int]) -> list[list]:
    """Splits `values` into lists of such lengths, and the rest."""
    rest = iter(values)
    return [*([next(rest) for _ in range(length)] for length in lengths), list(rest)]


def _nbytes(v: Any) -> int:
    return v.aval.size * v.aval.dtype.itemsize
