"""What a private comparison says of its budget: the steps that it accounts, its signal, its curves and its secret."""

import csv
import re
from unittest import mock

import jax.numpy as jnp
import numpy as np
import pytest
from helpers.cases import cases
from helpers.small_comparisons import MODEL, cells_of, compared
from jax.flatten_util import ravel_pytree

from jfed import algorithms, experiment, messages, privacy, report
from jfed._training import _declaration
from jfed.experiment import kept
from jfed.experiment._protections import secret, signal

dp = pytest.importorskip("dp_accounting")


def killed(row, *args, **values):
    effects = [mock.DEFAULT] * row + [KeyboardInterrupt]
    with mock.patch.object(report, "log", wraps=report.log, side_effect=effects), pytest.raises(KeyboardInterrupt):
        compared(*args, **values)


def with_own_steps(work, **options):
    """Client i takes 3 i steps a round."""
    inner = algorithms.fedavg(work, **options)
    return inner._replace(
        round=lambda state, cohort, key: inner.round(state, cohort._replace(steps=3 * cohort.ids), key)
    )


@pytest.mark.slow
def test_dp_sgd_accounts_the_steps_that_each_client_has_taken_also_after_a_kill(tmp_path):
    given = {"privacy": "example:2", "partition": "iid", "batch_size": 10, "local_steps": 15}
    killed(1, [with_own_steps], tmp_path, **given)
    result = compared([with_own_steps], tmp_path, resume=True, **given)
    step = dp.PoissonSampledDpEvent(1 / 4, dp.GaussianDpEvent(cells_of(["fedavg"], **given)[0].mechanism().noise))
    expected = [0, *(dp.pld.PLDAccountant().compose(step, 2 * 3 * i).get_epsilon(1e-5) for i in range(1, 6))]
    rows = csv.DictReader(next(tmp_path.rglob("epsilon_by_client.csv")).read_text().splitlines())
    np.testing.assert_allclose([float(row["epsilon"]) for row in rows], expected, rtol=2e-3)
    np.testing.assert_allclose(result["with_own_steps"]["epsilon"][0, -1], expected[-1], rtol=2e-3)


@pytest.mark.slow
def test_more_steps_than_a_budget_covers_end_a_run_before_it_is_saved(tmp_path):
    with pytest.raises(ValueError, match="exceeded the budget of epsilon=2.* Set `local_steps`"):
        compared([with_own_steps], tmp_path, privacy="example:2", partition="iid", batch_size=10)
    assert all(row["epsilon"] <= 2 for row in report.rows(tmp_path / "with_own_steps"))


@pytest.mark.parametrize(
    "privacy, sizes, changed",
    [
        ("central:1,sampling=False,bands=1", {"num_clients": 100, "cohort": 2}, {"cohort"}),
        ("distributed:1", {"num_clients": 6, "cohort": 3}, {"cohort", "num_clients"}),
        ("local:8", {"num_clients": 4, "cohort": 2}, {"cohort", "num_clients"}),
    ],
)
def test_a_budget_without_signal_names_a_cohort_that_has_some(privacy, sizes, changed):
    def doubts(**values):
        with messages.collected() as collected:
            signal.check(cells_of(["fedavg"], privacy=privacy, partition="iid", **values)[0], 15)
        return [doubt.text for doubt in collected]

    with pytest.warns(messages.DoubtfulTraining, match="hardly any signal"):
        (text,) = doubts(**sizes)
    advice = {name: int(number) for name, number in re.findall(r"(\w+)=(\d+)", text)}
    assert advice.keys() == changed and not doubts(**sizes | advice)


@pytest.mark.slow
def test_the_default_norm_allows_for_the_server_of_each_method(tmp_path):
    methods = {"slow": "fedavgm:server_rate=10", "fast": "fedavgm:server_rate=30"}
    result = compared(methods, tmp_path, privacy="central:8,sampling=False,bands=1")
    np.testing.assert_allclose(result["slow"]["clipping_norm"], 3 * result["fast"]["clipping_norm"], rtol=0.02)


