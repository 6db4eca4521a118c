"""A masked model computes what the narrow model does, or the model says why it cannot."""

import jax
import numpy as np
import pytest
from flax import linen, nnx
from helpers.cases import cases

from jfed import models, tree
from jfed.models import submodels
from jfed.models.images import conv_net
from jfed.models.vision import convnets

KEY, SHAPE, CLASSES = jax.random.key(0), (16, 16, 1), 3
IMAGES = np.random.default_rng(0).normal(size=(6, *SHAPE)).astype(np.float32)


def small_cnn(first, second, hidden):
    convolutions = convnets._Conv(3, first), convnets._Conv(3, second)
    return convnets._small_cnn("small", convolutions, (hidden,), SHAPE, CLASSES)


# A model, and one of half its width; those with norms apply parameters of any width.
HALVED = {
    "mlp": (models.mlp(256, 8, 6, CLASSES), models.mlp(256, 4, 3, CLASSES)),
    "conv_net": tuple(conv_net(SHAPE, (2 * n, 4 * n), (6 * n,), CLASSES, groups=None) for n in (2, 1)),
    "small_cnn": tuple(models.standardised(small_cnn(2 * n, 4 * n, 6 * n), 0.1, 0.5) for n in (2, 1)),
    "heterofl_cnn": (models.heterofl_cnn(SHAPE, CLASSES, width=1 / 8),) * 2,
    "vgg11": (models.vgg11(SHAPE, CLASSES, norm="batch"),) * 2,
    "mobilenet_v2": (models.mobilenet_v2(SHAPE, CLASSES, norm="batch", width=0.25),) * 2,
    "resnet10": (models.resnet10(SHAPE, CLASSES, norm="batch"),) * 2,
    "resnet20": (models.resnet20(SHAPE, CLASSES, norm="batch", shortcut="conv"),) * 2,
    "resnet50": (models.resnet50(SHAPE, CLASSES, norm="batch"),) * 2,
}


def odd_units(x):
    """Slices an array by its shape alone; with channels last, a flattened image has the odd channels at odd places."""
    is_cut = [length not in (1, CLASSES) and axis >= x.ndim - 2 for axis, length in enumerate(x.shape)]
    is_cut[0] &= x.shape != (256, 8)  # the pixels of the mlp
    return x[tuple(slice(1, None, 2) if cut else slice(None) for cut in is_cut)]


