"""MobileNetV2: torchvision's size, and its layers against plain loops in numpy."""

import jax
import numpy as np
import pytest

from jfed import models, tree

KEY = jax.random.key(0)
IMAGENET_STRIDES = 1, 2, 1, 2, 1, 1, 2, 1, 1, 1, 1, 1, 1, 2, 1, 1, 1  # of the blocks


def test_it_has_as_many_parameters_as_that_of_torchvision():
    shapes = tree.by_path(jax.eval_shape(models.mobilenet_v2((224, 224, 3), 1000, norm="batch").init, KEY))
    assert sum(x.size for path, x in shapes.items() if not path.endswith("value")) == 3_504_872


def test_channels_are_rounded_to_multiples_of_eight_and_lose_at_most_a_tenth():
    params = jax.eval_shape(models.mobilenet_v2(width=0.35).init, KEY)
    stages = [params[f"block_{i}"]["project"]["conv"]["kernel"].shape[3] for i in (0, 1, 3, 6, 10, 13, 16)]
    assert stages == [8, 8, 16, 24, 32, 56, 112] and params["head"]["kernel"].shape == (1280, 10)


def conv_and_norm(unit, x, stride=1, *, depthwise=False):
    kernel, norm = unit["conv"]["kernel"], unit["norm"]
    edge = len(kernel) // 2
    padded, y = np.pad(x, [(0, 0), (edge, edge), (edge, edge), (0, 0)]), 0
    for i, j in np.ndindex(kernel.shape[:2]):
        seen = padded[:, i : i + x.shape[1] : stride, j : j + x.shape[2] : stride]
        y = y + (seen * kernel[i, j, 0] if depthwise else seen @ kernel[i, j])
    grouped = y.reshape(len(y), -1, 2, y.shape[3] // 2)
    grouped = (grouped - grouped.mean((1, 3), keepdims=True)) / np.sqrt(grouped.var((1, 3), keepdims=True) + 1e-5)
    return grouped.reshape(y.shape) * norm["scale"] + norm["bias"]


@pytest.mark.parametrize("stem", ["imagenet", pytest.param("cifar", marks=pytest.mark.slow)])
def test_it_is_its_formula(stem):
    model, rng = models.mobilenet_v2((40, 34, 3), width=0.25, stem=stem), np.random.default_rng(0)
    params = jax.tree.map(lambda x: rng.normal(0, 2, x.shape).astype(x.dtype), jax.eval_shape(model.init, KEY))
    images = rng.integers(0, 256, (2, 40, 34, 3), np.uint8)
    early = 2 if stem == "imagenet" else 1
    x = conv_and_norm(params["stem"], images / 255, early).clip(0, 6)
    for i, stride in enumerate((1, early, *IMAGENET_STRIDES[2:])):
        block = params[f"block_{i}"]
        y = conv_and_norm(block["expand"], x).clip(0, 6) if i else x
        y = conv_and_norm(block["project"], conv_and_norm(block["depthwise"], y, stride, depthwise=True).clip(0, 6))
        x = x + y if stride == 1 and x.shape == y.shape else y
    wanted = conv_and_norm(params["last"], x).clip(0, 6).mean((1, 2))
    np.testing.assert_allclose(jax.jit(model.features_and_logits)(params, images)[0], wanted, atol=5e-3)


@pytest.mark.parametrize("wrong", [{"width": 0}, {"stem": "mnist"}, {"groups": 16}, {"norm": "layer"}])
def test_a_wrong_argument_is_refused_by_name(wrong):
    with pytest.raises(ValueError, match=rf"mobilenet_v2\({next(iter(wrong))}="):
        models.mobilenet_v2(**wrong)
