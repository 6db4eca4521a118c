"""The axes of kernels that users call, cuDNN's attention and Pallas's, along which devices can divide their work."""

import dataclasses
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

from jax.extend.core import Jaxpr, jaxprs_in_params

from jfed._jax.axes import Grouped, Labels, Operation

PALLAS = "pallas_call"
CUDNN_FORWARD, CUDNN_BACKWARD = "dot_product_attention_fwd_wrapper", "dot_product_attention_bwd_wrapper"
NAMES = {PALLAS, CUDNN_FORWARD, CUDNN_BACKWARD, "custom_partitioning", "ffi_call"}
"""The primitives that call a kernel."""

_OPERANDS = 10  # of cuDNN's forward kernel: q, k, v, bias, two lengths, two offsets and two page tables


def cudnn_attention(op: Operation) -> Labels | None:
    """Examples and heads are apart, unless sequences are packed or paged, or devices would draw the same dropout."""
    q, _, _, bias, *lengths_and_tables = op.shapes[:_OPERANDS]
    is_packed = any(shape != (0,) for shape in lengths_and_tables[2:])
    if len(q) != 4 or is_packed or op.params["dropout_rate"] or op.params.get("score_mod"):
        return None
    axis_of_heads, heads = 1 if op.params["layout"] else 2, Grouped("heads")
    of_tokens: list[Hashable] = ["examples", None, None, None]
    of_tokens[axis_of_heads] = heads
    by_rank: dict[int, list] = {4: of_tokens, 3: ["examples", heads, None], 1: ["examples"]}
    labels: Labels = [[None] if shape == (0,) else by_rank[len(shape)] for shape in op.shapes]
    has_bias, has_its_gradient = op.params["variadic_args"]
    if has_bias:
        labels[3] = ["examples" if bias[0] > 1 else None, heads if bias[1] > 1 else None, None, None]
    if has_its_gradient and op.name == CUDNN_BACKWARD:
        labels[-1] = labels[3]
    return labels


def pallas(op: Operation) -> Labels | None:
    """A dimension has the label i if program j along axis i of the grid gets its entry j, and works for itself."""
    grid = op.params["grid_mapping"]
    is_static = all(isinstance(length, int) for length in grid.grid) and op.params.get("mesh") is None
    if not is_static or len(grid.block_mappings) != len(op.shapes):
        return None
    labels: Labels = [[None] * len(shape) for shape in op.shapes]
    for axis in _independent_axes(op):
        dims = [_dims_along(axis, block) for block in grid.block_mappings]
        lengths = {
            None if dim is None else shape[dim] for own, shape in zip(dims, op.shapes, strict=True) for dim in own
        }
        if lengths == {grid.grid[axis]} and max(map(len, dims)) == 1 and all(dims[grid.num_inputs :]):
            for own, of_array in zip(dims, labels, strict=True):
                for dim in own:
                    of_array[dim] = axis
    return labels


def pallas_parameters(op: Operation, shapes: Sequence[tuple[int, ...]]) -> dict[str, Any]:
    """The parameters that change if operands and results have these shapes, which differ in labelled dimensions."""
    grid = op.params["grid_mapping"]
    lengths: dict[Hashable, int] = {}
    for labels, shape in zip(pallas(op) or (), shapes, strict=True):
        lengths |= zip(labels, shape, strict=True)
    shorter = tuple(lengths.get(axis, length) for axis, length in enumerate(grid.grid))
    blocks = tuple(
        dataclasses.replace(block, array_aval=block.array_aval.update(shape=shape))
        for block, shape in zip(grid.block_mappings, shapes, strict=True)
    )
    results = zip(op.params["out_avals"], shapes[grid.num_inputs :], strict=True)
    return {
        "grid_mapping": dataclasses.replace(grid, grid=shorter, block_mappings=blocks),
        "out_avals": tuple(x.update(shape=shape) for x, shape in results),
    }


def _independent_axes(op: Operation) -> Iterator[int]:
    """The axes of the grid along which no program reads its number, or the scratch memory that another has left."""
    grid, body = op.params["grid_mapping"], op.params["jaxpr"]
    yield from grid.vmapped_dims
    declared = getattr(op.params["compiler_params"], "dimension_semantics", None) or ()
    parallel = {i for i, x in enumerate(declared) if getattr(x, "value", x) == "parallel"}
    own_axes = [axis for axis in range(len(grid.grid)) if axis not in grid.vmapped_dims]
    for i, axis in enumerate(own_axes):
        if not (grid.grid_names or _reads_number(body, i)) and (i in parallel or not grid.num_scratch_operands):
            yield axis


def _reads_number(body: Jaxpr, axis: int) -> bool:
    """Whether a kernel asks for its place along an axis, or draws from a generator whose state its programs share."""
    for eqn in body.eqns:
        if eqn.primitive.name in ("program_id", "num_programs") and eqn.params["axis"] == axis:
            return True
        within = jaxprs_in_params(eqn.params)
        if eqn.primitive.name == "prng_random_bits" or any(_reads_number(x, axis) for x in within):
            return True
    return False


def _dims_along(axis: int, block: Any) -> list[Any]:
    """The dimensions of an array whose entry a program's number selects; None stands for any other use of it."""
    index_map = block.index_map_jaxpr.jaxpr
    number = index_map.invars[axis]
    if any(v is number for eqn in index_map.eqns for v in eqn.invars) or len(index_map.outvars) != len(
        block.block_shape
    ):
        return [None]
    dims = [dim for dim, v in enumerate(index_map.outvars) if v is number]
    return [dim if _is_one_entry(block.block_shape[dim]) else None for dim in dims]


def _is_one_entry(size: Any) -> bool:
    from jax.experimental import pallas  # which the caller of a kernel has loaded

    return isinstance(size, pallas.Squeezed) or size == pallas.Blocked(1)
