"""Runs code that is written for automatic mesh axes on explicit ones, which `jax.make_mesh` makes by default.

On explicit axes an array's sharding is part of its type, and JAX refuses most reshapes and gathers of sharded arrays.
So jfed computes on the same devices with automatic axes, and gives the results explicit types again. No data move.
A user's function that is written for explicit axes cannot be traced so, and keeps its own types.
"""

import contextlib
import functools
from collections.abc import Callable, Iterable
from typing import Any, cast

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding, PartitionSpec, reshard

from jfed._base import _marks, _validate
from jfed._jax import programs
from jfed.core import Tree

_GIVEN: dict[AbstractMesh, Mesh] = {}
"""The explicit meshes that were given to functions of jfed. On others, a round keeps the types of the user's code."""


def automatic(mesh: Any) -> Any:
    """The mesh on which jfed computes if it is given this one: the same devices with automatic axes."""
    if isinstance(mesh, AbstractMesh):  # for programs that are only traced
        return mesh.update_axis_types(dict.fromkeys(mesh.explicit_axes, AxisType.Auto))
    if not isinstance(mesh, Mesh) or len(mesh.auto_axes) == len(mesh.axis_names):
        return mesh
    _GIVEN[mesh.abstract_mesh] = mesh
    return mesh.update(axis_types=(AxisType.Auto,) * len(mesh.axis_names))


def here(mesh: Any) -> Any:
    """The mesh of a surrounding `shard_map` if it has all axes of this one, and else this one."""
    around = jax.sharding.get_abstract_mesh()
    return around if around.manual_axes and mesh.shape.items() <= around.shape.items() else mesh


def free(mesh: Any) -> Any:
    """A mesh without the axes that a surrounding `shard_map` has taken."""
    if not isinstance(mesh, Mesh) or here(mesh) is mesh:
        return mesh
    taken = here(mesh).manual_axes
    types = {name: kind for name, kind in zip(mesh.axis_names, mesh.axis_types, strict=True) if name not in taken}
    devices = mesh.devices[tuple(0 if name in taken else slice(None) for name in mesh.axis_names)]
    return Mesh(devices, tuple(types), axis_types=tuple(types.values())) if types else mesh


def check_free(where: str, mesh: Any, axes: Iterable[str]) -> None:
    """Raises a `ValueError` if a map around this call leaves no devices along these axes of a mesh to split over."""
    around = jax.sharding.get_abstract_mesh()
    if not around.manual_axes:
        return
    is_other_mesh = not mesh.shape.items() <= around.shape.items()
    if is_other_mesh or any(name in around.manual_axes and mesh.shape[name] > 1 for name in axes):
        raise ValueError(
            f"{where}(mesh={dict(mesh.shape)}): this call is inside a shard_map or pmap over {around.manual_axes}, "
            "which leaves it no devices to split over. Move the call outside that map, or replace that map with "
            "jax.vmap."
        )


def _given(mesh: AbstractMesh | None) -> Mesh | None:
    """The mesh that jfed was given for this one, whose axes a `shard_map` may have made manual."""
    if mesh is None:
        return None
    return _GIVEN.get(mesh.update_axis_types(dict.fromkeys(mesh.manual_axes, AxisType.Explicit)))


def meshes_of(tree: Tree) -> list[AbstractMesh]:
    """The mesh of the context if there is one, and else those in the types of a tree's arrays."""
    context = jax.sharding.get_abstract_mesh()
    if not context.empty:
        return [context]
    return [jax.typeof(x).sharding.mesh for x in jax.tree.leaves(tree) if isinstance(x, jax.Array)]


def mesh_of(tree: Tree) -> AbstractMesh | None:
    """The mesh on which operations on a tree would run, if it has explicit axes."""
    return next((mesh for mesh in meshes_of(tree) if mesh.explicit_axes), None)


def spec_of(x: Any) -> PartitionSpec:
    """How the type of a leaf says that it is split."""
    return jax.typeof(x).sharding.spec if isinstance(x, jax.Array) else PartitionSpec()


def mirrored_specs(found: Tree, given: Tree) -> Tree:
    """For each leaf of `found`, the spec of the leaf of `given` with its shape and the end of its path, or `P()`."""
    known = {(path, getattr(x, "shape", ())): spec_of(x) for path, x in jax.tree.leaves_with_path(given)}

    def one(path: tuple, x: Any) -> PartitionSpec:
        ends = ((path[start:], getattr(x, "shape", ())) for start in range(len(path) + 1))
        return next((known[end] for end in ends if end in known), PartitionSpec())

    return jax.tree.map_with_path(one, found)


def zeros_like(x: Any, dtype: Any) -> jax.Array:
    """Zeros with the sharding of an array. In a `shard_map` they do not take its varying type, which users cast."""
    mesh = jax.sharding.get_abstract_mesh()
    if not mesh.manual_axes:
        return jnp.zeros_like(x, dtype)
    return jnp.zeros(jnp.shape(x), dtype, out_sharding=spec_of(x) if mesh.explicit_axes else None)


def called(function: Callable, *args: Tree, specs: Callable[[Tree], Tree] | None = None) -> Tree:
    """Calls a function of arrays with automatic axes in place of explicit ones.

    `specs(results)` returns their `PartitionSpec`s; by default each device has all of the results.
    """
    mesh = mesh_of(args)
    if mesh is None:
        return function(*args)
    return _or_else(lambda: _with_types(mesh, function, args, specs), lambda: function(*args))


