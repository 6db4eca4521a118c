"""`models.standardised` is the model on standardised inputs."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import models
from jfed._base._validate import takes

KEY = jax.random.key(0)
BYTES = np.random.default_rng(0).integers(0, 256, (3, 2, 2, 3), np.uint8)
MEAN, DEVIATION = np.array([[[[0.2, 0.5, 0.7]]]]), np.array([[[[0.1, 0.3, 2.0]]]])
EXPECTED = jnp.asarray((BYTES / 255 - MEAN) / DEVIATION, jnp.float32)
MLP = models.mlp(12, 4, 2)


def centred(params, x, key, real=None):
    features = x.reshape(3, -1)
    features -= jnp.mean(features, 0, where=None if real is None else real[:, None], keepdims=True)
    return features, features @ params["out"]


@pytest.mark.parametrize("x", [BYTES, (BYTES / 255).astype(np.float32)])
@pytest.mark.parametrize("key", [None, KEY])
def test_bytes_and_floats_are_standardised_in_training_and_evaluation(x, key):
    model, params = models.standardised(MLP, MEAN.ravel(), DEVIATION.ravel()), MLP.init(KEY)
    np.testing.assert_allclose(model.apply(params, x, key), MLP.apply(params, EXPECTED), atol=1e-5)
    assert not takes(model.apply, "real")


def test_the_argument_real_the_head_and_the_features_stay():
    inner = models.classifier(lambda key: {"out": jnp.ones((12, 2))}, centred, head="out")
    model, real = models.standardised(inner, MEAN.ravel(), DEVIATION.ravel()), jnp.array([True, True, False])
    features, logits = centred(inner.init(KEY), EXPECTED, KEY, real)
    np.testing.assert_allclose(model.apply(model.init(KEY), BYTES, KEY, real=real), logits, atol=1e-5)
    np.testing.assert_allclose(model.features_and_logits(model.init(KEY), BYTES, KEY, real)[0], features, atol=1e-5)
    assert model.is_head("out") and not model.is_head("other")


def test_a_model_without_a_head_gets_none_and_half_precision_stays():
    model = models.standardised(models.from_pair(lambda key: (), lambda params, x: x), 0.5, 0.5)
    assert model.apply((), jnp.ones((2, 3), jnp.bfloat16)).dtype == jnp.bfloat16
    with pytest.raises(ValueError, match="does not say which layer is its head"):
        model.is_head("out")


def test_an_adapter_stays_an_adapter():
    part = models.lora(MLP, MLP.init(KEY), rank=1)
    wrapped, params = models.standardised(part, MEAN.ravel(), DEVIATION.ravel()), part.init(KEY)
    np.testing.assert_allclose(wrapped.apply(params, BYTES), part.apply(params, EXPECTED), atol=1e-5)
    assert isinstance(wrapped, models.Part)


@pytest.mark.parametrize(
    ("mean", "deviation", "message"),
    [
        (0.5, 0.0, "must be above 0"),
        (np.nan, 1.0, "one finite number"),
        ([0.5, 0.5], 1.0, "has 3 in its last axis"),
        ([125.3, 123.0, 113.9], 63.0, "divide both numbers by 255"),
    ],
)
def test_numbers_that_do_not_fit_are_refused(mean, deviation, message):
    with pytest.raises(ValueError, match=message):
        models.standardised(MLP, mean, deviation).apply(MLP.init(KEY), BYTES)
