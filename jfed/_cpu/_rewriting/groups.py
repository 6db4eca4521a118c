"""Joins narrow groups, such as ResNeXt's of four channels, in the gradient of a kernel, until they fill vectors.

The gradient is the block diagonal of that for the joined groups. That takes more multiplications, which are several
times as fast. A layer's value is not computed so: `vmap` makes groups of clients, and the zeros of a block-diagonal
kernel would pass one client's NaN to the others.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jfed._cpu._rewriting.views import Shape

_WIDE = 16  # output channels of joined groups, at most
_FEWEST_CHANNELS = 2  # of a group, in and out; depthwise layers have a way of their own


def replacement(eqn: Any) -> Callable | None:
    """The function that takes the place of a convolution; None unless its batch has narrow groups."""
    x, kernel = (v.aval for v in eqn.invars)
    return _convolution if _joined(x.shape, kernel.shape, eqn.params) > 1 else None


def _joined(x: Shape, kernel: Shape, of: dict[str, Any]) -> int:
    """How many groups become one."""
    of_x, of_kernel, _ = of["dimension_numbers"]
    groups = of["batch_group_count"]
    inputs, outputs = x[of_x[0]] // groups, kernel[of_kernel[0]] // groups
    if min(inputs, outputs) < _FEWEST_CHANNELS:
        return 1
    return max((count for count in range(1, _WIDE // outputs + 1) if groups % count == 0), default=1)


def _convolution(x: jax.Array, kernel: jax.Array, **of: Any) -> jax.Array:
    count, groups = _joined(x.shape, kernel.shape, of), of["batch_group_count"]
    batch, channels, *_ = of["dimension_numbers"].out_spec
    joined = lax.conv_general_dilated_p.bind(x, kernel, **of | {"batch_group_count": groups // count})
    by_member = jnp.split(joined, count, batch)
    shape = by_member[0].shape
    group = lax.broadcasted_iota(jnp.int32, shape, channels) // (shape[channels] // groups)
    return lax.select_n(group % count, *by_member)
