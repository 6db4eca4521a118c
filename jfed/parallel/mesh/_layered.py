"""`on_mesh` for a `Layered` model, which is written for a mesh.

Notation: v chunks a stage, l blocks a chunk, m microbatches, n devices along data.
"""

import functools
import itertools
import math
import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, PartitionSpec

from jfed import _reverse, statistics, tree
from jfed import mesh as meshes
from jfed._base import _running
from jfed._host import _machine
from jfed._jax import bodies
from jfed._training import _keys, _optimizer
from jfed.core import Algorithm, Tree
from jfed.parallel import pipeline
from jfed.parallel._traced import recomputation, training
from jfed.parallel._traced.averaging import Averaging, Compression, Piece, Sending
from jfed.parallel._traced.state import Held, Storage
from jfed.parallel.layers import conjugate
from jfed.parallel.layers.layered import Functions, Layered, Parts
from jfed.parallel.mesh import _placement
from jfed.parallel.mesh._placement import MeshState, specs_like
from jfed.parallel.mesh._unstacked import unstacked
from jfed.parallel.pipeline._links import Links
from jfed.parallel.pipeline._split_backward import lean
from jfed.parallel.replicated import _workers
from jfed.parallel.schedules import Schedule
from jfed.tree import nbytes, wide


class Options(NamedTuple):
    """The arguments of `on_mesh`, checked."""

    microbatches: int
    schedule: Schedule | None
    fully_sharded: bool
    recompute: bool | None
    all_reduce: Callable  # an exact one
    fill: float
    stacked: bool
    compression: Compression | None
    links: Links


