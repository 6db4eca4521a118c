"""`on_mesh` for any model: its state, and its round as one program under `shard_map`."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from jfed import _reverse
from jfed import mesh as meshes
from jfed._distributed import _virtual
from jfed._host import _machine
from jfed._training import _declaration, _keys, _optimizer
from jfed.core import Algorithm, Tree
from jfed.parallel._traced import averaging, recomputation, traffic, waste
from jfed.parallel._traced import plan as planning
from jfed.parallel._traced.averaging import Sending
from jfed.parallel._traced.frozen import FrozenShards
from jfed.parallel._traced.gathered import GatheredOnce, gathered_layout
from jfed.parallel._traced.optimizer import Step
from jfed.parallel._traced.state import Held, Layout, Place, Shards, Storage, by_device
from jfed.parallel._traced.step import BatchGradient
from jfed.parallel.mesh import _placement
from jfed.parallel.replicated.data import squared_length
from jfed.parallel.schedules import one_f_one_b_lockstep

_ROUNDING = 1.01  # for the optimizer's counters


class Training(NamedTuple):
    """All that `on_mesh` has decided; `explain` reads it."""

    request: planning.Request
    plan: planning.Plan
    optimizer: Step
    gradient_for: Callable[[Tree], BatchGradient]  # for the shapes of a batch


class State(NamedTuple):
    """The `MeshState` of a `Model`, with its frozen weights."""

    params: Shards
    optimizer: Shards
    step: Any  # [] int32, steps completed
    frozen: FrozenShards
    uplink: Tree = ()  # the state of each device's compressor


class CompiledParams:
    """A compiled `params(state)` that notes its results as trained; folders describe it as the compiled function."""

    def __init__(self, compiled: Any):
        functools.update_wrapper(self, compiled.__wrapped__)
        self._compiled = compiled

    def __call__(self, state: State) -> Tree:
        return self._compiled(state)


def algorithm(request: planning.Request) -> Algorithm:
    """The method, whose state is a `State`."""
    with _virtual.tracing_for(request.mesh):
        plan, mesh = planning.of(request), request.mesh
    if request.chooses_schedule and plan.cuts_a_loop():
        request = request._replace(schedule=one_f_one_b_lockstep(request.size("pipe"), request.microbatches))
    step = Step(request.optimizer, plan.layout, jax.ShapeDtypeStruct((), jnp.result_type(float)))
    layouts = plan.layout, step.layout, plan.frozen.layout
    mean = request.compression and averaging.of_layout(
        request.compression, gathered_layout(plan.layout), plan.are_running()
    )
    held = sum(layout.storage.nbytes() for layout in layouts) + (mean.storage.nbytes() if mean else 0)
    gradient_for, of_uplink = _gradients(request, plan, held), mean.spec if mean else PartitionSpec()
    if mean:
        mean.note_parts()
    if request.memory is not None and request.schedule is not None:
        _check_memory(request.memory, layouts, gradient_for(request.batch))
    waste.warn(request, plan, lambda: traffic.sent(request, step, gradient_for(request.batch)))
    of_params, of_optimizer, of_frozen = (layout.specs() for layout in layouts)
    specs = State(of_params, of_optimizer, PartitionSpec(), FrozenShards(of_frozen, plan.frozen))

    @functools.partial(jax.jit, out_shardings=_placement.shardings_of(specs[:3], mesh))
    def started(params: Tree) -> tuple[Shards, Shards, jax.Array]:
        inner = _optimizer.strongly_typed(request.optimizer.init(params))
        return plan.layout.packed(params), step.layout.packed(inner), jnp.zeros((), jnp.int32)

    def init_fn(params: Tree) -> State:
        if odd := _placement.unlike(params, request.params):
            raise ValueError(
                f"on_mesh: init was given params with {odd}, so they do not match the model. Give it params like those "
                "that model.init returns."
            )
        if jax.tree.leaves(shapes_of(params)) != jax.tree.leaves(request.params):
            raise ValueError(
                "on_mesh: init was given params with other dtypes than those of model.init. Cast the params to those "
                "dtypes, or give on_mesh a model whose init returns your dtypes."
            )
        uplink = mean.started() if mean else ()
        return State._make([*started(plan.layout.distributed(params)), plan.frozen.packed(), uplink])

    @_reverse.calling
    def round_fn(state: State, batch: Tree, key: jax.Array) -> tuple[State, dict]:
        if not state.frozen.source.is_like(plan.frozen):
            raise ValueError(
                "on_mesh: the state given to this round was made for another mesh or for other frozen weights. Make "
                "the state with this method's init(params), and restore any checkpoint into that state."
            )
        gradient_fn = gradient_for(batch)
        _optimizer.check_precision(request.params)

        def on_each_device(trees: tuple[Shards, ...], microbatches: list, key: jax.Array, sent: tuple) -> tuple:
            params, inner, frozen = (layout.on_device(shards) for layout, shards in zip(layouts, trees, strict=True))
            uplink, number = sent
            loss, gradient, uplink = gradient_fn(params, frozen, microbatches, key, Sending(uplink, key, number))
            both = step(gradient, gradient_fn.storage, loss.astype(float), params, inner)
            metrics = {"loss": loss}
            if request.gradient_norm:
                metrics["gradient_norm"] = norm_of(plan, gradient_fn.storage, gradient)
            shards = tuple(layout.off_device(held) for layout, held in zip(layouts[:2], both, strict=True))
            return shards, uplink, metrics

        microbatches = [jnp.reshape(x, (request.microbatches, -1, *x.shape[1:])) for x in jax.tree.leaves(batch)]
        of_batch, whole = PartitionSpec(None, plan.batch_axes or None), PartitionSpec()
        in_specs = (of_params, of_optimizer, of_frozen), of_batch, whole, (of_uplink, whole)
        program = meshes.shard_map(mesh=mesh, in_specs=in_specs, out_specs=(specs[:2], of_uplink, whole))(
            on_each_device
        )
        sent = state.uplink, state.step if mean or any(request.links) else None
        trees = state.params, state.optimizer, state.frozen.shards
        (params, inner), uplink, metrics = program(trees, microbatches, typed(_keys.portable(key)), sent)
        changed = _placement.placed((params, inner, state.step + 1), specs[:3], mesh)
        return State._make([*changed, state.frozen, mean.placed(uplink) if mean else ()]), metrics

    @functools.partial(jax.jit, out_shardings=jax.tree.map(lambda x: x.sharding, plan.layout.spread()))
    def params_fn(state: State) -> Tree:
        return _optimizer.evaluated(state.params.unpacked(), state.optimizer.unpacked())

    declaration = _declaration.Declaration("on_mesh", on_mesh=Training(request, plan, step, gradient_for))
    return _declaration.marked(Algorithm(init_fn, round_fn, CompiledParams(params_fn)), declaration)


def shapes_of(arrays: Tree) -> Tree:
    """The types that arrays have in a program, without their shardings."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(jnp.shape(x), jnp.result_type(x)), arrays)


