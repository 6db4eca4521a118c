"""Multiplies chosen rows of a sparse matrix with a vector, in a time that follows their nonzeros.

Under `vmap`, vectors that meet the same rows lie side by side, so a grid of step sizes reads the matrix once.

Notation: E rows and D columns with Z nonzeros; G groups of B chosen rows, each with S vectors.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed._base import _axis
from jfed._cpu import _kernels

_OCTET = 8  # as in sparse.h
_SLOTS = 16  # nonzeros of each row that XLA's operations take at once


class Matrix(NamedTuple):
    """A constant matrix in CSR form, whose columns must be in range."""

    starts: np.ndarray | jax.Array  # [E + 1] int32
    columns: np.ndarray | jax.Array  # [Z] int32
    values: np.ndarray | jax.Array  # [Z]


def product(matrix: Matrix, rows: jax.Array, x: jax.Array) -> jax.Array:
    """`matrix[rows] @ x` for rows [B] and x [D] or [D, S]; it can be differentiated by x."""
    rows = jnp.clip(rows, 0, len(matrix.starts) - 2).astype(jnp.int32)
    arrays = jnp.asarray(matrix.starts), jnp.asarray(matrix.columns), jnp.asarray(matrix.values, x.dtype)
    operands = _axis.vary_alike(x.reshape(1, len(x), -1), rows[None], *arrays)
    return _primitive.bind(*operands, width=len(x), transposed=False).reshape(len(rows), *x.shape[1:])


def shifted_product(matrix: Matrix, rows: jax.Array, shifts: jax.Array, x: jax.Array, nonzeros: int) -> jax.Array:
    """Multiplies some blocks of a block-diagonal matrix, moved together, with x; it can be differentiated by x.

    Args:
      matrix: the whole one.
      rows: [B] int32, in range.
      shifts: [B] int32, added to the columns of each row, which must then lie in [0, D).
      x: [D, S].
      nonzeros: at least those of the rows together. XLA's time then follows it, and not the longest row.

    Returns:
      [B, S].
    """
    arrays = jnp.asarray(matrix.starts), jnp.asarray(matrix.columns), jnp.asarray(matrix.values, x.dtype)
    operands = _axis.vary_alike(x[None], jnp.stack([rows, shifts], 1)[None], *arrays)
    return _primitive.bind(*operands, width=len(x), transposed=False, nonzeros=nonzeros)[0]


def ranges(firsts: jax.Array, lengths: jax.Array, room: int) -> tuple[jax.Array, jax.Array]:
    """Lays ranges of numbers end to end.

    Args:
      firsts: [B] int32, where each range begins.
      lengths: [B] int32.
      room: at least the sum of the lengths.

    Returns:
      For each of `room` places the index of its range, which is B after the last, and its number.
    """
    ends = jnp.cumsum(lengths, dtype=jnp.int32)
    index = jnp.cumsum(jnp.zeros(room, jnp.int32).at[ends].add(1, mode="drop"), dtype=jnp.int32)
    return index, jnp.arange(room, dtype=jnp.int32) + (firsts - ends + lengths)[index]


def _type_of_result(x: Any, rows: Any, *matrix: Any, width: int, transposed: bool, **_: int) -> Any:
    return x.update(shape=(x.shape[0], width if transposed else rows.shape[1], x.shape[2]), weak_type=False)


def _by_kernel(x: jax.Array, rows: jax.Array, *matrix: jax.Array, width: int, transposed: bool, **_: int) -> jax.Array:
    groups, vectors = len(x), x.shape[2]
    if vectors > 1:
        x = jnp.pad(x, ((0, 0), (0, 0), (0, -vectors % _OCTET)))
    shape = jax.ShapeDtypeStruct((groups, width if transposed else rows.shape[1], x.shape[2]), x.dtype)
    return _kernels.call("sparse_rows", shape, [transposed], x, rows, *matrix)[..., :vectors]


def _by_xla(x: jax.Array, rows: jax.Array, *matrix: jax.Array, **static: Any) -> jax.Array:
    if "nonzeros" in static:
        return jax.vmap(lambda x, rows: _by_entries(x, rows, *matrix, **static))(x, rows)
    return _by_slots(x, rows, *matrix, **static)


def _by_entries(
    x: jax.Array, shifted: jax.Array, *matrix: jax.Array, width: int, transposed: bool, nonzeros: int
) -> jax.Array:
    (starts, columns, values), (rows, shifts) = matrix, shifted.T
    row, entry = ranges(starts[rows], starts[rows + 1] - starts[rows], nonzeros)
    column = jnp.where(row < len(rows), columns[entry] + shifts[row], width)
    source, target, length = (row, column, width) if transposed else (column, row, len(rows))
    return jax.ops.segment_sum(values[entry][:, None] * x[source], target, length)


def _by_slots(x: jax.Array, rows: jax.Array, *matrix: jax.Array, width: int, transposed: bool) -> jax.Array:
    starts, columns, values = matrix
    first, end = starts[rows][..., None], starts[rows + 1][..., None]
    group = jnp.arange(len(x))[:, None, None]

    def add_slots(number: jax.Array, total: jax.Array) -> jax.Array:
        entry = first + number * _SLOTS + jnp.arange(_SLOTS)[None, None]
        column, value = jnp.where(entry < end, columns[entry], width), values[entry][..., None]
        if transposed:
            return total.at[group, column].add(value * x[:, :, None], mode="drop")
        return total + jnp.sum(value * x.at[group, column].get(mode="fill", fill_value=0), 2)

    zeros = jnp.zeros((len(x), width if transposed else rows.shape[1], x.shape[2]), x.dtype)
    return jax.lax.fori_loop(0, -(-jnp.max(end - first) // _SLOTS), add_slots, _axis.vary_alike(zeros, x)[0])


def _under_vmap(operands: Sequence[jax.Array], axes: Sequence[Any], **static: Any) -> tuple[jax.Array, int]:
    (x, rows, *matrix), (of_x, of_rows, *of_matrix) = operands, axes
    size = next(array.shape[axis] for array, axis in zip(operands, axes, strict=True) if axis is not None)
    # `lax.cond` with a batched condition copies even constants.
    matrix = [one if axis is None else jnp.take(one, 0, axis) for one, axis in zip(matrix, of_matrix, strict=True)]
    x = batching.bdim_at_front(x, of_x, size)
    if of_rows is None:
        found = _primitive.bind(jax.lax.collapse(jnp.moveaxis(x, 0, 3), 2), rows, *matrix, **static)
        return found.reshape(*found.shape[:2], -1, size), 3
    x, rows = (jax.lax.collapse(array, 0, 2) for array in (x, jnp.moveaxis(rows, of_rows, 0)))
    found = _primitive.bind(x, rows, *matrix, **static)
    return found.reshape(size, -1, *found.shape[1:]), 0


def _transpose(cotangent: Any, x: Any, *others: jax.Array, transposed: bool, **static: int) -> list:
    pulled = _primitive.bind(ad.instantiate_zeros(cotangent), *others, transposed=not transposed, **static)
    return [pulled, *(None for _ in others)]


@functools.partial(jax.jit, static_argnames=("width", "transposed", "nonzeros"))
def _compiled(*operands: jax.Array, **static: Any) -> jax.Array:
    return _primitive.bind(*operands, **static)


def _eagerly(*operands: jax.Array, **static: Any) -> jax.Array:
    with jax.disable_jit(False):
        return _compiled(*operands, **static)


_primitive = Primitive("sparse_rows")
_primitive.def_impl(_eagerly)
_primitive.def_abstract_eval(_type_of_result)
mlir.register_lowering(_primitive, mlir.lower_fun(_by_xla, multiple_results=False))
mlir.register_lowering(_primitive, _kernels.lowering(_by_kernel, _by_xla), "cpu")
batching.primitive_batchers[_primitive] = _under_vmap
ad.defjvp(_primitive, lambda tangent, x, *others, **static: _primitive.bind(tangent, *others, **static), *[None] * 4)
ad.primitive_transposes[_primitive] = _transpose
