"""Evaluates a model where its weights lie: the program of the metrics is split as that of the loss is.

A batch has the size of a microbatch, so it fits wherever training does. The stages of a pipeline evaluate together, as
the devices of FSDP do, since a forward pass alone would leave all but one of them idle. DiLoCo's workers take
different batches, so that no weight passes between them.

Notation: E examples, B examples in a batch.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import ClosedJaxpr
from jax.sharding import Mesh, PartitionSpec

from jfed import _cpu, tree
from jfed import mesh as meshes
from jfed._base import _tracing, _validate
from jfed._distributed import _virtual
from jfed._gpu import compiler
from jfed._jax import programs
from jfed._training import _labels
from jfed.core import Tree
from jfed.parallel._traced import frozen, tracing
from jfed.parallel._traced.frozen import FrozenShards
from jfed.parallel._traced.partition import Array, Partition, Role
from jfed.parallel._traced.splits import Axis, Split, local_shape
from jfed.parallel._traced.state import Layout, Place, even_split
from jfed.parallel._traced.training import Training, shapes_of
from jfed.parallel._traced.workers import WORKERS


class _Weights(NamedTuple):
    """Where the parameters and the frozen weights lie in an evaluation."""

    params: Layout
    frozen: Layout


class Evaluator:
    """Computes `{name: mean}` of `metrics(params, batch)`, which returns `{name: (totals [B, ...], counts)}`."""

    def __init__(self, training: Training, params_of: Callable[[Tree], Tree], metrics: Callable):
        """`params_of` is the `params` of the algorithm, which may wrap that of `on_mesh`."""
        self._training, self._params_of, self._metrics = training, params_of, metrics
        self._weights = _Weights(*map(_without_stages, (training.plan.layout, training.plan.frozen.layout)))
        self._mesh = self._weights.params.mesh
        of_tensor = ("tensor",) if "tensor" in training.plan.batch_axes else ()
        self._batch_axes = of_tensor + (("data",) if self._mesh.shape.get("data", 1) > 1 else ())
        self._program = functools.cache(self._partitioned)
        self.means = compiler.jit(self._means)

    def _means(self, state: Tree, examples: Tree, count: jax.Array | int) -> dict[str, jax.Array]:
        """The means over the first `count` of some examples [E, ...]."""
        length = len(jax.tree.leaves(examples)[0])
        size = self._batch_size(length)
        at_once = size * self._mesh.shape.get(WORKERS, 1)
        rows = jnp.arange(-(-length // at_once) * at_once).reshape(-1, size)
        batches = tree.take(examples, rows), rows < count
        leaves, structure = jax.tree.flatten(shapes_of(jax.eval_shape(lambda: tree.take(batches, jnp.int32(0)))))
        program, names = self._program(tuple(leaves), structure)
        workers = WORKERS if WORKERS in self._mesh.shape else None

        @_cpu.with_kernels
        def of_batch(weights: list, batch: Tree) -> jax.Array:
            return programs.run(program, *weights, *jax.tree.leaves(batch))[0]

        def on_each_device(shards: list, batches: Tree) -> jax.Array:
            held = [layout.on_device(one).common for layout, one in zip(self._weights, shards, strict=True)]
            weights = [x for arrays in held for _, x in sorted(arrays.items())]
            own = lax.map(functools.partial(of_batch, weights), batches).sum(0)
            return lax.psum(own, workers) if workers else own

        trees = self._params_of(state), _frozen_in(state)
        shards = [layout.packed(one) for layout, one in zip(self._weights, trees, strict=True)]
        in_specs = [layout.specs() for layout in self._weights], PartitionSpec(workers, self._batch_axes or None)
        sums = meshes.shard_map(mesh=self._mesh, in_specs=in_specs, out_specs=PartitionSpec())(on_each_device)
        return {name: total / count for name, (total, count) in zip(names, sums(shards, batches), strict=True)}

    def _batch_size(self, examples: int) -> int:
        request, holders = self._training.request, math.prod(self._mesh.shape[name] for name in self._batch_axes)
        in_training = len(jax.tree.leaves(request.batch)[0]) // request.microbatches if request.batch else holders
        return -(-min(in_training, examples) // holders) * holders

    def _partitioned(self, leaves: tuple, structure: Any) -> tuple[ClosedJaxpr, list[str]]:
        """A device's program `(*weights, *batch, real) -> sums [metrics, 2]`, and the names of the metrics."""
        request, names = self._training.request, list[str]()
        shapes, given = jax.tree.flatten((request.params, structure.unflatten(leaves)))

        def sums(*arrays: jax.Array) -> list[jax.Array]:
            params, (batch, real) = jax.tree.unflatten(given, arrays)
            pairs = self._metrics(params, batch, **({"real": real} if _validate.takes(self._metrics, "real") else {}))
            names[:] = sorted(pairs)
            return [jnp.stack([jnp.stack([_labels.sum_of_real(x, real) for x in pairs[name]]) for name in names])]

        with _virtual.tracing_for(self._mesh):
            with _tracing.changed(splits_vocabulary=request.size("tensor") > 1):
                program = tracing.without_calls(tracing.traced(sums, shapes))
            program = frozen.as_inputs(program, self._training.plan.frozen.arrays, len(shapes) - len(leaves))
            for name in ("tensor", "data"):
                if self._mesh.shape.get(name, 1) > 1:
                    program = self._along(Axis(name, self._mesh.shape[name]), program)
        return program, names

    def _along(self, axis: Axis, program: ClosedJaxpr) -> ClosedJaxpr:
        splits = [getattr(place, axis.name) for layout in self._weights for place in layout.places]
        weights = [Array(split, Role.STORED if split and axis.name == "data" else Role.WEIGHT) for split in splits]
        batch = [
            Array(Split(0, x.shape[0]), Role.EXAMPLES) if axis.name in self._batch_axes else Array()
            for x in program.in_avals[len(weights) :]
        ]
        return Partition(program, axis, [*weights, *batch]).local([None], self._mesh.shape)


def _without_stages(layout: Layout) -> Layout:
    """The layout in which the devices of the axis "pipe" belong to the axis "data", and share each weight."""
    sizes = dict(layout.mesh.shape)
    if "pipe" not in sizes:
        return layout
    tensor = sizes.get("tensor", 1)
    data = sizes.get("data", 1) * sizes["pipe"]
    merged = ({WORKERS: sizes[WORKERS]} if WORKERS in sizes else {}) | {"data": data, "tensor": tensor}
    mesh = Mesh(layout.mesh.devices.reshape(*merged.values()), tuple(merged))

    def shared(first: Place) -> Place:
        place = Place(first.whole().shape, first.dtype, first.tensor)
        return place._replace(data=even_split(local_shape(place.shape, place.tensor, tensor), data, place, pads=True))

    return Layout(mesh, layout.structure, tuple(map(shared, layout.firsts)))


def _frozen_in(state: Tree) -> Tree:
    """The frozen weights in a state of `on_mesh`, or of a wrapper around it."""
    nodes = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, FrozenShards))
    return next(node for node in nodes if isinstance(node, FrozenShards)).shards.unpacked()
