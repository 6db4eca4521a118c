"""The maps in which a user runs a function of one device, behind the interface of `jax.shard_map`."""

import functools

import jax
import jax.numpy as jnp

from helpers.mesh_axes import mesh_of
from jfed import mesh


def _shard_map(f, sizes, **specs):
    return jax.shard_map(f, mesh=mesh_of("automatic", **sizes), **specs)


def _unchecked(f, sizes, **specs):
    return mesh.shard_map(mesh=mesh_of("automatic", **sizes), **specs)(f)


def _explicit(f, sizes, in_specs, out_specs):
    devices = mesh_of("explicit", **sizes)

    def placed(tree, specs):
        return _by_spec(lambda spec, x: jax.sharding.reshard(x, jax.NamedSharding(devices, spec)), specs, tree)

    def mapped(*args):
        results = jax.shard_map(f, mesh=devices, in_specs=in_specs, out_specs=out_specs)(*placed(args, in_specs))
        return placed(results, jax.P())

    return mapped


def _stacked(outermost, f, sizes, in_specs, out_specs):
    """Stacks the parts of arrays for a map over each axis; only the first axis has the `outermost` map."""
    for name, size in reversed(sizes.items()):
        along = outermost if name == next(iter(sizes)) else jax.vmap
        f = functools.partial(_over_axis, along, f, name, size, in_specs, out_specs)
    return f


def _over_axis(along, f, name, size, in_specs, out_specs, *args):
    def parts(spec, x):
        return jnp.stack(jnp.split(x, size, tuple(spec).index(name))) if name in spec else x

    def whole(spec, x):
        return jnp.concatenate(list(x), tuple(spec).index(name)) if name in spec else x[-1]

    in_axes = jax.tree.map(lambda spec: 0 if name in spec else None, in_specs)
    device = along(lambda _, args: f(*args), axis_name=name, in_axes=(0, in_axes))
    return _by_spec(whole, out_specs, device(jnp.zeros(size), _by_spec(parts, in_specs, args)))


def _by_spec(f, specs, tree):
    return jax.tree.map(lambda spec, part: jax.tree.map(functools.partial(f, spec), part), specs, tree)


MAPS = {
    "shard_map": _shard_map,
    "unchecked": _unchecked,
    "explicit": _explicit,
    "pmap": functools.partial(_stacked, jax.pmap),
    "vmap": functools.partial(_stacked, jax.vmap),
}
"""Functions `(f, sizes of the axes, in_specs=, out_specs=)`, whose results take and return whole arrays."""
