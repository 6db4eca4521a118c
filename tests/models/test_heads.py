"""Every classifier gives the input of its head with its logits, and says which parameters are the head."""

import jax
import jax.numpy as jnp
import numpy as np
import problem
import pytest
from flax import linen, nnx
from helpers import small_comparisons, tiny_models
from helpers.cases import cases
from helpers.steps import in_a_step

from jfed import models, tree

KEY = jax.random.key(0)
IMAGES = np.random.default_rng(0).uniform(size=(3, 16, 16, 1)).astype(np.float32)
TOKENS = np.random.default_rng(0).integers(0, 11, (3, 6))


class Nnx(nnx.Module):
    def __init__(self, rngs):
        self.conv, self.norm = nnx.Conv(1, 4, (1, 1), rngs=rngs), nnx.BatchNorm(4, momentum=0.5, rngs=rngs)
        self.top = nnx.Sequential(nnx.Linear(4, 6, rngs=rngs), nnx.relu, nnx.Linear(6, 5, rngs=rngs))

    def __call__(self, x):
        return nnx.jit(lambda top, x: top(x))(self.top, self.norm(self.conv(x)).mean((1, 2)))


class Linen(linen.Module):
    @linen.compact
    def __call__(self, x, train):
        x = linen.BatchNorm(not train, momentum=0.5)(linen.Conv(4, (1, 1))(x)).mean((1, 2))
        return linen.Dense(5, name="fc")(linen.relu(linen.Dense(6, name="fc1")(x)))


# The model, its inputs, and the path of its head, which is a dense layer.
CLASSIFIERS = {
    "mlp": (models.mlp(256, *[3] * 10, 5), IMAGES, "dense_10"),
    "nnx": (models.from_nnx(Nnx, head="top.layers.2"), IMAGES, "top/layers/2"),
    "linen": (models.from_linen(Linen(), IMAGES, head="fc"), IMAGES, "params/fc"),
    "tff_cnn": (models.tff_cnn((16, 16, 1)), IMAGES, "head"),
    "chain": (models.chain(models.mlp(256, 4), models.mlp(4, 3, 2)), IMAGES, "1/dense_1"),
}
MORE = {
    "logistic_regression": (models.logistic_regression(256, 5), IMAGES, "dense_0"),
    "lenet_gn": (models.lenet_gn((16, 16, 1)), IMAGES, "mlp/dense_1"),
    "resnet20": (models.resnet20((16, 16, 1), norm="batch"), IMAGES, "head"),
    "vgg11": (models.vgg11((16, 16, 1)), IMAGES, "head"),
    "mobilenet_v2": (models.mobilenet_v2((16, 16, 1), width=0.25), IMAGES, "head"),
    "vit": (models.vit((16, 16, 1), width=6, depth=1, dropout=0.5), IMAGES, "head"),
    "lenet5": (models.lenet5((16, 16, 1)), IMAGES, "head"),
    "char_gru": (models.char_gru(11, embedding=3, hidden=4), TOKENS, "out"),
    "transformer": (models.transformer(11, width=8, layers=1, heads=2, context=9, dropout=0.5), TOKENS, "out"),
}


def drawn(model):
    rng = np.random.default_rng(1)
    return jax.tree.map(lambda x: rng.normal(0.1, 0.3, x.shape).astype(x.dtype), jax.eval_shape(model.init, KEY))


def assert_head_reads_features(model, params, x, head):
    (features, logits), applied = jax.jit(lambda *args: (model.features_and_logits(*args), model.apply(*args)))(
        params, x, KEY
    )
    arrays = tree.by_path(params)
    assert set(filter(model.is_head, arrays)) == {f"{head}/kernel", f"{head}/bias"}
    tiny_models.assert_same_logits(logits, np.asarray(applied), 1e-6)
    tiny_models.assert_same_logits(
        logits, np.asarray(features) @ arrays[f"{head}/kernel"] + np.asarray(arrays[f"{head}/bias"])
    )


@pytest.mark.parametrize("name", [*CLASSIFIERS, *(pytest.param(name, marks=pytest.mark.slow) for name in MORE)])
def test_the_logits_are_those_of_apply_and_those_of_the_head_on_the_features(name):
    model, x, head = (CLASSIFIERS | MORE)[name]
    assert_head_reads_features(model, drawn(model), x, head)


