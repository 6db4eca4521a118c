"""Describes operations as `einsum` does: each dimension of each operand and result has a label.

An operation works on the entries along a labelled dimension one by one, or reduces them if no result has the label. The
label None marks a dimension whose entries it mixes in another way. `Shifted`, `Grouped`, `INDEXED` and `RAGGED` mark
dimensions that can be split over devices, although the places of their entries change or matter.
"""

import dataclasses
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, NamedTuple

INDEXED = "indexed"
"""The label of the dimension in which a gather or a scatter looks up single rows."""

RAGGED = "ragged"
"""The label of the dimension that a product divides into groups of consecutive entries, each for another matrix."""

Labels = list[list[Hashable]]
"""For each operand and then each result, the label of each dimension."""


@dataclasses.dataclass(frozen=True)
class Shifted:
    """The label of a dimension along which entries keep their order, but move by a fixed distance or are left out."""

    dim: int


@dataclasses.dataclass(frozen=True)
class Grouped:
    """The label of dimensions whose lengths may differ, and whose equal shares belong together, as grouped heads do."""

    name: str


class Operation(NamedTuple):
    """What the rules read of an equation."""

    name: str
    params: Mapping[str, Any]
    shapes: list[tuple[int, ...]]  # of the operands, then of the results
    is_mapped: bool = False  # whether the shapes have axes of a `vmap` that the parameters do not count


def keeps_places(label: Hashable) -> bool:
    """Whether entry i of a result depends only on entry i of the operands, along the dimensions with this label."""
    return label not in (None, INDEXED, RAGGED) and not isinstance(label, Shifted | Grouped)


def others(count: int, dims: Sequence[int]) -> list[int]:
    """The dimensions below `count` that are not among `dims`."""
    return [dim for dim in range(count) if dim not in dims]


def by_letters(letters: str) -> Callable[[Operation], Labels | None]:
    """The rule for a word for each operand and result, in which "." is None. Further leading axes are those of a batch.

    >>> by_letters("bi io bo")(Operation("product", {}, [(7, 2, 3), (7, 3, 4), (7, 2, 4)]))
    [[0, 'b', 'i'], [0, 'i', 'o'], [0, 'b', 'o']]
    """
    words = letters.split()

    def rule(op: Operation) -> Labels | None:
        leading = {shape[: len(shape) - len(word)] for shape, word in zip(op.shapes, words, strict=True)}
        if len(leading) > 1:
            return None
        batch = range(len(leading.pop()))
        return [[*batch, *(None if letter == "." else letter for letter in word)] for word in words]

    return rule


def elementwise(op: Operation) -> Labels | None:
    """Operands may be scalars, and may be broadcast along dimensions of length 1."""
    result = op.shapes[-1]
    if any(len(shape) not in (0, len(result)) for shape in op.shapes):
        return None
    return [[dim if length == result[dim] else None for dim, length in enumerate(shape)] for shape in op.shapes]


# Operations whose dimensions stay in their places.


def mixing_along(parameter: str) -> Callable[[Operation], Labels]:
    """The rule for an operation that mixes entries along the dimension, or the dimensions, which a parameter names."""

    def rule(op: Operation) -> Labels:
        dims = op.params[parameter]
        return _in_place(op, mixed=dims if isinstance(dims, Sequence) else [dims])

    return rule


def shifting_along(parameter: str) -> Callable[[Operation], Labels]:
    """The rule for an operation that joins or divides arrays along the dimension which a parameter names."""
    return lambda op: _in_place(op, shifted=[op.params[parameter]])


def static_slice(op: Operation) -> Labels:
    """With a stride, entries do not keep their distances."""
    strided = [dim for dim, stride in enumerate(op.params["strides"] or ()) if stride != 1]
    return _in_place(op, mixed=strided, shifted=_shortened(*op.shapes))


def dynamic_slice(op: Operation) -> Labels:
    """Along a dimension that it takes whole, it can only start at 0."""
    return _in_place(op, mixed=_shortened(op.shapes[0], op.shapes[-1]))


def dynamic_update_slice(op: Operation) -> Labels:
    """Likewise for a dimension that it overwrites whole."""
    return _in_place(op, mixed=_shortened(op.shapes[0], op.shapes[1]))


def pad(op: Operation) -> Labels:
    """With padding between them, entries do not keep their distances."""
    config = list(enumerate(op.params["padding_config"]))
    spread = [dim for dim, (_, _, between) in config if between]
    return _in_place(op, mixed=spread, shifted=[dim for dim, (low, high, _) in config if low or high])


def tile(op: Operation) -> Labels:
    """It keeps the dimensions that it does not repeat."""
    return _in_place(op, mixed=_shortened(op.shapes[1], op.shapes[0]))


def top_k(op: Operation) -> Labels:
    """Without the parameter, it works along the last dimension."""
    return _in_place(op, mixed=[op.params.get("axis", len(op.shapes[0]) - 1)])


def windows(op: Operation) -> Labels:
    """A pool, or its gradient, keeps the dimensions in which its windows are single entries."""
    steps = [op.params[name] for name in ("window_dimensions", "window_strides", "base_dilation") if name in op.params]
    mixed = [dim for dim, pads in enumerate(op.params["padding"]) if any(pads) or any(x[dim] != 1 for x in steps)]
    return _in_place(op, mixed=mixed)


def _in_place(op: Operation, *, mixed: Sequence[int] = (), shifted: Sequence[int] = ()) -> Labels:
    def label(dim: int) -> Hashable:
        if dim in mixed:
            return None
        return Shifted(dim) if dim in shifted else dim

    return [list(map(label, range(len(shape)))) for shape in op.shapes]


def _shortened(whole: Sequence[int], part: Sequence[int]) -> list[int]:
    return [dim for dim, length in enumerate(whole) if part[dim] != length]


