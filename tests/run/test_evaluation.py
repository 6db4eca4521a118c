import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from problem import PARAMS, POPULATION

from jfed import data, gossip, local, mesh, models, run, sampling
from jfed.algorithms import fedavg, local_only
from jfed.clients import lanes, sharded, vectorised
from jfed.core import Algorithm
from jfed.run import evaluation

HOLLOW = POPULATION._replace(size=jnp.asarray(problem.SIZES * (np.arange(12) != 3)))  # client 3 is empty
# Client i is tested on the examples of its neighbour.
NEIGHBOURS = POPULATION._replace(start=np.roll(POPULATION.start, 1), size=np.roll(POPULATION.size, 1))
ADAPT = local.full_batch(problem.loss, optax.sgd(0.3), epochs=2, chunk_size=16)


def loss_of(params, i=None):
    """The mean loss on the examples of client i, or on all, by numpy."""
    rows = jax.tree.map(np.asarray, POPULATION.examples) if i is None else problem.examples_of(i)
    z = rows["x"] @ np.asarray(params["w"], float) + np.asarray(params["b"], float)
    return np.mean(np.log(np.exp(z).sum(1)) - z[np.arange(len(z)), rows["y"]])


def scaled(factor):
    return jax.tree.map(lambda p: np.asarray(p) * factor, PARAMS)


@pytest.mark.parametrize("batch_size", [7, 256])
def test_evaluate_is_the_exact_mean_whatever_the_batches(batch_size):
    def metrics(params, batch):
        score = batch["x"][:, 0] * batch["y"], batch["y"].astype(jnp.float32)
        return problem.metrics(params, batch) | {"score": score}

    found = run.evaluate(metrics, PARAMS, POPULATION.examples, batch_size=batch_size)
    x, y = np.asarray(POPULATION.examples["x"][:, 0]), np.asarray(POPULATION.examples["y"])
    np.testing.assert_allclose(found["loss"], loss_of(PARAMS), rtol=1e-5)
    np.testing.assert_allclose(found["score"], (x * y).sum() / y.sum(), rtol=1e-4)


@pytest.mark.parametrize("devices", [None, mesh.make()])
def test_each_client_is_evaluated_on_its_own_examples_and_one_without_any_scores_nan(devices):
    params, over = (PARAMS, None) if devices is None else (mesh.replicate(PARAMS, devices), sharded(devices, lanes(2)))
    found = run.evaluate_clients(problem.metrics, params, HOLLOW, batch_size=4, client_map=over)["loss"]
    expected = [np.nan if i == 3 else loss_of(PARAMS, i) for i in range(12)]
    np.testing.assert_allclose(found, expected, rtol=1e-5)


def test_each_client_may_have_a_model_of_its_own_or_of_its_group():
    clients = data.population(jnp.ones(12), [1] * 12)

    def metrics(w, x):
        return {"it": (w * x, jnp.ones(x.shape))}

    options = {"personal": lambda w, i: w[i % 5], "client_map": vectorised()}
    found = run.evaluate_clients(metrics, jnp.arange(12.0), clients, **options)
    np.testing.assert_array_equal(found["it"], np.arange(12) % 5)


@pytest.mark.parametrize("steps", [1, pytest.param(None, marks=pytest.mark.slow)])
def test_a_client_adapts_to_its_training_examples_if_it_has_any_and_is_evaluated_on_the_others(steps):
    given = problem.metrics, ADAPT, PARAMS, HOLLOW, NEIGHBOURS, jax.random.key(0)
    found = run.evaluate_adapted(*given, steps=steps, batch_size=4, client_map=vectorised())
    for i in (0, 3, 11):
        w = {k: np.asarray(v, np.float64) for k, v in PARAMS.items()}
        for _ in range(0 if i == 3 else steps or 2):
            g = problem.numpy_gradient(w, *problem.examples_of(i).values())
            w = {k: w[k] - 0.3 * g[k] for k in w}
        np.testing.assert_allclose(found["loss"][i], loss_of(w, (i - 1) % 12), rtol=1e-5)


