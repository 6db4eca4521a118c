"""Adds up messages that are casts to 16 bits on their way, as the fp16 and bf16 hooks of PyTorch's DDP do.

Partial sums are rounded to 16 bits too, and error feedback does not see that error.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jfed import tree as trees
from jfed._base import _tangents
from jfed._base._axis import cut, joined, permute, uncut
from jfed.collectives import ring
from jfed.collectives._call import Axis, over_vectors
from jfed.compress._wire import moved
from jfed.compress.floats import format_of
from jfed.compress.message import Decoder, Encoded, decode, is_encoded, nodes
from jfed.core import Tree

_EXPONENT = 14  # magnitudes stay below 2^14, a quarter of float16's range, since partial sums may be rounded up


def as_linear(parts: list[Any], axis_name: Axis) -> list[Any]:
    """Rewrites the parts of a message that are linear except for a cast, so that their payloads can be added up."""
    summable = [part for part in parts if all(node.decoder.linear or _cast_of(node) for node in nodes(part))]
    casts = [node for node in nodes(summable) if not node.decoder.linear]
    places = {id(node): i for i, node in enumerate(casts)}
    arrays = decode(casts)
    scales = _shared_scales({i: x for i, x in enumerate(arrays) if _cast_of(casts[i]) == "float16"}, axis_name)

    def rewritten(node: Any) -> Any:
        if id(node) in places:
            x, scale = arrays[places[id(node)]], scales.get(places[id(node)], jnp.float32(1))
            decoder = Decoder("cast", _restored, (x.dtype.name,), contraction=True, linear=True)
            return Encoded({"values": (trees.wide(x) / scale).astype(_cast_of(node))}, {"scale": scale}, decoder)
        if any(id(inner) in places for inner in nodes(node)):
            return dataclasses.replace(node, payload=jax.tree.map(rewritten, node.payload, is_leaf=is_encoded))
        return node

    return list(map(rewritten, parts))


def ring_of_bits(tree: Tree, axis_name: Axis) -> Tree:
    """`ring_all_reduce` that sends small floats as integers, which no backend widens."""

    def send(x: jax.Array, axis_name: Axis, pairs: Any, hop: Any) -> jax.Array:
        return moved(lambda bits: permute(bits, axis_name, pairs), x, axis_name)  # type: ignore[arg-type]

    def sum_vector(x: jax.Array, n: int) -> jax.Array:
        chunk = ring.ring_reduce_scatter(cut(x, n), axis_name, send=send)
        chunks = moved(lambda bits: ring.ring_all_gather(bits, axis_name), chunk, axis_name)  # type: ignore[arg-type]
        return uncut(chunks, x.size)

    return over_vectors(sum_vector, tree, axis_name)


def _cast_of(node: Encoded) -> str | None:
    """The format of 16 bits to which a node only rounds its array, if it does."""
    name = format_of(node)
    return name if name in ("float16", "bfloat16") else None


def _shared_scales(arrays: dict[int, jax.Array], axis_name: Axis) -> dict[int, jax.Array]:
    """For each array a power of two, equal on all devices, by which it fits float16."""
    own = {i: jnp.max(jnp.abs(x), where=jnp.isfinite(x), initial=0).astype(jnp.float32) for i, x in arrays.items()}

    def scales(largest: jax.Array) -> jax.Array:
        _, exponents = jnp.frexp(lax.pmax(largest, axis_name))
        return jnp.ldexp(jnp.float32(1), jnp.maximum(exponents - _EXPONENT, jnp.finfo(jnp.float32).minexp + 1))

    return joined(scales, _tangents.constant(own))


def _restored(payload: dict[str, jax.Array], rest: dict[str, jax.Array], dtype: str) -> jax.Array:
    return (trees.wide(payload["values"]) * rest["scale"]).astype(dtype)
