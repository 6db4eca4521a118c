"""The metrics that a study pools from the statistics of its sites, against those of all rows on one machine."""

import json

import numpy as np
import pytest

from jfed import metrics
from jfed.experiment._workloads import pooling
from jfed.experiment._workloads.host_metrics import Scored
from jfed.metrics.predictions import Predictions

EXACT = "f1 f1_macro f1_micro f1_weighted balanced_accuracy mcc top5_accuracy".split()
RANKED = "auc auc_weighted auc_micro average_precision".split()


def classified(rng, rows, classes):
    """Sites with their own shares of the classes, the first with one class, and a few rows without a label."""
    for site, size in enumerate(rows):
        shares = rng.dirichlet(np.ones(classes)) if site else np.eye(classes)[0]
        y = rng.choice(classes, size, p=shares)
        logits = np.eye(classes)[y] + np.log(shares + 0.1) + rng.normal(size=(size, classes))
        yield np.where(np.arange(size) % 9 == 8, -100, y), logits


def pooled(names, sites):
    scored = pooling.with_columns(Scored({name: metrics.NAMED[name] for name in names}))
    found = [Predictions(*site) for site in sites]
    each = {name: np.array([*map(one.of_predictions, found)]) for name, one in scored.metrics.items()}
    sent = json.loads(json.dumps([pooling.statistics(scored.metrics, own, 5) for own in found]))
    return pooling.pooled(scored, each, sent, np.array([np.sum(y != -100) for y, _ in sites]))


def at_one_machine(name, sites):
    return metrics.compute(name, *map(np.concatenate, zip(*sites, strict=True)))


@pytest.mark.parametrize("classes", [2, 7])
def test_metrics_of_counts_are_exact_and_those_of_ranks_are_estimates_of_another_name(classes):
    for seed in range(10):
        sites = list(classified(np.random.default_rng(seed), (60, 200, 500, 3), classes))
        found = pooled([*EXACT, *RANKED, "auc_ovo"], sites)
        assert found.keys() == {*EXACT, *(f"estimated_{name}" for name in RANKED), "site_mean_auc_ovo"}
        for name in EXACT:
            assert found[name] == pytest.approx(at_one_machine(name, sites), abs=1e-12)
        for name in RANKED:
            tolerance = 0.05 if name == "average_precision" else 0.01
            assert found[f"estimated_{name}"] == pytest.approx(at_one_machine(name, sites), abs=tolerance)


def test_metrics_of_amounts_are_exact():
    rng = np.random.default_rng(0)
    sites = [(y, y + rng.normal(size=len(y))) for y in (rng.normal(3 * i, 1, n) for i, n in enumerate((1, 7, 40)))]
    names = "r2", "rmse", "mae", "mse"
    assert pooled(names, sites) == pytest.approx({name: at_one_machine(name, sites) for name in names}, rel=1e-12)


@pytest.mark.parametrize("rows", [4, 5, 9, 23, 200])
def test_no_group_has_fewer_than_five_rows_and_equal_scores_stay_together(rows):
    rng = np.random.default_rng(rows)
    y, scores = rng.integers(2, size=rows), rng.normal(size=rows).round(1)
    sent = pooling.statistics({"auc": metrics.NAMED["auc"]}, Predictions(y, scores), rows)
    assert bool(sent) == (rows >= 5)
    for groups in sent.get("groups", []):
        sizes = [positives + negatives for _, positives, negatives in groups]
        assert sum(sizes) == rows and min(sizes) >= 5
    assert pooled(["auc"], [(y, np.full(rows, 0.1)), (np.arange(7) % 2, np.full(7, 0.1))]) == {"estimated_auc": 0.5}
