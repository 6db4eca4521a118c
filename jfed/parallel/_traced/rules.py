"""For each operation, the ways in which devices can compute it on their parts of its operands.

Dimensions with the same label are split together. If no result has the label, each device gets a partial sum. An
operation without a way is computed whole by every device.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import lax
from jax.extend.core import JaxprEqn

from jfed._jax import kernels, operations, programs
from jfed._jax.axes import INDEXED, Grouped, Labels, Operation, others
from jfed._jax.operations import Kind
from jfed.parallel._traced.splits import PARTIAL, Axis, Placement, Split, local_shape

_EXTREMES = {"reduce_max": lax.pmax, "reduce_min": lax.pmin}
_SUMS = ("add", "add_any", "sub", "concatenate")  # linear in all operands together
MARK = "jfed_stage"
"""The primitive by which `stages` marks a value; it returns its operand."""

# With views, the operations that are linear in their first operand.
_LINEAR_IN_FIRST = {MARK, *"all_gather div dynamic_slice neg psum reduce_scatter reduce_sum rev slice".split()}


class Way(NamedTuple):
    """Placements of an operation's operands, and those in which its results then come."""

    operands: tuple[Placement, ...]
    results: tuple[Placement, ...]


def way_with(eqn: Any, position: int, split: Split, size: int) -> Way | None:
    """The way in which one operand or result is split as given; None if there is none.

    Args:
      eqn: the operation.
      position: among its operands and then its results.
      split: the placement there.
      size: the number of devices.

    Returns:
      The placements of all operands and results.
    """
    op, count = operations.of(eqn), len(eqn.invars)
    if op.name == "reshape":
        return _way_of_reshape(op, position, split, size)
    labels = operations.labels(op)
    label = None if labels is None else labels[position][split.dim]
    if labels is None or label is None:
        return None
    if isinstance(label, Grouped):
        return _way_of_groups(op, labels, count, position, split, size)
    placements: list[Placement] = [Split(dims.index(label), split.period) if label in dims else None for dims in labels]
    lengths = [shape[dims.index(label)] for shape, dims in zip(op.shapes, labels, strict=True) if label in dims]
    if any(length % split.period or not length for length in (*lengths, *_offsets(op, split.dim))):
        return None
    if label == INDEXED and split.period != lengths[0]:
        return None
    if op.name not in _EXTREMES and not any(placements[count:]):
        if jax.dtypes.issubdtype(eqn.outvars[0].aval.dtype, jax.dtypes.prng_key):
            return None
        placements[count:] = [PARTIAL] * len(eqn.outvars)
        if op.name == "scatter-add":  # adds to its first operand
            placements[0] = PARTIAL
    return _way_of(placements, count)


def _way_of(placements: Sequence[Placement], operands: int) -> Way:
    """Beside a split result, one without the label is a partial sum, as the gradient of a shared bias is."""
    results = placements[operands:]
    return Way(tuple(placements[:operands]), tuple(x or PARTIAL for x in results) if any(results) else tuple(results))


def _way_of_groups(op: Operation, labels: Labels, operands: int, position: int, split: Split, size: int) -> Way | None:
    """Each device takes the same share of all dimensions with a `Grouped` label."""
    label = labels[position][split.dim]
    dims = [own.index(label) if label in own else None for own in labels]
    shares = [None if dim is None else Split(dim, shape[dim]) for dim, shape in zip(dims, op.shapes, strict=True)]
    is_even = all(share.period % size == 0 for share in shares if share)
    return _way_of(shares, operands) if is_even and shares[position] == split else None


def way_of_partial_sums(eqn: Any, are_partial: Sequence[bool]) -> Way | None:
    """The way in which a linear operation works on partial sums, unless more bytes would then have to be added up."""
    name, result = eqn.primitive.name, eqn.outvars[0].aval
    terms = [v.aval for v, is_partial in zip(eqn.invars, are_partial, strict=True) if is_partial]
    is_linear = name in _LINEAR_IN_FIRST or operations.kind(eqn) & Kind.VIEW
    if name in _SUMS:
        operands = [True] * len(are_partial)
    elif len(terms) == 1 and (name == "mul" or (is_linear and are_partial[0])):
        operands = list(are_partial)
    else:
        return None
    keeps_digits = result.dtype == terms[0].dtype and (name != "div" or result.dtype.kind not in "iu")
    if len(eqn.outvars) > 1 or result.size > sum(x.size for x in terms) or not keeps_digits:
        return None
    return Way(tuple(PARTIAL if is_partial else None for is_partial in operands), (PARTIAL,))


