"""Paired differences equal SciPy's, and a table seldom claims one between equal methods."""

import csv
import io

import numpy as np
import pytest
from helpers.comparison_folders import seed, write
from helpers.small_comparisons import compared
from scipy import stats

from jfed.report import _significance

METHODS = {"fedavg": "fedavg", "slow": "fedavg:learning_rate=0.002", "fedprox": "fedprox:mu=1"}


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    return compared(METHODS, tmp_path_factory.mktemp("tests") / "out", seeds=4, metric="loss")


def test_a_difference_is_scipys_paired_test(result):
    test = stats.ttest_rel(result.final("slow"), result.final("fedavg"))
    found = result.difference("slow", "fedavg")
    np.testing.assert_allclose([found.low, found.high, found.p], [*test.confidence_interval(), test.pvalue], rtol=1e-9)


def test_a_table_corrects_for_the_number_of_its_differences(result, tmp_path):
    text = result.table(tmp_path / "table.csv", against="fedavg")
    rows = {row["method"]: row for row in csv.DictReader(io.StringIO(text))}
    for method in ("slow", "fedprox"):
        test = stats.ttest_rel(result.final(method), result.final("fedavg"))
        found = [float(rows[method][f"difference to fedavg, {name}"]) for name in ("low", "high", "corrected p")]
        np.testing.assert_allclose(found, [*test.confidence_interval(0.975), min(2 * test.pvalue, 1)], rtol=1e-5)


def test_a_table_marks_a_significant_difference_and_not_the_best_mean_by_a_sign_of_significance(result):
    lines = result.table(against="fedavg", methods=["slow", "fedavg"], columns=["loss"]).splitlines()
    rows = [line for line in lines if line.split()[:1] in (["slow"], ["fedavg"], ["fedprox"])]
    assert [row.split()[0] for row in rows] == ["slow", "fedavg"]
    assert "†" in rows[0] and "(min)" in rows[1] and "*" not in "".join(rows)


@pytest.mark.parametrize(("seeds", "rows"), [(2, 1), (3, 4), (5, 8)])
def test_at_most_a_twentieth_of_tables_claim_a_difference_between_equal_methods(seeds, rows):
    rng, tables = np.random.default_rng(0), 400
    results = rng.normal(size=(tables, 1, seeds)) * 5 + rng.normal(size=(tables, rows + 1, seeds))  # seeds are shared
    claims = [any(_significance.paired(own, table[0], rows).p < 0.05 for own in table[1:]) for table in results]
    assert 0.015 < np.mean(claims) < 0.075


def test_the_same_difference_in_each_seed_is_not_called_certain():
    assert np.isnan(_significance.paired(np.array([0.5, 0.6]), np.array([0.4, 0.5])).p)


def test_the_caption_says_when_seeds_are_too_few():
    unclear = _significance.paired(np.array([1.0, 3.0]), np.array([1.5, 1.0]))
    assert "2 seeds are too few to tell" in _significance._note([unclear], "accuracy", "FedAvg")


def test_four_settings_with_wide_intervals_fit_one_latex_table(tmp_path):
    rng = np.random.default_rng(0)
    cells = {(m, s): [seed([0.5 + 0.05 * x]) for x in rng.random(3)] for s in "wxyz" for m in ("FedAvg", "SCAFFOLD")}
    result = write(tmp_path, cells)
    latex = result.table(style="latex", columns=["accuracy"], against="FedAvg")
    assert latex.count(r"\toprule") == 1 and r"SCAFFOLD\\$-$ FedAvg" in latex
