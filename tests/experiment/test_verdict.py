"""A run that diverges or loses a client ends in an error, unless that is declared, and a default rate is stable."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.small_comparisons import MODEL, TRAIN, cells_of, compared

from jfed import algorithms, data, experiment, local, messages, models, report, run, sampling
from jfed.experiment._workloads import rates

CLIENTS = data.population(TRAIN, [40] * 6)
KEY = jax.random.key(0)


def recorded(folder, *, overflows=lambda client, round: False, server=None, cohort=6, **options):
    work = local.sgd(models.cross_entropy(MODEL), optax.sgd(0.1), batch_size=40)

    def finish(shared, client, carry):
        update, added = work.finish(shared, client, carry)
        return jax.tree.map(lambda x: jnp.where(overflows(client.ids, shared.round), jnp.nan, x), update), added

    method = algorithms.federated(work._replace(finish=finish), **{"server": server} if server else {})
    given = method, sampling.uniform(cohort, steps=work.steps), CLIENTS, MODEL.init(KEY), KEY
    return [row for row, _ in experiment.record(report.open_run(folder, {}), *given, rounds=12, every=4, **options)]


@pytest.mark.parametrize("cohort", cases(3, further=[6]))
def test_a_client_that_never_counts_is_an_error_after_the_run_is_saved(cohort, tmp_path):
    with pytest.raises(ValueError, match="a client does not count.*may_diverge=True"):
        recorded(tmp_path, overflows=lambda client, round: client == 4, cohort=cohort)
    assert report.rows(tmp_path)[-1]["round"] == 12


def test_a_client_that_overflows_now_and_then_is_no_error(tmp_path):
    rows = recorded(tmp_path, overflows=lambda client, round: (client == 4) & (round % 2 == 1))
    assert sum(row["dropped"] for row in rows) == 6


def test_nan_at_the_server_stops_a_run_unless_it_may_diverge(tmp_path):
    with pytest.raises(ValueError, match="the server's step has put NaN"):
        recorded(tmp_path / "a", server=optax.scale(jnp.nan))
    with pytest.warns(messages.Diverged, match="the server's step has put NaN"):
        recorded(tmp_path / "b", server=optax.scale(jnp.nan), may_diverge=True)


@pytest.mark.filterwarnings("ignore::jfed.messages.Diverged")
@pytest.mark.parametrize("method", cases("fedavg", further=["local_only", "dpsgd"]))
def test_a_comparison_trains_all_rows_before_it_fails_and_its_advice_works(method, tmp_path):
    methods = {"wild": {"method": method, "learning_rate": 1e38}, "tame": "fedavg"}
    again = functools.partial(compared, methods, tmp_path, test=0.25, cohort=..., resume=True)
    for _ in range(2):
        with pytest.raises(ValueError, match="in wild, .*may_diverge=True"):
            again()
    result = again(may_diverge=True)
    assert np.isnan(result.final("wild")).all() and np.isfinite(result.final("tame")).all()


@pytest.mark.filterwarnings("ignore::jfed.messages.Diverged")
def test_a_divergence_in_one_of_several_settings_is_a_finding(tmp_path):
    result = compared(["fedavg"], tmp_path, settings={"learning_rate": [0.1, 1e38]})
    assert [np.isfinite(result.final(one.method, one.setting)).all() for one in result.cells] == [True, False]


@pytest.mark.filterwarnings("ignore::jfed.messages.Diverged")
def test_clients_without_a_whole_batch_are_refused_before_training(tmp_path):
    with pytest.raises(ValueError, match="6 of 6 clients have less than a batch.*may_diverge=True"):
        compared(["fedavg"], tmp_path / "a", drop_last=True, batch_size=41)
    assert not (tmp_path / "a").exists()


@pytest.mark.parametrize("seed", range(20))
def test_the_default_rate_of_a_regression_is_stable_and_not_far_below_the_largest_such(seed):
    rng = np.random.default_rng(seed)
    features, scales = rng.integers(1, 30), 10 ** rng.uniform(-1, 2, 3)
    clients = [
        {"x": np.float32(scale * (rng.normal(size=(100, features)) + rng.normal(size=features)))} for scale in scales
    ]
    rate = rates.stable(jax.tree.map(jnp.asarray, data.from_clients(clients)), None)

    def grows(rate):
        """Whether plain SGD leaves the optimum 0 of some client."""
        for x in (np.c_[one["x"], np.ones(100)] for one in clients):
            w = np.ones(features + 1)
            for rows in rng.integers(100, size=(30, 10)):
                w -= rate * 2 * x[rows].T @ (x[rows] @ w) / 10
            if w @ w > features + 1:
                return True
        return False

    assert not grows(rate) and (rate == 0.05 or grows(16 * rate))


def test_only_a_regression_without_privacy_or_a_given_rate_takes_its_rate_from_the_examples():
    wide = {"x": 30 * TRAIN["x"], "y": TRAIN["x"][:, 0]}

    def rate(train=wide, **values):
        cell, *_ = cells_of(["fedavg"], model="logistic_regression", train=train, test=0.2, **values)
        return cell.values["learning_rate"]

    assert max(rate(), rate(result="validation"), rate(hold_out=1), rate(patience=2)) < 1e-3
    assert rate(learning_rate=0.05) == rate(wide | {"y": TRAIN["y"]}) == rate(wide | {"x": TRAIN["x"]}) == 0.05
    assert rate(privacy="local:8", public_data=wide) == 0.05


FLIGHTS = {"label": "minutes", "task": "regression", "client": "airline", "test": 0.2}


@pytest.mark.slow
@pytest.mark.parametrize("model", ["logistic_regression", "two_nn"])
def test_the_default_rate_trains_on_the_flights(model, tmp_path):
    flights = data.flights()
    result = run.compare(
        ["fedavg", "local_only"], model, flights, rounds=20, seeds=1, out=tmp_path, time="date", **FLIGHTS
    )
    assert max(result.final("fedavg"), result.final("local_only")) < flights["minutes"].std() / 4


@pytest.mark.filterwarnings("ignore::jfed.messages.Diverged")
@pytest.mark.parametrize(
    "options", cases({"stop": True, "target": 0.01, "every": 3}, further=[{"aggregator": "median"}])
)
def test_neither_an_early_stop_nor_a_defence_hides_a_lost_client(options, tmp_path):
    def ours(work, **options):
        def finish(shared, client, carry):
            update, added = work.finish(shared, client, carry)
            return jax.tree.map(lambda x: jnp.where(client.ids == 4, jnp.nan, x), update), added

        return algorithms.federated(work._replace(finish=finish), **options)

    with pytest.raises(ValueError, match="a client does not count"):
        compared([ours], tmp_path, cohort=6, rounds=6, **options)
