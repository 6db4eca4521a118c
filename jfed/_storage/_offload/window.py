"""Runs a function that was written for the states of all clients, with only those on the device that it reads.

The function is traced with whole arrays. A first program computes it up to its first read of client states, and
returns the ids of that read: the window. The host loads their rows, and a second program computes the function, with
each id replaced by its place in the window. So a method needs no code for offloading.

Notation: N clients, K ids in the window.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed import tree
from jfed._cpu import _cores
from jfed._distributed import _explicit
from jfed._jax import bodies, programs
from jfed._storage._offload.store import Offloaded, check_not_traced, stores
from jfed.core import Tree

_FIX = "Use client_state='device' or 'sharded'"


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _Absent:
    """Stands for an offloaded leaf in the arguments and results of a program."""

    store: int
    column: int
    shape: tuple[int, ...]
    dtype: np.dtype


class _Part(NamedTuple):
    """The value of an offloaded leaf inside a program."""

    leaf: _Absent
    rows: Any  # [K, ...]


@_explicit.on_given_mesh
def call(function: Callable, static: tuple, state: Tree, *args: Tree, donate: bool = False) -> Tree:
    """Computes `function(*static, state, *args)` for a state with offloaded leaves.

    Args:
      function: reads and writes those leaves by the ids of clients, as `tree.take` and `tree.put` do.
      static: hashable arguments; the programs are compiled once for these, the function and the shapes.
      state: the tree with offloaded leaves.
      *args: trees of arrays.
      donate: whether the client states of `state` are deleted.

    Returns:
      The results of the function, in which the client states are offloaded again.
    """
    held, given = stores(state), (_with_absent(state), *args)
    found = _windows(function, static, given)
    check_not_traced(found)
    windows = list(map(np.asarray, found))
    rows = [store.on_devices(ids) for store, ids in zip(held, windows, strict=True)]
    result, rows, written, has_missed = _on_windows(function, static, rows, windows, given)
    check_not_traced(rows)
    if has_missed:
        raise ValueError(
            "client_state: the method uses the states of clients outside its cohort, but only the cohort's states are "
            f"loaded from the host or disk. {_FIX}."
        )
    for number, ids in written.items():
        held[number] = held[number].written(np.asarray(ids), rows[number], donate=donate)
    return jax.tree.map(
        lambda x: Offloaded(held[x.store], x.column) if _is_absent(x) else x, result, is_leaf=_is_absent
    )


def program(function: Callable, static: tuple, state: Tree, *args: Tree) -> tuple[Callable, tuple]:
    """The second program of `call`.

    Args:
      function: as in `call`.
      static: its first arguments.
      state: with offloaded leaves, which are not read.
      *args: its other arguments, or their shapes.

    Returns:
      A function, and the shapes of its arguments, of which the first is donated.
    """

    def arguments(given: tuple) -> tuple:
        windows = _windows(function, static, given)
        rows = [tree.zeros(store.columns, ids.shape) for store, ids in zip(stores(state), windows, strict=True)]
        return rows, windows, given

    return functools.partial(_on_windows, function, static), jax.eval_shape(arguments, (_with_absent(state), *args))


def by_chunks(personal: Callable, state: Tree) -> Iterator[tuple[np.ndarray, Tree]]:
    """Yields ids [K] and their `personal(state, id)` [K, ...], for all clients and a few past the last."""
    chunks = list(max(stores(state), key=lambda store: store.first.size).chunks())
    for ids in chunks:
        filled = (ids[0] + np.arange(len(chunks[0]))).astype(np.int32)
        yield filled, call(_of_each, (personal,), state, np.minimum(filled, ids[-1], dtype=np.int32))


def mean(personal: Callable, state: Tree) -> Tree:
    """The mean of `personal(state, id)` over all clients."""
    count, total = stores(state)[0].count, None
    for ids, models in by_chunks(personal, state):
        part = tree.total(tree.wide(tree.take(models, jnp.flatnonzero(ids < count))))
        total = part if total is None else jax.tree.map(jnp.add, total, part)
    return jax.tree.map(lambda x, like: (x / count).astype(like.dtype), total, models)


def _of_each(personal: Callable, state: Tree, ids: jax.Array) -> Tree:
    return jax.vmap(personal, (None, 0))(state, ids)


def _with_absent(state: Tree) -> Tree:
    numbers = {store: number for number, store in enumerate(stores(state))}

    def one(x: Any) -> Any:
        return _Absent(numbers[x.store], x.column, x.shape, x.dtype) if isinstance(x, Offloaded) else x

    return jax.tree.map(one, state)


def _is_absent(node: Any) -> bool:
    return isinstance(node, _Absent)


class _AllFound(Exception):
    """Ends the first program, so that it trains nobody and calls no host."""


@functools.partial(_cores.OwnedJit, static=2)
def _windows(function: Callable, static: tuple, given: tuple) -> list[jax.Array]:
    """For each store, the sorted ids [K] of its first read or write; N stands for repeats and empty slots."""
    counts = {x.store: x.shape[0] for x in jax.tree.leaves(given, is_leaf=_is_absent) if _is_absent(x)}
    found: dict[int, jax.Array] = {}

    def place(leaf: _Absent, ids: jax.Array, writes: bool) -> jax.Array:
        if leaf.store not in found:
            count = leaf.shape[0]
            real = jnp.where((ids >= 0) & (ids < count), ids, count).astype(jnp.int32)
            found[leaf.store] = jnp.unique(real, size=min(ids.size, count), fill_value=count)
        if len(found) == len(counts):
            raise _AllFound
        return jnp.zeros_like(ids)

    def one_row(leaf: _Absent) -> jax.Array:
        return jnp.zeros((1, *leaf.shape[1:]), leaf.dtype)

    nobody = [jnp.full(1, counts[number], jnp.int32) for number in range(len(counts))]
    with contextlib.suppress(_AllFound):
        _evaluated(functools.partial(function, *static), given, one_row, _Rules(nobody, place))
    return [found.get(number, ids) for number, ids in enumerate(nobody)]


@functools.partial(_cores.OwnedJit, static=2, donate=2)
def _on_windows(function: Callable, static: tuple, rows: list[list], windows: list[jax.Array], given: tuple) -> tuple:
    """Returns the results, the rows afterwards, the ids that were written, and whether an id was in no window."""
    misses, written = [jnp.array(False)], dict[int, jax.Array]()

    def place(leaf: _Absent, ids: jax.Array, writes: bool) -> jax.Array:
        window, count = windows[leaf.store], leaf.shape[0]
        slot = jnp.searchsorted(window, ids, method="scan_unrolled")
        is_real = (ids >= 0) & (ids < count)
        misses.append(jnp.any(is_real & (tree.take(window, slot) != ids)))
        slot = jnp.where(is_real, slot, window.size).astype(ids.dtype)
        if writes:
            before = written.get(leaf.store, jnp.full_like(window, count))
            written[leaf.store] = tree.put(before, slot, ids.astype(window.dtype))
        return slot

    def rows_of(leaf: _Absent) -> jax.Array:
        return rows[leaf.store][leaf.column]

    results, structure = _evaluated(functools.partial(function, *static), given, rows_of, _Rules(windows, place))
    parts = [x for x in results if isinstance(x, _Part)]
    if len({part.leaf for part in parts}) < len(parts):
        raise ValueError(
            "client_state: the method keeps a second copy of the states of all clients, which is not possible while "
            f"they are on the host or on disk. {_FIX}."
        )
    after = [list(columns) for columns in rows]
    for part in parts:
        after[part.leaf.store][part.leaf.column] = part.rows
    result = structure.unflatten(x.leaf if isinstance(x, _Part) else x for x in results)
    return result, after, written, jnp.any(jnp.stack(misses))


def _evaluated(function: Callable, given: tuple, rows_of: Callable, rules: "_Rules") -> tuple[list, Any]:
    """Traces a function with whole arrays and evaluates it with rows; returns its leaves and their structure."""
    leaves, structure = jax.tree.flatten(given, is_leaf=_is_absent)
    whole = [jax.ShapeDtypeStruct(x.shape, x.dtype) if _is_absent(x) else x for x in leaves]
    program, shapes = jax.make_jaxpr(function, return_shape=True)(*jax.tree.unflatten(structure, whole))
    values = [_Part(x, rows_of(x)) if _is_absent(x) else x for x in leaves]
    return rules.of_program(program, values), jax.tree.structure(shapes)


class _Rules(NamedTuple):
    """Computes the operations that treat each client's row by itself on the rows of a window."""

    windows: list[jax.Array]
    place: Callable[[_Absent, jax.Array, bool], jax.Array]  # (leaf, ids, whether they are written) -> their rows

    def of_program(self, program: ClosedJaxpr, values: list) -> list:
        return programs.run(program, *values, rule=self.of_operation)

    def of_operation(self, eqn: JaxprEqn, operands: list) -> list:
        parts = [x for x in operands if isinstance(x, _Part)]
        if not parts:
            return programs.bound(eqn, operands)
        if (body := bodies.opened(eqn)) is not None:
            return self.of_program(body, operands)
        first, *others = operands
        leaf = parts[0].leaf
        if eqn.primitive.name == "select_n" and [part.leaf for part in parts] == [leaf] * len(others):
            which = tree.take(first, self.windows[leaf.store]) if jnp.ndim(first) else first
            return [_Part(leaf, jax.lax.select_n(which, *(part.rows for part in parts)))]
        if eqn.primitive.name == "sharding_constraint":  # of a split model
            return [_Part(leaf, *programs.bound(eqn, [first.rows]))]
        if len(parts) == 1 and first is parts[0] and _is_by_client(eqn):
            index, *updates = others
            index = jnp.asarray(index)
            index = index.at[..., 0].set(self.place(leaf, index[..., 0], bool(updates)))
            (result,) = programs.bound(eqn, [first.rows, index, *updates])
            return [_Part(leaf, result) if updates else result]
        raise ValueError(
            f"client_state: the method applies the JAX operation {eqn.primitive.name} to the states of all clients, "
            f"but only the cohort's states are loaded from the host or disk. {_FIX}."
        )


def _is_by_client(eqn: JaxprEqn) -> bool:
    """Whether an operation reads or writes single rows, whose ids are the first component of its index."""
    axes = eqn.params.get("dimension_numbers")
    if isinstance(axes, jax.lax.GatherDimensionNumbers):
        return tuple(axes.start_index_map[:1]) == (0,) and eqn.params["slice_sizes"][0] == 1
    if isinstance(axes, jax.lax.ScatterDimensionNumbers):
        clips = eqn.params["mode"] == jax.lax.GatherScatterMode.CLIP  # which would write to the last of all clients
        return tuple(axes.scatter_dims_to_operand_dims[:1]) == (0,) and 0 in axes.inserted_window_dims and not clips
    return False