@pytest.mark.slow
def test_a_secret_gives_other_noise_outlives_a_kill_and_is_gone_at_the_end(tmp_path):
    given = {"privacy": "central:8,sampling=False,bands=1", "secret": True}
    killed(1, ["fedavg"], tmp_path / "killed", **given)
    (path,) = tmp_path.rglob(secret.FILE)
    assert path.parent.stat().st_mode & 0o077 == 0
    words = [int(word) for word in re.findall(r"\d+", path.read_text())]
    resumed = compared(["fedavg"], tmp_path / "killed", resume=True, **given)
    with mock.patch.object(secret, "_words", return_value=words):
        whole = compared(["fedavg"], tmp_path / "whole", **given)
    other = compared(["fedavg"], tmp_path / "other", **given)
    assert jnp.array_equal(resumed["fedavg"]["loss"], whole["fedavg"]["loss"])
    assert np.all(other["fedavg"]["loss"] != whole["fedavg"]["loss"])
    assert not path.parent.exists()
    assert "knows the seed" not in str(other) and (path.parents[1] / kept.FILE).exists()


def kept_model(folder, method="fedavg", client=None):
    return ravel_pytree(experiment.load_model(folder, method, model=MODEL, client=client)[1])[0]


CENTRAL = {"privacy": "central:8,sampling=False,bands=1,clip=1", "rounds": 1}
OWN_NOISE = {"uplink": privacy.local_gaussian(clip=1.0, noise=1.0), "rounds": 1}


@pytest.mark.parametrize("given", cases(CENTRAL, further=[OWN_NOISE]))
def test_a_kept_model_has_secret_noise_and_nothing_exact_beside_it(given, tmp_path):
    first, _ = (compared(["fedavg"], tmp_path / name, keep_models=True, secret=None, **given) for name in "ab")
    assert np.all(kept_model(tmp_path / "a") != kept_model(tmp_path / "b"))
    assert not {"train_loss", "clipped", "clients_mean"} & first["fedavg"].keys()
    assert not list(tmp_path.rglob("labels_by_client.csv")) and not list(tmp_path.rglob("checkpoints"))
    assert compared(["fedavg"], tmp_path / "a", resume=True, **given).table() == first.table()


@pytest.mark.parametrize("given", cases(CENTRAL, further=[OWN_NOISE]))
def test_an_experiment_repeats_itself_and_hands_out_no_model(given, tmp_path):
    first, second = (compared(["fedavg"], tmp_path / name, **given) for name in "ab")
    assert first["fedavg"]["loss"] == second["fedavg"]["loss"] and "knows the seed" in first.caption
    with pytest.raises(ValueError, match="noise comes from its seed.*secret=True"):
        kept_model(tmp_path / "a")
    with pytest.raises(ValueError, match="secret was None, is True.*retrain_changed"):
        compared(["fedavg"], tmp_path / "a", resume=True, keep_models=True, accept_changes=True, **given)
    with pytest.raises(ValueError, match="would not be private"):
        compared(["fedavg"], tmp_path / "c", secret=False, keep_models=True, **given)


@pytest.mark.slow
def test_the_file_of_a_private_model_holds_no_personal_ones(tmp_path):
    compared(["ditto"], tmp_path, test=0.25, cohort=None, secret=True, **CENTRAL)
    with np.load(tmp_path / "ditto" / kept.FILE) as arrays:
        assert all(name.startswith("global/") for name in arrays.files)
    assert np.any(kept_model(tmp_path, "ditto", 1) != kept_model(tmp_path, "ditto"))


def test_dp_fedavg_has_the_delta_of_all_budgets():
    (cell,) = cells_of(["dp_fedavg:epsilon=1"])
    assert _declaration.of(cell.made().algorithm).guarantee.delta == 1e-5
