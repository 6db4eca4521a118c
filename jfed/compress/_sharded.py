"""Compresses arrays that are sharded over a mesh, as in a user's own training loop.

A message is the same on any mesh, and its bytes pack numbers from all over an array, so making one gathers them. But
most loops decode it at once. A message therefore remembers its *unpacked* form, whose arrays keep the axes, and with
them the sharding, of their input. `decode` reads that form, and the compiler drops the packing that nothing reads.
The memory is no part of the pytree: a message that was sent, stored or changed is decoded from its own arrays.
"""

import dataclasses
import functools
import math
import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax
from jax.sharding import PartitionSpec

from jfed import mesh as meshes
from jfed._base import _marks, _validate
from jfed._distributed import _explicit
from jfed.compress import _groups, _rounding
from jfed.compress._encoded import Encoded, is_encoded, nodes
from jfed.core import Tree


class _Origin(NamedTuple):
    """What a node of a message remembers."""

    leaves: list[Any]  # of the node when it was made
    specs: Tree  # of what it was made of, on explicit axes
    unpacked: Encoded | None


def on_any_axes[Transform: optax.GradientTransformation](transform: Transform) -> Transform:
    """Lets a transform take arrays on explicit axes; its state and its decoded results are split like its input."""

    def init_fn(params: Tree) -> Tree:
        state = _explicit.called(transform.init, params, specs=lambda state: _explicit.mirrored_specs(state, params))
        # XLA cannot donate an array of one device to a step that returns it on explicit axes.
        is_placed = _validate.is_concrete(params) and _explicit.mesh_of(params) is not None
        return meshes.onto(state, meshes.of(params)) if is_placed else state

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        if _explicit.mesh_of((_rounding.copied(updates), state, params)) is None:
            return transform.update(updates, state, params, **extra_args)
        specs = functools.partial(_explicit.mirrored_specs, given=(updates, state))
        message, state = _updated(transform.update, updates, state, params, extra_args, specs)
        _remember(message, updates, message)
        return message, state

    return transform._replace(
        init=_marks.in_place_of(transform.init, init_fn), update=_marks.in_place_of(transform.update, update_fn)
    )


def rounding[Transform: optax.GradientTransformation](compressor: Transform) -> Transform:
    """Like `by_shards`, for a compressor that only rounds each number, and no worse within a part of an array."""
    sharded = by_shards(compressor)
    _marks.add(sharded.update, rounds=True)
    return sharded


def by_shards[Transform: optax.GradientTransformation](
    compressor: Transform, *, after_others: bool = True
) -> Transform:
    """Declares that an `operator` heeds `Source.keeps_axes`, so that a compiled program gathers nothing for it.

    The unpacked payload of an earlier link has more leading axes than the packed one. A compressor to which that makes
    a difference sets `after_others` to False.
    """
    plain: Any = _marks.of(compressor.update).computes_as

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        if not _may_be_sharded(updates) or (nodes(updates) and not after_others):
            return compressor.update(updates, state, params, **extra_args)
        like = jax.eval_shape(lambda: _rounding.opened(compressor.update(updates, state, params, **extra_args)[0]))
        mesh = _explicit.mesh_of(updates)

        def specs(found: tuple[Tree, Tree]) -> Tree:
            return jax.tree.map(functools.partial(_along, mesh), updates, found[0], is_leaf=is_encoded), found[1]

        given = jax.tree.map(_unpacked, updates, is_leaf=is_encoded)
        unpacked, state = _updated(plain, given, state, params, extra_args | {"keeps_axes": True}, specs)
        message = _rounding.closed(jax.tree.map(_packed, _rounding.opened(unpacked), like, is_leaf=is_encoded))
        _remember(message, updates, unpacked)
        return message, state

    return compressor._replace(update=_marks.in_place_of(plain, update_fn))


def decoded(restore: Callable[[Encoded], Tree], node: Encoded) -> Tree:
    """Calls `restore` on a node, or on its unpacked form; the result is split like what the node was made of."""
    origin = _origin_of(node)
    _, opened = _rounding.opened((node, _unpacked(node)))  # which reads the memories of both
    return _explicit.called(restore, opened, specs=None if origin is None else lambda _: origin.specs)


def _updated(update: Callable, updates: Tree, state: Tree, params: Tree, extra_args: dict, specs: Callable) -> tuple:
    def opened(extra: dict, updates: Tree, *others: Tree) -> tuple[Tree, Tree]:
        message, state = update(_rounding.closed(updates), *others, **extra)
        return _rounding.opened(message), state

    message, state = _explicit.called(opened, extra_args, _rounding.opened(updates), state, params, specs=specs)
    return _rounding.closed(message), state


def _may_be_sharded(updates: Tree) -> bool:
    """Whether arrays are traced on several devices, among which the compiler may split them."""
    if _validate.is_concrete(updates):
        return False
    around = _explicit.meshes_of(updates)
    return any(mesh.shape[name] > 1 for mesh in around for name in (*mesh.auto_axes, *mesh.explicit_axes))


def _remember(message: Tree, updates: Tree, unpacked: Tree) -> None:
    def one(node: Any, given: Tree, unpacked: Any) -> None:
        if is_encoded(node) and (specs := _specs_of(given)) is not None:
            vars(node)["origin"] = _Origin(_arrays_of(node), specs, None if unpacked is node else unpacked)

    if nodes(message):
        jax.tree.map(one, message, updates, unpacked, is_leaf=is_encoded)


def _arrays_of(node: Encoded) -> list:
    return jax.tree.leaves(_rounding.copied(node))


def _origin_of(node: Any) -> _Origin | None:
    origin = vars(node).get("origin") if is_encoded(node) else None
    is_unchanged = origin is not None and all(map(operator.is_, origin.leaves, _arrays_of(node)))
    return origin if is_unchanged else None


def _unpacked(node: Any) -> Any:
    origin = _origin_of(node)
    return node if origin is None or origin.unpacked is None else origin.unpacked


def _specs_of(given: Tree) -> Tree:
    """The specs of arrays, or of those that a node was made of; None if it does not remember them."""
    if not is_encoded(given):
        return jax.tree.map(_explicit.spec_of, given)
    origin = _origin_of(given)
    return None if origin is None else origin.specs


def _along(mesh: Any, given: Any, unpacked: Tree) -> Tree:
    """Specs that split the arrays of an unpacked node along the same axes as its input, where their lengths allow."""
    spec = _specs_of(given)
    entries = tuple(spec) if isinstance(spec, PartitionSpec) else ()

    def fitting(entry: Any, length: int) -> Any:
        devices = math.prod(mesh.shape[name] for name in _validate.listed(entry or ()))
        return None if length % devices else entry

    def one(x: jax.Array) -> PartitionSpec:
        is_seed = x.dtype == "uint32"
        return PartitionSpec() if is_seed else PartitionSpec(*map(fitting, entries, x.shape))

    return jax.tree.map(one, unpacked)


def _packed(unpacked: Any, like: Any) -> Any:
    """The node that is sent, from its unpacked form and its shapes."""

    def one(x: Any, like: Any, layout: Any = None) -> Any:
        if is_encoded(like):
            layouts = dict(like.decoder.packed)
            rest = {name: one(x.rest[name], shape, layouts.get(name)) for name, shape in like.rest.items()}
            payload = jax.tree.map(one, x.payload, like.payload, is_leaf=is_encoded)
            return dataclasses.replace(like, payload=payload, rest=rest)
        return (x.packed(layout) if isinstance(x, _groups.Unpacked) else x).reshape(like.shape)

    return _explicit.called(lambda node: one(node, like), unpacked) if is_encoded(like) else unpacked
