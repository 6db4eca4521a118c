"""The weighted mean, and rules that go by distances between messages: geometric median, centred clipping and Krum.

Krum selects the message whose neighbours are nearest, or averages a few such messages (Blanchard et al. 2017,
arXiv:1703.02757): the score of a client is the sum of squared distances to the m - f - 2 others that are closest to it.
The neighbours of a malicious client far away include an honest one, so its score is bad, however many malicious clients
stand together.

Notation: C slots, m clients present, f of them malicious; v the aggregate.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import _reverse, tree
from jfed._base import _axis, _origins, _validate
from jfed.aggregate import _pairs
from jfed.aggregate._rows import (
    Filtered,
    Traits,
    alike,
    check_stack,
    combine,
    distances_to_combined,
    on_any_axes,
    shares,
    squares_to,
    stateless,
    wide,
    with_traits,
)
from jfed.aggregate._rule import check_count, lowest, with_statistics
from jfed.core import Tree


@_origins.recorded
def mean() -> optax.GradientTransformationExtraArgs:
    """The weighted mean of messages, as in FedAvg (McMahan et al. 2017, arXiv:1602.05629, Algorithm 1).

    A round without an aggregator computes the same mean while clients finish, and needs no stack for it. Use this
    one inside `bucketing` and `attacked`, or to compare with. It is not robust: a single client can move it
    anywhere.

    >>> agg = mean()
    >>> aggregate, _ = agg.update(jnp.array([1.0, 4.0, 99.0]), agg.init(0.0), weights=jnp.array([2.0, 1.0, 0.0]))
    >>> print(aggregate)
    2.0
    """
    return with_traits(stateless(lambda stack, weights, ids: combine(stack, shares(weights))), Traits(is_mean=True))


@_origins.recorded
def geometric_median(*, iterations: int = 8, smoothing: float = 1e-6) -> optax.GradientTransformationExtraArgs:
    """The geometric median, approximately: the point with the smallest weighted sum of distances to all messages.

    This is the smoothed Weiszfeld algorithm of RFA (Pillutla et al. 2022, arXiv:1912.13445, Algorithm 2):

        eta_i = alpha_i / max(nu, |v - x_i|)        v <- sum_i eta_i x_i / sum_i eta_i

    with alpha_i the weights, as in the paper, and v starting from the weighted mean.

    Guarantees:
      * The aggregate is a convex combination of the messages of clients present.
      * If all messages are shifted, it shifts with them.

    If a fraction q of the weight is on messages very far away, each iteration reduces their remaining pull by about
    q / (1 - q): messages 1e6 times larger than honest ones, with q = 1/5, need ten iterations. The paper makes
    three, for less extreme ones.

    Each iteration is one pass over the messages. `smoothing` is nu, which keeps every weight finite.

    >>> agg = geometric_median(iterations=30)
    >>> aggregate, _ = agg.update(jnp.array([0.0, 1.0, 3.0, 9.0, 1e6]), agg.init(0.0), weights=jnp.ones(5))
    >>> print(round(float(aggregate), 3))
    3.0
    """
    _validate.at_least_one("geometric_median", "iterations", iterations, "8 is usual")
    _validate.positive("geometric_median", "smoothing", smoothing, "the RFA paper uses 1e-6")

    def rule(stack: Tree, weights: jax.Array, ids: jax.Array) -> Tree:
        alpha, trained = shares(weights), tree.trained(stack)

        def iteration(_, factors: jax.Array) -> jax.Array:
            return shares(alpha / jnp.maximum(smoothing, distances_to_combined(trained, factors)))

        leaves = jax.tree.leaves(trained)
        first, *_ = _axis.vary_alike(alpha.astype(jnp.result_type(alpha, *map(tree.wide_dtype, leaves))), *leaves)
        return with_statistics(combine(trained, jax.lax.fori_loop(0, iterations, iteration, first)), stack, weights)

    return stateless(rule)


class ClippingState(NamedTuple):
    """State of `centred_clipping` between rounds."""

    centre: Tree  # the last aggregate, v, in float32 or better; zero before the first


@_origins.recorded
def centred_clipping(radius: float, *, iterations: int = 1) -> optax.GradientTransformationExtraArgs:
    """Centred clipping: moves the last aggregate by clipped differences (Karimireddy et al. 2021, arXiv:2012.10333).

        v <- v + 1/m sum_i (x_i - v) min(1, tau / |x_i - v|)

    Guarantees:
      * One iteration moves v by `radius` at most, and each client by `radius / m` at most.
      * If the radius is above all distances it is the unweighted mean, whatever the last aggregate.
      * If no client is present, the state stays the same.

    The aggregate of one round is the centre of the next, so messages should change slowly: the paper combines it
    with momentum on the workers, in jfed `uplink=optax.ema(0.9, debias=False)`.

    `radius` is tau, in units of the norm of a message; v moves `iterations` times a round.

    >>> agg = centred_clipping(radius=2.0)
    >>> aggregate, state = agg.update(jnp.array([1.0, 2.0, 1e6]), agg.init(0.0), weights=jnp.ones(3))
    >>> print(aggregate.round(3), state.centre.round(3))
    1.667 1.667
    """
    _validate.positive("centred_clipping", "radius", radius, "a good start is the norm of an honest message")
    _validate.at_least_one(
        "centred_clipping",
        "iterations",
        iterations,
        "1 is usual, and 3 suits updates that change quickly between rounds",
    )

    def update_fn(stack, state, params=None, *, weights, **extra_args):
        check_stack(stack)
        each, trained = alike(weights), tree.trained(stack)

        def iteration(_, v: Tree) -> Tree:
            squares = squares_to(trained, v)
            factors = jnp.minimum(1.0, radius / jnp.sqrt(jnp.where(squares == 0, 1.0, squares)))
            part = each * jnp.where(squares == 0, 1.0, factors)
            stays = 1.0 - jnp.sum(part)
            return jax.tree.map(lambda v, moved: stays * v + moved, v, combine(trained, part))

        first = _axis.typed_like(tree.trained(state.centre), (trained, each, state, radius))
        v = _reverse.call(lambda: jax.lax.fori_loop(0, iterations, iteration, first))
        aggregate = tree.select(jnp.any(weights > 0), v, jax.tree.map(jnp.zeros_like, v))
        aggregate = with_statistics(aggregate, stack, weights)
        return optax.tree.cast_like(aggregate, stack), ClippingState(tree.merged(v, state.centre))

    def init_fn(params: Tree) -> ClippingState:
        return ClippingState(jax.tree.map(jnp.zeros_like, wide(params)))

    return on_any_axes(optax.GradientTransformationExtraArgs(init_fn, update_fn))


@_origins.recorded
def krum(byzantine: int) -> optax.GradientTransformationExtraArgs:
    """Krum: the one message with the lowest score (Blanchard et al. 2017, arXiv:1703.02757).

    `byzantine` is f, the largest number of malicious clients in a round. The paper asks for m > 2 f + 2. With fewer
    than f + 3 clients present, one neighbour still counts.

    Guarantees:
      * The aggregate is exactly the message of one client, except for running statistics.
      * It does not depend on the order of clients: among equal scores the lowest id wins.

    >>> agg = krum(byzantine=1)
    >>> aggregate, _ = jax.jit(agg.update)(jnp.array([1.0, 2.0, 2.5, 4.0, -99.0]), agg.init(0.0), weights=jnp.ones(5))
    >>> print(aggregate)
    2.0
    """
    return _nearest("krum", byzantine, 1)


@_origins.recorded
def multi_krum(byzantine: int, keep: int) -> optax.GradientTransformationExtraArgs:
    """Multi-Krum: the unweighted mean of the `keep` lowest-scored messages (Blanchard et al. 2017, arXiv:1703.02757).

    Guarantees:
      * `keep=1` is Krum; `byzantine=0` and `keep` at least m is the unweighted mean.
      * It does not depend on the order of clients: among equal scores the lowest id wins.

    `byzantine` is f, as in `krum`. To exclude f malicious messages, `keep` must be at most m - f.

    >>> agg = multi_krum(byzantine=1, keep=2)
    >>> aggregate, _ = jax.jit(agg.update)(jnp.array([1.0, 2.0, 2.5, 4.0, -99.0]), agg.init(0.0), weights=jnp.ones(5))
    >>> print(aggregate)
    2.25
    """
    return _nearest("multi_krum", byzantine, keep)


def _nearest(where: str, byzantine: int, keep: int) -> optax.GradientTransformationExtraArgs:
    _validate.whole_number(where, "byzantine", byzantine, "it is the number of Byzantine clients in a round")
    _validate.at_least_one(where, "keep", keep, "a good start is the number of honest clients")

    def rule(stack: Tree, weights: jax.Array, ids: jax.Array) -> Filtered:
        if byzantine:
            check_count("multi_krum", "keep", keep, weights, "leaves out none of them")
        present = weights > 0
        squares = _pairs.squared_distances(tree.trained(stack), present)
        kept = lowest(_pairs.krum_scores(squares, present, byzantine), present, ids, keep)
        return Filtered(with_statistics(combine(tree.trained(stack), alike(kept)), stack, weights), kept)

    return with_traits(stateless(rule), Traits(filters=True))
