"""Lets devices keep different arrays in buffers of the same shapes, as one program for all devices requires."""

import math
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jfed._host import _machine

_LONGEST = 2**31 - 1  # entries of a buffer, whose offsets are int32

Buffers = dict[tuple, jax.Array]
"""Vectors by the label and the dtype of their arrays, and a number."""


class Packing:
    """Places for several groups of arrays. A set of buffers holds one group, and is long enough for any."""

    def __init__(self, groups: Sequence[Sequence[Any]], labels: Sequence[Sequence[Hashable]] | None = None):
        """Takes the types of each group's arrays. Arrays with different labels lie in different buffers."""
        self._dtypes = [[x.dtype for x in group] for group in groups]
        groups = [[jax.eval_shape(as_numbers, x) if _is_key(x.dtype) else x for x in group] for group in groups]
        self._types, self._lengths = groups, dict[tuple, int]()
        self._places: list[list[tuple[tuple, int]]] = []
        self._ends: list[dict[tuple, int]] = []
        for number, group in enumerate(groups):
            ends, places = dict[tuple, int](), []
            for x, label in zip(group, labels[number] if labels else [()] * len(group), strict=True):
                name, size = (label, jnp.dtype(x.dtype).name, 0), math.prod(x.shape)
                while 0 < ends.get(name, 0) > _LONGEST - size:
                    name = (*name[:2], name[2] + 1)
                places.append((name, ends.get(name, 0)))
                ends[name] = ends.get(name, 0) + size
            self._places.append(places)
            self._ends.append(ends)
            self._lengths |= {name: max(end, self._lengths.get(name, 1)) for name, end in ends.items()}

    def shapes(self, *slots: int) -> dict[tuple, jax.ShapeDtypeStruct]:
        """The types of the buffers."""
        return {name: jax.ShapeDtypeStruct((*slots, length), name[1]) for name, length in self._lengths.items()}

    def filled(self, fill: float, *slots: int) -> Buffers:
        """New buffers, with `fill` in those of floats."""
        shapes = self.shapes(*slots).items()
        return {
            name: jnp.full(x.shape, fill if jnp.issubdtype(x.dtype, jnp.floating) else 0, x.dtype) for name, x in shapes
        }

    def read(self, buffers: Buffers, group: int, index: int) -> jax.Array:
        """One array of a group."""
        (name, start), shape = self._places[group][index], self._types[group][index].shape
        numbers = lax.reshape(lax.slice(buffers[name], [start], [start + math.prod(shape)]), shape)
        return from_numbers(numbers, self._dtypes[group][index])

    def added(self, buffers: Buffers, group: int, values: Mapping[int, jax.Array]) -> Buffers:
        """The buffers after values are added to some arrays of a group, which are given by their numbers."""
        buffers = dict(buffers)
        for name, start, run in self._runs(group, values):
            if _machine.host_runs_loops():  # a GPU adds in place only at an index that it does not know to be constant
                start = lax.optimization_barrier(start)
                before = lax.dynamic_slice(buffers[name], [start], [len(run)])
            else:
                before = lax.slice(buffers[name], [start], [start + len(run)])
            buffers[name] = lax.dynamic_update_slice(buffers[name], before + run, [start])
        return buffers

    def written(self, buffers: Buffers, group: int, values: Mapping[int, jax.Array]) -> Buffers:
        """The buffers after some arrays of a group, which are given by their numbers, are replaced."""
        buffers = dict(buffers)
        for name, start, run in self._runs(group, values):
            buffers[name] = lax.dynamic_update_slice(buffers[name], run, [start])
        return buffers

    def unpacked(self, buffers: Buffers, group: int) -> list[jax.Array]:
        """All arrays of a group."""
        return [self.read(buffers, group, index) for index in range(len(self._types[group]))]

    def packed(self, group: int, values: Sequence[jax.Array], fill: float = 0) -> Buffers:
        """New buffers with the arrays of a group, and `fill` after them."""
        buffers = self.filled(fill)
        runs = self._runs(group, dict(enumerate(values)))
        return buffers | {name: lax.concatenate([run, buffers[name][len(run) :]], 0) for name, _, run in runs}

    def in_slot(self, buffers: Buffers, group: int, slot: jax.Array) -> list[jax.Array]:
        """The arrays of a group, from one slot of buffers [slots, length]."""
        rows = {
            name: lax.dynamic_slice(buffers[name], (slot, jnp.int32(0)), (1, end))[0]
            for name, end in self._ends[group].items()
        }
        return self.unpacked(rows, group)

    def to_slot(self, buffers: Buffers, group: int, slot: jax.Array, values: Sequence[jax.Array]) -> Buffers:
        """Buffers [slots, length] with the arrays of a group in one slot."""
        runs = self._runs(group, dict(enumerate(values)))
        return buffers | {name: lax.dynamic_update_index_in_dim(buffers[name], run, slot, 0) for name, _, run in runs}

    def _runs(self, group: int, values: Mapping[int, jax.Array]) -> list[tuple[tuple, int, jax.Array]]:
        """Joins arrays that follow each other in a buffer: XLA's CPU compiles a kernel for each place it writes."""
        runs: list[tuple[tuple, int, list]] = []
        end = None
        for index in sorted(values, key=lambda index: (self._places[group][index], index)):
            name, start = self._places[group][index]
            if (name, start) != end:
                runs.append((name, start, []))
            size = math.prod(self._types[group][index].shape)
            runs[-1][2].append(lax.reshape(lax.convert_element_type(as_numbers(values[index]), name[1]), [size]))
            end = name, start + size
        return [(name, start, lax.concatenate(parts, 0)) for name, start, parts in runs]


def as_numbers(x: jax.Array) -> jax.Array:
    """The numbers of an array of keys, and any other array as it is."""
    return jax.random.key_data(x) if _is_key(jnp.result_type(x)) else x


def from_numbers(x: jax.Array, dtype: Any) -> jax.Array:
    """The inverse of `as_numbers`."""
    if _is_key(dtype):
        return jax.random.wrap_key_data(x, impl=jax.random.key_impl(jnp.zeros((), dtype)))
    return lax.convert_element_type(x, dtype)


def _is_key(dtype: Any) -> bool:
    return jax.dtypes.issubdtype(dtype, jax.dtypes.prng_key)
