"""What a private comparison says of its budget: the steps that it accounts, its signal, its curves and its secret."""

import csv
import re
from unittest import mock

import dp_accounting as dp
import jax.numpy as jnp
import numpy as np
import pytest
from helpers.small_comparisons import cells_of, compared

from jfed import algorithms, messages, report
from jfed.experiment import kept
from jfed.experiment._protections import secret, signal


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
    given = {"privacy": "example:2", "partition": "iid", "batch_size": 10}
    with pytest.warns(messages.NoPrivacyGuarantee, match="exceeded the budget of epsilon=2"):
        killed(1, [with_own_steps], tmp_path, **given)
        result = compared([with_own_steps], tmp_path, resume=True, **given)
    step = dp.PoissonSampledDpEvent(1 / 4, dp.GaussianDpEvent(cells_of(["fedavg"], **given)[0].mechanism().noise))
    expected = [0, *(dp.pld.PLDAccountant().compose(step, 2 * 3 * i).get_epsilon(1e-5) for i in range(1, 6))]
    rows = csv.DictReader(next(tmp_path.rglob("epsilon_by_client.csv")).read_text().splitlines())
    np.testing.assert_allclose([float(row["epsilon"]) for row in rows], expected, rtol=2e-3)
    np.testing.assert_allclose(result["with_own_steps"]["epsilon"][0, -1], expected[-1], rtol=2e-3)


@pytest.mark.slow
def test_the_advice_for_a_method_with_its_own_steps_keeps_the_budget(tmp_path):
    result = compared([with_own_steps], tmp_path, privacy="example:2", partition="iid", local_steps=15, strict=True)
    np.testing.assert_allclose(result["with_own_steps"]["epsilon"][0, -1], 2, rtol=2e-3)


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
    given = {"privacy": "central:8,sampling=False,bands=1", "secret": True, "keep_models": True}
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
