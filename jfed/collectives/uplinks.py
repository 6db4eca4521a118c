"""Averages the messages of any uplink over devices, by any all-reduce.

Each device compresses its own tree once, so the uplink may keep state such as a residual. What then travels depends on
each part of the message:

    linear, or not compressed    the all-reduce adds up the payloads, and the sum is decoded once
    a cast to 16 bits            likewise, in 16 bits, unless gathering sends no more
    of PowerSGD                  the all-reduce averages P and then Q, within the compressor
    any other                    the messages are gathered along the links that the all-reduce uses, and each is decoded

Notation: n devices.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from jfed._base import _marks, _running, _tangents
from jfed._base._axis import as_varying, has_types, permute, small, typed_like
from jfed._distributed._varying import as_invariant
from jfed._training import _optimizer
from jfed.collectives import _buckets, _casts, _own, butterfly, direct, invariant, ring
from jfed.collectives._call import Axis, countable
from jfed.compress import _rounding, _sharded
from jfed.compress._wire import added, moved
from jfed.compress.drawn import sender_for
from jfed.compress.message import decode, is_encoded, nbytes, nodes
from jfed.compress.power_sgd import is_of_the_mean
from jfed.compress.words import named
from jfed.core import Tree

_SERVERS = direct.parameter_server_all_reduce, direct.sharded_servers_all_reduce
_BUTTERFLIES = butterfly.doubling_all_reduce, butterfly.halving_doubling_all_reduce, butterfly.tree_all_reduce


def all_reduced(
    uplink: optax.GradientTransformation | str, axis_name: Axis, all_reduce: Callable = lax.psum
) -> optax.GradientTransformationExtraArgs:
    """Compresses each device's update by an uplink, and returns the mean over devices, as an optax transform.

    All devices get the same bits. Its `update` passes `key`, which is the device's own, and `round` on to the uplink.
    With `check_vma=True` the mean is invariant, as `out_specs=P()` needs, if the all-reduce is `replicated`, such as
    `replicated(lax.psum)`. A mean that is not finite leaves the estimates of `ef21` as they were, on all devices.
    With the extra argument `present`, [n] bool, it averages over those devices alone; the others must give zeros.
    The mean of integers or bools is a float. Within `shard_map`, `init` gives a state the types that a step returns.

    Error feedback and momentum correction do not change how a message travels. For a cast to float16, devices agree on
    one scale for each array, so that no sum overflows; with `per=`, float16 is gathered. So are all casts where that
    sends no more, as on a ring of two. On CPUs only `ring_all_reduce` keeps the sums in 16 bits, since XLA widens them
    in the others.

    Args:
      uplink: any chain of compressors, also with state, or its words, such as "top_k:0.01+error_feedback".
      axis_name: the axis of a mesh or of `vmap`.
      all_reduce: an exact one, `(x, axis_name) -> sum`. Messages that cannot be added up are gathered as it sends, if
        it is one of `jfed.collectives`, and else by `lax.all_gather`. A parameter server returns the messages or their
        decoded sum, whichever is smaller.

    Returns:
      An optax transform whose state is that of the uplink.

    >>> from jfed import collectives
    >>> mean = all_reduced("top_k:1+error_feedback", "devices", collectives.ring_all_reduce)
    >>> step = jax.jit(jax.vmap(lambda x: mean.update(x, mean.init(x)), axis_name="devices"))
    >>> updates, state = step(jnp.array([[4.0, 1.0], [2.0, 6.0]]))
    >>> print(updates[0], state.residual[0])
    [2. 3.] [0. 1.]
    """
    uplink = named(uplink) if isinstance(uplink, str) else uplink
    if not isinstance(uplink, optax.GradientTransformation):
        raise ValueError(
            f"all_reduced(uplink={uplink!r}): this is not a compressor. Give one such as compress.top_k(0.01)."
        )
    link = _optimizer.transform_of("all_reduced", "uplink", uplink)
    is_invariant = invariant.behind_replicated(all_reduce) is not all_reduce
    all_reduce = _own.for_trees("all_reduced", invariant.behind_replicated(all_reduce))

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple:
        return _running.carried("all_reduced", lambda updates: mean_of(updates, state, params, **extra_args), updates)

    def mean_of(updates: Tree, state: Tree, params: Tree, *, present: Any = None, **extra_args: Any) -> tuple:
        buckets = extra_args.pop("_buckets", None)
        count = lax.axis_size(axis_name) if present is None else jnp.maximum(jnp.sum(present), 1)
        is_here = None if present is None else present[lax.axis_index(axis_name)]

        def divided(tree: Tree, *, is_small: bool) -> Tree:
            return jax.tree.map(lambda x: (x / count).astype(x.dtype) if small(x) == is_small else x, tree)

        def mean(tree: Tree, buckets: _buckets.Buckets | None = None) -> Tree:
            """Floats of 16 bits are divided first, since their sum may overflow."""
            own = tree if is_here is None else jax.tree.map(lambda x: jnp.where(is_here, x, jnp.zeros_like(x)), tree)
            own = divided(countable(own), is_small=True)
            if not jax.tree.leaves(tree):
                return tree
            if all_reduce is ring.ring_all_reduce and buckets is None and any(map(small, jax.tree.leaves(own))):
                return divided(_casts.ring_of_bits(own, axis_name), is_small=False)
            return divided(_buckets.all_reduced(all_reduce, own, axis_name, buckets), is_small=False)

        extra_args = sender_for(state, lax.axis_index(axis_name)) | extra_args
        encode = functools.partial(link.update, updates, state, params, **extra_args)
        averaged = jax.eval_shape(lambda: encode(mean_over_senders=lambda tree: tree)[0])
        compresses_factors = any(nodes(node.payload) for node in nodes(averaged) if is_of_the_mean(node))
        message, after = encode() if compresses_factors else encode(mean_over_senders=mean)
        message = jax.tree.map(_as_float, message, is_leaf=is_encoded)
        parts, structure = jax.tree.flatten(message, is_leaf=is_encoded)
        as_made = parts
        if _gathering_sends_more(all_reduce, lax.axis_size(axis_name)):
            parts = _casts.as_linear(parts, axis_name)
        means = {i: decode(x) for i, x in enumerate(parts) if is_encoded(x) and is_of_the_mean(x)}
        linear = {i: x for i, x in enumerate(parts) if i not in means and all(y.decoder.linear for y in nodes(x))}
        others = {i: x for i, x in enumerate(parts) if i not in means and i not in linear}
        if len(parts) != len(jax.tree.leaves(updates)):  # as under `over_tree`, which needs the whole gradient
            buckets = None
        payloads = _payloads(linear)
        means |= decode(_with_payloads(linear, mean(payloads, _of_leaves(buckets, payloads))))
        casts = _rounding.opened({i: as_made[i] for i in linear if parts[i] is not as_made[i]})
        unrounded = functools.partial(_mean_of_casts, axis_name)
        means |= _tangents.derived_from({i: means[i] for i in casts}, unrounded, casts, is_here, count)

        def deliver(message: dict[int, Tree], present: jax.Array | None) -> Tree:
            if buckets is None or not message:
                return _sum(message, axis_name, all_reduce, present)
            return _sum_in_buckets(message, axis_name, buckets, present)

        sums = _rounding.delivered(deliver, decode, others, present)
        means |= jax.tree.map(lambda x: x / count, sums)
        like = jax.eval_shape(lambda: countable(decode(message)))
        result = optax.tree.cast_like(jax.tree.unflatten(structure, [means[i] for i in range(len(parts))]), like)
        after = _optimizer.unless_lost(after, state, result, axis_name)
        return as_invariant(result, axis_name) if is_invariant else result, after

    def init_fn(params: Tree) -> Tree:
        state = link.init(params)
        if not has_types(axis_name) or not jax.tree.leaves(state):
            return state

        def after_a_step(state: Tree) -> Tree:
            own_key = jax.random.fold_in(jax.random.key(0), lax.axis_index(axis_name))
            return update_fn(as_varying(params, axis_name), state, params, key=own_key, round=0)[1]

        while True:  # one array may pass its type on to another in the next step
            before, state = state, jax.tree.map(typed_like, state, jax.eval_shape(after_a_step, state))
            if jax.tree.map(jax.typeof, state) == jax.tree.map(jax.typeof, before):
                return state

    return _sharded.on_any_axes(optax.GradientTransformationExtraArgs(init_fn, update_fn))


def _as_float(part: Any) -> Any:
    """A mean of integers or bools is a float."""
    is_whole = not is_encoded(part) and np.dtype(jnp.result_type(part)).kind in "biu"
    return jnp.asarray(part, float) if is_whole else part


def _gathering_sends_more(all_reduce: Callable, n: int) -> bool:
    """Whether summing messages on their way saves bytes; gathered ones are rounded only once."""
    kind = _marks.behind_partial(all_reduce)
    return kind is not direct.one_shot_all_reduce and n > (1 if kind in _SERVERS else 2)


def _payloads(message: Tree) -> Tree:
    """The arrays of a linear message that differ between senders."""
    return jax.tree.map(lambda x: _payloads(x.payload) if is_encoded(x) else x, message, is_leaf=is_encoded)


def _with_payloads(message: Tree, payloads: Tree) -> Tree:
    def one(x: Any, new: Tree) -> Tree:
        return dataclasses.replace(x, payload=_with_payloads(x.payload, new)) if is_encoded(x) else new

    return jax.tree.map(one, message, payloads, is_leaf=is_encoded)


def _mean_of_casts(axis_name: Axis, message: Tree, is_here: jax.Array | None, count: jax.Array | int) -> Tree:
    """The mean of messages that are linear except for a cast, without its 16 bits, which would round a derivative."""

    def uncast(node: Any) -> Any:
        if not is_encoded(node) or not node.decoder.linear:
            return decode(node)
        return dataclasses.replace(node, payload=jax.tree.map(uncast, node.payload, is_leaf=is_encoded))

    def mean(x: jax.Array) -> jax.Array:
        return lax.psum(x if is_here is None else jnp.where(is_here, x, 0), axis_name) / count

    linear = jax.tree.map(uncast, message, is_leaf=is_encoded)
    return decode(_with_payloads(linear, jax.tree.map(mean, _payloads(linear))))


def _of_leaves(buckets: _buckets.Buckets | None, parts: dict[int, Tree]) -> _buckets.Buckets | None:
    """The buckets for the leaves of some parts of a message."""
    owners = [i for i, part in sorted(parts.items()) for _ in jax.tree.leaves(part)]
    places = [[place for place, i in enumerate(owners) if i in bucket] for bucket in map(set, buckets or ())]
    return list(filter(None, places)) or None


def _sum_in_buckets(parts: dict[int, Tree], axis_name: Any, buckets: _buckets.Buckets, present: Any) -> Tree:
    """`_sum` on a ring, for some parts of a message."""
    messages = [{i: parts[i] for i in bucket if i in parts} for bucket in buckets]
    sums: dict[int, Tree] = {}
    for of_devices in _buckets.gathered(list(filter(None, messages)), axis_name):
        sums |= added(of_devices, axis_name, present)
    return sums


def _sum(message: Tree, axis_name: Any, all_reduce: Callable, present: jax.Array | None) -> Tree:
    """The sum of the decoded messages of all devices."""
    n = lax.axis_size(axis_name)
    if not message or _marks.behind_partial(all_reduce) not in _SERVERS:
        return added(moved(_all_gather(all_reduce, axis_name), message, axis_name), axis_name, present)

    def to_server(x: jax.Array) -> jax.Array:
        return jnp.stack([x, *(permute(x, axis_name, [(worker, 0)]) for worker in range(1, n))])

    def from_server(x: jax.Array) -> jax.Array:
        received = x
        for worker in range(1, n):
            received = jnp.where(lax.axis_index(axis_name) == worker, permute(x, axis_name, [(0, worker)]), received)
        return received

    messages = moved(to_server, message, axis_name)
    total = added(messages, axis_name, present)
    if nbytes(total) <= nbytes(messages):
        return moved(from_server, total, axis_name)
    return added(moved(from_server, messages, axis_name), axis_name, present)


def _all_gather(all_reduce: Callable, axis_name: Axis) -> Callable[[jax.Array], jax.Array]:
    """The all-gather that uses the links of an all-reduce."""
    kind, options, n = _marks.behind_partial(all_reduce), getattr(all_reduce, "keywords", {}), lax.axis_size(axis_name)
    if kind in (ring.hierarchical_all_reduce, ring.torus_all_reduce):
        group = n // options["rows"] if options.get("rows") else options.get("group")
        return functools.partial(ring.hierarchical_all_gather, axis_name=axis_name, group=group)
    if kind in (ring.ring_all_reduce, ring.bidirectional_ring_all_reduce):
        return functools.partial(ring.ring_all_gather, axis_name=axis_name)
    if kind in _BUTTERFLIES and n.bit_count() == 1:
        return functools.partial(butterfly.doubling_all_gather, axis_name=axis_name)
    if kind in (*_BUTTERFLIES, direct.one_shot_all_reduce, direct.two_shot_all_reduce):
        return functools.partial(direct.direct_all_gather, axis_name=axis_name)
    return functools.partial(lax.all_gather, axis_name=axis_name)
