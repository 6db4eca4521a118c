"""Differential privacy without a trusted server: clients add discrete Gaussian noise under secure aggregation.

The noise of a single client protects no client; the sum of all does (Kairouz et al. 2021, arXiv:2102.06387, Algorithm
1). A message is rotated only if it is packed, and its sum could otherwise take 20 bits a number or more.

Notation of the paper: n clients, d numbers of a message, c clipping norm, sigma the standard deviation of one client's
noise in steps of the integers that are sent.
"""

import decimal
import functools
import itertools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.scipy.special import ndtri

from jfed import tree
from jfed._base import _marks, _origins, _validate
from jfed._training import _keys
from jfed._training._influence import with_noise
from jfed._training._summands import OnGrid, Protection, Static, in_shapes, signed
from jfed._user_code._values import has_value
from jfed.core import Cohort, Shared, Summation, Tree
from jfed.privacy import _rotation, _unrounded
from jfed.privacy.users import clip_client, divisor

_SIGMA = 4.0  # of one client's noise, at least: the sum of n draws is then as good as one discrete Gaussian
_MOST = 4096.0  # at most, since a table of the distribution is kept
_TAIL = 12  # standard deviations; more are less likely than 2^-64
_BITS = 20  # of a packed number, with the padding of a rotation, as in TensorFlow Federated
_COVERED = 7  # standard deviations of a rotated number, and of the noise of a packed sum


class _Packing(NamedTuple):
    """How a message becomes one array of narrow integers."""

    is_rotated: bool
    bits: int
    largest: int  # magnitude of a client's number without noise, so that the sum does not overflow


