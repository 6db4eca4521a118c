"""Placement of a layered model, its optimizer's state and its batches on a mesh.

Notation: L blocks, p stages, v chunks a stage, m microbatches, B examples in a batch, n devices along data.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jfed import _optimizer, _validate
from jfed.core import Tree
from jfed.parallel.layers.layered import AXES, Axes, Functions, Layered, Parts, divides
from jfed.parallel.replicated._workers import length_of
from jfed.parallel.schedules import Schedule, check, one_f_one_b

BATCH = ("data", "expert")
"""Axes that examples are assigned to."""


class Placing(NamedTuple):
    """Placement of a model on a mesh; its parts have blocks with leaves [v, L / v, ...]."""

    mesh: Mesh
    axes: Axes
    batch_axes: tuple[str, ...]
    holders: int  # devices that examples are assigned to
    shapes: Parts  # jax.ShapeDtypeStructs of whole arrays
    specs: Parts  # PartitionSpecs
    cuts: Parts  # the axis along which an array is sharded over "data", of blocks after their first two; -1: none
    parts: Callable  # params -> Parts on the mesh
    params: Callable  # Parts -> params


def of(where: str, model: Layered, mesh: Mesh, *, chunks: int, fully_sharded: bool) -> Placing:
    """Assigns the parts of a model to the devices of a mesh."""
    if not isinstance(mesh, Mesh) or not set(mesh.axis_names) <= set(AXES):
        raise ValueError(f"{where}(mesh={mesh!r}): give a jfed.mesh.make(...) whose axes are among {', '.join(AXES)}.")
    sizes = dict(mesh.shape)
    for name in ("tensor", "sequence"):  # over "expert" a model without experts has other examples
        if sizes.get(name, 1) > 1 and name not in model.axes:
            raise ValueError(
                f"{where}(mesh with an axis {name!r} of {sizes[name]}): the model's axes are {model.axes}; leave it "
                "out, or say so in `Layered.axes` where the model's functions use it."
            )
    model.check(sizes)
    needed = sizes.get("pipe", 1) * chunks
    if model.layers % needed:
        raise ValueError(
            f"{where}(layers={model.layers}): the mesh's axis 'pipe' has {sizes.get('pipe', 1)} devices of {chunks} "
            f"chunks, which must divide the layers; take a multiple of {needed}, or another mesh."
        )

    def split(params: Tree) -> Parts:
        parts = model.split(params)
        return parts._replace(blocks=jax.tree.map(lambda x: x.reshape(chunks, -1, *x.shape[1:]), parts.blocks))

    shapes = jax.eval_shape(lambda key: split(model.init(key)), jax.random.key(0))
    cuts, specs = _cuts(model.specs, shapes, sizes, fully_sharded)
    shardings = shardings_of(specs, mesh)

    def parts_fn(params: Tree) -> Parts:
        parts = split(params)
        if odd := _unlike(parts, shapes):
            raise ValueError(f"{where}: init was given params with {odd}; give those of model.init.")
        return placed(parts, shardings)

    def params_fn(parts: Parts) -> Tree:
        blocks = jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), parts.blocks)
        return model.join(parts._replace(blocks=blocks))

    axes = Axes(**{name: name if name in sizes else None for name in Axes._fields})
    batch_axes = tuple(name for name in mesh.axis_names if name in BATCH)
    holders = math.prod(sizes[name] for name in batch_axes)
    return Placing(mesh, axes, batch_axes, holders, shapes, specs, cuts, parts_fn, params_fn)


def table(where: str, mesh: Mesh, schedule: Any, microbatches: int) -> Schedule | None:
    """The schedule for a mesh's axis "pipe"; None if the mesh has no such axis."""
    stages = dict(getattr(mesh, "shape", {})).get("pipe")
    if stages is None:
        if schedule is not None:
            raise ValueError(f"{where}(schedule=...): the mesh has no axis 'pipe'; leave it out, or add the axis.")
        return None
    schedule = one_f_one_b if schedule is None else schedule
    if not isinstance(schedule, Schedule):
        if not callable(schedule):
            raise ValueError(
                f"{where}(schedule={schedule!r}): give a function (stages, microbatches) such as gpipe, or a table."
            )
        schedule = schedule(stages, microbatches)
    check(schedule)
    if (schedule.op.shape[1], schedule.microbatches) != (stages, microbatches):
        raise ValueError(
            f"{where}(schedule=...): the table is of {schedule.op.shape[1]} devices and {schedule.microbatches} "
            f"microbatches; the mesh's axis 'pipe' has {stages} devices, and microbatches={microbatches}."
        )
    return schedule


