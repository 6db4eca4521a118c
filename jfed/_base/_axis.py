"""Named-axis primitives that behave the same under `shard_map` and `vmap(axis_name=)`.

Notation: n devices on the axis, d numbers.
"""

import functools
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed._jax import compatibility
from jfed.core import Tree

Pairs = Sequence[tuple[int, int]]
"""Messages as `(from, to)`; no device sends twice or receives twice."""


def on_devices(axis_name: str | tuple[str, ...]) -> bool:
    """Whether the axis belongs to a mesh, not to a `vmap`."""
    mesh, names = jax.sharding.get_abstract_mesh(), names_of(axis_name)
    manual = [name in mesh.manual_axes for name in names]
    if len(names) > 1 and not all(manual):
        raise ValueError(
            f"axis_name={axis_name!r}: several axis names can be combined only if all are mesh axes, not axes of "
            "vmap. Call the collective once for each axis instead."
        )
    return all(manual)


def is_simulated() -> bool:
    """Whether any named axis around this call belongs to no mesh, as that of a `vmap`."""
    return bool(compatibility.named_axes().keys() - jax.sharding.get_abstract_mesh().manual_axes)


def has_types(axis_name: str | tuple[str, ...]) -> bool:
    """Whether the types of arrays say if they differ along the axis, as in a `shard_map` with `check_vma=True`."""
    manual = jax.sharding.get_abstract_mesh().manual_axes
    return compatibility.checks_types() and all(name in manual for name in names_of(axis_name))


def others_than(axis_name: str | tuple[str, ...]) -> list[str]:
    """The further axes of several devices that a map around this call has named."""
    return [name for name, size in compatibility.named_axes().items() if size > 1 and name not in names_of(axis_name)]


def varies(x: Tree, axis_name: str | tuple[str, ...]) -> bool:
    """Whether an array's type, or such a type itself, says that it differs along the axis."""
    return not _varying(x).isdisjoint(names_of(axis_name))


def vary(tree: Tree, axis_name: str | tuple[str, ...]) -> Tree:
    """Gives a tree a varying type, which loops that communicate need for their carry with `check_vma=True`."""
    if not on_devices(axis_name):
        return tree

    def one(x):
        x = jnp.asarray(x)
        missing = tuple(name for name in names_of(axis_name) if name not in _varying(x))
        return lax.pcast(x, missing, to="varying") if missing else x

    return jax.tree.map(one, tree)


def as_varying(tree: Tree, axis_name: str | tuple[str, ...]) -> Tree:
    """`vary`, which adds no operation to a program without such types."""
    return vary(tree, axis_name) if has_types(axis_name) else tree


def vary_alike(*trees: Tree) -> list[Tree]:
    """Gives arrays the same varying type inside `shard_map`, as JAX's own operations do with their operands."""
    return functools.reduce(vary, sorted(varying_axes(trees)), list(trees))


def typed_like(x: Tree, like: Tree) -> Tree:
    """Lets new arrays, such as the zeros of a carry, vary along the axes of other arrays or of their shapes."""
    return functools.reduce(vary, sorted(varying_axes(like)), x)


def varying_axes(tree: Tree) -> frozenset[str]:
    """The axes along which the type of any leaf says that it differs between devices."""
    return frozenset().union(*map(_varying, jax.tree.leaves(tree)))


@jax.custom_batching.custom_vmap
def longest_of(steps: jax.Array) -> jax.Array:
    """The most steps of any client, also over the runs of an outer `vmap`, whose loop then needs no second mask."""
    return jnp.max(steps, initial=0)


longest_of.def_vmap(lambda size, is_mapped, steps: (longest_of(steps), False))


def is_sharded_explicitly(*arrays: jax.Array) -> bool:
    """Whether the type of any of these arrays says that one of its axes is split over devices."""
    return any(axis for x in arrays for axis in jax.typeof(x).sharding.spec)


def differing(tree: Tree, axis_name: str | tuple[str, ...]) -> Tree:
    """Makes a tree depend on the device's index, without a change of its values.

    Constants, such as zeros, then have a varying type in a `shard_map` and are batched by `vmap`, whose `all_to_all`
    gives wrong shapes otherwise (jax 0.10, 0.12).
    """

    def one(x):
        return lax.select(jnp.broadcast_to(lax.axis_index(axis_name) >= 0, x.shape), x, x)

    return jax.tree.map(one, tree)


def permute(x: jax.Array, axis_name: str | tuple[str, ...], pairs: Pairs) -> jax.Array:
    """Sends along `pairs` and returns what this device receives: zeros if no device sends to it.

    XLA:CPU widens floats of fewer than 32 bits on the way, other backends do not.
    """
    n = lax.axis_size(axis_name)
    if not pairs or not x.size:
        return jnp.zeros_like(x)
    if on_devices(axis_name):
        return lax.ppermute(x, *_in_order_of_mesh(axis_name, pairs))
    if len(pairs) == n:
        return lax.ppermute(x, axis_name, tuple(pairs))
    # The permutations of vmap are whole: the remaining devices send each other values that are not read.
    sending, receiving = ({pair[i] for pair in pairs} for i in (0, 1))
    rest = zip((i for i in range(n) if i not in sending), (i for i in range(n) if i not in receiving), strict=True)
    got = lax.ppermute(x, axis_name, (*pairs, *rest))
    return jnp.where(among(receiving, axis_name), got, jnp.zeros_like(got))


