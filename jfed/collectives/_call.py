"""Makes a collective a program of its own, and applies an all-reduce of vectors to a tree."""

import functools
from collections.abc import Callable
from typing import Any, Literal, TypeVar, cast

import jax
import jax.numpy as jnp
from jax import lax

from jfed._base import _marks, _running, _validate
from jfed._base._axis import joined, names_of, vary
from jfed._distributed import _explicit, _virtual
from jfed.core import Tree

Axis = str | tuple[str, ...]
"""The name of an axis of a mesh or of `vmap`, or several names of a mesh, in its order, that form one axis."""

Send = Callable[[jax.Array, Axis, Any, Any], jax.Array]
"""`(x, axis_name, pairs, hop) -> received`: sends a partial sum between pairs of devices, in hop `hop` < n."""

Collective = TypeVar("Collective", bound=Callable[..., Tree])

Summed = Literal["all", "some", "none"]
"""Which devices of the axis a collective adds up, by which the check of a step counts updates of running statistics."""


def gather(f: Collective) -> Collective:
    """`collective` for an all-gather."""
    return collective(f, "none")


def of_workers(f: Collective) -> Collective:
    """`collective` for a sum in which some devices neither give nor get anything."""
    return collective(f, "some")


def collective(f: Collective, summed: Summed = "all") -> Collective:
    """Decorates `f(x, axis_name, **options)`: each call is a program named `f`, which lints and profiles show.

    Options are numbers of devices. With `send=`, which may belong to the caller's program, `f` is part of that.
    """

    @functools.cache
    def program(axis_name: Axis, options: tuple[tuple[str, int | None], ...]) -> Callable[[Tree], Tree]:
        def named(x: Tree) -> Tree:
            return on_any_axes(f, summed)(x, axis_name, **dict(options))

        named.__name__ = f.__name__
        return jax.jit(named)

    @functools.wraps(f)
    def call(x: Tree, axis_name: Axis, **options: Any) -> Tree:
        if "send" in options:
            return on_any_axes(f, summed)(x, axis_name, **options)
        for name, value in options.items():
            if value is not None:
                _validate.at_least_one(f.__name__, name, value, "give a number of devices, such as 2")
        if not isinstance(axis_name, str | tuple):
            raise ValueError(
                f"{f.__name__}(axis_name={axis_name!r}): axis_name must be a string or a tuple, so give the name of an "
                "axis, or a tuple of names."
            )
        return program(axis_name, tuple(options.items()))(x)

    return cast(Collective, call)


def on_any_axes(f: Collective, summed: Summed = "all") -> Collective:
    """Lets `f(x, axis_name, **options)` take arrays that are split over further, explicit axes of the mesh."""
    name = getattr(f, "__name__", "own")

    @functools.wraps(f)
    def call(tree: Tree, axis_name: Axis, **options: Any) -> Tree:
        mesh = jax.sharding.get_abstract_mesh()
        if mesh.size == 1 and set(names_of(axis_name)) <= set(mesh.manual_axes):
            _virtual.say_that_nothing_is_sent()
        specs = functools.partial(_explicit.mirrored_specs, given=tree)

        def called(tree: Tree) -> tuple[Tree]:
            return (_explicit.called(lambda tree, options: f(tree, axis_name, **options), tree, options, specs=specs),)

        if summed == "some":  # the check follows its operations
            return called(tree)[0]
        return _running.carried(name, called, tree, axis_name if summed == "all" else ())[0]

    _marks.in_place_of(f, call)
    return cast(Collective, call)


def over_vectors(sum_vector: Callable, x: Tree, axis_name: Axis) -> Tree:
    """Applies an all-reduce of vectors, `(vector [d], n) -> [d]`, to a tree: one vector a dtype, bools as int32."""
    n = lax.axis_size(axis_name)

    def one(vector: jax.Array) -> jax.Array:
        return sum_vector(vector, n) if n > 1 and vector.size else vector

    return joined(one, vary(countable(x), axis_name))


def countable(tree: Tree) -> Tree:
    """Converts leaves to arrays, and bools to int32."""
    return jax.tree.map(lambda x: x.astype(jnp.int32) if x.dtype == bool else x, jax.tree.map(jnp.asarray, tree))


def divisor(where: str, name: str, value: int, n: int) -> int:
    """Returns `value` if it divides the n devices of the axis, else raises a `ValueError`."""
    if n % value:
        fits = [g for g in range(1, n + 1) if n % g == 0]
        raise ValueError(
            f"{where}({name}={value!r}): the axis has {n} devices, and {name} must divide that number. Use one of "
            f"{fits}."
        )
    return value
