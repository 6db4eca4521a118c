"""Placement of a layered model, its optimizer's state and its batches on a mesh.

Notation: L blocks, p stages, v chunks a stage, m microbatches, B examples in a batch, n devices along data.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jfed._base import _validate
from jfed._distributed import _explicit
from jfed._training import _optimizer
from jfed.core import Tree
from jfed.parallel.layers._sizes import check_split
from jfed.parallel.layers.layered import AXES, Axes, Functions, Layered, Parts
from jfed.parallel.replicated._losses import check_rows
from jfed.parallel.replicated._workers import check_length, why_divided
from jfed.parallel.schedules import Schedule, check, one_f_one_b
from jfed.tree import wide

BATCH = ("data", "expert")
"""Axes that examples are assigned to."""


class MeshState(NamedTuple):
    """State of `on_mesh` between two steps, in global arrays that are sharded over the mesh."""

    params: Tree  # of a `Layered`, `Parts` with blocks [v, L / v, ...]; of another model, packed shards
    optimizer: Tree
    step: jax.Array  # [] int32, steps completed
    uplink: Tree = ()  # the state of each device's compressor


class Placing(NamedTuple):
    """Placement of a model on a mesh; its parts have blocks with leaves [v, L / v, ...]."""

    mesh: Mesh
    functions: Functions  # of the model, on a device of this mesh
    batch_axes: tuple[str, ...]
    holders: int  # devices that examples are assigned to
    shapes: Parts  # jax.ShapeDtypeStructs of whole arrays
    specs: Parts  # PartitionSpecs
    parts: Callable  # params -> Parts on the mesh


def of(where: str, model: Layered, mesh: Mesh, *, chunks: int, fully_sharded: bool) -> Placing:
    """Assigns the parts of a model to the devices of a mesh."""
    if not hasattr(model, "functions"):
        example, fix = "transformer(...)", "To train any other model on a mesh, use parallel.on_mesh"
        if where == "predict_on_mesh":
            example, fix = "published(model)", "To predict with any other model, call model.apply(params, x)"
        raise ValueError(
            f"{where}(model={type(model).__name__}): it works only with a parallel.Layered model, such as "
            f"parallel.{example}. {fix}."
        )
    if not isinstance(mesh, Mesh) or not set(mesh.axis_names) <= set(AXES):
        raise ValueError(
            f"{where}(mesh={mesh!r}): it needs a mesh whose axes are among {', '.join(AXES)}. Make one with "
            "jfed.mesh.make(shape, names)."
        )
    sizes = dict(mesh.shape)
    for name in ("tensor", "sequence"):  # over "expert" a model without experts has other examples
        if sizes.get(name, 1) > 1 and name not in model.axes:
            raise ValueError(
                f"{where}(mesh with an axis {name!r} of {sizes[name]}): the model cannot be split along this axis, "
                f"since the model's axes are {model.axes}. Remove the axis from the mesh, or add it to `Layered.axes` "
                "if the model's functions do use it."
            )
    model.check(sizes)
    needed = sizes.get("pipe", 1) * chunks
    if model.layers % needed:
        raise ValueError(
            f"{where}(model of {model.layers} layers): the layers cannot be split evenly over the {needed} pipeline "
            f"stages. Build the model with a multiple of {needed} layers, or change the size of the mesh's axis 'pipe'."
        )

    def split(params: Tree) -> Parts:
        parts = model.split(params)
        return parts._replace(blocks=jax.tree.map(lambda x: x.reshape(chunks, -1, *x.shape[1:]), parts.blocks))

    shapes = jax.eval_shape(lambda key: split(model.init(key)), jax.random.key(0))
    specs = _specs(model.specs, shapes, sizes, sizes.get("data", 1) if fully_sharded else 1)

    def parts_fn(params: Tree) -> Parts:
        parts = split(params)
        if odd := unlike(parts, shapes):
            raise ValueError(
                f"{where}: init was given params with {odd}, so they do not match the model. Give it params like those "
                "that model.init returns."
            )
        return placed(parts, specs, mesh)

    axes = axes_in(mesh)
    batch_axes = tuple(name for name in mesh.axis_names if name in BATCH)
    holders = math.prod(sizes[name] for name in batch_axes)
    return Placing(mesh, _one_loss_each(where, model.functions(axes)), batch_axes, holders, shapes, specs, parts_fn)


def axes_in(mesh: Mesh) -> Axes:
    """The axes of a mesh that a model communicates over."""
    return Axes(**{name: name if name in mesh.shape else None for name in Axes._fields})


def joined(model: Layered, parts: Parts) -> Tree:
    """The params of `model.init`, from parts with blocks [v, L / v, ...]."""
    blocks = jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), parts.blocks)
    return model.join(parts._replace(blocks=blocks))


def table(where: str, mesh: Mesh, schedule: Any, microbatches: int) -> Schedule | None:
    """The schedule for a mesh's axis "pipe"; None if the mesh has no such axis."""
    stages = dict(getattr(mesh, "shape", {})).get("pipe")
    if stages is None:
        if schedule is not None:
            raise ValueError(
                f"{where}(schedule=...): a schedule is for pipeline parallelism, but the mesh has no axis 'pipe'. "
                "Leave out schedule=, or add that axis to the mesh."
            )
        return None
    schedule = one_f_one_b if schedule is None else schedule
    if not isinstance(schedule, Schedule):
        if not callable(schedule):
            raise ValueError(
                f"{where}(schedule={schedule!r}): this is not a pipeline schedule. Give a Schedule, or a function "
                "(stages, microbatches) that makes one, such as parallel.schedules.gpipe."
            )
        schedule = schedule(stages, microbatches)
    check(schedule)
    if (schedule.op.shape[1], schedule.microbatches) != (stages, microbatches):
        fix = f"Make the schedule for {stages} devices, and give its number of microbatches as microbatches="
        if schedule.op.shape[1] == stages:
            fix = f"Give microbatches={schedule.microbatches}, or make the schedule for {microbatches}"
        raise ValueError(
            f"{where}(schedule=...): the schedule is for {schedule.op.shape[1]} devices and {schedule.microbatches} "
            f"microbatches, but the mesh's axis 'pipe' has {stages} devices and {where} has "
            f"microbatches={microbatches}. {fix}."
        )
    return schedule


