"""Workarounds for XLA's compiler for CPUs, behind one switch.

With `JFED_XLA_WORKAROUNDS=0` in the environment none of them is applied, so that a newer XLA can be tried: results are
the same up to rounding, and `benchmarks/simulation.py` shows the time of a round.

    computed_once     XLA fuses a cheap elementwise array into each of its readers, though these may read an entry many
                      times, and drops `lax.optimization_barrier` before it does so. It does not repeat an integer
                      division.
    after             An array that a loop carries is updated in place only if all reads of the old one are sure to come
                      first; else it is copied in every step.
    total, is_finite  A sum over the first axis of large rows reads them entry by entry (jax 0.10), 40 times slower
                      than row by row; a product is quicker than a reduction of flags.
    sum_of_squares    A reduction of a large array to one number takes several times as long as adding its quarters
                      until few numbers are left.
    on_cpu            Sorting takes one value at a time, and convolutions with a kernel for each client are slow.
    NPROC             With a single thread, as on one core, the memory of XLA's matrix products grows with every step
                      of a long program (jax 0.12), by gigabytes a minute. Importing this module asks for a second one.
"""

import functools
import os
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed._host import _machine
from jfed._jax import programs
from jfed.core import Tree

APPLIED = os.environ.get("JFED_XLA_WORKAROUNDS", "1") != "0"
KERNELS = "jfed_kernels"
"""As a platform of `lax.platform_dependent`: a CPU, in a program that jfed rewrites for its kernels."""
_LARGE = 10**4  # entries; below, all ways of reducing are as quick

if APPLIED and _machine.usable_cores() < _machine.FEWEST_THREADS:
    os.environ.setdefault("NPROC", str(_machine.FEWEST_THREADS))  # XLA reads it when JAX starts


def on_cpu(*args: Any, cpu: Callable, default: Callable) -> Any:
    """`cpu(*args)` in programs for CPUs, and `default(*args)` in others or without workarounds."""
    return jax.lax.platform_dependent(*args, cpu=cpu, default=default) if APPLIED else default(*args)


def total(x: jax.Array) -> jax.Array:
    """The sum of the rows of an array, in its dtype."""
    # In half precision only `sum` adds in single, and rows that lie on several devices cannot be taken one by one.
    large = x.shape[0] and x.size > _LARGE * x.shape[0]
    wide = jnp.issubdtype(x.dtype, jnp.inexact) and x.dtype.itemsize >= 4
    if large and wide and not any(jax.typeof(x).sharding.spec):
        return on_cpu(x, cpu=_by_row, default=_at_once)
    return _at_once(x)


def _at_once(x: jax.Array) -> jax.Array:
    return jnp.sum(x, 0, dtype=x.dtype)


@jax.custom_jvp
def _by_row(x: jax.Array) -> jax.Array:
    if x.shape[0] <= 4:
        return sum((x[i] for i in range(1, x.shape[0])), x[0])
    return jax.lax.fori_loop(1, x.shape[0], lambda i, s: s + x[i], x[0])


# The loop's own would be transposed into one that writes all rows for each of them.
_by_row.defjvp(lambda x, x_dot: (_by_row(*x), _at_once(*x_dot)))


@functools.partial(jax.jit, inline=True)  # so that each shape is traced once
def is_finite(x: jax.Array) -> jax.Array:
    """Whether all numbers of an array are finite; [] bool."""

    def plain(x: jax.Array) -> jax.Array:
        return jnp.all(jnp.isfinite(x))

    def by_product(x: jax.Array) -> jax.Array:
        rows = x.reshape(-1, x.shape[-1])
        nothing = jax.lax.optimization_barrier(jnp.zeros(rows.shape[0], x.dtype))
        # 0 times any number is 0, unless it is not finite. At a lower precision a large number may overflow.
        return plain(jnp.matmul(nothing, rows, precision=jax.lax.Precision.HIGHEST))

    if not APPLIED or x.ndim < 2 or x.size <= _LARGE:
        return plain(x)
    in_kernels = {KERNELS: plain} if x.dtype.itemsize >= 4 else {}  # which check in the pass that computes `x`
    return jax.lax.platform_dependent(x, cpu=by_product, default=plain, **in_kernels)


