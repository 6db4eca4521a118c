"""Compressed all-reduces: sums over devices that send messages of `jfed.compress`.

Each is called as `all_reduce(tree, axis_name, key=, round=)` and returns the sum over the axis, as `lax.psum` does,
with the same bits on all devices; the caller divides by n for a mean. They run under `shard_map` on devices, where the
result has a varying type with `check_vma=True`, and under `vmap(axis_name=)` on one device.

    gathered    each device decodes and adds up the messages of all              compressed once, few devices
    two_shot    each device adds up one chunk, and sends its sum compressed      compressed twice
    ring        partial sums pass from neighbour to neighbour                    compressed n times
    composed    the same with any reduce-scatter and all-gather                  compressed at each hop
    summed      linear messages are added up by `lax.psum`, then decoded         compressed once, any number of devices

Pass the same `key` on all devices; each folds in its index. Each hop draws new random numbers from `key` and `round`.
Compressors that draw by key need a new key in each call; those that share random numbers between devices, such as
`random_k`, need a new `round`. Without them, the numbers that are summed are the seed.

A call keeps no state. If the compressor has any, such as a residual, `jfed.parallel.data_parallel` and DiLoCo
compress each worker's tree once instead, and send the messages along the same links, by `jfed.collectives.all_reduced`.

Derivatives pass straight through rounding, and a sparsifier passes those of the entries that it keeps. The derivatives
of a message that is rounded travel as uncompressed floats.

Notation: n devices, d numbers, b(d) bytes of a message of d numbers.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, Protocol

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jfed import tree as trees
from jfed._base import _marks, _tangents
from jfed._base._axis import as_varying, cut, has_types, joined, names_of, others_than, permute, uncut, varying_axes
from jfed._training import _optimizer
from jfed.collectives import _buckets
from jfed.collectives._call import countable, on_any_axes
from jfed.collectives.butterfly import doubling_all_gather, halving_doubling_all_reduce
from jfed.collectives.direct import direct_all_gather, two_shot_all_reduce
from jfed.collectives.ring import ring_all_gather, ring_all_reduce, ring_reduce_scatter
from jfed.compress import _rounding, _scheduled, _sharded, _wire, seeds
from jfed.compress._wire import decoded_rows, hop_key, hop_round, moved, own_key, two_shots
from jfed.compress.drawn import sender_for
from jfed.compress.message import decode, is_encoded, nodes
from jfed.compress.words import named
from jfed.core import Tree

_GROUPS = 2**20  # above the number of any hop
_EXACT: dict[Callable, Callable] = {  # for an all-gather, the all-reduce that ends with it
    ring_all_gather: ring_all_reduce,
    direct_all_gather: two_shot_all_reduce,
    doubling_all_gather: halving_doubling_all_reduce,
}


class AllReduce(Protocol):
    """A function that sums a tree over a named axis."""

    def __call__(
        self, tree: Tree, axis_name: str, *, key: jax.Array | None = None, round: jax.Array | int | None = None
    ) -> Tree:
        """Returns the sum over the axis, with the shapes and dtypes of `tree`."""


def gathered(compressor: optax.GradientTransformation | str) -> AllReduce:
    """All-gathers the compressed messages; each device decodes and adds up all n.

    Guarantees:
      * The error is the sum of the n devices' compression errors; it is unbiased if the compressor is.

    On the wire: b(d) bytes from each device to each of n - 1 others.

    `compressor` is a link of `jfed.compress` without state, or an `optax.chain` of several; wrap it in `over_tree` to
    compress the model as one vector. Here and in the other all-reduces it may be words, such as "top_k:0.01+natural".

    >>> from jfed import compress
    >>> total = gathered(compress.scaled_sign())
    >>> jax.jit(jax.vmap(lambda x: total(x, "devices"), axis_name="devices"))(jnp.array([[1.0, -3.0], [1.0, 1.0]]))
    Array([[ 3., -1.],
           [ 3., -1.]], dtype=float32)
    """
    encode = _encoder("gathered", compressor)

    def all_reduce(tree, axis_name, *, key=None, round=None):
        tree = countable(tree)
        message = encode(tree, own_key(key, axis_name), round, axis_name=axis_name)
        return optax.tree.cast_like(_wire.summed(message, axis_name), tree)

    return _marks.add(on_any_axes(all_reduce), compresses=_marks.Compression(compressor, None))


def two_shot(compressor: optax.GradientTransformation | str) -> AllReduce:
    """Compresses twice: each device adds up one chunk of n messages, and sends the sum compressed to all.

    All floating leaves are concatenated to one vector of float32 and cut into n chunks of equal length; shorter ones
    are padded by one 0. Beside a second axis, leaves share a vector only if `check_vma=True` shows that they vary along
    the same axes, so that the copies of a whole array stay equal.

    Guarantees:
      * The error is the sum of n messages' errors and that of the compressed sum; it is unbiased if the compressor is.
      * Leaves of integers are added up exactly, uncompressed.

    On the wire: 2 (n - 1) b(d / n) bytes a device, in an all-to-all and an all-gather.
    """
    encode = _encoder("two_shot", compressor)

    def without_state(chunk, state, key, round):
        return encode(chunk, key, round), state

    all_reduce = _over_vector(lambda x, axis_name, key, round: two_shots(x, axis_name, without_state, key, round)[0])
    return _marks.add(all_reduce, compresses=_marks.Compression(compressor, two_shot_all_reduce))


def in_halves(
    compressor: optax.GradientTransformation | str, reduce_scatter: Callable, all_gather: Callable
) -> AllReduce:
    """Compresses partial sums at every hop of a reduce-scatter, then all-gathers one message of each chunk's sum.

    Chunks are those of `two_shot`. With `halving_reduce_scatter` and `doubling_all_gather` a chunk is compressed
    log2 n + 1 times.

    Guarantees:
      * Each compression adds its error. The result is unbiased if the compressor is; after h compressions with error
        factor omega the factor is (1 + omega)^h - 1, so use a compressor with a small omega.
      * Leaves of integers are added up exactly, uncompressed.

    On the wire: 2 (n - 1) b(d / n) bytes a device on a ring; with halving the first message is of half the vector.

    Args:
      compressor: an optax transform of `jfed.compress` without state, or its name.
      reduce_scatter: is called with `send=`, as `ring_reduce_scatter` may be.
      all_gather: gathers the messages of the summed chunks, such as `ring_all_gather`.

    Returns:
      The all-reduce.
    """
    encode = _encoder("in_halves", compressor)

    def sum_vector(x, axis_name, key, round):
        n = lax.axis_size(axis_name)

        def message_of(total, hop):
            return encode(total, hop_key(key, hop), hop_round(round, hop))

        def send(total, axis_name, pairs, hop):
            def deliver(message):
                return decode(moved(lambda y: permute(y, axis_name, pairs), message, axis_name))

            return _rounding.delivered(deliver, decode, message_of(total, hop))

        def from_all(message):
            return moved(lambda y: all_gather(y, axis_name), message, axis_name)

        message = message_of(reduce_scatter(cut(x, n), axis_name, send=send), n)  # hops are numbered up to n - 1
        return uncut(decoded_rows(from_all, message), x.size)

    return _marks.add(
        _over_vector(sum_vector), compresses=_marks.Compression(compressor, _EXACT.get(all_gather, lax.psum))
    )


def ring(compressor: optax.GradientTransformation | str) -> AllReduce:
    """Compresses partial sums at every hop of a ring, where each device adds its chunk.

    After n - 1 hops a chunk's sum is complete; its message travels around the ring once more, the same bytes to all.

    Guarantees:
      * Those of `composed`, with n compressions. If the devices' vectors are independent, the error is (n + 1) / 4
        times that of `two_shot`.

    On the wire: 2 (n - 1) b(d / n) bytes a device, all to the next neighbour.

    On accelerators, `data_parallel` sends a large gradient in buckets if the compressor is `quantize`, `natural`,
    `low_precision` or `e3m0`; each bucket has chunks, and so scales, of its own.
    """
    all_reduce, encode = in_halves(compressor, ring_reduce_scatter, ring_all_gather), _encoder("ring", compressor)
    links = _optimizer.links(named(compressor) if isinstance(compressor, str) else compressor)
    if len(links) != 1 or not _marks.of(links[0]).rounds:
        return all_reduce

    def in_buckets(
        leaves: list, axis_name: str, buckets: _buckets.Buckets, *, key: Any = None, round: Any = None
    ) -> list:
        own = own_key(key, axis_name)

        def message_of(total: Tree, number: int) -> Tree:
            return encode(total, hop_key(own, number), hop_round(round, number))

        sums = _buckets.summed(_tangents.constant(trees.wide(leaves)), axis_name, buckets, encode=message_of)
        return _tangents.derived_from(optax.tree.cast_like(sums, leaves), lambda x: lax.psum(x, axis_name), leaves)

    return _marks.add(all_reduce, compresses=_marks.of(all_reduce).compresses._replace(in_buckets=in_buckets))


def summed(compressor: optax.GradientTransformation | str) -> AllReduce:
    """Adds up linear messages with `lax.psum`, and decodes the sum once.

    Guarantees:
      * The result is as if one device had compressed the sum, so the error does not grow with n.

    On the wire: 2 (n - 1) / n b(d) bytes a device, as for any all-reduce of b(d).

    `compressor` is `random_k`, `count_sketch` or `rotate`; devices share its random numbers, by `round`.
    """
    encode = _encoder("summed", compressor)

    def all_reduce(tree, axis_name, *, key=None, round=None):
        message = encode(tree, own_key(key, axis_name), round)
        if round is None and not all(node.decoder.linear for node in nodes(message)):  # each has drawn for itself
            message = encode(tree, own_key(key, axis_name), lax.psum(seeds.checksum(tree)[0], axis_name))
        for node in nodes(message):
            if not node.decoder.linear:
                raise ValueError(
                    f"summed(...): messages of {node.decoder.name} cannot be added up without decoding, since this "
                    "compressor is not linear. Use gathered, two_shot or ring instead of summed."
                )

        def one(x):
            if is_encoded(x):
                return dataclasses.replace(x, payload=jax.tree.map(one, x.payload, is_leaf=is_encoded))
            return lax.psum(x, axis_name)

        return decode(jax.tree.map(one, message, is_leaf=is_encoded))

    return _marks.add(on_any_axes(all_reduce), compresses=_marks.Compression(compressor, lax.psum))


def averaged(axis_name: str | tuple[str, ...]) -> optax.GradientTransformation:
    """Decodes the messages of all devices and averages them, as a link of an optimizer for data-parallel training.

    It all-gathers the messages, as `gathered` does. Links before it may have state of their own on each device:
    `optax.chain(error_feedback(top_k(0.01)), averaged("devices"), optax.sgd(0.1))`. With the extra argument
    `present`, [n] bool, it averages the messages of those devices alone.

    >>> from jfed import compress
    >>> link = optax.chain(compress.error_feedback(compress.top_k(0.5)), averaged("devices"))
    >>> mean = jax.jit(jax.vmap(lambda x: link.update(x, link.init(x))[0], axis_name="devices"))
    >>> print(mean(jnp.array([[4.0, 1.0], [2.0, 6.0]]))[0])
    [2. 3.]
    """

    def update_fn(message, state, params=None, *, present=None, **extra_args):
        n = lax.axis_size(axis_name) if present is None else jnp.maximum(jnp.sum(present), 1)
        mean = jax.tree.map(lambda s: s / n, _wire.summed(message, axis_name, present))
        return optax.tree.cast_like(mean, jax.eval_shape(lambda: countable(decode(message)))), state

    return _sharded.on_any_axes(optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), update_fn))


def _encoder(where: str, compressor: optax.GradientTransformation | str) -> Callable:
    """Returns `(tree, key, round) -> message`; with `axis_name=` the device's place along it is the sender."""
    compressor = named(compressor) if isinstance(compressor, str) else compressor
    if not isinstance(compressor, optax.GradientTransformation):
        raise ValueError(
            f"{where}(compressor={compressor!r}): this is not a compressor. Give a compressor of jfed.compress, such "
            "as scaled_sign()."
        )
    compressor = _optimizer.transform_of(where, "compressor", compressor)

    def encode(tree, key, round, **of_sender):
        state = compressor.init(tree)
        if jax.tree.leaves(state):
            raise ValueError(
                f"{where}(...): its compressor has state (as error feedback does), which an all-reduce cannot keep "
                "between calls. Instead, put collectives.all_reduced(compressor, axis_name, all_reduce) before the "
                "optimizer in an optax.chain."
            )
        if where not in ("gathered", "summed"):  # the others draw a round for each hop
            _scheduled.check_no_schedule(
                where, state, "Use gathered(compressor) instead, or give the compressor as uplink="
            )
        sender = {"sender": lax.axis_index(**of_sender)} if of_sender and sender_for(state, 0) else {}
        return compressor.update(tree, state, key=key, round=round, **sender)[0]

    return encode