def _gradients(request: planning.Request, plan: planning.Plan, state: int) -> Callable[[Tree], BatchGradient]:
    """Makes the program for each type of batch once; a device holds `state` bytes of the state."""
    kind = GatheredOnce if request.gather_once and request.size("data") > 1 else BatchGradient

    @functools.cache
    def of_types(leaves: tuple, structure: Any) -> BatchGradient:
        batch = structure.unflatten(leaves)
        planned = functools.partial(planning.for_batch, request, plan, batch)
        with _virtual.tracing_for(request.mesh):
            if _machine.on_accelerator():
                return recomputation.fitting_gradient(kind, request, planned, state)
            return kind(request, plan if plan.traced is not None and batch == request.batch else planned())

    def gradient_for(batch: Tree) -> BatchGradient:
        leaves, structure = jax.tree.flatten(shapes_of(batch))
        return of_types(tuple(leaves), structure)

    return gradient_for


def norm_of(plan: planning.Plan, storage: Storage, gradient: Held) -> jax.Array:
    """Within `shard_map`, that of the whole gradient; an array that several devices hold counts once."""
    mesh, places = plan.layout.mesh, plan.layout.places
    trained = [i for i, is_running in enumerate(plan.are_running()) if not is_running]

    def copies(place: Place) -> int:
        is_split = {"tensor": place.tensor, "data": place.data, "pipe": place.device is not None}
        return math.prod(size for axis, size in mesh.shape.items() if not is_split[axis])

    def squares(device: int | None) -> jax.Array:
        own = [i for i in trained if places[i].device == device]
        return sum((squared_length(storage.read(gradient, i)) / copies(places[i]) for i in own), jnp.zeros((), float))

    total = squares(None) + (by_device(mesh.shape["pipe"], squares) if gradient.buffers else 0)
    return jnp.sqrt(jax.lax.psum(total, mesh.axis_names))


def _check_memory(memory: float, layouts: Sequence[Layout], gradient: BatchGradient) -> None:
    """The cuts heed a device's own arrays; this adds what it borrows."""
    needed = (
        sum(layout.storage.nbytes() for layout in layouts) + gradient.bytes_of_gradients() + gradient.bytes_borrowed()
    )
    if needed > memory * _ROUNDING:
        raise ValueError(
            f"on_mesh(memory={memory:g}): a device needs {needed} bytes, including its copies of any weights that "
            "several stages use, such as a tied embedding. Raise memory to that number. If the loss has an L2 penalty, "
            "which uses all weights, use weight decay in the optimizer instead."
        )


def typed(key: jax.Array) -> jax.Array:
    """A key of JAX's newer kind."""
    is_typed = jax.dtypes.issubdtype(key.dtype, jax.dtypes.prng_key)
    return key if is_typed else jax.random.wrap_key_data(key, impl="threefry2x32")
