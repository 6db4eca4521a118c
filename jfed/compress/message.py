"""Defines messages: compressed updates, as pytrees of the arrays that are sent.

A compressor is an optax transform. It replaces every floating array by an `Encoded` node, which holds the smaller
arrays that are sent for it. A later link of the chain compresses the node's payload further, so that
`optax.chain(top_k(0.01), quantize(4))` quantizes the values that were kept and leaves their positions alone.
Integers and empty arrays are sent unchanged. So are running statistics (`jfed.statistics`): they are few, and a
variance that is far too small or too large ruins a model.

The bytes of a message are known when its program is traced. `algorithms.federated` averages such messages,
`collectives.compressed` sums them over devices, and `compress.lossless` encodes them for files and sockets.

Notation: d numbers of an array.
"""

import collections
import dataclasses
import functools
import math
from collections.abc import Callable
from operator import itemgetter
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import tree as _tree
from jfed._base import _noise, _origins
from jfed._host import _machine
from jfed._training import _draws, _keys
from jfed.compress import _rounding, _sharded, seeds
from jfed.compress._encoded import Bound, Decoder, Encoded, is_encoded, nodes
from jfed.core import Tree
from jfed.statistics import is_running

_STACKED = 2**22  # size of an array up to which a copy takes a GPU much less time than the launches of a search
_PERMUTING = "rand_k", "random_k", "perm_k", "rotate"  # each makes other numbers of a seed than any other compressor
_INTEGERS = "codes", "positions", "seed", "first"  # in the `rest` of jfed's own compressors


class Source(NamedTuple):
    """The random numbers that a compressor may use for one array.

    Attributes:
      noise: (shape, first=0) -> this sender's uniform numbers in [0, 1), from `first` on.
      own: [2] uint32, this sender's seed, for draws that are independent of the noise.
      shared: [2] uint32, a seed that is equal for all senders of a round.
    """

    noise: Callable[..., jax.Array]
    own: jax.Array | None
    shared: jax.Array | None

    keeps_axes = False  # whether the unpacked form of the message is asked for, on a mesh
    rounds_in_sum = False  # whether a secure sum follows, which rounds the numbers of all senders to one grid
    repeats = False  # whether no key was given, so that equal inputs get equal numbers


class _KeepingAxes(Source):
    keeps_axes = True


class _RoundedInSum(Source):
    rounds_in_sum = True


@functools.cache
def _repeating(source: type[Source]) -> type[Source]:
    return type(source.__name__, (source,), {"repeats": True})


def _as_one(node: Any) -> bool:
    """Returns whether compressors treat a node of a message as one leaf."""
    return is_encoded(node) or is_running(node)


def decode(message: Tree) -> Tree:
    """Decompresses a message to the tree of arrays that it represents; leaves that are not `Encoded` stay unchanged.

    Derivatives pass straight through rounding, if a message is decoded in the function that has made it. If it has
    passed `jit`, `vmap`, `scan` or `tree.map` as integers, its derivative is refused.

    >>> from jfed import compress
    >>> halves = compress.top_k(0.5)
    >>> message, _ = halves.update({"w": jnp.array([1.0, -3.0, 2.0, 0.0])}, halves.init({"w": jnp.zeros(4)}))
    >>> print(decode(message)["w"])
    [ 0. -3.  2.  0.]
    """
    return jax.tree.map(lambda x: _sharded.decoded(_restored, x) if is_encoded(x) else x, message, is_leaf=is_encoded)


# Outside of programs one compilation is quicker than that of each operation; inside, the function is inlined.
_compiled = functools.partial(jax.jit, inline=True)


@_compiled
def _restored(node: Encoded) -> jax.Array:
    is_own = str(getattr(node.decoder.function, "__module__", "")).startswith("jfed.")
    for name in _INTEGERS if is_own else ():
        if any(jnp.issubdtype(x.dtype, jnp.floating) for x in jax.tree.leaves(node.rest.get(name))):
            raise ValueError(
                f"decode(message of {node.decoder.name}): an optax transform after the compressor has computed with "
                f"its {name} as if they were values, which corrupts the message. Put compress.decoded() directly after "
                "the compressor. In an uplink, put the compressor last instead."
            )
    return _rounding.restored(node, lambda x: x.decoder.function(decode(x.payload), x.rest, *x.decoder.settings))