@_origins.recorded
def discrete_gaussian(*, clip: float, noise: float, fewest: int, clients: float, packed: bool = False) -> Summation:
    """Distributed differential privacy: each client clips, rounds and adds its share of the noise.

    Follow it by masks, `chain(discrete_gaussian(...), masks())`, so that the server sees the noisy sum alone; the run
    ends in the same model without them. `privacy.epsilon` computes the guarantee. The server knows who takes part in a
    round, so random sampling does not protect from it: against the server, take `rate=1.0` and the number of rounds in
    which a client takes part.

    Args:
      clip: the clipping norm of a client's update, c.
      noise: the noise multiplier z. The sum has noise of standard deviation z c, and up to 4 % more for rounding; it
        has more if more than `fewest` clients report.
      fewest: the number of clients that must report for the noise to suffice, usually 0.8 times `clients`. In a round
        with fewer, the server has seen a sum with less noise; it discards this sum, which counts as 0. The metric
        `"too_few"` shows it.
      clients: the expected number of clients in a round, by which the sum is divided.
      packed: whether a number takes at most 20 bits in place of 32, as under `distributed_dp`. It takes more only if
        n + 1.1 z sqrt(d) exceeds about 17,000, for n clients and d numbers, or if z is far below 1.

    Returns:
      A `Summation` to pass as a method's `summed_as`, or to `chain`.

    Raises:
      ValueError: when traced, if the cohort has fewer than `fewest` places, its sum could overflow, or
        the model is so large that rounding would cost more noise.
    """
    _validate.positive("discrete_gaussian", "clip", clip, "0.1 to 1 is usual")
    has_value(
        "discrete_gaussian",
        "noise",
        noise,
        "Pass a Python float, or use privacy.gaussian, whose noise may be traced",
        decides="the scale of the integers, before compilation",
    )
    _validate.positive("discrete_gaussian", "noise", noise, "privacy.noise_for computes the noise for a target epsilon")
    _validate.at_least_one(
        "discrete_gaussian", "fewest", fewest, "it is the least number of clients in a sum, usually 0.8 times `clients`"
    )
    _validate.positive("discrete_gaussian", "clients", clients, "it is the expected number of clients in a round")
    _validate.flags("discrete_gaussian", packed=packed)

    def scales(numbers: int) -> tuple[float, float, float]:
        """Sigma, the longest message in steps, and steps in `clip`."""
        sigma = max(_SIGMA, 2 * math.sqrt(numbers / fewest) * noise)  # rounding then adds 1/16 to a square, at most
        if sigma > _MOST:
            raise ValueError(
                f"discrete_gaussian(noise={noise}, fewest={fewest}): this is too much noise to represent as integers "
                f"for a model of {numbers} parameters. Lower `noise`, or raise `fewest`."
            )
        longest = sigma * math.sqrt(fewest) / noise
        return sigma, longest, _steps(longest, numbers)

    def packing(numbers: int, count: int) -> _Packing:
        """The fewest bits that hold any sum of `count` clients; or, if these are too many, nearly any rotated one."""
        sigma, longest, _ = scales(numbers)
        bits = _bits_for(count * math.ceil(longest) + _COVERED * sigma * math.sqrt(count))
        if bits < _BITS:
            return _Packing(is_rotated=False, bits=bits, largest=math.ceil(longest))
        padded = _rotation.padded_size(numbers)
        sigma, longest, _ = scales(padded)
        for_noise = _COVERED * sigma * math.sqrt(count)
        needed = _bits_for(count * math.ceil(longest * min(_COVERED / math.sqrt(padded), 1)) + for_noise)
        bits = max(needed, _BITS * (numbers - 32) // padded)  # 32 numbers are packed together
        return _Packing(is_rotated=True, bits=bits, largest=int((2 ** (bits - 1) - 1 - for_noise) / count))

    def prepare(state: Tree, shared: Shared, clients_: Cohort) -> Tree:
        if (count := clients_.ids.shape[0]) < fewest:
            raise ValueError(
                f"discrete_gaussian(fewest={fewest}): a round has at most {count} clients, so every sum would be "
                f"discarded. Lower `fewest` to at most {count}, or sample more clients."
            )
        return Static(min(count, clients_.drawn.at_most or count)) if packed else jnp.zeros(count)

    def encode(message: Tree, shared: Shared, client: Cohort, row: Tree) -> Tree:
        message = _unrounded.refused("discrete_gaussian", message)
        clipped, _ = clip_client("discrete_gaussian", message, client, clip)
        leaves, structure = jax.tree.flatten(clipped)
        if not packed:
            return jax.tree.unflatten(structure, noisy_codes(leaves, shared, client, math.inf))
        flat = jnp.concatenate([x.reshape(-1) for x in leaves])
        is_rotated, bits, largest = packing(flat.size, row.value)
        flat = _rotation.rotated(flat, shared.round) if is_rotated else flat
        (codes,) = noisy_codes([flat], shared, client, largest)
        return {"codes": OnGrid(codes, bits), "like": Static((structure, tuple(x.shape for x in leaves), is_rotated))}

    def noisy_codes(leaves: list[jax.Array], shared: Shared, client: Cohort, largest: float) -> list[jax.Array]:
        sigma, longest, steps = scales(sum(x.size for x in leaves))
        key = jax.random.fold_in(jax.random.fold_in(shared.key, _keys.NOISE), client.ids)
        rounding_key, noise_key = jax.random.split(key)
        whole = _rounded([jnp.clip(x * (steps / clip), -largest, largest) for x in leaves], rounding_key, longest)
        drawn = [draw(jax.random.fold_in(noise_key, i), x.shape, sigma=sigma) for i, x in enumerate(whole)]
        return [jnp.where(client.weight > 0, x + e, 0).astype(jnp.uint32) for x, e in zip(whole, drawn, strict=True)]

    def decode(total: Tree, state: Tree, shared: Shared, clients_: Cohort, rows: Tree) -> tuple[Tree, Tree, dict]:
        sigma, longest, steps = scales(sum(x.size for x in jax.tree.leaves(total)))
        if (count := clients_.ids.shape[0]) * (longest + _TAIL * sigma) >= 2**31:
            fix = "Sample fewer clients in a round"
            if sigma == _SIGMA and longest > _TAIL * sigma:
                fix = "Raise `noise`, since less noise needs larger integers, or sample fewer clients in a round"
            raise ValueError(
                f"discrete_gaussian(noise={noise}, fewest={fewest}): the sum of {count} clients could overflow 32 "
                f"bits. {fix}."
            )
        enough = jnp.sum(clients_.weight > 0) >= fewest
        in_steps = _unpacked(total, shared) if packed else optax.tree.cast(total, jnp.int32)
        floats = jax.tree.map(lambda x: jnp.where(enough, x, 0) * (clip / steps), in_steps)
        floats = with_noise(floats, "discrete", fewest, noise)
        return floats, state, {"noise": jnp.asarray(noise, float), "too_few": (~enough).astype(jnp.int32)}

    def in_norms(message: Tree, shared: Shared, client: Cohort, row: Tree) -> Tree:
        clipped, _ = clip_client("discrete_gaussian", message, client, clip)
        return jax.tree.map(lambda x: jnp.where(client.weight > 0, x / clip, 0), clipped)

    _marks.add(encode, protects=Protection(noise_of=fewest))
    summation = Summation(lambda message: (), prepare, encode, decode, divisor(clients), by_clients=True, apart=1)
    return _unrounded.declared(summation, in_norms, unit=clip)


def _bits_for(magnitude: float) -> int:
    return math.ceil(magnitude).bit_length() + 1


def _unpacked(total: dict, shared: Shared) -> Tree:
    """The sum of packed messages in their shapes, in steps."""
    (structure, shapes, is_rotated), flat = total["like"].value, signed(total["codes"])
    if is_rotated:
        flat = _rotation.rotated_back(flat.astype(float), sum(map(math.prod, shapes)), shared.round)
    return structure.unflatten(in_shapes(flat, shapes))


def draw(key: jax.Array, shape: tuple[int, ...], *, sigma: float) -> jax.Array:
    """Draws from the discrete Gaussian, P(x) proportional to exp(-x^2 / (2 sigma^2)) over whole x: int32 of the shape.

    Each number inverts the distribution by 64 random bits.

    Args:
      key: a key of `jax.random`, which is not a cryptographic generator.
      shape: the shape of the result.
      sigma: the scale, at most a few thousand.

    Returns:
      An array of independent samples.

    >>> drawn = jax.jit(lambda key: draw(key, (100_000,), sigma=0.5))(jax.random.key(0))
    >>> print(np.asarray(drawn).var().round(2))  # not 0.25
    0.22
    """
    return _inverse(jax.random.bits(key, (2, *shape), jnp.uint32), float(sigma))


def _inverse(bits: jax.Array, sigma: float) -> jax.Array:
    """The least x whose P(X <= x) 2^64 is above a number of 64 bits, given as high and low words [2, ...]."""
    high, low = map(jnp.asarray, _distribution(sigma))
    # The continuous distribution tells the place to within 1; its upper tail is mirrored, to keep small numbers exact.
    upper = bits[0] >= np.uint32(2**31)
    tail = [jnp.where(upper, ~word, word).astype(jnp.float32) for word in bits]  # as one array, 4 times slower on a CPU
    distance = sigma * ndtri((tail[0] * 2.0**32 + tail[1] + ~upper) * 2.0**-64)
    guess = jnp.floor(jnp.where(upper, -distance, distance)) + len(high) // 2
    place = jnp.clip(guess - 1, 0, max(len(high) - 3, 0)).astype(jnp.int32)
    for half in (2, 1):  # a binary search among four places
        bound = tree.take((high, low), place + half - 1)
        place += half * ((bits[0] > bound[0]) | ((bits[0] == bound[0]) & (bits[1] >= bound[1])))
    return jnp.minimum(place, len(high)) - len(high) // 2


@functools.cache
def _distribution(sigma: float) -> tuple[np.ndarray, np.ndarray]:
    """P(X <= x) 2^64 for x from -n to n - 1, as the high and the low 32 bits."""
    n = math.ceil(_TAIL * sigma)
    with decimal.localcontext(prec=50):
        variance = 2 * decimal.Decimal(sigma) ** 2
        *below, total = itertools.accumulate((-decimal.Decimal(x * x) / variance).exp() for x in range(-n, n + 1))
        found = [min(int(part / total * 2**64), 2**64 - 1) for part in below]
    words = np.array(found, np.uint64)
    return (words >> np.uint64(32)).astype(np.uint32), words.astype(np.uint32)


def _steps(most: float, numbers: int) -> float:
    """Steps in c, so that rounding seldom makes a message longer than `most`.

    Rounding adds at most d / 4 to the expected square of a length s in steps, and exceeds the square root of s^2 + d /
    4 + sqrt(2 log(1 / beta)) (s + sqrt(d) / 2) with probability beta, here exp(-1/2).
    """
    steps = math.sqrt(max(most**2 - numbers / 4 - math.sqrt(numbers) / 2, 0.0) + 0.25) - 0.5
    return min(steps, most * (1 - 1e-5))  # else the error of float32 could make every attempt too long


def _rounded(leaves: list[jax.Array], key: jax.Array, longest: float) -> list[jax.Array]:
    """Rounds up or down at random, without bias, and again while the result is too long."""

    def attempt(key: jax.Array) -> list[jax.Array]:
        drawn = [jax.random.uniform(jax.random.fold_in(key, i), x.shape) for i, x in enumerate(leaves)]
        return [jnp.floor(x + u).astype(jnp.int32) for x, u in zip(leaves, drawn, strict=True)]

    def too_long(state: tuple[jax.Array, Tree]) -> jax.Array:
        return optax.tree.norm(optax.tree.cast(state[1], float), squared=True) > longest**2

    def again(state: tuple[jax.Array, Tree]) -> tuple[jax.Array, Tree]:
        key = jax.random.fold_in(state[0], len(leaves))  # the leaves have drawn from all lower numbers
        return key, attempt(key)

    return lax.while_loop(too_long, again, (key, attempt(key)))[1]
