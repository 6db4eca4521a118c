"""Compares programs by what they compute: exactly in one process, and roughly between machines."""

from collections.abc import Callable, Hashable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal

from jfed._jax import bodies, unread
from jfed._jax.equality.arrays import is_array, pieces

Tree = Any

_LARGE = 2**18
"""Numbers in an array of JAX above which `content` does not copy it, so that it equals only itself."""


class Traced:
    """A function as it is now, for arguments of these shapes; equal to any other that computes the same.

    `jax.jit` keeps a program for each function, also after a change of what the function reads: a variable, an object.
    With a `Traced` as its static argument it keeps one for each content, wherever the function was made.

    >>> halves = [Traced(lambda x: x / 2, 1.0) for _ in range(2)]
    >>> print(halves[0] == halves[1], halves[0] == Traced(lambda x: x / 3, 1.0), halves[0](4.0))
    True False 2.0
    """

    def __init__(self, function: Callable[..., Tree], *args: Tree):
        # A function of its own, since JAX would keep the trace.
        self.program, self.result = jax.make_jaxpr(lambda *args: function(*args), return_shape=True)(*args)
        self.function, self.shapes = function, jax.eval_shape(lambda *args: args, *args)
        try:
            self._content = content(self.program)
        except Exception as error:
            unread.warn(
                error, "So each evaluation is compiled again. This only costs time, and you need not do anything"
            )
            self._content = object()
        self._hash = hash(self._content)

    def __call__(self, *args: Tree) -> Tree:
        return self.function(*args)  # traced anew: the program may hold values of another mesh

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Traced) and self._content == other._content


def content(value: Any) -> Hashable:
    """Describes a jaxpr, or a part of one, by something that equals another's only if both compute the same.

    What cannot be compared, such as a tracer, equals only itself, as long as it exists. Derivatives do not count.
    """
    if isinstance(value, ClosedJaxpr | Jaxpr):
        jaxpr: Jaxpr = getattr(value, "jaxpr", value)
        places: dict[Any, int] = {}

        def at(v: Any) -> Hashable:
            return v.aval, content(v.val) if isinstance(v, Literal) else places.setdefault(v, len(places))

        def parameters(eqn: JaxprEqn) -> Hashable:
            if isinstance(bodies.of(eqn), bodies.CustomDerivative):  # each trace makes their rules anew
                return content(bodies.held(eqn))
            return content({name: getattr(x, "rule", x) for name, x in eqn.params.items()})  # that of custom_vmap

        given = [at(v) for v in (*jaxpr.constvars, *jaxpr.invars)]
        done = [(eqn.primitive, parameters(eqn), eqn.ctx, *map(at, (*eqn.invars, *eqn.outvars))) for eqn in jaxpr.eqns]
        return *given, *done, *map(at, jaxpr.outvars), content(getattr(value, "consts", ()))
    if isinstance(value, dict):
        return tuple((name, content(value[name])) for name in sorted(value, key=str))
    if isinstance(value, tuple | list):
        return type(value), *map(content, value)
    if is_array(value):
        is_key = jnp.issubdtype(value.dtype, jax.dtypes.extended)
        is_large = isinstance(value, jax.Array) and value.size > _LARGE  # such as a frozen model's; it cannot change
        if is_key or is_large or isinstance(value, jax.core.Tracer):
            return id(value)
        if not getattr(value, "is_fully_addressable", True):  # it lies with other processes, or in a file
            return id(value)
        return value.shape, value.dtype, *pieces(value)
    try:
        hash(value)
    except TypeError:
        return id(value)
    # As text, since 0.0 == -0.0, NaN is not NaN, and -1 has the hash of -2.
    kind: type = type(value)
    return kind, repr(value) if isinstance(value, int | float) else value


def summary(program: ClosedJaxpr) -> list[str]:
    """The operations of a program, with their shapes and numbers, in sorted order; of arrays only the shapes count."""

    def lines(jaxpr: Jaxpr) -> Iterator[str]:
        for eqn in jaxpr.eqns:
            if isinstance(holder := bodies.of(eqn), bodies.CustomJvp) and holder.is_only_a_rule:
                continue
            numbers = [_number(v.val) for v in eqn.invars if isinstance(v, Literal) and not np.ndim(v.val)]
            options = [(name, x) for name, x in eqn.params.items() if isinstance(x, int | float)]
            shapes = [getattr(v.aval, "shape", ()) for v in eqn.outvars]
            if not _only_decides_derivatives(eqn):
                yield f"{eqn.primitive.name} {numbers} {sorted(options)} {shapes}"
            for one in bodies.inner(eqn):
                yield from lines(one)

    return sorted([*lines(program.jaxpr), *(_number(x) for x in program.consts if not np.ndim(x))])


def _only_decides_derivatives(eqn: JaxprEqn) -> bool:
    holder = bodies.of(eqn)
    if isinstance(holder, bodies.CustomJvp):
        return holder.name == bodies.UNCHANGED
    return eqn.primitive.name == bodies.REVERSIBLE


def outline(jaxpr: Jaxpr) -> list[tuple]:
    """The name and the literal numbers of each operation, without shapes."""

    def numbers(eqn: JaxprEqn) -> list[bytes]:
        return [np.asarray(v.val).tobytes() for v in eqn.invars if isinstance(v, Literal) and np.ndim(v.val) == 0]

    return [(eqn.primitive.name, *numbers(eqn)) for eqn in bodies.equations(jaxpr)]


def _number(x: Any) -> str:
    """A number to four digits, since machines may round its last ones differently."""
    if isinstance(x, jax.core.Tracer) or jnp.issubdtype(jnp.result_type(x), jax.dtypes.prng_key):
        return ""
    value = np.asarray(x).item()
    return f"{value:.4g}" if isinstance(value, float) else str(value)
