"""The bits of a compressor, and the constants that convergence theorems assume of it.

Each link declares a `Bound` in the messages that it makes, so those of a chain follow from its traced message.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed.compress._encoded import Bound, is_encoded
from jfed.compress.drawn import sender_for
from jfed.compress.message import nbytes
from jfed.compress.words import link_of
from jfed.core import Tree

_EXACT = Bound(0.0, unbiased=True)


class Constants(NamedTuple):
    """What a compressor C sends and guarantees, for all x of one shape, up to rounding.

    Attributes:
      bits: of a message.
      omega: E C(x) = x and E|C(x) - x|^2 <= omega |x|^2; None if that is not known.
      delta: E|C(x) - x|^2 <= (1 - delta) |x|^2 with delta > 0; None if that is not known.
      covariance: of the errors of two senders, as in `Bound`.
    """

    bits: int
    omega: float | None
    delta: float | None
    covariance: float = 0.0

    def of_mean(self, senders: int) -> tuple[float, float]:
        """A and B of E|mean C(x_i) - mean x_i|^2 <= A mean |x_i|^2 - B |mean x_i|^2, for an unbiased compressor.

        They are omega / n and 0 for n independent senders (Szlendak et al. 2022, arXiv:2110.03300).
        """
        if self.omega is None:
            raise ValueError(
                "of_mean: this bound holds only for unbiased compressors, and this compressor is not known to be "
                "unbiased. Use an unbiased one, such as rand_k."
            )
        return (self.omega - self.covariance) / senders + max(self.covariance, 0.0), max(-self.covariance, 0.0)


def constants(compressor: optax.GradientTransformation | str | None, like: Tree) -> Constants:
    """Finds the constants of a compressor for arrays with the shapes and dtypes of `like`; nothing is computed.

    None is no compression. For error feedback they are those of the compressor inside. Links that are no compressors,
    such as clipping or noise, are not seen.

    >>> constants("rand_k:2+natural", jnp.zeros(10))
    Constants(bits=40, omega=4.625, delta=None, covariance=0.0)
    """
    link = link_of("constants", "compressor", optax.identity() if compressor is None else compressor)

    def sent(x: Tree) -> Tree:
        state = link.init(x)
        return link.update(x, state, x, key=jax.random.key(0), round=jnp.int32(0), **sender_for(state, 0))[0]

    message = jax.eval_shape(sent, like)
    bits, bound = 8 * nbytes(message), _of_parts(message)
    if bound is None:
        return Constants(bits, None, None)
    delta = 1 - bound.error if bound.error < 1 else None
    return Constants(bits, bound.error if bound.unbiased else None, delta, bound.covariance)


def _of_parts(message: Tree) -> Bound | None:
    """The bound of arrays that are compressed side by side, which is that of the worst."""
    each = {_of_node(node) for node in jax.tree.leaves(message, is_leaf=is_encoded)}
    known = [bound for bound in each if bound is not None]
    if len(known) < len(each):
        return None
    if not known:
        return _EXACT
    covariance = max(bound.covariance for bound in known)
    error = max(bound.error - bound.covariance for bound in known) + covariance
    return Bound(error, all(bound.unbiased for bound in known), covariance)


def _of_node(node: Tree) -> Bound | None:
    """The bound of a link, followed by those that compress its payload."""
    if not is_encoded(node):
        return _EXACT
    first, later = node.bound, _of_parts(node.payload)
    if first is None or later is None:
        return None
    if first.error == 0 or later.error == 0:
        return later if first.error == 0 else first
    if first.unbiased and later.unbiased:
        error = (1 + first.error) * (1 + later.error) - 1
        return Bound(error, True, first.covariance if later.covariance == 0 else error)
    if first.keeps_values:  # so the two errors are orthogonal
        return Bound(max(first.error + (1 - first.error) * later.error, later.error))
    return None
