"""Finds the matrices of a client's carry that stay sums of shared matrices and factors, and decides where that pays.

The proof is a trial run of the traced step, so it covers any model, loss and optimizer: a layer qualifies if no
operation needs one of its matrices as an array.

Notation: matrices [P, Q]; S steps, each with T rows of factors; L clients in a wave.
"""

import dataclasses
import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr

from jfed import tree
from jfed._jax import dataflow
from jfed._programs import _factors, _low_rank
from jfed._programs._low_rank import Evaluation, Factors, Part, Parts, Sum
from jfed.clients import _modelled_time
from jfed.core import ClientWork, Cohort, Tree

_LAUNCHES = 40e6  # bytes that an A100 moves while it launches the further kernels of one layer's step
_OPERATIONS_A_BYTE = 25  # that a T4 computes while it moves one; later accelerators compute more
_LEAST_SHARE = 2 / 3  # of the carry that must be saved, since the rest is masked in every step
_LEAST_WAVE = 300e6  # bytes of carries; in a smaller wave, a few long clients would take as long as all did
_HEADROOM = 1.25  # steps of the first stage, over those of a usual client
_LONGER = 2.5  # steps of the second stage, over those of the first
_TILE = 8  # clients; a width is a multiple of it
_LATER_WAVES = 4  # into which the clients of a later stage are sorted, since each wave runs until its longest is done


@dataclasses.dataclass(frozen=True)
class Global:
    """The name of a matrix that all clients share."""

    place: int  # among the `matrices`


@dataclasses.dataclass(frozen=True)
class Carried:
    """The name of a matrix of the carry."""

    place: int  # among its leaves


class Layer(NamedTuple):
    """A kernel and the matrices that change with it, such as its momentum."""

    starts: dict[int, Sum]  # the value of each before the first step, by its place in the carry
    parts: tuple[Part, ...]  # whose multiples the steps add: shared matrices, and contractions by their variables


class Stage(NamedTuple):
    """Steps that clients take with the same room for factors."""

    steps: int  # S, at its end
    left: int  # the clients at once in what follows


class Plan(NamedTuple):
    """The programs of a client, which take the leaves of `matrices`, the client, its carry and the step's number."""

    start: ClosedJaxpr
    step: ClosedJaxpr
    finish: ClosedJaxpr
    results: Tree  # the shapes of `(kept, added)`
    matrices: list[jax.Array]  # those that all clients share
    layers: list[Layer]
    factors: dict[Any, Factors]  # the shapes for one step, by the variable of their contraction
    formed: set[int]  # the places in the carry that `finish` needs as arrays, as a compressor does
    carry: Any  # the structure of the work's carry
    width: int  # the clients at once in the first stage
    stages: list[Stage]  # after which a client has a model of its own


def planned(work: ClientWork, shared: Tree, clients: Cohort, width: int) -> Plan | None:
    """The plan for waves of `width` clients, which depends on shapes alone; None if too little would be saved."""
    usual = clients.drawn.usual_steps
    if not usual or width == 1:
        return None
    client = jax.eval_shape(tree.take, clients, 0)
    carry = jax.eval_shape(lambda client: work.start(shared, client), client)
    leaves, matrices = jax.tree.leaves(carry), list(filter(_is_matrix, jax.tree.leaves(shared)))

    def is_enough(places: Sequence[int]) -> bool:
        return tree.nbytes([leaves[place] for place in places]) > _LEAST_SHARE * tree.nbytes(carry)

    places = [place for place, x in enumerate(leaves) if _is_matrix(x) and _pays(x, 1, usual, width)]
    if width * tree.nbytes(carry) < _LEAST_WAVE or not is_enough(places):
        return None
    start, _ = _traced(work.start, shared, client)
    step, after = _traced(work.step, shared, client, carry, jax.ShapeDtypeStruct((), jnp.int32))
    if tree.described(after) != tree.described(carry):
        return None
    finish, results = _traced(work.finish, shared, client, carry)
    if any(_low_rank.is_sharded(eqn) for program in (start, step, finish) for eqn in program.eqns):
        return None
    trial = _tried(step, len(matrices), places, first=len(step.in_avals) - len(leaves) - 1, postpones=True)

    def pays(layer: Layer, steps: int) -> bool:
        rows = sum(trial.factors[part.name].left.shape[1] for part in layer.parts if part.name in trial.factors)
        return _pays(leaves[min(layer.starts)], rows, steps, width)

    layers = [layer for layer in _layers(trial, places, _starts(start, len(matrices))) if pays(layer, usual)]
    places = [place for layer in layers for place in layer.starts]
    if not is_enough(places):
        return None
    steps = max(n for n in range(usual, math.floor(_HEADROOM * usual) + 1) if all(pays(x, n) for x in layers))
    at_end = _tried(finish, len(matrices), places, first=len(finish.in_avals) - len(leaves), postpones=False)
    formed = {place for place in places if Carried(place) in at_end.formed}
    factors = {part.name: trial.factors[part.name] for x in layers for part in x.parts if part.name in trial.factors}
    kernels = [leaves[min(layer.starts)] for layer in layers]
    longer = math.ceil(_LONGER * steps)
    ends = [steps, longer] if longer * tree.nbytes([*factors.values()]) <= 2 * tree.nbytes(kernels) else [steps]
    programs = start, step, finish, results, matrices
    return Plan(*programs, layers, factors, formed, jax.tree.structure(carry), *_stages(clients, width, ends))


