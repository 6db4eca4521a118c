"""Inner layers, the gradients there, further outputs and methods are those of hand-written JAX."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx
from helpers.steps import in_a_step

from jfed import models, statistics, tree
from jfed._jax import bodies
from jfed.algorithms._builder._forward import Forward, Setting, in_one_pass
from jfed.experiment._workloads import blueprints

KEY = jax.random.key(0)
X = np.random.default_rng(0).normal(size=(5, 4)).astype(np.float32)
Y, REAL = np.arange(5) % 3, np.arange(5) < 4
close = functools.partial(jax.tree.map, functools.partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5))


class Nnx(nnx.Module):
    def __init__(self, rngs):
        self.dense_0, self.dense_1 = nnx.Linear(4, 4, rngs=rngs), nnx.Linear(4, 3, rngs=rngs)

    def encode(self, x):
        return nnx.relu(nnx.jit(lambda layer, x: layer(x))(self.dense_0, x))

    def __call__(self, x):
        return {"code": self.encode(x), "logits": self.dense_1(self.encode(x))}


class Linen(linen.Module):
    def setup(self):
        self.dense_0, self.dense_1 = linen.remat(linen.Dense)(4), linen.Dense(3)

    def encode(self, x):
        return nnx.relu(self.dense_0(x))

    def __call__(self, x):
        code = self.encode(x)
        return {"code": code, "logits": self.dense_1(code)}


class Normalised(linen.Module):
    @linen.compact
    def __call__(self, x, train):
        x = linen.BatchNorm(use_running_average=not train, momentum=0.5, name="norm")(x)
        return linen.Dense(3)(linen.Dropout(0.5, deterministic=not train)(x))


MLP = models.mlp(4, 4, 3)
PARAMS = jax.tree.map(
    lambda x: np.random.default_rng(1).normal(size=x.shape).astype("f"), jax.eval_shape(MLP.init, KEY)
)
NNX, LINEN = models.from_nnx(Nnx, output="logits", head="dense_1"), models.from_linen(Linen(), X, output="logits")
NORMALISED = models.from_linen(Normalised(), X)


def batch_of(model, params=PARAMS, key=None, loss=None):
    return Forward(Setting("mine", model, loss or models.cross_entropy(model)), params, {"x": X, "y": Y}, REAL, key)


def by_hand(x=X, params=PARAMS):
    """The values and the gradients of both layers."""
    (b0, w0), (b1, w1) = ((params[name]["bias"], params[name]["kernel"]) for name in ("dense_0", "dense_1"))
    hidden = x @ w0 + b0
    logits = np.maximum(hidden, 0) @ w1 + b1
    at_logits = (np.exp(logits) / np.exp(logits).sum(1, keepdims=True) - np.eye(3)[Y]) * REAL[:, None]
    at_hidden = at_logits @ w1.T * (hidden > 0)
    values = {"dense_0": models.Layer(x, hidden), "dense_1": models.Layer(np.maximum(hidden, 0), logits)}
    gradients = {"dense_0": (at_hidden @ w0.T, at_hidden), "dense_1": (at_logits @ w1.T, at_logits)}
    return values, {name: models.Layer(*pair) for name, pair in gradients.items()}


def read(model, params=PARAMS, **options):
    def both(params):
        batch = batch_of(model, params, **options)
        return dict(batch.layers), batch.layer_gradients(["dense_0", "dense_1"])

    return jax.jit(both)(params)


@pytest.mark.parametrize("model", [MLP, NNX, LINEN], ids=["mlp", "nnx", "linen"])
def test_layers_and_their_gradients_pass_through_wrappers(model):
    wrapped = models.standardised(models.rematerialised(models.one_of(MLP, model)), 1.0, 2.0)
    close(read(wrapped, {"1": PARAMS}), by_hand((X - 1) / 2))


def test_layers_are_computed_in_mixed_precision():
    model = models.mixed_precision(NNX)
    logits = read(model)[0]["dense_1"].output
    close(logits, model.apply(PARAMS, X))
    close(model.call(PARAMS, "dense_1", model.call(PARAMS, "encode", x=X)), logits)
    assert np.abs(logits - by_hand()[0]["dense_1"].output).max() > 1e-3


def test_the_layers_of_a_part_include_its_matrices_also_under_a_loss_of_the_users():
    part = models.lora(MLP, PARAMS, rank=1, alpha=1.0, at="dense_0")
    params = {"dense_0": {"a": X[:4, :1], "b": X[:1]}}

    def own_loss(params, batch, key):
        return models.cross_entropy_of(part.apply(params, batch["x"]), batch["y"])

    close(read(part, params, loss=own_loss), by_hand(params=jax.tree.map(np.asarray, part.merged(params))))


def test_a_loss_of_gradients_may_read_other_layers_and_is_differentiable():
    def penalty(params):
        found = batch_of(MLP, params).layer_gradients(
            "dense_0", lambda batch: batch.layers["dense_1"].input.sum(1) ** 2
        )
        return jnp.sum(found["dense_0"].input ** 2)

    def plain(params):
        bias = params["dense_0"]["bias"][None]

        def total(x):
            return jnp.sum(REAL * jax.nn.relu(x @ params["dense_0"]["kernel"] + bias).sum(1) ** 2)

        return jnp.sum(jax.grad(total)(X) ** 2)

    close(jax.jit(jax.grad(penalty))(PARAMS), jax.jit(jax.grad(plain))(PARAMS))


@pytest.mark.parametrize("model", [NNX, LINEN], ids=["nnx", "linen"])
def test_outputs_and_methods_get_standardised_inputs_and_other_arguments_as_they_are(model):
    def results(params):
        batch = batch_of(models.standardised(model, 1.0, 2.0), params)
        code = batch.call("encode")
        return code, batch.call("encode", batch["x"]), batch.outputs["code"], batch.call("dense_1", code)

    code, logits = by_hand((X - 1) / 2)[0]["dense_1"]
    close(jax.jit(results)(PARAMS), (code, code, code, logits))


@pytest.mark.parametrize(
    "loss",
    [
        lambda batch: batch.layers["norm"].output.sum(1),
        lambda batch: batch.loss + batch.layers["Dense_0"].input.sum(1),
        lambda batch: batch.call("norm", 1 * X).sum(1),
    ],
)
def test_any_loss_moves_running_statistics_once_by_the_real_rows(loss):
    @in_a_step
    def gradient(params):
        return statistics.vjp(lambda params: loss(batch_of(NORMALISED, params, KEY)).sum(), params)[1](1.0)[0]

    params = jax.tree.map(lambda x: np.zeros(x.shape, "f"), jax.eval_shape(NORMALISED.init, KEY))
    close(jax.jit(gradient)(params)["batch_stats"].value["norm"]["mean"], -0.5 * X[:4].mean(0))


def test_layers_have_the_dropout_of_the_logits():
    def both(key):
        batch = batch_of(NORMALISED, NORMALISED.init(key), key)
        return batch.logits, batch.layers["Dense_0"].output, batch.layers["Dropout_0"].output

    logits, output, dropped = jax.jit(both)(KEY)
    close(logits, output)
    assert np.any(dropped == 0)


@pytest.mark.parametrize("layers_first", [False, True])
def test_a_loss_on_layers_adds_no_product_to_the_gradient(layers_first):
    def with_layers(batch):
        first = batch.layers["dense_0"].output if layers_first else None
        return batch.loss + (first if layers_first else batch.layers["dense_0"].output).sum(1)

    def products(loss):
        gradient = jax.jit(in_a_step(jax.grad(lambda params: in_one_pass(loss, batch_of(LINEN, params)).sum())))
        return gradient.lower(PARAMS).as_text().count("dot_general")

    assert products(with_layers) == products(lambda batch: batch.loss)


def test_a_program_has_no_labels_after_its_layers_were_read():
    model = models.Model(None, jax.jit(MLP.apply))
    assert "jfed_label" not in str(jax.make_jaxpr(lambda: dict(model.layers(PARAMS, X)))())
    assert "jfed_label" not in bodies.primitives(jax.make_jaxpr(model.apply)(PARAMS, X, None).jaxpr)


@pytest.mark.parametrize(
    "model",
    [models.lenet_gn((4, 4, 1)), models.resnet10((4, 4, 1), norm="batch"), models.chain(models.mlp(16, 4), NNX)],
    ids=["lenet", "resnet", "chain"],
)
def test_each_kernel_names_a_layer_with_its_numbers_of_inputs_and_outputs(model):
    params = jax.eval_shape(model.init, KEY)
    layers = jax.eval_shape(lambda params: dict(model.layers(params, np.ones((2, 4, 4, 1), "f"), KEY)), params)
    for path, x in tree.by_path(params).items():
        if path.endswith("/kernel"):
            assert tuple(side.shape[-1] for side in layers[path.removesuffix("/kernel")]) == x.shape[-2:]


def test_a_dense_layer_of_jfed_is_called_by_its_path():
    features, logits = by_hand()[0]["dense_1"]
    close(MLP.call(PARAMS, "dense_1", features), logits)


class Repeated(linen.Module):
    how: object

    @linen.compact
    def __call__(self, x):
        return self.how(linen.Dense(4, name="inner"), x)


def repeated(how):
    model = models.from_linen(Repeated(how), X)
    return model.layers({"inner": PARAMS["dense_0"]}, X)["inner"]


def test_each_call_of_a_layer_has_a_name_and_a_gradient():
    model, weights = models.from_linen(Repeated(lambda layer, x: layer(layer(x))), X), PARAMS["dense_0"]
    layers = model.layers({"inner": weights}, X)
    gradients = layers.gradients(["inner#0", "inner#1", "inner"], lambda y: y.sum(1))
    assert list(layers) == ["inner"]
    close(layers["inner#0"].input, X)
    close(layers["inner#1"].input, layers["inner#0"].output)
    close(gradients["inner#0"].output, np.ones((len(X), 4)) @ weights["kernel"].T)
    close((gradients["inner#1"].output, gradients["inner"].output), (np.ones((len(X), 4)),) * 2)


def test_a_layer_that_is_called_twice_gives_its_last_call():
    close(repeated(lambda layer, x: layer(layer(x))).input, by_hand()[0]["dense_0"].output)


def twice(params, batch, key):
    return (MLP.apply(params, X) * MLP.apply(params, 2 * X)).sum(1)


@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        (lambda: MLP.layers(PARAMS, X)["dense_2"], "no such layer.*dense_1, dense_0"),
        (lambda: models.from_pair(None, jnp.add).layers(X, X)["dense_0"], "names no layers"),
        (lambda: repeated(lambda layer, x: jax.vmap(layer)(x)), "inside a scan"),
        (lambda: repeated(lambda layer, x: jax.lax.map(layer, layer(x))), "inside a scan"),
        (lambda: batch_of(MLP, loss=twice).layer_gradients("dense_0"), "exactly once"),
        (lambda: batch_of(MLP).layer_gradients("dense_0", lambda batch: batch.loss.mean()), "each example"),
        (lambda: batch_of(NNX).call("encoder"), "no such method.*encode"),
        (lambda: batch_of(LINEN).call("encoder"), "no such method.*encode"),
        (lambda: batch_of(MLP).call("encode"), "dense layer"),
        (lambda: NNX.call(PARAMS, "encode", np.zeros((1, 2, 4), np.uint8)), "x=images"),
        (lambda: models.Model(None, functools.wraps(NNX.apply)(lambda *_: 0)).call(PARAMS, "encode"), "bypass"),
        (lambda: models.from_linen(Linen(), X, output="mu").apply(PARAMS, X), "'code': .5, 4."),
    ],
)
def test_what_cannot_be_read_is_refused(mistake, words):
    with pytest.raises(ValueError, match=words):
        jax.eval_shape(mistake)


@pytest.mark.parametrize("make", [lambda: Nnx(nnx.Rngs(0)), Linen], ids=["nnx", "linen"])
def test_a_comparison_takes_the_logits_among_the_outputs_of_a_bare_module(make):
    module, examples = make(), {"x": X, "y": Y}
    model = blueprints.built(blueprints.blueprint(module, examples, examples), module)
    close(jax.jit(model.apply)(PARAMS, X), by_hand()[0]["dense_1"].output)
    assert jax.tree.map(np.shape, jax.eval_shape(model.init, KEY)) == jax.tree.map(np.shape, PARAMS)


def test_a_method_of_the_module_is_no_attribute_and_the_error_names_the_way():
    with pytest.raises(AttributeError, match=r"model.call\(params, 'encode'"):
        NNX.encode(X)