def sum_of_squares(x: jax.Array) -> jax.Array:
    """The sum of the squares of a real array, []."""

    def plain(x: jax.Array) -> jax.Array:
        return jnp.sum(x * x)

    def by_quarters(x: jax.Array) -> jax.Array:
        terms, rest = (x * x).reshape(-1), jnp.zeros((), x.dtype)
        while terms.size > _LARGE // 4:
            whole = terms.size // 4 * 4
            rest += jnp.sum(terms[whole:])
            first, second, third, fourth = jnp.split(terms[:whole], 4)
            terms = jax.lax.optimization_barrier(first + second + third + fourth)
        return jnp.sum(terms) + rest

    is_large = x.size > _LARGE and not any(jax.typeof(x).sharding.spec)
    return on_cpu(x, cpu=by_quarters, default=plain) if is_large else plain(x)


def computed_once(x: jax.Array) -> jax.Array:
    """Returns `x` behind an integer remainder, so that XLA:CPU computes it once.

    `x` holds floats, or unsigned integers in which the highest bit is not the only one set. -0.0 becomes 0.0, and the
    derivative is 0.
    """
    if not APPLIED:
        return jax.lax.stop_gradient(x)
    bits = jax.lax.bitcast_convert_type(x, f"int{8 * x.dtype.itemsize}")
    least = jnp.array(jnp.iinfo(bits.dtype).min, bits.dtype)  # the only number with another remainder; -0.0 as a float
    return jax.lax.bitcast_convert_type(jax.lax.rem(bits, jnp.broadcast_to(least, bits.shape)), x.dtype)


def after(x: jax.Array, tree: Tree) -> jax.Array:
    """Returns `x`, which a CPU computes only after the leaves of `tree`.

    `x` holds floats, of which -0.0 may become 0.0. It waits only for leaves of floats that are placed on devices as
    `x` is.
    """

    def waiting(x: jax.Array, leaves: list[jax.Array]) -> jax.Array:
        bits = x.view(f"uint{8 * x.dtype.itemsize}")
        for leaf in leaves:  # adds 0, which no compiler can tell before it has computed the leaf
            bits = _plus_zero(bits, leaf)
        return computed_once(jax.lax.bitcast_convert_type(bits, x.dtype))  # else each reader repeats all of this

    x = programs.with_derivative_of_identity(jax.lax.stop_gradient, x)  # an operation that folders and nodes expect
    leaves = [leaf for leaf in jax.tree.leaves(tree) if jnp.issubdtype(leaf.dtype, jnp.floating) and leaf.size]
    leaves = [leaf for leaf in leaves if placed_alike(x, leaf)]
    waited = functools.partial(programs.with_derivative_of_identity, waiting)
    return on_cpu(x, leaves, cpu=waited, default=lambda x, leaves: x)


@functools.partial(jax.jit, inline=jax.Inline.JAX_EARLY)  # so that each shape is traced once
def _plus_zero(bits: jax.Array, leaf: jax.Array) -> jax.Array:
    width = 8 * leaf.dtype.itemsize
    sign = leaf[(0,) * leaf.ndim].view(f"uint{width}") >> (width - 1)
    return bits + (sign >> 1).astype(bits.dtype)


def placed_alike(*arrays: jax.Array) -> bool:
    """Whether inside `shard_map` all or none differ from device to device, and no axis is sharded explicitly."""
    kinds = [jax.typeof(a) for a in arrays]
    varying = [kind.manual_axis_type for kind in kinds]
    return all(v == varying[0] for v in varying) and not any(axis for kind in kinds for axis in kind.sharding.spec)
