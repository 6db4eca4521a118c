"""The local steps of DiLoCo's workers, each of which trains on a mesh of its own by the plan of `on_mesh`.

The workers are one more axis of that mesh, over which a step sends nothing. Between rounds their models and optimizer
states are spread, with the names and shapes that workers of one device have. Within a round they are packed.

Notation: n workers, k of them on each group of devices, b examples a worker and step, m microbatches.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jfed import mesh as meshes
from jfed import tree as trees
from jfed._base import _validate
from jfed._jax import programs
from jfed._training import _declaration, _keys, _optimizer
from jfed.core import Algorithm, Tree
from jfed.parallel._traced import traffic
from jfed.parallel._traced.averaging import Sending
from jfed.parallel._traced.explaining import explain
from jfed.parallel._traced.frozen import FrozenShards
from jfed.parallel._traced.state import Held, Layout, Shards
from jfed.parallel._traced.training import Training, norm_of
from jfed.parallel.mesh._placement import axes_of, shardings_of, specs_like
from jfed.parallel.replicated._workers import Mean, Workers

WORKERS = "workers"
"""The first axis of the mesh."""


@functools.partial(jax.tree_util.register_dataclass, data_fields=["arrays"], meta_fields=["layout"])
@dataclasses.dataclass(frozen=True, repr=False)
class StackedShards(trees.Packed):
    """A tree of each worker, packed as `on_mesh` packs one. Checkpoints hold it unpacked, with leaves [n, ...]."""

    arrays: list[Any]  # the leaves of the workers' `Shards`, [n, ...]
    layout: "StackedLayout"

    def unpacked(self) -> Tree:
        """The trees, spread over the mesh."""
        return self.layout.unpacked(self)

    def shapes(self) -> Tree:
        """The types and shardings of `unpacked()`."""
        return self.layout.spread

    def with_values(self, tree: Tree) -> "StackedShards":
        """Other trees of these types, packed in the same way."""
        return self.layout.packed(tree)

    def _viewed(self) -> Tree:
        own = self.layout.of_worker
        return own.structure.unflatten(self.arrays) if own.is_plain else self.unpacked()


class StackedLayout:
    """Where a tree of each worker lies.

    Attributes:
      of_worker: its layout on the devices of one.
      spread: the types and shardings of the trees, with leaves [n, ...].
      specs: the PartitionSpecs of the packed trees.
      packed: the compiled function that packs them.
      unpacked: its inverse.
    """

    def __init__(self, layout: Layout, mesh: Mesh, count: int):
        """Takes the layout of one worker, the mesh of all, and n."""

        def for_all(x: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
            return x.update(shape=(count, *x.shape), sharding=NamedSharding(mesh, _stacked(x.sharding.spec)))

        self.of_worker, self._mesh = layout, mesh
        own_specs = jax.tree.leaves(layout.specs())
        self._structure: Any = jax.tree.structure(layout.specs())
        self.spread = jax.tree.map(for_all, layout.spread())
        self.specs = StackedShards(list(map(_stacked, own_specs)), self)
        self._even_specs = list(map(_stacked, layout.even_specs()))
        self.packed = jax.jit(self._packed, out_shardings=shardings_of(self.specs, mesh))
        self.unpacked = jax.jit(self._unpacked, out_shardings=jax.tree.map(lambda x: x.sharding, self.spread))

    def on_device(self, own: StackedShards) -> Held:
        """Within `shard_map`, a device's parts of one worker's tree."""
        return self.of_worker.on_device(self._structure.unflatten(own.arrays))

    def off_device(self, held: Held) -> StackedShards:
        """The inverse of `on_device`."""
        return StackedShards(jax.tree.leaves(self.of_worker.off_device(held)), self)

    def _packed(self, tree: Tree) -> StackedShards:
        def collected(even: list[jax.Array]) -> list[jax.Array]:
            return jax.tree.leaves(self.of_worker.collected(even))

        if not self.of_worker.places:
            return StackedShards([], self)
        on_mesh = meshes.shard_map(mesh=self._mesh, in_specs=(self._even_specs,), out_specs=self.specs.arrays)
        return StackedShards(on_mesh(functools.partial(_in_turn, collected))(jax.vmap(self.of_worker.even)(tree)), self)

    def _unpacked(self, packed: StackedShards) -> Tree:
        def dealt(own: list[jax.Array]) -> list[jax.Array]:
            return self.of_worker.dealt(self._structure.unflatten(own))

        if not self.of_worker.places:
            return self.spread
        on_mesh = meshes.shard_map(mesh=self._mesh, in_specs=(self.specs.arrays,), out_specs=self._even_specs)
        return jax.vmap(self.of_worker.from_even)(on_mesh(functools.partial(_in_turn, dealt))(packed.arrays))


class PlannedWorkers:
    """Takes a local step of all workers.

    Attributes:
      model: packs their parameters.
      inner: packs the states of their optimizers.
      of_one: `on_mesh` for the devices of one worker.
      training: the plan of a worker, with the layouts of weights that all workers have, such as the global model.
      specs: of the spread parameters.
    """

    def __init__(self, step: Algorithm, mesh: Mesh, count: int, *, compresses: bool):
        """Takes `on_mesh` for the devices of one worker, the mesh of all, n, and whether their means are compressed."""
        training: Training = _declaration.of(step).on_mesh
        plan, self._own, self.of_one, self._mesh = training.plan, training, step, mesh
        self.model, self.inner = (StackedLayout(one, mesh, count) for one in (plan.layout, training.optimizer.layout))
        frozen = dataclasses.replace(plan.frozen, layout=dataclasses.replace(plan.frozen.layout, mesh=mesh))
        shared = dataclasses.replace(plan, layout=dataclasses.replace(plan.layout, mesh=mesh), frozen=frozen)
        self.training, self._compresses = training._replace(plan=shared), compresses
        self.specs = jax.tree.map(lambda x: x.sharding.spec, plan.layout.spread())
        self._frozen: FrozenShards | None = None

    def frozen(self) -> FrozenShards:
        """The frozen weights, which each group of devices holds once. A traced program has them as constants."""
        if programs.is_compiling():
            return self.training.plan.frozen.packed()
        frozen = self._frozen or self.training.plan.frozen.packed()
        self._frozen = frozen if _validate.is_concrete(frozen) else None
        return frozen

    def step(
        self, model: StackedShards, inner: StackedShards, frozen: FrozenShards, batch: Tree, keys: jax.Array
    ) -> tuple:
        """Takes packed trees, a batch [n, b, ...] and keys [n]; returns both trees after the step, and metrics [n]."""
        request, plan, optimizer, gradient_for = self._own
        gradient_fn, count = gradient_for(_of_one(batch)), request.microbatches
        _optimizer.check_precision(request.params)

        def of_worker(frozen: Shards, given: tuple) -> tuple:
            model, inner, microbatches, key = given
            params, state = self.model.on_device(model), self.inner.on_device(inner)
            own_keys = jax.random.split(key, count) if count > 1 else key[None]
            weights = params, plan.frozen.layout.on_device(frozen)
            loss, gradient, _ = gradient_fn(*weights, microbatches, own_keys, Sending())
            params, state = optimizer(gradient, gradient_fn.storage, loss.astype(float), params, state)
            metrics = {"loss": loss, "gradient_norm": norm_of(plan, gradient_fn.storage, gradient)}
            return self.model.off_device(params), self.inner.off_device(state), metrics

        def on_each_device(frozen: Shards, given: tuple) -> tuple:
            return _in_turn(functools.partial(of_worker, frozen), given)

        microbatches = [x.reshape(len(x), count, -1, *x.shape[2:]) for x in jax.tree.leaves(batch)]
        trees, each = (self.model.specs, self.inner.specs), PartitionSpec(WORKERS)
        in_specs = frozen.shards.layout.specs(), (*trees, PartitionSpec(WORKERS, None, plan.batch_axes or None), each)
        program = meshes.shard_map(mesh=self._mesh, in_specs=in_specs, out_specs=(*trees, each))(on_each_device)
        return program(frozen.shards, (model, inner, microbatches, keys))

    def specs_of(self, tree: Tree) -> Tree:
        """How a worker's devices split a tree that has arrays like the parameters, such as an optimizer's state."""
        return specs_like(tree, self._own.request.params, self.specs)

    def of_shards(self, mean: Mean) -> Mean:
        """A mean for a device's shards. A compressor gets whole arrays, so that it computes as on one device."""

        def update_fn(change: Tree, number: Any, state: Tree, params: Tree, **given: Any) -> tuple:
            specs = jax.tree.map(lambda spec, x: None if x is None else spec, self.specs, change)
            change, params = (jax.tree.map(_gathered, one, specs) for one in (change, params))
            of_state = self.specs_of(jax.eval_shape(mean.init, params))
            change, number, state = mean.update(
                change, number, jax.tree.map(_gathered, state, of_state), params, **given
            )
            return jax.tree.map(_own_shard, change, specs), number, jax.tree.map(_own_shard, state, of_state)

        return mean._replace(update=update_fn) if self._compresses else mean

    @property
    def bubble(self) -> float:
        """The fraction of a step in which a device of a pipeline is idle."""
        return explain(self.of_one).bubble

    def sent(self) -> traffic.Sent:
        """What the devices of one worker send to each other in a step."""
        request, _, optimizer, gradient_for = self._own
        return traffic.sent(request, optimizer, gradient_for(request.batch))


