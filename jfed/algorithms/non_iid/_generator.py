"""FedGen's generator, which makes features of a label and noise: a dense layer, BatchNorm, ReLU and a dense layer.

Notation: B labels in a batch, K classes, Z noise values, H hidden units, D features.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed.models import DenseHead

_MOMENTUM, _EPSILON = 0.1, 1e-5  # of PyTorch's BatchNorm


class Weights(NamedTuple):
    """What a generator learns; its first layer has no bias, which the norm would remove."""

    kernel: jax.Array  # [Z + K, H]
    scale: jax.Array  # [H]
    shift: jax.Array  # [H]
    output: DenseHead  # from H to D


class Moments(NamedTuple):
    """The mean [H] and the variance [H] of the hidden units."""

    mean: jax.Array
    variance: jax.Array


class Generator(NamedTuple):
    """A generator, with the running statistics of its norm."""

    weights: Weights
    running: Moments


def new_generator(key: jax.Array, inputs: int, hidden: int, features: int, dtype: Any) -> Generator:
    """Draws a generator as PyTorch would, uniformly within `1 / sqrt(inputs of the layer)`.

    Args:
      key: draws the weights.
      inputs: Z + K.
      hidden: H.
      features: D.
      dtype: of all arrays.

    Returns:
      The generator.
    """
    # One vector: XLA takes seconds to compile draws of narrow matrices for a CPU.
    drawn = jax.random.uniform(key, (inputs * hidden + (hidden + 1) * features,), dtype, -1, 1)
    kernel = drawn[: inputs * hidden].reshape(inputs, hidden) / inputs**0.5
    output = drawn[inputs * hidden :].reshape(hidden + 1, features) / hidden**0.5
    weights = Weights(kernel, jnp.ones(hidden, dtype), jnp.zeros(hidden, dtype), DenseHead(output[:-1], output[-1]))
    return Generator(weights, Moments(jnp.zeros(hidden, dtype), jnp.ones(hidden, dtype)))


def generate(generator: Generator, inputs: jax.Array) -> jax.Array:
    """Makes features [B, D] of inputs [B, Z + K] in evaluation mode."""
    return _after_first_layer(generator.weights, inputs @ generator.weights.kernel, generator.running)


def generate_in_training(generator: Generator, inputs: jax.Array) -> tuple[jax.Array, Moments]:
    """Makes features [B, D] of inputs [B, Z + K] by the statistics of the batch, and the next running statistics."""
    hidden = inputs @ generator.weights.kernel
    of_batch = Moments(jnp.mean(hidden, 0), jnp.var(hidden, 0))
    unbiased = of_batch._replace(variance=jnp.var(hidden, 0, ddof=1))
    running = jax.tree.map(lambda old, new: old + _MOMENTUM * (new - old), generator.running, unbiased)
    return _after_first_layer(generator.weights, hidden, of_batch), running


def similarity(features: jax.Array, noise: jax.Array) -> jax.Array:
    """The diversity loss, which is large if different noise [B, Z] gives similar features [B, D]."""
    feature_distances = jnp.mean(jnp.abs(features[:, None] - features[None]), -1)
    noise_distances = jnp.mean((noise[:, None] - noise[None]) ** 2, -1)
    return jnp.exp(-jnp.mean(feature_distances * noise_distances))


def _after_first_layer(weights: Weights, hidden: jax.Array, moments: Moments) -> jax.Array:
    standardised = (hidden - moments.mean[None]) * jax.lax.rsqrt(moments.variance[None] + _EPSILON)
    return weights.output(jax.nn.relu(standardised * weights.scale[None] + weights.shift[None]))