def _over_vector(sum_vector: Callable) -> AllReduce:
    """Turns an all-reduce of vectors into one of trees; vectors are float32, or float64 if a leaf is."""

    def all_reduce(tree, axis_name, *, key=None, round=None):
        leaves, structure = jax.tree.flatten(countable(tree))
        floats = {i: x for i, x in enumerate(leaves) if jnp.issubdtype(x.dtype, jnp.floating) and x.size}
        totals = {i: x if i in floats else lax.psum(x, axis_name) for i, x in enumerate(leaves)}
        if floats:
            wide = jnp.promote_types(jnp.float32, jnp.result_type(*floats.values()))
            own = own_key(key, axis_name)
            for number, group in enumerate(_alike_on_other_axes(optax.tree.cast(floats, wide), axis_name)):
                draws = (hop_key(own, _GROUPS + number), hop_round(round, _GROUPS + number)) if number else (own, round)
                totals |= joined(lambda x, draws=draws: sum_vector(x, axis_name, *draws), as_varying(group, axis_name))
        return jax.tree.unflatten(structure, optax.tree.cast_like(list(totals.values()), leaves))

    return on_any_axes(all_reduce)


def _alike_on_other_axes(leaves: dict[int, jax.Array], axis_name: str) -> list[dict[int, jax.Array]]:
    """Groups the leaves that may share scales.

    If a leaf that is whole along another axis shared one with a leaf that is split there, its copies would part.
    Without varying types nothing tells the two apart, so each leaf is then a group of its own.
    """
    others = others_than(axis_name)
    groups: dict[Any, dict[int, jax.Array]] = {}
    for i, x in leaves.items():
        kind = varying_axes(x) - set(names_of(axis_name)) if all(map(has_types, others)) else i
        groups.setdefault(kind, {})[i] = x
    return list(groups.values())
