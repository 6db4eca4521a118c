"""PowerSGD: compresses matrices to low rank (Vogels et al. 2019, arXiv:1905.13727, Algorithms 1 and 2).

Notation of the paper: M a matrix [n, m], P [n, r], Q [m, r], r the rank.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from jfed import messages, tree
from jfed._base import _origins, _tangents, _validate
from jfed.compress import _sharded
from jfed.compress.message import Decoder, Encoded, decode
from jfed.core import Tree
from jfed.statistics import is_running

_SHARDINGS = "out_sharding", "optimizer_sharding", "sharding_names"  # in the metadata of NNX, by its version
_WIDEST_WINDOW = 7  # of usual convolutions


@_origins.recorded
def power_sgd(
    rank: int, *, axis_name: str | None = None, seed: int = 0, outputs_first: bool = False
) -> optax.GradientTransformationExtraArgs:
    """Compresses each matrix to rank r by one step of power iteration (PowerSGD).

    The step is P = M Q, made orthonormal, then Q = M^T P, from which the next update starts. An array of two or more
    axes is a matrix whose columns are its last axis. Vectors, and matrices that would not get smaller, are sent
    unchanged. As in the paper, use it in `error_feedback` and apply momentum after it (`post_compression_momentum`).

    Guarantees:
      * The result is a projection of M, so its error is at most |M|. If M has rank r or less, it is exact.
      * With `axis_name`, inside `shard_map` or `vmap`, P and Q are averaged over devices (`lax.pmean`), and nothing
        else is sent. The message is then that of the mean and equal on all devices. In `collectives.all_reduced`, and
        so as the `uplink` beside an `all_reduce`, that all-reduce averages them, without `axis_name`.

    On the wire: 32 r (n + m) bits a matrix.

    It must be the first compressor of a chain.

    Args:
      rank: r, the rank of each compressed matrix.
      axis_name: without one, each sender has a message of its own.
      seed: that of the first Q.
      outputs_first: whether the rows of a matrix are the first axis instead, for PyTorch's convolutions.

    Returns:
      An optax transform whose state is Q.

    >>> thin = power_sgd(1)
    >>> m = jnp.ones((8, 8))
    >>> message, _ = jax.jit(thin.update)(m, thin.init(m))
    >>> print({name: x.shape for name, x in message.payload.items()})
    {'p': (8, 1), 'q': (8, 1)}
    """
    _validate.at_least_one("power_sgd", "rank", rank, "ranks from 1 to 4 are usual")

    def init_fn(params: Tree) -> Tree:
        if any(jnp.ndim(x) > 2 and x.shape[-1] <= _WIDEST_WINDOW < x.shape[0] for x in jax.tree.leaves(params)):
            _note_layout()
        return _first_q(params, rank, seed, slice(-1, None))

    def init_with_outputs_first_fn(params: Tree) -> Tree:
        return _first_q(params, rank, seed, slice(1, None))

    def update_fn(updates, state, params=None, **extra_args):
        del params
        leaves, structure = jax.tree.flatten(updates, is_leaf=lambda x: isinstance(x, Encoded) or is_running(x))
        if any(isinstance(x, Encoded) for x in leaves):
            raise ValueError(
                "power_sgd(...): it needs the original matrices, but got a message that is already compressed. In "
                "optax.chain, put it before the other compressors."
            )
        starts = structure.flatten_up_to(state)
        if axis_name is None and (mean := extra_args.get("mean_over_senders")):
            done = _of_the_mean(leaves, starts, rank, mean)
        else:
            done = [_one(x, q, rank, axis_name) for x, q in zip(leaves, starts, strict=True)]
        return jax.tree.unflatten(structure, [d[0] for d in done]), jax.tree.unflatten(structure, [d[1] for d in done])

    init = init_with_outputs_first_fn if outputs_first else init_fn
    return _sharded.on_any_axes(optax.GradientTransformationExtraArgs(init, update_fn))


@_origins.recorded
def post_compression_momentum(momentum: float = 0.9) -> optax.GradientTransformation:
    """Applies momentum after compression, as PowerSGD does: m = momentum m + Delta, and a step along Delta + m.

    Source: Vogels et al. 2019, Algorithm 2. Delta is the decoded message of an uplink with error feedback, so this link
    belongs to the receiver. `optax.trace` alone steps along m, which is half as far at first and, with a momentum of
    0.9, 10 / 11 as far in the long run. In `federated`:

        uplink = error_feedback(power_sgd(2))
        server = optax.chain(post_compression_momentum(0.9), optax.sgd(1.0))

    A `momentum` of 0 doubles every step.

    >>> link = post_compression_momentum(0.5)
    >>> step, state = link.update(jnp.array(1.0), link.init(jnp.array(0.0)))
    >>> print(step, link.update(jnp.array(1.0), state)[0])
    2.0 2.5
    """
    _validate.within("post_compression_momentum", "momentum", momentum, 0, 1, "0.9 is usual")
    trace = optax.trace(momentum)

    def update_fn(updates: Tree, state: Tree, params: Tree = None) -> tuple[Tree, Tree]:
        updates = decode(updates)
        m, state = trace.update(updates, state, params)
        return jax.tree.map(jnp.add, updates, m), state

    return optax.GradientTransformation(trace.init, update_fn)


def _one(x, q, rank, axis_name):
    def mean(y):
        return y if axis_name is None else lax.pmean(y, axis_name)

    if is_running(x):
        return jax.tree.map(mean, x), q
    if isinstance(q, tuple):
        return (mean(x) if jnp.issubdtype(x.dtype, jnp.floating) else x), q
    m = tree.wide(x.reshape(-1, q.size // rank))
    p = _orthonormal(mean(_product(m, q)))
    return _message(x, p, mean(_product(m.T, p)), q, _outer)


def _of_the_mean(leaves: list, starts: list, rank: int, mean: Callable[[Tree], Tree]) -> list[tuple]:
    """`_one` for all leaves, with one call of `mean` for all P and one for all Q; other leaves are not averaged."""
    places = [i for i, q in enumerate(starts) if not isinstance(q, tuple)]
    matrices = {i: tree.wide(leaves[i].reshape(-1, starts[i].size // rank)) for i in places}
    ps = jax.tree.map(_orthonormal, mean({i: _product(m, starts[i]) for i, m in matrices.items()}))
    qs = mean({i: _product(m.T, ps[i]) for i, m in matrices.items()})
    done = {i: _message(leaves[i], ps[i], qs[i], starts[i], _outer_of_the_mean) for i in places}
    return [done.get(i, pair) for i, pair in enumerate(zip(leaves, starts, strict=True))]


def is_of_the_mean(node: Encoded) -> bool:
    """Whether a node is PowerSGD's message for the mean of all senders, which each of them has."""
    return node.decoder.function is _outer_of_the_mean


