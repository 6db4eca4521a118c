"""Joins the narrow groups of a convolution, such as ResNeXt's groups of four channels, until they fill vectors.

Joined groups have a block-diagonal kernel. That takes more multiplications, but they are several times as fast, with
kernels and without. The gradient of a kernel is the block diagonal of that for the joined groups.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jfed._cpu import geometry
from jfed._cpu.views import Shape

_WIDE = 16  # output channels of joined groups, at most
_FEWEST_CHANNELS = 2  # of a group, in and out; depthwise layers have a way of their own


def replacement(eqn: Any) -> Callable | None:
    """The function that takes the place of a convolution; None unless it has narrow groups."""
    x, kernel = (v.aval for v in eqn.invars)
    if not jnp.issubdtype(x.dtype, jnp.floating) or not geometry.has_default_precision(eqn.params):
        return None
    return _convolution if _joined(x.shape, kernel.shape, eqn.params) > 1 else None


def _joined(x: Shape, kernel: Shape, of: dict[str, Any]) -> int:
    """How many groups become one."""
    of_x, of_kernel, _ = of["dimension_numbers"]
    groups = of["feature_group_count"] * of["batch_group_count"]
    inputs = x[of_x[0] if of["batch_group_count"] > 1 else of_x[1]] // groups
    outputs = kernel[of_kernel[0]] // groups
    if min(inputs, outputs) < _FEWEST_CHANNELS:
        return 1
    return max((count for count in range(1, _WIDE // outputs + 1) if groups % count == 0), default=1)


def _convolution(x: jax.Array, kernel: jax.Array, **of: Any) -> jax.Array:
    count = _joined(x.shape, kernel.shape, of)
    _, (outputs, inputs, *_), (batch, channels, *_) = of["dimension_numbers"]
    name = "batch_group_count" if of["batch_group_count"] > 1 else "feature_group_count"
    fewer = of | {name: of[name] // count}

    def of_member(array: jax.Array, axis: int, member: int) -> jax.Array:
        """Keeps the output channels of one member of each joined group."""
        group = jnp.arange(array.shape[axis]) // (array.shape[axis] // of[name])
        return jnp.where(lax.broadcast_in_dim(group % count == member, array.shape, [axis]), array, 0)

    if name == "feature_group_count":
        blocks = jnp.concatenate([of_member(kernel, outputs, member) for member in range(count)], inputs)
        return lax.conv_general_dilated_p.bind(x, blocks, **fewer)
    by_member = jnp.split(lax.conv_general_dilated_p.bind(x, kernel, **fewer), count, batch)
    first, *others = (of_member(y, channels, member) for member, y in enumerate(by_member))
    return sum(others, first)
