"""Where the arrays of a tree lie on a mesh, such as the parameters or the state of an optimizer.

Users and checkpoints see the tree with its own names and shapes, *spread* evenly over all devices. For training it is
*packed*: each array is split as the program needs it, and those of a pipeline's stages lie in buffers that are split
over the axis "pipe", so that a device holds only its own.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jfed import _cpu
from jfed import mesh as meshes
from jfed import tree as trees
from jfed._base import _validate
from jfed._jax import programs
from jfed.core import Tree
from jfed.parallel._traced import splits, stacks
from jfed.parallel._traced.packing import Buffers, Packing
from jfed.parallel._traced.splits import Split, local_shape
from jfed.parallel._traced.stacks import Rows
from jfed.parallel.mesh._placement import shardings_of, shortest


class Place(NamedTuple):
    """Where one array lies, or one piece of a stack."""

    shape: tuple[int, ...]
    dtype: Any
    tensor: Split | None = None
    data: Split | None = None  # of what the axis "tensor" leaves on a device; it has one run
    device: int | None = None  # along the axis "pipe"; None if all have the array
    rows: Rows | None = None  # where its stack is cut
    start: int = 0  # its first row in that stack

    def in_pieces(self, rows: Rows | None) -> list["Place"]:
        """The places of its pieces, if it is cut at some rows."""
        if rows is None:
            return [self]
        return [
            self._replace(shape=splits.replaced(self.shape, rows.dim, end - start), rows=rows, start=start)
            for start, end in itertools.pairwise(rows.bounds)
        ]

    def whole(self) -> jax.ShapeDtypeStruct:
        """The type of the array of which it may be a piece."""
        shape = splits.replaced(self.shape, self.rows.dim, self.rows.bounds[-1]) if self.rows else self.shape
        return jax.ShapeDtypeStruct(shape, self.dtype)


@dataclasses.dataclass(frozen=True)
class Layout:
    """The places of all leaves of a tree. The pieces of a stack follow each other, and count as leaves."""

    mesh: Mesh
    structure: Any
    places: tuple[Place, ...]

    @functools.cached_property
    def local(self) -> list[jax.ShapeDtypeStruct]:
        """The type of each leaf on a device that has it."""
        shapes = (local_shape(x.shape, x.tensor, self._size("tensor")) for x in self.places)
        pairs = zip(shapes, self.places, strict=True)
        return [jax.ShapeDtypeStruct(local_shape(shape, x.data, self._size("data")), x.dtype) for shape, x in pairs]

    @functools.cached_property
    def storage(self) -> "Storage":
        """How a device keeps its parts."""
        return Storage(self.local, [x.device for x in self.places], self._size("pipe"))

    @functools.cached_property
    def firsts(self) -> list[Place]:
        """For each array of the tree that users see, its place or that of its first piece."""
        return [place for place in self.places if not place.start]

    @functools.cached_property
    def is_plain(self) -> bool:
        """Whether packing changes no array: none has an owner, padding or several runs."""
        return all(
            place.device is None and place.rows is None and self._padded_shape(i) == place.shape and not self._runs(i)
            for i, place in enumerate(self.places)
        )

    def spread(self) -> Tree:
        """The types and shardings of the tree that users see."""
        leaves = [
            place.whole().update(sharding=NamedSharding(self.mesh, shortest(self._axes_without_padding(i))))
            for i, place in enumerate(self.places)
            if not place.start
        ]
        return self.structure.unflatten(leaves)

    def distributed(self, tree: Tree) -> Tree:
        """Spreads a tree from wherever it lies, so that no device gets all of it."""

        def one(x: Any, like: jax.ShapeDtypeStruct) -> jax.Array:
            if programs.is_compiling() or not _validate.is_concrete(x):
                return lax.with_sharding_constraint(x, like.sharding)
            if meshes.of(x) == self.mesh:
                return x
            x = np.asarray(x, like.dtype)
            return jax.make_array_from_callback(x.shape, like.sharding, lambda index: x[index])

        return jax.tree.map(one, tree, self.spread())

    def specs(self) -> "Shards":
        """The PartitionSpecs of the packed tree."""
        common = {i: self._spec_of_runs(i) for i, x in enumerate(self.places) if x.device is None}
        return Shards(common, dict.fromkeys(self.storage.packing.shapes(), PartitionSpec(self.mesh.axis_names)), self)

    def on_device(self, shards: "Shards") -> "Held":
        """Within `shard_map`, a device's parts of a packed tree."""
        return Held({i: x.reshape(self.local[i].shape) for i, x in shards.common.items()}, shards.buffers)

    def off_device(self, held: "Held") -> "Shards":
        """The inverse of `on_device`."""
        return Shards({i: self._in_runs(i, x) for i, x in held.common.items()}, held.buffers, self)

    @functools.cached_property
    def packed(self) -> Callable[[Tree], "Shards"]:
        """The compiled function that packs a tree."""
        on_mesh = meshes.shard_map(mesh=self.mesh, in_specs=(self.even_specs(),), out_specs=self.specs())(
            self.collected
        )

        def packed_fn(tree: Tree) -> Shards:
            return on_mesh(self.even(tree))

        return jax.jit(packed_fn, out_shardings=shardings_of(self.specs(), self.mesh))

    @functools.cached_property
    def unpacked(self) -> Callable[["Shards"], Tree]:
        """The compiled function that spreads a packed tree."""
        on_mesh = meshes.shard_map(mesh=self.mesh, in_specs=(self.specs(),), out_specs=self.even_specs())(self.dealt)

        def unpacked_fn(shards: Shards) -> Tree:
            return self.from_even(on_mesh(shards))

        return jax.jit(unpacked_fn, out_shardings=jax.tree.map(lambda x: x.sharding, self.spread()))

    def even(self, tree: Tree) -> list[jax.Array]:
        """The leaves of a tree, cut and padded so that `even_specs` can split them."""
        pairs = zip(jax.tree.leaves(tree), self.firsts, strict=True)
        leaves = jax.tree.leaves([stacks.cut(x, place.rows) for x, place in pairs])
        return [self._in_runs(i, splits.padded(x, self._padded_shape(i))) for i, x in enumerate(leaves)]

    def even_specs(self) -> list[PartitionSpec]:
        """The PartitionSpecs of `even`."""
        return [self._spec_of_runs(i) for i in range(len(self.places))]

    def from_even(self, even: list[jax.Array]) -> Tree:
        """The inverse of `even`."""
        padded = [x.reshape(self._padded_shape(i)) for i, x in enumerate(even)]
        leaves = [splits.padded(x, place.shape) for x, place in zip(padded, self.places, strict=True)]
        grouped = jax.tree.structure([stacks.cut(place.whole(), place.rows) for place in self.firsts])
        return self.structure.unflatten([stacks.cut(x, None) for x in jax.tree.unflatten(grouped, leaves)])

    def _size(self, axis: str) -> int:
        return self.mesh.shape.get(axis, 1)

    def _spreading(self, i: int) -> Split | None:
        """How the axis "pipe" splits a device's part of a leaf that is spread."""
        place = self.places[i]
        return None if place.device is None else even_split(self.local[i].shape, self._size("pipe"), place)

    def _axes(self, i: int) -> list[tuple[str, ...]]:
        """The axes that split each dimension of a spread leaf."""
        place = self.places[i]
        by_axis = {"tensor": place.tensor, "data": place.data, "pipe": self._spreading(i)}
        return [tuple(name for name, x in by_axis.items() if x and x.dim == dim) for dim in range(len(place.shape))]

    def _axes_without_padding(self, i: int) -> list[tuple[str, ...]]:
        """The same for users, whose shardings must be even: an axis moves to a dimension that it divides, if any."""
        left = list(self.places[i].whole().shape)
        axes: list[tuple[str, ...]] = [()] * len(left)
        wishes = [(dim, name) for dim, names in enumerate(self._axes(i)) for name in names]
        for wished, name in sorted(wishes, key=lambda wish: left[wish[0]] != self._padded_shape(i)[wish[0]]):
            dim = next((dim for dim in (wished, *range(len(left))) if left[dim] % self._size(name) == 0), None)
            if dim is not None:
                left[dim] //= self._size(name)
                axes[dim] += (name,)
        return axes

    def _padded_shape(self, i: int) -> tuple[int, ...]:
        shape, place = list(self.local[i].shape), self.places[i]
        for name, split in (("tensor", place.tensor), ("data", place.data)):
            if split:
                shape[split.dim] *= self._size(name)
        return tuple(shape)

    def _runs(self, i: int) -> tuple[int, int] | None:
        """The dimension of a leaf that has several runs, and their number."""
        split, shape = self.places[i].tensor, self.places[i].shape
        return (split.dim, shape[split.dim] // split.period) if split and split.period < shape[split.dim] else None

    def _in_runs(self, i: int, x: jax.Array) -> jax.Array:
        """A leaf or a part of it with a dimension for its runs, so that a PartitionSpec can split each run."""
        if (runs := self._runs(i)) is None:
            return x
        dim, count = runs
        return x.reshape(*x.shape[:dim], count, -1, *x.shape[dim + 1 :])

    def _spec_of_runs(self, i: int) -> PartitionSpec:
        axes = self._axes(i)
        if (runs := self._runs(i)) is not None:
            axes.insert(runs[0], ())
        return shortest(axes)

    @functools.cached_property
    def _pieces(self) -> Packing:
        """Places for what one device has of each device's spread leaves."""

        def piece(i: int) -> jax.ShapeDtypeStruct:
            return self.local[i].update(shape=local_shape(self.local[i].shape, self._spreading(i), self._size("pipe")))

        return Packing([[piece(i) for i in own] for own in self.storage.leaves_of])

    def collected(self, leaves: list[jax.Array]) -> "Shards":
        """Each device sends its pieces of the spread leaves to their owners."""
        storage, pieces = self.storage, self._pieces
        common = {i: x for i, x in enumerate(leaves) if self.places[i].device is None}
        if len(common) == len(leaves):
            return Shards(common, {}, self)
        parcels = [pieces.packed(d, [leaves[i] for i in own]) for d, own in enumerate(storage.leaves_of)]
        received = _exchanged(jax.tree.map(lambda *rows: jnp.stack(rows), *parcels))

        def joined(device: int) -> Buffers:
            of_each = jax.vmap(functools.partial(pieces.unpacked, group=device))(received)
            splits = map(self._spreading, storage.leaves_of[device])
            own = [jnp.moveaxis(x, 0, split.dim) if split else x[0] for x, split in zip(of_each, splits, strict=True)]
            return storage.packing.packed(device, own)

        return Shards(common, by_device(self._size("pipe"), joined), self)

    def dealt(self, shards: "Shards") -> list[jax.Array]:
        """The inverse of `collected`."""
        storage, pieces, count = self.storage, self._pieces, self._size("pipe")
        leaves = dict(shards.common)

        def cut(x: jax.Array, split: Split | None) -> jax.Array:
            return jnp.stack(jnp.split(x, count, split.dim)) if split else lax.broadcast(x, [count])

        def parcels(device: int) -> Buffers:
            own = zip(storage.packing.unpacked(shards.buffers, device), storage.leaves_of[device], strict=True)
            pack = functools.partial(pieces.packed, device)
            return jax.vmap(pack, axis_size=count)([cut(x, self._spreading(i)) for x, i in own])

        if shards.buffers:
            received = _exchanged(by_device(count, parcels))
            for device, own in enumerate(storage.leaves_of):
                arrays = pieces.unpacked({name: x[device] for name, x in received.items()}, device)
                leaves |= {i: self._in_runs(i, x) for i, x in zip(own, arrays, strict=True)}
        return [leaves[i] for i in range(len(self.places))]


@functools.partial(jax.tree_util.register_dataclass, data_fields=["common", "buffers"], meta_fields=["layout"])
@dataclasses.dataclass(frozen=True, repr=False)
class Shards(trees.Packed):
    """A tree as `on_mesh` keeps it. `unpacked()` returns it with its own names and shapes."""

    common: dict[int, Any]  # the leaves that all stages have, by their places in the tree
    buffers: dict[tuple, Any]  # the others
    layout: Layout

    def unpacked(self) -> Tree:
        """The tree, spread over the mesh."""
        return self.layout.unpacked(self)

    def _viewed(self) -> Tree:
        """The same without a copy, if the arrays lie as users see them."""
        if not self.layout.is_plain:
            return self.unpacked()
        return self.layout.structure.unflatten([self.common[i] for i in range(len(self.layout.places))])

    def _taking(self, tree: Tree) -> "Shards":
        if not self.layout.is_plain:
            return self.with_values(tree)
        return Shards(dict(enumerate(jax.tree.leaves(tree))), {}, self.layout)

    def shapes(self) -> Tree:
        """The types and shardings of `unpacked()`."""
        return self.layout.spread()

    def with_values(self, tree: Tree) -> "Shards":
        """Another tree of these types, packed in the same way."""
        return self.layout.packed(tree)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"on_mesh stores this part of the state as shards, which have no attribute {name!r}. Call .unpacked() on "
            "the shards to get the ordinary tree. To change the state, put shards.with_values(changed_tree) in their "
            "place."
        )


