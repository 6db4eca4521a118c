"""Sends messages between devices, for compressed all-reduces and 1-bit Adam.

Notation: n devices, d numbers.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax

from jfed._base import _noise, _tangents
from jfed._base._axis import as_bits, cut, differing, from_bits, joined, small, uncut
from jfed.compress import _rounding
from jfed.compress.message import decode
from jfed.core import Tree


def gather(message: Tree, axis_name: str) -> Tree:
    """All-gathers messages: leaves [...] become [n, ...]."""
    return moved(lambda x: lax.all_gather(x, axis_name), message, axis_name)


def summed(message: Tree, axis_name: str, present: jax.Array | None = None) -> Tree:
    """The sum of the decoded messages of all devices, or of those `present` [n], by an all-gather."""
    return _rounding.delivered(lambda x, rows: added(gather(x, axis_name), axis_name, rows), decode, message, present)


def decoded_rows(all_gather: Callable[[Tree], Tree], message: Tree) -> Tree:
    """The decoded messages of all devices, [n, ...]."""
    return _rounding.delivered(lambda x: jax.vmap(decode)(all_gather(x)), decode, message)


def two_shots(
    x: jax.Array,
    axis_name: str | None,
    encode: Callable,
    key: jax.Array | None,
    round: jax.Array | int | None,
    *,
    states: tuple[Tree, Tree] = ((), ()),
    divisor: int = 1,
) -> tuple[jax.Array, Tree, Tree]:
    """Sums vectors [d] over devices: each adds up one chunk, divides it by `divisor`, and sends it to all.

    Both shots are compressed by `encode(chunk, state, key=, round=) -> (message, state)`, each with one of `states`,
    the first of leaves [n, ...]. Returns the sum and both new states. Without `axis_name` there is one device.
    """
    n = 1 if axis_name is None else lax.axis_size(axis_name)
    keys = None if key is None else jax.random.split(hop_key(key, 0), n)

    def first_shot(chunk: jax.Array, state: Tree, key: jax.Array | None) -> tuple[Tree, Tree]:
        message, state = encode(chunk, state, key=key, round=hop_round(round, 0))
        return _rounding.opened(message), state

    def exchanged(messages: Tree) -> jax.Array:
        came = moved(lambda x: lax.all_to_all(x, axis_name, 0, 0, tiled=True), messages, axis_name, stacked=True)
        return added(came, axis_name)

    messages, first = jax.vmap(first_shot)(cut(x, n), states[0], keys)
    if axis_name is None:
        total = decode(jax.tree.map(lambda x: x[0], messages))
    else:
        total = _rounding.delivered(exchanged, jax.vmap(decode), messages)
    message, second = encode(total / divisor, states[1], key=hop_key(key, 1), round=hop_round(round, 1))

    def from_all(message: Tree) -> Tree:
        return jax.tree.map(lambda x: x[None], message) if axis_name is None else gather(message, axis_name)

    return uncut(decoded_rows(from_all, message), x.size), first, second


def added(messages: Tree, axis_name: str, present: jax.Array | None = None) -> Tree:
    """Decodes n messages, leaves [n, ...], and adds up all, or those `present` [n]; in float32 or better."""

    def wide(pair):
        message, counts = pair
        found = jax.tree.map(lambda x: x.astype(jnp.float32) if small(x) else x, decode(message))
        return found if counts is None else jax.tree.map(lambda x: jnp.where(counts, x, jnp.zeros_like(x)), found)

    if not jax.tree.leaves(messages):
        return messages
    # One after another, since decoding all n at once would take n times the memory.
    first, others = (jax.tree.map(lambda x, rows=rows: x[rows], (messages, present)) for rows in (0, slice(1, None)))
    # The scan needs a carry of varying type, even if a message holds only shared seeds and is equal on all devices.
    start = differing(wide(first), axis_name)
    return lax.scan(lambda total, m: (jax.tree.map(jnp.add, total, wide(m)), None), start, others)[0]


def own_key(key: jax.Array | None, axis_name: str) -> jax.Array | None:
    """Derives a device's own key from one that all devices share."""
    return hop_key(key, lax.axis_index(axis_name))


def hop_key(key: jax.Array | None, number: jax.Array | int) -> jax.Array | None:
    """Derives a key for each compression within an all-reduce."""
    return None if key is None else jax.random.fold_in(key, number)


def hop_round(round: jax.Array | int | None, number: jax.Array | int) -> jax.Array | None:
    """Derives a round for each compression within an all-reduce, so that their errors are independent."""
    if round is None:
        return None
    golden = jnp.uint32(0x9E3779B9) * jnp.asarray(number, jnp.uint32)
    return _noise.scramble(jnp.asarray(round, jnp.uint32) + golden)


def moved(collective: Callable, message: Tree, axis_name: str, *, stacked: bool = False) -> Tree:
    """Applies a collective to all arrays of a message, concatenated by dtype; they are [n, ...] if `stacked`.

    Floats of fewer than 32 bits are sent as their bits, since some backends widen them; their derivatives as floats.
    """

    def move(tree: Tree) -> Tree:
        return joined(lambda x: collective(differing(x, axis_name)), tree, lead=int(stacked))

    leaves, structure = jax.tree.flatten(message)
    came = [from_bits(bits, x.dtype) for bits, x in zip(move(list(map(as_bits, leaves))), leaves, strict=True)]
    narrow = {i: x for i, x in enumerate(leaves) if small(x)}
    derived = _tangents.derived_from({i: came[i] for i in narrow}, move, narrow)
    return jax.tree.unflatten(structure, [derived.get(i, x) for i, x in enumerate(came)])
