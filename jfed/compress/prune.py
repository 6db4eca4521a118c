"""Prunes a model by magnitude: small weights become zero and stay zero, and zeros are not sent.

    server = optax.chain(optax.sgd(1.0), prune(cubic(0.9, begin=50, end=150)))
    client = optax.chain(frozen_zeros(), optax.sgd(0.1))
    uplink = nonzeros(params)  # once the mask no longer changes

Source: Zhu and Gupta 2017 (arXiv:1710.01878); magnitudes as in Han et al. 2015 (arXiv:1506.02626).
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.flatten_util import ravel_pytree

from jfed import tree
from jfed._base import _axis, _origins, _validate
from jfed._training import _optimizer
from jfed._user_code._values import has_value
from jfed.compress import _select, _sharded
from jfed.compress.message import decode
from jfed.compress.sparse import threshold
from jfed.core import Tree


class PruneState(NamedTuple):
    """The number of updates and the mask of weights that are left."""

    count: jax.Array  # [] int32, updates so far
    kept: Tree  # bool, shaped as params: False for pruned weights, which stay zero


def kernels(params: Tree) -> Tree:
    """Selects the leaves to prune: those of two or more axes, not biases, scales and running statistics."""
    large = jax.tree.map(lambda x: jnp.ndim(x) >= 2, params)
    return tree.with_running(large, jax.tree.map(lambda _: False, params))


@_origins.recorded
def cubic(final: float, *, begin: int, end: int, initial: float = 0.0) -> Callable[[jax.Array], jax.Array]:
    """Returns a cubic schedule of sparsity, which rises fast at first, for `prune`.

    Sparsity is s_f + (s_i - s_f) (1 - (t - t_0) / (t_1 - t_0))^3, from s_i, `initial`, at update t_0, `begin`, to s_f,
    `final`, at update t_1, `end`.

    >>> rising = cubic(0.8, begin=0, end=10)
    >>> print([round(float(rising(t)), 2) for t in (0, 5, 10, 20)])
    [0.0, 0.7, 0.8, 0.8]
    """
    for name, value in (("final", final), ("initial", initial)):
        _share("cubic", name, value)
    if end <= begin:
        raise ValueError(
            f"cubic(begin={begin}, end={end}): the schedule must end after it begins. Give an end above {begin}."
        )
    return optax.polynomial_schedule(initial, final, power=3, transition_steps=end - begin, transition_begin=begin)


@_origins.recorded
def prune(
    sparsity: float | Callable[[jax.Array], jax.Array], *, every: int = 1, which: Callable[[Tree], Tree] = kernels
) -> optax.GradientTransformation:
    """Sets the smallest weights of the whole model to zero, permanently, as the last link of an optimizer.

    After update t a fraction `sparsity(t)` of the weights in the selected leaves is zero, to the nearest weight. It may
    be larger, since a pruned weight stays zero even if the schedule falls. Of equal weights the last are pruned first,
    and at least one weight is left.

    `sparsity` is a fraction in [0, 1), or a schedule such as `cubic`. The mask changes only once in `every` updates.
    `which(params)` returns a tree of bools that selects the leaves to prune.

    >>> half = prune(0.5)
    >>> w = jnp.array([[1.0, -3.0], [2.0, 0.5]])
    >>> update, _ = jax.jit(half.update)(jnp.zeros((2, 2)), half.init(w), w)
    >>> print(w + update)
    [[ 0. -3.]
     [ 2.  0.]]
    """
    if not callable(sparsity):
        _share("prune", "sparsity", sparsity)
    _validate.at_least_one("prune", "every", every, "use 1 to prune at every update")
    share = sparsity if callable(sparsity) else lambda t: sparsity

    def init_fn(params: Tree) -> PruneState:
        if not any(jax.tree.leaves(which(params))):
            raise ValueError(
                "prune(which=...): it selects no parameter, so nothing would be pruned. Give which= a function that "
                "returns a tree like params, with True for each array to prune."
            )
        return PruneState(jnp.zeros((), jnp.int32), jax.tree.map(lambda x: jnp.ones_like(x, bool), params))

    def update_fn(updates, state, params=None):
        _with_params("prune", params)
        updates = decode(updates)
        if jax.tree.map(jnp.shape, updates) != jax.tree.map(jnp.shape, params):
            raise ValueError(
                "prune(...): the updates that it gets have other shapes than the weights. Put prune last in an "
                "optimizer, as in optax.chain(optax.sgd(1.0), prune(0.5))."
            )
        if _optimizer.is_scaled_afterwards(pruning.update):
            raise ValueError(
                "prune(...): a later optax transform in the chain rescales its updates, so the pruned weights would "
                "not become zero. Put prune last, as in optax.chain(optax.sgd(1.0), prune(0.5))."
            )
        chosen = jax.tree.leaves(which(params))
        after = jax.tree.map(lambda w, u, kept: jnp.where(kept, w + u, 0), params, updates, state.kept)
        weights, _ = ravel_pytree([x for x, yes in zip(jax.tree.leaves(after), chosen, strict=True) if yes])

        def anew(kept):
            zeros = jnp.floor(share(state.count) * weights.size + 0.5).astype(jnp.int32)
            stay = _select.among_largest(weights, jnp.maximum(weights.size - zeros, 1))
            masks, structure = jax.tree.flatten(kept)
            before, unravel = ravel_pytree({i: mask for i, mask in enumerate(masks) if chosen[i]})
            new = unravel(before & stay)
            return jax.tree.unflatten(structure, [new.get(i, mask) for i, mask in enumerate(masks)])

        first = _axis.typed_like(state.kept, (weights, state.count))
        kept = jax.lax.cond(state.count % every == 0, anew, lambda kept: kept, first)
        updates = jax.tree.map(lambda w, u, k: jnp.where(k, u, -w).astype(u.dtype), params, updates, kept)
        return updates, PruneState(state.count + 1, kept)

    pruning = _sharded.on_any_axes(optax.GradientTransformation(init_fn, update_fn))
    return pruning


@_origins.recorded
def frozen_zeros(*, which: Callable[[Tree], Tree] = kernels) -> optax.GradientTransformation:
    """Sets the gradients of zero weights to zero, so that they stay zero, as the first link of a client's optimizer.

    `which` selects the pruned leaves, as in `prune`.
    """

    def one(g, w, yes):
        return jnp.where(w == 0, 0, g).astype(g.dtype) if yes else g

    def update_fn(updates, params):
        _with_params("frozen_zeros", params)
        return jax.tree.map(one, decode(updates), params, which(params))

    return optax.stateless(update_fn)


@_origins.recorded
def nonzeros(params: Tree, *, which: Callable[[Tree], Tree] = kernels) -> optax.GradientTransformation:
    """Sends only the numbers of pruned arrays that are not zero, losslessly.

    It is `threshold` with a capacity of as many numbers as `params` has nonzeros.

    Guarantees:
      * Any tree that is zero wherever `params` is zero is decoded exactly: the model, changes of it, and updates from
        clients with `frozen_zeros`.

    On the wire: the numbers that are not zero, and their positions. An array without zeros is sent unchanged.

    Of `params`, the pruned model, only the structure and the numbers of nonzeros are kept. `which` is that of `prune`.

    >>> link = nonzeros({"w": jnp.array([[0.0, 2.0], [0.0, 0.0]])})
    >>> change = {"w": jnp.array([[0.0, 0.5], [0.0, 0.0]])}
    >>> message, _ = link.update(change, link.init(change))
    >>> print(message["w"].payload["values"], decode(message)["w"][0])
    [0.5] [0.  0.5]
    """
    has_value(
        "nonzeros", "params", params, "Call nonzeros outside of jit, vmap and grad", decides="the size of the message"
    )
    leaves, structure = jax.tree.flatten(params)
    links = []
    for x, yes in zip(leaves, jax.tree.leaves(which(params)), strict=True):
        room = int(jnp.count_nonzero(x)) if yes else x.size
        links.append(optax.identity() if room == x.size else threshold(0.0, capacity=max(room, 1) / x.size))

    def update_fn(updates, params):
        updates = decode(updates)
        if jax.tree.structure(updates) != structure:
            raise ValueError(
                f"nonzeros(params).update({jax.tree.structure(updates)}): this compressor was made for a model with "
                f"the structure {structure}, but the update has another structure. Call nonzeros with the params of "
                "the model that is sent."
            )
        found = [link.update(x, optax.EmptyState())[0] for link, x in zip(links, jax.tree.leaves(updates), strict=True)]
        return jax.tree.unflatten(structure, found)

    return optax.stateless(update_fn)


def _with_params(where: str, params: Tree) -> None:
    if params is None:
        raise ValueError(
            f"{where}(...).update(params=None): it needs the current weights, so pass params, as in update(updates, "
            "state, params)."
        )


def _share(where: str, name: str, value: float) -> None:
    if _validate.is_concrete(value) and not 0 <= value < 1:
        raise ValueError(
            f"{where}({name}={value!r}): {name} must lie in [0, 1). For example, use 0.9 to prune 90 % of the weights."
        )
