"""Rand-k and Perm-k: sparsifiers whose senders take different coordinates, so that their errors cancel in the mean.

Notation: n senders, d numbers, k of them kept, omega of E|C(x) - x|^2 <= omega |x|^2.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import shuffle
from jfed._base import _noise, _origins, _validate
from jfed._training import _optimizer
from jfed.compress import _few, _never_empty, _scheduled
from jfed.compress._encoded import Bound
from jfed.compress.message import Decoder, Encoded, Source, operator
from jfed.core import Tree

_SEED_BYTES = 8


@_origins.recorded
def rand_k(
    fraction: optax.ScalarOrSchedule | None = None,
    *,
    k: int | None = None,
    scale: Literal["unbiased", "none"] = "unbiased",
    max_fraction: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Sends k random coordinates, which each sender draws independently (Rand-k).

    This is the compressor of the theory of DIANA and MARINA: the mean of n messages has 1 / n of the variance.
    `random_k` draws the same coordinates for all senders. In float16 the factor d / k may overflow, and a round then
    drops the client; keep the parameters in float32.

    On the wire: k values, and their indices or a seed of 64 bits, whichever is shorter.

    Args:
      fraction: k / d, rounded up.
      k: the number of coordinates, in place of `fraction`.
      scale: "unbiased" multiplies by d / k, so omega = d / k - 1. "none" is a contraction with delta = k / d.
      max_fraction: an upper bound that fixes the shapes, as in `top_k`. `fraction` may then be traced or a schedule.

    Returns:
      The compressor, which reads the sender's `key`.
    """
    if max_fraction is not None:
        return _scheduled.bounded(functools.partial(rand_k, scale=scale), "rand_k", fraction, max_fraction, k)
    amount = _few.amount_of("rand_k", fraction, k)
    if scale not in ("unbiased", "none"):
        raise ValueError(f"rand_k(scale={scale!r}): it must be 'unbiased' or 'none'.")

    def encode(x: jax.Array, source: Source) -> Encoded:
        kept = _few.kept(amount, x.size)
        seed, bound = source.own, Bound.of_keeping(kept / x.size, scale == "unbiased")
        assert seed is not None
        if source.repeats:
            seed, factors = _never_empty.seed(seed, lambda words: _positions({"seed": words}, kept, x.size), x, kept)
            x = factors * x if bound.unbiased else x
        return _message("rand_k", x, {"seed": seed}, kept, bound)

    return operator("rand_k", encode, draws=True)


class TakesSender(NamedTuple):
    """The empty state by which a compressor asks for the extra arguments `sender` and `round_key`."""


def sender_for(state: Tree, number: jax.Array | int, round_key: jax.Array | None = None) -> dict[str, Any]:
    """The extra arguments for a link, if it asks for them; a user's link may refuse unknown ones.

    Args:
      state: of the link.
      number: of the sender.
      round_key: equal for all senders, and different for each round and seed.

    Returns:
      Both by name, or nothing.
    """
    return {"sender": number, "round_key": round_key} if _optimizer.nodes(state, TakesSender) else {}


def by_round_key(update: Callable) -> optax.GradientTransformationExtraArgs:
    """A link without state whose shared draws follow the `round_key` if it gets one, and so differ between seeds."""

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        if extra_args.get("round_key") is not None:
            extra_args["round"] = _noise.words(extra_args["round_key"])[0]
        return update(updates, (), params, **extra_args)[0], state

    return optax.GradientTransformationExtraArgs(lambda params: TakesSender(), update_fn)


@_origins.recorded
def perm_k(num_clients: int) -> optax.GradientTransformationExtraArgs:
    """Deals a random permutation of the coordinates to the senders of a round (Perm-k).

    Source: Szlendak et al. 2022 (arXiv:2110.03300). Each sends k = ceil(d / n) coordinates times d / k, so it is
    unbiased with omega = d / k - 1. If one of n and d divides the other, as in the paper, the mean of n messages of the
    same vector is exact. Otherwise some coordinates have one sender more, and `constants` accounts for that.

    On the wire: k values, and their indices or 96 bits, from which they follow.

    It reads the extra arguments `round` and `sender`, a number below `num_clients`.
    """
    _validate.at_least_one(
        "perm_k", "num_clients", num_clients, "give the number of senders, which is the total number of clients"
    )
    n = num_clients

    def update_fn(updates: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        if extra_args.get("sender") is None or extra_args.get("round") is None:
            raise ValueError(
                "perm_k: it needs to know which client sends and in which round, but its update was called without "
                "sender= or round=. Pass both to update, or use rand_k, which needs neither."
            )

        def encode(x: jax.Array, source: Source) -> Encoded:
            assert source.shared is not None
            d, k = x.size, math.ceil(x.size / n)
            turn = shuffle.position(
                shuffle.draw(_noise.scramble(source.shared)), extra_args["sender"] % n, jnp.int32(n)
            )
            bound = Bound(d / k - 1, unbiased=True, covariance=_covariance(n, d, k))
            return _message("perm_k", x, {"seed": source.shared, "first": turn * k}, k, bound)

        return operator("perm_k", encode, shares=True).update(updates, state, params, **extra_args)

    return by_round_key(update_fn)


def _covariance(n: int, d: int, k: int) -> float:
    """That of `Bound`, from the chance that two senders have the same coordinate."""
    senders, with_one_more = divmod(n * k, d)
    pairs = senders * (senders - 1) + 2 * senders * with_one_more / d
    return (d / k) ** 2 * pairs / (n * (n - 1)) - 1 if n > 1 else 0.0


def _message(name: str, x: jax.Array, draw: dict[str, Any], k: int, bound: Bound) -> Encoded:
    positions, factor = _positions(draw, k, x.size), x.size / k if bound.unbiased else 1.0
    if k * _few.index_type(x.size).itemsize <= _SEED_BYTES:
        return _few.message(name, x, positions, factor, bound)
    decoder = Decoder(name, _scatter, (x.shape, jnp.dtype(x.dtype).name), bound.error < 1, linear=False)
    return Encoded({"values": factor * _few.at_shuffled(x, positions)}, draw, decoder, bound)


def _positions(draw: dict[str, Any], k: int, d: int) -> jax.Array:
    places = (draw.get("first", 0) + jnp.arange(k, dtype=jnp.int32)) % d
    return shuffle.position(shuffle.draw(draw["seed"]), places, jnp.int32(d))


def _scatter(payload: dict, rest: dict, shape: tuple[int, ...], dtype: str) -> jax.Array:
    d, values = math.prod(shape), payload["values"]
    flat = jnp.zeros(d, values.dtype).at[_positions(rest, len(values), d)].set(values, unique_indices=True)
    return flat.reshape(shape).astype(dtype)
