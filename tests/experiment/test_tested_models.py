"""A comparison tests the model that a method's paper tests, on examples that tuning has not seen."""

import contextlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.small_comparisons import MODEL, TEST, TRAIN, X, Y, cells_of, compared

from jfed import algorithms, data, declare, messages, models, tree
from jfed._programs._head import head_of
from jfed.experiment.plan import _goal
from jfed.experiment.training._resuming import Goal

KEY = jax.random.key(0)
KERNELS = np.random.default_rng(1).normal(size=(6, 4, 3)).astype(np.float32)
SHARED = {"dense_0": {"kernel": KERNELS[0], "bias": np.zeros(3, np.float32)}}
EACH = {"dense_0": {"kernel": jnp.asarray(KERNELS), "bias": jnp.zeros((6, 3))}}


def evaluated(method, change, **values):
    """The means of a state that `change` makes of the initial one, with the clients and test examples."""
    (cell,) = cells_of([method], **values)
    made, (population, test) = cell.made(), cell.clients.of_seed(0)
    return made.evaluation.means(change(made.algorithm.init(SHARED)), test, population), population, test


def hits(kernel, examples, bias=0.0):
    return (np.asarray(examples["x"]) @ kernel + bias).argmax(1) == np.asarray(examples["y"])


def test_peers_are_scored_by_their_own_models_and_their_average_stands_beside():
    means, _, _ = evaluated("dpsgd", lambda state: state._replace(params=EACH), cohort=...)
    assert means["accuracy"] == pytest.approx(np.mean([hits(kernel, TEST) for kernel in KERNELS]))
    assert means["averaged_accuracy"] == pytest.approx(hits(KERNELS.mean(0), TEST).mean())


def test_personal_models_add_up_totals_and_counts_also_if_a_client_has_nothing_to_count():
    def recall(params, batch):
        is_one = batch["y"] == 1
        return {"recall": (1.0 * is_one * (MODEL.apply(params, batch["x"]).argmax(-1) == 1), 1.0 * is_one)}

    given = {"test": 0.25, "metrics": recall, "partition": "classes:2"}
    means, _, test = evaluated("local_only", lambda state: state._replace(memory=EACH), **given)
    own = [data.client(test, i) for i in range(6)]
    found = [hits(kernel, examples)[examples["y"] == 1] for kernel, examples in zip(KERNELS, own, strict=True)]
    assert min(map(len, found)) == 0 and means["recall"] == pytest.approx(np.concatenate(found).mean())


def test_per_fedavg_is_scored_after_one_step_of_its_inner_rate():
    means, population, test = evaluated("perfedavg", lambda state: state, test=0.25, alpha=5.0, batch_size=30)
    found = []
    for i in range(6):
        own = data.client(population, i)
        error = np.asarray(jax.nn.softmax(own["x"] @ KERNELS[0])) - np.eye(3)[own["y"]]
        found.append(hits(KERNELS[0] - 5 * own["x"].T @ error / 30, data.client(test, i), -5 * error.mean(0)))
    assert means["accuracy"] == pytest.approx(np.mean(found)) != means["global_accuracy"]
    assert means["global_accuracy"] == pytest.approx(hits(KERNELS[0], test.examples).mean())


SHAPES = {"fc1": (4, 8), "fc10": (8, 8), "classifier": (8, 3), "shift": (3,), "z_norm": (8,)}
LAYERS = {
    "plain": lambda p, x: jnp.tanh(x @ p["fc1"] @ p["fc10"]) * p["z_norm"][None] @ p["classifier"] + p["shift"][None],
    "jitted": jax.jit(lambda p, x: jax.nn.log_softmax(LAYERS["plain"](p, x))),
    "residual": lambda p, x: ((h := x @ p["fc1"]) + h @ p["fc10"]) @ p["classifier"] + p["shift"][None],
}


def of_shapes(apply):
    return models.from_pair(lambda key: {name: jnp.ones(shape) for name, shape in SHAPES.items()}, apply)


@pytest.mark.parametrize("name", LAYERS)
def test_the_head_of_a_model_is_its_last_product_whatever_its_name(name):
    per, local = (
        cell.by_name()["is_local"] for cell in cells_of(["fedper", "lg_fedavg"], model=of_shapes(LAYERS[name]))
    )
    assert list(filter(per, SHAPES)) == ["classifier", "shift"] == [path for path in SHAPES if not local(path)]


