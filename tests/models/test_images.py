"""What the image models promise beyond the battery in test_model.py."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import models, parallel
from jfed.models import images


def test_biases_start_at_zero_and_kernels_with_lecun_variance():
    (layer,) = models.logistic_regression(784, 20).init(jax.random.key(0)).values()
    assert not layer["bias"].any()
    # Four standard deviations of a variance estimated from 15,680 draws.
    np.testing.assert_allclose(784 * np.var(layer["kernel"]), 1.0, rtol=4 * np.sqrt(2 / 15_680))


def test_a_network_of_dense_layers_is_its_formula():
    model, rng = models.mlp(4, 3, 2), np.random.default_rng(0)
    params = jax.tree.map(lambda leaf: rng.normal(size=leaf.shape), jax.eval_shape(model.init, jax.random.key(0)))
    x = rng.normal(size=(5, 2, 2))
    hidden = np.maximum(x.reshape(5, 4) @ params["dense_0"]["kernel"] + params["dense_0"]["bias"], 0)
    expected = hidden @ params["dense_1"]["kernel"] + params["dense_1"]["bias"]
    np.testing.assert_allclose(model.apply(jax.tree.map(jnp.float32, params), jnp.float32(x)), expected, rtol=1e-4)


@pytest.mark.parametrize("groups", [2, None])
def test_a_convolutional_network_is_its_formula(groups):
    model, rng = images.conv_net((4, 6, 3), (4,), (), 2, groups=groups), np.random.default_rng(0)
    params = jax.tree.map(lambda leaf: rng.normal(size=leaf.shape), jax.eval_shape(model.init, jax.random.key(0)))
    x = rng.normal(size=(3, 4, 6, 3))
    padded = np.pad(x, ((0, 0), (2, 2), (2, 2), (0, 0)))
    y = sum(padded[:, i : i + 4, j : j + 6] @ params["conv_0"]["kernel"][i, j] for i, j in np.ndindex(5, 5))
    y = y + params["conv_0"]["bias"]
    if groups is not None:
        split = y.reshape(3, 4, 6, groups, -1)
        split = split - split.mean((1, 2, 4), keepdims=True)
        y = (split / np.sqrt(np.mean(split**2, (1, 2, 4), keepdims=True) + 1e-6)).reshape(y.shape)
        y = y * params["norm_0"]["scale"] + params["norm_0"]["bias"]
    y = np.maximum(y.reshape(3, 2, 2, 3, 2, 4).max((2, 4)), 0).reshape(3, -1)
    expected = y @ params["mlp"]["dense_0"]["kernel"] + params["mlp"]["dense_0"]["bias"]
    found = jax.jit(model.apply)(jax.tree.map(jnp.float32, params), jnp.float32(x))
    np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-4)


def test_lenet_gn_takes_colour_images_of_any_size_and_has_the_parameters_counted_by_hand():
    model = models.lenet_gn((32, 32, 3), 20)
    params = jax.eval_shape(model.init, jax.random.key(0))
    convolutions = 25 * 3 * 16 + 25 * 16 * 32 + 3 * (16 + 32)  # and a bias, a scale and an offset a channel
    assert sum(leaf.size for leaf in jax.tree.leaves(params)) == convolutions + (8 * 8 * 32 + 1) * 64 + 65 * 20
    assert jax.eval_shape(model.apply, params, jnp.ones((2, 32, 32, 3))).shape == (2, 20)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: models.two_nn(num_features=0), r"two_nn\(num_features=0\).*product of an example's shape"),
        (lambda: models.fedavg_cnn(num_classes=1.5), r"fedavg_cnn\(num_classes=1.5\).*number of classes"),
        (lambda: models.lenet_gn((3, 28, 1)), r"lenet_gn\(image_shape=\(3, 28, 1\)\).*use two_nn"),
        (lambda: models.mlp(3), r"mlp\(\*sizes=\(3,\)\).*write mlp\(784, 10\)"),
    ],
)
def test_impossible_sizes_are_refused_with_the_cure(make, message):
    with pytest.raises(ValueError, match=message):
        make()


@pytest.mark.parametrize("make", [models.two_nn, models.lenet_gn])
def test_images_of_bytes_give_the_logits_of_those_in_0_to_1(make):
    model = make()
    params, images = model.init(jax.random.key(0)), jax.random.bits(jax.random.key(1), (2, 28, 28, 1), jnp.uint8)
    np.testing.assert_allclose(model.apply(params, images), model.apply(params, images / 255), atol=1e-6)


def test_bytes_and_small_floats_give_the_logits_of_float32():
    model, x = (
        images.conv_net((4, 4, 3), (2,), (), 2, groups=None),
        np.random.default_rng(0).integers(0, 2, (3, 4, 4, 3)),
    )
    apply, params = jax.jit(model.apply), model.init(jax.random.key(0))
    for given in (np.uint8(255 * x), np.float16(x)):
        np.testing.assert_allclose(apply(params, given), apply(params, x.astype(np.float32)), rtol=1e-5)
    features = parallel.alexnet((32, 32, 3), stem=(5, 1), width=1 / 64)
    shapes = jax.eval_shape(features.init, jax.random.key(0)).features
    assert jax.eval_shape(features.features, shapes, jnp.ones((2, 32, 32, 3), jnp.uint8)).dtype == jnp.float32
