"""Averages gradients over the axis "data" by an uplink or a compressed all-reduce, on a mesh that also splits them.

A device compresses the *pieces* that it holds, and keeps the compressor's state for them. Pieces that the same axes
split form a *group*, which the compressor gets as a tree like the parameters, with `optax.MaskedNode` for the others.
So an array that several devices hold whole gives all of them the same message, also under `over_tree`.
"""

import collections
import functools
import zlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import optax
from jax import lax
from jax.sharding import Mesh

from jfed import mesh as meshes
from jfed import messages, tree
from jfed._base import _marks, _tangents
from jfed._training import _optimizer
from jfed.collectives import _own, uplinks
from jfed.compress._wire import moved
from jfed.compress.words import named
from jfed.core import Tree
from jfed.parallel._traced import lockstep, tracing
from jfed.parallel._traced.state import Held, Layout, Storage, by_device
from jfed.parallel.mesh import _placement
from jfed.parallel.replicated import _workers

_STREAM = 0x77697265  # keeps these draws apart from those of the microbatches
_NO_DERIVATIVE = (
    "on_mesh: a step that compresses the gradients of a pipeline's stages has no derivative. Leave out the uplink or "
    "the compressed all-reduce, or the axis 'pipe'."
)


class Compression(NamedTuple):
    """The arguments `uplink` and `all_reduce`, of which one compresses."""

    uplink: optax.GradientTransformation | None
    all_reduce: Callable | None


def compression_of(where: str, mesh: Any, uplink: Any, all_reduce: Any) -> Compression | None:
    """Checks both arguments; None if gradients travel exactly."""
    if uplink is None and not _own.keywords(_workers.all_reduce_of(where, all_reduce)):
        return None
    if "data" not in getattr(mesh, "shape", ()):
        raise ValueError(
            f"{where}({'all_reduce' if uplink is None else 'uplink'}=...): it compresses the gradients that cross the "
            "axis 'data', and the mesh has no such axis. Add that axis, or give activations= to compress what "
            "pipeline stages send."
        )
    uplink = named(uplink, num_clients=mesh.shape["data"]) if isinstance(uplink, str) else uplink
    _workers.mean(where, _workers.Workers(mesh.shape["data"], "data", mesh), all_reduce, uplink)
    return Compression(uplink, all_reduce)


class Piece(NamedTuple):
    """What a device holds of one parameter."""

    leaf: int  # the parameter's place in the tree
    type: jax.ShapeDtypeStruct
    axes: tuple[str, ...]  # that split it
    device: int | None = None  # along the axis "pipe"; None if all have such a piece


class Sending(NamedTuple):
    """What the compressors of a step get."""

    state: Tree = ()
    key: Any = None
    round: Any = None