@pytest.mark.parametrize("name", cases("small_cnn", further=[name for name in HALVED if name != "small_cnn"]))
def test_a_masked_model_has_the_logits_and_the_bytes_of_its_slice(name):
    (model, narrow), rng = HALVED[name], np.random.default_rng(1)

    def drawn(x):
        return (rng.normal(size=x.shape) / np.sqrt(np.prod(x.shape[:-1]))).astype(np.float32)

    params, layers = jax.tree.map(drawn, jax.eval_shape(model.init, KEY)), submodels.layers_of("test", model)
    widths, sliced = submodels.widths(layers, params), jax.tree.map(odd_units, params)
    held = {name: np.arange(width) % 2 == 1 for name, width in widths.items()}
    found = jax.jit(lambda p: model.apply(submodels.masked(p, submodels.masks(layers, p, held)), IMAGES, KEY))(params)
    np.testing.assert_allclose(found, jax.jit(narrow.apply)(sliced, IMAGES, KEY), atol=2e-3, rtol=2e-3)
    assert submodels.nbytes(layers, params, {name: width // 2 for name, width in widths.items()}) == tree.nbytes(sliced)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["resnet10", "resnet20", "vgg11", "conv_net"])
def test_the_declarations_of_the_kit_hold_for_random_units_of_each_layer(name):
    model = HALVED[name][0]
    assert models.with_units(model, model.units, IMAGES).is_head("head/bias") == (name != "conv_net")


def test_the_cnn_of_heterofl_has_the_published_numbers_of_parameters():
    def count(width):
        shapes = tree.by_path(jax.eval_shape(models.heterofl_cnn(width=width).init, KEY))
        return sum(x.size for path, x in shapes.items() if not path.endswith("value"))

    assert [count(0.5**n) for n in range(5)] == [1_556_874, 391_370, 98_922, 25_274, 6_594]


@pytest.mark.parametrize(
    ("model", "words"),
    [
        (models.lenet_gn(), "GroupNorm mixes channels.*heterofl_cnn"),
        (models.standardised(models.vgg11(), 0.0, 1.0), "GroupNorm mixes channels.*vgg11 with norm='batch'"),
        (models.mobilenet_v2(), "mobilenet_v2 with norm='batch'"),
        (models.vit(), "LayerNorm mixes units"),
        (models.resnet20(), "resnet20 with norm='batch' and shortcut='conv'"),
        (models.resnet20(norm="batch"), "padded shortcuts.*shortcut='conv'"),
        (models.logistic_regression(4, 3), "no hidden units"),
        (models.char_gru(11), "models.with_units"),
    ],
)
def test_a_model_without_sub_models_is_refused_with_the_reason(model, words):
    with pytest.raises(ValueError, match=words):
        submodels.layers_of("heterofl", model)


class Linen(linen.Module):
    mixes: bool = False

    @linen.compact
    def __call__(self, x, train):
        norm = linen.LayerNorm(name="norm") if self.mixes else linen.BatchNorm(not train, name="norm")
        return linen.Dense(CLASSES, name="out")(linen.relu(norm(linen.Dense(4, name="in")(x))))


ROWS = IMAGES[:, 0, :5, 0]
LAYERS = {"in": (None, "hidden"), "norm": "hidden", "out": ("hidden", None)}


def test_a_module_of_a_users_declares_its_units_and_keeps_its_head_and_statistics():
    plain = models.from_linen(Linen(), ROWS, head="out")
    model = models.with_units(plain, LAYERS, ROWS)
    shapes = jax.eval_shape(model.init, KEY)
    assert submodels.nbytes(submodels.layers_of("test", model), shapes, {"hidden": 1}) == 4 * (6 + 4 + 6)
    assert model.is_head("params/out/bias") and plain.units is None
    assert jax.eval_shape(lambda p: model.apply(p, ROWS, KEY, real=np.arange(6) < 4), shapes).shape == (6, CLASSES)


def test_a_module_of_a_users_with_layer_norm_is_refused_whatever_its_name():
    with pytest.raises(ValueError, match="GroupNorm and LayerNorm, which mix channels, with BatchNorm"):
        models.with_units(models.from_linen(Linen(mixes=True), ROWS), LAYERS, ROWS)


class Nnx(nnx.Module):
    def __init__(self, rngs, channels_first):
        self.conv, self.out = nnx.Conv(1, 4, (1, 1), rngs=rngs), nnx.Linear(1024, CLASSES, rngs=rngs)
        self.channels_first = channels_first

    def __call__(self, x):
        x = nnx.relu(self.conv(x))
        return self.out((x.transpose(0, 3, 1, 2) if self.channels_first else x).reshape(len(x), -1))


@pytest.mark.slow
def test_an_image_that_is_flattened_with_channels_first_is_refused():
    layers = {"conv": (None, "channels"), "out": ("channels", None)}
    assert models.with_units(models.from_nnx(lambda rngs: Nnx(rngs, False)), layers, IMAGES)
    with pytest.raises(ValueError, match="units outside a sub-model change its output.*channels last"):
        models.with_units(models.from_nnx(lambda rngs: Nnx(rngs, True)), layers, IMAGES)


@pytest.mark.parametrize(
    ("layers", "words"),
    [
        ({"a": (None, "x")}, "no entry covers 'b'"),
        ({"a": (None, "x"), "b": ("x", None), "c": None}, "no parameters under the path 'c'"),
        ({"a": ("x", "x"), "b": ("x", None)}, "'x' has 4 units on axis 1 of a, and 5 on axis 0 of a"),
        ({"a": (None, 4)}, r"give \(inputs, outputs\)"),
    ],
)
def test_a_declaration_that_does_not_fit_the_parameters_is_refused(layers, words):
    model = models.from_pair(lambda key: {"a": np.ones((5, 4)), "b": np.ones((4, 2))}, lambda p, x: x @ p["a"] @ p["b"])
    with pytest.raises(ValueError, match=words):
        models.with_units(model, layers, ROWS)
