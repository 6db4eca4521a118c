"""Decides where the parameters of a model lie on a mesh, from the traced program of its loss."""

import dataclasses
import fnmatch
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import ClosedJaxpr
from jax.sharding import Mesh

from jfed import _machine, _marks, _validate, messages, statistics, tree
from jfed._jax import bodies, dataflow, passes
from jfed._jax.programs import are_arrays
from jfed.core import Tree
from jfed.parallel._traced import cuts as cutting
from jfed.parallel._traced import frozen, tensor, tracing
from jfed.parallel._traced.frozen import Frozen
from jfed.parallel._traced.splits import Split, local, local_shape
from jfed.parallel._traced.state import Layout, Place, even_split
from jfed.parallel.replicated import _workers
from jfed.parallel.schedules import Schedule

AXES = ("data", "pipe", "tensor")

_FOR_STATE = 0.75  # of an accelerator's memory; the rest is left to activations


class Request(NamedTuple):
    """The arguments of `on_mesh`, checked."""

    params: Tree  # their shapes
    frozen: Mapping[str, Any]  # the arrays that the model declares as such, by path
    loss: Callable
    optimizer: optax.GradientTransformationExtraArgs
    mesh: Mesh
    microbatches: int
    schedule: Schedule | None  # None without a pipeline
    fully_sharded: bool
    recompute: bool
    all_reduce: Callable
    fill: float
    batch: Tree | None  # its shapes
    cuts: Sequence[str] | None
    splits: Mapping[str, int | None]
    memory: float | None

    def size(self, axis: str) -> int:
        """The number of devices along an axis."""
        return self.mesh.shape.get(axis, 1)

    def names(self) -> list[str]:
        """The path of each parameter, such as "block_0/query/kernel"."""
        return [tree.name_of(path) for path, _ in jax.tree.leaves_with_path(self.params)]


class Traced(NamedTuple):
    """The loss of a microbatch. Its *weights* are the parameters, and then the frozen ones."""

    forward: ClosedJaxpr  # (*weights, *batch, key) -> (loss, count), where a mean has no count
    chain: cutting.Chain


@dataclasses.dataclass(frozen=True)
class Plan:
    """The places of the weights, and how the batch and the program are divided."""

    layout: Layout  # of the parameters
    frozen: Frozen
    names: list[str]  # of all weights
    batch_axes: tuple[str, ...]  # that split the examples of a microbatch, the slowest first
    cuts: list[int]
    traced: Traced | None  # for the request's batch

    @functools.cached_property
    def places(self) -> list[Place]:
        """Of all weights."""
        return [*self.layout.places, *self.frozen.layout.places]

    @functools.cached_property
    def local(self) -> list[jax.ShapeDtypeStruct]:
        """The type of each weight on a device that has it."""
        return [*self.layout.local, *self.frozen.layout.local]


def _forward(request: Request, batch: Tree) -> passes.Inlined:
    """Traces the loss of one of the microbatches of a batch, without its calls and checkpoints."""
    microbatch = jax.tree.map(lambda x: local(x, Split(0, x.shape[0]), request.microbatches), batch)
    key = jax.eval_shape(lambda: jax.random.key(0, impl="threefry2x32"))
    shapes, structure = jax.tree.flatten((request.params, microbatch, key))
    if request.microbatches > 1 and _marks.of(request.loss).made_of is None:
        _workers.refuse_sum("on_mesh", request.loss, request.params, microbatch, key, request.microbatches)
    total = _workers.total_of("on_mesh", request.loss)
    program = tracing.traced(lambda *leaves: jax.tree.leaves(total(*jax.tree.unflatten(structure, leaves))), shapes)
    opened = passes.inline(program, (*tracing.ELEMENTARY, bodies.CustomDerivative))
    if not all(are_arrays(eqn.invars) for eqn in opened.program.eqns):
        raise ValueError(
            "on_mesh(model): it changes a jax.Ref, which cannot be split or cut. Compute new arrays instead."
        )
    forward = dataflow.without_unused(opened.program)
    if any(eqn.effects and not eqn.outvars for eqn in forward.eqns):
        messages.note("on_mesh leaves out the prints and callbacks of a model that return nothing")
    return opened._replace(program=forward)


def _traced(request: Request, opened: passes.Inlined, constants: Sequence[Any]) -> Traced:
    count = len(jax.tree.leaves(request.params))
    forward = frozen.as_inputs(opened.program, constants, count)
    return Traced(forward, cutting.Chain(forward, count + len(constants), opened.checkpoints))


