"""Cuts stacked weights into pieces, and the loops over them into consecutive loops, so that stages can share them out.

An operation on pieces is computed for each of them, as far as it keeps or reduces their dimension. Any other gets them
joined, which is slower and never wrong. An optimizer's program is treated alike, so it sees the whole stack.
"""

import dataclasses
import functools
import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
from jax import lax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import bodies, programs
from jfed._jax.dataflow import Dataflow, variables
from jfed._programs._inventory import multiplications_within
from jfed.parallel._traced import rules
from jfed.parallel._traced.splits import PARTIAL, Placement, Split, replaced

_REDUCTIONS = {"reduce_and": lax.bitwise_and, "reduce_or": lax.bitwise_or, "reduce_max": lax.max, "reduce_min": lax.min}


class Rows(NamedTuple):
    """Where an array is cut."""

    dim: int
    bounds: tuple[int, ...]  # from 0 to its length


@functools.partial(jax.tree_util.register_dataclass, data_fields=["arrays"], meta_fields=["dim"])
@dataclasses.dataclass(frozen=True)
class Pieces:
    """Stands for the concatenation of some arrays."""

    arrays: list[Any]
    dim: int


def rows_of(x: Any) -> Rows | None:
    """Where a value is cut; None for an array."""
    if not isinstance(x, Pieces):
        return None
    return Rows(x.dim, (0, *itertools.accumulate(piece.shape[x.dim] for piece in x.arrays)))


def cut(x: Any, rows: Rows | None) -> Any:
    """An array, its type or its pieces, cut at these rows; None joins them."""
    if rows_of(x) == rows:
        return x
    if isinstance(x, Pieces):
        return cut(lax.concatenate(x.arrays, x.dim), rows)
    assert rows is not None
    spans = itertools.pairwise(rows.bounds)
    if isinstance(x, jax.ShapeDtypeStruct | jax.core.ShapedArray):
        shapes = [replaced(x.shape, rows.dim, end - start) for start, end in spans]
        return Pieces([jax.ShapeDtypeStruct(shape, x.dtype) for shape in shapes], rows.dim)
    return Pieces([lax.slice_in_dim(x, start, end, axis=rows.dim) for start, end in spans], rows.dim)


def found_in(forward: ClosedJaxpr, weights: int) -> dict[int, int]:
    """Finds the weights of which each step of a loop takes a row, also after a cast or a transposition.

    Args:
      forward: a program without calls, whose first inputs are the weights.
      weights: their number.

    Returns:
      The dimension of the rows, by the weight's place.
    """
    flow, inputs = Dataflow.of(forward), forward.jaxpr.invars
    of_batch = flow.depending_on(inputs[weights:])
    dims: dict[Any, int] = {}
    for eqn in reversed(flow.eqns):
        loop = bodies.of(eqn)
        if isinstance(loop, bodies.Scan) and loop.length > 1 and multiplications_within(eqn):
            dims |= dict.fromkeys(variables(loop.parts(eqn.invars)[2]) - of_batch, 0)
        for position, v in enumerate(eqn.outvars, len(eqn.invars)):
            if v in dims and (way := rules.way_along(eqn, position, dims[v])):
                pairs = zip(eqn.invars, way.operands, strict=True)
                dims |= {atom: split.dim for atom, split in pairs if isinstance(split, Split) and variables(atom)}
    return {i: dims[v] for i, v in enumerate(inputs[:weights]) if v in dims}


def computed(eqn: JaxprEqn, operands: list) -> list:
    """The results of an operation, some of whose operands may be `Pieces`; so may the results."""
    position = next((i for i, x in enumerate(operands) if isinstance(x, Pieces)), None)
    if position is None:
        return programs.bound(eqn, operands)
    loop, first, name = bodies.of(eqn), operands[position], eqn.primitive.name
    if isinstance(loop, bodies.Scan):
        results = _consecutive_loops(eqn, loop, operands)
    elif name in _REDUCTIONS and first.dim in eqn.params["axes"]:
        results = [functools.reduce(_REDUCTIONS[name], [programs.bound(eqn, [x])[0] for x in first.arrays])]
    else:
        results = _for_each_piece(eqn, operands, position)
    return results or programs.bound(eqn, [cut(x, None) for x in operands])


def _for_each_piece(eqn: JaxprEqn, operands: list, position: int) -> list | None:
    """None unless the operation keeps the dimension of the pieces at a position, or sums over it."""
    rows = rows_of(operands[position])
    assert rows is not None
    way = rules.way_along(eqn, position, rows.dim)
    if way is None or PARTIAL in way.operands:
        return None
    pairs = zip(operands, way.operands, strict=True)
    alike = [cut(x, Rows(split.dim, rows.bounds) if isinstance(split, Split) else None) for x, split in pairs]
    of_each = []
    for number, (start, end) in enumerate(itertools.pairwise(rows.bounds)):
        shorter = rules.with_lengths(eqn, way, functools.partial(_length_in_piece, end - start))
        of_each.append(programs.bound(shorter, [x.arrays[number] if isinstance(x, Pieces) else x for x in alike]))
    return list(map(_combined, zip(*of_each, strict=True), way.results))


def _length_in_piece(rows: int, length: int) -> int:
    """Along a dimension that an operation keeps, its parameters have only the whole length and offsets of 0."""
    return rows if length else 0


def _combined(results: Sequence[jax.Array], placement: Placement) -> Any:
    return Pieces(list(results), placement.dim) if isinstance(placement, Split) else functools.reduce(lax.add, results)


def _consecutive_loops(eqn: JaxprEqn, loop: bodies.Scan, operands: list) -> list | None:
    """A loop for each piece of its sequences; None if they are not cut along its steps."""
    constants, carry, sequences = loop.parts(operands)
    rows = next((rows for rows in map(rows_of, sequences) if rows and rows.dim == 0), None)
    if rows is None:
        return None
    constants, carry = ([cut(x, None) for x in part] for part in (constants, carry))
    pieces = list(zip(*(cut(x, rows).arrays for x in sequences), strict=True))
    direction, stacked = -1 if loop.is_reversed else 1, []
    for piece in pieces[::direction]:
        results = programs.bound(eqn.replace(params=loop.parameters_for(len(piece[0]))), [*constants, *carry, *piece])
        carry = results[: len(carry)]
        stacked.append(results[len(carry) :])
    return [*carry, *(Pieces(list(arrays), 0) for arrays in zip(*stacked[::direction], strict=True))]
