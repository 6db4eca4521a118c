"""What a newcomer mixes up ends in one line with the cure; what a newcomer writes by hand is quick."""

import inspect
import pydoc
import re
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from problem import cohort_of

from jfed import algorithms, compress, core, data, gossip, local, models, run, sampling, systems, vertical
from jfed.parallel import layers

KEY = jax.random.key(0)
WORK = local.sgd(problem.loss, optax.sgd(0.1), batch_size=4)
FEDAVG = algorithms.fedavg(WORK)
STATE = FEDAVG.init(problem.PARAMS)
SAMPLER = sampling.full(steps=WORK.steps)
ROWS = problem.POPULATION.examples
MODEL = models.mlp(4, 3)
LOSS, METRICS = models.cross_entropy(MODEL), models.metrics(MODEL)
X, Y = np.zeros((6, 4), np.float32), np.arange(6, dtype=np.int32) % 3
ONE_HOT = np.eye(3, dtype=np.float32)[Y]


def rounds(state=STATE, key=KEY, population=problem.POPULATION, method=FEDAVG, sampler=SAMPLER):
    return run.scan_rounds(method, sampler, population, state, key, rounds=1)


def zeros(model):
    return jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), jax.eval_shape(model.init, KEY))


def train(model=MODEL, loss=None, examples=None):
    """Traces a round on clients that have values, without compiling it."""
    clients = data.population({"x": X, "y": Y} if examples is None else examples, [2, 4])
    method = algorithms.fedavg(local.sgd(loss or models.cross_entropy(model), optax.sgd(0.1), batch_size=4))
    jax.eval_shape(lambda: rounds(method.init(zeros(model)), KEY, clients, method))


def evaluate(metrics=METRICS, model=MODEL):
    jax.eval_shape(lambda: run.evaluate(metrics, zeros(model), {"x": X, "y": Y}))


def on_images(*shape):
    model = models.lenet_gn((8, 8, 3))
    jax.eval_shape(model.apply, zeros(model), np.zeros((2, *shape), np.float32))


def linen_module():
    return pytest.importorskip("flax.linen").Dense(3)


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
    "a matrix for a metric": (
        lambda: run.evaluate(confusion, problem.PARAMS, ROWS),
        "Give totals and counts the same shape",
    ),
    "another network's params": (
        lambda: jax.eval_shape(lambda: models.mlp(4, 5, 3).apply(models.mlp(4, 3).init(KEY), ROWS["x"])),
        "make them with this model's init",
    ),
    "one logit for two classes": (
        lambda: jax.eval_shape(lambda: models.cross_entropy(models.mlp(4, 1))(models.mlp(4, 1).init(KEY), ROWS)),
        "build the model with 2 outputs, one logit per class",
    ),
    "a server for FedAvg": (lambda: algorithms.fedavg(WORK, server=optax.adam(0.1)), "use the method federated"),
    "a model for metrics": (lambda: evaluate(MODEL), "such as models.metrics(model)"),
    "a loss for metrics": (lambda: evaluate(LOSS), "as models.metrics(model) does"),
    "metrics not called": (lambda: evaluate(models.metrics), "such as models.metrics(model)"),
    "apply for metrics": (lambda: evaluate(MODEL.apply), "the metrics function treats it as an array"),
    "a model for a loss": (lambda: train(loss=MODEL), "such as models.cross_entropy(model)"),
    "metrics for a loss": (lambda: train(loss=METRICS), "such as models.cross_entropy(model)"),
    "a loss without a key": (lambda: train(loss=lambda params, batch: 0), "a function of (params, batch, key)"),
    "apply for a loss": (lambda: train(loss=MODEL.apply), "use models.cross_entropy(model)"),
    "a model not called": (lambda: models.cross_entropy(models.two_nn), "Call the function that builds the model"),
    "a Linen module for a model": (lambda: train(loss=models.cross_entropy(linen_module())), "models.from_linen"),
    "an optimizer not called": (lambda: local.sgd(LOSS, optax.sgd, batch_size=4), "such as optax.sgd(0.1)"),
    "a loss for work": (lambda: algorithms.fedavg(LOSS), "such as local.sgd("),
    "a model for work": (lambda: algorithms.scaffold(MODEL, num_clients=2), "such as local.sgd("),
    "work for a method": (lambda: rounds(method=WORK), "such as algorithms.fedavg(work)"),
    "a model for first params": (lambda: FEDAVG.init(MODEL), "model.init(key)"),
    "a model for params": (lambda: run.evaluate(METRICS, MODEL, ROWS), "method.params(state)"),
    "a number for a sampler": (lambda: rounds(sampler=10), "such as sampling.uniform("),
    "a number for steps": (lambda: rounds(sampler=sampling.full(steps=5)), "steps=work.steps"),
    "arrays for clients": (lambda: rounds(population=ROWS), "data.by_owner(examples, owner)"),
    "a list for clients": (
        lambda: rounds(population=[ROWS, ROWS], sampler=sampling.uniform(1, steps=WORK.steps)),
        "data.from_clients(list)",
    ),
    "arrays for clients to evaluate": (lambda: run.evaluate_clients(METRICS, (), ROWS), "data.by_owner("),
    "inputs without labels": (lambda: train(examples=X), 'make them {"x": ..., "y": ...}'),
    "examples for labels": (
        lambda: data.partition.dirichlet(KEY, {"x": X, "y": Y}, num_clients=2, alpha=1.0),
        'pass examples["y"]',
    ),
    "a wrong input size": (lambda: train(models.mlp(5, 3)), "build the model with 4 as its first size"),
    "channels first": (lambda: on_images(3, 8, 8), "x.transpose(0, 2, 3, 1)"),
    "flat images": (lambda: on_images(192), "x.reshape(-1, 8, 8, 3)"),
    "larger images": (lambda: on_images(12, 12, 3), "lenet_gn(image_shape="),
    "one-hot labels": (lambda: train(examples={"x": X, "y": ONE_HOT}), "y.argmax(-1)"),
    "one-hot labels of clients": (lambda: data.population({"y": ONE_HOT}, [6], num_classes=3), "y.argmax(-1)"),
    "labels from 1": (lambda: data.population({"y": Y + 1}, [6], num_classes=3), "count classes from 0"),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_of_the_first_day_is_named_with_its_cure(name):
    make, cure = MISTAKES[name]
    with pytest.raises(ValueError, match=re.escape(cure)) as raised:
        make()
    assert "\n" not in str(raised.value)


