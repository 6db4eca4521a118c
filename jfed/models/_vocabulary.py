"""Scores predictions over a large vocabulary a few tokens at a time, so that all logits never exist at once.

The logits of 256 positions over 50,000 tokens take 51 MB, and a gradient needs several such arrays for each client. The
gradient of their log-sum-exp by the last layer's input is the mean row of that layer under the softmax. One pass over
the vocabulary computes both, as flash attention does (Dao et al. 2022, arXiv:2205.14135). If the layer itself is
trained, the backward pass computes the logits of each chunk again.

Notation: N positions, H the width, V tokens in the vocabulary.
"""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero

from jfed._base import _tracing
from jfed.core import Tree
from jfed.models._rewrites._autocast import autocast
from jfed.models.published._attention import capped
from jfed.models.published.forward import token_logits
from jfed.tree import wide, wide_dtype

_CHUNK = 2048  # tokens
_MANY = 2**24  # logits
_PARTS = 32  # of a vocabulary whose layer is trained, at least


@jax.tree_util.register_static
class Precision(str):
    """The entry "precision" of a last layer: the dtype of its products under `mixed_precision`."""


class Logits(NamedTuple):
    """Logits over a vocabulary that are not computed yet."""

    h: jax.Array  # [B, T, H], the input of the last layer
    out: Tree  # that layer

    @property
    def shape(self) -> tuple[int, ...]:
        """That of the logits."""
        return *self.h.shape[:-1], len(self.out["embedding"])


def is_large(positions: int, size: int) -> bool:
    """Whether the logits of a trained layer are worth computing twice, so that a gradient need not keep them."""
    return size >= 4 * _CHUNK and positions * size >= _MANY and not _tracing.now().keeps_activations


def scores(h: jax.Array, out: Tree, y: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Computes the negative log-likelihood of labels [...] and the most likely token, of `token_logits(h, out)`."""
    dtype = out.get("precision")
    log_sum_exp = _log_sum_exp if dtype is None else autocast(_log_sum_exp, str(dtype))
    total, best = log_sum_exp(h.reshape(-1, h.shape[-1]), out)
    at_label = jax.tree.map(lambda x: wide(jnp.take(x, y, axis=0, mode="clip")), out)
    if dtype is None:
        logit = jnp.sum(wide(h) * at_label["embedding"], -1)
    else:  # rounded as in the total, or the loss of a sure prediction could be negative
        logit = autocast(jnp.einsum, str(dtype))("...h,...h->...", wide(h), at_label["embedding"])
    logit += at_label.get("bias", 0.0)
    return total.reshape(y.shape) - capped(logit, out.get("cap")), best.reshape(y.shape).astype(jnp.int32)


def all_logits(h: jax.Array, out: Tree) -> jax.Array:
    """Computes all of `token_logits(h, out)`, in the precision of the layer."""
    dtype = out.get("precision")
    return token_logits(h, out) if dtype is None else autocast(token_logits, str(dtype))(h, out)


class _Sums(NamedTuple):
    """Over the tokens so far; exponentials are relative to the largest logit."""

    largest: jax.Array  # [N]
    best: jax.Array  # [N], its token as a float
    exponentials: jax.Array  # [N]
    rows: jax.Array  # [N, H], weighted by the exponentials and by the slopes of a soft cap


def _sums(h: jax.Array, out: Tree, most: int = _CHUNK) -> _Sums:
    size, dtype = len(out["embedding"]), wide_dtype(h)
    chunk = min(most, size)

    def add(sums: _Sums, first: jax.Array) -> tuple[_Sums, None]:
        start = jnp.minimum(first, size - chunk)  # the last chunk overlaps the one before
        part = jax.tree.map(lambda x: jax.lax.dynamic_slice_in_dim(x, start, chunk), out)
        logits = token_logits(h, part)
        slopes = 1 - jnp.square(logits / float(out["cap"])) if "cap" in out else 1.0
        logits = jnp.where(start + jnp.arange(chunk)[None] >= first, logits, -jnp.inf)
        largest = jax.lax.stop_gradient(jnp.maximum(sums.largest, logits.max(1)))
        best = jnp.where(largest > sums.largest, (start + logits.argmax(1)).astype(dtype), sums.best)
        shift = jnp.where(largest == -jnp.inf, 0, largest)  # a bias may rule out whole chunks
        kept, weights = jnp.exp(sums.largest - shift), jnp.exp(logits - shift[:, None])
        table = part["embedding"].astype(h.dtype)
        rows = jnp.matmul((weights * slopes).astype(h.dtype), table, preferred_element_type=dtype)
        return _Sums(largest, best, kept * sums.exponentials + weights.sum(1), kept[:, None] * sums.rows + rows), None

    zeros = jnp.zeros_like(h, dtype)
    nothing = _Sums(zeros[:, 0] - jnp.inf, zeros[:, 0], zeros[:, 0], zeros)
    return jax.lax.scan(add, nothing, jnp.arange(0, size, chunk))[0]


@jax.custom_jvp
def _log_sum_exp(h: jax.Array, out: Tree) -> tuple[jax.Array, jax.Array]:
    """Returns the log-sum-exp of the logits and the most likely token, [N] floats each."""
    sums = _sums(h, out)
    return sums.largest + jnp.log(sums.exponentials), sums.best


def _log_sum_exp_jvp(primals: tuple, tangents: tuple) -> tuple[tuple, tuple]:
    if all(isinstance(x, SymbolicZero) for x in jax.tree.leaves(tangents[1])):
        sums = _sums(*primals)
        change = jnp.sum(sums.rows / sums.exponentials[:, None] * wide(tangents[0]), 1)
        return (sums.largest + jnp.log(sums.exponentials), sums.best), (change, jnp.zeros_like(change))

    def at_once(h: jax.Array, out: Tree) -> tuple[jax.Array, jax.Array]:  # where that takes little memory
        logits = token_logits(h, out)
        return jax.nn.logsumexp(logits, 1), logits.argmax(1).astype(logits.dtype)

    filled = jax.tree.map(lambda x, t: jnp.zeros_like(x) if isinstance(t, SymbolicZero) else t, primals, tangents)
    h, out = primals
    if not is_large(len(h), len(out["embedding"])):
        return jax.jvp(at_once, primals, filled)
    chunk = min(_CHUNK, 2 ** (len(out["embedding"]) // _PARTS).bit_length() // 2)
    sums = _sums(h, out, chunk)
    total = sums.largest + jnp.log(sums.exponentials)
    _, change = jax.jvp(functools.partial(_probabilities, total, chunk), primals, filled)
    return (total, sums.best), (change, jnp.zeros_like(change))


def _probabilities(total: jax.Array, chunk: int, h: jax.Array, out: Tree) -> jax.Array:
    """The sum of the softmax, [N]. It is 1, and for a fixed log-sum-exp `total` it has the derivative of that."""

    @jax.checkpoint
    def add(sums: jax.Array, part: Tree) -> tuple[jax.Array, None]:
        return sums + jnp.exp(token_logits(h, part) - total[:, None]).sum(1), None

    end = len(out["embedding"]) // chunk * chunk
    parts = jax.tree.map(lambda x: x[:end].reshape(-1, chunk, *x.shape[1:]), out)
    sums, _ = jax.lax.scan(add, jnp.zeros_like(total), parts)
    return sums if end == len(out["embedding"]) else add(sums, jax.tree.map(lambda x: x[end:], out))[0]


_log_sum_exp.defjvp(_log_sum_exp_jvp, symbolic_zeros=True)