def called_if_needed(function: Callable, *args: Tree) -> Tree:
    """`called` for a function that fails on arrays split over explicit axes; one that does not keeps their types."""
    try:
        return function(*args)
    except Exception:
        if not any(any(spec_of(x)) for x in jax.tree.leaves(args)):
            raise
    return called(function, *args)


def on_given_mesh[Function: Callable[..., Any]](
    function: Function, mesh: Mesh | None = None, as_given: Callable | None = None
) -> Function:
    """Makes a function compute with automatic axes if it is called on an explicit mesh that jfed was given.

    With a `mesh` it always does. In a traced program, results that mirror the first argument, such as a round's
    state, are split like it, and others are whole; outside one, results stay as the compiler has split them.
    `as_given` is the function for the user's own types, if that is another.
    """

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        given = mesh or _given_for((args, kwargs))
        context = jax.sharding.get_abstract_mesh()
        if not given or not (context.empty or context.explicit_axes):
            return function(*args, **kwargs)

        def applied(args: tuple, kwargs: dict) -> Any:
            return function(*args, **kwargs)

        def traced() -> Any:
            on = given.abstract_mesh if context.empty else context
            return _with_types(on, applied, (args, kwargs), lambda found: mirrored_specs(found, next(iter(args), ())))

        def at_once() -> Any:
            own = mesh or _concrete(given, (args, kwargs))
            with jax.set_mesh(automatic(own)):
                found = applied(*relabelled((args, kwargs), automatic(own)))
            return relabelled(found, own)

        is_traced = not _validate.is_concrete((args, kwargs)) or programs.is_compiling()
        return _or_else(traced if is_traced else at_once, lambda: (as_given or function)(*args, **kwargs))

    _marks.in_place_of(function, call)
    return cast(Function, call)


def _given_for(arguments: Tree) -> Any:
    """An inner function that named the meshes of this process could not be pickled."""
    return _GIVEN and _given(mesh_of(arguments))


def takes_mesh[Function: Callable[..., Any]](factory: Function) -> Function:
    """Lets a factory take a mesh with any axes, or workers on one; it returns a function, or a record of functions."""

    def inner(argument: Any) -> Any:
        is_record = "mesh" in getattr(argument, "_fields", ())
        if is_record:
            return argument._replace(mesh=automatic(argument.mesh))
        left = free(automatic(argument))
        if isinstance(left, Mesh):
            check_free(factory.__name__, left, left.axis_names)
        return left

    @functools.wraps(factory)
    def make(*args: Any, **kwargs: Any) -> Any:
        made = factory(*map(inner, args), **{name: inner(x) for name, x in kwargs.items()})
        meshes = (getattr(x, "mesh", x) for x in (*args, *kwargs.values()))
        mesh = next((x for x in meshes if isinstance(x, Mesh) and x.explicit_axes), None)
        if mesh is None:
            return made
        plain = functools.cache(lambda: factory(*args, **kwargs))
        if callable(made):
            return on_given_mesh(made, mesh, lambda *given, **named: plain()(*given, **named))

        def field(name: str, function: Callable) -> Callable:
            return on_given_mesh(function, mesh, lambda *given, **named: getattr(plain(), name)(*given, **named))

        return type(made)(*(field(name, x) if callable(x) else x for name, x in made._asdict().items()))

    _marks.in_place_of(factory, make)
    return cast(Function, make)


def relabelled(tree: Tree, mesh: Mesh) -> Tree:
    """Gives the axis types of a mesh to those arrays that lie on its devices and are not traced."""

    def one(x: Any) -> Any:
        own = x.sharding if isinstance(x, jax.Array) and _validate.is_concrete(x) else None
        if not isinstance(own, NamedSharding) or own.mesh == mesh or own.mesh.shape != mesh.shape:
            return x
        if own.device_set != set(mesh.devices.flat):
            return x
        with jax.ensure_compile_time_eval():
            return jax.device_put(x, NamedSharding(mesh, own.spec))

    return jax.tree.map(one, tree)


def _concrete(like: Mesh, tree: Tree) -> Mesh:
    """The mesh of a tree's arrays or of the context; several of one shape may have been given."""
    arrays = *jax.tree.leaves(tree), programs.zero_here()
    meshes = [getattr(getattr(x, "sharding", None), "mesh", None) for x in arrays]
    return next((mesh for mesh in meshes if isinstance(mesh, Mesh) and mesh.abstract_mesh == like.abstract_mesh), like)


def _or_else(automatically: Callable[[], Tree], explicitly: Callable[[], Tree]) -> Tree:
    """The first result that can be traced; if neither can, the first error, since it is not about jfed's own types."""
    try:
        return automatically()
    except (ValueError, TypeError):
        with contextlib.suppress(Exception):
            return explicitly()
        raise


def _with_types(mesh: AbstractMesh, function: Callable, args: tuple, specs: Callable | None) -> Tree:
    """Like `jax.sharding.auto_axes`, but the results' specs may depend on their shapes, and leaves may be no arrays."""

    def typed(x: Any, spec: PartitionSpec, mesh: AbstractMesh) -> Any:
        has_mesh = isinstance(x, jax.Array) and not jax.typeof(x).sharding.mesh.empty
        return reshard(x, NamedSharding(mesh, spec)) if has_mesh else x

    inner = mesh.update_axis_types(dict.fromkeys(mesh.explicit_axes, AxisType.Auto))
    with jax.sharding.use_abstract_mesh(inner):
        found = function(*jax.tree.map(lambda x: typed(x, PartitionSpec(), inner), args))
    wanted = mirrored_specs(found, ()) if specs is None else specs(found)
    with jax.sharding.use_abstract_mesh(mesh):
        return jax.tree.map(lambda x, spec: typed(x, spec, mesh), found, wanted)
