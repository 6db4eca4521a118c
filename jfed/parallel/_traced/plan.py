"""Decides where the parameters of a model lie on a mesh, from the traced program of its loss."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr

from jfed import messages, statistics
from jfed._base import _marks, _running, _tracing
from jfed._jax import bodies, dataflow, passes
from jfed._jax.programs import are_arrays
from jfed.core import Tree
from jfed.parallel._traced import assignment, frozen, stacks, tensor, tracing
from jfed.parallel._traced import cuts as cutting
from jfed.parallel._traced.frozen import Frozen
from jfed.parallel._traced.request import Request, another_mesh, check_batch, check_mesh, divisors, matching
from jfed.parallel._traced.splits import Split, can_split, local, local_shape
from jfed.parallel._traced.stacks import Rows
from jfed.parallel._traced.state import Layout, Place, even_split
from jfed.parallel.replicated import _losses

_CLOSED = (*tracing.ELEMENTARY, bodies.CustomDerivative)  # in a loss, which is yet to be differentiated


class Traced(NamedTuple):
    """The loss of a microbatch. Its *weights* are the parameters, and then the frozen ones."""

    forward: ClosedJaxpr  # (*weights, *batch, key) -> (loss, count), where a mean has no count
    chain: cutting.Chain


@dataclasses.dataclass(frozen=True)
class Plan:
    """The places of the weights, and how the batch and the program are divided."""

    layout: Layout  # of the parameters
    frozen: Frozen
    names: list[str]  # of all weights; the pieces of a stack have the same
    batch_axes: tuple[str, ...]  # that split the examples of a microbatch, the slowest first
    cuts: list[int]
    traced: Traced | None  # for the request's batch
    undivided: tuple[str, int] | None = None  # the name of a weight, and the length of its `tensor.Undivided`

    @functools.cached_property
    def places(self) -> list[Place]:
        """Of all weights."""
        return [*self.layout.places, *self.frozen.layout.places]

    @functools.cached_property
    def local(self) -> list[jax.ShapeDtypeStruct]:
        """The type of each weight on a device that has it."""
        return [*self.layout.local, *self.frozen.layout.local]

    def cuts_a_loop(self) -> bool:
        """Whether its stages are loops over layers, which compute the gradients of input and weights in one tick."""
        return any(place.rows for place in self.places)

    def are_running(self) -> list[bool]:
        """For each place of the parameters, whether it holds a running statistic."""
        shapes = self.layout.structure.unflatten([place.whole() for place in self.layout.firsts])
        return _for_each_piece(_are_running(shapes), [place.rows for place in self.layout.firsts])


def _forward(request: Request, batch: Tree) -> passes.Inlined:
    """Traces the loss of one of the microbatches of a batch, without its calls and checkpoints."""
    microbatch = jax.tree.map(lambda x: local(x, Split(0, x.shape[0]), request.microbatches), batch)
    key = jax.eval_shape(lambda: jax.random.key(0, impl="threefry2x32"))
    shapes, structure = jax.tree.flatten((request.params, microbatch, key))
    if request.microbatches > 1 and _marks.of(request.loss).made_of.criterion is None:
        _losses.check_mean("on_mesh", request.loss, request.params, microbatch, key, request.microbatches)
    total = _losses.total_of("on_mesh", request.loss)
    with _running.in_step(), _tracing.changed(splits_vocabulary=request.size("tensor") > 1):
        program = tracing.traced(lambda *leaves: jax.tree.leaves(total(*jax.tree.unflatten(structure, leaves))), shapes)
    opened = passes.inline(program, _CLOSED)
    if not all(are_arrays(eqn.invars) for eqn in opened.program.eqns):
        raise ValueError(
            "on_mesh(model): the model changes a jax.Ref in place, and on_mesh cannot split such a model over devices. "
            "Let the model compute new arrays instead."
        )
    forward = dataflow.without_unused(opened.program)
    if any(eqn.effects and not eqn.outvars for eqn in forward.eqns):
        messages.note(
            "on_mesh skips the model's prints (such as jax.debug.print) and its callbacks that return nothing, so they "
            "will not run"
        )
    return opened._replace(program=forward)


def _traced(request: Request, opened: passes.Inlined, constants: Sequence[Any]) -> Traced:
    count = len(jax.tree.leaves(request.params))
    forward = frozen.as_inputs(opened.program, constants, count)
    return Traced(forward, cutting.Chain(forward, count + len(constants), opened.checkpoints))


def of(request: Request) -> Plan:
    """Plans the training, or raises a `ValueError` that names a mesh which the model can use."""
    check_mesh(request)
    leaves, structure = jax.tree.flatten(request.params)
    for name, x in zip(request.names(), leaves, strict=True):
        if not jnp.issubdtype(x.dtype, jnp.inexact):
            raise ValueError(
                f"on_mesh(model): its parameter {name} of {x.dtype} is not a float, so it has no gradient. Remove it "
                "from the params, and make it a constant of the model."
            )
    batch_axes: tuple[str, ...] = ("data",) if request.size("data") > 1 else ()
    cuts, example = list[int](), None
    constants: dict[str, Any] = {}
    undivided = None
    if request.batch is not None:
        if request.size("tensor") == 1:
            check_batch(request, request.batch, batch_axes)
        forward = _forward(request, request.batch)
        is_split = request.fully_sharded or request.schedule is not None or request.size("tensor") > 1
        constants = frozen.found_in(forward.program, request.frozen, is_split=is_split)
        example = _traced(request, forward, list(constants.values()))
    names, places = [*request.names(), *constants], [Place(x.shape, x.dtype) for x in (*leaves, *constants.values())]
    if example and request.size("tensor") > 1:
        choice = _tensor_choice(request, example, names)
        places = [place._replace(tensor=split) for place, split in zip(places, choice.weights, strict=True)]
        if choice.undivided is not None:
            undivided = names[choice.undivided.weight], choice.undivided.length
        if choice.has_convolutions:
            batch_axes = ("tensor", *batch_axes)
        check_batch(request, request.batch, batch_axes)
    rows: list[Rows | None] = [None] * len(places)
    if example and request.schedule is not None:
        rows = _rows_of_stacks(request, example, names, places)
        example = _in_pieces(example, rows)
    count = len(_pieces(request, places[: len(leaves)], rows[: len(leaves)]))
    names, places = _for_each_piece(names, rows), _pieces(request, places, rows)
    if example and request.schedule is not None:
        cuts, stages = _stages(request, example.chain, names, places)
        places = [place._replace(device=s % request.size("pipe")) for place, s in zip(places, stages, strict=True)]
    layout = Layout(request.mesh, structure, tuple(places[:count]))
    untrained = Frozen(list(constants.values()), _layout(request, places[count:]))
    return Plan(layout, untrained, names, batch_axes, cuts, example, undivided)


def _rows_of_stacks(request: Request, example: Traced, names: list[str], places: list[Place]) -> list[Rows | None]:
    """Plans the stages as if each layer of a loop had weights of its own, and returns where that cuts the stacks."""
    running = {i for i, is_running in enumerate(_are_running(request.params)) if is_running}
    dims = {i: dim for i, dim in stacks.found_in(example.forward, len(places)).items() if i not in running}
    rows = [assignment.single_rows(place, dims.get(i)) for i, place in enumerate(places)]
    if not any(rows):
        return rows
    pieces = _pieces(request, places, rows)
    _, stages = _stages(request, _in_pieces(example, rows).chain, _for_each_piece(names, rows), pieces)
    return assignment.rows_of_stages(pieces, stages)


def _in_pieces(example: Traced, rows: Sequence[Rows | None]) -> Traced:
    """The same loss of the pieces of its weights."""
    if not any(rows):
        return example
    flow, jaxpr, types = example.chain.flow, example.forward.jaxpr, example.forward.in_avals
    weights = list(map(stacks.cut, types, rows))

    def loss(*inputs: Any) -> list:
        known = flow.constants | dict(zip(jaxpr.invars, inputs, strict=True))
        return dataflow.computed(flow.eqns, known, jaxpr.outvars, example.chain.checkpoints, stacks.computed)

    opened = passes.inline(tracing.traced(loss, [*weights, *types[len(rows) :]]), _CLOSED)
    return Traced(opened.program, cutting.Chain(opened.program, len(jax.tree.leaves(weights)), opened.checkpoints))


def _pieces(request: Request, places: Sequence[Place], rows: Sequence[Rows | None]) -> list[Place]:
    """The places of all pieces of some weights, with their splits over the axis "data"."""
    pieces = [piece for place, own in zip(places, rows, strict=True) for piece in place.in_pieces(own)]
    return [piece._replace(data=_data_split(request, piece)) for piece in pieces] if request.fully_sharded else pieces


def _for_each_piece(values: Sequence[Any], rows: Sequence[Rows | None]) -> list:
    return [x for x, own in zip(values, rows, strict=True) for _ in range(len(own.bounds) - 1 if own else 1)]


def _stages(request: Request, chain: cutting.Chain, names: list[str], places: list[Place]) -> tuple[list, list]:
    """The cuts, and the stage that owns each weight."""
    cuts = assignment.cuts(request, chain, names, _layout(request, places))
    return cuts, [cutting.stage_of(chain.main_reader.get(i, 0), cuts) for i in range(len(places))]


def for_batch(request: Request, plan: Plan, batch: Tree) -> Plan:
    """The plan for a batch of other shapes, such as a last one or longer texts. The weights keep their places."""
    check_batch(request, batch, plan.batch_axes)
    new = _traced(request, _forward(request, batch), plan.frozen.arrays)
    new = _in_pieces(new, [place.rows for place in plan.places if not place.start])
    if plan.traced is None or not plan.cuts:
        return dataclasses.replace(plan, traced=new)
    cuts = cutting.like(plan.cuts, plan.traced.chain, new.chain)
    if len(set(cuts)) < len(plan.cuts):
        raise ValueError(
            "on_mesh: this round's batch has other shapes than the batch given to on_mesh, and with them the model "
            "runs too few layers to fill all pipeline stages. Give on_mesh the smallest batch, or pad all batches to "
            "one shape."
        )
    return dataclasses.replace(plan, traced=new, cuts=cuts)


def _are_running(params: Tree) -> list[bool]:
    """For each parameter, whether it is a running statistic."""
    nodes = jax.tree.leaves(params, is_leaf=statistics.is_running)
    return [statistics.is_running(node) for node in nodes for _ in jax.tree.leaves(node)]


def _layout(request: Request, places: Sequence[Place]) -> Layout:
    return Layout(request.mesh, jax.tree.structure([0 for place in places if not place.start]), tuple(places))


def _tensor_choice(request: Request, example: Traced, names: Sequence[str]) -> tensor.Choice:
    leaves, size = example.forward.in_avals[: len(names)], request.size("tensor")
    fixed: dict[int, Split | None] = {}
    for pattern, dim in request.splits.items():
        for i in matching("splits", pattern, names):
            shape = leaves[i].shape
            dims = [dim for dim in range(-len(shape), len(shape)) if can_split(shape[dim], size)]
            if dim is not None and (not isinstance(dim, int) or dim not in dims):
                raise ValueError(
                    f"on_mesh(splits={{{pattern!r}: {dim!r}}}): {names[i]} has the shape {shape}, and cannot be split "
                    f"over {size} devices along dimension {dim!r}. Give one of {[*dims[len(dims) // 2 :], None]} as "
                    "the dimension (None does not split it)."
                )
            fixed[i] = None if dim is None else Split(dim % len(shape), shape[dim])
    choice = tensor.choose(example.forward, len(leaves), size, fixed)
    if not (any(choice.weights) or choice.has_convolutions or fixed):
        usable = (n for n in divisors(size)[:-1] if any(tensor.choose(example.forward, len(leaves), n, {}).weights))
        raise ValueError(
            f"on_mesh(mesh with an axis 'tensor' of {size}): the model has no weight matrix with a dimension that is "
            f"divisible by {size}, so nothing can be split. Use {another_mesh(request, 'tensor', next(usable, 1))}."
        )
    return choice


def _data_split(request: Request, place: Place) -> Split | None:
    shape = local_shape(place.shape, place.tensor, request.size("tensor"))
    return even_split(shape, request.size("data"), place, pads=True)
