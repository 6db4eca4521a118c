"""Operations on whole pytrees that jax.tree and optax.tree do not have."""

import abc
import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _tracing
from jfed._base._running import Label, as_step, require_step
from jfed._host import _xla_cpu
from jfed._programs import _inventory
from jfed.core import Tree
from jfed.statistics import Auxiliary, Running, is_running, vjp


class OffDevice:
    """The type of the leaves that `run.init` keeps on the host or on disk; `x[ids]` reads some rows."""


class Packed(abc.ABC):
    """A node that keeps a tree in a form that depends on its devices. Checkpoints hold the tree itself."""

    @abc.abstractmethod
    def unpacked(self) -> Tree:
        """The tree."""

    def _viewed(self) -> Tree:
        """The tree, which may share the memory of this node."""
        return self.unpacked()

    @abc.abstractmethod
    def shapes(self) -> Tree:
        """The types and shardings of `unpacked()`; the node's own leaves may be mere shapes."""

    @abc.abstractmethod
    def with_values(self, tree: Tree) -> "Packed":
        """Another tree of these types, packed in the same way."""

    def _taking(self, tree: Tree) -> "Packed":
        """`with_values` for a tree with the shardings of `shapes()`, whose memory the result may share."""
        return self.with_values(tree)


def map_packed(function: Callable[..., Tree], tree: Tree, *others: Tree) -> Tree:
    """The last of some trees, with `function` of their nodes wherever the first has one that is `Packed`."""

    def is_packed(node: Any) -> bool:
        return isinstance(node, Packed)

    if not any(map(is_packed, jax.tree.leaves(tree, is_leaf=is_packed))):
        return (tree, *others)[-1]
    return jax.tree.map(
        lambda *nodes: function(*nodes) if is_packed(nodes[0]) else nodes[-1], tree, *others, is_leaf=is_packed
    )


def unpacked(tree: Tree) -> Tree:
    """The tree without `Packed` nodes. Their devices exchange arrays, so all processes must call it."""
    return map_packed(lambda node: node.unpacked(), tree)


def take(tree: Tree, index: jax.Array) -> Tree:
    """Row `index` of every leaf; an index past the end reads the last row.

    >>> print(take({"a": jnp.arange(3.0)}, jnp.array([2, 0, 9]))["a"])
    [2. 0. 2.]
    """
    if jnp.size(index) and any(np.shape(x)[:1] == (0,) for x in jax.tree.leaves(tree)):
        raise ValueError(
            "take(tree of 0 rows): there is no row to read. If this is a deploy.population, its examples stay at the "
            "nodes, so train with client_map=deploy.over(nodes), and do not select clients with systems.losses_of."
        )

    def rows(x: Any) -> jax.Array:
        if isinstance(x, OffDevice):
            return jnp.asarray(x[np.clip(index, 0, len(x) - 1)])
        return jnp.take(x, index, axis=0, mode="clip")

    return jax.tree.map(rows, tree)


def put(tree: Tree, index: jax.Array, rows: Tree) -> Tree:
    """`tree` with `rows` written at `index`; an index past the end writes nothing.

    >>> print(put(jnp.zeros(3), jnp.array([1, 3]), jnp.array([5.0, 7.0])))
    [0. 5. 0.]
    """
    written = _written_once if isinstance(index, jax.core.Tracer) else _written
    return jax.tree.map(lambda x, r: written(x, index, r), tree, rows)


def _written(x: jax.Array, index: jax.Array, rows: jax.Array) -> jax.Array:
    return x.at[index].set(rows, mode="drop")


_written_once = jax.jit(_written, inline=jax.Inline.JAX_EARLY)  # so that each shape is traced once


def first_slot(ids: jax.Array, wanted: jax.Array) -> jax.Array:
    """The first place in `ids` [C] of each client `wanted` [K]; C for those that are not there.

    >>> print(first_slot(jnp.array([7, 3, 7]), jnp.array([7, 3, 7, 5])))
    [0 1 0 3]
    """
    order = jnp.argsort(ids, stable=True)
    place = order[jnp.minimum(jnp.searchsorted(ids[order], wanted), ids.size - 1)]
    return jnp.where(ids[place] == wanted, place, ids.size)


def select(mask: jax.Array, yes: Tree, no: Tree) -> Tree:
    """Leafwise `yes` where `mask` holds, else `no`; `mask` spans the leading axes."""

    def one(a: jax.Array, b: jax.Array) -> jax.Array:
        m = mask.reshape(mask.shape + (1,) * (jnp.ndim(a) - mask.ndim))
        return jnp.where(m, a, b)

    return jax.tree.map(one, yes, no)


def has_running(tree: Tree) -> bool:
    """Whether a tree holds running statistics, see `jfed.statistics`."""
    # A part of a model keeps the nodes of statistics that it leaves out, empty.
    return any(is_running(node) and jax.tree.leaves(node) for node in jax.tree.leaves(tree, is_leaf=is_running))