def one_loss_each(where: str, functions: Functions) -> Functions:
    """The same functions, with an error unless the head returns one loss an example."""

    def leave(params: Tree, h: Tree, batch: Tree) -> jax.Array:
        losses = functions.leave(params, h, batch)
        length = jax.tree.leaves(batch)[0].shape[:1]
        if jnp.shape(losses) != length:
            raise ValueError(
                f"{where}(model=...): its `leave` returned shape {jnp.shape(losses)} for {length[0]} examples; return "
                "one loss an example."
            )
        return losses

    return functions._replace(leave=leave)


def rows(placing: Placing, batch: Tree) -> Tree:
    """PartitionSpecs of a batch [B, ...], or [B, T, ...] if tokens are split."""
    tokens = ("sequence",) if placing.axes.sequence else ()
    return jax.tree.map(lambda x: PartitionSpec(placing.batch_axes or None, *(tokens if x.ndim > 1 else ())), batch)


def check_batch(where: str, placing: Placing, batch: Tree, microbatches: int) -> None:
    """Raises a `ValueError` if the leaves differ in length, or devices and microbatches do not divide it."""
    length, parts = length_of(where, batch), placing.holders * microbatches
    if not length or length % parts:
        raise ValueError(
            f"{where}(batch of {length}): the mesh's axes {placing.batch_axes} have {placing.holders} devices, which "
            f"times {microbatches} microbatches must divide it; take a multiple of {parts}."
        )
    for tokens in {x.shape[1] for x in jax.tree.leaves(batch) if x.ndim > 1}:
        divides(where, placing.mesh.shape, "sequence", tokens=tokens)


def in_microbatches(placing: Placing, batch: Tree, microbatches: int) -> tuple[Tree, float]:
    """Splits a device's batch [B / holders, ...] into microbatches [m, b, ...]; also returns 1 / B."""
    length = jax.tree.leaves(batch)[0].shape[0]
    batch = jax.tree.map(lambda x: x.reshape(microbatches, -1, *x.shape[1:]), batch)
    return batch, 1 / (length * placing.holders)


def mean_loss(placing: Placing, loss: jax.Array) -> jax.Array:
    """Sums the devices' parts of the mean loss."""
    return lax.psum(loss, tuple(name for name in placing.mesh.axis_names if name in (*BATCH, "pipe")))


def summed(all_reduce: Callable, mesh: Mesh, gradient: Tree, specs: Tree, *, also: str | None = None) -> Tree:
    """Sums gradients over devices with other examples or tokens and the same part of the model, and over `also`."""
    leaves, structure = jax.tree.flatten(gradient)
    over = [
        tuple(name for name in mesh.axis_names if name in (*BATCH, "sequence", also) and name not in split)
        for spec in jax.tree.leaves(specs, is_leaf=is_spec)
        for split in [{name for names in axes_of(spec) for name in names}]
    ]
    for axes in sorted(set(over) - {()}):
        where = [i for i, names in enumerate(over) if names == axes]
        total = all_reduce([leaves[i] for i in where], axes[0] if len(axes) == 1 else axes)
        for i, x in zip(where, total, strict=True):
            leaves[i] = x
    return jax.tree.unflatten(structure, leaves)


def started(init: Callable, parts: Parts, shardings: Callable) -> Tree:
    """Initialises a state `init(parts)` on the mesh, as `shardings(state)` say, strongly typed."""

    def typed(parts: Parts) -> Tree:
        return _optimizer.strongly_typed(init(parts))

    return jax.jit(typed, out_shardings=shardings(jax.eval_shape(typed, parts)))(parts)


