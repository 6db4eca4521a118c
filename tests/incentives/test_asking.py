"""Which labels to ask for."""

import jax
import numpy as np
import optax
import problem
import pytest
from helpers.float64 import enable_x64

from jfed import data, incentives, local, models, vertical
from jfed.clients import vectorised

KEY = jax.random.key(1)


@pytest.mark.parametrize("kind", ["entropy", "margin", "least"])
def test_doubt_is_least_for_one_class_and_greatest_for_none(kind):
    found = np.asarray(incentives.uncertainty(np.array([[30.0, 0, 0], [1, 0, 0], [0, 0, 0]], np.float32), kind=kind))
    assert found[0] == pytest.approx(0, abs=1e-5) and found[0] < found[1] < found[2]


def test_own_uncertainty_is_that_of_the_model_a_client_would_send():
    work = local.full_batch(problem.loss, optax.sgd(0.5), epochs=1)
    arguments = work, problem.logits, problem.POPULATION, problem.PARAMS, KEY
    found = incentives.own_uncertainty(*arguments, client_map=vectorised(max_steps=1))
    rows = problem.examples_of(3)
    start = jax.tree.map(lambda x: np.asarray(x, float), problem.PARAMS)
    own = jax.tree.map(lambda w, g: w - 0.5 * g, start, problem.numpy_gradient(start, rows["x"], rows["y"]))
    expected = incentives.uncertainty(problem.logits(own, rows["x"]))
    np.testing.assert_allclose(found[np.asarray(data.owner(problem.POPULATION)) == 3], expected, atol=1e-5)
    chosen = incentives.most_uncertain(found, problem.POPULATION, 2)
    assert chosen.sum() == np.minimum(problem.SIZES, 2).sum()
    with pytest.raises(ValueError, match="the uncertainty of row 0 is NaN"):
        incentives.most_uncertain(np.nan * found, problem.POPULATION, 2)


def test_a_split_network_is_uncertain_about_people_whom_its_party_lacks():
    scaled = models.from_pair(lambda key: np.float32(1), lambda w, x: w * x)
    net = vertical.split({"bank": scaled}, scaled)
    rows = {"bank": 30 * np.eye(2, dtype=np.float32), "y": np.arange(2), "present": {"bank": np.array([True, False])}}
    work, params = local.full_batch(net.loss, optax.sgd(0.0)), net.init(KEY)
    found = incentives.own_uncertainty(
        work, net.apply, data.population(rows, [2]), params, KEY, client_map=vectorised()
    )
    np.testing.assert_allclose(found, [0, np.log(2)], atol=1e-6)
    with pytest.raises(ValueError, match="has its own loss. Use model.loss"):
        models.cross_entropy(net)(params, rows)


def test_confident_logits_of_half_precision_keep_their_order():
    found = incentives.uncertainty(np.array([[9, 0], [10, 0]], np.float16), kind="least")
    np.testing.assert_allclose(found, np.exp([-9, -10]), rtol=0.01)


@pytest.mark.slow
def test_uncertainties_of_a_float64_model_stay_float64():
    work = local.full_batch(problem.loss, optax.sgd(0.5), epochs=1)
    with enable_x64():
        params = jax.tree.map(np.float64, problem.PARAMS)
        arguments = work, problem.logits, problem.POPULATION, params, KEY
        found = incentives.own_uncertainty(*arguments, client_map=vectorised(max_steps=1))
    assert np.any(found != np.float32(found))
