"""Differential privacy for users: no client changes the distribution of the model much, whatever its data.

Each client's update is clipped to norm S and counts the same, whatever the cohort's weights. The server adds Gaussian
noise and divides by the expected number of clients, not by the number that report, so that one client changes the sum
by at most S (McMahan et al. 2018, arXiv:1710.06963, Algorithm 1).

`correlated` noise (DP-FTRL) cancels over rounds, for clients that take part in turns instead of at random. The server
adds to the sum of round t a combination of the noise of rounds 1 to t, so that the noise of the model, the sum of all
rounds, stays small (Kairouz et al. 2021, arXiv:2103.00039; banded matrices: Choquette-Choo et al. 2023,
arXiv:2306.08153). The matrices are those of `jax-privacy`.

Notation of the papers: S or C clipping norm, z noise multiplier, q probability that a client takes part, N clients in
the population, gamma quantile, b bands.
"""

import contextlib
import functools
import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import tree
from jfed._base import _origins, _tangents, _validate
from jfed._host import _machine
from jfed._training import _draws, _keys, _secrets
from jfed._training._influence import OwnNoise, with_noise
from jfed.core import Cohort, Shared, Summation, Tree


@_origins.recorded
def local_gaussian(*, clip: float, noise: float) -> optax.GradientTransformationExtraArgs:
    """Clips a client's update and adds Gaussian noise to it: an uplink for a server that is not trusted at all.

    Local differential privacy needs far more noise than `gaussian` for the same accuracy. Another update of the same
    client differs by at most 2 `clip`, so the guarantee of T rounds is
    `privacy.epsilon(noise=noise / 2, rounds=T, delta=...)`. Methods that send more than an update, such as SCAFFOLD and
    q-FedAvg, refuse it, as does error feedback around it, which sends the noise back; put it before.

    The noise has standard deviation `noise` times `clip`, the largest norm of an update. An update that is not finite
    counts as zeros, since the server would notice its absence.
    """
    _validate.positive("local_gaussian", "clip", clip, "0.1 to 1 is usual")
    _validate.at_least_zero(
        "local_gaussian", "noise", noise, "privacy.noise_for computes the noise for a target epsilon"
    )

    def update_fn(
        updates: Tree, state: Tree, params: Tree = None, *, key: jax.Array | None = None, **extra: Any
    ) -> tuple[Tree, Tree]:
        del params, extra
        if key is None:
            raise ValueError(
                "local_gaussian(...).update(key=None): it needs a random key to draw the noise. Pass key=, with a "
                "secret key that is new for each client and step."
            )
        clipped, length = clip_to("local_gaussian", updates, clip)
        clipped = tree.select(jnp.isfinite(length), clipped, tree.zeros(clipped))
        _draws.refuse_shared("local_gaussian", _draws.NOISE)
        key = state.key if isinstance(state, _secrets.SecretNoise) else _draws.own_key(key, updates, state)
        drawn = normal(key, clipped, noise * clip)
        noisy = jax.tree.map(lambda u, c, e: (c + e).astype(u.dtype), updates, clipped, drawn)
        return with_noise(noisy, "local", noise), state

    return optax.GradientTransformationExtraArgs(lambda params: OwnNoise(), update_fn)


class AdaptiveClip(NamedTuple):
    """A clipping norm that follows a quantile of the clients' norms (Andrew et al. 2021, arXiv:1905.03871)."""

    start: float = 0.1  # the first norm
    quantile: float = 0.5  # gamma, the share of clients that are not clipped
    rate: float = 0.2  # eta: the norm is multiplied by exp(-eta (share - gamma)) in each round
    share_noise: float | None = None  # sigma_b, noise on the number of clients not clipped; by default clients / 20


