"""A guarantee follows from what ran: a row has the epsilon of the noise that its method adds, or is refused."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.small_comparisons import MODEL, TRAIN, cells_of, compared

from jfed import (
    algorithms,
    clients,
    core,
    data,
    declare,
    deploy,
    experiment,
    gossip,
    local,
    models,
    privacy,
    report,
    run,
    sampling,
)
from jfed.experiment._protections import checks

KEY = jax.random.key(0)
BUDGETS = {
    "central": {"privacy": "central:4,bands=1"},
    "local": {"privacy": "local:4"},
    "example": {"privacy": "example:4"},
    "correlated": {"privacy": "central:4,bands=2,sampling=false"},
    "distributed": {"privacy": "distributed:4"},
}


def once(method):
    return method._replace(round=lambda state, cohort, key: method.round(state, cohort, key))


def twice(method):
    def round_fn(state, cohort, key):
        state, _ = method.round(state, cohort, jax.random.fold_in(key, 1))
        return method.round(state, cohort, key)

    return method._replace(round=round_fn)


def scanned(method):
    def round_fn(state, cohort, key):
        state, metrics = jax.lax.scan(lambda s, k: method.round(s, cohort, k), state, jax.random.split(key, 3))
        return state, jax.tree.map(lambda x: x[-1], metrics)

    return method._replace(round=round_fn)


def averaged(method):
    def round_fn(state, cohort, key):
        states, metrics = jax.vmap(lambda key: method.round(state, cohort, key))(jax.random.split(key, 4))
        first = jax.tree.map(lambda x: x[0], (states, metrics))
        return first[0]._replace(params=jax.tree.map(lambda x: x.mean(0), states.params)), first[1]

    return method._replace(round=round_fn)


def looped(method):
    def round_fn(state, cohort, key):
        return jax.lax.fori_loop(0, 1 + state.round, lambda i, s: method.round(s, cohort, key)[0], state), {}

    return method._replace(round=round_fn)


def looking_ahead(method):
    """Its second call only adds a metric, which no guarantee covers anyway."""

    def round_fn(state, cohort, key):
        state, metrics = method.round(state, cohort, key)
        return state, metrics | {"next_loss": method.round(state, cohort, key)[1]["loss"]}

    return method._replace(round=round_fn)


def by_hand(method):
    return core.Algorithm(*twice(method))


def centred(method):
    def round_fn(state, cohort, key):
        state, metrics = method.round(state, cohort, key)
        return state._replace(params=jax.tree.map(lambda w: w - cohort.examples["x"].mean(), state.params)), metrics

    return method._replace(round=round_fn)


def with_eager_init(method):
    return method._replace(init=lambda params: method.init(jax.tree.map(np.asarray, params)), round=once(method).round)


def with_one_key(method):
    return method._replace(round=lambda state, cohort, key: method.round(state, cohort, KEY))


def closing_over_examples(method):
    def round_fn(state, cohort, key):
        state, metrics = method.round(state, cohort, key)
        mean = jax.jit(lambda: jnp.mean(TRAIN["x"]))()
        return state._replace(params=jax.tree.map(lambda w: w - mean, state.params)), metrics

    return method._replace(round=round_fn)


def reason(method, **values):
    """Why a comparison refuses a method; "" if it does not."""
    (cell,) = cells_of([method], **values)
    try:
        checks.check_program(cell, cell.clients.of_seed(0)[0])
    except ValueError as error:
        return str(error)
    return ""


def fedavg_in(wrap):
    return lambda work, **options: wrap(algorithms.fedavg(work, **options))


@pytest.mark.parametrize("budget", cases("central", further=["local", "example", "correlated", "distributed"]))
@pytest.mark.parametrize(
    ("wrap", "words"),
    cases(
        (once, ""),
        (twice, "train 2 times"),
        (with_one_key, "does not pass its key on"),
        (closing_over_examples, "closes over the clients' examples"),
        further=[
            (scanned, "3 times"),
            (averaged, "4 times"),
            (looped, "in a loop"),
            (looking_ahead, ""),
            (by_hand, "2 times"),
        ],
    ),
)
def test_noise_is_counted_as_often_as_a_wrapper_uses_it(wrap, words, budget):
    found = reason(fedavg_in(wrap), **BUDGETS[budget])
    assert words in found and bool(found) == bool(words)


def test_a_clock_that_reads_the_bytes_of_a_round_first_does_not_count_as_a_second_round():
    assert not reason(fedavg_in(once), privacy="central:4,bands=1", fleet="phones", deadline=100.0)


def test_peers_that_train_twice_are_refused():
    def peers(work, topology):
        return twice(gossip.dpsgd(work, topology=topology))

    assert "2 times" in reason(peers, privacy="example:4", cohort=...)


def with_own_sum(work, **options):
    return algorithms.fedavg(work, **options | {"summed_as": privacy.gaussian(clip=1.0, noise=0.001, clients=3)})


def with_own_uplink(work, **options):
    return algorithms.fedavg(work, **options | {"uplink": privacy.local_gaussian(clip=1.0, noise=0.001)})


def with_own_work(work, loss, **options):
    plain = local.sgd(loss, optax.sgd(0.1), batch_size=10)
    return algorithms.fedavg(privacy.private_examples(plain, clip=1.0, noise=0.001, batch_size=10), **options)


@pytest.mark.parametrize(
    ("method", "budget", "option"),
    cases(
        (with_own_sum, "central", "summed_as"),
        (with_own_uplink, "local", "uplink"),
        further=[
            (with_own_work, "example", "work"),
            (with_own_sum, "correlated", "summed_as"),
            (with_own_sum, "local", "uplink"),
        ],
    ),
)
def test_noise_of_its_own_does_not_count_for_a_budget(method, budget, option):
    def without_uplink(work, loss, **options):
        return with_own_sum(work, **options | {"uplink": None})

    method = without_uplink if (method, budget) == (with_own_sum, "local") else method
    assert f"pass on the `{option}`" in reason(method, **BUDGETS[budget])


def test_further_noise_of_its_own_keeps_the_epsilon():
    assert not reason(with_own_uplink, privacy="central:4,bands=1")


@pytest.mark.parametrize("lists", cases({}, further=[{"grid": {"learning_rate": [0.1, 0.2]}}]))
def test_such_a_row_is_refused_before_any_other_trains(lists, tmp_path):
    methods = {"plain": fedavg_in(once), "twice": fedavg_in(twice)}
    with pytest.raises(ValueError, match="twice cannot have this guarantee: its round lets the clients train 2 times"):
        compared(methods, tmp_path, privacy="central:4,bands=1,sampling=false", rounds=2, **lists)
    assert not list(tmp_path.rglob("metrics.jsonl"))


def test_a_method_that_gets_the_examples_as_an_argument_is_refused():
    assert "argument `train`" in reason(
        lambda work, train, **options: algorithms.fedavg(work, **options), **BUDGETS["local"]
    )


def test_a_round_that_runs_the_clients_itself_is_refused():
    def own(work):
        def round_fn(params, cohort, key):
            shared = core.Shared(params, cohort.examples, key, jnp.int32(0))
            clients.lanes(1)(work, shared, cohort._replace(examples=()))
            return params, {}

        return core.Algorithm(lambda params: params, round_fn, lambda params: params)

    assert "cannot count how often they train" in reason(own, **BUDGETS["example"])


def test_clients_that_share_rows_are_refused_under_example_level_dp():
    overlapping = core.Population(TRAIN, jnp.array([0, 100, 60]), jnp.array([80, 80, 40]))
    with pytest.raises(ValueError, match="some clients have the same rows"):
        cells_of(["fedavg"], train=overlapping, num_clients=..., privacy="example:4")
    cells_of(["fedavg"], train=overlapping._replace(size=jnp.array([60, 80, 40])), num_clients=..., privacy="example:4")


def test_dp_fedavg_keeps_its_guarantee_only_in_a_wrapper_that_calls_it_once_and_reads_no_examples():
    def wrapping(wrap):
        def mine(work, rounds, cohort, num_clients):
            return wrap(
                experiment.registry.functions("method")["dp_fedavg"](
                    work, epsilon=4.0, rounds=rounds, cohort=cohort, num_clients=num_clients, delta=1e-5
                )
            )

        return mine

    assert not reason(wrapping(once)) and "2 times" in reason(wrapping(twice))
    assert "reads the clients' data without the DP noise" in reason(wrapping(centred))


def test_a_method_with_its_own_sampler_is_refused_under_a_budget():
    usual = {"sampler": lambda work: sampling.with_replacement(3, steps=work.steps)}
    with pytest.raises(ValueError, match="has a client sampler of its own"):
        cells_of([declare.method("Drawing", usual=usual)(fedavg_in(once))], privacy="local:4")


@pytest.mark.parametrize("wrap", [once, with_eager_init, twice, by_hand])
def test_a_recorded_run_has_an_epsilon_only_if_its_noise_is_added_once_a_round(wrap, tmp_path):
    work = local.sgd(models.cross_entropy(MODEL), optax.sgd(0.1), batch_size=10)
    summed_as = privacy.gaussian(clip=1.0, noise=4.0, clients=3)
    method = wrap(algorithms.fedavg(work, summed_as=summed_as, client_map=clients.lanes(1)))
    sampler, population = sampling.poisson(0.5, capacity=6, steps=work.steps), data.population(TRAIN, [40] * 6)
    rows = experiment.record(report.open_run(tmp_path, {}), method, sampler, population, MODEL.init(KEY), KEY, rounds=1)
    if wrap in (once, with_eager_init):
        assert "epsilon" in list(rows)[0][0]
        return
    with pytest.raises(ValueError, match="train 2 times"):
        list(rows)
    assert not report.rows(tmp_path)


def in_python(work, **options):
    return algorithms.in_python(lambda w, state, server: (server.mean(server.train_clients(w)), state), work, **options)


@pytest.mark.slow
def test_a_round_in_python_is_held_to_the_noise_of_its_budget_once_a_round(tmp_path):
    def repeated(work, **options):
        return twice(in_python(work, **options))

    def weaker(work, **options):
        return in_python(work, **options | {"uplink": privacy.local_gaussian(clip=1.0, noise=0.001)})

    for method, words in ((repeated, "wraps a round in Python"), (weaker, "noise that you add yourself")):
        with pytest.raises(ValueError, match=words):
            compared([method], tmp_path / words, privacy="local:1000")


def test_a_wrapper_inherits_a_secure_sum_only_for_rounds_that_use_it():
    def beside(work, **options):
        secure, plain = algorithms.fedavg(work, **options), algorithms.fedavg(work)

        def round_fn(state, cohort, key):
            after, metrics = secure.round(state, cohort, key)
            return after._replace(params=plain.round(plain.init(after.params), cohort, key)[0].params), metrics

        return secure._replace(round=round_fn)

    assert not reason(fedavg_in(twice), secure_sum=2)
    assert "also trains clients whose updates bypass the secure sum" in reason(beside, secure_sum=2)
    assert "does not declare whether it uses the secure sum" in reason(fedavg_in(by_hand), secure_sum=2)


def test_a_deployed_method_keeps_its_secret_sample_in_a_wrapper_or_is_refused():
    population, params = data.population(np.ones((16, 2), np.float32), [2] * 8), jnp.zeros(2)
    work = local.sgd(lambda w, x, key: (x @ w - 1) ** 2, optax.sgd(0.1), batch_size=2)

    def make(client_map):
        return algorithms.fedavg(
            work, summed_as=privacy.gaussian(clip=1.0, noise=1.0, clients=4), client_map=client_map
        )

    private = make(deploy.over(deploy.here(make, params, population)))
    sampler = sampling.poisson(0.5, capacity=8, steps=work.steps)

    def cohorts(method):
        return run.scan_rounds(method, sampler, population, method.init(params), KEY, rounds=6)[1]["traffic"].ids

    wrapped = once(private)
    assert not np.array_equal(cohorts(wrapped), cohorts(wrapped))
    with pytest.raises(ValueError, match="the run's key would reveal who is sampled"):
        cohorts(core.Algorithm(*once(private)))
