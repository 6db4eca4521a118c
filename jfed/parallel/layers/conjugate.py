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

They run under `jfed.mesh.shard_map` and under `vmap(axis_name=)`; with `axis_name=None` there is one device, and each
function is the identity. Their derivatives are again these functions, so reverse mode may be nested. Axes of `x` are
counted from the first, not negative; n must divide a dimension that is split.

Source: Shoeybi et al. 2019 (arXiv:1909.08053), section 3; Korthikanti et al. 2022 (arXiv:2205.05198), section 4.

Notation: n devices on the axis.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax import lax

from jfed._axis import differing, on_devices


def size(axis_name: str | None) -> int:
    """The number of devices along an axis; 1 without an axis."""
    return 1 if axis_name is None else lax.axis_size(axis_name)


def index(axis_name: str | None) -> jax.Array | int:
    """The index of this device along an axis, [] int32; 0 without an axis."""
    return 0 if axis_name is None else lax.axis_index(axis_name)


def _backward(derivative: Callable) -> Callable[[Callable], Callable[..., jax.Array]]:
    """Gives `f(x, axis_name, ...)` the `derivative(gradient, axis_name, ...)`, and makes it the identity of no axis."""

    def decorate(f: Callable) -> Callable[..., jax.Array]:
        function = jax.custom_vjp(f, nondiff_argnums=tuple(range(1, f.__code__.co_argcount)))
        function.defvjp(lambda *given: (function(*given), None), lambda *given: (derivative(given[-1], *given[:-2]),))

        @functools.wraps(f)
        def on_any_axis(x: jax.Array, axis_name: str | None, *axes: int, **named: int) -> jax.Array:
            return x if axis_name is None else function(x, axis_name, *axes, **named)

        return on_any_axis

    return decorate


@_backward(lambda g, axis_name: summed(g, axis_name))
def copied(x: jax.Array, axis_name: str | None) -> jax.Array:
    """Identity on a value that all devices hold; sums its gradient over them.

    >>> grad = jax.grad(lambda x, w: copied(x, "tensor") * w)
    >>> print(jax.vmap(grad, (None, 0), axis_name="tensor")(jax.numpy.float32(2.0), jax.numpy.array([1.0, 3.0])))
    [4. 4.]
    """
    return x


@_backward(lambda g, axis_name: copied(g, axis_name))
def summed(x: jax.Array, axis_name: str | None) -> jax.Array:
    """Sums over devices; the gradient, the same on all of them, passes unchanged.

    >>> print(jax.vmap(lambda x: summed(x, "tensor"), axis_name="tensor")(jax.numpy.array([1.0, 3.0])))
    [4. 4.]
    """
    return lax.psum(x, axis_name)


@_backward(lambda g, axis_name, axis: scattered(g, axis_name, axis))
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
    return lax.all_gather(x, axis_name, axis=axis, tiled=True)


@_backward(lambda g, axis_name, axis: gathered(g, axis_name, axis))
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
    _share("scattered", x, axis_name, axis)
    return lax.psum_scatter(x, axis_name, scatter_dimension=axis, tiled=True)


@_backward(lambda g, axis_name, axis: assembled(g, axis_name, axis))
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
    length = _share("sliced", x, axis_name, axis)
    return lax.dynamic_slice_in_dim(x, lax.axis_index(axis_name) * length, length, axis)


@_backward(lambda g, axis_name, axis: sliced(g, axis_name, axis))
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
    return lax.all_gather(x, axis_name, axis=axis, tiled=True)


@_backward(lambda g, axis_name, split, join: exchanged(g, axis_name, join, split))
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
    _share("exchanged", x, axis_name, split)
    x = x if on_devices(axis_name) else differing(x, axis_name)  # type: ignore[arg-type]  # never None here
    return lax.all_to_all(x, axis_name, split, join, tiled=True)


def _share(where: str, x: jax.Array, axis_name: Any, axis: int) -> int:
    """The length of one of n equal parts of a dimension."""
    n = lax.axis_size(axis_name)
    if x.shape[axis] % n:
        raise ValueError(
            f"{where}(x of shape {x.shape}): the axis {axis_name!r} has {n} devices, which must divide dimension "
            f"{axis}; take a multiple of {n}."
        )
    return x.shape[axis] // n
