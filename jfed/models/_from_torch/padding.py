"""Computes a graph on a padded batch as PyTorch computes it on the real rows alone.

A compiled round fills a client's last batch with copies of a real row, while a PyTorch loss reduces over whatever it
gets. The graph for one more row shows which axes and which numbers depend on the batch size: reductions leave the
padding out along such an axis, and such a number is computed for the count of real rows.

Notation: B rows of a batch, of which the first n are real.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import torch
from torch.fx import Node

from jfed.models._from_torch import exporting
from jfed.models._from_torch.graph import Graph
from jfed.models._from_torch.operations import reductions

_PRODUCTS = {"mm": (0, 1), "bmm": (0, 1), "matmul": (0, 1), "addmm": (1, 2)}  # the places of their factors
_LOWEST = ("amax", "max", "max.dim", "argmax", "_softmax", "_log_softmax")
_HIGHEST = ("amin", "min", "min.dim", "argmin")
_SORTS = ("sort", "sort.stable", "topk")
_MEANS = ("mean", "mean.dim")
_MOMENTS = ("var.correction", "std.correction", "var_mean.correction")
_MEDIANS = ("median", "median.dim", "nanmedian", "nanmedian.dim")
_SUMS = ("sum.dim_IntList", "any", "any.dim", "any.dims", "linalg_vector_norm")
_SCATTERS = ("index_add", "scatter_add", "index_put")

Axes = dict[int, np.ndarray]
"""The axes of a tensor whose length depends on B, each with the last row that each of its entries belongs to."""


class Unmasked(Exception):
    """A graph depends on the batch size in another way than by the lengths of axes and by numbers."""


class Padded:
    """A graph for B rows that leaves out the padding rows."""

    def __init__(self, graph_of: Callable[[int], Graph], rows: int):
        """`graph_of(rows)` makes the graph for a number of rows."""
        self._graph, self._rows = graph_of(rows), rows
        self._axes: dict[Node, Axes] = {}
        self._numbers: dict[Node, dict[int, Callable]] = {}  # by the place of an argument, its value for n rows
        largest = functools.cache(lambda: self._nodes_of(graph_of(rows + 2)))
        nodes = self._graph.program.nodes
        for place, (node, larger) in enumerate(zip(nodes, self._nodes_of(graph_of(rows + 1)), strict=True)):
            self._axes[node] = self._axes_of(node, larger)
            self._numbers[node] = {
                i: _of_count(rows, node.args[i], larger.args[i], largest()[place].args[i])
                for i in _changing_numbers(node, larger)
            }

    def __call__(self, arrays: Mapping[str, Any], inputs: Sequence[Any], key: Any, real: jax.Array) -> tuple:
        """As `Graph.__call__`."""
        return self._graph(arrays, inputs, key, real, functools.partial(self._computed, real))

    def _nodes_of(self, other: Graph) -> list[Node]:
        own, nodes = self._graph.program.nodes, other.program.nodes
        if [node.target for node in own if node.op != "placeholder"] != [
            node.target for node in nodes if node.op != "placeholder"
        ]:
            raise Unmasked("the loss runs different operations for different batch sizes")
        return nodes

    def _axes_of(self, node: Node, larger: Node) -> Axes:
        sizes = enumerate(zip(_shape(node), _shape(larger), strict=True))
        return {axis: self._rows_along(node, axis, more) for axis, (size, more) in sizes if size != more}

    def _rows_along(self, node: Node, axis: int, length_for_more: int) -> np.ndarray:
        """Rows repeat in turn along a longer axis, as after `cat`, unless a reshape or pairs have made it."""
        shape, name = _shape(node), exporting.name_of(node.target)
        if name == "_pdist_forward":
            rows = self._axes[node.all_input_nodes[0]][0]
            return np.maximum(*(rows[one] for one in np.triu_indices(len(rows), 1)))
        if name == "view":
            last = self._last_rows(node.all_input_nodes[0], None)
            rows = np.broadcast_to(0 if last is None else last, _shape(node.all_input_nodes[0])).reshape(shape)
            return rows.min(tuple(other for other in range(len(shape)) if other != axis))
        before = [rows for one in node.all_input_nodes for rows in self._axes[one].values()]
        if same := [rows for rows in before if len(rows) == shape[axis]]:
            return same[0]
        if shape[axis] * (self._rows + 1) != length_for_more * self._rows:
            raise Unmasked(
                f"the loss makes a tensor of shape {list(shape)}, whose size is not a multiple of the batch size"
            )
        shorter = (rows for rows in before if shape[axis] % len(rows) == 0)
        return np.resize(next(shorter, np.arange(self._rows)), shape[axis])

    def _last_rows(self, node: Any, axes: Any) -> np.ndarray | None:
        """The last row of each entry along some axes, by default all; None if these have no rows."""
        rank = len(_shape(node))
        axes = [axes] if isinstance(axes, int) else axes or range(rank)
        along = [
            self._axes[node][axis].reshape([-1 if i == axis else 1 for i in range(rank)])
            for axis in {axis % rank for axis in axes if rank} & self._axes[node].keys()
        ]
        return functools.reduce(np.maximum, along) if along else None

    def _mask(self, real: jax.Array, node: Any, axes: Any = None) -> jax.Array | None:
        """Whether an entry belongs to real rows along some axes."""
        rows = self._last_rows(node, axes)
        return None if rows is None else jnp.asarray(rows) < jnp.sum(real)

    def _computed(self, real: jax.Array, node: Node, args: list[Any], named: dict, compute: Callable) -> Any:
        """Computes a node by `compute(args, named, real)`."""
        name, count = exporting.name_of(node.target), jnp.sum(real, dtype=float)
        args = [self._numbers[node][i](count) if i in self._numbers[node] else x for i, x in enumerate(args)]
        given = dict(zip((one.name for one in node.target._schema.arguments), args, strict=False)) | named
        first = node.args[0] if node.args and isinstance(node.args[0], Node) else None
        mask = None if first is None or not _is_reduction(name) else self._mask(real, first, given.get("dim"))
        if mask is not None and name in (*_MEANS, *_MOMENTS):
            return _moments(name, args[0], mask, given)
        if mask is not None and name in _MEDIANS:
            counts = mask & ~jnp.isnan(args[0]) if name.startswith("nan") else mask
            found = reductions.lower_median(args[0], counts, given.get("dim"), given.get("keepdim", False))
            return found if "dim" in given else found[0]
        if mask is not None:
            args[0] = jnp.where(mask, args[0], _neutral(name, args[0].dtype, given))
        for place, axes in self._summed_axes(node, name):
            mask = self._mask(real, node.args[place], axes)
            args[place] = args[place] if mask is None else jnp.where(mask, args[place], jnp.zeros_like(args[place]))
        rows = None if first is None else self._mask(real, first, 0)
        result = compute(args, named, None if rows is None else rows.ravel())
        has_pairs = len(self._axes[node]) > (0 if name == "_pdist_forward" else 1)
        if has_pairs and torch.is_tensor(node.meta["val"]) and node.meta["val"].is_floating_point():
            # A row and its copy have the distance 0, where a root has no gradient.
            return jnp.where(self._mask(real, node), result, jax.lax.stop_gradient(result))  # type: ignore[arg-type]
        return result

    def _summed_axes(self, node: Node, name: str) -> list[tuple[int, int | None]]:
        """The places of the arguments that an operation adds up, each with the axis if there is only one."""
        if name in _PRODUCTS:
            left, right = _PRODUCTS[name]
            return [(left, -1), (right, -min(2, len(_shape(node.args[right]))))]
        if name == "linear":
            return [(0, -1), (1, -1)]
        if name in _SCATTERS and not self._axes[node]:
            return [(2 if name == "index_put" else 3, None)]
        return []


def _shape(node: Any) -> tuple[int, ...]:
    """That of the first result."""
    value = node.meta["val"]
    return tuple((value[0] if isinstance(value, list | tuple) else value).shape)


def _is_reduction(name: str) -> bool:
    return name in (*_LOWEST, *_HIGHEST, *_SORTS, *_MEANS, *_MOMENTS, *_MEDIANS, *_SUMS, "prod", "prod.dim_int")


def _neutral(name: str, dtype: Any, given: Mapping[str, Any]) -> Any:
    """The value that a reduction ignores; it is finite, since a product with 0 may follow."""
    if name in _SUMS or name.startswith("prod"):
        return jnp.asarray(name.startswith("prod"), dtype)
    is_descending = given.get("largest", True) if name == "topk" else given.get("descending", False)
    is_lowest = name in _LOWEST or (name in _SORTS and is_descending)
    if jnp.issubdtype(dtype, jnp.bool_):
        return not is_lowest
    limits = jnp.finfo(dtype) if jnp.issubdtype(dtype, jnp.floating) else jnp.iinfo(dtype)
    return jnp.asarray((limits.min if is_lowest else limits.max) // 4, dtype)


def _moments(name: str, x: jax.Array, mask: jax.Array, given: Mapping[str, Any]) -> Any:
    dim = given.get("dim")
    over = {"axis": dim if isinstance(dim, int) else tuple(dim or ()) or None, "keepdims": given.get("keepdim", False)}
    mean = jnp.mean(x, where=mask, **over)
    if name in _MEANS:
        return mean
    correction = given.get("correction")
    variance = jnp.var(x, where=mask, correction=1 if correction is None else correction, **over)
    if name == "std.correction":
        return jnp.where(variance == 0, 0, jnp.sqrt(jnp.where(variance == 0, 1, variance)))
    return variance if name == "var.correction" else (variance, mean)


def _changing_numbers(node: Node, larger: Node) -> list[int]:
    """The places of the arguments that are amounts and depend on B. Positions and lengths keep their values for B."""
    value = node.meta.get("val")
    if node.op != "call_function" or not torch.is_tensor(value) or not value.is_floating_point():
        return []
    if torch.Tag.pointwise not in getattr(node.target, "tags", ()) and exporting.name_of(node.target) != "full":
        return []
    pairs = enumerate(zip(node.args, larger.args, strict=True))
    return [place for place, (own, other) in pairs if isinstance(own, int | float) and repr(own) != repr(other)]


def _of_count(rows: int, *values: Any) -> Callable[[jax.Array], jax.Array]:
    """Continues a number from B, B + 1 and B + 2 rows to n: a power of n, or it or its reciprocal has degree 2."""
    if values[0] * values[1] > 0:
        power = math.log(values[1] / values[0]) / math.log1p(1 / rows)
        if math.isclose(values[0] * ((rows + 2) / rows) ** power, values[2], rel_tol=1e-9):
            return lambda count: values[0] * (count / rows) ** power
    is_linear = math.isclose(values[0] + values[2], 2 * values[1], rel_tol=1e-9)
    is_polynomial = is_linear or 0 in values or all(float(x).is_integer() for x in values)
    first, second, third = values if is_polynomial else (1 / x for x in values)
    square = (first - 2 * second + third) / 2
    slope = second - first - square * (2 * rows + 1)
    offset = first - rows * (slope + rows * square)

    def value(count: jax.Array) -> jax.Array:
        polynomial = offset + count * (slope + count * square)
        return polynomial if is_polynomial else 1 / polynomial

    return value