def _one_loss_each(where: str, functions: Functions) -> Functions:
    """The same functions, whose head returns one loss an example also if it is written to return their sum or mean."""

    def leave(params: Tree, h: Tree, batch: Tree) -> jax.Array:
        def alone(example: Tree) -> jax.Array:
            return functions.leave(params, *jax.tree.map(lambda x: x[None], example))

        losses = functions.leave(params, h, batch)
        if jnp.ndim(losses) == 0:  # of one example, the sum and the mean are the same
            return jax.vmap(alone)((h, batch))
        length = jax.tree.leaves(batch)[0].shape[0]
        if len(losses) != length:
            raise ValueError(
                f"{where}(model=...): the model's function `leave` returned shape {jnp.shape(losses)} for {length} "
                "examples. Let it return one loss per example."
            )
        return losses if losses.ndim == 1 else jnp.sum(wide(losses).reshape(length, -1), axis=1)

    return functions._replace(leave=leave)


def rows(where: str, placing: Placing, batch: Tree, microbatches: int) -> Tree:
    """PartitionSpecs of a batch [B, ...], or [B, T, ...] if tokens are split; a `ValueError` if it cannot be split."""
    check_length(where, batch, placing.holders * microbatches, why_divided(placing.holders, microbatches))
    n = placing.mesh.shape.get("sequence", 1)
    for length in {x.shape[1] for x in jax.tree.leaves(batch) if x.ndim > 1}:
        fix = f"Pad or cut the sequences to a multiple of {n} tokens"
        check_split(where, length, "tokens of each sequence in the batch", axis="sequence", devices=n, fix=fix)
    tokens = ("sequence",) if "sequence" in placing.mesh.shape else ()
    return jax.tree.map(lambda x: PartitionSpec(placing.batch_axes or None, *(tokens if x.ndim > 1 else ())), batch)


