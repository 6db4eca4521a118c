"""Attacks: what an update or a model reveals about a client's data.

Use them to measure a defence on your own model and data. All are pure functions, so `jax.vmap` runs them over victims.

    input_of  label_of                    one example, exactly, from the gradient of a linear layer
    imprinted  imprint                    many images, by a layer that a dishonest server planted
    invert                                images from any gradient or update, by optimisation
    likelihood_ratio  true_positives      whether an example was in the training data
    canary_epsilon                        a lower bound on epsilon, from the scores of canaries
    psnr  matched                         how good recovered images are

Notation: F features and J outputs of a linear layer `x @ kernel + bias`, B or E examples, M models of the attacker.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from jfed import tree
from jfed._base import _running, _validate
from jfed._distributed import _varying
from jfed._host import _machine
from jfed.core import Tree


def input_of(kernel: jax.Array, bias: jax.Array) -> jax.Array:
    """The input [F] of a linear layer, from its gradient for one example; for several, a mixture of them.

    >>> loss = lambda p: jnp.sum((jnp.array([3.0, -2.0]) @ p["kernel"] + p["bias"]) ** 2)
    >>> gradient = jax.grad(loss)({"kernel": jnp.ones((2, 4)), "bias": jnp.arange(4.0)})
    >>> print(input_of(**gradient).round())
    [ 3. -2.]
    """
    return tree.ratio(jnp.matmul(kernel, bias, precision="highest"), jnp.sum(bias**2))  # least squares over all outputs


def label_of(bias: jax.Array) -> jax.Array:
    """The label of one example, from the gradient of the last bias under cross-entropy (iDLG, arXiv:2001.02610).

    >>> print(label_of(jnp.array([0.2, -0.7, 0.5])))
    1
    """
    return jnp.argmin(bias)


def imprint(features: int, bins: int, *, mean: float, spread: float) -> dict[str, jax.Array]:
    """A planted first layer whose gradient holds single examples (Fowl et al. 2022, arXiv:2110.13057).

    All outputs measure the mean of the input. Output j is above 0 if this mean exceeds the j-th of `bins` quantiles of
    a normal distribution, so that neighbouring outputs differ by the examples between two quantiles. Follow the layer
    by a ReLU and a sum, or a model that gives all outputs the same weight.

    Args:
      features: the number of input features, F.
      bins: the number of outputs, J. With more bins, more examples are alone in theirs.
      mean: the average over examples of an input's mean.
      spread: the standard deviation over examples of an input's mean.

    Returns:
      The parameters of a dense layer, a dict with `"kernel"`, [F, J], and `"bias"`, [J].
    """
    _validate.at_least_one("imprint", "bins", bins, "four times the number of examples is usual")
    _validate.positive(
        "imprint", "spread", spread, "it is the standard deviation, over examples, of the mean of an example's features"
    )
    quantiles = mean + spread * jax.scipy.stats.norm.ppf(jnp.arange(0.5, bins) / bins)
    return {"kernel": jnp.full((features, bins), 1.0 / features), "bias": -quantiles}


def imprinted(kernel: jax.Array, bias: jax.Array) -> jax.Array:
    """The examples in the gradient of an `imprint` layer, one for each bin: [J, F]; zeros for empty bins.

    A bin with several examples gives their weighted mean.
    """
    between = jnp.diff(kernel, axis=1, append=0.0).T, jnp.diff(bias, append=0.0)
    filled = jnp.abs(between[1]) > np.float32(1e-6) * jnp.max(jnp.abs(bias))
    return jnp.where(filled[:, None], between[0] / jnp.where(filled, between[1], 1.0)[:, None], 0.0)


@_varying.named_on_any_types
def invert(
    observed: Tree,
    simulate: Callable[[jax.Array], Tree],
    shape: tuple[int, ...],
    key: jax.Array,
    *,
    steps: int = 2000,
    learning_rate: float = 0.1,
    smoothness: float = 3e-4,
) -> jax.Array:
    """Images between 0 and 1 whose update points in the direction of the observed one.

    It minimises 1 - cosine similarity plus the images' total variation, by Adam on the signs of the gradient (Geiping
    et al. 2020, arXiv:2003.14053). Run it under `jax.vmap` over keys and keep the best, or over victims.

    Args:
      observed: the victim's gradient, or its update after several local steps.
      simulate: maps images to what the client would have sent, a tree like `observed`. The labels must be known;
        `label_of` finds them.
      shape: the shape of the images, (B, height, width, channels).
      key: draws the initial images.
      steps: the number of Adam steps.
      learning_rate: the initial learning rate, which falls to a tenth after 3/8, 5/8 and 7/8 of the steps.
      smoothness: the weight of the total variation.

    Returns:
      The reconstructed images.
    """
    if len(shape) != 4:
        raise ValueError(
            f"invert(shape={shape}): it must have four entries. Give the shape of the batch to reconstruct as (images, "
            "height, width, channels)."
        )
    _validate.at_least_one("invert", "steps", steps, "2000 is usual")
    _validate.positive("invert", "learning_rate", learning_rate, "0.1 is usual")
    _validate.at_least_zero("invert", "smoothness", smoothness, "0.0003 is usual")
    falls = {steps * n // 8: 0.1 for n in (3, 5, 7)}
    adam = optax.adam(optax.piecewise_constant_schedule(learning_rate, falls))
    length = optax.tree.norm(observed)

    def cost(images: jax.Array) -> jax.Array:
        with _running.in_step():
            sent = simulate(images)
        alike = optax.tree.vdot(sent, observed) / jnp.maximum(optax.tree.norm(sent) * length, 1e-12)
        rough = jnp.mean(jnp.abs(jnp.diff(images, axis=1))) + jnp.mean(jnp.abs(jnp.diff(images, axis=2)))
        return 1.0 - alike + smoothness * rough

    def step(state: tuple[jax.Array, Tree], _: None) -> tuple[tuple[jax.Array, Tree], None]:
        images, adams = state
        updates, adams = adam.update(jnp.sign(jax.grad(cost)(images)), adams)
        return (jnp.clip(images + updates, 0.0, 1.0), adams), None

    start = jax.random.uniform(key, shape)
    return lax.scan(step, (start, adam.init(start)), length=steps)[0][0]


def likelihood_ratio(observed: jax.Array, scores: jax.Array, member: jax.Array) -> jax.Array:
    """LiRA: how much likelier a score is if the example was trained on.

    Source: Carlini et al. 2022 (arXiv:2112.03570), Algorithm 1.

    Args:
      observed: [E], the target model's score of each example, such as the logit of the true label's probability.
      scores: [M, E], the scores of the attacker's M shadow models.
      member: [M, E] bool, whether each shadow model was trained on the example. Every example must be a member of some
        models but not of all.

    Returns:
      The logarithm of the ratio of two normal densities, [E].
    """

    def log_density(where: jax.Array) -> jax.Array:
        mean = jnp.mean(scores, axis=0, where=where)
        spread = jnp.std(scores, axis=0, where=where) + 1e-3
        return jax.scipy.stats.norm.logpdf(observed, mean, spread)

    return log_density(member) - log_density(~member)


def true_positives(scores: jax.Array, member: jax.Array, *, false_positives: float = 0.01) -> jax.Array:
    """The share of members that score higher than all but this share of the others.

    Report this at few false positives: an attack's accuracy says little (Carlini et al. 2022, arXiv:2112.03570).

    Args:
      scores: [E], the scores of a membership inference attack; higher means more likely a member.
      member: [E] bool, whether each example was trained on.
      false_positives: the false positive rate, from 0 to 1.

    Returns:
      The true positive rate at that false positive rate, a scalar.

    >>> print(true_positives(jnp.arange(8.0), jnp.arange(8) >= 3, false_positives=0.34))
    1.0
    """
    _validate.within("true_positives", "false_positives", false_positives, 0.0, 1.0, "0.01 and 0.001 are usual")
    others = jnp.sort(jnp.where(member, -jnp.inf, scores))[::-1]  # highest first, members last
    allowed = jnp.floor(false_positives * jnp.sum(~member)).astype(int)
    return jnp.sum(member & (scores > others[allowed])) / jnp.sum(member)


def canary_epsilon(trained: np.ndarray, left_out: np.ndarray, *, delta: float, confidence: float = 0.95) -> float:
    """A lower bound on a training method's epsilon, from the scores of canaries (Clopper-Pearson bounds).

    A correct method stays below its accountant's epsilon; a bug in clipping or noise shows as a larger value. The
    method is that of `jax-privacy` (`CanaryScoreAuditor`).

    Args:
      trained: the scores in independent runs that trained on the canaries; they are higher if anything leaks.
      left_out: the scores in independent runs without the canaries.
      delta: the delta that the accountant was given.
      confidence: the probability with which the bound holds.

    Returns:
      The empirical lower bound on epsilon.
    """
    _validate.within("canary_epsilon", "confidence", confidence, 0.5, 1.0, "0.95 is usual")
    auditing = _machine.optional("jax_privacy.auditing", "privacy")
    auditor = auditing.CanaryScoreAuditor(np.asarray(trained, float), np.asarray(left_out, float))
    return float(auditor.epsilon_clopper_pearson(1.0 - confidence, delta))


def psnr(found: jax.Array, true: jax.Array) -> jax.Array:
    """The peak signal-to-noise ratio of each image in dB, for values in [0, 1]: [B].

    >>> print(psnr(jnp.full((1, 4, 4, 1), 0.6), jnp.full((1, 4, 4, 1), 0.5)).round(1))
    [20.]
    """
    error = jnp.mean(jnp.square(found - true), axis=tuple(range(1, true.ndim)))
    return -10.0 * jnp.log10(jnp.maximum(error, 1e-12))


def matched(found: jax.Array, true: jax.Array) -> jax.Array:
    """For each true image the recovered one that is assigned to it, with the least total error: the shape of `true`.

    `found` has at least as many images as `true`.
    """
    rows, others = true.reshape(true.shape[0], -1), found.reshape(found.shape[0], -1)
    costs = jnp.sum(jnp.square(rows[:, None] - others[None]), axis=2)
    row, column = optax.assignment.hungarian_algorithm(costs)
    return found[jnp.zeros(true.shape[0], int).at[row].set(column)]
