"""Lets the fraction of a sparsifier be traced or follow a schedule, as in DGC's warm-up (Lin et al. 2018).

The shapes of a message are those of an upper bound. A sparsifier for that bound fills all slots, and then all but k of
them are emptied. The message holds k, which its length would tell a receiver; bytes are counted without empty slots.

Notation: d numbers of an array or a block, K slots, k of them kept.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import tree
from jfed._base import _validate
from jfed._training import _draws, _optimizer
from jfed._user_code._values import has_value
from jfed.compress import _groups, _select, _sharded, _slots
from jfed.compress._encoded import Encoded, is_encoded, nodes
from jfed.core import Tree

_KEPT = "kept"  # the entry of `rest` with k
_ROUNDING = 4 * float(np.finfo(np.float32).eps)  # by which a fraction in float32 may miss the one that is meant
_STATIC = "Give a Python float (with optax.inject_hyperparams, list max_fraction in static_args)"


class FollowsRound(NamedTuple):
    """The empty state of a compressor whose schedule reads the extra argument `round`."""


def bounded(
    make: Callable[[float], optax.GradientTransformationExtraArgs],
    where: str,
    fraction: optax.ScalarOrSchedule | None,
    max_fraction: float,
    k: int | None,
) -> optax.GradientTransformationExtraArgs:
    """Makes a sparsifier that keeps a fraction up to a bound.

    Args:
      make: returns the sparsifier of a fixed fraction.
      where: its name.
      fraction: a number, which may be traced, or a schedule of the round.
      max_fraction: the bound.
      k: the user's argument, which must be None.

    Returns:
      The compressor.
    """
    has_value(where, "max_fraction", max_fraction, _STATIC)
    if fraction is None or k is not None:
        raise ValueError(
            f"{where}(max_fraction={max_fraction}): max_fraction is an upper bound on the argument fraction, and works "
            "only together with it. Give fraction= without k=, or leave out max_fraction=."
        )
    if not 0 < max_fraction <= 1:
        raise ValueError(
            f"{where}(max_fraction={max_fraction}): max_fraction must lie in (0, 1]. For example, use 0.25 to keep at "
            "most 25 % of the coordinates."
        )
    if not callable(fraction):
        _check(where, fraction, max_fraction)
    widest = make(float(max_fraction))

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        now = _at(where, fraction, extra_args.get("round"))
        _check(where, now, max_fraction)
        if extra_args.get("key") is None and _is_repeated(widest.init(()), extra_args.get("round")):
            raise ValueError(
                f"{where}(max_fraction={max_fraction}): it was called without key=, so a step that changes nothing "
                "would repeat for ever. Wrap it in compress.seeded(...)."
            )
        message, _ = widest.update(updates, state[1], params, **extra_args)
        is_valid = (now > 0) & (now <= max_fraction * (1 + _ROUNDING))
        return _new_nodes(lambda node, d: _thinned(node, now, is_valid, d), updates, message), state

    state = FollowsRound() if callable(fraction) else optax.EmptyState(), widest.init(())
    return _sharded.on_any_axes(optax.GradientTransformationExtraArgs(lambda params: state, update_fn))


def _is_repeated(state: Tree, round: Any) -> bool:
    """Whether a sparsifier with this state would seed from its inputs, if it got no key."""
    return isinstance(state, _draws.Draws) and (round is None or not state.generator.startswith("shared"))


def check_no_schedule(where: str, state: Tree, cure: str) -> None:
    """Refuses the compressor of this state if it has a schedule, for a caller whose `round` is a random number."""
    if _optimizer.nodes(state, FollowsRound):
        raise ValueError(
            f"{where}(...): it does not pass the round number to its compressor, so the compressor's fraction cannot "
            f"follow a schedule. {cure}."
        )


def has_empty_slots(message: Tree) -> bool:
    """Whether the bytes of a message depend on a fraction."""
    return any(map(_is_thinned, nodes(message)))


def sent_nbytes(message: Tree) -> jax.Array:
    """Returns the bytes of a message without the slots that a sparsifier with `max_fraction` has left empty, [].

    Values, their codes and their positions count as in a sparsifier of the same fixed fraction. Scales, and all that a
    later rotation or sketch has mixed, count in full. For other messages this is `nbytes`.

    The traffic of a federated round is counted in this way. Gossip, all-reduces, secure sums and the changes that a
    client has missed count all slots. A later compressor sees empty slots as zeros, which lower the mean magnitude of
    `scaled_sign`. `collectives.compressed.ring` and `two_shot` refuse a schedule; give it as the `uplink` beside an
    exact all-reduce. In your own loop, pass `round=` to a schedule, or let `seeded` count the steps.

    >>> from jfed import compress
    >>> largest = compress.top_k(0.125, max_fraction=0.5)
    >>> message, _ = largest.update(jnp.arange(16.0), largest.init(jnp.zeros(16)))
    >>> print(sent_nbytes(message))  # two values, and a bitmap
    10
    """
    dtype = tree.number_of_bytes(tree.nbytes(message)).dtype

    def of_node(node: Any) -> Any:
        if not has_empty_slots(node):
            return dtype.type(tree.nbytes(node))
        if _is_thinned(node):
            return _nbytes_of_kept(node, node.rest[_KEPT].astype(dtype))
        return of_parts(node.payload) + dtype.type(tree.nbytes(node.rest))

    def of_parts(parts: Tree) -> jax.Array:
        return sum(map(of_node, jax.tree.leaves(parts, is_leaf=is_encoded)), jnp.zeros((), dtype))

    return of_parts(message)


def _at(where: str, fraction: Any, round: jax.Array | int | None) -> Any:
    if not callable(fraction):
        return fraction
    if round is None:
        raise ValueError(
            f"{where}(fraction=<schedule>).update(round=None): the schedule needs the round number. Pass round= to "
            "update, or wrap the compressor in compress.seeded(...), which counts the steps itself."
        )
    return fraction(round)


def _check(where: str, fraction: Any, bound: float) -> None:
    if _validate.is_concrete(fraction) and not 0 < float(fraction) <= float(bound) * (1 + _ROUNDING):
        raise ValueError(
            f"{where}(fraction={float(fraction):g}, max_fraction={float(bound):g}): fraction must lie in (0, "
            "max_fraction]. Use a fraction in that range, or raise max_fraction."
        )


def _new_nodes(change: Callable[[Encoded, int], Encoded], updates: Tree, message: Tree) -> Tree:
    """Calls `change(node, size of its array)` on the nodes that a link has made, and not on those of earlier links."""

    def one(given: Any, node: Any) -> Any:
        if not is_encoded(given):
            return change(node, given.size) if is_encoded(node) else node
        return (
            dataclasses.replace(node, payload=_new_nodes(change, given.payload, node.payload)) if node.payload else node
        )

    return jax.tree.map(one, updates, message, is_leaf=is_encoded)


@functools.partial(jax.jit, static_argnums=3, inline=True)
def _thinned(node: Encoded, fraction: jax.Array, is_valid: jax.Array, d: int) -> Encoded:
    """The node with k of its slots, whose values are NaN unless the fraction is valid."""
    values, places = node.payload["values"], dict(node.decoder.packed).get("positions")
    slots, rest, contraction = values.shape[-1], node.rest, node.decoder.contraction
    wanted = _rounded_up(fraction * (d if places is None else places.b))
    k = jnp.where(is_valid, jnp.clip(wanted, 1, slots), slots).astype(jnp.int32)
    if places is not None:
        values, positions = _slots.by_row(functools.partial(_largest, places.b, k), values, rest["positions"])
        rest = {"positions": positions}
    elif node.bound is not None and node.bound.unbiased:
        values, contraction = (values * (slots / k)).astype(values.dtype), False
    values = jnp.where(is_valid, _first(k, values), jnp.nan)
    settings = node.decoder.function, node.decoder.settings, slots
    decoder = node.decoder._replace(function=_restored, settings=settings, contraction=contraction)
    return Encoded({"values": values}, rest | {_KEPT: k}, decoder)


def _rounded_up(count: jax.Array) -> jax.Array:
    nearest = jnp.round(count)
    return jnp.where(jnp.abs(count - nearest) <= _ROUNDING * count, nearest, jnp.ceil(count))


def _largest(d: int, k: jax.Array, values: jax.Array, packed: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Moves the k largest values of a block [K] into its first slots; returns them and their packed positions."""
    slots = len(values)
    chosen = _select.positions(_select.bitmap(_select.among_largest(values, k)), slots, slots)
    positions = _slots.unpacked(packed, d, slots).at[chosen].get(mode="fill", fill_value=d)
    return values.at[chosen].get(mode="fill", fill_value=0), _slots.packed(positions, d)