def check_layered(where: str, model: Layered, shapes: Parts, batch: Tree, parts: int) -> None:
    """Refuses several parts if examples influence each other in a user's layered model.

    Models of the kit treat examples one by one. `shapes` has blocks [v, n, ...], and the batch leaves [B, ...].
    """
    if parts == 1 or model.functions.__module__.startswith("jfed."):
        return
    functions = model.functions(Axes())
    block = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[2:], x.dtype), shapes.blocks)
    try:
        h = jax.eval_shape(functions.enter, shapes.enter, batch)
    except Exception:  # the mesh's own trace says why
        return
    check_rows(where, "`enter`", functions.enter, shapes.enter, batch, parts)
    check_rows(where, "`block`", functions.block, block, h, parts)
    check_rows(where, "`leave`", lambda params, given: functions.leave(params, *given), shapes.leave, (h, batch), parts)


def in_microbatches(placing: Placing, batch: Tree, microbatches: int) -> tuple[Tree, float]:
    """Splits a device's batch [B / holders, ...] into microbatches [m, b, ...]; also returns 1 / B."""
    length = jax.tree.leaves(batch)[0].shape[0]
    batch = jax.tree.map(lambda x: x.reshape(microbatches, -1, *x.shape[1:]), batch)
    return batch, 1 / (length * placing.holders)


def mean_loss(placing: Placing, loss: jax.Array) -> jax.Array:
    """Sums the devices' parts of the mean loss."""
    return lax.psum(loss, tuple(name for name in placing.mesh.axis_names if name in (*BATCH, "pipe")))


def summed(
    all_reduce: Callable, mesh: Mesh, gradient: Tree, specs: Tree, *, also: str | None = None, but: str | None = None
) -> Tree:
    """Sums gradients over devices with other examples or tokens and the same part of the model.

    It sums over the axis `also` too, and not over `but`.
    """
    leaves, structure = jax.tree.flatten(gradient)
    over = [
        tuple(name for name in mesh.axis_names if name in (*BATCH, "sequence", also) and name not in {*split, but})
        for spec in jax.tree.leaves(specs)
        for split in [{name for names in axes_of(spec) for name in names}]
    ]
    for axes in sorted(set(over) - {()}):
        where = [i for i, names in enumerate(over) if names == axes]
        total = all_reduce([leaves[i] for i in where], axes[0] if len(axes) == 1 else axes)
        for i, x in zip(where, total, strict=True):
            leaves[i] = x
    return jax.tree.unflatten(structure, leaves)


def started(init: Callable, params: Tree, specs_of: Callable, mesh: Mesh) -> Tree:
    """Initialises a state `init(params)` on the mesh, as `specs_of(state)` say, strongly typed."""

    def typed(params: Tree) -> Tree:
        return _optimizer.strongly_typed(init(params))

    return jax.jit(typed, out_shardings=shardings_of(specs_of(jax.eval_shape(typed, params)), mesh))(params)


def placed(tree: Tree, specs: Tree, mesh: Mesh) -> Tree:
    """Puts arrays on the mesh as `specs` say, strongly typed; inside a traced program, constrains them."""
    if not _validate.is_concrete(tree):
        return lax.with_sharding_constraint(tree, shardings_of(specs, mesh))

    def one(x: Any, sharding: NamedSharding) -> jax.Array:
        if sharding.is_fully_addressable or (isinstance(x.sharding, NamedSharding) and x.sharding.mesh == mesh):
            return jax.device_put(x, sharding)
        return jax.make_array_from_callback(x.shape, sharding, lambda index: x[index])

    return jax.tree.map(one, _optimizer.strongly_typed(tree), shardings_of(specs, mesh))