def test_all_peers_models_and_their_average_are_evaluated_on_the_same_examples():
    algorithm = gossip.averaging(gossip.topology.ring(5))
    peers = jax.tree.map(lambda p: np.stack([i * np.asarray(p) for i in range(5)]), PARAMS)
    state = jax.jit(algorithm.init)(PARAMS)._replace(params=peers)
    options = {"batch_size": 7, "client_map": vectorised()}
    found = run.evaluate_peers(problem.metrics, algorithm, state, POPULATION.examples, **options)["loss"]
    each = [loss_of(scaled(i)) for i in range(5)]
    np.testing.assert_allclose(found.each, each, rtol=1e-5)
    measures = [found.mean, found.lowest, found.highest, found.spread, found.averaged]
    np.testing.assert_allclose(measures, [np.mean(each), min(each), max(each), np.std(each), each[2]], rtol=1e-4)
    with pytest.raises(ValueError, match="of 12 clients, personal models of 5"):
        run.evaluate_clients(problem.metrics, state, POPULATION, personal=algorithm.personal)


def test_methods_whose_clients_have_no_models_of_their_own_are_refused():
    algorithm = fedavg(local.gradient(problem.loss))
    with pytest.raises(ValueError, match="only the peers of a jfed.gossip method.* Use run.evaluate"):
        run.evaluate_peers(problem.metrics, algorithm, jax.eval_shape(algorithm.init, PARAMS), POPULATION.examples)


def test_metrics_of_one_model_compile_one_program_wherever_they_are_made():
    model = models.from_pair(None, problem.logits)
    before = evaluation._evaluate._cache_size()
    for factor in (1.0, 2.0):
        found = run.evaluate(models.metrics(model), scaled(factor), POPULATION.examples, batch_size=7)
        np.testing.assert_allclose(found["loss"], loss_of(scaled(factor)), rtol=1e-5)
    assert evaluation._evaluate._cache_size() == before + 1


class Alarm:
    threshold = 0.0

    def metrics(self, params, batch):
        return {"alarms": (batch["x"][:, 0] > self.threshold, jnp.ones(batch["y"].shape))}


@pytest.mark.parametrize("over", ["all", "clients", "rounds"])
def test_metrics_count_as_they_are_now(over):
    alarm, method = Alarm(), Algorithm(lambda w: w, lambda w, cohort, key: (w, {}), lambda w: w)
    sampler, key = sampling.full(steps=lambda size: size), jax.random.key(0)

    def alarms():
        if over == "all":
            return run.evaluate(alarm.metrics, (), POPULATION.examples)["alarms"]
        if over == "clients":
            return run.evaluate_clients(alarm.metrics, (), POPULATION, client_map=vectorised())["alarms"][0]
        given = {"rounds": 1, "metrics": alarm.metrics, "examples": POPULATION.examples}
        return run.scan_rounds(method, sampler, POPULATION, 0.0, key, **given)[1]["evaluation"]["alarms"][0]

    x = np.asarray(POPULATION.examples["x"][: 7 if over == "clients" else None, 0])
    for alarm.threshold in (0.0, 0.5):
        np.testing.assert_allclose(alarms(), np.mean(x > alarm.threshold), rtol=1e-5)


IMAGES, TEXT = {"x": np.zeros((9, 4, 4, 1), np.float32)}, {"x": np.zeros((9, 6), np.int32)}


@pytest.mark.parametrize(
    ("model", "examples"),
    [
        (models.two_nn(16, 3), {"x": np.zeros((9, 16), np.float32)}),
        (models.lenet_gn((4, 4, 1)), IMAGES),
        (models.char_gru(5, hidden=4), TEXT),
        (models.transformer(5, width=4, layers=1, heads=1, context=6), TEXT),
    ],
    ids=["two_nn", "lenet_gn", "char_gru", "transformer"],
)
def test_the_same_metrics_made_twice_are_one_program_and_others_are_not(model, examples):
    params = jax.eval_shape(model.init, jax.random.key(0))

    def now(scale):
        def metrics(params, batch):
            logits = model.apply(params, batch["x"]) * scale + np.arange(3.0)[0]
            return {"mean": (logits.reshape(4, -1).mean(1), jnp.ones(4))}

        return evaluation.as_now("evaluate", metrics, params, examples, 4)

    assert now(2.0) == now(2.0) and hash(now(2.0)) == hash(now(2.0)) and now(2.0) != now(3.0)