@_origins.recorded
def gaussian(*, clip: float | AdaptiveClip, noise: float, clients: float) -> Summation:
    """DP-FedAvg: clips updates, and adds Gaussian noise to their sum at the server.

    `privacy.epsilon` computes the guarantee for Poisson sampling of clients. It covers the global model,
    `state.params`, and the metrics `"clip"` and `"unclipped"`. The other metrics, such as the loss, are not private,
    nor are the local parts of methods such as FedPer. The server sees single updates; if `secure_sum(largest=1.0)`
    follows in a `chain`, it sees their sum.

    It clips one update, as do `correlated` and `discrete_gaussian`. A method whose server needs the mean over the
    clients that report, such as SCAFFOLD or a LoRA method, or separate means for parts of its message, such as
    FedProto, refuses all three; give it the `summed_as` of `privacy.mechanism`.

    Args:
      clip: the clipping norm S of a client's update, or an `AdaptiveClip`.
      noise: the noise multiplier z. The noise has standard deviation z S, and 0 only clips.
      clients: the expected number of clients in a round, q N, by which the sum is divided.

    Returns:
      A `Summation` to pass as a method's `summed_as`, or to `chain`.

    Raises:
      ValueError: when traced, if the model keeps running statistics.

    >>> from jfed import algorithms, local, sampling
    >>> work = local.sgd(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1), batch_size=10)
    >>> fedavg = algorithms.fedavg(work, summed_as=gaussian(clip=0.3, noise=1.0, clients=100))
    >>> sampler = sampling.poisson(0.01, capacity=150, steps=work.steps)  # of 10,000 clients
    """
    _validate.at_least_zero("gaussian", "noise", noise, "privacy.noise_for computes the noise for a target epsilon")
    _validate.positive("gaussian", "clients", clients, "it is the expected number of clients in a round")
    adaptive = clip if isinstance(clip, AdaptiveClip) else None
    if adaptive is None:
        _validate.positive(
            "gaussian",
            "clip",
            clip,
            "alternatively, pass privacy.AdaptiveClip() to adapt the clipping norm during training",
        )
        share_noise, on_updates = 0.0, noise
    else:
        _validate.positive("AdaptiveClip", "start", adaptive.start, "0.1 is usual")
        _validate.within("AdaptiveClip", "quantile", adaptive.quantile, 0.0, 1.0, "0.5 is usual")
        _validate.positive("AdaptiveClip", "rate", adaptive.rate, "0.2 is usual")
        most = _share_noise(adaptive, noise, clients)
        share_noise, on_updates = most * (noise > 0), noise * (1 - (noise / (2 * most)) ** 2) ** -0.5

    def decode(
        total: dict, state: jax.Array, shared: Shared, clients_: Cohort, norms: jax.Array
    ) -> tuple[Tree, jax.Array, dict]:
        key = jax.random.fold_in(shared.key, _keys.NOISE)
        drawn = normal(jax.random.fold_in(key, 0), total["message"], on_updates * norms[0])
        message = with_noise(jax.tree.map(jnp.add, total["message"], drawn), "gaussian", noise)
        metrics = {"noise": jnp.asarray(noise, float)}
        if adaptive is None:
            return message, state, metrics
        # Each client sends 1/2 or -1/2, which halves the sensitivity.
        count = total["unclipped"] + share_noise * jax.random.normal(jax.random.fold_in(key, 1))
        count = with_noise(count, "gaussian", noise)
        share = count / clients + 0.5
        after = state * jnp.exp(-adaptive.rate * (share - adaptive.quantile))
        return message, after, metrics | {"clip": state, "unclipped": share}

    def encode(message: Tree, shared: Shared, client: Cohort, norm: jax.Array) -> dict:
        clipped, length = clip_client("gaussian", message, client, norm)
        if adaptive is None:
            return {"message": clipped}
        vote = jnp.where(client.weight > 0, jnp.where(length <= norm, 0.5, -0.5), 0.0)
        return {"message": clipped, "unclipped": vote}

    return Summation(
        init=lambda message: jnp.asarray(clip if adaptive is None else adaptive.start, float),
        prepare=lambda state, shared, clients_: jnp.broadcast_to(state, clients_.ids.shape),
        encode=encode,
        decode=decode,
        normalise_by=divisor(clients),
        apart=1,
    )