@pytest.mark.parametrize("model", [models.mlp(4, *[2] * 11, 3), models.char_gru(5, hidden=4)])
def test_the_head_that_is_found_is_the_one_that_is_declared(model):
    x = X[:2] if "dense_0" in jax.eval_shape(model.init, KEY) else np.zeros((2, 3), np.int32)
    paths = tree.by_path(jax.eval_shape(model.init, KEY))
    found = head_of(models.Model(model.init, lambda params, x: model.apply(params, x)), x)
    assert list(filter(found, paths)) == list(filter(model.is_head, paths))


def test_a_model_with_tied_weights_is_asked_for_its_local_part():
    with pytest.raises(ValueError, match="give is_local"):
        head_of(of_shapes(lambda p, x: x @ p["fc1"] @ p["fc1"].T), X[:2])


NUMBERED = TRAIN | {"id": np.arange(240)}


@pytest.mark.parametrize(
    "train",
    [
        NUMBERED,
        data.population(NUMBERED, [40] * 6),
        lambda seed: data.by_owner(NUMBERED, np.random.default_rng(seed).permutation(240) % 6),
    ],
)
def test_tuning_sees_no_example_that_any_seed_is_tested_on(train):
    plain, _ = cells_of(["fedavg", "fedprox"], train=train, test=0.25, tune={"mu": [0.1, 1.0]})
    seen = {int(i) for part in plain.clients.for_tuning() for i in part.examples["id"]}
    for seed in range(3):
        own, test = plain.clients.of_seed(seed)
        assert set(own.examples["id"].tolist()) == seen and set(test.examples["id"].tolist()) == set(range(240)) - seen
        whole = plain.clients._population(seed)
        assert set(data.client(test, 2)["id"]) <= set(data.client(whole, 2)["id"])
    (untuned,) = cells_of(["fedavg"], train=train, test=0.25)
    assert seen & set(untuned.clients.of_seed(1)[1].examples["id"].tolist())


def test_validation_examples_among_the_test_examples_are_refused(tmp_path):
    given = {"validation": {"x": X[230:250], "y": Y[230:250]}, "tune": {"epochs": [1]}}
    with pytest.raises(ValueError, match="10 of its 20 examples"):
        compared(["fedavg"], tmp_path, **given)


def surprise(params, batch):
    return {"surprise": (models.cross_entropy(MODEL)(params, batch), 1.0)}


def test_a_metric_without_an_order_chooses_nothing():
    cells = cells_of(["fedavg"], metrics=surprise, tune={"learning_rate": [1e-4, 0.5]})
    with pytest.raises(ValueError, match="Give order=max or order=min"):
        _goal.show_guessed_order(cells, Goal("surprise", 1, None), {})


@pytest.mark.slow
def test_a_declared_direction_decides_tuning_and_table(tmp_path):
    given = {"metrics": declare.metrics(surprise=min)(lambda *both: surprise(*both)), "metric": "surprise"}
    result = compared(["fedavg"], tmp_path, grid={"learning_rate": [1e-4, 0.5]}, **given)
    assert result.cell("fedavg").tuned == {"learning_rate": 0.5} and result.order() is min


@pytest.mark.parametrize("how", [{}, pytest.param({"grid": {"learning_rate": [0.1]}}, marks=pytest.mark.slow)])
def test_a_model_that_is_not_finite_has_diverged_whatever_its_metrics(how, tmp_path):
    def broken(work, client_map):
        return algorithms.federated(work, server=optax.sgd(np.inf), client_map=client_map)

    given = {"evaluate": lambda state: {"accuracy": jnp.zeros(()) + 0.9}, "rounds": 1, "every": 1}
    warned = pytest.warns(messages.DoubtfulTraining, match="round 1, at the server; it comes from a constant")
    with contextlib.nullcontext() if how else warned:  # tuning expects that some values diverge
        result = compared([broken], tmp_path, may_diverge=True, **given, **how)
    assert result["broken"]["accuracy"] == pytest.approx(0.9) and np.isnan(result.final("broken"))
