"""MOON's projection head between the body and the head of a classifier."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers.small_comparisons import TEST, TRAIN, compared
from helpers.steps import in_a_step

from jfed import experiment, models, tree
from jfed.experiment._workloads import blueprints

KEY = jax.random.key(0)
IMAGES = {"x": np.zeros((10, 32, 32, 3), np.uint8), "y": np.arange(10)}


def drawn(model):
    rng = np.random.default_rng(1)
    return jax.tree.map(lambda x: rng.normal(0.1, 0.5, x.shape).astype(x.dtype), jax.eval_shape(model.init, KEY))


def test_a_projected_model_is_its_formula_and_has_no_old_head():
    model, x = models.projected(models.mlp(4, 5, 3), 6), TEST["x"]
    params = drawn(model)
    arrays = tree.by_path(params)

    def dense(name, x):
        return x @ arrays[f"{name}/kernel"] + arrays[f"{name}/bias"]

    wanted = dense("projection", np.maximum(dense("hidden", np.maximum(dense("body/dense_0", x), 0)), 0))
    features, logits = jax.jit(model.features_and_logits)(params, x)
    np.testing.assert_allclose(features, wanted, atol=1e-5)
    np.testing.assert_allclose(logits, dense("head", wanted), atol=1e-5)
    assert len(arrays) == 8 and models.dense_head(model, params).kernel.shape == (6, 3)


@pytest.mark.parametrize(("name", "count"), [("lenet5:projection=256", 92_626), ("mlp:2,projection=4", 6_214)])
def test_the_last_argument_of_a_name_adds_the_projection(name, count):
    model = blueprints.built(blueprints.blueprint(name, IMAGES, IMAGES, of_images=True))
    assert sum(x.size for x in jax.tree.leaves(jax.eval_shape(model.init, KEY))) == count


@pytest.mark.slow
def test_running_statistics_are_those_of_the_plain_model_without_padding_rows():
    plain = models.resnet10((8, 8, 1), norm="batch")
    model, x = models.projected(plain, 4), np.random.default_rng(0).normal(size=(4, 8, 8, 1)).astype(np.float32)
    params = jax.jit(model.init)(KEY)
    whole = tree.merged(params["body"], jax.jit(plain.init)(KEY))
    found = jax.jit(in_a_step(jax.grad(lambda p: model.apply(p, x, KEY, jnp.arange(4) < 3).sum())))(params)["body"]
    wanted = jax.jit(in_a_step(jax.grad(lambda p: plain.apply(p, x[:3], KEY).sum())))(whole)
    (found,), (wanted,) = (jax.tree.leaves(one["stem"]["norm"]["mean"]) for one in (found, wanted))
    assert np.all(wanted)
    np.testing.assert_allclose(found, wanted, atol=1e-6)


@pytest.mark.slow
def test_moon_trains_a_projected_model_that_is_loaded_by_its_name(tmp_path):
    comparison = compared(["moon"], tmp_path, model="mlp:8,projection=6", keep_models=True)
    model, params = experiment.load_model(tmp_path, "moon")
    assert model.features_and_logits(params, TRAIN["x"])[0].shape == (240, 6)
    accuracy = np.mean(np.argmax(model.apply(params, TEST["x"]), 1) == TEST["y"])
    np.testing.assert_allclose(comparison.final("moon"), accuracy, rtol=1e-5)


def test_a_model_without_a_head_is_refused_with_the_fix():
    with pytest.raises(ValueError, match="build the model with models.classifier"):
        models.projected(models.from_pair(lambda key: {"w": jnp.ones((2, 2))}, lambda params, x: x @ params["w"]))
