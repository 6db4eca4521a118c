"""Conjugate collectives: pairs of functions, each the other's derivative, for models that are split over devices.

A model is written for one device and communicates through these functions, whose backward pass communicates gradients.
If all devices of the axis compute the same loss, each then gets the gradient of its own part.

    function     forward             backward            Megatron's name
    copied       identity            sum                 f
    summed       sum                 identity            g
    gathered     all-gather          reduce-scatter      g of sequence parallelism
    scattered    reduce-scatter      all-gather          g bar
    sliced       own part            all-gather          scatter to the region
    assembled    all-gather          own part            gather from the region
    exchanged    all-to-all          all-to-all back

They run under `jax.shard_map` with or without `check_vma`, under `pmap` and under `vmap(axis_name=)`, with the gradient
inside the map or around it, in either mode and to any order. With `axis_name=None` there is one device, and each
function is the identity. Axes of `x` are counted from the first, not negative; n must divide a dimension that is split.

With `check_vma=True`, `copied` is `lax.pcast(to="varying")`, and the results of `summed` and `assembled` are invariant.
`copied` and `sliced` then take a value for whole only if its type is invariant, so give them the sum of an all-reduce
that is `collectives.replicated`, and gather by `assembled`.

Source: Shoeybi et al. 2019 (arXiv:1909.08053), section 3; Korthikanti et al. 2022 (arXiv:2205.05198), section 4.

Notation: n devices on the axis.
"""

from typing import Any

import jax
from jax import lax

from jfed._base import _axis
from jfed._distributed._varying import as_invariant
from jfed.core import Tree
from jfed.parallel.layers import _transposes


def size(axis_name: str | None) -> int:
    """The number of devices along an axis; 1 without an axis."""
    return 1 if axis_name is None else lax.axis_size(axis_name)


def index(axis_name: str | None) -> jax.Array | int:
    """The index of this device along an axis, [] int32; 0 without an axis."""
    return 0 if axis_name is None else lax.axis_index(axis_name)


def copied(x: jax.Array, axis_name: str | None) -> jax.Array:
    """Identity on a value that all devices hold; sums its gradient over them.

    >>> grad = jax.grad(lambda x, w: copied(x, "tensor") * w)
    >>> print(jax.vmap(grad, (None, 0), axis_name="tensor")(jax.numpy.float32(2.0), jax.numpy.array([1.0, 3.0])))
    [4. 4.]
    """
    return x if axis_name is None else _transposes.split(_SUM, x, axis_name)


def summed(x: jax.Array, axis_name: str | None) -> jax.Array:
    """Sums over devices; the gradient, the same on all of them, passes unchanged.

    >>> print(jax.vmap(lambda x: summed(x, "tensor"), axis_name="tensor")(jax.numpy.array([1.0, 3.0])))
    [4. 4.]
    """
    return x if axis_name is None else _transposes.joined(_SUM, x, axis_name)


def gathered(x: jax.Array, axis_name: str | None, axis: int) -> jax.Array:
    """All-gathers along `axis` for computations that differ between devices; reduce-scatters gradients.

    Args:
      x: this device's shard, [..., d, ...].
      axis_name: the axis of the n devices; None for one device.
      axis: the axis of `x` along which shards are concatenated; not negative.

    Returns:
      The shards of all devices, [..., n d, ...].

    >>> f = jax.grad(lambda x, w: (gathered(x, "tensor", 0) * w).sum())
    >>> x, w = jax.numpy.ones((2, 1)), jax.numpy.array([[1.0, 2.0], [3.0, 4.0]])
    >>> print(jax.jit(jax.vmap(f, axis_name="tensor"))(x, w).T)
    [[4. 6.]]
    """
    return x if axis_name is None else lax.all_gather(x, axis_name, axis=axis, tiled=True)


def scattered(x: jax.Array, axis_name: str | None, axis: int) -> jax.Array:
    """Reduce-scatters along `axis`; all-gathers gradients.

    Args:
      x: this device's term of the sum, [..., n d, ...].
      axis_name: the axis of the n devices; None for one device.
      axis: the axis of `x` to split; not negative.

    Returns:
      This device's shard of the sum, [..., d, ...].

    >>> x = jax.numpy.array([[1.0, 2.0], [3.0, 4.0]])
    >>> print(jax.vmap(lambda x: scattered(x, "tensor", 0), axis_name="tensor")(x).T)
    [[4. 6.]]
    """
    if axis_name is None:
        return x
    _share("scattered", x, axis_name, axis)
    return lax.psum_scatter(x, axis_name, scatter_dimension=axis, tiled=True)