def _stages(clients: Cohort, width: int, ends: list[int]) -> tuple[int, list[Stage]]:
    """The width of the first stage, and the stages that typical clients need, which end at these steps or before."""
    steps = _modelled_time.typical_cohorts(clients, width)[0]
    is_even = steps[0] <= min(ends[0], _HEADROOM * steps.mean())
    worth = int(steps[min(_TILE, width - 1)])  # a single narrow wave of longer clients can have a model each
    reached = [ends[0], *(min(end, worth) for end in ends[1:] if worth > ends[0])]
    stages = [Stage(end, _tiled(int(np.sum(steps > end)) / _LATER_WAVES)) for end in reached]
    return width if is_even else min(_tiled(width / 2, math.ceil), width), stages


def _tiled(clients: float, rounded: Callable[[float], int] = math.floor) -> int:
    """A width near this one, whose factors a GPU need not pad before it multiplies them."""
    tile = 4 * _TILE if clients >= 8 * _TILE else _TILE
    return tile * max(rounded(clients / tile), 1)


def _pays(matrix: Any, rows: int, steps: int, width: int) -> bool:
    """The cost rule: factors of T `rows` a step take no more memory than a matrix, and less time.

    A step reads a client's matrix three times and writes it once. It reads factors twice, for 4 T operations each.
    """
    numbers, itemsize = steps * rows * sum(matrix.shape), matrix.dtype.itemsize
    saved = 4 * matrix.size * itemsize - numbers * (2 * itemsize + 4 * rows / _OPERATIONS_A_BYTE)
    return numbers <= matrix.size and width * saved > _LAUNCHES


def _is_matrix(x: Any) -> bool:
    """Whether a leaf may be part of a sum. In 16 bits, the rounding of each step would belong to the result."""
    return getattr(x, "ndim", 0) == 2 and x.size > 1 and x.dtype in (jnp.float32, jnp.float64)


def _traced(function: Callable, shared: Tree, *arguments: Tree) -> tuple[ClosedJaxpr, Tree]:
    """The program and the shapes of `function(shared, *arguments)`; of `shared`, only the matrices are inputs."""

    def of_matrices(matrices: list, *arguments: Tree) -> Tree:
        remaining = iter(matrices)
        return function(jax.tree.map(lambda x: next(remaining) if _is_matrix(x) else x, shared), *arguments)

    matrices = list(filter(_is_matrix, jax.tree.leaves(shared)))
    program, shapes = jax.make_jaxpr(of_matrices, return_shape=True)(matrices, *arguments)
    return _low_rank.opened(program), shapes


def _starts(start: ClosedJaxpr, matrices: int) -> dict[int, Sum]:
    """The leaves of the carry that begin as a shared matrix or as zeros."""
    makers, inputs, starts = dataflow.Dataflow.of(start).maker, start.jaxpr.invars[:matrices], {}
    for place, result in enumerate(start.jaxpr.outvars):
        if _factors.is_zero(result, makers):
            starts[place] = Sum()
        elif result in inputs:
            starts[place] = Sum.of(Global(inputs.index(result)))
    return starts


class _Trial(NamedTuple):
    """What a program does with some matrices of the carry."""

    sums: dict[int, list[Part]]  # the parts of each result that is a `Sum`, by its place
    formed: set[Hashable]
    factors: dict[Any, Factors]


def _tried(program: ClosedJaxpr, matrices: int, places: Sequence[int], *, first: int, postpones: bool) -> _Trial:
    """Runs a program on shapes, with a part for each of some `places` in the carry, which begins at input `first`."""
    avals: list[Any] = program.in_avals
    shapes = {avals[first + place].shape[::order] for place in places for order in (1, -1)}
    names: dict[int, Hashable] = {place: Global(place) for place in range(matrices) if avals[place].shape in shapes}
    names |= {first + place: Carried(place) for place in places}
    postponed = [v for v, sizes in _low_rank.contractions(program).items() if postpones and sizes[1:] in shapes]
    trial = _Trial({}, set(), {})

    def run(*operands: jax.Array) -> list[Factors | None]:
        evaluation = Evaluation(program, Parts({name: operands[i] for i, name in names.items()}), set(postponed))
        results = evaluation.run([Sum.of(names[i]) if i in names else x for i, x in enumerate(operands)])
        trial.sums.update({place: list(x.coefficients()) for place, x in enumerate(results) if isinstance(x, Sum)})
        trial.formed.update(evaluation.formed)
        return [evaluation.parts.get(v) for v in postponed]

    factors = jax.eval_shape(run, *avals)
    return trial._replace(factors={v: x for v, x in zip(postponed, factors, strict=True) if x is not None})


def _layers(trial: _Trial, places: Sequence[int], starts: dict[int, Sum]) -> list[Layer]:
    """Groups the matrices that read each other or the same contraction, and keeps the groups that are never formed."""
    groups: list[set[Hashable]] = []
    for place, parts in trial.sums.items():
        group = {Carried(place), *(part.name for part in parts if not isinstance(part.name, Global))}
        joined = group.union(*(other for other in groups if other & group))
        groups = [*(other for other in groups if not other & group), joined]
    layers = []
    for group in groups:
        members = sorted(name.place for name in group if isinstance(name, Carried))
        if group & trial.formed or not all(x in places and x in starts and x in trial.sums for x in members):
            continue
        parts = [part for place in members for part in (*starts[place].coefficients(), *trial.sums[place])]
        if not any(isinstance(part.name, Carried) and part.is_transposed for part in parts):
            added = tuple(dict.fromkeys(part for part in parts if not isinstance(part.name, Carried)))
            layers += [Layer({place: starts[place] for place in members}, added)] if added else []
    return layers