def _first(k: jax.Array, values: jax.Array) -> jax.Array:
    return jnp.where(jax.lax.broadcasted_iota(jnp.int32, values.shape, values.ndim - 1) < k, values, 0)


def _restored(payload: dict, rest: dict, function: Callable, settings: tuple, slots: int) -> jax.Array:
    """A later link may have rounded the zeros of empty slots to other numbers."""
    return function({"values": _first(rest[_KEPT], payload["values"])}, rest, *settings)


def _is_thinned(node: Encoded) -> bool:
    return node.decoder.function is _restored


def _nbytes_of_kept(node: Encoded, k: jax.Array) -> jax.Array:
    places, slots = dict(node.decoder.packed).get("positions"), node.decoder.settings[-1]
    blocks = 1 if places is None else places.blocks
    if places is not None:
        where = blocks * jnp.minimum(math.ceil(places.b / 8), _packed_nbytes(k, _slots.width(places.b)))
    elif "positions" in node.rest:
        where = k * node.rest["positions"].dtype.itemsize
    else:
        where = tree.nbytes(node.rest["seed"])
    return where + _nbytes_of_values(node.payload["values"], blocks * k, blocks * slots)


def _nbytes_of_values(values: Any, kept: jax.Array, slots: int) -> Any:
    """The bytes of some of the values, or of what a later link has made of them."""
    if not is_encoded(values):
        return kept * values.dtype.itemsize
    if values.payload:
        return tree.nbytes(values)
    layouts = dict(values.decoder.packed)

    def one(name: str, x: Tree) -> Any:
        if name in layouts:
            return _packed_nbytes(kept, layouts[name].width)
        has_code_for_each = getattr(x, "size", None) == slots and jnp.issubdtype(x.dtype, jnp.integer)
        return kept * x.dtype.itemsize if has_code_for_each else tree.nbytes(x)

    return sum(one(name, x) for name, x in values.rest.items())


def _packed_nbytes(count: jax.Array, width: int) -> jax.Array:
    return _groups.nbytes(count.astype(jnp.int32), width).astype(count.dtype)
