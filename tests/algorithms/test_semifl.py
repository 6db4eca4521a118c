"""Labels at the server, none at the clients."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest

from jfed import algorithms, local
from jfed.clients import vectorised

KEY = jax.random.key(4)
LABELLED = problem.examples_of(0)
STILL = local.sgd(problem.loss, optax.sgd(0.0), batch_size=4)
WORK = local.full_batch(problem.loss, optax.sgd(0.2), epochs=2, chunk_size=16)


def louder(key, x):
    return 2.0 * x


def round_of(method, work=WORK, params=problem.PARAMS):
    state, metrics = jax.jit(method.round)(method.init(params), problem.cohort_of([3, 5, 7], work), KEY)
    return method.params(state), metrics


def semifl(logits=problem.logits, at_server=STILL, **options):
    return algorithms.semifl(
        WORK, logits=logits, augment=louder, labelled=LABELLED, at_server=at_server, client_map=vectorised(), **options
    )


@pytest.mark.slow
def test_with_the_true_labels_it_is_fedavg_on_altered_examples():
    x, y = problem.POPULATION.examples["x"], problem.POPULATION.examples["y"]

    def knows(params, seen):
        row = jnp.argmin(jnp.sum(jnp.abs(seen[:, None] - x[None]), -1), 1)
        return 50.0 * jax.nn.one_hot(y[row], problem.CLASSES)

    augmented = local.full_batch(
        lambda w, batch, key: problem.loss(w, batch | {"x": 2.0 * batch["x"]}, key),
        optax.sgd(0.2),
        epochs=2,
        chunk_size=16,
    )
    expected, _ = round_of(algorithms.fedavg(augmented, client_map=vectorised()), augmented)
    problem.close(round_of(semifl(knows))[0], expected)


@pytest.mark.slow
@pytest.mark.parametrize("threshold", [1.0, 0.0])
def test_a_client_that_is_sure_of_nothing_sends_no_change(threshold):
    found, metrics = round_of(semifl(threshold=threshold))
    unchanged = jax.tree.map(lambda a, b: bool(jnp.all(a == b)), found, problem.PARAMS)
    assert all(jax.tree.leaves(unchanged)) == (threshold == 1.0) and int(metrics["reports"]) == 3


@pytest.mark.slow
def test_the_server_trains_on_its_labels_after_the_mean():
    trains = local.full_batch(problem.loss, optax.sgd(0.5), epochs=1)
    mean, _ = round_of(semifl(threshold=0.4))
    found, _ = round_of(semifl(threshold=0.4, at_server=trains))
    start = jax.tree.map(lambda x: np.asarray(x, float), mean)
    gradient = problem.numpy_gradient(start, LABELLED["x"], LABELLED["y"])
    problem.close(found, jax.tree.map(lambda w, g: w - 0.5 * g, start, gradient))


def test_a_client_has_lower_thresholds_for_classes_that_it_seldom_predicts_and_then_the_server_trains():
    """By hand, for one client: its mean confidence, times the share of a class against that of the most frequent."""
    rows = problem.examples_of(3)
    guesses = np.asarray(jax.nn.softmax(problem.logits(problem.PARAMS, rows["x"])), float)
    often = guesses.sum(0)
    least = guesses.max(1).mean() * often / often.max()
    sure = guesses.max(1) >= least[guesses.argmax(1)]
    assert 0 < sure.sum() < len(sure)
    work = local.full_batch(problem.loss, optax.sgd(0.5), epochs=1)
    method = algorithms.semifl(
        work,
        logits=problem.logits,
        augment=lambda key, x: x,
        labelled=LABELLED,
        at_server=work,
        threshold=None,
        client_map=vectorised(),
    )
    state, _ = jax.jit(method.round)(method.init(problem.PARAMS), problem.cohort_of([3], work), KEY)
    start = jax.tree.map(lambda x: np.asarray(x, float), problem.PARAMS)
    gradient = problem.numpy_gradient(start, rows["x"][sure], guesses.argmax(1)[sure])
    mean = jax.tree.map(lambda w, g: w - 0.5 * g, start, gradient)
    gradient = problem.numpy_gradient(mean, LABELLED["x"], LABELLED["y"])
    problem.close(method.params(state), jax.tree.map(lambda w, g: w - 0.5 * g, mean, gradient))


@pytest.mark.filterwarnings("ignore:training in half precision")
def test_the_server_trains_a_model_in_half_precision_in_that_precision():
    def loss(params, batch, key):
        seen.add(params["w"].dtype.name)
        return problem.loss(params, batch, key)

    seen, half = set(), jax.tree.map(lambda x: x.astype(jnp.bfloat16), problem.PARAMS)
    jax.eval_shape(lambda: round_of(semifl(at_server=local.full_batch(loss, optax.sgd(0.1))), params=half))
    assert seen == {"bfloat16"}