def computed(eqn: Any, way: Way, operands: list, axis: Axis) -> list:
    """A device's parts of the results of an operation, from its parts of the operands."""
    name, split = eqn.primitive.name, next((x for x in (*way.operands, *way.results) if isinstance(x, Split)), None)
    if split is None:
        return programs.bound(eqn, operands)
    if name in ("gather", "scatter-add") and way.operands[0] == split and _is_indexed(eqn, split):
        return _by_own_rows(eqn, split, operands, axis)
    results = programs.bound(eqn.replace(params=eqn.params | _local_params(eqn, way, axis.size)), operands)
    return [_EXTREMES[name](results[0], axis.name)] if name in _EXTREMES and way.results == (None,) else results


def _local_params(eqn: Any, way: Way, size: int) -> dict[str, Any]:
    """The parameters that hold lengths, for a device's parts."""
    name, of, first = eqn.primitive.name, eqn.params, way.operands[0]
    if name in ("broadcast_in_dim", "reshape"):
        shape = local_shape(eqn.outvars[0].aval.shape, way.results[0], size)
        return {"shape" if name == "broadcast_in_dim" else "new_sizes": shape}
    if name == kernels.PALLAS:
        op, placements = operations.of(eqn), (*way.operands, *way.results)
        shapes = [local_shape(shape, x, size) for shape, x in zip(op.shapes, placements, strict=True)]
        return kernels.pallas_parameters(op, shapes)
    if not isinstance(first, Split):
        return {}
    if name == "slice":
        return {key: local_shape(of[key], first, size) for key in ("start_indices", "limit_indices")}
    if name in ("dynamic_slice", "gather") and of["slice_sizes"][first.dim] > 1:
        return {"slice_sizes": local_shape(of["slice_sizes"], first, size)}
    if name == "split" and of["axis"] == first.dim:
        return {"sizes": tuple(length // size for length in of["sizes"])}
    if name == "pad":
        low, high, _ = of["padding_config"][first.dim]
        config = list(of["padding_config"])
        config[first.dim] = low // size, high // size, 0
        return {"padding_config": tuple(config)}
    return {}


def _is_indexed(eqn: JaxprEqn, split: Split) -> bool:
    labels = operations.labels(operations.of(eqn))
    return labels is not None and labels[0][split.dim] == INDEXED


def _by_own_rows(eqn: Any, split: Split, operands: list, axis: Axis) -> list:
    """A gather from a table whose rows are split, or a scatter into one: a device heeds the indices of its rows."""
    table, indices, *updates = operands
    dims, rows = eqn.params["dimension_numbers"], split.period // axis.size
    column = (dims.scatter_dims_to_operand_dims if updates else dims.start_index_map).index(split.dim)
    indices = lax.convert_element_type(indices, np.int32)
    rank, index = lax.axis_index(axis.name), lax.index_in_dim(indices, column, indices.ndim - 1, keepdims=False)
    # The first and the last device own the indices that are out of range, and treat them by the operation's mode.
    is_own = lax.clamp(np.int32(0), lax.div(index, np.int32(rows)), np.int32(axis.size - 1)) == rank
    own_index = lax.expand_dims(lax.select(is_own, index - rank * rows, lax.full_like(index, 0)), [index.ndim])
    indices = lax.dynamic_update_slice_in_dim(indices, own_index, column, indices.ndim - 1)
    eqn = eqn.replace(params=eqn.params | {"indices_are_sorted": False, "unique_indices": False})

    def masked(x: jax.Array, window: Sequence[int]) -> jax.Array:
        mask = lax.broadcast_in_dim(is_own, x.shape, others(x.ndim, window))
        return lax.select(mask, x, lax.full_like(x, 0))

    if updates:
        return programs.bound(eqn, [table, indices, masked(updates[0], dims.update_window_dims)])
    return [masked(programs.bound(eqn, [table, indices])[0], dims.offset_dims)]


def _way_of_reshape(op: Operation, position: int, split: Split, size: int) -> Way | None:
    """Finds the dimension of the other shape in which the same entries lie on each device."""
    shape, other = op.shapes[position], op.shapes[1 - position]
    entries = split.period * math.prod(shape[split.dim + 1 :])  # of one run
    if op.params["dimensions"] is not None or not entries:
        return None
    for dim, length in enumerate(other):
        period, rest = divmod(entries, math.prod(other[dim + 1 :]))
        if period and not rest and period % size == 0 and length % period == 0:
            ends = (split, Split(dim, period))[:: -1 if position else 1]
            return Way(ends[:1], ends[1:])
    return None


def _offsets(op: Operation, dim: int) -> list[int]:
    """The positive distances by which an operation moves entries along a dimension."""
    if op.name == "slice":
        return list(filter(None, [op.params["start_indices"][dim]]))
    return list(filter(None, map(abs, op.params["padding_config"][dim][:2]))) if op.name == "pad" else []
