"""Applies an operation to all columns of a large stack, quickly and without a copy of the stack.

XLA's CPU compiler writes the squares, signs, differences or sorted values of a whole stack to memory. So on a CPU an
operation is a kernel of jfed, or else is applied to one block of columns after another. Accelerators, derivatives and
small stacks take the plain operation.

Notation: C slots, D numbers in a leaf of a message.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed import tree
from jfed._base import _axis
from jfed._cpu import _kernels
from jfed._host import _xla_cpu
from jfed.core import Tree

LARGE = 2**20  # numbers in a stack; a smaller one stays in the cache, and is not worth building the kernels
BLOCK = 2**18  # numbers in a block of columns


class Operation(NamedTuple):
    """A function of a leaf [C, ...] in float32 or better, and of further arrays, that takes each column by itself."""

    plain: Callable[..., jax.Array]
    kernel: str | None = None  # the same function of a matrix [C, D], as kernels.c exports it
    is_sum: bool = False  # over the columns, to which those of zeros add nothing; else it gives [..., *leaf.shape[1:]]
    takes_message: bool = False  # whether its one further array is the leaf of a message, and not for all columns


def apply(operation: Operation, stack: Tree, *given: Tree, large: int | None = None) -> Tree:
    """Applies an operation to all leaves of a stack.

    Args:
      operation: what to compute.
      stack: leaves [C, ...].
      *given: one message, or arrays that hold for all columns, which the operation may get as floats.
      large: the numbers in the smallest stack that is worth a kernel, by default `LARGE`.

    Returns:
      The sum over the whole tree, or else the result for each leaf; in float32 or better.
    """
    is_large = sum(map(jnp.size, jax.tree.leaves(stack))) >= (LARGE if large is None else large)

    def one(x: jax.Array, *further: jax.Array) -> jax.Array:
        if not is_large or not _can_take(x, *further):
            return operation.plain(tree.wide(x), *further)
        found = _bind(operation, x, *(map(jnp.ravel, further) if operation.takes_message else further))
        return found if operation.is_sum else found.reshape(found.shape[:-1] + x.shape[1:])

    if operation.takes_message:
        results = jax.tree.map(one, stack, *given)
    else:
        results = jax.tree.map(lambda x: one(x, *given), stack)
    return sum(jax.tree.leaves(results)) if operation.is_sum else results


def _can_take(x: jax.Array, *given: jax.Array) -> bool:
    return x.size > 0 and not jnp.iscomplexobj(x) and not _axis.is_sharded_explicitly(x, *given)


def _bind(operation: Operation, x: jax.Array, *given: jax.Array) -> jax.Array:
    further = (jnp.asarray(array, tree.wide_dtype(x)) for array in given)
    return _primitive.bind(*_axis.vary_alike(jnp.reshape(x, (len(x), -1)), *further), operation=operation)


# The primitive. Under `vmap` all its operands have the same leading axes.


def _batched(function: Callable[..., jax.Array], x: jax.Array, *given: jax.Array) -> jax.Array:
    """Maps a function over the leading axes that `vmap` has given to all arrays."""
    for _ in x.shape[:-2]:
        function = jax.vmap(function)
    return function(tree.wide(x), *given)


def _plain(x: jax.Array, *given: jax.Array, operation: Operation) -> jax.Array:
    return _batched(operation.plain, x, *given)


def _result(*operands: Any, operation: Operation) -> jax.ShapeDtypeStruct:
    """The shape and dtype of the result."""
    shapes = (jax.ShapeDtypeStruct(x.shape, x.dtype) for x in operands)
    found = jax.eval_shape(functools.partial(_plain, operation=operation), *shapes)
    return jax.ShapeDtypeStruct(found.shape, found.dtype)


def _in_blocks(function: Callable[..., jax.Array], x: jax.Array, *given: jax.Array, operation: Operation) -> jax.Array:
    """Applies a version of the operation to blocks of columns, of which the last overlaps the one before it."""
    columns = x.shape[-1]
    width = max(BLOCK // x.shape[-2], x.shape[-2])
    if columns <= width:
        return function(x, *given)

    bits = _axis.as_bits(x)  # XLA would widen all small floats before it takes a block of them

    def add_block(number: jax.Array, found: jax.Array) -> jax.Array:
        first = jnp.minimum(number * width, columns - width)

        def block_of(array: jax.Array) -> jax.Array:
            block = jax.lax.dynamic_slice_in_dim(array, first, width, axis=-1)
            is_new = jnp.broadcast_to(first + jnp.arange(width) >= number * width, block.shape)
            return jnp.where(is_new, block, 0) if operation.is_sum else block

        further = map(block_of, given) if operation.takes_message else given
        part = function(_axis.from_bits(block_of(bits), x.dtype), *further)
        return found + part if operation.is_sum else jax.lax.dynamic_update_slice_in_dim(found, part, first, axis=-1)

    result = _result(x, *given, operation=operation)
    nothing, _ = _axis.vary_alike(jnp.zeros(result.shape, result.dtype), x)
    return jax.lax.fori_loop(0, -(-columns // width), add_block, nothing)


def _without_kernel(x: jax.Array, *given: jax.Array, operation: Operation) -> jax.Array:
    if not _xla_cpu.APPLIED:
        return _plain(x, *given, operation=operation)
    return _in_blocks(functools.partial(_batched, operation.plain), x, *given, operation=operation)


def _by_kernel(x: jax.Array, *given: jax.Array, operation: Operation) -> jax.Array:
    def call(x: jax.Array, *given: jax.Array) -> jax.Array:
        assert operation.kernel is not None
        return _kernels.call(operation.kernel, _result(x, *given, operation=operation), (), tree.wide(x), *given)

    if x.dtype == tree.wide_dtype(x):
        return call(x, *given)
    return _in_blocks(call, x, *given, operation=operation)


def _lowered_for_cpu(context: Any, *operands: Any, operation: Operation) -> Any:
    if operation.kernel is None:
        return mlir.lower_fun(_without_kernel, multiple_results=False)(context, *operands, operation=operation)
    return _kernels.lowering(_by_kernel, _without_kernel)(context, *operands, operation=operation)


def _type_of_result(x: Any, *given: Any, operation: Operation) -> Any:
    result = _result(x, *given, operation=operation)
    whole = x.sharding.update(spec=jax.sharding.PartitionSpec(*[None] * result.ndim))
    return x.update(shape=result.shape, dtype=result.dtype, sharding=whole, weak_type=False)


def _under_vmap(operands: tuple, axes: tuple, *, operation: Operation) -> tuple[jax.Array, int]:
    if axes[0] is None or _axis.is_sharded_explicitly(*operands):  # a kernel would need a copy of the stack for each
        return jax.vmap(functools.partial(_plain, operation=operation), axes)(*operands), 0
    size = operands[0].shape[axes[0]]
    stacked = (batching.bdim_at_front(x, axis, size) for x, axis in zip(operands, axes, strict=True))
    return _primitive.bind(*stacked, operation=operation), 0


def _derivative(primals: tuple, tangents: tuple, *, operation: Operation) -> tuple[jax.Array, jax.Array]:
    moving = [i for i, tangent in enumerate(tangents) if not isinstance(tangent, ad.Zero)]

    def of_moving(*values: jax.Array) -> jax.Array:
        changed = dict(zip(moving, values, strict=True))
        return _plain(*(changed.get(i, x) for i, x in enumerate(primals)), operation=operation)

    return jax.jvp(of_moving, [primals[i] for i in moving], [tangents[i] for i in moving])


@functools.partial(jax.jit, static_argnames="operation")
def _compiled(*operands: jax.Array, operation: Operation) -> jax.Array:
    return _primitive.bind(*operands, operation=operation)


def _eagerly(*operands: jax.Array, operation: Operation) -> jax.Array:
    with jax.disable_jit(False):
        return _compiled(*operands, operation=operation)


_primitive = Primitive("over_columns")
_primitive.def_impl(_eagerly)
_primitive.def_abstract_eval(_type_of_result)
mlir.register_lowering(_primitive, mlir.lower_fun(_plain, multiple_results=False))
mlir.register_lowering(_primitive, _lowered_for_cpu, "cpu")
batching.primitive_batchers[_primitive] = _under_vmap
ad.primitive_jvps[_primitive] = _derivative
