"""A loss over a large vocabulary goes through a trained last layer in chunks, in any model that ends in one."""

import contextlib
import functools

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import mesh, models, parallel
from jfed.models import _vocabulary

KEY, SIZE = jax.random.key(0), 8300  # whose last chunk is short
GEMMA = {"model_type": "gemma2", "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "head_dim": 4}


class Own(nn.Module):
    size: int
    end: str

    @nn.compact
    def __call__(self, x):
        embed = nn.Embed(self.size, 8)
        h = jnp.tanh(nn.Dense(8)(embed(x)))
        self.sow("losses", "size", jnp.mean(h**2))
        if self.end == "tied":
            return embed.attend(h)
        logits = nn.Dense(self.size, bias_init=nn.initializers.normal(1.0))(h.reshape(-1, 8)).reshape(*x.shape, -1)
        return jnp.tanh(logits) if self.end == "capped" else logits


def own(end, size):
    return models.from_linen(Own(size, end), np.zeros((1, 4), int))


def transformer(size):
    return models.transformer(size, width=8, layers=2, heads=2, context=128)


MODELS = {
    "transformer": transformer,
    "in mixed precision": lambda size: models.mixed_precision(transformer(size)),
    "Gemma, whose logits are capped": lambda size: models.from_config(
        GEMMA | {"num_attention_heads": 2, "vocab_size": size}
    ),
    "Linen, tied": functools.partial(own, "tied"),
    "Linen, reshaped": functools.partial(own, "dense"),
}
TOKENS = np.random.default_rng(0).integers(SIZE - 300, SIZE, (4, 7)) % np.array([SIZE, 9, 5000, SIZE])[:, None]
BATCH = {"x": TOKENS[:, :-1], "y": TOKENS[:, 1:]}


def plain(model, params):
    logits, sown = models.with_auxiliary_loss(model.apply)(params, BATCH["x"], KEY)
    return optax.softmax_cross_entropy_with_integer_labels(logits, BATCH["y"]).mean() + sown


@pytest.mark.parametrize("name", cases("Linen, reshaped", further=[*list(MODELS)[:-1], "no dense end"]))
def test_the_loss_its_derivatives_and_the_metrics_are_those_of_all_logits(name, monkeypatch):
    monkeypatch.setattr(_vocabulary, "_MANY", 1)
    model = own("capped", SIZE) if name == "no dense end" else MODELS[name](SIZE)
    params, loss = jax.tree.map(lambda x: 3 * x + 0.01, model.init(KEY)), models.cross_entropy(model)

    @functools.partial(jax.jit, static_argnums=0)
    def results(function, params):
        return jax.jvp(jax.value_and_grad(function), (params,), (params,))

    found, expected = (results(f, params) for f in (lambda w: loss(w, BATCH, KEY).mean(), lambda w: plain(model, w)))
    tolerance = 0.03 if "precision" in name else 2e-4
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(x, y, atol=tolerance * (np.abs(y).max() + 1e-2))
    best = model.apply(params, BATCH["x"]).argmax(-1)
    assert models.metrics(model)(params, BATCH | {"y": best})["accuracy"][0].sum() == best.size


@pytest.mark.parametrize("is_explicit", cases(False, further=[True]))
def test_a_bias_may_rule_out_tokens_and_a_batch_may_have_an_explicit_axis(is_explicit, monkeypatch):
    monkeypatch.setattr(_vocabulary, "_MANY", 1)
    bias = np.where(np.arange(SIZE) < 3000, -np.inf, 0).astype(np.float32)
    model = models.from_pair(
        lambda key: jax.random.normal(key, (8, SIZE)), lambda w, x: jax.nn.one_hot(x, 8) @ w + bias[None, None]
    )
    batch = {"x": BATCH["x"] % 8, "y": np.maximum(BATCH["y"], 3000)}
    if is_explicit:
        devices = jax.make_mesh((2,), ("data",), axis_types=(jax.sharding.AxisType.Explicit,))
        batch = jax.device_put(batch, jax.NamedSharding(devices, jax.P("data")))
    both = jax.jit(jax.value_and_grad(lambda w, batch: models.cross_entropy(model)(w, batch).mean()))
    with jax.set_mesh(devices) if is_explicit else contextlib.nullcontext():
        loss, gradient = both(model.init(KEY), batch)
    assert loss == pytest.approx(np.log(SIZE - 3000) + 0.5, abs=0.6) and np.isfinite(gradient).all()


@pytest.mark.parametrize("size", cases(50_257, further=[16_384]))
@pytest.mark.parametrize("name", cases("transformer", further=list(MODELS)[1:]))
def test_a_gradient_holds_less_than_a_quarter_of_all_logits(name, size):
    model, batch = MODELS[name](size), dict.fromkeys("xy", np.zeros((32, 128), np.int32))
    gradient = jax.jit(jax.grad(lambda params, batch: models.cross_entropy(model)(params, batch, KEY).mean()))
    program = gradient.lower(jax.eval_shape(model.init, KEY), batch).compile()
    assert program.memory_analysis().temp_size_in_bytes < 0.25 * 4 * batch["x"].size * size


@pytest.mark.parametrize("sizes", cases(further=[{"data": 2}, {"pipe": 2}, {"data": 2, "tensor": 2}]))
@pytest.mark.parametrize("name", ["transformer", "Gemma, whose logits are capped"])
def test_a_step_on_a_mesh_goes_through_the_chunks_too(name, sizes, monkeypatch):
    monkeypatch.setattr(_vocabulary, "_MANY", 1)
    model, devices = MODELS[name](SIZE), mesh.make(tuple(sizes.values()), tuple(sizes))
    options = {"microbatches": 2, "fully_sharded": "data" in sizes, "batch": BATCH}
    method, params = parallel.on_mesh(model, optax.sgd(1.0), mesh=devices, **options), model.init(KEY)
    state, _ = jax.jit(method.round)(method.init(params), BATCH, KEY)
    expected = jax.tree.map(jnp.subtract, params, jax.grad(plain, 1)(model, params))
    chex.assert_trees_all_close(method.params(state), expected, atol=1e-4)
