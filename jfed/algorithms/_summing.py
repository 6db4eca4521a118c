"""Turns a client's message into what a summation adds up, and the sum into what the server steps along.

A secure sum keeps the saving of a compressor only if messages can be added without decoding them:

    linear, as sketches, shared sparsity and rotations are    payloads are added, and the server decodes their sum
    `quantize`                                                it leaves the rounding to the sum, which has one grid
    any other                                                 refused
"""

import dataclasses
import itertools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed import compress
from jfed._training._summands import OnGrid, Parted, Protection, Wide, is_on_grid, without_grid
from jfed.algorithms._builder._shares import Share, is_share
from jfed.compress._encoded import is_encoded
from jfed.compress.quantize import bits_of_grid
from jfed.core import Tree
from jfed.statistics import is_running

_CAN_BE_SUMMED = (
    "use quantize with 2 bits or more (without `per`, `rounding` or error feedback), random_k, count_sketch or rotate"
)


def summand(protection: Protection, message: Tree, decode: Callable[[Tree], Tree], params: Tree) -> Tree:
    """What a summation gets of a client's message, before it is weighted.

    Args:
      protection: what the summation declares.
      message: as the uplink has made it.
      decode: the method's function from a message to the arrays that its server averages.
      params: the global model.

    Returns:
      These arrays, or the payloads from which `restored` makes them.
    """
    arrays = decoded = decode(message)
    if protection.fewest and compress.nodes(message):
        arrays = _payloads(message) if _is_summed_as_sent(message, decode) else on_grid(message, decoded)
    if protection.scale is not None:
        return _parted(arrays, decoded, params)
    return widened(arrays, params) if protection.fewest else arrays


def restored(protection: Protection, total: Tree, blank: Callable[[], Tree], decode: Callable[[Tree], Tree]) -> Tree:
    """The sum of what the server averages, from that of the summands.

    Args:
      protection: what the summation declares.
      total: the sum that it has decoded.
      blank: makes the message of zeros, which has the seeds that all clients of the round share.
      decode: as in `summand`.

    Returns:
      The sum, in the structure of a decoded message.
    """
    total = total.message if isinstance(total, Parted) else total
    if not protection.fewest:
        return total
    message = blank()
    if compress.nodes(message) and _is_summed_as_sent(message, decode):
        return compress.decode(_with_payloads(message, without_grid(total)))
    return without_grid(total)


def _is_summed_as_sent(message: Tree, decode: Callable[[Tree], Tree]) -> bool:
    """Whether the server averages the decompressed message itself; refuses one that cannot be added up."""
    for node in compress.nodes(message):
        if not node.decoder.linear:
            raise ValueError(
                f"secure_aggregation(...): the messages of the uplink {node.decoder.name} cannot be added up under "
                f"masks; {_CAN_BE_SUMMED}."
            )
    plain = compress.decode(message)
    ours, theirs = jax.tree.leaves(plain), jax.tree.leaves(decode(plain))
    return len(ours) == len(theirs) and all(x is y for x, y in zip(ours, theirs, strict=True))


def _payloads(message: Tree) -> Tree:
    def one(node: Any) -> Tree:
        if not is_encoded(node):
            return node
        bits = bits_of_grid(node)
        return _payloads(node.payload) if bits is None else OnGrid(node.payload["values"], bits)

    return jax.tree.map(one, message, is_leaf=is_encoded)


def _with_payloads(message: Tree, payloads: Tree) -> Tree:
    def one(node: Any, new: Tree) -> Tree:
        if not is_encoded(node):
            return new
        payload = _with_payloads(node.payload, new) if bits_of_grid(node) is None else {"values": new}
        return dataclasses.replace(node, payload=payload)

    return jax.tree.map(one, message, payloads, is_leaf=is_encoded)


def on_grid(message: Tree, decoded: Tree) -> Tree:
    """Quantises what a client computes from its message, but neither weights nor running statistics."""
    bits = {node.decoder.name: bits_of_grid(node) for node in compress.nodes(message)}
    if others := [name for name, width in bits.items() if width is None]:
        raise ValueError(
            "secure_aggregation(...): this method changes each message before the sum, so messages compressed by "
            f"{others[0]} cannot be added up under masks; use quantize alone as the uplink, without error feedback."
        )

    def one(node: Any) -> Tree:
        if is_share(node):
            return Share(jax.tree.map(one, node.value, is_leaf=is_running), node.weight)
        return node if is_running(node) else OnGrid(node, max(filter(None, bits.values())))

    return jax.tree.map(one, decoded, is_leaf=lambda node: is_share(node) or is_running(node))


def widened(arrays: Tree, params: Tree) -> Tree:
    """Marks running statistics, scalars and the shares that are no change of the model, unless they are quantised."""

    def wide(node: Tree) -> Tree:
        return jax.tree.map(lambda x: x if is_on_grid(x) else Wide(x), node, is_leaf=is_on_grid)

    def of_share(part: Tree) -> Tree:
        is_like_model = jax.tree.structure(without_grid(part)) == jax.tree.structure(params)  # type: ignore[operator]
        return widened(part, params) if is_like_model else wide(part)

    def one(node: Any) -> Tree:
        if is_share(node):
            return Share(*map(of_share, node))
        return wide(node) if is_running(node) or getattr(node, "ndim", None) == 0 else node

    return jax.tree.map(one, arrays, is_leaf=lambda node: is_share(node) or is_running(node) or is_on_grid(node))


def _parted(arrays: Tree, decoded: Tree, params: Tree) -> Parted:
    """A dict that holds a `Share` or a tree like the model has a part for each entry, and a share has two."""
    numbers, counts = itertools.count(), set[int]()

    def is_part(node: Tree) -> bool:
        return is_share(node) or jax.tree.structure(node) == jax.tree.structure(params)  # type: ignore[operator]

    def parts_of(own: Tree, like: Tree) -> list[int]:
        if is_share(own):
            values, weights = parts_of(own.value, None), parts_of(own.weight, None)
            counts.update(weights)
            return values + weights
        has_entries = isinstance(own, dict) and isinstance(like, dict) and own.keys() == like.keys()
        if has_entries and not is_part(like) and any(map(is_part, like.values())):
            return [number for name in sorted(own) for number in parts_of(own[name], like[name])]
        leaves = jax.tree.leaves(own, is_leaf=is_on_grid)
        return [next(numbers)] * len(leaves) if leaves else []

    parts = tuple(parts_of(arrays, decoded))
    paths = [path for path, _ in jax.tree.leaves_with_path(arrays)]
    of_model = (part for part, path in zip(parts, paths, strict=True) if path[:1] == (jax.tree_util.DictKey("model"),))
    return Parted(arrays, parts, frozenset(counts), next(of_model, None))


def following(scale: jax.Array, before: Tree, after: Tree) -> Tree:
    """A client's state that has changed only by the share `scale`, as far as its clipped message tells the server."""

    def one(old: jax.Array, new: jax.Array) -> jax.Array:
        return (old + scale * (new - old)).astype(old.dtype) if jnp.issubdtype(old.dtype, jnp.floating) else new

    return jax.tree.map(one, before, after)