def algorithm(model: Layered, optimizer: Any, mesh: Mesh, options: Options) -> Algorithm:
    """The method, whose state is a `MeshState`."""
    where, table, microbatches = "on_mesh", options.schedule, options.microbatches
    chunks = 1 if table is None else table.chunks
    placing = _placement.of(where, model, mesh, chunks=chunks, fully_sharded=options.fully_sharded)
    functions, specs = placing.functions, placing.specs
    optimizer = optimizer if options.stacked else unstacked(optimizer, model, placing.shapes)
    uplink = options.compression and _Uplink(options.compression, placing)
    of_uplink = uplink.mean.spec if uplink else PartitionSpec()

    def block(params: Tree, h: Tree) -> Tree:
        return functions.block(_over_data(conjugate.gathered, params, specs.blocks, lead=2), h)

    gathering = functions if uplink else functions._replace(block=block)

    def program_for(*, recompute: bool) -> Callable:
        if table is None:
            return _accumulated(gathering, recompute)
        onward, back = (link and link.compressor for link in options.links)
        given: Any = {"recompute": recompute, "fill": options.fill, "activations": onward, "activation_gradients": back}
        sums = pipeline.accumulated()._replace(averages_statistics=False)  # which are averaged over devices too
        return pipeline.run(gathering, table, sums, axis_name="pipe", **given)

    as_asked = program_for(recompute=options.recompute is not False)

    def on_each_device(all_microbatches: Callable, parts: Parts, batch: Tree, sending: Sending) -> tuple:
        batch, scale = _placement.in_microbatches(placing, batch, microbatches)
        of_ends, state = (specs.enter, specs.leave), sending.state
        summed = functools.partial(_placement.summed, options.all_reduce, mesh, but="data" if uplink else None)
        enter, leave = _over_data(conjugate.gathered, (parts.enter, parts.leave), of_ends)
        # A device compresses its gradient of a whole block, so then it keeps all its blocks gathered.
        own = Parts(
            enter, _over_data(conjugate.gathered, parts.blocks, specs.blocks) if uplink else parts.blocks, leave
        )
        loss, total = all_microbatches(own, batch, scale, sending.key, sending.round)
        ends = total.enter, total.leave
        ends = summed(ends if uplink else _over_data(conjugate.scattered, ends, of_ends), of_ends, also="pipe")
        gradient = Parts(ends[0], summed(total.blocks, specs.blocks), ends[1])
        if uplink:
            gradient, state = uplink(gradient, own, sending)
            gradient = _over_data(conjugate.sliced, gradient, specs)
        gradient = jax.tree.map(lambda x, g: g.astype(x.dtype), parts, gradient)
        passes = microbatches * placing.holders * mesh.shape.get("sequence", 1)  # each has measured running statistics
        return _placement.mean_loss(placing, loss), statistics.scale(gradient, 1 / passes), state

    def specs_of(state: MeshState) -> MeshState:
        of_links = jax.tree.map(lambda _: of_uplink, state.uplink)
        return MeshState._make([specs, specs_like(state.optimizer, placing.shapes, specs), PartitionSpec(), of_links])

    def init_fn(params: Tree) -> MeshState:
        state = _placement.started(
            lambda parts: MeshState._make([parts, optimizer.init(parts), 0, ()]), placing.parts(params), specs_of, mesh
        )
        return state._replace(uplink=uplink.mean.started()) if uplink else state

    @_reverse.calling
    def round_fn(state: MeshState, batch: Tree, key: jax.Array) -> tuple[MeshState, dict]:
        whole, compresses = PartitionSpec(), uplink or any(options.links)
        sending = Sending(state.uplink, training.typed(_keys.portable(key)), state.step) if compresses else Sending()
        in_specs = specs, _placement.rows(where, placing, batch, microbatches), Sending(of_uplink, whole, whole)
        _placement.check_layered(where, model, placing.shapes, batch, placing.holders * microbatches)
        mapped = meshes.shard_map(mesh=mesh, in_specs=in_specs, out_specs=(whole, specs, of_uplink))
        program = mapped(functools.partial(on_each_device, as_asked))
        if options.recompute is None and _machine.on_accelerator() and not _machine.is_beside_accelerators(mesh):
            keeping = mapped(functools.partial(on_each_device, program_for(recompute=False)))
            program = keeping if _fits(lambda *given: keeping(*given, sending), state, batch) else program
        value, gradient, links = program(state.params, batch, sending)
        updates, inner = optimizer.update(gradient, state.optimizer, state.params, value=value)
        state = MeshState(_optimizer.stepped(state.params, updates), inner, state.step + 1, links)
        return _placement.placed(state, specs_of(state), mesh), {"loss": value}

    return Algorithm(
        init_fn, round_fn, lambda state: _placement.joined(model, _optimizer.evaluated(state.params, state.optimizer))
    )