def test_a_pretrained_model_and_adapters_of_it_have_a_head_too():
    (model, params), (x, _) = tiny_models.load("vit", classes=4), tiny_models.expected("vit")
    assert_head_reads_features(model, jax.tree.map(np.asarray, params), x, "head/out")
    both = models.together(a=models.lora(model, params, rank=1, trains=()), b=models.only(model, params, "head"))
    assert_head_reads_features(both, tiny_models.trained(both), x, "b/head/out")


@pytest.mark.parametrize("name", ["nnx", "linen"])
def test_a_loss_on_the_features_alone_updates_running_statistics_once_without_padding_rows(name):
    model, x, _ = CLASSIFIERS[name]
    params, padded = drawn(model), np.concatenate([x, 9 * x[:1]])
    by_features = in_a_step(jax.grad(lambda p: model.features_and_logits(p, padded, KEY, jnp.arange(4) < 3)[0].sum()))
    by_logits = in_a_step(jax.grad(lambda p: model.apply(p, x, KEY).sum()))
    found, wanted = (tree.by_path(jax.jit(gradient)(params)) for gradient in (by_features, by_logits))
    for path in (path for path in wanted if "mean" in path or "var" in path):
        assert np.all(wanted[path])
        np.testing.assert_allclose(found[path], wanted[path], rtol=1e-5, atol=1e-6)  # a difference of numbers near 1


def test_a_model_without_a_head_and_a_head_that_is_none_are_refused_with_the_fix():
    with pytest.raises(ValueError, match=r"from_nnx\(make, head='fc'\)"):
        models.from_nnx(Nnx).is_head("top/layers/2/bias")
    with pytest.raises(ValueError, match=r"from_nnx\(head='fc'\).*one of conv, norm, top"):
        models.from_nnx(Nnx, head="fc")
    with pytest.raises(ValueError, match="top/layers.*did not call it"):
        model = models.from_nnx(Nnx, head="top/layers")
        jax.eval_shape(model.features_and_logits, drawn(model), IMAGES)


def plain_net(params, x, key=None):
    return jnp.tanh(x.reshape(len(x), -1) @ params["body"]) @ params["top"]["w"] + params["top"]["b"][None]


def plain_init(key):
    return {"body": jax.random.normal(key, (256, 6)) / 16, "top": {"w": jnp.ones((6, 5)), "b": jnp.ones(5)}}


PLAIN = models.classifier(
    plain_init,
    lambda params, x, key: (jnp.tanh(x.reshape(len(x), -1) @ params["body"]), plain_net(params, x)),
    head="top",
)
UNDECLARED = {
    "nnx": (lambda: models.from_nnx(Nnx), CLASSIFIERS["nnx"][0]),
    "linen": (lambda: models.from_linen(Linen(), IMAGES), CLASSIFIERS["linen"][0]),
    "plain": (lambda: models.Model(plain_init, plain_net), PLAIN),
    "checkpoint": (lambda: models.rematerialised(models.Model(plain_init, plain_net)), PLAIN),
}


@pytest.mark.parametrize("name", UNDECLARED)
def test_a_model_that_names_no_head_has_the_features_and_gradients_of_one_that_names_its_last_layer(name):
    make, declared = UNDECLARED[name]

    def results(model):
        def loss(params):
            features, logits = model.features_and_logits(params, IMAGES, KEY, jnp.array([True, True, False]))
            return jnp.sum(features**2) + jnp.sum(jnp.sin(logits)), (features, logits)

        return jax.jit(in_a_step(jax.grad(loss, has_aux=True)))(declared.init(KEY))

    # BatchNorm undoes the scale of the kernel before it, so that kernel's gradient is a difference of large terms.
    problem.close(results(make()), results(declared), 1e-4)


@pytest.mark.parametrize(
    "method", cases("moon", further=["fedgen", "ccvr", "feddecorr", "fedrod", "fedproto", "fedper"])
)
def test_a_method_trains_the_same_whether_the_head_is_named_or_found(tmp_path, method):
    def make(rngs):
        return nnx.Sequential(
            nnx.Linear(4, 6, rngs=rngs), nnx.BatchNorm(6, rngs=rngs), nnx.relu, nnx.Linear(6, 3, rngs=rngs)
        )

    losses = [
        small_comparisons.compared([method], tmp_path / str(head), model=models.from_nnx(make, head=head), test=0.25)[
            method
        ]["loss"]
        for head in (None, "layers.3")
    ]
    np.testing.assert_allclose(*losses, rtol=1e-4)