# Operations that add, drop or reorder dimensions.


def reduction(op: Operation, *, in_parts: bool = False) -> Labels:
    """With `in_parts`, devices can reduce their parts of a dimension, and then combine the results."""
    return _without(op, op.params["axes"], keeps_labels=in_parts)


def squeeze(op: Operation) -> Labels:
    """It drops dimensions of length 1."""
    return _without(op, op.params["dimensions"])


def unstack(op: Operation) -> Labels:
    """Each result is one entry along a dimension."""
    return _without(op, [op.params["axis"]])


def _without(op: Operation, dims: Sequence[int], *, keeps_labels: bool = False) -> Labels:
    """The results lack some dimensions of the operand."""
    rank = len(op.shapes[0])
    of_operand: list[Hashable] = [dim if keeps_labels or dim not in dims else None for dim in range(rank)]
    of_result: list[Hashable] = [*others(rank, dims)]
    return [of_operand, *[of_result] * (len(op.shapes) - 1)]


def stack(op: Operation) -> Labels:
    """Each operand is one entry along a new dimension."""
    rank, axis = len(op.shapes[-1]), op.params["axis"]
    of_operand: list[Hashable] = [*others(rank, [axis])]
    return [*[of_operand] * (len(op.shapes) - 1), [None if dim == axis else dim for dim in range(rank)]]


def broadcast(op: Operation) -> Labels:
    """It adds dimensions, and repeats those of length 1."""
    operand, result = op.shapes
    pairs = zip(op.params["broadcast_dimensions"], operand, strict=True)
    return [[dim if length == result[dim] else None for dim, length in pairs], [*range(len(result))]]


def transpose(op: Operation) -> Labels:
    """It reorders dimensions."""
    return [[*range(len(op.shapes[0]))], [*op.params["permutation"]]]


# Products and lookups.


def matrix_product(op: Operation) -> Labels:
    """The result has the batch dimensions, and then the free ones of each operand."""
    summed, batch = op.params["dimension_numbers"]
    labels: Labels = []
    result: list[Hashable] = [("batch", i) for i in range(len(batch[0]))]
    for side, shape in enumerate(op.shapes[:2]):
        shared = {dim: ("sum", i) for i, dim in enumerate(summed[side])}
        shared |= {dim: ("batch", i) for i, dim in enumerate(batch[side])}
        labels.append([shared.get(dim, (side, dim)) for dim in range(len(shape))])
        result += [(side, dim) for dim in range(len(shape)) if dim not in shared]
    return [*labels, result]


def ragged_product(op: Operation) -> Labels | None:
    """The groups are a dimension of the second operand, or of the result if the ragged dimension is summed."""
    numbers = op.params["ragged_dot_dimension_numbers"]
    if len(op.shapes[2]) > 1 or any(numbers.dot_dimension_numbers[1]) or op.params["group_offset"] is not None:
        return None
    left, right, result = matrix_product(op._replace(params={"dimension_numbers": numbers.dot_dimension_numbers}))
    groups = [right[dim] for dim in numbers.rhs_group_dimensions]
    result = [label for label in result if label not in groups] if groups else [None, *result]
    renamed = {left[numbers.lhs_ragged_dimensions[0]]: RAGGED} | dict.fromkeys(groups)
    return [[renamed.get(label, label) for label in dims] for dims in (left, right, [None], result)]


def convolution(op: Operation) -> Labels:
    """It mixes the spatial dimensions, and those that are divided into groups."""
    by_batch, by_feature = op.params["batch_group_count"] > 1, op.params["feature_group_count"] > 1
    batch, inputs = None if by_batch else "batch", None if by_feature else "inputs"
    outputs = None if by_batch or by_feature else "outputs"
    labels: Labels = [[None] * len(shape) for shape in op.shapes]
    pairs = (batch, inputs), (outputs, inputs), (batch, outputs)
    for dims, (first, second, *_), pair in zip(labels, op.params["dimension_numbers"], pairs, strict=True):
        dims[first], dims[second] = pair
    return labels


def gather(op: Operation) -> Labels:
    """It is linear in its table."""
    return _looked_up(op.shapes, op.params["dimension_numbers"], is_linear=True)


def scatter(op: Operation, *, is_sum: bool) -> Labels:
    """Its result has the labels of its table."""
    table, *given = _looked_up(op.shapes[:3], op.params["dimension_numbers"], is_linear=is_sum)
    if not is_sum:  # the writes of several devices to one table do not add up
        given = [[label if label in table else None for label in dims] for dims in given]
    return [table, *given, table]


def _looked_up(shapes: Sequence[tuple[int, ...]], dims: Any, *, is_linear: bool) -> Labels:
    """Labels of a table, of indices, and of the windows at these; `dims` are the five of a gather, in its order."""
    (table, indices, windows), (in_window, collapsed, indexed, batch, batch_of_indices) = shapes, dims
    of_indices: list[Hashable] = [*(("index", dim) for dim in range(len(indices) - 1)), None]
    of_table: list[Hashable] = [None] * len(table)
    of_windows: list[Hashable] = [None] * len(windows)
    for dim, label in zip(others(len(windows), in_window), of_indices, strict=False):
        of_windows[dim] = label
    for dim, paired in zip(batch, batch_of_indices, strict=True):
        of_table[dim] = of_indices[paired]
    for dim, place in zip(others(len(table), [*collapsed, *batch]), in_window, strict=True):
        if windows[place] == table[dim] and dim not in indexed:
            of_table[dim] = of_windows[place] = dim
    rows = [dim for dim in indexed if dim in collapsed]
    if rows and is_linear:
        of_table[max(rows, key=lambda dim: table[dim])] = INDEXED
    return [of_table, of_indices, of_windows]