def divisor(clients: float) -> float:
    """The expected number of clients as the `normalise_by` of a summation; it may be traced."""
    return float(clients) if _validate.is_concrete(clients) else clients


def clip_client(where: str, message: Tree, client: Cohort, norm: jax.Array | float) -> tuple[Tree, jax.Array]:
    """A client's message, unweighted and clipped as one vector, and the norm that it had before.

    Args:
      where: the name of the caller, for error messages.
      message: the client's update times its weight.
      client: this client's row of the cohort, which holds that weight.
      norm: the clipping norm.

    Returns:
      `(clipped update, L2 norm before clipping)`.
    """
    weight = jnp.where(client.weight > 0, client.weight, 1.0)
    return clip_to(where, jax.tree.map(lambda x: x.astype(float) / weight, message), norm)


def clip_to(where: str, update: Tree, norm: jax.Array | float) -> tuple[Tree, jax.Array]:
    """A tree scaled down to this norm if it is longer, in float32 or better, and its norm before.

    Args:
      where: the name of the caller, for error messages.
      update: a tree of floats without running statistics.
      norm: the clipping norm.

    Returns:
      `(clipped update, L2 norm before clipping)`.
    """
    if tree.has_running(update):
        raise ValueError(
            f"{where}(...): this model keeps running statistics (BatchNorm), which would be clipped together with its "
            "weights. Use a model with GroupNorm or LayerNorm."
        )
    if not all(jnp.issubdtype(x.dtype, jnp.floating) for x in jax.tree.leaves(update)):
        raise ValueError(
            f"{where}(...): the update contains integers, as it does after a compressor, and these cannot be clipped. "
            "Put the noise before the compressor, as in optax.chain(privacy.local_gaussian(...), compress.quantize(8))."
        )
    update = tree.wide(update)
    length = _tangents.root(optax.tree.norm(update, squared=True))
    factor = jnp.minimum(1.0, norm / jnp.maximum(length, 1e-30))
    # The derivative of that quotient would overflow for an update of zeros.
    factor = _tangents.derived_from(factor, lambda norm, length: norm / jnp.maximum(length, norm), norm, length)
    return jax.tree.map(lambda x: x * factor, update), length


def normal(key: jax.Array, like: Tree, scale: jax.Array | float) -> Tree:
    """Independent Gaussian noise of this standard deviation for every number of a tree.

    Args:
      key: a random key.
      like: a tree that gives the shapes and dtypes.
      scale: the standard deviation.

    Returns:
      The noise, as a tree of that structure.
    """
    return optax.tree.scale(scale, optax.tree.random_like(key, like, sampler=jax.random.normal))


def _share_noise(clip: AdaptiveClip, noise: float, clients: float) -> float:
    """The noise on the number of clients not clipped; it must leave a share of the budget for the updates."""
    chosen = clients / 20 if clip.share_noise is None else clip.share_noise
    if not _validate.is_concrete(chosen):
        return jnp.where(chosen == 0, 1.0, chosen)  # type: ignore[return-value]
    if _validate.is_concrete(noise) and noise and noise >= 2 * chosen:
        raise ValueError(
            f"gaussian(noise={noise}, clip=AdaptiveClip(share_noise={chosen:g})): share_noise must be above half of "
            f"noise, {noise / 2:g}, or adaptive clipping uses up the whole privacy budget. Raise share_noise, or give "
            "a fixed number as clip."
        )
    return chosen or 1.0  # 0 only if `noise` is, too


