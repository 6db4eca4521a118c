"""Chooses the weights that the axis "tensor" splits, from the program of a loss.

Splitting one dimension of a weight forces splits of other arrays, as far as operations keep the dimension: its
*region*. That of a hidden layer's units holds the columns of one matrix, its bias, and the rows of the next matrix.
That of attention holds the heads of queries, keys and values, and the rows of the output's matrix. The regions that
send the fewest bytes for each byte of their weights are taken first, which gives the plan of Megatron-LM (Shoeybi et
al. 2019, arXiv:1909.08053). No region holds a convolution; these get their own examples instead (Krizhevsky 2014,
arXiv:1404.5997).
"""

import collections
import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import operations
from jfed._jax.dataflow import Dataflow, variables
from jfed._jax.operations import Kind
from jfed.parallel._traced import rules, tracing
from jfed.parallel._traced.splits import PARTIAL, Split, can_split, is_padded
from jfed.tree import nbytes

_MOST_FUSED = 4  # matrices in one, as for the gates of an LSTM
_FEW = 0.05  # of the bytes of all weights, whose splits matter little


class Choice(NamedTuple):
    """What the axis "tensor" splits."""

    weights: list[Split | None]
    has_convolutions: bool  # so that the batch is split too
    undivided: "Undivided | None" = None


class Undivided(NamedTuple):
    """A size, such as a number of heads, for which the devices cannot take the best plan."""

    weight: int  # the place of one that is split otherwise, or not at all
    length: int


class Sides(NamedTuple):
    """The dimensions of a matrix; along any other it is a stack of matrices."""

    inputs: tuple[int, ...]
    outputs: tuple[int, ...]


class _Region(NamedTuple):
    splits: dict[Any, Split]  # by variable
    sent: int  # bytes that are added up over devices, forward and backward
    is_closed: bool  # no array of it must be gathered


def choose(
    forward: ClosedJaxpr, count: int, size: int, fixed: Mapping[int, Split | None], *, pads: bool = True
) -> Choice:
    """Chooses a split for each weight.

    Args:
      forward: the program of the loss, whose first inputs are the weights.
      count: their number.
      size: the number of devices.
      fixed: the user's choices, by the weight's place.
      pads: whether a dimension that the devices do not divide may be padded.

    Returns:
      The splits, and whether the model has convolutions.
    """
    program = _straight(forward)
    graph = _Graph(program, count, size, pads=pads)
    taken, _ = graph.taken(fixed)
    # A matrix between arrays that stay whole is split by itself, by rows if that is possible.
    alone = {v: splits[0] for v, splits in graph.matrices.items() if splits}
    splits = [(alone | taken).get(v) for v in graph.weights]
    undivided = None if fixed else _undivided(_Graph(program, count, 1, pads=False), taken, size)
    return Choice(splits, graph.has_convolutions, undivided)


def hidden_matrices(forward: ClosedJaxpr, count: int) -> dict[int, Sides]:
    """The first `count` inputs of a loss that only matrix products read, except the head, which may be frozen."""
    program = tracing.without_barriers(_straight(forward))
    graph, order = _Graph(program, count, 1, pads=False), {id(eqn): place for place, eqn in enumerate(program.eqns)}
    sides, last_use = {}, {}
    for i, weight in enumerate(graph.weights):
        uses: dict[int, Any] = {split.dim: graph.uses(weight, split) for split in graph.matrices[weight]}
        eqns = [eqn for own in uses.values() for eqn, _ in own]
        last_use[i] = max((order[id(eqn)] for eqn in eqns), default=-1)
        ways = {dim: way for dim, ((_, way), *_) in uses.items()}
        inputs = tuple(sorted(dim for dim, way in ways.items() if PARTIAL in way.results))
        outputs = tuple(sorted(dim for dim, way in ways.items() if sum(map(bool, way.operands)) == 1))
        if inputs and outputs and all(operations.kind(eqn) & Kind.MATRIX_PRODUCT for eqn in eqns):
            sides[i] = Sides(inputs, outputs)
    frozen = [order[id(eqn)] for eqn in program.eqns if graph.has_frozen_matrix(eqn)]
    head = max([*last_use.values(), *frozen], default=-1)
    return {i: own for i, own in sides.items() if last_use[i] < head}


