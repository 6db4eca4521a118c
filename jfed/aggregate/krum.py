"""Krum: selects the message whose neighbours are nearest, or averages a few such messages.

Blanchard et al. 2017 (arXiv:1703.02757): the score of a client is the sum of squared distances to the
m - f - 2 others that are closest to it. The neighbours of a malicious client far away include an honest one,
so its score is bad, however many malicious clients stand together.

Notation: C slots, m clients present, f of them malicious.
"""

import jax
import jax.numpy as jnp
import optax

from jfed import _validate, tree
from jfed.aggregate._rows import alike, combine, stateless, wide
from jfed.core import Tree

_FAR = 1e13  # honest values are smaller, and squares of their differences stay finite


def krum(byzantine: int) -> optax.GradientTransformationExtraArgs:
    """Krum: the one message with the lowest score (Blanchard et al. 2017, arXiv:1703.02757).

    Guarantees:
      * The aggregate is exactly the message of one client.
      * It does not depend on the order of clients: among equal scores the lowest id wins.

    The paper asks for m > 2 f + 2. With fewer than f + 3 clients present, one neighbour still counts.

    Args:
      byzantine: f, the largest number of malicious clients in a round.

    >>> agg = krum(byzantine=1)
    >>> aggregate, _ = jax.jit(agg.update)(jnp.array([1.0, 2.0, 2.5, 4.0, -99.0]), agg.init(0.0), weights=jnp.ones(5))
    >>> print(aggregate)
    2.0
    """
    return _nearest("krum", byzantine, 1)


def multi_krum(byzantine: int, keep: int) -> optax.GradientTransformationExtraArgs:
    """Multi-Krum: the unweighted mean of the `keep` lowest-scored messages (Blanchard et al. 2017, arXiv:1703.02757).

    Guarantees:
      * `keep=1` is Krum; `byzantine=0` and `keep` at least m is the unweighted mean.
      * It does not depend on the order of clients: among equal scores the lowest id wins.

    Args:
      byzantine: f, the largest number of malicious clients in a round.
      keep: the number of messages averaged; at most m - f, to exclude f malicious ones.

    >>> agg = multi_krum(byzantine=1, keep=2)
    >>> aggregate, _ = jax.jit(agg.update)(jnp.array([1.0, 2.0, 2.5, 4.0, -99.0]), agg.init(0.0), weights=jnp.ones(5))
    >>> print(aggregate)
    2.25
    """
    return _nearest("multi_krum", byzantine, keep)


def _nearest(where: str, byzantine: int, keep: int) -> optax.GradientTransformationExtraArgs:
    _validate.whole_number(where, "byzantine", byzantine, "it is the number of Byzantine clients in a round")
    _validate.at_least_one(where, "keep", keep, "a good start is the number of honest clients")

    def rule(stack: Tree, weights: jax.Array, ids: jax.Array) -> Tree:
        present = weights > 0
        scores = _scores(stack, present, ids, byzantine)
        order = jnp.lexsort((ids, scores, ~present))
        kept = jnp.zeros(present.shape, bool).at[order[:keep]].set(True) & present
        return combine(stack, alike(kept))

    return stateless(rule)


def _scores(stack: Tree, present: jax.Array, ids: jax.Array, byzantine: int) -> jax.Array:
    """The score of each client, [C].

    Squared distances come from a Gram matrix of rows centred on a point c. Distances smaller than about 1e-3 of the
    distance to c are lost in rounding, so c must not be a mean, which an outlier drags away. It is a client: first
    any one, then the one with the best score so far, until that is c itself. Scores around an honest c are right; a
    malicious c is replaced by a better one, and each client is c at most once, so f + 2 steps are enough.
    """
    rows = [jnp.clip(x.reshape(x.shape[0], -1), -_FAR, _FAR) for x in jax.tree.leaves(wide(stack))]
    others = present[:, None] & present[None] & ~jnp.eye(present.shape[0], dtype=bool)
    neighbours = jnp.maximum(jnp.sum(present, dtype=jnp.int32) - byzantine - 2, 1)

    def scores_from(centre: jax.Array) -> jax.Array:
        centred = (x - tree.take(x, centre)[None] for x in rows)
        gram = sum(jnp.matmul(x, x.T, precision=jax.lax.Precision.HIGHEST) for x in centred)
        norms = jnp.diagonal(gram)
        squares = jnp.maximum(norms[:, None] + norms[None] - (gram + gram.T), 0.0)
        nearest = jnp.sort(jnp.where(others, squares, jnp.inf), axis=1)
        counts = jnp.arange(present.shape[0])[None] < neighbours
        return jnp.sum(jnp.where(counts, nearest, 0.0), axis=1)

    def look(found: tuple) -> tuple:
        _, centre, _, looks = found
        scores = scores_from(centre)
        return centre, jnp.lexsort((ids, scores, ~present))[0], scores, looks + 1

    found = look((0, jnp.argmax(present), 0, 0))
    return jax.lax.while_loop(lambda f: (f[0] != f[1]) & (f[3] < byzantine + 2), look, found)[2]
