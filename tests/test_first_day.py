"""What a newcomer mixes up ends in one line with the cure; what a newcomer writes by hand is quick."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from problem import cohort_of

from jfed import algorithms, data, gossip, local, models, run, sampling

KEY = jax.random.key(0)
WORK = local.sgd(problem.loss, optax.sgd(0.1), batch_size=4)
FEDAVG = algorithms.fedavg(WORK)
STATE = FEDAVG.init(problem.PARAMS)
SAMPLER = sampling.full(steps=WORK.steps)
ROWS = problem.POPULATION.examples


def rounds(state=STATE, key=KEY, population=problem.POPULATION):
    return run.scan_rounds(FEDAVG, SAMPLER, population, state, key, rounds=1)


def confusion(params, batch):
    return {"confusion": (jnp.ones((len(batch["y"]), 3, 3)), jnp.ones(len(batch["y"])))}


def dpsgd(work):
    return gossip.dpsgd(work, gossip.topology.ring(problem.CLIENTS))


MISTAKES = {
    "params for a state": (lambda: rounds(problem.PARAMS), "it must be what method.init(params) made"),
    "a state for params": (lambda: run.evaluate(problem.metrics, STATE, ROWS), "pass method.params(state)"),
    "a seed for a key": (lambda: rounds(key=3), "jax.random.key(3)"),
    "a pair for examples": (
        lambda: rounds(population=data.population((ROWS["x"], ROWS["y"]), problem.SIZES)),
        'make them {"x": ..., "y": ...}',
    ),
    "a population for examples": (
        lambda: run.evaluate(problem.metrics, problem.PARAMS, problem.POPULATION),
        "population.examples",
    ),
    "no examples": (
        lambda: run.evaluate(problem.metrics, problem.PARAMS, jax.tree.map(lambda x: x[:0], ROWS)),
        "nothing to evaluate on",
    ),
    "a matrix for a metric": (lambda: run.evaluate(confusion, problem.PARAMS, ROWS), "give both one shape"),
    "another network's params": (
        lambda: jax.eval_shape(lambda: models.mlp(4, 5, 3).apply(models.mlp(4, 3).init(KEY), ROWS["x"])),
        "make them with this model's init",
    ),
    "one logit for two classes": (
        lambda: jax.eval_shape(lambda: models.cross_entropy(models.mlp(4, 1))(models.mlp(4, 1).init(KEY), ROWS)),
        "give two classes two logits",
    ),
    "a server for FedAvg": (lambda: algorithms.fedavg(WORK, server=optax.adam(0.1)), "use federated(work, ...)"),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_of_the_first_day_is_named_with_its_cure(name):
    make, cure = MISTAKES[name]
    with pytest.raises(ValueError, match=re.escape(cure)):
        make()


@pytest.mark.parametrize("make", [algorithms.fedavg, pytest.param(dpsgd, marks=pytest.mark.slow)])
def test_a_loop_of_ones_own_compiles_a_round_once(make):
    work = local.gradient(problem.loss)
    method, everyone = make(work), cohort_of(range(problem.CLIENTS), work)
    state = method.init(problem.PARAMS)
    for t in range(3):
        state, _ = method.round(state, everyone, jax.random.fold_in(KEY, t))
    assert method.round._cache_size() == 1


def test_losses_of_the_kit_keep_double_precision():
    with jax.enable_x64(True) if hasattr(jax, "enable_x64") else jax.experimental.enable_x64():
        model = models.from_pair(lambda key: jnp.zeros((4, 3)), lambda w, x: x @ w)
        batch = {"x": np.random.default_rng(0).normal(size=(5, 4)), "y": np.arange(5) % 3}
        assert jax.eval_shape(models.cross_entropy(model), np.ones((4, 3)), batch).dtype == jnp.float64
        batch["y"] = np.ones((5, 3))
        assert jax.eval_shape(models.squared_error(model), np.ones((4, 3)), batch).dtype == jnp.float64


@pytest.mark.parametrize(
    ("change", "cure"),
    [
        (lambda values: values.mean(), "leave out the mean over the batch"),
        (lambda values: values[:, None], r"take \[:, 0\]"),
        (lambda values: values[:, None] - values[None], "reshape labels that broadcast"),
        (lambda values: (values, values > 1), "a loss returns nothing else"),
        (lambda values: (values, {"logits": values}), "return nothing else"),
    ],
)
def test_a_loss_of_another_shape_is_told_what_to_change(change, cure):
    work = local.sgd(lambda params, batch, key: change(problem.loss(params, batch, key)), optax.sgd(0.1), batch_size=4)
    fedavg = algorithms.fedavg(work)
    with pytest.raises(ValueError, match=cure):
        jax.eval_shape(fedavg.round, STATE, cohort_of([0, 1], work), KEY)