@_origins.recorded
def correlated(*, clip: float, noise: float, clients: float, rounds: int, apart: int, bands: int = 16) -> Summation:
    """DP-FTRL with banded noise: clips updates, and adds correlated Gaussian noise to their sum at the server.

    `sampling.in_turns` draws clients as it needs; it refuses samplers that may draw a client again too soon. The whole
    run is one release: its guarantee is `privacy.epsilon(noise=noise, rounds=1, delta=...)`. As with `gaussian`, other
    metrics than the model are not private.

    Args:
      clip: the norm of a client's update, at most.
      noise: z, of the whole run.
      clients: clients a round.
      rounds: T, at most; later rounds have no guarantee.
      apart: two rounds of the same client are at least this far apart, `ceil(N / clients)` for `sampling.in_turns`.
      bands: b, rounds whose noise is combined; the state holds as many models. More than `apart` are not used.

    Returns:
      A `Summation` to pass as a method's `summed_as`, or to `chain`.
    """
    _validate.positive("correlated", "clip", clip, "0.1 to 1 is usual")
    _validate.at_least_zero(
        "correlated",
        "noise",
        noise,
        "privacy.noise_for(epsilon, rounds=1, ...) computes the noise for a target epsilon",
    )
    _validate.positive("correlated", "clients", clients, "it is the number of clients in a round")
    _validate.at_least_one("correlated", "rounds", rounds, "it is the number of rounds of the run")
    _validate.at_least_one(
        "correlated",
        "apart",
        apart,
        "it is the least number of rounds between two turns of a client, ceil(population size / clients) for "
        "sampling.in_turns",
    )
    _validate.at_least_one("correlated", "bands", bands, "16 is usual, and 1 makes the noise independent")
    spread = sensitivity(rounds, apart, bands, rounds)
    with _on_host():
        mixing: Any = _toeplitz().inverse_as_streaming_matrix(jnp.asarray(_coefficients(rounds, apart, bands)))

    def encode(message: Tree, shared: Shared, client: Cohort, row: jax.Array) -> Tree:
        return clip_client("correlated", message, client, clip)[0]

    def decode(total: Tree, state: Tree, shared: Shared, clients_: Cohort, rows: jax.Array) -> tuple[Tree, Tree, dict]:
        drawn = normal(jax.random.fold_in(shared.key, _keys.NOISE), total, noise * clip * spread)
        with jax.default_matmul_precision("highest"):  # the guarantee is that of these coefficients
            drawn, state = mixing.multiply_next(drawn, state)
        noisy = jax.tree.map(lambda x, e: x + e.astype(x.dtype), total, drawn)
        return with_noise(noisy, "correlated", spread, noise), state, {}

    return Summation(
        init=lambda message: mixing.init_multiply(jax.tree.map(lambda x: x.astype(float), message)),
        prepare=lambda state, shared, clients_: clients_.weight,
        encode=encode,
        decode=decode,
        normalise_by=divisor(clients),
        apart=apart,
    )


@functools.cache
def sensitivity(rounds: int, apart: int, bands: int, completed: int) -> float:
    """The L2 sensitivity of `correlated` in clipping norms, for its arguments and the rounds that are `completed`.

    Args:
      rounds: T.
      apart: the least distance of two rounds of a client.
      bands: b.
      completed: at most T.

    Returns:
      The factor by which its noise exceeds that of a single release.
    """
    with _on_host():
        first = jnp.asarray(_coefficients(rounds, apart, bands)[:completed])
        return math.sqrt(float(_toeplitz().minsep_sensitivity_squared(first, apart, n=completed)))


@functools.cache
def _coefficients(rounds: int, apart: int, bands: int) -> np.ndarray:
    with _on_host():
        return np.asarray(_toeplitz().optimize_banded_toeplitz(rounds, min(bands, apart, rounds)))


@contextlib.contextmanager
def _on_host() -> Iterator[None]:
    """The matrix depends on whole numbers alone, also where a sweep traces the noise."""
    with jax.core.eval_context(), jax.default_matmul_precision("highest"):
        yield


def _toeplitz() -> Any:
    return _machine.optional("jax_privacy.matrix_factorization.toeplitz", "privacy")