def stacked_vectors(forward: ClosedJaxpr, count: int) -> list[int]:
    """Those of the first `count` inputs of a loss that have several axes, but are read one vector at a time."""
    program, readers = tracing.without_barriers(_straight(forward)), collections.defaultdict(list)
    for eqn in program.eqns:
        for v in variables(eqn.invars):
            readers[v].append(eqn)

    def is_read_as_vectors(v: Any) -> bool:
        return v.aval.ndim < 2 or all(_selects(eqn) and all(map(is_read_as_vectors, eqn.outvars)) for eqn in readers[v])

    weights: list[Any] = program.jaxpr.invars[:count]
    return [i for i, v in enumerate(weights) if v.aval.ndim > 1 and readers[v] and is_read_as_vectors(v)]


def _selects(eqn: JaxprEqn) -> bool:
    """Whether an operation only takes or rearranges entries, without flattening a matrix."""
    if not operations.kind(eqn) & (Kind.VIEW | Kind.MOVE):
        return False
    operand, *_, result = (v.aval for v in _atoms(eqn))
    return result.ndim > 1 or result.size <= max(operand.shape, default=1)


def _straight(program: ClosedJaxpr) -> ClosedJaxpr:
    return tracing.without_loops(tracing.without_branches(tracing.without_calls(program)))


def _undivided(ideal: "_Graph", taken: Mapping[Any, Split | None], size: int) -> Undivided | None:
    """Holds a choice against that of a graph in which all sizes can be divided."""
    _, regions = ideal.taken({})
    missed = []
    for region in regions:
        length = math.gcd(*(split.period for split in region.splits.values()))
        own = [(i, v) for i, v in enumerate(ideal.weights) if v in region.splits]
        missed += [(nbytes(v.aval), -i, length) for i, v in own if length % size and taken.get(v) != region.splits[v]]
    if sum(size for size, *_ in missed) <= _FEW * nbytes([v.aval for v in ideal.weights]):
        return None
    _, place, length = max(missed)
    return Undivided(-place, length)


