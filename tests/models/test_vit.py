"""The Vision Transformer: torchvision's size, and its layers against plain loops in numpy."""

import math

import jax
import numpy as np
import pytest

from jfed import models

KEY = jax.random.key(0)


def test_vit_b_16_has_as_many_parameters_as_that_of_torchvision():
    model = models.vit((224, 224, 3), 1000, patch=16, width=768, depth=12, heads=12)
    assert sum(x.size for x in jax.tree.leaves(jax.eval_shape(model.init, KEY))) == 86_567_656


def dense(layer, x):
    return x @ layer["kernel"] + layer["bias"]


def norm(layer, x):
    return (x - x.mean(-1, keepdims=True)) / np.sqrt(x.var(-1, keepdims=True) + 1e-6) * layer["scale"] + layer["bias"]


def logits_of(params, image):
    patches = np.array([image[i : i + 2, j : j + 2].ravel() for i in (0, 2) for j in (0, 2, 4)])
    x = np.vstack([params["class_token"], dense(params["patches"], patches)]) + params["positions"]
    for block in (params["block_0"], params["block_1"]):
        q, k, v = np.split(dense(block["qkv"], norm(block["norm_attention"], x)), 3, 1)
        attended = []
        for head in (slice(0, 4), slice(4, 8)):
            weights = np.exp(q[:, head] @ k[:, head].T / math.sqrt(4))
            attended.append(weights / weights.sum(1, keepdims=True) @ v[:, head])
        x = x + dense(block["attention_out"], np.hstack(attended))
        hidden = dense(block["mlp_in"], norm(block["norm_mlp"], x))
        x = x + dense(block["mlp_out"], hidden * (1 + np.vectorize(math.erf)(hidden / math.sqrt(2))) / 2)
    return dense(params["head"], norm(params["norm"], x[0]))


def test_it_is_its_formula_and_drops_entries_only_in_training():
    model, rng = models.vit((4, 6, 3), patch=2, width=8, depth=2, heads=2, dropout=0.5), np.random.default_rng(0)
    params = jax.tree.map(lambda x: rng.normal(0, 0.5, x.shape).astype(x.dtype), jax.eval_shape(model.init, KEY))
    images = rng.integers(0, 256, (2, 4, 6, 3), np.uint8)
    wanted = [logits_of(params, image / 255) for image in images]
    np.testing.assert_allclose(jax.jit(model.apply)(params, images), wanted, atol=1e-5)
    assert not np.allclose(jax.jit(model.apply)(params, images, KEY), wanted, atol=1e-2)


@pytest.mark.parametrize("wrong", [{"patch": 5}, {"width": 64}, {"depth": 0}, {"dropout": 2}])
def test_a_wrong_argument_is_refused_by_name(wrong):
    with pytest.raises(ValueError, match=rf"vit\({next(iter(wrong))}="):
        models.vit(**wrong)
