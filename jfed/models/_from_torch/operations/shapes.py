"""Operations that make, copy, join and rearrange arrays."""

import itertools
from collections.abc import Sequence

import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from jfed.models._from_torch.operations.table import operation, operations

operations(
    {
        "alias clone _to_copy": lambda x: x,
        "detach": lax.stop_gradient,
        "permute": jnp.transpose,
        "flip": jnp.flip,
        "repeat": jnp.tile,
        "diagonal": jnp.diagonal,
        "roll": lambda x, shifts, dims=(): jnp.roll(x, shifts, dims or None),
        "split_with_sizes": lambda x, sizes, dim=0: jnp.split(x, list(itertools.accumulate(sizes[:-1])), dim),
    }
)
operations(
    {
        "view squeeze.dims unsqueeze": lambda call, x, _: x.reshape(call.shape),
        "expand": lambda call, x, size, implicit=False: jnp.broadcast_to(x, call.shape),
        "copy": lambda call, x, source, non_blocking=False: jnp.broadcast_to(source, call.shape),
        "full full_like": lambda call, _, value: jnp.full(call.shape, value, call.dtype),
        "scalar_tensor": lambda call, value: jnp.asarray(value, call.dtype),
        "empty.memory_format empty_like empty_strided": lambda call, *_: jnp.zeros(call.shape, call.dtype),
        "arange.start_step": lambda call, start, end, step=1: start + step * np.arange(*call.shape),
    },
    takes_call=True,
)


@operation("cat")
def _concatenate(arrays: Sequence[Array], dim: int = 0) -> Array:
    return jnp.concatenate([x for x in arrays if x.shape != (0,)] or arrays, dim)  # an empty vector fits any shape


def _edges(x: Array, pad: Sequence[int]) -> list[tuple[int, int]]:
    """The padding of each axis; PyTorch lists it from the last axis on."""
    pairs = list(zip(pad[::2], pad[1::2], strict=True))
    return [(0, 0)] * (x.ndim - len(pairs)) + pairs[::-1]


@operation("constant_pad_nd")
def _pad(x: Array, pad: Sequence[int], value: float = 0) -> Array:
    return lax.pad(x, np.asarray(value, x.dtype), [(*edge, 0) for edge in _edges(x, pad)])


def _pad_with_entries(x: Array, pad: Sequence[int], mode: str) -> Array:
    grown = jnp.pad(x, _edges(x, [max(n, 0) for n in pad]), mode)
    return _pad(grown, [min(n, 0) for n in pad]) if min(pad) < 0 else grown


operations(
    {
        "reflection_pad1d reflection_pad2d reflection_pad3d": lambda x, pad: _pad_with_entries(x, pad, "reflect"),
        "replication_pad1d replication_pad2d replication_pad3d": lambda x, pad: _pad_with_entries(x, pad, "edge"),
    }
)


@operation("unfold")
def _unfold(x: Array, dim: int, size: int, step: int) -> Array:
    places = np.arange(0, x.shape[dim] - size + 1, step)[:, None] + np.arange(size)
    return jnp.moveaxis(jnp.take(x, places, dim), dim % x.ndim + 1, -1)
