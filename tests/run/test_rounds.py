"""Runs of many rounds, most of them of a method that compiles in no time."""

import gc

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from problem import PARAMS, POPULATION, close

from jfed import local, mesh, run, tree
from jfed.algorithms import fedavg
from jfed.clients import lanes, on_cores, vectorised
from jfed.core import Algorithm, ClientWork, make_cohort
from jfed.run import rounds

KEY = jax.random.key(2)
START = jnp.zeros(3)


def by_key(population, key, t):
    """Five clients that depend on the key, by less code than a draw."""
    ids = jax.random.key_data(key)[0] // np.uint32([1, 12, 12**2, 12**3, 12**4]) % 12
    return make_cohort(population, ids.astype(int), steps=lambda size: 2 * size)


def chase(w, cohort, key):
    """A round that goes half of the way to the cohort's mean size, with noise."""
    target = jnp.mean(cohort.size) + jax.random.key_data(key)[0] / 2.0**32
    w = w + 0.5 * (target - w)
    return w, {"loss": jnp.sum(w), "steps": jnp.sum(cohort.steps)}


METHOD = Algorithm(lambda params: params, chase, lambda w: w)


def scan(rounds, *, start=0, state=START, **options):
    return run.scan_rounds(METHOD, by_key, POPULATION, state, KEY, rounds=rounds, start=start, **options)


def iterate(state=START, method=METHOD, **options):
    return run.iterate(method, by_key, POPULATION, state, KEY, **options)


def one_by_one(rounds):
    """States and metrics after each round, without `run`."""

    @jax.jit
    def one(state, t):
        sample_key, round_key = jax.random.split(jax.random.fold_in(KEY, t))
        return METHOD.round(state, by_key(POPULATION, sample_key, t), round_key)

    found = [(START, None)]
    for t in range(rounds):
        found.append(one(found[-1][0], t))
    return found[1:]


def test_a_compiled_run_equals_round_after_round():
    state, metrics = scan(4)
    for t, (expected, of_round) in enumerate(one_by_one(4)):
        close(tree.take(metrics, t), of_round)
    close(state, expected)


@pytest.mark.parametrize("cut", [2, pytest.param(1, marks=pytest.mark.slow)])
def test_a_run_cut_anywhere_continues_to_the_same_end(cut):
    first, _ = scan(cut)
    close(scan(4 - cut, start=cut, state=first)[0], scan(4)[0])


@pytest.mark.parametrize("every", [2, pytest.param(3, marks=pytest.mark.slow), pytest.param(7, marks=pytest.mark.slow)])
def test_iterate_yields_the_same_run_in_stretches(every):
    state, metrics = scan(4)
    moments = list(iterate(rounds=4, every=every))
    assert [m.round for m in moments] == [*range(every, 4, every), 4]
    close(moments[-1].state, state)
    close(jnp.concatenate([m.metrics["loss"] for m in moments]), metrics["loss"])


def test_iterate_takes_up_a_run_at_the_same_boundaries():
    assert [m.round for m in iterate(rounds=8, start=2, every=4)] == [4, 8]


