"""Rules that keep all clients and bound what a few of them can do: norm clipping with noise, and RLR.

Notation: C slots, m clients present; d_i the update of client i.
"""

import jax
import jax.numpy as jnp
import optax

from jfed._base import _origins, _validate
from jfed.aggregate._rows import Traits, alike, combine, norms, shares, sum_of_signs
from jfed.aggregate._rule import Decision, Round, check_count, clipping_factors, median_of, robust, with_noise
from jfed.core import Tree


@_origins.recorded
def norm_clipping(max_norm: float | None = None, *, noise: float = 0.0) -> optax.GradientTransformationExtraArgs:
    """Norm clipping, with optional weak noise (Sun et al. 2019, arXiv:1911.07963).

        aggregate = 1/m sum_i d_i min(1, M / |d_i|) + N(0, noise^2)

    One client moves the aggregate by M / m at most, which undoes the boost of model replacement.

    Args:
      max_norm: M, which the paper fixes; by default the median norm of the round's updates, as in FLAME.
      noise: the standard deviation of each number of the noise. The paper calls this weak DP; it has no useful epsilon,
        for which see `privacy.gaussian`.

    Returns:
      The aggregator; with noise its `update` needs a key.

    >>> agg = norm_clipping(3.0)
    >>> print(jax.jit(agg.update)(jnp.array([0.0, 2.0, 3.0, 96.0]), agg.init(0.0), weights=jnp.ones(4))[0])
    2.0
    """
    if max_norm is not None:
        _validate.positive(
            "norm_clipping", "max_norm", max_norm, "leave it out to clip to the median norm of each round"
        )
    _validate.at_least_zero("norm_clipping", "noise", noise, "0.001 is a good start")

    def decide(seen: Round, state: Tree) -> Decision:
        lengths = norms(seen.stack)
        bound = median_of(lengths, seen.present) if max_norm is None else max_norm
        aggregate = combine(seen.stack, alike(seen.weights) * clipping_factors(lengths, bound))
        if not _validate.is_concrete(noise) or noise > 0:
            aggregate = with_noise(aggregate, seen.key_for("norm_clipping"), noise)
        return Decision(aggregate)

    return robust(decide, Traits(of_updates=True))


@_origins.recorded
def rlr(threshold: float) -> optax.GradientTransformationExtraArgs:
    """Robust learning rate (RLR): reverses the mean where clients disagree (Ozdayi et al. 2021, arXiv:2007.03767).

    The aggregate is the weighted mean, with its sign reversed in each coordinate where `|sum_i sign(d_i)| < threshold`.
    The authors' `threshold`, theta, is 4 for 10 clients and 8 for 40. It is a number of clients, so in a round with
    fewer than that all coordinates are reversed. The size of an update is not bounded.

    >>> agg = rlr(threshold=2)
    >>> stack = jnp.array([[1.0, 1.0], [2.0, -1.0], [3.0, 13.0], [2.0, -1.0]])
    >>> print(jax.jit(agg.update)(stack, agg.init(stack[0]), weights=jnp.ones(4))[0])
    [ 2. -3.]
    """
    _validate.at_least_zero(
        "rlr",
        "threshold",
        threshold,
        "choose more than the number of attackers in a round; the authors use 4 for 10 clients",
    )

    def decide(seen: Round, state: Tree) -> Decision:
        check_count("rlr", "threshold", threshold, seen.weights, "reverses every coordinate of the update")
        mean, votes = combine(seen.stack, shares(seen.weights)), sum_of_signs(seen.stack, seen.present)
        return Decision(jax.tree.map(lambda x, vote: jnp.where(jnp.abs(vote) < threshold, -x, x), mean, votes))

    return robust(decide, Traits(of_updates=True))