def with_running(tree: Tree, of: Tree) -> Tree:
    """`tree`, with the running statistics of another tree `of` the same structure; without any, `tree`.

    >>> from jfed.statistics import Running
    >>> with_running({"w": 1.0, "mean": Running(2.0)}, {"w": 3.0, "mean": Running(4.0)})
    {'mean': Running(value=4.0), 'w': 1.0}
    """
    if not has_running(tree):
        return tree
    if _tracing.now().axes_of_step is not None:
        Label.DROPPED.on(0.0)  # tells the check of a declared step that an update may be left out on purpose
    return jax.tree.map(lambda x, other: other if is_running(x) else x, tree, of, is_leaf=is_running)


def without_running(tree: Tree) -> Tree:
    """`tree` with zeros for running statistics, for sums that must not include them."""
    return with_running(tree, jax.tree.map(jnp.zeros_like, tree)) if has_running(tree) else tree


def trained(tree: Tree) -> Tree:
    """`tree` with None for running statistics and other nodes that no gradient of the loss trains; `merged` undoes it.

    >>> trained({"w": 1.0, "mean": Running(2.0)})
    {'mean': None, 'w': 1.0}
    """
    return jax.tree.map(lambda node: None if _is_untrained(node) else node, tree, is_leaf=_is_untrained)


def untrained(tree: Tree) -> Tree:
    """The nodes that `trained` leaves out, with None for all other leaves."""
    return jax.tree.map(lambda node: node if _is_untrained(node) else None, tree, is_leaf=_is_untrained)


def _is_untrained(node: Any) -> bool:
    return isinstance(node, Running | Auxiliary)


def wide(x: Tree) -> Tree:
    """Casts leaves to the dtype in which to add them up, see `wide_dtype`.

    >>> print(wide({"a": jnp.ones(2, jnp.bfloat16)})["a"].dtype)
    float32
    """
    return jax.tree.map(lambda leaf: jnp.asarray(leaf, wide_dtype(leaf)), x)


def wide_dtype(x: Any) -> np.dtype:
    """Float32, or the dtype of `x` if that is more precise; in fewer bits a long sum stops growing.

    `x` is an array, a shape or a dtype.
    """
    dtype = jnp.result_type(x)
    small = jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4  # JAX does not promote floats of 8 bits
    return jnp.dtype(jnp.float32) if small else jnp.promote_types(dtype, jnp.float32)


def sum_and_gradient(total: Callable) -> Callable:
    """Differentiates a sum over examples by its first argument: `(params, ...) -> ((sum, count), gradient)`.

    Float16 ends at 65504, and the gradients of many examples may add up to more. So if a model computes in float16, the
    sum is divided by a power of two near the count before it is differentiated, and the gradient multiplied in float32.
    The change of running statistics is the mean over the forward passes, multiplied by the count; no
    penalty on the parameters adds to it. With such statistics, call it in a round or in `statistics.updating`.

    `total(params, ...)` returns `(sum, count)`, [] float32 or better each, and any further results. The count is a
    number of examples or tokens, or None for a mean, whose gradient stays a mean.

    >>> half = lambda w, x: (jnp.sum(w * x, dtype=float), jnp.float32(x.size))
    >>> print(sum_and_gradient(half)(jnp.float16(1), jnp.full(4, 3e4, jnp.float16))[1])
    120000.0
    """
    return _sum_and_gradient("tree.sum_and_gradient", total, is_users=True)


def _sum_and_gradient(where: str, total: Callable, *, is_users: bool = False) -> Callable:
    """The same for the function `where` of the kit, whose own rounds are spared the check of a user's step."""

    def gradient_fn(*args: Any) -> tuple[tuple, Tree]:
        require_step(where, args[0])
        return differentiated(is_users or _tracing.now().axes_of_step is not None, *args)

    @as_step
    def differentiated(is_checked: bool, *args: Any) -> tuple[tuple, Tree]:
        floats = _inventory.floats(jax.make_jaxpr(functools.partial(total))(*args).jaxpr)
        overflows = any(x.itemsize < 4 and x != jnp.bfloat16 for x in floats)  # bfloat16 ends where float32 does

        def divided(*args: Any) -> tuple[jax.Array, tuple]:
            value, count, *rest = total(*args)
            if count is None or not overflows:
                return value, (None, value, count, *rest)
            known = jax.lax.stop_gradient(jnp.where(count > 0, count, 1))
            near = jax.lax.reduce_precision(known, jnp.finfo(known.dtype).nexp, 0)
            return value / near, (near, value, count, *rest)

        params, *others = args
        if has_running(params):
            value, pull, (near, *found) = vjp(lambda params: divided(params, *others), params, has_aux=True)
            with _tracing.changed(pulls_statistics=None if is_checked else "sums"):
                (gradient,) = pull(jnp.ones_like(value))
        else:
            (_, (near, *found)), gradient = jax.value_and_grad(divided, has_aux=True)(*args)
        if near is not None:
            gradient = wide(gradient)
            gradient = with_running(jax.tree.map(lambda g: near * g, gradient), gradient)
        count = found[1]
        if count is not None and has_running(params):
            gradient = with_running(gradient, jax.tree.map(lambda g: (g * count).astype(g.dtype), gradient))
        return tuple(found), gradient

    return gradient_fn


