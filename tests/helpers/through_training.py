"""A model's loss after two rounds of FedAvg, as a function of the rate, the first model and the clients' weights."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from helpers.derivatives import as_float64, moved
from jfed import algorithms, core, data, local, models, run, tree

SIZES, BATCH, RATE, KEY = [4, 12, 8], 4, 0.1, jax.random.key(0)


def examples_of(x, labels=()):
    """Three clients' examples with inputs of some shape, or with tokens if `labels` has a length."""
    rng, rows = np.random.default_rng(0), sum(SIZES)
    x = rng.integers(0, 3, (rows, *x)) if labels else rng.normal(size=(rows, *x))
    return {"x": x, "y": rng.integers(0, 3, (rows, *labels))}


def for_key(params, key):
    """In training, the gradient at running statistics is refused."""
    return params if key is None else tree.with_running(params, of=jax.lax.stop_gradient(params))


def in_training(model, params, examples):
    return models.cross_entropy(model)(for_key(params, KEY), examples, KEY).mean()


def in_evaluation(model, params, examples):
    return optax.softmax_cross_entropy_with_integer_labels(model.apply(params, examples["x"]), examples["y"]).mean()


def by_evaluate(model, params, examples):
    return run.evaluate(models.metrics(model), params, examples, batch_size=4)["loss"]


def all_three(model, params, examples):
    """Each treats running statistics in its own way."""
    return sum(loss(model, params, examples) for loss in (in_training, in_evaluation, by_evaluate))


def first_of(model):
    return as_float64(model.init(KEY))


def weights_of(change):
    return jnp.asarray(SIZES) * moved(jnp.ones(len(SIZES)), change)


def after_training(model, first, examples, client_map, changes, objective=all_three):
    of_rate, of_model, of_weights = changes
    work = local.sgd(models.cross_entropy(model), optax.sgd(RATE + of_rate), batch_size=BATCH, shuffle=False)
    method, population = algorithms.fedavg(work, client_map=client_map), data.population(examples, SIZES)

    def sampler(population, key, t):
        cohort = core.make_cohort(population, jnp.arange(len(SIZES)), steps=work.steps)
        return cohort._replace(weight=weights_of(of_weights))

    state, _ = run.scan_rounds(method, sampler, population, method.init(moved(first, of_model / 10)), KEY, rounds=2)
    return objective(model, method.params(state), jax.tree.map(jnp.asarray, examples))
