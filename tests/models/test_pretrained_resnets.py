"""Pretrained ResNets compute what PyTorch does; models/published/make.py wrote the files and the expected results."""

import json
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers import tiny_models
from helpers.steps import in_a_step
from safetensors.numpy import load_file, save_file

from jfed import models

FOLDER = tiny_models.FOLDER / "resnets"
REAL = dict(np.load(FOLDER / "real.npz"))
KEY = jax.random.key(0)


def expected(name):
    return dict(np.load(FOLDER / name / "expected.npz"))


@pytest.fixture
def copy_of(tmp_path):
    def copied(tensors=lambda stored: stored, **settings):
        folder = shutil.copytree(FOLDER / "basic", tmp_path / "basic")
        (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | settings))
        save_file(tensors(load_file(FOLDER / "basic" / "model.safetensors")), folder / "model.safetensors")
        return folder

    return copied


@pytest.mark.parametrize("name", ["basic", "bottleneck"])
def test_logits_are_those_of_transformers(name):
    (model, params), kept = models.pretrained(FOLDER / name), expected(name)
    tiny_models.assert_same_logits(jax.jit(model.apply)(params, kept["x"]), kept["logits"], 1e-5)


@pytest.mark.parametrize("recompute", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_training_has_the_logits_and_the_next_running_statistics_of_pytorch_whatever_pads_the_batch(recompute):
    (model, params), kept = models.pretrained(FOLDER / "basic", recompute=recompute), expected("basic")
    x, real = np.concatenate([kept["x"], 9 * kept["x"][:1]]), np.arange(4) < 3

    def total(params):
        logits = model.apply(params, x, KEY, real=real)[:3]
        return logits.sum(), logits

    gradient, logits = jax.jit(in_a_step(jax.grad(total, has_aux=True)))(params)
    tiny_models.assert_same_logits(logits, kept["training_logits"], 1e-5)
    old, change = (tree["stage_1"]["block_0"]["shortcut"]["norm"] for tree in (params, gradient))
    for name in ("mean", "var"):
        np.testing.assert_allclose(old[name].value - change[name].value, kept[f"next_{name}"], rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("name", REAL)
def test_a_real_resnet_has_the_logits_of_pytorch(name):
    try:
        model, params = models.pretrained(name)
    except ValueError as error:
        if "huggingface.co" not in str(error):
            raise
        pytest.skip(str(error))
    found = jax.jit(model.apply)(params, np.random.default_rng(0).uniform(size=(1, 224, 224, 3)).astype(np.float32))
    print(name, np.abs(found - REAL[name]).max())
    np.testing.assert_allclose(found, REAL[name], rtol=0, atol=1e-4)


def test_a_new_head_is_drawn_from_the_key_and_all_else_stays():
    (model, params), (_, published) = (models.pretrained(FOLDER / "basic", classes=n) for n in (5, None))
    other = model.init(jax.random.key(1))
    assert params["head"]["kernel"].shape == (8, 5) and not np.allclose(
        params["head"]["kernel"], other["head"]["kernel"]
    )
    jax.tree.map(np.testing.assert_array_equal, other | {"head": ()}, published | {"head": ()})


def test_side_dtype_dropout_and_recompute_take_effect():
    model, params = models.pretrained(FOLDER / "basic", side=10, dtype=jnp.bfloat16, dropout=0.5, recompute=True)
    grey = jnp.ones((2, 7, 5, 1), jnp.uint8)
    program = jax.make_jaxpr(model.apply)(params, grey, KEY)
    assert all(part in str(program) for part in ("bf16[2,10,10,3]", "random_bits", "remat"))
    assert program.out_avals[0].dtype == params["stem"]["norm"]["var"].value.dtype == jnp.float32


def test_images_are_not_standardised_twice():
    with pytest.raises(ValueError, match="normalises its inputs itself"):
        models.standardised(models.pretrained(FOLDER / "basic")[0], 0.5, 0.5)


TIMM = {"model_type": None, "pretrained_cfg": {}}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"downsample_in_bottleneck": True}, "does not support downsample_in_bottleneck=True"),
        ({"depths": [1, 10**9]}, "more than 1000 blocks"),
        ({"depths": [1, 1]}, "'encoder.stages.1.layers.1.*is not part of the architecture"),
        ({"depths": [2, 2]}, "lack the tensor 'encoder.stages.0.layers.1"),
        ({"hidden_sizes": [4, 16]}, "another shape than config.json implies"),
        ({"hidden_sizes": [4, "8"]}, "have a wrong one"),
        (TIMM | {"architecture": "resnet18d"}, "timm's 'resnet18d', only its resnet18, resnet34"),
        ({"tensors": lambda stored: {n: x for n, x in stored.items() if "classifier" not in n}}, "with classes="),
    ],
)
def test_files_that_would_be_computed_wrongly_are_refused(change, message, copy_of):
    with pytest.raises(ValueError, match=message):
        models.pretrained(copy_of(**change))
