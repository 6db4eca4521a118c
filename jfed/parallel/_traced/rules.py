"""For each operation, the ways in which devices can compute it on their parts of its operands.

Dimensions with the same label are split together. If no result has the label, each device gets a partial sum. An
operation without a way is computed whole by every device.
"""

import functools
import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import JaxprEqn

from jfed._jax import kernels, operations, programs
from jfed._jax.axes import INDEXED, RAGGED, Grouped, Labels, Operation, keeps_places, others
from jfed._jax.operations import Kind
from jfed.parallel._traced import splits
from jfed.parallel._traced.splits import PARTIAL, Axis, Placement, Split

_EXTREMES = {"reduce_max": lax.pmax, "reduce_min": lax.pmin}
_SUMS = ("add", "add_any", "sub", "concatenate")  # linear in all operands together
_ANY_INDICES = {"indices_are_sorted": False, "unique_indices": False}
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
    if splits.is_padded(split, size):
        return way_along(eqn, position, split.dim, looks_up=True)
    op = operations.of(eqn)
    if op.name == "reshape":
        return _way_of_reshape(op, position, split, size)
    labels = operations.labels(op)
    label = None if labels is None else labels[position][split.dim]
    if labels is None or label is None:
        return None
    if isinstance(label, Grouped):
        return _way_of_groups(op, labels, len(eqn.invars), position, split, size)
    return _way_by_label(eqn, op, labels, label, split)


def way_along(eqn: Any, position: int, dim: int, *, looks_up: bool = False) -> Way | None:
    """The way for parts of any lengths along a dimension, which the operation must keep as it is or reduce.

    Args:
      eqn: the operation.
      position: among its operands and then its results.
      dim: of the array there.
      looks_up: whether it may also be the dimension in which a table's rows are looked up.

    Returns:
      The placements of all operands and results; None if there is no such way.
    """
    op = operations.of(eqn)
    split = Split(dim, op.shapes[position][dim])
    if op.name == "reshape":
        way: Any = _way_of_reshape(op, position, split, 1)
        other = way and (*way.operands, *way.results)[1 - position]
        return way if way and other.period == op.shapes[1 - position][other.dim] == split.period else None
    labels = None if op.name in kernels.NAMES else operations.labels(op)
    label = None if labels is None else labels[position][dim]
    if labels is None or not (keeps_places(label) or (looks_up and label == INDEXED)):
        return None
    return _way_by_label(eqn, op, labels, label, split)


def ragged_split(eqn: Any) -> Split | None:
    """The split of the rows that a ragged product divides into groups; None for other operations."""
    labels = operations.labels(operations.of(eqn)) if eqn.primitive.name == operations.RAGGED_PRODUCT else None
    if labels is None:
        return None
    dim = labels[0].index(RAGGED)
    return Split(dim, eqn.invars[0].aval.shape[dim])