def nbytes(message: Tree) -> int:
    """Returns the bytes of a message on the wire, as a Python int that is known at trace time.

    >>> from jfed import compress
    >>> signs = compress.scaled_sign()
    >>> message, _ = signs.update(jnp.ones(800), signs.init(jnp.ones(800)))
    >>> nbytes(message)  # a bit for each number, and a scale
    104
    """
    return _tree.nbytes(_rounding.copied(message))


@_origins.recorded
def decoded() -> optax.GradientTransformation:
    """Decompresses the message within a chain, so that ordinary optimizers can follow.

    On a mesh, a message is that of one device. Quantisers, signs, small floats, `top_k(block=)` and `rotate` gather
    nothing if a compiled step decodes their message and no block is cut by a shard. Other compressors may gather the
    array, and a message that leaves the step is whole on each device. jfed sees a mesh in the arrays or in
    `jax.set_mesh`, but not in `in_shardings` alone.

    Beside other optax transforms:
      * `optax.apply_if_finite` around a compressor, and `optax.masked` around `over_tree`, need `decoded()` inside.
      * After a compressor, a mask must be a tree of bools. A function would get the message's arrays, and is refused.
      * A transform of your own gets the message as it is. Call `decode` in it if it needs the values.
      * If your own function calls several compressors, or you compile each `update` by itself, give each its own key.
      * An aggregator must combine every leaf, so take `optax.partition` with a rule for each group, not `optax.masked`.
        Transforms before the rule see the stack of all clients as one array; for one on each client, take `uplink=`.

    >>> from jfed import compress
    >>> signs = optax.chain(compress.scaled_sign(), decoded(), optax.sgd(1.0))
    >>> update, _ = signs.update(jnp.array([1.0, -3.0]), signs.init(jnp.zeros(2)))
    >>> print(update)
    [-2.  2.]
    """
    return optax.stateless(lambda message, params: decode(message))


@_origins.recorded
def undecoded() -> optax.GradientTransformation:
    """Keeps only the payload of linear messages that hold nothing else: the last link of an uplink summed undecoded."""

    def bare(node):
        if is_running(node):
            raise ValueError(
                "undecoded(): the message also contains running statistics (as of batch normalisation), so it cannot "
                "be summed without decoding. Remove undecoded() from the uplink."
            )
        if not is_encoded(node):
            return node
        if not node.decoder.linear:
            raise ValueError(
                f"undecoded(): messages of {node.decoder.name} cannot be added up without decoding, since this "
                "compressor is not linear. Remove undecoded() from the uplink."
            )
        if node.rest:
            raise ValueError(
                f"undecoded(): messages of {node.decoder.name} also contain {', '.join(node.rest)}, so they cannot be "
                "summed without decoding. Remove undecoded() from the uplink."
            )
        return jax.tree.map(bare, node.payload, is_leaf=_as_one)

    return optax.stateless(lambda message, params: jax.tree.map(bare, message, is_leaf=_as_one))