def test_metrics_of_every_position_are_means_over_positions():
    hit = np.random.default_rng(0).integers(0, 2, (45, 32)).astype(np.float32)
    clients = data.population(hit, [5, 40])
    options = {"batch_size": 8, "client_map": vectorised()}
    found = run.evaluate_clients(lambda _, x: {"hit": (x, jnp.ones(x.shape))}, (), clients, **options)
    np.testing.assert_allclose(found["hit"], [hit[:5].mean(), hit[5:].mean()], rtol=1e-5)


@pytest.mark.parametrize(
    ("metrics", "message"),
    [
        (
            lambda _, x: {"hit": (jnp.zeros(5), jnp.ones(4))},
            r"the total of the metric 'hit' has shape \[5\].* \[4, ...\]",
        ),
        (lambda _, x: {"hit": jnp.zeros(4)}, "the metric 'hit' is not a pair. .* must return {name: "),
        (lambda _, x: jnp.zeros(4), "return a ShapeDtypeStruct, not a dict. .* must return {name: "),
        (
            lambda _, x: {"hit": (x["y"], jnp.ones(4))},
            r"examples with 'label', 'pixels'\): the metrics function looks up 'y'",
        ),
    ],
)
def test_metrics_that_do_not_fit_are_an_error_of_one_line(metrics, message):
    x = jnp.arange(10.0)
    with pytest.raises(ValueError, match=message) as error:
        run.evaluate(metrics, (), {"pixels": x, "label": x} if "looks up" in message else x, batch_size=4)
    assert "\n" not in str(error.value)


def test_metrics_that_take_real_may_look_at_the_whole_batch():
    def metrics(params, x, real):
        largest = jnp.max(jnp.where(real, x, -jnp.inf))
        return {"largest": (jnp.full(4, largest), jnp.ones(4)), "rows": (jnp.sum(real), jnp.ones(4))}

    found = run.evaluate(metrics, (), jnp.arange(10.0), batch_size=4)
    assert found["largest"] == pytest.approx((4 * 3 + 4 * 7 + 2 * 9) / 10)
    assert found["rows"] == pytest.approx((4 * 4 + 4 * 4 + 2 * 2) / 10)


def test_populations_of_other_clients_are_refused():
    few = POPULATION._replace(start=POPULATION.start[1:], size=POPULATION.size[1:])
    adapted = functools.partial(run.evaluate_adapted, problem.metrics, ADAPT)
    with pytest.raises(ValueError, match=r"evaluate_adapted\(train of 12 clients, test of 11\)"):
        adapted(PARAMS, POPULATION, few, jax.random.key(0))
    method = local_only(ADAPT, num_clients=12)
    state, told = method.init(PARAMS), "of 11 clients, personal models of 12.*, those without examples too"
    with pytest.raises(ValueError, match=told):
        run.evaluate_clients(problem.metrics, state, few, personal=method.personal)
    with pytest.raises(ValueError, match=told):
        adapted(state, few, few, jax.random.key(0), personal=method.personal)


def test_metrics_that_compare_examples_are_computed_only_for_one_batch():
    def metrics(_, x):
        return {"off": (abs(x - x.mean()), jnp.ones(len(x)))}

    assert run.evaluate(metrics, (), jnp.arange(4.0), batch_size=4)["off"] == 1
    for batch_size in (2, 5):
        with pytest.raises(ValueError, match="examples of a batch influence each other"):
            run.evaluate(metrics, (), jnp.arange(4.0), batch_size=batch_size)
