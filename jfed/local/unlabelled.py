"""Self-supervised losses: an encoder learns to give two augmentations of an example the same representation.

    simclr     against all other examples of the batch     Chen et al. 2020, arXiv:2002.05709
    simsiam    without others                              Chen and He 2021, arXiv:2011.10566
    byol       against a slowly moving copy of itself      Grill et al. 2020, arXiv:2006.07733

Each makes a loss for `local.sgd`, so that any method trains it. The examples are a dict with `x`; `y` is not looked at.
`augment` is a function `(key, x) -> x`, as in `jfed.data.augment`, and `encode` and `predict` are `apply` of a model.
One that normalises over the batch has an argument `real`, and is called as `encode(params, x, key, real)`.
`run.linear_probe` tells what an encoder has learnt.

>>> import optax
>>> from jfed import local
>>> work = local.sgd(simclr(lambda w, x: x @ w, lambda key, x: x), optax.sgd(0.1), batch_size=8)
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed._base import _origins, _validate
from jfed.core import Tree
from jfed.local.gradients import Loss
from jfed.statistics import Running, measure

Apply = Callable[..., jax.Array]
Augment = Callable[[jax.Array, jax.Array], jax.Array]


@_origins.recorded
def simclr(encode: Apply, augment: Augment, *, temperature: float = 0.5) -> Loss:
    """The normalised, temperature-scaled cross-entropy between two augmentations of each example.

    Args:
      encode: the encoder, `(params, x [B, ...]) -> [B, D]`.
      augment: `(key, x) -> x`, which draws an augmented view of a batch.
      temperature: the paper's tau; a lower one gives similar examples more weight.

    Returns:
      A loss for `local.sgd`, with a value for each example of `batch["x"]`.
    """
    _validate.positive("simclr", "temperature", temperature, "0.5 is usual in small batches")
    code = _with_key_and_real(encode)

    def loss(params: Tree, batch: Tree, key: jax.Array, real: jax.Array) -> jax.Array:
        seen = jnp.concatenate([_unit(code(params, *view, real)) for view in _views(augment, key, batch["x"])])
        size = real.shape[0]
        alike = jnp.matmul(seen, seen.T, precision="highest") / temperature  # [2 B, 2 B]
        others = jnp.tile(real, 2)[None] & ~jnp.eye(2 * size, dtype=bool)
        pair = jnp.roll(jnp.arange(2 * size), size)
        value = jax.nn.logsumexp(jnp.where(others, alike, -jnp.inf), 1) - alike[jnp.arange(2 * size), pair]
        return jnp.mean(value.reshape(2, size), 0)

    return loss


@_origins.recorded
def simsiam(encode: Apply, predict: Apply, augment: Augment) -> Loss:
    """1 minus the cosine between the prediction from one augmentation and the code of the other.

    Args:
      encode: the encoder, `(params["encoder"], x [B, ...]) -> [B, D]`. It should normalise over the batch, or the
        representations collapse.
      predict: the predictor, `(params["predictor"], [B, D]) -> [B, D]`. In the papers it normalises over the batch too.
      augment: `(key, x) -> x`, which draws an augmented view of a batch.

    Returns:
      A loss for `local.sgd`, with a value for each example of `batch["x"]`.
    """
    return _with_real_if_needed(_mismatch(encode, predict, augment), encode, predict)


@_origins.recorded
def byol(encode: Apply, predict: Apply, augment: Augment, *, decay: float = 0.99) -> Loss:
    """Like `simsiam`, with the codes to predict from a running mean of the encoder, `params["target"]`.

    The loss is the squared distance between unit vectors, summed over both directions: 4 times that of `simsiam`.

    `algorithms.fedema` and `fedu` keep the target network on the client, as their papers do; `fedema(strength=0)` is
    FedAvg of the rest. Other methods send it and average it, like running statistics.

    Args:
      encode: the encoder, `(params["encoder"], x [B, ...]) -> [B, D]`. It should normalise over the batch, or the
        representations collapse.
      predict: the predictor, `(params["predictor"], [B, D]) -> [B, D]`. In the papers it normalises over the batch too.
      augment: `(key, x) -> x`, which draws an augmented view of a batch.
      decay: the decay of the target network's exponential moving average, in each local step.

    Returns:
      A loss for `local.sgd`, with a value for each example of `batch["x"]`.
    """
    _validate.within("byol", "decay", decay, 0.0, 1.0, "0.99 is usual")
    mismatch = _mismatch(encode, predict, augment)

    def loss(params: Tree, batch: Tree, key: jax.Array, real: Any = None) -> jax.Array:
        slow = params["target"].value
        value = 4 * mismatch(params, batch, key, real, slow)
        new = jax.tree.map(lambda t, e: decay * t + (1 - decay) * e, slow, params["encoder"])
        return measure(value, slow, new)

    return _with_real_if_needed(loss, encode, predict)


def byol_params(encoder: Tree, predictor: Tree) -> dict:
    """The initial params for `byol`, whose target is the encoder."""
    return {"encoder": encoder, "predictor": predictor, "target": Running(jax.tree.map(jnp.asarray, encoder))}


def _with_key_and_real(apply: Apply) -> Apply:
    """`(params, x, key, real) -> [B, D]`, of a function that may need the last two."""
    return apply if _validate.takes(apply, "real") else lambda params, x, key, real: apply(params, x)


def _with_real_if_needed(loss: Loss, *functions: Apply) -> Loss:
    """The loss with an argument `real` exactly if one of the functions has it."""
    needed = any(_validate.takes(function, "real") for function in functions)
    return loss if needed else lambda params, batch, key: loss(params, batch, key)


def _views(augment: Augment, key: jax.Array, x: jax.Array) -> list[tuple[jax.Array, jax.Array]]:
    """Two augmentations, each with a key for what the networks draw."""
    others = jax.random.split(jax.random.fold_in(key, 2))
    return [(augment(k, x), other) for k, other in zip(jax.random.split(key), others, strict=True)]


def _unit(codes: jax.Array) -> jax.Array:
    return codes * jax.lax.rsqrt(jnp.sum(jnp.square(codes), -1, keepdims=True) + 1e-12)


def _mismatch(encode: Apply, predict: Apply, augment: Augment) -> Callable[..., jax.Array]:
    """`(params, batch, key, real, target) -> [B]`: 1 minus the cosine between predictions and the codes of a target.

    It is the mean over both directions. Without a target, the encoder itself makes the codes; they have no gradient.
    """
    code, guess = _with_key_and_real(encode), _with_key_and_real(predict)

    def value(params: Tree, batch: Tree, key: jax.Array, real: Any = None, target: Tree = None) -> jax.Array:
        views = _views(augment, key, batch["x"])
        codes = [code(params["encoder"], *view, real) for view in views]
        # Stopped here already, or the target network would measure running statistics of its own.
        wanted = codes if target is None else [code(jax.lax.stop_gradient(target), *view, real) for view in views]
        found = [guess(params["predictor"], z, jax.random.fold_in(key, 3), real) for z in codes]
        cosines = [
            jnp.sum(_unit(one) * _unit(jax.lax.stop_gradient(other)), -1)
            for one, other in zip(found, wanted[::-1], strict=True)
        ]
        return 1 - (cosines[0] + cosines[1]) / 2

    return value