def _in_order_of_mesh(axis_name: str | tuple[str, ...], pairs: Pairs) -> tuple[str | tuple[str, ...], Pairs]:
    """The same messages for `lax.ppermute`, which unlike `lax.axis_index` counts devices in the mesh's order."""
    names = names_of(axis_name)
    order = tuple(name for name in jax.sharding.get_abstract_mesh().axis_names if name in names)
    if order == names:
        return axis_name, tuple(pairs)
    numbers = np.arange(lax.axis_size(order)).reshape(list(map(lax.axis_size, order)))
    number_of = numbers.transpose(list(map(order.index, names))).ravel().tolist()
    return order, tuple((number_of[sender], number_of[receiver]) for sender, receiver in pairs)


def shifted(tree: Tree, axis_name: str | tuple[str, ...], by: int = 1) -> Tree:
    """Sends a tree `by` devices onward around a ring, and returns the tree that this device receives."""
    n = lax.axis_size(axis_name)
    return jax.tree.map(lambda x: permute(x, axis_name, [(i, (i + by) % n) for i in range(n)]), tree)


def among(devices: Sequence[int] | set[int], axis_name: str | tuple[str, ...]) -> jax.Array:
    """Whether this device is one of `devices`; [] bool."""
    belongs = np.isin(np.arange(lax.axis_size(axis_name)), sorted(devices))
    return jnp.asarray(belongs)[lax.axis_index(axis_name)]


def joined(f: Callable[[jax.Array], jax.Array], tree: Tree, *, lead: int = 0) -> Tree:
    """Applies `f` to all leaves of one dtype and one varying type as one array.

    The leaves, [*lead, ...], share their first `lead` axes and become [*any, ...]; of empty ones only these axes
    change. `f` maps [*lead, d] to [*any, d] and must be elementwise along the last axis.
    """
    leaves, structure = jax.tree.flatten(tree)
    leaves = [jnp.asarray(x) for x in leaves]
    groups: dict = {}
    for i, x in enumerate(leaves):
        groups.setdefault((x.dtype, _varying(x)), []).append(i)
    for where in groups.values():
        flat = [leaves[i].reshape(*leaves[i].shape[:lead], -1) for i in where]
        came = f(jnp.concatenate(flat, axis=-1) if len(flat) > 1 else flat[0])
        begin = 0
        for i, part in zip(where, flat, strict=True):
            here = lax.slice_in_dim(came, begin, begin + part.shape[-1], axis=-1)
            begin += part.shape[-1]
            leaves[i] = here.reshape(*came.shape[:-1], *leaves[i].shape[lead:])
    return jax.tree.unflatten(structure, leaves)


def cut(x: jax.Array, n: int) -> jax.Array:
    """Splits a vector [d] into n chunks [n, ceil(d / n)]; if n does not divide d, the later ones end in a 0.

    >>> print(cut(jnp.arange(1, 6), 3))
    [[1 2]
     [3 4]
     [5 0]]
    """
    length, longer = divmod(x.size, n)
    if not longer:
        return x.reshape(n, length)
    at = longer * (length + 1)
    short = jnp.pad(x[at:].reshape(n - longer, length), ((0, 0), (0, 1)))
    return jnp.concatenate([x[:at].reshape(longer, length + 1), short])


def uncut(chunks: jax.Array, d: int) -> jax.Array:
    """The inverse of `cut`: [d]."""
    n = chunks.shape[0]
    length, longer = divmod(d, n)
    if not longer:
        return chunks.reshape(-1)
    return jnp.concatenate([chunks[:longer].reshape(-1), chunks[longer:, :length].reshape(-1)])


def small(x: jax.Array) -> bool:
    """Whether these are floats of fewer than 32 bits."""
    return jnp.issubdtype(x.dtype, jnp.floating) and x.dtype.itemsize < 4


def as_bits(x: jax.Array) -> jax.Array:
    """Converts small floats to integers of the same bits, which no backend widens; returns other arrays unchanged."""
    return lax.bitcast_convert_type(x, f"uint{jnp.finfo(x.dtype).bits}") if small(x) else x


def from_bits(bits: jax.Array, dtype: jnp.dtype) -> jax.Array:
    """The inverse of `as_bits`."""
    return bits if bits.dtype == dtype else lax.bitcast_convert_type(bits, dtype)


def names_of(axis_name: str | tuple[str, ...]) -> tuple[str, ...]:
    """The names of an axis, which may consist of several."""
    return axis_name if isinstance(axis_name, tuple) else (axis_name,)


def _varying(x: jax.Array) -> frozenset[str]:
    return (x if isinstance(x, jax.core.ShapedArray) else jax.typeof(x)).manual_axis_type.varying
