"""The zoo is jax alone, starts where it started when it was made of flax modules, and can be a part of them."""

import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import models
from jfed.models import modules, sequence_modules
from jfed.models.recurrent import gru_cell

TEXT = {"embedding": 3, "hidden": 4}
TRANSFORMER = {"width": 8, "heads": 2, "context": 9, "dropout": 0.5}
slow = pytest.mark.slow


# A weighted sum of the initial parameters for `key(3)`, from the flax modules of version 0.1.0.
@pytest.mark.parametrize(
    ("model", "expected"),
    [
        (models.logistic_regression(60, 10), 0.632868),
        pytest.param(models.two_nn(), 20.24497, marks=slow),
        pytest.param(models.fedavg_cnn(), 5.549462, marks=slow),
        pytest.param(models.lenet_gn(), -0.537746, marks=slow),
        pytest.param(models.char_lstm(11, **TEXT), 7.478084, marks=slow),
        pytest.param(models.char_gru(11, **TEXT, layers=2), 10.201586, marks=slow),
        pytest.param(models.transformer(11, **TRANSFORMER, layers=2), 7.242895, marks=slow),
    ],
)
def test_initial_parameters_stay_those_of_version_0_1_0(model, expected):
    leaves = map(np.asarray, jax.tree.leaves(model.init(jax.random.key(3))))
    found = sum(np.vdot(np.sin(np.arange(leaf.size)), leaf.ravel()) for leaf in leaves)
    np.testing.assert_allclose(found, expected, rtol=1e-4)


FLAX = {
    "mlp": (models.mlp(6, 4, 3), modules.MLP, (6, 4, 3), {}, jnp.ones((2, 3, 2))),
    "conv net": (
        *(models.lenet_gn((4, 4, 1), 3), modules.ConvNet),
        *(((4, 4, 1), (16, 32), (64,), 3), {"groups": 8}, jnp.ones((2, 4, 4, 1))),
    ),
    "recurrent": (
        *(models.char_gru(11, **TEXT), sequence_modules.CharRNN, (11,)),
        *({**TEXT, "layers": 1, "cell": gru_cell, "gates": 3, "num_states": 1}, jnp.ones((2, 5), int)),
    ),
    "transformer": (
        *(models.transformer(11, **TRANSFORMER, layers=1), sequence_modules.Transformer),
        *((11,), {**TRANSFORMER, "layers": 1}, jnp.ones((2, 5), int)),
    ),
}


def of_flax(name):
    _, kind, sizes, options, _ = FLAX[name]
    return models.from_nnx(lambda rngs: kind(*sizes, **options, rngs=rngs))


@pytest.mark.parametrize(
    "name", ["mlp", "transformer", *(pytest.param(n, marks=slow) for n in ("conv net", "recurrent"))]
)
def test_the_flax_modules_compute_what_the_models_compute(name):
    ours, *_, x = FLAX[name]
    theirs, key = of_flax(name), jax.random.key(0)
    shapes, rng = jax.eval_shape(ours.init, key), np.random.default_rng(0)
    assert jax.tree.map(jnp.shape, shapes) == jax.tree.map(jnp.shape, jax.eval_shape(theirs.init, key))
    params = jax.tree.map(lambda leaf: 0.3 * rng.normal(size=leaf.shape).astype(np.float32), shapes)
    found, expected = jax.jit(lambda params: (theirs.apply(params, x), ours.apply(params, x)))(params)
    np.testing.assert_allclose(found, expected, atol=1e-4)


@pytest.mark.parametrize("name", FLAX)
def test_the_parts_of_flax_modules_are_layers_and_two_modules_are_equal_pytrees(name):
    _, kind, sizes, options, x = FLAX[name]
    nnx = modules.nnx
    net, other = (nnx.eval_shape(lambda: kind(*sizes, **options, rngs=nnx.Rngs(0))) for _ in range(2))
    assert all(callable(part) for _, part in nnx.iter_graph(net) if isinstance(part, nnx.Module))
    assert nnx.graphdef(net) == nnx.graphdef(other)
    params = jax.eval_shape(FLAX[name][0].init, jax.random.key(0))
    assert jax.eval_shape(net.apply, params, x).shape[0] == 2


@slow
@pytest.mark.parametrize("name", FLAX)
def test_the_flax_modules_start_from_the_same_parameters(name):
    key = jax.random.key(0)
    jax.tree.map(np.testing.assert_array_equal, FLAX[name][0].init(key), jax.jit(of_flax(name).init)(key))


class Larger(modules.nnx.Module):
    def __init__(self, rngs):
        self.block = sequence_modules.Block(8, 2, 0.5, rngs=rngs)
        self.layer = sequence_modules.RecurrentLayer(8, 3, cell=gru_cell, gates=3, num_states=1, rngs=rngs)

    def __call__(self, x):
        return self.layer(self.layer.project(jnp.swapaxes(self.block(x), 0, 1)))


def test_a_block_and_a_recurrent_layer_are_parts_of_larger_modules_with_dropout_in_training():
    model, rng = models.from_nnx(Larger), np.random.default_rng(0)
    params = jax.eval_shape(model.init, jax.random.key(0))
    params = jax.tree.map(lambda leaf: rng.normal(size=leaf.shape).astype(np.float32), params)
    x, apply = rng.normal(size=(2, 5, 8)).astype(np.float32), jax.jit(model.apply)
    a, b = (apply(params, x, jax.random.key(seed)) for seed in (0, 1))
    assert a.shape == (5, 2, 3) and not np.allclose(a, b)
    assert "random_bits" not in str(jax.make_jaxpr(model.apply)(params, x))


@slow
def test_models_and_training_need_no_flax():
    code = """
import sys
sys.modules["flax"] = None
import jax, optax
from jfed import algorithms, data, local, models, run, sampling
for model in (models.two_nn(4, 2), models.lenet_gn((4, 4, 1)), models.char_lstm(5)):
    jax.eval_shape(model.init, jax.random.key(0))
train, _ = data.fashion_small()
loss = models.cross_entropy(models.two_nn())
params = jax.eval_shape(models.two_nn().init, jax.random.key(0))
print(jax.eval_shape(loss, params, jax.tree.map(lambda a: a[:3], train)).shape)
"""
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert ran.stdout == "(3,)\n", ran.stderr