class Held(NamedTuple):
    """A device's arrays of a `Storage`."""

    common: dict[int, jax.Array]
    buffers: Buffers


class Storage:
    """Arrays that all devices along the axis "pipe" have, beside buffers for those that only one has.

    Attributes:
      devices: for each array its device, or None.
      leaves_of: for each device the numbers of its arrays.
      packing: of these.
    """

    def __init__(self, types: Sequence[Any], devices: Sequence[int | None], count: int, labels: Sequence[Any] = ()):
        """Takes the type and the device of each array, the number of devices, and any labels for `Packing`."""
        self._types, self.devices = types, devices
        self.leaves_of = [[i for i, own in enumerate(devices) if own == device] for device in range(count)]
        self._index = {i: index for own in self.leaves_of for index, i in enumerate(own)}
        of_each = [[labels[i] for i in own] for own in self.leaves_of] if labels else None
        self.packing = Packing([[types[i] for i in own] for own in self.leaves_of], of_each)

    def shapes(self) -> Held:
        """The types of a device's arrays."""
        common = {i: self._types[i] for i, device in enumerate(self.devices) if device is None}
        return Held(common, self.packing.shapes())  # type: ignore[arg-type]

    def nbytes(self) -> int:
        """The bytes on a device."""
        return trees.nbytes(self.shapes())

    def zeros(self) -> Held:
        """Zeros for all arrays."""
        return trees.zeros(self.shapes())

    def read(self, held: Held, i: int) -> jax.Array:
        """An array; on another device than its own, meaningless numbers."""
        device = self.devices[i]
        return held.common[i] if device is None else self.packing.read(held.buffers, device, self._index[i])

    def added(self, held: Held, device: int, values: Mapping[int, jax.Array]) -> Held:
        """Adds to some arrays of a device. Other devices must add zeros, since they keep other arrays there."""
        numbered = {self._index[i]: value for i, value in values.items()}
        return held._replace(buffers=self.packing.added(held.buffers, device, numbered))

    def written(self, held: Held, device: int, values: Mapping[int, jax.Array]) -> Held:
        """Replaces some arrays of a device; only that device may run this."""
        numbered = {self._index[i]: value for i, value in values.items()}
        return held._replace(buffers=self.packing.written(held.buffers, device, numbered))