@_origins.recorded
def operator(
    name: str,
    encode: Callable[[jax.Array, Source], Encoded],
    *,
    draws: bool = False,
    shares: bool = False,
    stacks: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """Makes a compressor without state from a function that compresses one array.

    The compressor's `update` takes two extra arguments: `key`, the sender's own, for random numbers that differ between
    senders, and `round`, equal for all senders, for random numbers that they share.

    `encode` maps an array and its `Source` to `Encoded`. If it `draws` random numbers of the sender, `update` reads
    `key`; if it `shares` random numbers with all senders, `round`. A hash of the update and the parameters replaces
    the one that is missing; see also `seeded`. Each group of `optax.partition` draws independently, and in
    jfed's methods or within `seeded` each transform of a chain does. If it draws nothing and `stacks`, a GPU encodes
    arrays of one shape together, in fewer kernels.

    Packing is optional: `rest = {"places": places}` costs 32 bits a position. The decoder is not sent. Define its
    function at the top level, and pass shapes as its hashable settings. Error feedback needs `contraction=True`, and an
    all-reduce adds up payloads that are `linear`.

    A message of integers without a payload, such as codes with a scale in `rest`, has the derivative of the identity.
    Any other has that of its decoder, by the floats that it sends. `Encoded(..., rounds=)` overrides this.

    In a command, `mine.py:function` stands wherever the name of a compressor may, also for one method, as in
    `ring:uplink=mine.py:function`. Before training, `compare` checks that its message decodes to the shapes of the
    model.
    """
    generator = f"{'' if draws else 'shared '}{name if name in _PERMUTING else 'uniform'}"

    def init_fn(params: Tree) -> Tree:
        return _draws.Draws({generator: ()}) if draws or shares else optax.EmptyState()

    @functools.partial(_compiled, static_argnums=3)
    def compressed(updates: Tree, key: jax.Array | None, round: jax.Array | None, source: type[Source]) -> Tree:
        words = None if key is None else _noise.words(key)
        common = None
        if round is not None:
            common = _noise.scramble(jnp.asarray(round, jnp.uint32) * jnp.uint32(2) + jnp.arange(2, dtype=jnp.uint32))
        count = 0
        is_stacked = stacks and not source.keeps_axes and _machine.host_runs_loops()
        stacked = _in_stacks(lambda x: encode(x, source(_noise.uniform, None, None)), updates) if is_stacked else {}

        def one(x):
            nonlocal count
            if is_running(x):
                return x
            if is_encoded(x):
                return dataclasses.replace(x, payload=jax.tree.map(one, x.payload, is_leaf=_as_one))
            if not (jnp.issubdtype(x.dtype, jnp.floating) and x.size):
                return x
            if x.size >= 2**31:
                raise ValueError(
                    f"{name}(...): an array of {x.size} elements is more than int32 can index. Split the array into "
                    "smaller ones, or remove over_tree if that joined the model into one vector."
                )
            count += 1
            if id(x) in stacked:
                return stacked[id(x)]
            own, shared = (w if w is None else _noise.scramble(w + jnp.uint32(count)) for w in (words, common))
            return encode(x, source(functools.partial(_noise.uniform, words, stream=count), own, shared))

        message = jax.tree.map(one, updates, is_leaf=_as_one)
        if not count and (before := [node.decoder.name for node in nodes(message) if not node.payload]):
            raise ValueError(
                f"{name}(...): it comes after {before[0]}, whose message has no float values left to compress. Use "
                "only one quantizer in a chain, and put it last, as in optax.chain(top_k(0.01), quantize(4))."
            )
        return message

    def update_fn(updates, state, params=None, *, key=None, round=None, **extra_args):
        is_shared, repeats = round is not None, key is None and (draws or (shares and round is None))
        if (draws or shares) and not repeats:
            _draws.refuse_shared(name, generator)
        if draws and key is None:
            key = seeds.of_inputs(name, (updates, params))
        elif shares and not is_shared and key is not None:  # both, since a loop may repeat either
            round = (seeds.checksum((updates, params)) ^ _noise.words(_for_a_seed(key))).sum(dtype=jnp.uint32)
        if shares and round is None:
            round = seeds.of_inputs(name, (updates, params), missing="round")[0]
        if draws:
            key = _draws.own_key(_for_a_seed(key) if name in _PERMUTING else key, updates, state)
        if shares:
            round = _draws.own_round(round, updates, state)
        source = _KeepingAxes if extra_args.get("keeps_axes") else Source
        source = _RoundedInSum if extra_args.get("rounds_in_sum") else source
        source = _repeating(source) if repeats else source
        updates = _rounding.opened(updates)
        message = compressed(_rounding.as_sent(updates), key, round, source)
        if shares and not is_shared:
            message = _not_linear(message)
        message = _rounding.closed(_rounding.made_of(updates, message))
        # Arrays that are sent unchanged are not converted: JAX would cut numpy's int64 to 32 bits.
        return jax.tree.map(lambda x, sent: sent if is_encoded(sent) else x, updates, message, is_leaf=_as_one), state

    return _sharded.on_any_axes(optax.GradientTransformationExtraArgs(init_fn, update_fn))


def _for_a_seed(key: jax.Array) -> jax.Array:
    """A key for a seed that is sent, which must not give away the key of any noise in the chain."""
    return jax.random.fold_in(key, _keys.SENT)


def _in_stacks(encode: Callable[[jax.Array], Encoded], updates: Tree) -> dict[int, Encoded]:
    """Encodes arrays of one type together, which saves a GPU most launches; returns each node by its array's `id`."""
    groups = collections.defaultdict(list)
    for x in jax.tree.leaves(updates, is_leaf=_as_one):
        if not _as_one(x) and jnp.issubdtype(x.dtype, jnp.floating) and 0 < x.size <= _STACKED:
            groups[jax.typeof(x)].append(x)
    encoded = {}
    for arrays in groups.values():
        if len(arrays) > 1:
            stack = jax.vmap(encode)(jnp.stack(arrays))
            encoded |= {id(x): jax.tree.map(itemgetter(row), stack) for row, x in enumerate(arrays)}
    return encoded


def _not_linear(message: Tree) -> Tree:
    """Marks a message that cannot be added to those of other senders, since they have drawn other numbers."""

    def one(x):
        return dataclasses.replace(x, decoder=x.decoder._replace(linear=False)) if is_encoded(x) else x

    return jax.tree.map(one, message, is_leaf=is_encoded)


@_origins.recorded
def over_tree(*links: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """Compresses a whole tree of floating arrays as one vector, of float32 or, if a leaf is, float64.

    `over_tree(top_k(0.01))` keeps the largest hundredth of the model's numbers, in whichever leaves they are;
    `over_tree(scaled_sign())` has one scale for the model. The message is a single node instead of a tree, so
    under `optax.masked` it needs `decoded()` inside the mask.

    >>> from jfed import compress
    >>> largest = over_tree(compress.top_k(0.25))
    >>> update = {"a": jnp.array([1.0, -9.0]), "b": jnp.array([[8.0, 2.0], [0.0, 0.0]])}
    >>> print(decode(largest.update(update, largest.init(update))[0])["a"])
    [ 0. -9.]
    """
    chain = optax.chain(*links)

    def vector(updates):
        leaves = [x for x in jax.tree.leaves(updates, is_leaf=_as_one) if not is_running(x)]
        for x in leaves:
            if is_encoded(x):
                raise ValueError(
                    f"over_tree(...): it can only join arrays of floats, but {x.decoder.name} has already compressed "
                    "the update. Move all compressors inside over_tree(...)."
                )
            if not jnp.issubdtype(x.dtype, jnp.floating):
                raise ValueError(
                    "over_tree(...): it can only join arrays of floats, but the update contains "
                    f"{x.dtype}{list(x.shape)}. Convert that array to floats, or remove over_tree to compress each "
                    "array separately."
                )
        if not leaves:
            return jnp.zeros(0)
        dtype = jnp.result_type(jnp.float32, *leaves)
        return jnp.concatenate([x.reshape(-1).astype(dtype) for x in leaves])

    def update_fn(updates, state, params=None, **extra_args):
        for name, own in (("key", _draws.own_key), ("round", _draws.own_round)):  # a vector does not show its group
            if extra_args.get(name) is not None:
                extra_args[name] = own(extra_args[name], updates)
        flat, state = chain.update(vector(updates), state, None if params is None else vector(params), **extra_args)
        leaves, structure = jax.tree.flatten(updates, is_leaf=is_running)
        like = tuple(None if is_running(x) else (x.shape, jnp.dtype(x.dtype).name) for x in leaves)
        decoder = Decoder("over_tree", _unravel, (structure, like), contraction=True, linear=True)
        running = [x for x in leaves if is_running(x)]
        return Encoded({"vector": flat} | ({"running": running} if running else {}), {}, decoder, Bound(0.0)), state

    return _sharded.on_any_axes(
        optax.GradientTransformationExtraArgs(lambda params: chain.init(vector(params)), update_fn)
    )


def _unravel(payload, rest, structure, like):
    del rest
    leaves, first, running = [], 0, iter(payload.get("running", ()))
    for one in like:
        if one is None:
            leaves.append(next(running))
            continue
        shape, dtype = one
        size = math.prod(shape)
        leaves.append(payload["vector"][first : first + size].reshape(shape).astype(dtype))
        first += size
    return jax.tree.unflatten(structure, leaves)