def zeros(shapes: Tree, leading: tuple[int, ...] = ()) -> Tree:
    """Zeros of the shapes and dtypes of `shapes`, with `leading` axes in front."""
    return jax.tree.map(lambda s: jnp.zeros(leading + tuple(s.shape), s.dtype), shapes)


def ratio(total: jax.Array | float, count: jax.Array) -> jax.Array:
    """`total / count`, and `total`, usually 0, where there is nothing to count."""
    return total / jnp.where(count > 0, count, 1)


def total(tree: Tree) -> Tree:
    """The sum of the rows of every leaf; zeros if there are none.

    >>> print(total({"a": jnp.arange(6.0).reshape(3, 2)})["a"])
    [6. 9.]
    """
    return jax.tree.map(_xla_cpu.total, tree)


def all_finite(tree: Tree) -> jax.Array:
    """Whether no floating leaf holds a NaN or an infinity; [] bool.

    >>> print(all_finite({"a": jnp.array([1.0, jnp.nan])}), all_finite(()))
    False True
    """
    flags = [_xla_cpu.is_finite(x) for x in jax.tree.leaves(tree) if jnp.issubdtype(x.dtype, jnp.inexact)]
    return jnp.all(jnp.stack(flags)) if flags else jnp.array(True)


def nbytes(tree: Tree) -> int:
    """Bytes of all leaves, known at trace time.

    >>> nbytes({"a": jnp.zeros((2, 3)), "b": jnp.zeros(5, jnp.int8)})
    29
    """
    return sum(math.prod(x.shape) * x.dtype.itemsize for x in jax.tree.leaves(tree))


def count_bytes(nbytes: int, whom: jax.Array) -> jax.Array:
    """Bytes of a message for each client, 0 where `whom` [C] is False; two results may be added."""
    count = number_of_bytes(nbytes)
    return jnp.where(whom, count, jnp.zeros((), count.dtype))


def bytes_of_changes(count: jax.Array, each: int, whole: np.number) -> jax.Array:
    """Bytes of `count` changes of a tree, or of the tree as a whole where that is less.

    >>> print(bytes_of_changes(jnp.array([1, 3, 10**9]), 8, np.uint32(20)))
    [ 8 20 20]
    """
    count, change = count.astype(whole.dtype), whole.dtype.type(min(each, int(whole)))
    # Compared before they are multiplied, which might be more than uint32 holds.
    few = count <= whole // max(change, whole.dtype.type(1))
    return jnp.where(few, count * change, whole)


def number_of_bytes(nbytes: int) -> np.number:
    """A number of bytes as uint32, exact, below 2 GiB, and float32 above."""
    return np.uint32(nbytes) if nbytes < 2**31 else np.float32(nbytes)


def described(tree: Tree) -> list[str]:
    """A line for each leaf with its path, dtype and shape, equal in all processes.

    >>> described({"w": jnp.zeros((2, 3))})
    ["['w'] float32[2, 3]"]
    """
    return [f"{jax.tree_util.keystr(path)} {x.dtype}{list(x.shape)}" for path, x in jax.tree.leaves_with_path(tree)]


def name_of(path: tuple) -> str:
    """The path of a leaf, as `jax.tree.leaves_with_path` gives it, as names joined by `/`."""
    return jax.tree_util.keystr(path, simple=True, separator="/")


def by_path(tree: Tree, is_leaf: Callable[[Any], bool] | None = None) -> dict[str, Any]:
    """The leaves of a tree by their paths.

    >>> by_path({"dense": {"bias": 0.0}})
    {'dense/bias': 0.0}
    """
    return {name_of(path): x for path, x in jax.tree.leaves_with_path(tree, is_leaf)}


def split(params: Tree, holds: Callable[[str], bool]) -> tuple[Tree, Tree]:
    """Splits a tree into the leaves for whose path a condition holds and the others, each with None for the rest.

    >>> split({"body": 1.0, "head": 2.0}, lambda path: path == "head")
    ({'body': None, 'head': 2.0}, {'body': 1.0, 'head': None})
    """
    some = jax.tree.map_with_path(lambda path, x: x if holds(name_of(path)) else None, params)
    others = jax.tree.map_with_path(lambda path, x: None if holds(name_of(path)) else x, params)
    return some, others


def merged(some: Tree, others: Tree) -> Tree:
    """`some`, with the leaves of `others` where it has None; it undoes `split`.

    >>> merged({"body": None, "head": 2.0}, {"body": 1.0, "head": 0.0})
    {'body': 1.0, 'head': 2.0}
    """
    return jax.tree.map(lambda a, b: b if a is None else a, some, others, is_leaf=lambda x: x is None)


def nested(leaves: dict[str, Any]) -> Tree:
    """Makes nested dicts of leaves by their paths.

    >>> nested({"dense/bias": 0.0})
    {'dense': {'bias': 0.0}}
    """
    found: dict[str, Any] = {}
    for path, x in leaves.items():
        *parents, last = path.split("/")
        functools.reduce(lambda node, name: node.setdefault(name, {}), parents, found)[last] = x
    return found