def sliced(x: jax.Array, axis_name: str | None, axis: int) -> jax.Array:
    """Takes this device's part along `axis` of a value that all devices hold; all-gathers gradients.

    Args:
      x: the replicated array, [..., n d, ...].
      axis_name: the axis of the n devices; None for one device.
      axis: the axis of `x` to split; not negative.

    Returns:
      This device's shard, [..., d, ...].

    >>> x = jax.numpy.array([[1.0, 2.0], [1.0, 2.0]])
    >>> print(jax.vmap(lambda x: sliced(x, "tensor", 0), axis_name="tensor")(x).T)
    [[1. 2.]]
    """
    return x if axis_name is None else _transposes.split(_CONCATENATION, x, axis_name, axis)


def assembled(x: jax.Array, axis_name: str | None, axis: int) -> jax.Array:
    """All-gathers along `axis` for a computation that is the same on all devices; each keeps its part of the gradient.

    Args:
      x: this device's shard, [..., d, ...].
      axis_name: the axis of the n devices; None for one device.
      axis: the axis of `x` along which shards are concatenated; not negative.

    Returns:
      The shards of all devices, [..., n d, ...].

    >>> f = jax.grad(lambda x: (assembled(x, "tensor", 0) ** 2).sum() / 2)
    >>> print(jax.jit(jax.vmap(f, axis_name="tensor"))(jax.numpy.array([[1.0], [3.0]])).T)
    [[1. 3.]]
    """
    return x if axis_name is None else _transposes.joined(_CONCATENATION, x, axis_name, axis)


def exchanged(x: jax.Array, axis_name: str | None, split: int, join: int) -> jax.Array:
    """Exchanges parts all-to-all: splits one axis over devices and joins another.

    Device j receives the j-th part of all devices. Gradients are exchanged back.

    Args:
      x: this device's array, [..., n d, ..., e, ...].
      axis_name: the axis of the n devices; None for one device.
      split: the axis of length n d; not negative.
      join: the axis of length e; not negative. It may be the same as `split`.

    Returns:
      The parts that this device receives, [..., d, ..., n e, ...].

    >>> x = jax.numpy.array([[1.0, 2.0], [3.0, 4.0]])
    >>> print(jax.vmap(lambda x: exchanged(x, "expert", 0, 0), axis_name="expert")(x))
    [[1. 3.]
     [2. 4.]]
    """
    if axis_name is None:
        return x
    _share("exchanged", x, axis_name, split)
    if _axis.on_devices(axis_name):
        return lax.all_to_all(x, axis_name, split, join, tiled=True)
    received = lax.all_to_all(_axis.differing(x, axis_name), axis_name, split, join, tiled=True)
    return _axis.differing(received, axis_name)  # for its gradient, which may be a constant too


def _own_part(x: jax.Array, axis_name: Any, axis: int) -> jax.Array:
    length = _share("sliced", x, axis_name, axis)
    return lax.dynamic_slice_in_dim(x, lax.axis_index(axis_name) * length, length, axis)


def _all_parts(x: Tree, axis_name: Any, axis: int) -> Tree:
    return as_invariant(lax.all_gather(x, axis_name, axis=axis, tiled=True), axis_name)


_SUM = _transposes.Pair(split=_axis.as_varying, join=lax.psum)
_CONCATENATION = _transposes.Pair(split=_own_part, join=_all_parts)


def _share(where: str, x: jax.Array, axis_name: Any, axis: int) -> int:
    """The length of one of n equal parts of a dimension."""
    n = lax.axis_size(axis_name)
    if x.shape[axis] % n:
        raise ValueError(
            f"{where}(x of shape {x.shape}): the axis {axis_name!r} has {n} devices, and dimension {axis} of x cannot "
            f"be split evenly over them. Make the size of that dimension a multiple of {n}."
        )
    return x.shape[axis] // n