FEWER = models.mlp(4, 2)


@pytest.mark.parametrize("call", [lambda: train(FEWER), lambda: evaluate(models.metrics(FEWER), FEWER)])
def test_fewer_outputs_than_classes_are_refused_before_compiling(call):
    with pytest.raises(ValueError, match="labels go up to 2.*Give the model 3 outputs"):
        call()


def test_iterate_refuses_fewer_outputs_too():
    method = algorithms.fedavg(local.sgd(models.cross_entropy(FEWER), optax.sgd(0.1), batch_size=4))
    clients = data.population({"x": X, "y": Y}, [2, 4])
    with pytest.raises(ValueError, match="Give the model 3 outputs"):
        next(run.iterate(method, SAMPLER, clients, method.init(zeros(FEWER)), KEY, rounds=1))


def test_labels_that_are_classes_or_that_a_loss_makes_classes_get_no_warning():
    loss = models.cross_entropy(FEWER)
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        train()
        train(FEWER, lambda params, batch, key: loss(params, batch | {"y": batch["y"] % 2}))


def test_a_repeated_evaluation_is_refused_again():
    model = models.mlp(4, 3, 2)
    params, examples = zeros(model), {"x": X, "y": Y}
    for _ in range(2):
        with pytest.raises(ValueError, match="3 outputs"):
            run.evaluate(models.metrics(model), params, examples)


def test_images_of_another_size_pass_if_the_pools_leave_as_many_pixels():
    on_images(9, 11, 3)


WRITTEN = [
    *(core.Population, core.Cohort, core.Shared, core.ClientWork, core.Summation, core.Algorithm, core.Traffic),
    *(models.Model, algorithms.Kind, local.Sums, data.Source, compress.Decoder, vertical.Crossing),
    *(gossip.topology.Topology, layers.Layered, layers.Functions, layers.Parts, systems.Fleet, systems.Selection),
]


@pytest.mark.parametrize("kind", WRITTEN, ids=lambda kind: kind.__name__)
def test_help_explains_every_field_of_a_type_that_users_write(kind):
    section = pydoc.getdoc(kind).partition("Attributes:")[2]
    assert tuple(re.findall(r"^  (\w+): \S", section, re.M)) == tuple(inspect.signature(kind).parameters)


@pytest.mark.parametrize("make", [algorithms.fedavg, pytest.param(dpsgd, marks=pytest.mark.slow)])
def test_a_loop_of_ones_own_compiles_a_round_once(make):
    work = local.gradient(problem.loss)
    method, everyone = make(work), cohort_of(range(problem.CLIENTS), work)
    state = method.init(problem.PARAMS)
    for t in range(3):
        state, _ = method.round(state, everyone, jax.random.fold_in(KEY, t))
    assert method.round._cache_size() == 1


def test_losses_of_the_kit_keep_double_precision():
    with jax.enable_x64(True):
        model = models.from_pair(lambda key: jnp.zeros((4, 3)), lambda w, x: x @ w)
        batch = {"x": np.random.default_rng(0).normal(size=(5, 4)), "y": np.arange(5) % 3}
        assert jax.eval_shape(models.cross_entropy(model), np.ones((4, 3)), batch).dtype == jnp.float64
        batch["y"] = np.ones((5, 3))
        assert jax.eval_shape(models.squared_error(model), np.ones((4, 3)), batch).dtype == jnp.float64


@pytest.mark.parametrize(
    ("change", "cure"),
    [
        (lambda values: values.mean(), "leave out the mean over the batch"),
        (lambda values: values[:, None], r"drop the last axis with \[:, 0\]"),
        (lambda values: values[:, None] - values[None], "reshape labels that broadcast"),
        (lambda values: (values, values > 1), "a loss returns nothing else"),
        (lambda values: (values, [values]), "return only the losses"),
    ],
)
def test_a_loss_of_another_shape_is_told_what_to_change(change, cure):
    work = local.sgd(lambda params, batch, key: change(problem.loss(params, batch, key)), optax.sgd(0.1), batch_size=4)
    fedavg = algorithms.fedavg(work)
    with pytest.raises(ValueError, match=cure):
        jax.eval_shape(fedavg.round, STATE, cohort_of([0, 1], work), KEY)