def first_of(mesh: Mesh) -> Mesh:
    """The devices of the first worker, on which all are planned."""
    return Mesh(mesh.devices[0], mesh.axis_names[1:], mesh.axis_types[1:])


def has_fixed_seed(step: Algorithm) -> bool:
    """Whether the optimizer of `on_mesh` needs a key of each worker, which a plan does not pass."""
    return bool(_optimizer.nodes(_declaration.of(step).on_mesh.optimizer.layout.spread(), _keys.Seeded))


def planned(step: Algorithm, mesh: Mesh, count: int, *, compresses: bool) -> Workers:
    """Makes `count` workers for `diloco` and its variants, which must get the loss and the optimizer of the plan."""
    if has_fixed_seed(step):
        raise ValueError(
            "compare: the workers' optimizer draws random numbers from a fixed seed, which would be the same for all "
            "workers on this mesh. Split each worker only with tensor= (no pipe= or data parallelism), or use an "
            "optimizer that keeps a key in its state, as optax.add_noise does."
        )
    steps = PlannedWorkers(step, mesh, count, compresses=compresses)
    return Workers(count, WORKERS, mesh, steps.specs_of, sharing=count // mesh.shape[WORKERS], planned=steps)


def _gathered(x: jax.Array, spec: PartitionSpec) -> jax.Array:
    for dim, names in enumerate(axes_of(spec)):
        for name in reversed(names):
            x = lax.all_gather(x, name, axis=dim, tiled=True)
    return x


def _own_shard(x: jax.Array, spec: PartitionSpec) -> jax.Array:
    for dim, names in enumerate(axes_of(spec)):
        for name in names:
            length = x.shape[dim] // lax.axis_size(name)
            x = lax.dynamic_slice_in_dim(x, lax.axis_index(name) * length, length, dim)
    return x


def _stacked(spec: PartitionSpec) -> PartitionSpec:
    return PartitionSpec(WORKERS, *spec)


def _of_one(stacked: Tree) -> Tree:
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), stacked)


def _in_turn(f: Callable[[Any], Tree], stacked: Tree) -> Tree:
    """Calls a function for each of the workers of a device, whose leaves are [k, ...]."""
    if len(jax.tree.leaves(stacked)[0]) > 1:
        return lax.map(f, stacked)
    return jax.tree.map(lambda x: jnp.asarray(x)[None], f(jax.tree.map(lambda x: x[0], stacked)))