class _Uplink:
    """Averages a device's gradient over the axis "data". The compressor gets `Parts` with a list of its blocks."""

    def __init__(self, compression: Compression, placing: _placement.Placing):
        sizes = {name: size for name, size in placing.mesh.shape.items() if name != "data"}
        self._workers = placing.mesh.shape["data"]

        def local(x: jax.ShapeDtypeStruct, spec: PartitionSpec) -> jax.ShapeDtypeStruct:
            axes: Any = itertools.zip_longest(x.shape, _placement.axes_of(spec), fillvalue=())
            shape = [length // math.prod(sizes.get(name, 1) for name in names) for length, names in axes]
            return jax.ShapeDtypeStruct(tuple(shape), tree.wide_dtype(x))

        def splitting(spec: PartitionSpec) -> tuple[str, ...]:
            return tuple(sorted({name for names in _placement.axes_of(spec) for name in names} & sizes.keys()))

        shapes = jax.eval_shape(_by_block, jax.tree.map(local, placing.shapes, placing.specs))
        specs = placing.specs._replace(blocks=[placing.specs.blocks] * len(shapes.blocks))
        self._types, structure = jax.tree.flatten(shapes)
        nodes = jax.tree.leaves(shapes, is_leaf=statistics.is_running)
        self._are_running = [statistics.is_running(node) for node in nodes for _ in jax.tree.leaves(node)]
        pairs = enumerate(zip(self._types, jax.tree.leaves(specs), strict=True))
        pieces = {i: Piece(i, x, splitting(spec)) for i, (x, spec) in pairs if not self._are_running[i]}
        try:
            self.mean = Averaging(compression, placing.mesh, structure, pieces)
        except ValueError as error:
            error.add_note("The uplink of a Layered model gets Parts with a list of blocks; give masks as functions.")
            raise
        self.mean.note_parts()

    def __call__(self, gradient: Parts, params: Parts, sending: Sending) -> tuple[Parts, Tree]:
        """Returns the sum of the devices' terms, and the state."""
        leaves, structure = jax.tree.flatten(wide(_by_block(gradient)))
        terms = {i: lax.psum(x, "data") if self._are_running[i] else x for i, x in enumerate(leaves)}
        storage, factors = Storage(self._types, [None] * len(leaves), 1), dict.fromkeys(terms, self._workers)
        read = jax.tree.leaves(_by_block(params)).__getitem__
        held, state = self.mean(Held(terms, {}), storage, factors, read, sending)
        means = jax.tree.unflatten(structure, [held.common[i] for i in terms])
        blocks = jax.tree.map(lambda x, *each: jnp.stack(each).reshape(x.shape), gradient.blocks, *means.blocks)
        return means._replace(blocks=blocks), state


def _by_block(parts: Parts) -> Parts:
    """Makes a list of blocks of leaves [v, l, ...]."""
    places = np.ndindex(jax.tree.leaves(parts.blocks)[0].shape[:2])
    return parts._replace(blocks=[jax.tree.map(operator.itemgetter(place), parts.blocks) for place in places])


def _fits(gradient: Callable, state: MeshState, batch: Tree) -> bool:
    """Whether a device has room for the gradient of a `Layered` model, beside its part of an old and a new state."""
    of_device = bodies.find(jax.make_jaxpr(gradient)(state.params, batch).jaxpr, bodies.ShardMap)[0].body
    params = nbytes(of_device.out_avals[: 1 + len(jax.tree.leaves(state.params))])  # as many as their gradient
    states = 2 * params * nbytes(state) // nbytes(state.params)  # the optimizer's state is split like the parameters
    return recomputation.fits([of_device], states + params)


def _over_data(collective: Callable, tree: Tree, specs: Tree, lead: int = 0) -> Tree:
    """Gathers or scatters the arrays that are sharded over "data"; their specs have `lead` more axes in front."""

    def one(x: jax.Array, spec: PartitionSpec) -> jax.Array:
        return collective(x, "data", tuple(spec).index("data") - lead) if "data" in spec else x

    return jax.tree.map(one, tree, specs)


def _accumulated(functions: Functions, recompute: bool) -> Callable:
    """Gradients without a pipeline, summed over microbatches; has the signature of `pipeline.run`'s program."""
    one = jax.checkpoint(functions.block) if recompute else lean(functions.block)

    def program(parts: Parts, batch: Tree, scale: float, *_: Any) -> tuple[jax.Array, Parts]:
        def loss(parts: Parts, batch: Tree) -> jax.Array:
            h, _ = lax.scan(lambda h, block: (one(block, h), None), functions.enter(parts.enter, batch), parts.blocks)
            return jnp.sum(wide(functions.leave(parts.leave, h, batch))) * scale

        chunk = parts._replace(blocks=jax.tree.map(lambda x: x[0], parts.blocks))

        def of_microbatch(batch: Tree) -> tuple[jax.Array, Parts]:
            value, pull = _running.as_step(statistics.vjp)(lambda parts: loss(parts, batch), chunk)
            return value, *pull(jnp.ones_like(value))

        value, total = _workers.added_up(of_microbatch, batch)
        return value, total._replace(blocks=jax.tree.map(lambda x: x[None], total.blocks))

    return program
