"""Replaces XLA's convolutions and max pools in the traced program of a flax module by those of jfed.

It works on the jaxpr and not on layers, since a pool is a plain function, and since a module may call `jax.lax` itself
or hold layers inside `jit`, `scan` or `remat`. Programs for accelerators still end up with XLA's own operations.
Mixed precision and rematerialisation rewrite programs with the same functions.
"""

import functools
import operator
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, jaxpr_as_fun

from jfed import _cores, _validate
from jfed.core import Tree
from jfed.models import conv, layers

_CHANNELS_LAST = jax.lax.ConvDimensionNumbers((0, 3, 1, 2), (3, 2, 0, 1), (0, 3, 1, 2))  # NHWC, HWIO, NHWC
_HOLD_PROGRAMS = {"jit", "pjit", "closed_call", "scan", "while", "cond", "checkpoint", "remat2"}
_WINDOW = 25  # entries of a pool, each of which adds to the program
_LARGE = 5 * 10**7  # parameters that an unoptimised program would take longer to draw than an optimised one to compile


def has_convolutions(params: Tree) -> bool:
    """Whether some parameter has the four axes of a 2-D kernel, or five like a stack of such."""
    return any(len(x.shape) in (4, 5) for x in jax.tree.leaves(params))


def rewritten(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Returns a function that, inside a compiled program, computes its convolutions and max pools by jfed's."""

    def rewritten_fn(*args: Any) -> Tree:
        if not _is_compiling():  # where the module may print values, or branch on them
            return function(*args)
        returned = []

        def arrays() -> list[jax.Array]:
            returned.append(function(*args))
            return [leaf for leaf in jax.tree.leaves(returned) if isinstance(leaf, jax.Array)]

        program = jax.make_jaxpr(arrays)()
        leaves, structure = jax.tree.flatten(returned[0])
        if len(leaves) > len(program.out_avals):  # texts, or objects that may hold values of this trace
            return function(*args)
        return jax.tree.unflatten(structure, jaxpr_as_fun(replaced(program, _operation))())

    return _as(function, rewritten_fn)


def quickly_compiled(init: Callable[[jax.Array], Tree], params: Tree) -> Callable[[jax.Array], Tree]:
    """Returns an `init` that on a CPU is one program without optimisation, unless `params` (shapes) are very large.

    XLA's optimiser takes about a second for the random numbers of each shape of kernel.
    """
    if sum(x.size for x in jax.tree.leaves(params)) > _LARGE:
        return init

    def init_fn(key: jax.Array) -> Tree:
        is_key = isinstance(key, jax.Array) and _validate.is_concrete(key)
        if not is_key or _is_compiling() or jax.default_backend() != "cpu":
            return init(key)
        traced = _cores.Traced(init, key)  # in each call, since it may read a file or draw from numpy
        return jax.tree.unflatten(jax.tree.structure(traced.result), _unoptimised(traced, key))

    return _as(init, init_fn)


@functools.partial(jax.jit, static_argnums=0, compiler_options={"xla_backend_optimization_level": 0})
def _unoptimised(traced: _cores.Traced, key: jax.Array) -> list[jax.Array]:
    return jaxpr_as_fun(traced.program)(key)


def _as(function: Callable, faster: Callable) -> Callable:
    """Marks `faster` as computing what `function` does, so that `compare` takes a run of either for the same run."""
    faster.computes_as = function  # type: ignore[attr-defined]
    return faster


def _is_compiling() -> bool:
    return not _validate.is_concrete(jnp.zeros(()))


def computed_by(run: Callable[[ClosedJaxpr], list], function: Callable[[], Tree]) -> Tree:
    """Traces `function()`, and returns its result with the arrays that `run` computes from the traced program."""
    returned = []

    def arrays() -> list[jax.Array]:
        returned.append(function())
        return [leaf for leaf in jax.tree.leaves(returned) if isinstance(leaf, jax.core.Tracer)]

    computed = iter(run(jax.make_jaxpr(arrays)()))
    return jax.tree.map(lambda leaf: next(computed) if isinstance(leaf, jax.core.Tracer) else leaf, returned[0])


def replaced(program: ClosedJaxpr, rule: Callable[[JaxprEqn], JaxprEqn]) -> ClosedJaxpr:
    """A program with `rule(eqn)` for each operation, also in calls and loops; the same object if nothing changes."""
    known: dict[int, Any] = {}  # so that layers which share a program still do

    def within(value: Any) -> Any:
        if type(value) is tuple:
            parts = tuple(map(within, value))
            return value if all(map(operator.is_, parts, value)) else parts
        if isinstance(value, Jaxpr | ClosedJaxpr) and id(value) not in known:
            known[id(value)] = changed(value)
        return known.get(id(value), value)

    def changed(body: Any) -> Any:
        if isinstance(body, Jaxpr):
            eqns = list(map(operation, body.eqns))
            return body if all(map(operator.is_, eqns, body.eqns)) else body.replace(eqns=eqns)
        inner = within(body.jaxpr)
        return body if inner is body.jaxpr else ClosedJaxpr(inner, body.consts)

    def operation(eqn: JaxprEqn) -> JaxprEqn:
        if eqn.primitive.name not in _HOLD_PROGRAMS:
            return rule(eqn)
        given = tuple(eqn.params.values())
        found = within(given)
        return eqn if found is given else eqn.replace(params=dict(zip(eqn.params, found, strict=True)))

    return within(program)


def as_call(eqn: JaxprEqn, compiled: Callable) -> JaxprEqn:
    """Replaces an operation by the call of a function of `jax.jit` with the same operands and results."""
    (call,) = jax.make_jaxpr(compiled)(*(v.aval for v in eqn.invars)).eqns
    return eqn.replace(primitive=call.primitive, params=call.params)


def _operation(eqn: JaxprEqn) -> JaxprEqn:
    if eqn.primitive.name not in _REPLACEMENTS:
        return eqn
    operands: list[Any] = [v.aval for v in eqn.invars]
    if not all(isinstance(size, int) for x in operands for size in x.shape):  # symbolic, for `jax.export`
        return eqn
    function = _REPLACEMENTS[eqn.primitive.name](*operands, **eqn.params)
    return eqn if function is None else as_call(eqn, function)


def _convolution(x: Any, kernel: Any, **of: Any) -> Callable | None:
    """The compiled function for a convolution in NHWC/HWIO without groups and dilation; None for any other."""
    plain = of["feature_group_count"] == of["batch_group_count"] == 1 and of["dimension_numbers"] == _CHANNELS_LAST
    plain &= of["lhs_dilation"] == of["rhs_dilation"] == (1, 1) and of.get("out_sharding") is None
    floats = jnp.issubdtype(x.dtype, jnp.floating) and (of["preferred_element_type"] or x.dtype) == x.dtype
    precisions = of["precision"] or (None, None)
    if not plain or not floats or not isinstance(precisions, tuple) or precisions[0] != precisions[1]:
        return None
    precision = precisions[0] and precisions[0].name.lower()
    window = conv.Window(x.shape[1:3], kernel.shape[:2], of["window_strides"], of["padding"], precision, False)
    return _compiled(conv.convolve, window=window)


def _max_pool(x: Any, **of: Any) -> Callable | None:
    """The compiled function for a maximum over windows of rows and columns in NHWC; None for any other."""
    if x.ndim != 4 or not jnp.issubdtype(x.dtype, jnp.floating):
        return None
    window, strides, padding = of["window_dimensions"], of["window_strides"], of["padding"]
    plain = window[::3] == strides[::3] == (1, 1) and padding[::3] == ((0, 0), (0, 0))
    if not plain or {*of["base_dilation"], *of["window_dilation"]} != {1} or window[1] * window[2] > _WINDOW:
        return None
    return _compiled(layers.window_max, window=window[1:3], strides=strides[1:3], padding=padding[1:3])


@functools.cache  # so that layers of one shape are traced and differentiated once
def _compiled(function: Callable, **static: Any) -> Callable:
    return jax.jit(functools.partial(function, **static))


_REPLACEMENTS: dict[str, Callable[..., Callable | None]] = {
    "conv_general_dilated": _convolution,
    "reduce_window_max": _max_pool,
}
