"""Traces functions to programs, evaluates these operation by operation, and builds new ones."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import source_info_util
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal, Var, jaxpr_as_fun

from jfed._jax import bodies, transfers


def bound(eqn: Any, values: Sequence) -> list:
    """The results of one operation on `values`. In a trace it keeps the line that wrote it, and the names around it."""
    parameters = eqn.primitive.get_bind_params(eqn.params)
    names = source_info_util.current_name_stack() + eqn.source_info.name_stack
    with source_info_util.user_context(eqn.source_info.traceback, name_stack=names):
        result = eqn.primitive.bind(*values, **parameters)
    return result if eqn.primitive.multiple_results else [result]


def evaluate(jaxpr: Jaxpr, values: Sequence, rule: Callable, literal: Callable = lambda atom: atom.val) -> list:
    """Returns the results of a jaxpr whose constants and inputs have `values`, which may be of any kind.

    `rule(eqn, operands)` returns the results of an operation, and `literal(atom)` the value of a literal.
    """
    known = dict(zip([*jaxpr.constvars, *jaxpr.invars], values, strict=True))

    def read(atoms: Sequence) -> list:
        return [literal(atom) if isinstance(atom, Literal) else known[atom] for atom in atoms]

    for eqn in jaxpr.eqns:
        known |= zip(eqn.outvars, rule(eqn, read(eqn.invars)), strict=True)
    return read(jaxpr.outvars)


def run(program: ClosedJaxpr, *operands: Any, rule: Callable = bound) -> list:
    """The results of a program for some arrays; `rule(eqn, operands)` computes each operation."""
    return evaluate(program.jaxpr, [*program.consts, *operands], rule)


def built(
    inputs: Sequence[Var], eqns: Sequence[JaxprEqn], results: Sequence[Any], like: Jaxpr, constants: Mapping[Var, Any]
) -> ClosedJaxpr:
    """A program that has the name and the effects of another."""
    names = like.debug_info.with_unknown_names()
    jaxpr = Jaxpr(list(constants), inputs, results, eqns, like.effects, names, like.is_high)
    return ClosedJaxpr(jaxpr, list(constants.values()))


def with_constants_first(program: ClosedJaxpr) -> ClosedJaxpr:
    """The same program without constants, which it takes as its first inputs."""
    jaxpr = program.jaxpr
    return built([*jaxpr.constvars, *jaxpr.invars], jaxpr.eqns, jaxpr.outvars, jaxpr, {})


def can_be_called(program: ClosedJaxpr) -> bool:
    """Whether a call of jfed may hold a program; the transformations of `Ref`s know only JAX's calls."""
    return are_arrays([*program.jaxpr.constvars, *program.jaxpr.invars]) and _computes_arrays(program.jaxpr)


@bodies.once_for_each
def _computes_arrays(jaxpr: Jaxpr) -> bool:
    return all(are_arrays(eqn.outvars) and all(map(_computes_arrays, bodies.inner(eqn))) for eqn in jaxpr.eqns)


def without_high_primitives(program: ClosedJaxpr, *operands: Any) -> ClosedJaxpr:
    """The program without JAX's "high" primitives, such as `jnp.nonzero` is from 0.12, which have no lowering."""
    traced: Any = jax.jit(jaxpr_as_fun(program)).trace(*operands)
    return traced.lojax.jaxpr


def are_arrays(inputs: Sequence[Any]) -> bool:
    """Whether no input is a `Ref`, whose effects name its place among the inputs, so that these must not move."""
    return all(isinstance(v.aval, jax.core.ShapedArray) for v in inputs)


def with_derivative_of_identity(function: Callable[..., jax.Array], x: jax.Array, *others: Any) -> jax.Array:
    """Returns `function(x, *others)`, whose tangent is that of `x`. The function may pass through bits or integers."""

    @jax.custom_jvp
    def jfed_unchanged(x: jax.Array, *others: Any) -> jax.Array:
        return function(x, *others)

    jfed_unchanged.defjvp(lambda primals, tangents: (jfed_unchanged(*primals), tangents[0]))
    return jfed_unchanged(x, *others)


def zero_here() -> jax.Array:
    """A new array, which shows where the operations that are called now go: into a trace, or to which devices."""
    with transfers.own():
        return jnp.zeros(())


def is_compiling() -> bool:
    """Whether the operations that are called now become part of a program, as under `jax.jit`."""
    return isinstance(zero_here(), jax.core.Tracer)


def computed_by(
    run: Callable[[ClosedJaxpr], list],
    function: Callable[[], Any],
    *,
    always: bool = False,
    unless: Callable[[ClosedJaxpr], bool] = lambda program: False,
) -> Any:
    """Traces `function()`, and returns its result with the arrays that `run` computes from the traced program.

    If the result has an object that is no pytree, which may hold values of that trace, the function is called plainly.
    `always` forbids that, for a `run` that changes more than the speed. It is also called plainly if `unless`
    holds for its program.
    """
    returned = []  # without values of the trace, which `jax.checking_leaks` would report

    def arrays() -> list[jax.Array]:
        leaves, structure = jax.tree.flatten(function())
        if always or all(map(_is_plain, leaves)):
            returned.append((structure, [None if isinstance(leaf, jax.core.Tracer) else leaf for leaf in leaves]))
        return [leaf for leaf in leaves if isinstance(leaf, jax.core.Tracer)]

    program = jax.make_jaxpr(arrays)()
    if unless(program) or not returned:
        return function()
    structure, others = returned[0]
    computed = iter(run(program))
    return jax.tree.unflatten(structure, [next(computed) if leaf is None else leaf for leaf in others])


def _is_plain(leaf: Any) -> bool:
    return hasattr(leaf, "__array__") or isinstance(leaf, int | float | complex | str)
