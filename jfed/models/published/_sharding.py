"""Splits the parameters of a transformer along the axis "model" of a mesh, and gathers them for saving.

All families have the same names of layers, so one rule serves them. As in Megatron-LM (Shoeybi et al. 2019,
arXiv:1909.08053), the first matrices of a branch are split by outputs and its last by inputs, so that the branch needs
one all-reduce. Tables of tokens are split by width, since the loss goes through their rows in chunks.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jfed import messages
from jfed._base import _unread
from jfed._distributed import _explicit, _processes
from jfed._jax.equality.arrays import fetched
from jfed.core import Tree

AXIS = "model"
BY_OUTPUTS = ("query", "key", "value", "mlp_in", "mlp_gate")
BY_INPUTS = ("attention_out", "mlp_out")


def check(mesh: Any) -> None:
    """Raises a `ValueError` unless a mesh is None or has the axis."""
    if mesh is not None and AXIS not in getattr(mesh, "axis_names", ()):
        raise ValueError(
            f"pretrained(mesh): the mesh needs an axis named {AXIS!r} to shard the weights over. Create one with, for "
            "example, jfed.mesh.make((2, 4), ('clients', 'model'))."
        )


def spec_of(path: str, shape: tuple[int, ...], devices: int, group: int = 1) -> PartitionSpec:
    """How a parameter is split: along its other axis if the devices do not divide the usual one, or else not at all.

    `group` is the number of rows that must stay together, since they share a scale.
    """
    *_, layer, leaf = "", *path.split("/")
    if leaf != "embedding" and not (leaf == "kernel" and layer in (*BY_OUTPUTS, *BY_INPUTS)):
        return PartitionSpec()
    ways = [(shape[1], PartitionSpec(None, AXIS)), (shape[0] // group, PartitionSpec(AXIS))]
    for size, spec in reversed(ways) if layer in BY_INPUTS else ways:
        if size % devices == 0:
            return spec
    messages.warn(
        messages.SlowOrLarge,
        f"pretrained(mesh): {devices} devices divide no axis of the matrices of shape {list(shape)} evenly, so every "
        "device stores a full copy of these matrices",
        f"To shard them, give the mesh axis {AXIS!r} a size that divides {shape[1]}",
    )
    return PartitionSpec()


def placed(x: np.ndarray, mesh: Mesh, spec: PartitionSpec, convert: Callable[[jax.Array], Tree]) -> Tree:
    """Sends each device of this process its part of an array, and converts the part there to one or more arrays."""
    sharding = NamedSharding(mesh, spec)
    parts = []
    for device, index in sharding.addressable_devices_indices_map(x.shape).items():
        with jax.set_mesh(Mesh([device], [AXIS])):  # in place of a mesh that the caller may have set
            parts.append(convert(jax.device_put(x[index].copy(), device)))

    def joined(*arrays: jax.Array) -> jax.Array:
        shape = list(arrays[0].shape)
        if AXIS in spec:
            shape[spec.index(AXIS)] *= mesh.shape[AXIS]
        return jax.make_array_from_single_device_arrays(tuple(shape), sharding, list(arrays))

    return jax.block_until_ready(jax.tree.map(joined, *parts))


def on_its_axes(function: Callable, params: Tree) -> Callable:
    """Lets a function take shards, whose axes are automatic, under the explicit mesh for which they were loaded."""
    if not jax.sharding.get_abstract_mesh().explicit_axes:
        return function
    has_shards = any(jax.typeof(x).sharding.mesh.auto_axes for x in jax.tree.leaves(params))
    return _explicit.on_given_mesh(function) if has_shards else function


def needs_others(tree: Tree) -> bool:
    """Whether other processes hold parts of a tree."""
    return not all(map(_processes.is_here, jax.tree.leaves(tree)))


def on_host(x: Any) -> np.ndarray:
    """A whole array; if other processes hold parts of it, all must call this."""
    if not _processes.is_here(x):
        return np.asarray(jax.jit(_same, out_shardings=NamedSharding(x.sharding.mesh, PartitionSpec()))(x))
    return fetched(x)


def on_first_host(tree: Tree) -> Tree:
    """Gathers one array after another; process 0 gets them as numpy, and the others keep nothing."""

    def one(x: Any) -> np.ndarray | None:
        whole = on_host(x)
        return whole if _processes.index() == 0 else None

    return jax.tree.map(one, tree)


def read_by_first(tree: Tree, function: Callable[[Tree], None]) -> None:
    """Process 0 calls a function with a tree whose arrays are gathered only when it reads them; all must call this."""
    leaves, structure = jax.tree.flatten(tree)

    def gathered(number: int) -> np.ndarray:
        return on_host(leaves[_processes.of_first(number)])

    def unread(number: int, x: Any) -> Any:
        return x if _processes.is_here(x) else _unread.Unread(x.shape, x.dtype, functools.partial(gathered, number))

    with _processes.in_step("export"):
        if _processes.index() == 0:
            try:
                function(jax.tree.unflatten(structure, [unread(number, x) for number, x in enumerate(leaves)]))
            finally:
                _processes.of_first(None)
        else:
            while (number := _processes.of_first(None)) is not None:
                on_host(leaves[number])


def _same(x: jax.Array) -> jax.Array:
    return x
