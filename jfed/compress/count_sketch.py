"""Compresses updates to count sketches, whose sums are sketches of the sum, and trains from them with FetchSGD.

Each of r rows adds up all numbers, with random signs, in c buckets. A number's estimate is the median over rows of its
bucket times its sign (Charikar et al. 2002). Here numbers are assigned to buckets in blocks of c, each rotated by a
random offset. Two numbers of different blocks share a bucket with probability 1 / c, those of one block never. This
keeps the sketch's expectation and the bound on its variance, and needs no scatter.

Notation: d numbers, r rows, c columns.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed._base import _noise, _origins, _validate
from jfed._user_code._values import has_value
from jfed.compress import _sharded
from jfed.compress.message import Decoder, Encoded, Source, decode, operator, over_tree
from jfed.compress.sparse import top_k
from jfed.core import Tree
from jfed.tree import wide


@_origins.recorded
def count_sketch(rows: int, columns: int, *, seed: int = 0) -> optax.GradientTransformationExtraArgs:
    """Compresses each array to a count sketch, a table of r rows and c columns.

    Put it in `over_tree` for one sketch of the whole model.

    Guarantees:
      * Linear: the sum of sketches is the sketch of the sum.
      * A row's estimate of a number is unbiased, with variance at most |x|^2 / c; decoding takes the median of rows.

    On the wire: 32 r c bits an array. Arrays of r c numbers or fewer are sent unchanged.

    `rows` should be odd, such as 5. `seed` chooses signs and buckets, which are equal for all senders and rounds.
    """
    _validate.at_least_one("count_sketch", "rows", rows, "5 is usual")
    _validate.at_least_one("count_sketch", "columns", columns, "a good start is a tenth of the number of parameters")

    def encode(x: jax.Array, source: Source) -> Encoded:
        del source
        if x.size <= rows * columns:
            return x
        table = jnp.stack([_row(wide(x.reshape(-1)), columns, i, seed) for i in range(rows)])
        settings = (x.shape, jnp.dtype(x.dtype).name, seed)
        return Encoded({"table": table}, {}, Decoder("count_sketch", _median, settings, contraction=False, linear=True))

    return operator("count_sketch", encode)


class FetchState(NamedTuple):
    """The server's state of FetchSGD, as sketches."""

    momentum: Tree  # S_u, a message with tables [r, c]
    error: Tree  # S_e, a message with tables [r, c]


@_origins.recorded
def fetch_sgd(
    sketch: optax.GradientTransformation, *, learning_rate: float, fraction: float, momentum: float = 0.9
) -> optax.GradientTransformationExtraArgs:
    """Updates the server's model from a mean sketch, with momentum and error feedback in the sketch (FetchSGD).

    Source: Rothchild et al. 2020 (arXiv:2007.07682). With S the mean sketch, S_u = momentum S_u + S and
    S_e = S_e + learning_rate S_u. The step Delta consists of the largest numbers that S_e decodes to. Then all buckets
    of S_u and S_e where the sketch of Delta is not 0 are set to 0.

    The paper's Algorithm 1 subtracts that sketch from S_e instead. With momentum this diverges, as the authors say in
    their code (kiddyboots216/CommEfficient, `fed_aggregator.py`), which also sets the buckets to 0.

    `sketch` is the clients' compressor, `over_tree(count_sketch(...))` or `count_sketch(...)`, whose messages must
    arrive `undecoded`. A `learning_rate` of 1 applies the clients' mean update. In a round a `fraction` of the model's
    numbers changes.
    """
    _validate.positive(
        "fetch_sgd", "learning_rate", learning_rate, "use 1.0 to apply the clients' mean update unscaled"
    )
    _validate.within("fetch_sgd", "momentum", momentum, 0, 1, "0.9 is usual")
    has_value("fetch_sgd", "fraction", fraction, "Give a Python float, such as 0.01")
    largest = over_tree(top_k(fraction))
    sketch = optax.with_extra_args_support(sketch)

    def sketched(updates, params):
        return sketch.update(updates, sketch.init(params), params)[0]

    def init_fn(params: Tree) -> FetchState:
        empty = jax.tree.map(jnp.zeros_like, sketched(params, params))
        return FetchState(empty, jax.tree.map(jnp.zeros_like, empty))

    def update_fn(updates, state, params=None, **extra_args):
        del extra_args
        # `undecoded` has removed their `Encoded` nodes.
        updates = jax.tree.unflatten(jax.tree.structure(state.error), jax.tree.leaves(updates))
        u = jax.tree.map(lambda u, s: momentum * u + s, state.momentum, updates)
        e = jax.tree.map(lambda e, u: e + learning_rate * u, state.error, u)
        estimate = decode(e)
        delta = decode(largest.update(estimate, largest.init(estimate))[0])
        taken = sketched(delta, estimate)
        u, e = (jax.tree.map(lambda s, t: jnp.where(t == 0, s, 0), sums, taken) for sums in (u, e))
        return jax.tree.map(jnp.negative, delta), FetchState(u, e)

    return _sharded.on_any_axes(optax.GradientTransformationExtraArgs(init_fn, update_fn))


def _row(x: jax.Array, columns: int, row: int, seed: int) -> jax.Array:
    """Returns one row of the sketch."""
    signs, turns = _hashes(x.size, columns, row, seed)
    blocks = jnp.pad(x * signs, (0, -x.size % columns)).reshape(-1, columns)
    return jnp.sum(jax.vmap(jnp.roll)(blocks, turns), axis=0)


def _median(payload, rest, shape, dtype, seed):
    del rest
    table = payload["table"]
    d, columns = math.prod(shape), table.shape[1]

    def estimate(row: int):
        signs, turns = _hashes(d, columns, row, seed)
        return jax.vmap(lambda turn: jnp.roll(table[row], -turn))(turns).reshape(-1)[:d] * signs

    return _middle([estimate(i) for i in range(table.shape[0])]).reshape(shape).astype(dtype)


def _middle(rows: list[jax.Array]) -> jax.Array:
    """Returns the elementwise median of a few arrays, which an odd-even sort orders with whole-array operations."""
    rows, n = list(rows), len(rows)
    for turn in range(n):
        for j in range(turn % 2, n - 1, 2):
            rows[j], rows[j + 1] = jnp.minimum(rows[j], rows[j + 1]), jnp.maximum(rows[j], rows[j + 1])
    return (rows[(n - 1) // 2] + rows[n // 2]) / 2


def _hashes(d: int, columns: int, row: int, seed: int) -> tuple[jax.Array, jax.Array]:
    """Returns the signs [d] of a row, and the rotation of each block of `columns` numbers."""
    words = _noise.scramble(jnp.arange(2, dtype=jnp.uint32) + _noise.seeded(2 * row + 1009 * seed + 1))
    signs = _noise.signs(words, d)
    turns = _noise.bits(words, (-(-d // columns),), stream=1) % jnp.uint32(columns)
    return signs, turns.astype(jnp.int32)