def _way_by_label(eqn: Any, op: Operation, labels: Labels, label: Hashable, split: Split) -> Way | None:
    count = len(eqn.invars)
    placements: list[Placement] = [Split(dims.index(label), split.period) if label in dims else None for dims in labels]
    lengths = [shape[dims.index(label)] for shape, dims in zip(op.shapes, labels, strict=True) if label in dims]
    if any(length % split.period or not length for length in (*lengths, *_offsets(op, split.dim))):
        return None
    if label in (INDEXED, RAGGED) and split.period != lengths[0]:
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
    is_linear = (name in _LINEAR_IN_FIRST or operations.kind(eqn) & Kind.VIEW) and not eqn.params.get("is_compressed")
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
    if split == way.operands[0] == ragged_split(eqn):
        operands = [*operands[:2], _own_group_sizes(operands[2], split.period // axis.size, axis)]
    if splits.is_padded(split, axis.size):
        eqn, operands = _without_padding(eqn, way, operands, axis)
    results = programs.bound(with_lengths(eqn, way, functools.partial(splits.share, size=axis.size)), operands)
    return [_EXTREMES[name](results[0], axis.name)] if name in _EXTREMES and way.results == (None,) else results


def with_lengths(eqn: JaxprEqn, way: Way, part_of: Callable[[int], int]) -> JaxprEqn:
    """The operation for parts of its arrays; `part_of` maps a length or an offset along their dimension to a part's."""
    return eqn.replace(params=eqn.params | _local_params(eqn, way, part_of))


def _local_params(eqn: Any, way: Way, part_of: Callable[[int], int]) -> dict[str, Any]:
    """The parameters that hold lengths."""

    def local_shape(shape: tuple[int, ...], x: Placement) -> tuple[int, ...]:
        return splits.replaced(shape, x.dim, part_of(shape[x.dim])) if isinstance(x, Split) else shape

    name, of, first = eqn.primitive.name, eqn.params, way.operands[0]
    if name in ("broadcast_in_dim", "reshape"):
        shape = local_shape(eqn.outvars[0].aval.shape, way.results[0])
        return {"shape" if name == "broadcast_in_dim" else "new_sizes": shape}
    if name == kernels.PALLAS:
        op = operations.of(eqn)
        return kernels.pallas_parameters(op, list(map(local_shape, op.shapes, (*way.operands, *way.results))))
    if not isinstance(first, Split):
        return {}
    if name == "slice":
        return {key: local_shape(of[key], first) for key in ("start_indices", "limit_indices")}
    if name in ("dynamic_slice", "gather") and of["slice_sizes"][first.dim] > 1:
        return {"slice_sizes": local_shape(of["slice_sizes"], first)}
    if name == "split" and of["axis"] == first.dim:
        return {"sizes": tuple(map(part_of, of["sizes"]))}
    if name == "pad":
        low, high, _ = of["padding_config"][first.dim]
        config = list(of["padding_config"])
        config[first.dim] = part_of(low), part_of(high), 0
        return {"padding_config": tuple(config)}
    return {}


def _without_padding(eqn: Any, way: Way, operands: list, axis: Axis) -> tuple[JaxprEqn, list]:
    """Fills the padding with what changes no result. Products need that too: in float16 they scale by all entries."""
    if eqn.params.keys() >= _ANY_INDICES.keys():
        eqn = eqn.replace(params=eqn.params | _ANY_INDICES)
    if all(isinstance(x, Split) for x in way.results) and not operations.kind(eqn) & Kind.PRODUCT:
        return eqn, operands
    fill = 0
    if eqn.primitive.name in _EXTREMES:
        lowest, highest = _range_of(eqn.outvars[0].aval.dtype)
        fill = lowest if eqn.primitive.name == "reduce_max" else highest
    return eqn, [splits.masked(x, placement, axis, fill) for x, placement in zip(operands, way.operands, strict=True)]


def _range_of(dtype: Any) -> tuple[Any, Any]:
    if jnp.issubdtype(dtype, jnp.integer):
        return dtype.type(jnp.iinfo(dtype).min), dtype.type(jnp.iinfo(dtype).max)
    return (False, True) if dtype == np.bool_ else (-np.inf, np.inf)


def _own_group_sizes(sizes: jax.Array, rows: int, axis: Axis) -> jax.Array:
    """How many of a device's rows lie in each group of a ragged product."""
    counts = lax.convert_element_type(sizes, np.int32)
    ends = lax.cumsum(counts) - lax.axis_index(axis.name) * rows
    first, last = (lax.clamp(np.int32(0), bound, np.int32(rows)) for bound in (ends - counts, ends))
    return lax.convert_element_type(last - first, sizes.dtype)


def _is_indexed(eqn: JaxprEqn, split: Split) -> bool:
    labels = operations.labels(operations.of(eqn))
    return labels is not None and labels[0][split.dim] == INDEXED


def _by_own_rows(eqn: Any, split: Split, operands: list, axis: Axis) -> list:
    """A gather from a table whose rows are split, or a scatter into one: a device heeds the indices of its rows."""
    table, indices, *updates = operands
    dims, rows = eqn.params["dimension_numbers"], splits.share(split.period, axis.size)
    column = (dims.scatter_dims_to_operand_dims if updates else dims.start_index_map).index(split.dim)
    indices = lax.convert_element_type(indices, np.int32)
    rank, index = lax.axis_index(axis.name), lax.index_in_dim(indices, column, indices.ndim - 1, keepdims=False)
    if splits.is_padded(split, axis.size):  # no index may reach the padding
        beyond = rows * axis.size if eqn.params["mode"] == lax.GatherScatterMode.FILL_OR_DROP else split.period - 1
        index = lax.select(index < split.period, index, lax.full_like(index, beyond))
    # The first and the last device own the indices that are out of range, and treat them by the operation's mode.
    is_own = lax.clamp(np.int32(0), lax.div(index, np.int32(rows)), np.int32(axis.size - 1)) == rank
    own_index = lax.expand_dims(lax.select(is_own, index - rank * rows, lax.full_like(index, 0)), [index.ndim])
    indices = lax.dynamic_update_slice_in_dim(indices, own_index, column, indices.ndim - 1)
    eqn = eqn.replace(params=eqn.params | _ANY_INDICES)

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
        if period > 1 and not rest and period % size == 0 and length % period == 0:
            ends = (split, Split(dim, period))[:: -1 if position else 1]
            return Way(ends[:1], ends[1:])
    return None


def _offsets(op: Operation, dim: int) -> list[int]:
    """The positive distances by which an operation moves entries along a dimension."""
    if op.name == "slice":
        return list(filter(None, [op.params["start_indices"][dim]]))
    return list(filter(None, map(abs, op.params["padding_config"][dim][:2]))) if op.name == "pad" else []