def of(request: Request) -> Plan:
    """Plans the training, or raises a `ValueError` that names a mesh which the model can use."""
    _check_mesh(request)
    leaves, structure = jax.tree.flatten(request.params)
    for name, x in zip(request.names(), leaves, strict=True):
        if not jnp.issubdtype(x.dtype, jnp.inexact):
            raise ValueError(f"on_mesh(model): its parameter {name} of {x.dtype} has no gradient. Make it a constant.")
    batch_axes, cuts, example = ("data",) if request.size("data") > 1 else (), [], None
    constants: dict[str, Any] = {}
    if request.batch is not None:
        if request.size("tensor") == 1:
            check_batch(request, request.batch, batch_axes)
        forward = _forward(request, request.batch)
        if request.fully_sharded or request.schedule is not None or request.size("tensor") > 1:
            constants = frozen.found_in(forward.program, request.frozen)
        example = _traced(request, forward, list(constants.values()))
    names, places = [*request.names(), *constants], [Place(x.shape, x.dtype) for x in (*leaves, *constants.values())]
    if example and request.size("tensor") > 1:
        choice = _tensor_choice(request, example, names)
        places = [place._replace(tensor=split) for place, split in zip(places, choice.weights, strict=True)]
        if choice.has_convolutions:
            batch_axes = ("tensor", *batch_axes)
        check_batch(request, request.batch, batch_axes)
    if request.fully_sharded:
        places = [place._replace(data=_data_split(request, place)) for place in places]
    if example and request.schedule is not None:
        cuts = _cuts(request, example.chain, names, _layout(request, places))
        stages = [cutting.stage_of(example.chain.main_reader.get(i, 0), cuts) for i in range(len(places))]
        places = [place._replace(device=s % request.size("pipe")) for place, s in zip(places, stages, strict=True)]
    layout = Layout(request.mesh, structure, tuple(places[: len(leaves)]))
    untrained = Frozen(list(constants.values()), _layout(request, places[len(leaves) :]))
    return Plan(layout, untrained, names, batch_axes, cuts, example)


def for_batch(request: Request, plan: Plan, batch: Tree) -> Plan:
    """The plan for a batch of other shapes, such as a last one or longer texts. The weights keep their places."""
    check_batch(request, batch, plan.batch_axes)
    new = _traced(request, _forward(request, batch), plan.frozen.arrays)
    if plan.traced is None or not plan.cuts:
        return dataclasses.replace(plan, traced=new)
    cuts = cutting.like(plan.cuts, plan.traced.chain, new.chain)
    if len(set(cuts)) < len(plan.cuts):
        raise ValueError(
            "on_mesh: for the shapes of a round's batch the model has too few layers for the cuts of its pipeline. "
            "Give on_mesh the smallest batch, or pad all to one shape."
        )
    return dataclasses.replace(plan, traced=new, cuts=cuts)


def check_batch(request: Request, batch: Tree, axes: Sequence[str]) -> None:
    """Raises a `ValueError` unless microbatches and axes divide a batch."""
    holders = math.prod(map(request.size, axes))
    why = f"{request.microbatches} microbatches must divide it"
    if axes:
        why = f"the mesh's axes {tuple(axes)} give examples to {holders} devices, which times {why}"
    _workers.check_length("on_mesh", batch, holders * request.microbatches, why)


def are_running(params: Tree) -> list[bool]:
    """For each parameter, whether it is a running statistic."""
    nodes = jax.tree.leaves(params, is_leaf=statistics.is_running)
    return [statistics.is_running(node) for node in nodes for _ in jax.tree.leaves(node)]


def _layout(request: Request, places: Sequence[Place]) -> Layout:
    return Layout(request.mesh, jax.tree.structure([0] * len(places)), tuple(places))


def _check_mesh(request: Request) -> None:
    if not isinstance(request.mesh, Mesh):
        raise ValueError(f"on_mesh(mesh={request.mesh!r}): give a jfed.mesh.make(...) with axes among {AXES}.")
    if others := [name for name in request.mesh.axis_names if name not in AXES]:
        raise ValueError(
            f"on_mesh(mesh with an axis {others[0]!r}): a Model can use the axes {', '.join(AXES)}. Name the axes so, "
            f"as in mesh.make(({request.mesh.size},), ('data',)); 'sequence' and 'expert' need a parallel.Layered."
        )
    if request.batch is None and (request.size("tensor") > 1 or request.schedule is not None):
        raise ValueError(
            "on_mesh(batch=None): the axes 'pipe' and 'tensor' find their plan in the program of a step. Give a batch "
            "as the rounds will get it, or its shapes."
        )
    uses = {
        "cuts": (request.cuts, "pipe"),
        "memory": (request.memory, "pipe"),
        "splits": (request.splits or None, "tensor"),
    }
    for name, (value, axis) in uses.items():
        if value is not None and axis not in request.mesh.axis_names:
            raise ValueError(f"on_mesh({name}=...): the mesh has no axis {axis!r}. Leave it out, or add the axis.")
    if request.memory is not None:
        _validate.positive("on_mesh", "memory", request.memory, "give bytes, such as 8e9")


def _another_mesh(request: Request, axis: str, size: int) -> str:
    """The call for a mesh in which an axis has fewer devices, and the axis "data" gets the others."""
    sizes = {"data": 1} | dict(request.mesh.shape) | {axis: size}
    sizes["data"] *= request.size(axis) // size
    used = {name: length for name, length in sizes.items() if length > 1}
    return f"mesh.make({tuple(used.values())}, {tuple(used)})"


def _divisors(n: int) -> list[int]:
    """Those below n, the largest first."""
    return [size for size in range(n - 1, 0, -1) if n % size == 0]


