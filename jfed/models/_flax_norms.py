"""Makes flax's GroupNorm and BatchNorm compute with `jfed.models._norms` where they normalise images as usual.

A layer keeps its parameters, statistics and results, up to rounding. With any unusual setting it runs flax's own code.

Notation: B images of H x W pixels and C channels.
"""

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp

from jfed.models import _flax, _norms


def _is_usual(layer: Any, x: Any, *arrays: Any) -> bool:
    """Whether a layer has scale and bias, and computes on images in the dtype of these `arrays` and on one device."""
    if not all(isinstance(a, jax.Array) for a in (x, *arrays)) or x.ndim != 4:
        return False
    one_dtype = {a.dtype for a in (x, *arrays)} == {jnp.dtype(layer.dtype or x.dtype)}
    wide = x.dtype in (jnp.float32, jnp.float64)
    by_channel = all(a.shape == x.shape[3:] for a in arrays)
    return one_dtype and wide and by_channel and layer.axis_name is None and layer.use_fast_variance


def _group_norm(layer: Any, x: Any, scale: Any, bias: Any, mask: Any, groups: int | None) -> jax.Array | None:
    """The result of a GroupNorm; None if it is not a usual one."""
    if not _is_usual(layer, x, scale, bias) or layer.reduction_axes is not None or mask is not None:
        return None
    if not groups or groups < 0 or x.shape[3] % groups:
        return None
    return _norms.group_norm(x, scale, bias, groups=groups, epsilon=layer.epsilon)


def _batch_norm(layer: Any, x: Any, scale: Any, bias: Any, mask: Any, old: tuple) -> tuple[jax.Array, ...] | None:
    """The result of a BatchNorm in training, and its next running mean and variance; None if it is not a usual one."""
    if not _is_usual(layer, x, scale, bias, *old) or layer.axis not in (-1, 3):
        return None
    if mask is not None and jnp.shape(mask) != (x.shape[0], 1, 1, 1):
        return None
    real = None if mask is None else jnp.asarray(mask, bool).reshape(-1)
    y, *moments = _norms.batch_norm(x, scale, bias, real, epsilon=layer.epsilon)
    new = [layer.momentum * a + (1 - layer.momentum) * b for a, b in zip(old, moments, strict=True)]
    return y, *jax.lax.stop_gradient(new)


# NNX: the classes of layers are replaced.


def use_in_nnx(module: Any) -> None:
    """Makes the norms of an `nnx.Module` compute with jfed's; changes it in place."""
    nnx, kinds = _flax.package("nnx"), _nnx_kinds()
    usual_promotion = _flax.package("nnx.nn.dtypes").promote_dtype
    for _, layer in nnx.iter_graph(module):
        if type(layer) in kinds and getattr(layer, "promote_dtype", usual_promotion) is usual_promotion:
            object.__setattr__(layer, "__class__", kinds[type(layer)])


@functools.cache
def _nnx_kinds() -> dict[type, type]:
    """The subclass for each of flax's classes."""
    nnx = _flax.package("nnx")

    def values(*variables: Any) -> list[Any]:
        return [None if variable is None else variable[...] for variable in variables]

    def group_norm(self: Any, x: jax.Array, *, mask: Any = None) -> jax.Array:
        scale, bias = values(self.scale, self.bias)
        y = _group_norm(self, x, scale, bias, mask, self.num_groups)
        return nnx.GroupNorm.__call__(self, x, mask=mask) if y is None else y

    def batch_norm(self: Any, x: jax.Array, use_running_average: bool | None = None, *, mask: Any = None) -> jax.Array:
        trains = (self.use_running_average if use_running_average is None else use_running_average) is False
        scale, bias, *old = values(self.scale, self.bias, self.mean, self.var)
        found = _batch_norm(self, x, scale, bias, mask, tuple(old)) if trains else None
        if found is None:
            return nnx.BatchNorm.__call__(self, x, use_running_average, mask=mask)
        y, self.mean[...], self.var[...] = found
        return y

    calls = {nnx.GroupNorm: group_norm, nnx.BatchNorm: batch_norm}
    return {kind: _flax.subclass((kind,), call) for kind, call in calls.items()}


# Linen: calls are intercepted.


@contextlib.contextmanager
def used_in_linen() -> Iterator[None]:
    """Makes the norms of Linen modules compute with jfed's inside the `with` block."""
    linen = _flax.package("linen")
    calls: dict[type, Any] = {linen.GroupNorm: _linen_group_norm, linen.BatchNorm: _linen_batch_norm}

    def intercept(call: Any, args: tuple, rest: dict, context: Any) -> Any:
        layer = context.module
        applies = type(layer) in calls and context.method_name == "__call__" and layer.scope is not None
        y = calls[type(layer)](layer, *args, **rest) if applies else None
        return call(*args, **rest) if y is None else y

    with linen.intercept_methods(intercept):
        yield


def _variables(layer: Any, collection: str, *names: str) -> list[Any]:
    return [layer.get_variable(collection, name) for name in names]


def _linen_group_norm(layer: Any, x: Any, *, mask: Any = None) -> jax.Array | None:
    groups = layer.num_groups
    if layer.group_size is not None:
        groups = None if groups or x.shape[-1] % layer.group_size else x.shape[-1] // layer.group_size
    scale, bias = _variables(layer, "params", "scale", "bias")
    return _group_norm(layer, x, scale, bias, mask, groups)


def _linen_batch_norm(
    layer: Any, x: Any, use_running_average: bool | None = None, *, mask: Any = None
) -> jax.Array | None:
    if (layer.use_running_average, use_running_average) not in ((False, None), (None, False)):
        return None
    scale, bias = _variables(layer, "params", "scale", "bias")
    found = _batch_norm(layer, x, scale, bias, mask, tuple(_variables(layer, "batch_stats", "mean", "var")))
    if found is None:
        return None
    y, mean, variance = found
    layer.put_variable("batch_stats", "mean", mean)
    layer.put_variable("batch_stats", "var", variance)
    return y