class _Graph:
    """The arrays that depend on weights, with the operations around each."""

    def __init__(self, program: ClosedJaxpr, count: int, size: int, *, pads: bool):
        flow, inputs = Dataflow.of(program), program.jaxpr.invars
        self.weights, self._size, self._pads = inputs[:count], size, pads
        self._trained, self._of_batch = flow.depending_on(self.weights), flow.depending_on(inputs[count:])
        self._around: dict[Any, list[tuple[JaxprEqn, int]]] = collections.defaultdict(list)
        for eqn in flow.eqns:
            for position, v in enumerate(_atoms(eqn)):
                if self._is_trained(v):
                    self._around[v].append((eqn, position))
        self.has_convolutions = any(operations.kind(eqn) & Kind.CONVOLUTION for eqn in flow.eqns)
        self.matrices = {v: self._splits_of_matrix(v) for v in self.weights}

    def taken(self, fixed: Mapping[int, Split | None]) -> tuple[dict[Any, Split | None], list[_Region]]:
        """The splits of the user's and of the cheapest regions that agree with each other, and these regions."""
        splits: dict[Any, Split | None] = {self.weights[i]: split for i, split in fixed.items()}
        asked_for, regions = [self.region(v, split) for v, split in splits.items() if split is not None], []
        for region in [*asked_for, *sorted(self.regions(), key=self.cost)]:
            if region.is_closed and all(splits.get(v, split) == split for v, split in region.splits.items()):
                splits |= region.splits
                regions.append(region)
        return splits, regions

    def regions(self) -> Iterator[_Region]:
        """The region of each dimension of each matrix, also as several fused ones."""
        seen: set[tuple] = set()
        for v, splits in self.matrices.items():
            for dim, length in splits:
                for fused in range(1, _MOST_FUSED + 1):
                    split = Split(dim, length // fused)
                    if (fused == 1 or length % (fused * self._size) == 0) and (v, split) not in seen:
                        region = self.region(v, split)
                        seen.update(region.splits.items())
                        yield region

    def region(self, start: Any, split: Split) -> _Region:
        """Follows a split through all operations that keep it, forward and backward."""
        splits, open_, summed, is_closed = {start: split}, [start], set(), True
        while open_ and is_closed:
            v = open_.pop()
            for eqn, position in self._around[v]:
                way = rules.way_with(eqn, position, splits[v], self._size)
                if way is None or operations.kind(eqn) & Kind.CONVOLUTION:
                    is_closed = False
                    continue
                for atom, placement in zip(_atoms(eqn), (*way.operands, *way.results), strict=True):
                    if not self._is_trained(atom):  # a mask or a constant is sliced for nothing
                        continue
                    if not isinstance(placement, Split):  # the gradient of a whole operand is a partial sum
                        summed.update([atom] if placement is PARTIAL or atom in self._of_batch else [])
                    elif atom not in splits:
                        splits[atom] = placement
                        open_.append(atom)
                    elif splits[atom] != placement:
                        is_closed = False
        return _Region(splits, sum(nbytes(v.aval) for v in summed), is_closed)

    def cost(self, region: _Region) -> float:
        """The bytes that a region sends for each byte of its weights."""
        return region.sent / sum(nbytes(v.aval) for v in self.weights if v in region.splits)

    def has_frozen_matrix(self, eqn: JaxprEqn) -> bool:
        """Whether an operation multiplies the model's activations by a constant matrix."""
        if not operations.kind(eqn) & Kind.MATRIX_PRODUCT or not any(map(self._is_trained, eqn.invars)):
            return False
        return any(v.aval.ndim > 1 for v in variables(eqn.invars) - self._trained - self._of_batch)

    def _is_trained(self, atom: Any) -> bool:
        return not hasattr(atom, "val") and atom in self._trained

    def _splits_of_matrix(self, weight: Any) -> list[Split]:
        """The dimensions of a weight along which a product or an embedding can use its parts; summed ones first."""
        lengths = enumerate(weight.aval.shape if weight.aval.ndim > 1 else ())
        splits = [Split(dim, length) for dim, length in lengths if length > 1 and can_split(length, self._size)]
        splits = [split for split in splits if self._pads or not is_padded(split, self._size)]
        ways = {split: [way for _, way in self.uses(weight, split)] for split in splits}
        usable = [split for split in splits if ways[split] and all(ways[split])]
        return sorted(usable, key=lambda split: all(way and PARTIAL not in way.results for way in ways[split]))

    def uses(self, v: Any, split: Split) -> list[tuple[JaxprEqn, rules.Way | None]]:
        """The products and lookups that read a split array, also after it is transposed or scaled, with their ways."""
        ways: list[tuple[JaxprEqn, rules.Way | None]] = []
        for eqn, position in self._around[v]:
            if position >= len(eqn.invars):
                continue
            way = rules.way_with(eqn, position, split, self._size)
            if operations.kind(eqn) & (Kind.MATRIX_PRODUCT | Kind.LOOKUP):
                ways.append((eqn, way))
            elif way is None or not self._of_batch.isdisjoint(eqn.outvars):
                ways.append((eqn, None))
            else:
                pairs = zip(eqn.outvars, way.results, strict=True)
                ways += [x for result, new in pairs if isinstance(new, Split) for x in self.uses(result, new)]
        return ways


def _atoms(eqn: JaxprEqn) -> tuple:
    return *eqn.invars, *eqn.outvars
