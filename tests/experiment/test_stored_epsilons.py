"""A run of `dp_fedavg` that version 0.5 has begun shows one delta in all its rows, its summaries and its caption."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from released import methods

from jfed import report

dp_accounting = pytest.importorskip("dp_accounting")
EPSILON, DELTA, ROUNDS = 1.0, 1e-5, 3


def expected():
    """All clients take part, so t rounds with noise z are one Gaussian release with z / sqrt(t)."""
    noise = dp_accounting.get_sigma_gaussian(EPSILON, DELTA) * np.sqrt(ROUNDS)
    return [dp_accounting.get_epsilon_gaussian(noise / np.sqrt(t), DELTA) for t in range(1, ROUNDS + 1)]


@pytest.fixture
def folder(tmp_path):
    """Seed 0 has finished, and seed 1 was killed after two rounds."""
    shutil.unpack_archive(Path(methods.__file__).with_name("dp_fedavg_60c406b.zip"), tmp_path)
    return tmp_path


def seeds_in(folder):
    return sorted(folder.glob("*/seed_*"))


def test_finished_killed_and_new_seeds_have_the_epsilons_of_the_captions_delta(folder):
    stored = report.rows(seeds_in(folder)[0])
    result = methods.dp_fedavg(folder, seeds=3)
    assert result.caption.count("δ") == 1 and "δ = 1e-05" in result.caption
    np.testing.assert_allclose(result.cells[0].curves["epsilon"], [expected()] * 3, rtol=5e-3)
    summaries = [json.loads((seed / "summary.json").read_text()) for seed in seeds_in(folder)]
    np.testing.assert_allclose([summary["epsilon"] for summary in summaries], EPSILON, rtol=5e-3)
    others = [[row | {"epsilon": None} for row in rows] for rows in (stored, report.rows(seeds_in(folder)[0]))]
    assert others[0] == others[1]


def test_a_curve_that_already_has_two_deltas_gets_one(folder):
    rows = report.rows(seeds_in(folder)[0])
    rows[-1]["epsilon"] = expected()[-1]  # as version 0.6 continues it
    (seeds_in(folder)[0] / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    np.testing.assert_allclose(methods.dp_fedavg(folder, seeds=1).cells[0].curves["epsilon"][0], expected(), rtol=5e-3)
