"""Reads the batches of `parallel.batches` from examples that stay on the host, such as a memory-mapped corpus."""

import functools
from collections.abc import Callable

import jax
import numpy as np

from jfed._host import _machine
from jfed.data._checks import MOST_ROWS
from jfed.data.source import Source, fetch


def reader(rows: Callable[[int, jax.Array], jax.Array], source: Source) -> Callable[[int], list[np.ndarray]]:
    """Makes `t -> leaves [B, ...]` of the examples `rows(number of all, t)`, which count through all clients."""
    ends = np.cumsum(source.size, dtype=np.int64)
    if ends[-1] > MOST_ROWS:
        raise ValueError(
            f"stream(source of {ends[-1]} examples): batches can be drawn from at most {MOST_ROWS} examples, the limit "
            "of int32. Use fewer examples, for instance by cutting a corpus into longer sequences."
        )
    draw = jax.jit(functools.partial(rows, int(ends[-1])))
    (size,) = jax.eval_shape(draw, np.int32(0)).shape

    def read(t: int) -> list[np.ndarray]:
        drawn = np.asarray(draw(jax.device_put(np.int32(t), _machine.cpu())))
        if at_once := source.read:
            return jax.tree.leaves(at_once(drawn))
        owners = np.searchsorted(ends, drawn, side="right")
        batch = [np.empty((size, *one.shape), one.dtype) for one in jax.tree.leaves(source.row)]
        for i in np.unique(owners).tolist():
            own = drawn[owners == i] - (ends[i] - source.size[i])
            for leaf, examples in zip(batch, fetch(source, i), strict=True):
                leaf[owners == i] = examples[own]
        return batch

    return read