def _matching(where: str, pattern: str, names: Sequence[str]) -> set[int]:
    """The parameters of the layers that a pattern names, from the top or else further in; "." and "/" are the same."""
    dotted = [f".{name}.".replace("/", ".") for name in names]
    for start in ("", "*"):
        wanted = f"{start}.{pattern}.*".replace("/", ".")
        if places := {i for i, name in enumerate(dotted) if fnmatch.fnmatchcase(name, wanted)}:
            return places
    raise ValueError(
        f"on_mesh({where}=...): no parameter has the name {pattern!r}. Give a part of a path such as "
        f"{names[len(names) // 2]!r}, in which * stands for any text."
    )


def _tensor_choice(request: Request, example: Traced, names: Sequence[str]) -> tensor.Choice:
    leaves, size = example.forward.in_avals[: len(names)], request.size("tensor")
    fixed: dict[int, Split | None] = {}
    for pattern, dim in request.splits.items():
        for i in _matching("splits", pattern, names):
            shape = leaves[i].shape
            dims = [dim for dim in range(-len(shape), len(shape)) if shape[dim] % size == 0]
            if dim is not None and (not isinstance(dim, int) or dim not in dims):
                raise ValueError(
                    f"on_mesh(splits={{{pattern!r}: {dim!r}}}): {names[i]} has the shape {shape}, and {size} devices "
                    f"must divide that dimension. Give one of {[*dims[len(dims) // 2 :], None]}."
                )
            fixed[i] = None if dim is None else Split(dim % len(shape), shape[dim])
    choice = tensor.choose(example.forward, len(leaves), size, fixed)
    if not (any(choice.weights) or choice.has_convolutions or fixed):
        usable = (n for n in _divisors(size)[:-1] if any(tensor.choose(example.forward, len(leaves), n, {}).weights))
        raise ValueError(
            f"on_mesh(mesh with an axis 'tensor' of {size}): the model has no matrix with a side that {size} divides. "
            f"Take {_another_mesh(request, 'tensor', next(usable, 1))}."
        )
    return choice


def _data_split(request: Request, place: Place) -> Split | None:
    shape = local_shape(place.shape, place.tensor, request.size("tensor"))
    return even_split(shape, request.size("data"), place.tensor, place.shape)


def _cuts(request: Request, chain: cutting.Chain, names: Sequence[str], layout: Layout) -> list[int]:
    assert request.schedule is not None
    devices, chunks = request.size("pipe"), request.schedule.chunks
    if request.cuts is not None:
        return _named_cuts(request.cuts, names, chain, devices * chunks)
    state = jax.eval_shape(request.optimizer.init, request.params)
    copies = 2 + tree.nbytes(state) / tree.nbytes(request.params)  # with the gradient
    count = len(jax.tree.leaves(request.params))
    balance = cutting.Balance(
        chain, [(copies if i < count else 1) * tree.nbytes(x) for i, x in enumerate(layout.local)]
    )
    if balance.most_stages < devices * chunks:
        size = next((n for n in _divisors(devices) if n <= balance.most_stages), 1)
        fix = f"Take {_another_mesh(request, 'pipe', size)}, without a schedule."
        if devices <= balance.most_stages:
            fix = f"Take a schedule with at most {balance.most_stages // devices} chunks on a device."
        uncut = f"; a {' or '.join(chain.uncut())} is never cut" if chain.uncut() else ", since it has too few layers"
        raise ValueError(
            f"on_mesh(mesh with an axis 'pipe' of {devices}): the model can be cut into {balance.most_stages} stages, "
            f"not {devices * chunks}{uncut}. {fix}"
        )
    least = chunks * balance.least_memory(devices * chunks)
    memory = request.memory
    if memory is None:
        memory = max(_FOR_STATE * _machine.device_memory(), least) if _machine.on_accelerator() else math.inf
    if memory < least:
        raise ValueError(
            f"on_mesh(memory={memory:g}): parameters, gradients and the optimizer's state take {math.ceil(least)} "
            "bytes on a device, however the model is cut. Allow as many, or take more devices."
        )
    return balance.cuts(devices * chunks, max(memory / chunks, balance.least_memory(devices * chunks)))


def _named_cuts(layers: Any, names: Sequence[str], chain: cutting.Chain, stages: int) -> list[int]:
    layers = _validate.listed(layers)
    if len(layers) != stages - 1:
        raise ValueError(
            f"on_mesh(cuts={layers!r}): the pipeline has {stages} stages. Name the {stages - 1} layers that begin a "
            "stage after the first."
        )
    cuts = [0]
    for layer in layers:
        cut = chain.start_of(_matching("cuts", layer, names))
        if cut is None:
            raise ValueError(f"on_mesh(cuts={layers!r}): the loss does not read {layer!r}. Name another layer.")
        if cut <= cuts[-1]:
            raise ValueError(
                f"on_mesh(cuts={layers!r}): the stage before {layer!r} would be empty. Name the layers in the order "
                "in which the model runs them, not the first, and not two that run in one loop."
            )
        cuts.append(cut)
    return cuts[1:]
