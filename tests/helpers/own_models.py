"""Models as users write them, with a batch each, and their training on one device in a plain loop."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from helpers.steps import in_a_step
from jfed import mesh, models, parallel, statistics

ADAM = optax.adam(1e-3, eps=1e-4)  # with the usual eps, a gradient that is 0 but for rounding gives a whole step
RNG = np.random.default_rng(0)
ROWS = {"x": RNG.normal(size=(16, 12)).astype("float32"), "y": RNG.integers(0, 3, 16)}
IMAGES = {"x": RNG.normal(size=(16, 8, 8, 3)).astype("float32"), "y": ROWS["y"]}
TOKENS = {"x": RNG.integers(0, 32, (16, 6)), "y": RNG.integers(0, 32, (16, 6))}
MESHES = {
    "data": ({"data": 4}, {}),
    "fsdp": ({"data": 4}, {"fully_sharded": True}),
    "tensor": ({"tensor": 4}, {}),
    "pipe": ({"pipe": 4}, {"fill": np.nan}),
    "2x2x2": ({"data": 2, "pipe": 2, "tensor": 2}, {"fully_sharded": True, "fill": np.nan}),
}


class Small(nn.Module):
    """Has a skip connection, a tied weight, dropout, running statistics, and whole numbers that cross cuts."""

    @nn.compact
    def __call__(self, x, train=False):
        tied = nn.Dense(12, name="tied")
        first = jnp.tanh(tied(x))
        largest = first.argmax(1, keepdims=True)
        h = nn.relu(nn.BatchNorm(not train, name="norm")(nn.Dense(16, use_bias=False, name="up")(first)))
        h = nn.Dense(12, name="down")(nn.Dropout(0.25, deterministic=not train)(h))
        return nn.Dense(3, name="head")(tied(h + first) + jnp.take_along_axis(h, largest, 1))


class UNet(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        skips = []
        for channels in (4, 8):
            skips.append(nn.relu(nn.BatchNorm(not train)(nn.Conv(channels, (3, 3), use_bias=False)(x))))
            x = nn.max_pool(skips[-1], (2, 2), (2, 2))
        for channels in (8, 4):
            x = nn.ConvTranspose(channels, (2, 2), (2, 2))(nn.relu(nn.Conv(2 * channels, (3, 3))(x)))
            x = nn.relu(nn.Conv(channels, (3, 3))(jnp.concatenate([x, skips.pop()], -1)))
        return nn.Dense(3)(nn.relu(nn.Dense(16)(x.reshape(len(x), -1))))


class Block(nn.Module):
    train: bool

    @nn.compact
    def __call__(self, h, mask):
        attention = nn.MultiHeadDotProductAttention(4, use_bias=False, dropout_rate=0.1, deterministic=not self.train)
        h = h + attention(nn.LayerNorm()(h), mask=mask)
        return h + nn.Dense(h.shape[-1], name="down")(
            nn.gelu(nn.Dense(4 * h.shape[-1], name="up")(nn.LayerNorm()(h)))
        ), None


class Transformer(nn.Module):
    layers: int = 2
    width: int = 16
    in_a_loop: bool = False

    @nn.compact
    def __call__(self, x, train=False):
        embedding, mask = nn.Embed(32, self.width, name="tokens"), nn.make_causal_mask(x)
        h = embedding(x) + self.param("positions", nn.initializers.normal(), (1, x.shape[1], self.width))
        if self.in_a_loop:
            options = {"variable_axes": {"params": 0}, "split_rngs": {"params": True, "dropout": True}}
            h, _ = nn.scan(nn.remat(Block), in_axes=nn.broadcast, length=self.layers, **options)(train, name="blocks")(
                h, mask
            )
        else:
            for i in range(self.layers):
                h, _ = Block(train, name=f"block_{i}")(h, mask)
        return embedding.attend(nn.LayerNorm()(h))


class Recurrent(nn.Module):
    @nn.compact
    def __call__(self, x):
        h = nn.Embed(32, 8)(x)
        for _ in range(2):
            h = nn.RNN(nn.OptimizedLSTMCell(12))(h)
        return nn.Dense(32)(h)


def linen(module, batch):
    return models.from_linen(module, batch["x"][:2]), batch


def in_equinox():
    eqx = pytest.importorskip("equinox")

    def parts(key):
        return eqx.partition(eqx.nn.MLP(12, 3, 16, 3, key=key), eqx.is_array)

    static = parts(jax.random.key(0))[1]
    return models.from_pair(lambda key: parts(key)[0], lambda params, x: jax.vmap(eqx.combine(params, static))(x)), ROWS


MODELS = {
    "small": lambda: linen(Small(), ROWS),
    "U-Net": lambda: linen(UNet(), IMAGES),
    "transformer": lambda: linen(Transformer(), TOKENS),
    "scanned transformer": lambda: linen(Transformer(in_a_loop=True), TOKENS),
    "LSTM": lambda: linen(Recurrent(), TOKENS),
    "jfed's transformer": lambda: (models.transformer(32, width=16, layers=2, heads=4, context=6), TOKENS),
    "Equinox": in_equinox,
}


@functools.cache
def model_of(name):
    return MODELS[name]()


def on_one_device(model, batch, optimizer=ADAM, *, steps=3, microbatches=2):
    """The parameters after some steps, and the last loss."""
    loss, params = models.cross_entropy(model), model.init(jax.random.key(0))
    of_microbatch = jax.jit(in_a_step(jax.value_and_grad(lambda *given: loss(*given).mean())))
    optimizer = statistics.with_running_statistics(optimizer)
    state, update = optimizer.init(params), jax.jit(in_a_step(optimizer.update))
    for step in range(steps):
        parts = [{name: np.split(x, microbatches)[i] for name, x in batch.items()} for i in range(microbatches)]
        each = [
            of_microbatch(params, part, jax.random.fold_in(jax.random.key(step), i)) for i, part in enumerate(parts)
        ]
        value, gradient = jax.tree.map(lambda *terms: np.mean(terms, 0), *each)
        updates, state = update(gradient, state, params, value=value)
        params = jax.tree.map(np.add, params, updates)
    return params, value


def method_of(model, batch, sizes, optimizer=ADAM, **options):
    devices = mesh.make(tuple(sizes.values()), tuple(sizes))
    return parallel.on_mesh(model, optimizer, mesh=devices, batch=batch, **{"microbatches": 2} | options)


def trained(method, state, batch, steps=range(3)):
    step = jax.jit(method.round)
    for number in steps:
        state, metrics = step(state, batch, jax.random.key(number))
    assert step._cache_size() == 1
    return state, metrics["loss"]


def assert_close(params, expected, tolerance=1e-5):
    assert jax.tree.structure(params) == jax.tree.structure(expected)
    for (path, x), right in zip(jax.tree.leaves_with_path(params), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(x, right, rtol=0, atol=tolerance, err_msg=jax.tree_util.keystr(path), strict=True)


def assert_trains_as_one_device(model, batch, sizes, optimizer=ADAM, expected=None, tolerance=1e-5, **options):
    method = method_of(model, batch, sizes, optimizer, **options)
    state, loss = trained(method, method.init(model.init(jax.random.key(0))), batch)
    params, value = expected or on_one_device(model, batch, optimizer, microbatches=options.get("microbatches", 2))
    assert_close(method.params(state), params, tolerance)
    assert loss == pytest.approx(value, rel=1e-5)
    return method, state