def by_device(count: int, function: Callable[[int], Tree]) -> Tree:
    """`function(device)` on each of the devices along the axis "pipe"."""
    function = _cpu.with_kernels(function, always=True)  # which read slices of buffers, and need no compiling
    return lax.switch(lax.axis_index("pipe"), [functools.partial(function, device) for device in range(count)])


def even_split(shape: Sequence[int], size: int, place: Place, *, pads: bool = False) -> Split | None:
    """Splits the longest dimension that `size` divides.

    Args:
      shape: of what a device has of an array so far.
      size: the number of devices.
      place: of the array; a dimension with several runs, or that of a stack's pieces, is not split again.
      pads: whether a dimension that is still whole may be padded, if `size` divides none.

    Returns:
      None if there is no such dimension, or one device.
    """
    in_runs = place.tensor.dim if place.tensor and place.tensor.period < place.shape[place.tensor.dim] else None
    free = [dim for dim, length in enumerate(shape) if length and dim not in (in_runs, place.rows and place.rows.dim)]
    dims = [dim for dim in free if shape[dim] % size == 0]
    if pads and not dims:
        dims = [dim for dim in free if shape[dim] == place.shape[dim] and splits.can_split(shape[dim], size)]
    longest = max(dims, key=lambda dim: shape[dim], default=None)
    return None if longest is None or size == 1 else Split(longest, shape[longest])


def _exchanged(parcels: Buffers) -> Buffers:
    """Row d of the buffers [p, length] goes to device d."""
    return lax.all_to_all(parcels, "pipe", 0, 0, tiled=True)
