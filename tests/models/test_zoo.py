"""The zoo is jax alone, starts where it started when it was made of flax modules, and can be a part of them."""

import subprocess
import sys

import jax
import numpy as np
import pytest

from jfed import models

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