def placed(tree: Tree, shardings: Tree) -> Tree:
    """Puts arrays on the mesh as `shardings` say, strongly typed; inside a traced program, constrains them."""
    if not _validate.is_concrete(tree):
        return lax.with_sharding_constraint(tree, shardings)

    def one(x: Any, sharding: NamedSharding) -> jax.Array:
        on_it = isinstance(x.sharding, NamedSharding) and x.sharding.mesh == sharding.mesh
        if on_it or sharding.is_fully_addressable:
            return jax.device_put(x, sharding)
        return jax.make_array_from_callback(x.shape, sharding, lambda index: x[index])

    return jax.tree.map(one, _optimizer.strongly_typed(tree), shardings)


def _cuts(specs: Parts, shapes: Parts, sizes: dict[str, int], fully_sharded: bool) -> tuple[Parts, Parts]:
    """`cuts` and `specs` of a `Placing`."""
    n = sizes.get("data", 1) if fully_sharded else 1
    cuts, whole = [], []
    for part, shape, lead in zip(specs, shapes, (0, 2, 0), strict=True):
        stages = ((), ("pipe",) if sizes.get("pipe", 1) > 1 else ())[:lead]
        flat, structure = jax.tree.flatten(part, is_leaf=is_spec)
        found = [
            _cut(spec, x.shape[lead:], sizes, n) for spec, x in zip(flat, structure.flatten_up_to(shape), strict=True)
        ]
        cuts.append(jax.tree.unflatten(structure, [cut for cut, _ in found]))
        whole.append(jax.tree.unflatten(structure, [shortest([*stages, *names]) for _, names in found]))
    return Parts(*cuts), Parts(*whole)


def _cut(spec: PartitionSpec, shape: tuple[int, ...], sizes: dict[str, int], n: int) -> tuple[int, list]:
    """The longest axis that n divides and that is not split yet, or -1; and the names of axes."""
    names = [tuple(name for name in entry if sizes.get(name, 1) > 1) for entry in axes_of(spec)]
    names += [()] * (len(shape) - len(names))
    free = [i for i, name in enumerate(names) if not name and shape[i] and shape[i] % n == 0]
    cut = max(free, key=lambda i: shape[i], default=-1) if n > 1 else -1
    if cut >= 0:
        names[cut] = ("data",)
    return cut, names


def _unlike(tree: Tree, shapes: Tree) -> str | None:
    if jax.tree.structure(tree) != jax.tree.structure(shapes):
        return "another structure"
    for (path, x), want in zip(jax.tree_util.tree_leaves_with_path(tree), jax.tree.leaves(shapes), strict=True):
        if jnp.shape(x) != want.shape:
            return f"{jax.tree_util.keystr(path)} of shape {jnp.shape(x)} in place of {want.shape}"
    return None


def is_spec(x: Any) -> bool:
    """Whether this is a leaf of a tree of PartitionSpecs."""
    return isinstance(x, PartitionSpec)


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
    return jax.tree.map(lambda spec: NamedSharding(mesh, spec), specs, is_leaf=is_spec)


def specs_like(tree: Tree, params: Tree, specs: Tree) -> Tree:
    """PartitionSpecs for a tree that contains copies of the params' structure, such as an optimizer's state.

    A leaf whose path and shape end in those of a parameter has the parameter's spec for these last axes; its other
    axes, and all other leaves, are not split. `tree` and `params` hold arrays or their shapes; `specs` is like params.

    >>> import optax
    >>> params = {"w": jax.numpy.zeros((4, 6)), "b": jax.numpy.zeros(6)}
    >>> momenta = optax.adam(0.1).init(params)
    >>> print(*specs_like(momenta, params, {"w": PartitionSpec(None, "model"), "b": PartitionSpec("model")})[0].mu["w"])
    None model
    """
    flat = jax.tree.leaves(specs, is_leaf=is_spec)
    known = [(path, x.shape, spec) for (path, x), spec in zip(jax.tree.leaves_with_path(params), flat, strict=True)]
    known.sort(key=lambda one: -len(one[0]))  # the longest path that fits

    def one(path, leaf):
        for ending, shape, spec in known:
            lead = len(leaf.shape) - len(shape)
            if lead >= 0 and leaf.shape[lead:] == shape and path[len(path) - len(ending) :] == ending:
                return shortest([()] * lead + axes_of(spec))
        return PartitionSpec()

    return jax.tree_util.tree_map_with_path(one, tree)