class Averaging:
    """The mean over the axis "data" of the compressed pieces of a gradient.

    Attributes:
      storage: of a device's state.
      spec: of each array of its state, whose first axis has all devices.
    """

    def __init__(self, compression: Compression, mesh: Mesh, structure: Any, pieces: Mapping[int, Piece]):
        """Takes the structure of the parameters, and the pieces by their places in a `Storage`."""
        self._structure, self._pieces, self._devices = structure, pieces, mesh.shape.get("pipe", 1)
        self._mesh, self._groups = mesh, _groups(pieces)
        self._are_owned = any(piece.device is not None for piece in pieces.values())
        self._uplink, self._all_reduce = _with_state_in_uplink(compression, [x.type for x in pieces.values()])
        between = lax.psum if self._are_owned and self._all_reduce is not None else self._all_reduce
        self._mean = _workers.mean("on_mesh", _workers.Workers(mesh.shape["data"], "data", mesh), between, self._uplink)
        self._states: dict[tuple[int, int | None], tuple[Any, range]] = {}  # structure and places, by group and device
        types: list[Any] = []
        owners: list[int | None] = []
        for number, group in enumerate(self._groups):
            for device, places in group.items():
                leaves, of_state = jax.tree.flatten(jax.eval_shape(functools.partial(self._first, places)))
                self._states[number, device] = of_state, range(len(types), len(types) + len(leaves))
                types, owners = types + leaves, owners + [device] * len(leaves)
        self.storage = Storage(types, owners, self._devices)
        sizes = {name: size for name, size in sorted(mesh.shape.items()) if size > 1}
        self.spec = _placement.shortest([tuple(sizes)])
        # A checkpoint has this name in its paths, so no other mesh or plan can take the state for its own.
        plan = zlib.crc32(repr([(i, x.leaf, x.type.shape, x.axes, x.device) for i, x in pieces.items()]).encode())
        self._name = " ".join(["of the mesh", *(f"{name}={size}" for name, size in sizes.items()), f"{plan:08x}"])

    def note_parts(self) -> None:
        """Says that results depend on the mesh, if they may."""
        axes = {name for x in self._pieces.values() for name in (*x.axes, *["pipe"] * (x.device is not None))}
        if axes:
            messages.note(
                "on_mesh compresses on each device the part of the gradient that it holds, so scales, selections and "
                f"the compressor's state depend on the split along {' and '.join(map(repr, sorted(axes)))}."
            )

    def started(self) -> Tree:
        """The first state, on the mesh."""
        if not jax.tree.leaves(self.storage.shapes()):
            return ()
        program = meshes.shard_map(mesh=self._mesh, in_specs=(), out_specs=self.spec)(self.init)
        return jax.jit(program, out_shardings=_placement.shardings_of(self.spec, self._mesh))()

    def placed(self, state: Tree) -> Tree:
        """A state with the shardings of the first."""
        return _placement.placed(state, jax.tree.map(lambda _: self.spec, state), self._mesh)

    def init(self) -> Tree:
        """Within `shard_map`, a device's first state."""

        def of_device(device: int | None) -> dict[int, jax.Array]:
            own = [(number, group[device]) for number, group in enumerate(self._groups) if device in group]
            pairs = [(self._states[number, device][1], jax.tree.leaves(self._first(places))) for number, places in own]
            return {i: x for places, leaves in pairs for i, x in zip(places, leaves, strict=True)}

        held = Held(of_device(None), self.storage.packing.filled(0))
        if held.buffers:
            held = by_device(self._devices, lambda device: self.storage.written(held, device, of_device(device)))
        return self._off_device(held)

    def __call__(
        self, gradient: Held, storage: Storage, factors: Mapping[int, int], params: Callable, sending: Sending
    ) -> tuple[Held, Tree]:
        """Within `shard_map`, averages the pieces of a gradient.

        Args:
          gradient: a device's arrays.
          storage: in which they lie.
          factors: by which some pieces become the gradient of the device's own examples.
          params: `place -> the device's piece of that parameter`.
          sending: the state, the step's key and its number.

        Returns:
          The gradient with the means in place of the pieces, and the new state.
        """
        state = self._on_device(sending.state)
        if self._are_owned:
            gradient = _tangents.refused(gradient, _NO_DERIVATIVE)
        results = gradient, state
        for number, group in enumerate(self._groups):
            key = jax.random.fold_in(jax.random.fold_in(sending.key, _STREAM), number)
            for name in self._pieces[next(iter(group.values()))[0]].axes:
                key = jax.random.fold_in(key, lax.axis_index(name))
            if self._are_owned:
                key = jax.random.fold_in(key, lax.axis_index("pipe"))

            def inputs_of(device: int | None, number: int = number, key: jax.Array = key) -> list:
                places, of_state = self._places(number, device)
                pieces = [storage.read(gradient, i) * factors.get(i, 1) for i in places]
                held = [self.storage.read(state, i) for i in of_state]
                return [*pieces, *held, *map(params, places), key, sending.round]

            write = functools.partial(self._written, storage, number)
            if self._are_owned:
                results = self._of_stages(number, inputs_of, write, results, key=key, round=sending.round)
            else:
                results = write(None, results, dict(enumerate(self._averaged(number, None, *inputs_of(None)))))
        return results[0], self._off_device(results[1])

    def _of_stages(self, number: int, inputs_of: Callable, write: Callable, results: Tree, **given: Any) -> Tree:
        def program(device: int) -> Any:
            averaged = functools.partial(self._averaged, number, device)
            return tracing.without_calls(tracing.traced(averaged, inputs_of(device)))

        all_reduce = _workers.all_reduce_of("on_mesh", self._all_reduce)
        options = {name: given[name] for name in _own.keywords(all_reduce)}
        exchanges: lockstep.Exchanges = {
            "psum": lambda buffers: all_reduce(buffers, "data", **options),
            "all_gather": lambda buffers: moved(uplinks._all_gather(all_reduce, "data"), buffers, "data"),
        }
        return lockstep.run(list(map(program, range(self._devices))), exchanges, inputs_of, write, results)

    def _places(self, number: int, device: int | None) -> tuple[list[int], range]:
        """Those of a device's pieces in a group, and of their state."""
        if device not in self._groups[number]:
            return [], range(0)
        return self._groups[number][device], self._states[number, device][1]

    def _averaged(self, number: int, device: int | None, *inputs: Any) -> list[jax.Array]:
        """`(*pieces, *state, *params, key, round) -> (*means, *state)` of a group."""
        places, _ = self._places(number, device)
        if not places:
            return []
        *arrays, key, round = inputs
        gradient, params = self._as_tree(places, arrays[: len(places)]), self._as_tree(places, arrays[-len(places) :])
        state = jax.tree.unflatten(self._states[number, device][0], arrays[len(places) : -len(places)])
        mean, _, after = self._mean.update(gradient, (), state, params, key=key, round=round)
        return jax.tree.leaves((optax.tree.cast_like(mean, gradient), optax.tree.cast_like(after, state)))

    def _written(
        self, storage: Storage, number: int, device: int | None, results: tuple[Held, Held], outputs: Mapping[int, Any]
    ) -> tuple[Held, Held]:
        def into(storage: Storage, held: Held, values: dict[int, jax.Array]) -> Held:
            return (
                held._replace(common=held.common | values) if device is None else storage.written(held, device, values)
            )

        places, of_state = self._places(number, device)
        means = {i: outputs[at] for at, i in enumerate(places) if at in outputs}
        state = {i: outputs[at] for at, i in enumerate(of_state, len(places)) if at in outputs}
        return into(storage, results[0], means), into(self.storage, results[1], state)

    def _as_tree(self, places: list[int], arrays: Any) -> Tree:
        own = {self._pieces[i].leaf: x for i, x in zip(places, arrays, strict=True)}
        return self._structure.unflatten(
            [own.get(leaf, optax.MaskedNode()) for leaf in range(self._structure.num_leaves)]
        )

    def _first(self, places: list[int]) -> Tree:
        zeros = tree.zeros([self._pieces[i].type for i in places])
        return _optimizer.strongly_typed(self._mean.init(self._as_tree(places, zeros)))

    def _off_device(self, held: Held) -> Tree:
        leaves = [x[None] for x in jax.tree.leaves(held)]
        return {self._name: leaves} if leaves else ()

    def _on_device(self, state: Tree) -> Held:
        shapes = self.storage.shapes()
        if list(state) != [self._name] * bool(jax.tree.leaves(shapes)):
            raise ValueError(
                "on_mesh: the state given to this round was made for another uplink or another mesh. Make the state "
                "with this method's init(params)."
            )
        return jax.tree.unflatten(jax.tree.structure(shapes), [x[0] for x in jax.tree.leaves(state)])


