"""Every model exports by `jax.export` with a symbolic batch size."""

import jax
import numpy as np
import pytest
from flax import linen, nnx
from helpers import tiny_models
from helpers.cases import cases

from jfed import models
from jfed.experiment._workloads import blueprints

KEY, SHAPE = jax.random.key(0), (16, 16, 1)
IMAGES = np.random.default_rng(0).uniform(size=(3, *SHAPE)).astype(np.float32)
TOKENS = np.random.default_rng(0).integers(0, 11, (3, 6), np.int32)


def nnx_cnn(rngs):
    def pooled(x):
        return nnx.max_pool(x, (2, 2), (2, 2)).mean((1, 2))

    conv, norm = nnx.Conv(1, 4, (3, 3), rngs=rngs), nnx.BatchNorm(4, rngs=rngs)
    return nnx.Sequential(conv, norm, pooled, nnx.Linear(4, 2, rngs=rngs))


def linen_cnn():
    return linen.Sequential([linen.Conv(4, (3, 3)), lambda x: x.reshape(x.shape[0], -1), linen.Dense(2)])


def with_kernels(model):
    return models.Model(model.init, models.with_cpu_kernels(model.apply))


OF_IMAGES = {
    "mlp": lambda: models.mlp(256, 4, 3),
    "lenet5": lambda: models.lenet5(SHAPE),
    "lenet_gn": lambda: models.lenet_gn(SHAPE),
    "tff_cnn": lambda: models.tff_cnn(SHAPE),
    "fedproto_cnn": lambda: models.fedproto_cnn(SHAPE),
    "heterofl_cnn": lambda: models.heterofl_cnn(SHAPE, width=1 / 16),
    "resnet10": lambda: models.resnet10(SHAPE, stem="imagenet", norm="batch"),
    "resnet20": lambda: models.resnet20(SHAPE),
    "vgg11": lambda: models.vgg11(SHAPE),
    "mobilenet_v2": lambda: models.mobilenet_v2(SHAPE, width=0.25),
    "vit": lambda: models.vit(SHAPE, width=6, depth=1, dropout=0.5),
    "nnx": lambda: models.from_nnx(nnx_cnn),
    "linen": lambda: models.from_linen(linen_cnn(), IMAGES),
    "mixed_precision": lambda: models.mixed_precision(models.lenet5(SHAPE), "bfloat16"),
    "rematerialised": lambda: models.rematerialised(models.lenet5(SHAPE)),
    "with_cpu_kernels": lambda: with_kernels(models.lenet5(SHAPE)),
    "projected": lambda: models.standardised(models.projected(models.lenet5(SHAPE), 4), 0.5, 2.0),
    "regression": lambda: blueprints.built(blueprints.Blueprint("mlp:4", SHAPE, 1, targets=[1.0, 2.0])),
}
OF_TOKENS = {
    "char_lstm": lambda: models.char_lstm(11, embedding=3, hidden=4),
    "char_gru": lambda: models.char_gru(11, embedding=3, hidden=4),
    "transformer": lambda: models.transformer(11, width=8, layers=1, heads=2, context=9, dropout=0.5),
}
QUICK = "lenet5", "heterofl_cnn", "char_gru"


def exported(model, params, x, *key):
    any_batch = jax.export.symbolic_args_specs(x, "b, ...")
    return jax.export.export(jax.jit(model.apply))(params, any_batch, *key)


@pytest.mark.parametrize("name", cases(*QUICK, further=[name for name in OF_IMAGES | OF_TOKENS if name not in QUICK]))
def test_a_model_exports_for_any_batch_size_in_evaluation_and_in_training(name):
    model, x = (OF_IMAGES | OF_TOKENS)[name](), IMAGES if name in OF_IMAGES else TOKENS
    for key in ((), (KEY,)):
        assert str(exported(model, jax.eval_shape(model.init, KEY), x, *key).out_avals[0].shape[0]) == "b"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["vit", "bert", "llama"])
def test_a_pretrained_model_exports_for_any_batch_size(name):
    (model, params), (x, _) = tiny_models.load(name), tiny_models.expected(name)
    assert str(exported(model, params, x).out_avals[0].shape[0]) == "b"


def test_an_exported_model_computes_the_same_for_small_and_large_batches():
    model, rng = models.lenet5(SHAPE), np.random.default_rng(0)
    params = jax.tree.map(lambda x: rng.normal(0, 0.1, x.shape).astype(x.dtype), jax.eval_shape(model.init, KEY))
    restored, x = exported(model, params, IMAGES), np.tile(IMAGES, (6, 1, 1, 1))
    wanted = jax.jit(model.apply)(params, x)
    for size in (1, 18):
        np.testing.assert_allclose(restored.call(params, x[:size]), wanted[:size], atol=1e-5)
