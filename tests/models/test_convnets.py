"""ResNets, VGG and the small CNNs: published sizes, and their layers against plain loops in numpy."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers.plain_convolution import Sum
from helpers.steps import in_a_step

from jfed import models
from jfed._base import _marks
from jfed._programs import _probe
from jfed.models.vision import _units
from jfed.statistics import is_running

KEY = jax.random.key(0)
DECLARED = models.resnet20, models.vgg11, models.tff_cnn, models.pfllib_cnn
CIFAR, TINY = (32, 32, 3), (64, 64, 3)


def size(model):
    nodes = jax.tree.leaves(jax.eval_shape(model.init, KEY), is_leaf=is_running)
    return sum(node.size for node in nodes if not is_running(node))


@pytest.mark.parametrize(
    ("make", "options", "published"),
    [
        (models.resnet10, {}, 4_903_242),
        (models.resnet18, {"norm": "batch", "num_classes": 100}, 11_220_132),
        (models.resnet18, {"stem": "imagenet", "num_classes": 1000}, 11_689_512),  # torchvision's
        (models.resnet34, {}, 21_282_122),
        (models.resnet50, {"stem": "imagenet", "num_classes": 1000}, 25_557_032),  # torchvision's
        (models.resnet20, {"shortcut": "conv"}, 272_474),
        (models.resnet32, {}, 464_154),
        (models.resnet56, {}, 853_018),
        (models.vgg16, {"norm": "batch"}, 14_728_266),
        (models.pfllib_cnn, {"image_shape": TINY, "num_classes": 200}, 5_694_600),
        (models.tff_cnn, {"image_shape": CIFAR}, 1_626_442),
        (models.lenet5, {"image_shape": CIFAR}, 62_006),
    ],
)
def test_the_number_of_parameters_is_the_published_one(make, options, published):
    assert size(make(**options)) == published


@pytest.mark.parametrize(
    ("make", "shape"),
    [
        (models.resnet10, (1, 1, 1)),
        (models.vgg11, (28, 70, 2)),
        (models.lenet5, (16, 21, 3)),
        (models.tff_cnn, (6, 9, 1)),
    ],
)
def test_small_and_oblong_images_have_logits(make, shape):
    model = make(shape, 7)
    assert jax.eval_shape(model.apply, jax.eval_shape(model.init, KEY), jnp.ones((2, *shape))).shape == (2, 7)


def drawn(model):
    def one(x):
        return (rng.normal(size=x.shape) / np.sqrt(np.prod(x.shape[:-1]))).astype(np.float32)

    rng = np.random.default_rng(0)
    return jax.tree.map(one, jax.eval_shape(model.init, KEY))


def conv(layer, x, stride=1, edge=0):
    kernel = layer["kernel"]
    y = Sum(x.shape[1:3], kernel.shape[:2], ((edge, edge),) * 2, (stride, stride)).forward(x, kernel)
    return y + layer.get("bias", 0)


def group_norm(layer, x, groups):
    split = x.reshape(*x.shape[:3], groups, -1)
    y = (split - split.mean((1, 2, 4), keepdims=True)) / np.sqrt(split.var((1, 2, 4), keepdims=True) + 1e-5)
    return y.reshape(x.shape) * layer["scale"] + layer["bias"]


def pool(x):
    b, h, w, c = x.shape
    return x[:, : h // 2 * 2, : w // 2 * 2].reshape(b, h // 2, 2, w // 2, 2, c).max((2, 4))


def dense(layer, x):
    return x @ layer["kernel"] + layer["bias"]


def relu(x):
    return np.maximum(x, 0)


def images(*shape):
    return np.random.default_rng(1).integers(0, 256, (2, *shape), np.uint8)


def assert_logits(model, params, x, wanted):
    np.testing.assert_allclose(jax.jit(model.apply)(params, x), wanted, atol=1e-4 * np.abs(wanted).max())


def test_resnet20_is_the_network_of_he_et_al_with_padded_shortcuts_and_reads_bytes():
    model, x = models.resnet20((10, 7, 3), groups=4), images(10, 7, 3)
    params = drawn(model)

    def unit(layer, x, stride=1):
        return group_norm(layer["norm"], conv(layer["conv"], x, stride, edge=1), 4)

    h = relu(unit(params["stem"], x / 255))
    for stage, number in np.ndindex(3, 3):
        block, halves = params[f"stage_{stage}"][f"block_{number}"], stage > 0 and number == 0
        branch = unit(block["unit_1"], relu(unit(block["unit_0"], h, 2 if halves else 1)))
        if halves:
            h = np.pad(h[:, ::2, ::2], [(0, 0)] * 3 + [(h.shape[3] // 2,) * 2])
        h = relu(branch + h)
    assert_logits(model, params, x, dense(params["head"], h.mean((1, 2))))


@pytest.mark.slow
def test_vgg11_is_its_formula():
    model, x = models.vgg11((32, 32, 1)), images(32, 32, 1)
    params, h = drawn(model), x / 255
    for stage in range(5):
        for unit in params[f"stage_{stage}"].values():
            h = relu(group_norm(unit["norm"], conv(unit["conv"], h, edge=1), 2))
        h = pool(h)
    assert_logits(model, params, x, dense(params["head"], h.reshape(2, 512)))


def test_lenet5_is_its_formula():
    model, x = models.lenet5((17, 22, 2)), images(17, 22, 2)
    params = drawn(model)
    h = pool(relu(conv(params["conv_1"], pool(relu(conv(params["conv_0"], x / 255)))))).reshape(2, -1)
    assert_logits(
        model, params, x, dense(params["head"], relu(dense(params["dense_1"], relu(dense(params["dense_0"], h)))))
    )


def test_the_cnn_of_tff_drops_half_of_its_features_in_training_only():
    model = models.tff_cnn((6, 6, 1))
    params = jax.tree.map(lambda x: np.full(x.shape, 0.1, x.dtype), jax.eval_shape(model.init, KEY))
    both = jax.jit(model.features_and_logits)
    (trained, _), (evaluated, _) = (both(params, jnp.ones((20, 6, 6, 1)), key) for key in (KEY, None))
    assert np.all(evaluated) and abs(np.mean(trained == 0) - 0.5) < 0.04  # four deviations of 2560 draws


def test_the_cnn_of_fedproto_drops_whole_channels_and_its_features_come_before_the_last_dropout():
    model, x = models.fedproto_cnn((20, 20, 1), 50), jnp.ones((60, 20, 20, 1))
    params = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), jax.eval_shape(model.init, KEY))
    params["conv_1"]["bias"] += 1
    params["dense_0"]["kernel"] += np.eye(80, 50)  # units i and i + 20 read two pixels of one channel
    params["head"]["kernel"] += np.eye(50)
    both = jax.jit(model.features_and_logits)
    features, logits = map(np.asarray, both(params, x, KEY))
    assert np.all(np.asarray(both(params, x, None)) == 1)
    assert set(features.ravel()) == {0, 2} and np.array_equal(features[:, :20], features[:, 20:40])
    assert abs(np.mean(features[:, :20] == 0) - 0.5) < 0.06  # four deviations of 1200 draws
    assert abs(np.mean(logits[features > 0] == 0) - 0.5) < 0.06


def test_kernels_start_independent_with_the_variance_of_he_et_al_and_norms_as_the_identity():
    params = models.resnet20(norm="batch").init(KEY)
    first, second = (params["stage_2"]["block_0"][f"unit_{i}"] for i in range(2))
    a, b = (np.ravel(unit["conv"]["kernel"]) for unit in (first, second))
    np.testing.assert_allclose([a.var(), b.var()], 2 / (9 * 64), rtol=4 * np.sqrt(2 / a.size))
    assert abs(np.corrcoef(a, b[: a.size])[0, 1]) < 4 / np.sqrt(a.size)
    assert [np.unique(x).item() for x in jax.tree.leaves(first["norm"])] == [0, 0, 1, 1]  # bias, mean, scale, var


@pytest.mark.parametrize("make", [models.lenet5, *(pytest.param(f, marks=pytest.mark.slow) for f in DECLARED)])
def test_the_probe_agrees_that_examples_do_not_influence_each_other_and_still_sees_a_loss_around_the_model(make):
    model = make((16, 16, 1))
    loss, given = (
        models.cross_entropy(model),
        (drawn(model), {"x": np.ones((4, 16, 16, 1), "f4"), "y": np.arange(4)}, KEY),
    )
    centred = functools.wraps(loss)(
        lambda params, batch, key: loss(params, batch | {"x": batch["x"] - batch["x"].mean(0)[None]}, key)
    )
    assert _marks.of(loss).independent
    assert not _probe.influence_each_other(lambda *args: loss(*args), *given)
    assert _probe.influence_each_other(centred, *given)


def test_a_batch_of_one_pixel_leaves_the_running_variance_and_has_a_finite_gradient():
    mode = _units.Mode(_units.Norm("batch", None), True, np.array([True, False]))
    layer = _units.drawn(_units.norm_layer(mode.norm, 3), KEY)
    x = 50 * np.random.default_rng(0).normal(size=(2, 1, 1, 3)).astype(np.float32)
    gradient = jax.grad(lambda layer, x: jnp.sin(_units.normalised(mode, layer, x))[0].sum(), (0, 1))
    change, dx = jax.jit(in_a_step(gradient))(layer, x)
    np.testing.assert_allclose(change["mean"].value, -0.1 * x[0, 0, 0], rtol=1e-6)
    assert not change["var"].value.any() and np.abs(dx).max() < 0.1


def test_a_batch_norm_in_half_precision_has_gradients_of_that_precision():
    mode = _units.Mode(_units.Norm("batch", None), True, None)
    given = jax.eval_shape(lambda: (_units.drawn(_units.norm_layer(mode.norm, 3), KEY), jnp.ones((2, 2, 2, 3))))
    half = jax.tree.map(lambda x: jnp.ones(x.shape, jnp.bfloat16), given)
    gradients = jax.eval_shape(jax.grad(lambda given: _units.normalised(mode, *given).sum()), half)
    assert {x.dtype.name for x in jax.tree.leaves(gradients)} == {"bfloat16"}


def applied(model, *shape):
    return jax.eval_shape(model.apply, jax.eval_shape(model.init, KEY), jnp.ones(shape))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: models.resnet(19), "one of 10, 18, 20"),
        (lambda: models.resnet18(100), "num_classes="),
        (lambda: models.resnet18(norm="gn"), "'group' or 'batch'"),
        (lambda: models.resnet20(groups=32), "must divide the 16 channels"),
        (lambda: models.vgg11(norm="batch", groups=2), "only norm='group' has groups"),
        (lambda: models.resnet18(stem="7x7"), "'cifar' .* or 'imagenet'"),
        (lambda: models.pfllib_cnn((15, 28, 1)), "at least 16 pixels"),
        (lambda: applied(models.resnet20(), 2, 3, 32, 32), r"x\.transpose\(0, 2, 3, 1\)"),
        (lambda: applied(models.resnet20(), 2, 28, 28, 1), r"image_shape=\(28, 28, 1\)"),
        (lambda: applied(models.lenet5(), 2, 32, 32, 1), r"image_shape=\(32, 32, 1\)"),
    ],
)
def test_mistakes_are_refused_with_the_fix(make, message):
    with pytest.raises(ValueError, match=message):
        make()
