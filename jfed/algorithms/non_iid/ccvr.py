"""CCVR: after federated training the head is trained again, on virtual features that are balanced over the classes.

Luo et al. 2021, arXiv:2106.05001.

Notation: z features, D of them; K classes; M virtual features of a class.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, local, models, tree
from jfed._base import _validate
from jfed._training._traffic import Test
from jfed.algorithms._declaring import after_training, declared
from jfed.algorithms._pooled import pooled_sum
from jfed.algorithms.builder import build
from jfed.core import Algorithm, ClientWork, Population, Tree


def calibrate_head(
    model: Any,
    params: Tree,
    population: Population,
    key: jax.Array,
    *,
    virtual_features: int = 200,
    epochs: int = 10,
    learning_rate: float = 0.01,
    batch_size: int = 64,
) -> Tree:
    """Trains the head of a model on Gaussian features, with the mean and covariance of each class over all clients.

    Each client would receive the model once and send `K (1 + D + D^2)` numbers: the count and the sums of z and `z z^T`
    by class. The head trains by SGD with momentum 0.9, and classes without examples get no features.

    The moments and the default M are those of FL-bench, which trains for one epoch of plain SGD at the clients' rate.
    The features are taken as the model computes them, without a transformation towards a Gaussian. Covariances are
    unbiased; FL-bench pools biased ones of the clients as if they were unbiased.

    Args:
      model: a classifier whose head is a dense layer.
      params: the global model, after any federated method.
      population: the clients' training examples.
      key: draws the features and their batches.
      virtual_features: M.
      epochs: passes over the virtual features.
      learning_rate: of the head.
      batch_size: virtual features in a step.

    Returns:
      The parameters with the new head.
    """
    _validate.at_least_one("calibrate_head", "virtual_features", virtual_features, "200 is usual")
    _validate.positive("calibrate_head", "learning_rate", learning_rate, "0.01 is usual")
    head = tree.wide(models.dense_head(model, params))
    counts, means, covariances = _moments(model, params, population, head.kernel.shape[1])
    draw_key, train_key = jax.random.split(key)

    # A covariance of ReLU features is singular, so it has no Cholesky factor.
    variances, axes = jnp.linalg.eigh(covariances)
    roots = jnp.einsum("kdi,ki,kei->kde", axes, jnp.sqrt(jnp.maximum(variances, 0)), axes, precision="highest")
    noise = jax.random.normal(draw_key, (len(counts), virtual_features, means.shape[1]), means.dtype)
    order = jnp.argsort(counts == 0, stable=True)  # classes without examples come last, and are cut off
    features = (means[:, None] + jnp.matmul(noise, roots, precision="highest"))[order]
    examples = {"x": features.reshape(-1, means.shape[1]), "y": jnp.repeat(order, virtual_features)}

    def loss(head: models.DenseHead, batch: Tree, key: jax.Array) -> jax.Array:
        return models.cross_entropy_of(head(batch["x"]), batch["y"])

    work = local.sgd(loss, optax.sgd(learning_rate, momentum=0.9), batch_size=batch_size, epochs=epochs)
    trained = local.train(work, head, examples, train_key, size=virtual_features * jnp.sum(counts > 0))
    return models.with_dense_head(model, params, trained)


def _moments(model: Any, params: Tree, population: Population, classes: int) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Counts [K], means [K, D] and unbiased covariances [K, D, D] of the features of each class."""

    def features(examples: Tree) -> jax.Array:
        z = tree.wide(model.features_and_logits(params, examples["x"])[0])
        return z.reshape(-1, z.shape[-1])

    # Sums are taken around one example: around 0, rounding would swamp the covariance of features with a large mean.
    row = jnp.asarray(population.start)[jnp.argmax(population.size)]
    origin = features(tree.take(population.examples, row[None]))[:1]

    def sums(examples: Tree, real: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
        z = features(examples) - origin
        labels = jax.nn.one_hot(examples["y"], classes, dtype=z.dtype)
        labels = tree.select(real, labels, jnp.zeros_like(labels)).reshape(-1, classes)
        sums = jnp.matmul(labels.T, z, precision="highest")
        return jnp.sum(labels, 0), sums, jnp.einsum("bk,bd,be->kde", labels, z, z, precision="highest")

    counts, total, squares = pooled_sum(sums, population)
    means = tree.ratio(total, counts[:, None])
    scatter = squares - total[:, :, None] * means[:, None, :]
    return counts, origin + means, tree.ratio(scatter, counts[:, None, None] - 1)


def _calibrated(
    model: Any,
    params: Tree,
    population: Population,
    virtual_features: int,
    calibration_epochs: int,
    calibration_rate: float,
) -> Tree:
    given: dict[str, Any] = {"epochs": calibration_epochs, "learning_rate": calibration_rate}
    return calibrate_head(model, params, population, jax.random.key(0), virtual_features=virtual_features, **given)


@declare.method(
    "CCVR",
    paper="Luo et al. 2021, arXiv:2106.05001",
    usual={"virtual_features": 200, "calibration_epochs": 10, "calibration_rate": 0.01},
    before_test=_calibrated,
)
def ccvr(work: ClientWork, **options: Any) -> Algorithm:
    """CCVR: the rounds of FedAvg, whose model `calibrate_head` then corrects.

    A comparison calibrates before each test, with the examples of all clients, and adds the bytes of one calibration
    to each row. In a loop of your own, call `calibrate_head` after the last round. `options` are those of `federated`,
    except differential privacy, which would not cover the clients' feature statistics.
    """
    name = "statistics of their features after training"
    statistics = after_training(name, _sums_of_client, reads_examples=f"clients send {name}")
    return declared(build(work, name="ccvr", **options), statistics)


def _sums_of_client(test: Test) -> Tree:
    """The shapes of the counts, sums and sums of squares that a client sends."""
    kernel = jax.eval_shape(lambda params: tree.wide(models.dense_head(test.model, params).kernel), test.params)
    features, classes = kernel.shape
    return jax.ShapeDtypeStruct((classes, 1 + features + features**2), kernel.dtype)