def test_iterate_is_never_far_ahead_of_the_device(monkeypatch):
    """Also of a method without metrics, and where what it has yielded is gone."""
    waited = []
    monkeypatch.setattr(rounds.jax, "block_until_ready", lambda end: waited.append(int(end)))
    silent = METHOD._replace(round=lambda *given: (METHOD.round(*given)[0], {}))
    for moment in iterate(START + 0, silent, rounds=40, every=2, donate=True):
        assert waited == [2 * (i + 1) for i in range(max(0, moment.round // 2 - 16))]


@pytest.mark.slow
def test_a_donated_state_gives_the_same_run_and_is_gone():
    state = START + 0
    close(scan(4, state=state, donate=True)[0], scan(4)[0])
    assert state.is_deleted()


@pytest.mark.parametrize("over", ["weak types", pytest.param("devices", marks=pytest.mark.slow)])
def test_a_run_is_traced_and_compiled_once_wherever_its_state_lies_at_first(over):
    """A round leaves strong types, all on the mesh; what `init` made of the user's params may be neither.

    Clients may also come to own other rows.
    """
    traces = []
    method = METHOD._replace(round=lambda *given: (traces.append(1), METHOD.round(*given))[1])
    population, state = (POPULATION, 0.0) if over == "weak types" else mesh.replicate((POPULATION, START), mesh.make())
    gc.collect()  # the programs of earlier tests go with their methods
    before = rounds._scan._cache_size()
    *_, last = run.iterate(method, by_key, population, state, KEY, rounds=6, every=2)
    half = population._replace(size=jnp.maximum(population.size // 2, 1))
    run.scan_rounds(method, by_key, half, last.state, KEY, rounds=2, start=5)
    assert len(traces) == 1 and rounds._scan._cache_size() <= before + 1


def distance(w, x):
    found = jnp.abs(x - jnp.sum(w)), jnp.ones(x.shape)
    return {"distance": found, "loss": found}


def test_a_run_evaluates_itself_and_reports_on_the_way():
    told, examples = [], jnp.arange(5.0)
    options = {"start": 2, "every": 3, "examples": examples, "report": lambda t, row: told.append((t, row))}
    state, log = scan(6, metrics=distance, **options)
    jax.block_until_ready(state)
    jax.effects_barrier()
    assert [t for t, _ in told] == [5, 8]
    found = log["evaluation"]["distance"]
    for i, (_, row) in enumerate(told):
        assert row.keys() == {"loss", "train_loss", "steps", "distance"}  # neither loss replaces the other
        assert all(isinstance(value, int | float) for value in row.values())
        assert row["steps"] == log["steps"][3 * i + 2]
        assert row["loss"] == row["distance"]
        np.testing.assert_allclose([row["loss"], row["train_loss"]], [found[i], log["loss"][3 * i + 2]], rtol=1e-6)
        np.testing.assert_allclose(found[i], np.abs(np.arange(5) - row["train_loss"]).mean(), rtol=1e-5)


def test_a_run_on_cores_goes_on_in_the_same_bits():
    work = ClientWork(
        steps=lambda size: size,
        start=lambda shared, client: shared,
        step=lambda shared, client, carry, t: 0.9 * carry + 1 / client.size,
        finish=lambda shared, client, carry: ((), carry),
    )

    def round_fn(w, cohort, key):
        _, total = on_cores(lanes(1), 3)(work, w, cohort._replace(examples=()))
        return total / 5, {}

    method = METHOD._replace(round=round_fn)
    half, whole = iterate(method=method, rounds=8, every=4)
    (resumed,) = iterate(np.asarray(half.state), method, rounds=8, every=4, start=4)
    np.testing.assert_array_equal(resumed.state, whole.state)
    assert rounds._scan.is_cut()


@pytest.mark.slow
def test_learning_rates_run_side_by_side_as_they_run_alone():
    def whole_run(learning_rate):
        work = local.sgd(problem.loss, optax.sgd(learning_rate), batch_size=4)
        method = fedavg(work, client_map=vectorised())
        return run.scan_rounds(method, by_key, POPULATION, method.init(PARAMS), KEY, rounds=2)[0].params

    rates = jnp.array([0.05, 0.2])
    together = jax.jit(jax.vmap(whole_run))(rates)
    for i, rate in enumerate(rates):
        close(tree.take(together, i), whole_run(float(rate)))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: scan(0), r"scan_rounds\(rounds=0\)"),
        (lambda: scan(6, every=4), r"scan_rounds\(rounds=6, every=4\): every must divide rounds"),
        (lambda: scan(6, every=0), r"scan_rounds\(every=0\)"),
        (lambda: scan(6, metrics=distance), r"there is nothing to evaluate on. Give the test examples"),
        (lambda: iterate(rounds=2, every=0), r"iterate\(every=0\)"),
        (lambda: iterate(rounds=8, start=-1), r"iterate\(start=-1\): start must lie in \[0, 8\]"),
        (lambda: iterate(rounds=8, start=9), r"iterate\(start=9\): start must lie in \[0, 8\]"),
        (lambda: run.evaluate(distance, START, jnp.ones(2), batch_size=0), r"evaluate\(batch_size=0\)"),
    ],
)
def test_runs_that_cannot_be_made_as_asked_are_refused(call, message):
    with pytest.raises(ValueError, match=message):
        call()