def of_layout(compression: Compression, layout: Layout, are_running: list[bool]) -> Averaging:
    """That of the parameters of a `Model`, which the axis "data" must not split."""
    pieces, leaf = {}, -1
    for i, (place, local) in enumerate(zip(layout.places, layout.local, strict=True)):
        leaf += not place.start
        if not are_running[i]:
            wide = jax.ShapeDtypeStruct(local.shape, tree.wide_dtype(local))
            pieces[i] = Piece(leaf, wide, ("tensor",) * (place.tensor is not None), place.device)
    return Averaging(compression, layout.mesh, layout.structure, pieces)


def _groups(pieces: Mapping[int, Piece]) -> list[dict[int | None, list[int]]]:
    """The places of each group's pieces, by device. A second piece of one stack on a device is in another group."""
    groups: dict[tuple, dict[int | None, list[int]]] = {}
    seen = collections.Counter[tuple]()
    for i, piece in pieces.items():
        groups.setdefault((piece.axes, seen[piece.leaf, piece.device]), {}).setdefault(piece.device, []).append(i)
        seen[piece.leaf, piece.device] += 1
    return [groups[name] for name in sorted(groups)]


def _with_state_in_uplink(compression: Compression, types: list) -> Compression:
    """A compressed all-reduce whose compressor has a state is that uplink before an exact one."""
    compressor, exact, _ = _marks.of(compression.all_reduce).compresses
    compressor = named(compressor) if isinstance(compressor, str) else compressor
    if compressor is not None and jax.tree.leaves(jax.eval_shape(compressor.init, types)):
        return Compression(compressor, exact)
    return compression