def _specs(specs: Parts, shapes: Parts, sizes: dict[str, int], n: int) -> Parts:
    """The specs of a model on a mesh; n devices along "data" split the longest free axis that they divide."""

    def one(lead: tuple, spec: PartitionSpec, x: jax.ShapeDtypeStruct) -> PartitionSpec:
        names = [tuple(name for name in entry if sizes.get(name, 1) > 1) for entry in (*lead, *axes_of(spec))]
        names += [()] * (x.ndim - len(names))
        free = [i for i in range(len(lead), x.ndim) if not names[i] and x.shape[i] and x.shape[i] % n == 0]
        if free and n > 1:
            names[max(free, key=lambda i: x.shape[i])] = ("data",)
        return shortest(names)

    leads = Parts(enter=(), blocks=((), ("pipe",)), leave=())  # names of the axes that the model's specs leave out
    parts = zip(leads, specs, shapes, strict=True)
    return Parts(*(jax.tree.map(functools.partial(one, lead), spec, shape) for lead, spec, shape in parts))


def unlike(tree: Tree, shapes: Tree) -> str | None:
    """Words for the first difference between a tree and its expected shapes; None if there is none."""
    if jax.tree.structure(tree) != jax.tree.structure(shapes):  # type: ignore[operator]
        return "a different tree structure"
    for (path, x), want in zip(jax.tree_util.tree_leaves_with_path(tree), jax.tree.leaves(shapes), strict=True):
        if jnp.shape(x) != want.shape:
            return f"{jax.tree_util.keystr(path)} of shape {jnp.shape(x)} instead of {want.shape}"
    return None


def axes_of(spec: PartitionSpec) -> list[tuple[str, ...]]:
    """The axes that each dimension is split over."""
    return [(entry,) if isinstance(entry, str) else tuple(entry or ()) for entry in spec]


def shortest(axes: list[tuple[str, ...]]) -> PartitionSpec:
    """The spec as JAX normalises it; compiled programs are looked up by shardings, compared literally."""
    entries = [None if not names else names[0] if len(names) == 1 else names for names in axes]
    while entries and entries[-1] is None:
        entries.pop()
    return PartitionSpec(*entries)


def shardings_of(specs: Tree, mesh: Mesh) -> Tree:
    """`NamedSharding`s of PartitionSpecs."""
    return jax.tree.map(lambda spec: NamedSharding(_explicit.here(mesh), spec), specs)


def specs_like(tree: Tree, params: Tree, specs: Tree) -> Tree:
    """PartitionSpecs for a tree that contains copies of the params' structure, such as an optimizer's state.

    A leaf whose path and shape end in those of a parameter has the parameter's spec for these last axes; its other
    axes, and all other leaves, are not split.

    Args:
      tree: the tree to shard, as arrays or their shapes.
      params: the parameters, as arrays or their shapes.
      specs: a tree like `params`, with a `PartitionSpec` for each array.

    Returns:
      A tree like `tree`, with a `PartitionSpec` for each leaf.

    >>> import optax
    >>> params = {"w": jax.numpy.zeros((4, 6)), "b": jax.numpy.zeros(6)}
    >>> momenta = optax.adam(0.1).init(params)
    >>> print(*specs_like(momenta, params, {"w": PartitionSpec(None, "model"), "b": PartitionSpec("model")})[0].mu["w"])
    None model
    """
    flat = jax.tree.leaves(specs)
    known = [(path, x.shape, spec) for (path, x), spec in zip(jax.tree.leaves_with_path(params), flat, strict=True)]
    known.sort(key=lambda one: -len(one[0]))  # the longest path that fits

    def one(path: tuple, leaf: Any) -> PartitionSpec:
        for ending, shape, spec in known:
            lead = len(leaf.shape) - len(shape)
            if lead >= 0 and leaf.shape[lead:] == shape and path[len(path) - len(ending) :] == ending:
                return shortest([()] * lead + axes_of(spec))
        return PartitionSpec()

    return jax.tree_util.tree_map_with_path(one, tree)
