"""Baselines on features far from 0, in half precision, and on labels that are no classes."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import algorithms, data, local, models, sampling
from jfed.algorithms.non_iid.ccvr import _moments
from jfed.clients import lanes

LINEAR = models.logistic_regression(2, 3)  # its features are its inputs


def zeros(model, dtype=np.float32):
    return jax.tree.map(lambda x: np.zeros(x.shape, dtype), jax.eval_shape(model.init, jax.random.key(0)))


@pytest.mark.parametrize(("dtype", "scale", "shift"), [(np.float32, 1000, 0), (jnp.bfloat16, 1, np.float32([40, 23]))])
def test_fedproto_predicts_the_nearest_prototype_also_of_large_features(dtype, scale, shift):
    work = local.sgd(models.cross_entropy(LINEAR), optax.sgd(0.1), batch_size=4)
    method = algorithms.fedproto(work, LINEAR, num_clients=1, client_map=lanes(1))
    prototypes = np.float32([[1, 0], [0, 1], [0, 0]]) * scale + shift
    x = np.float32([[0.5, 0.25], [0.25, 0.5], [-2, -3], [-3, -2]]) * scale + shift

    @jax.jit
    def logits(params):
        state, has = method.init(params), jnp.array([True, True, False])
        state = state._replace(
            server=algorithms.Share(prototypes, has), memory=state.memory._replace(classes=has[None])
        )
        return LINEAR.apply(method.personal(state, 0), x)

    assert np.argmax(np.asarray(logits(zeros(LINEAR, dtype)), float), 1).tolist() == [0, 1, 0, 1]


def test_ccvr_measures_the_covariance_of_features_with_a_large_mean():
    x = np.random.default_rng(0).normal(2000, 1, (300, 2)).astype(np.float32)
    population = data.from_clients([{"x": x, "y": np.zeros(300, np.int32)}])
    _, means, covariances = jax.jit(lambda population: _moments(LINEAR, zeros(LINEAR), population, 3))(population)
    np.testing.assert_allclose(np.asarray(means)[0], x.mean(0, float), atol=1e-3)
    np.testing.assert_allclose(np.asarray(covariances)[0], np.cov(x.T), atol=1e-3)


@pytest.mark.parametrize(
    ("outputs", "y"), [(1, np.int32([0, 1])), (1, np.float32([[0.5], [2]])), (2, np.int32([[0, 1], [1, 0]]))]
)
def test_fedntd_refuses_one_logit_real_targets_and_one_hot_rows(outputs, y):
    model = models.mlp(2, 3, outputs)
    work = local.sgd(lambda params, batch, key: model.apply(params, batch["x"])[:, 0], optax.sgd(0.1), batch_size=2)
    method = algorithms.fedntd(work, model, client_map=lanes(1))
    population, key = data.from_clients([{"x": np.eye(2, dtype=np.float32), "y": y}]), jax.random.key(0)

    def one_round(params):
        return method.round(method.init(params), sampling.full(steps=work.steps)(population, key, 0), key)

    with pytest.raises(ValueError, match="fedntd.*a logit for each class"):
        jax.eval_shape(one_round, zeros(model))