def _outer_of_the_mean(payload: Tree, rest: Tree, shape: tuple[int, ...], dtype: str) -> jax.Array:
    return _outer(payload, rest, shape, dtype)


def _message(x, p, new, q, decoded):
    """The message of the factors `p` and `new`, and the next Q after `q`."""
    decoder = Decoder("power_sgd", decoded, (x.shape, jnp.dtype(x.dtype).name), contraction=True, linear=False)
    # If M has a lower rank, some columns of Q are zero and cannot start the next step: they keep their last value. The
    # others are scaled, since their lengths do not matter to the next step and would grow with each.
    largest = jnp.max(jnp.abs(new), axis=0, keepdims=True)
    alive = (largest > 0) & jnp.all(jnp.isfinite(new))
    return Encoded({"p": p, "q": new}, {}, decoder), jnp.where(alive, new / jnp.where(alive, largest, 1), q)


def _outer(payload, rest, shape, dtype):
    del rest
    return _product(payload["p"], payload["q"].T).reshape(shape).astype(dtype)


def _product(a, b):
    return jnp.matmul(a, b, precision=lax.Precision.HIGHEST)


def _orthonormal(p: jax.Array) -> jax.Array:
    """Makes columns orthonormal by modified Gram-Schmidt, as in the paper; a column of zeros stays zero."""
    columns: list[jax.Array] = []
    for i in range(p.shape[1]):
        c = p[:, i]
        size = _tangents.root(jnp.sum(c * c))
        for _ in range(2):  # twice is enough in float32
            for b in columns:
                c = c - b * jnp.sum(b * c)
        length = _tangents.root(jnp.sum(c * c))
        # If others span a column, its remainder is rounding error and not a direction.
        columns.append(jnp.where(length > 1e-6 * size, tree.ratio(c, length), c * 0))
    return jnp.stack(columns, axis=1)


def _first_q(params: Tree, rank: int, seed: int, columns: slice) -> Tree:
    """Draws Q for each matrix, whose columns are these axes."""
    draw = np.random.default_rng(seed)  # equal on all senders

    def first(x: jax.Array) -> Tree:
        if not _pays(x, rank, columns):
            return ()
        return jnp.asarray(draw.normal(size=(math.prod(x.shape[columns]), rank)), tree.wide_dtype(x))

    return jax.tree.map(_whole, jax.tree.map(first, params, is_leaf=is_running), is_leaf=_is_variable)


def _is_variable(node: Any) -> bool:
    """Whether a node is a variable of flax's NNX, which holds an array and says how that is split."""
    return hasattr(node, "get_metadata")


def _whole(node: Any) -> Any:
    """Q is whole on each device, but its variable has been copied from that of the matrix."""
    for name in _SHARDINGS if _is_variable(node) else ():
        if node.get_metadata().get(name):
            node.set_metadata(**node.get_metadata() | {name: (None, None)})
    return node


@functools.cache
def _note_layout() -> None:
    messages.note(
        "power_sgd treats the last axis of a kernel as its output channels. If your convolution kernels have the "
        "output channels first, as in PyTorch, give outputs_first=True."
    )


def _pays(x, rank: int, columns: slice) -> bool:
    """Returns whether a leaf is a matrix that gets smaller at this rank."""
    if is_running(x) or x.ndim < 2 or not jnp.issubdtype(x.dtype, jnp.floating):
        return False
    n, m = math.prod(x.shape[: columns.start]), math.prod(x.shape[columns])
    return 0 < rank * (n + m) < n * m
