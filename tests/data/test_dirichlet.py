"""The capped and the equal Dirichlet partition have the statistics of their authors' procedures, and always end."""

import jax
import numpy as np
import pytest
from scipy import stats

from jfed.data import partition

LABELS = np.repeat(np.arange(4), [90, 60, 60, 30])
CLIENTS, DRAWS = 6, 200


def capped_loop(rng, alpha, min_size):
    """MOON's procedure; returns the rows of each client and class."""
    while True:
        table = np.zeros((CLIENTS, 4), int)
        for label, rows in enumerate(np.bincount(LABELS)):
            shares = rng.dirichlet([alpha] * CLIENTS)
            shares[table.sum(1) >= LABELS.size / CLIENTS] = 0
            inner_cuts = (np.cumsum(shares / shares.sum()) * rows).astype(int)[:-1]
            table[:, label] = np.diff([0, *inner_cuts, rows])
        if table.sum(1).min() >= min_size:
            return table


def equal_loop(rng, alpha):
    """FedDC's procedure; returns the rows of each client and class."""
    table, left = np.zeros((CLIENTS, 4), int), np.bincount(LABELS)
    ends = np.cumsum(rng.dirichlet([alpha] * 4, CLIENTS), axis=1)
    while left.any():
        client = rng.integers(CLIENTS)
        if table[client].sum() == LABELS.size // CLIENTS:
            continue
        label = np.argmax(rng.random() <= ends[client])
        while not left[label]:
            label = np.argmax(rng.random() <= ends[client])
        table[client, label] += 1
        left[label] -= 1
    return table


def tables_of(function, **options):
    keys = jax.random.split(jax.random.key(0), DRAWS)
    owners = [function(key, LABELS, num_clients=CLIENTS, **options) for key in keys]
    return [np.bincount(4 * owner + LABELS, minlength=4 * CLIENTS).reshape(CLIENTS, 4) for owner in owners]


def least_p_value(ours, theirs):
    """Compares sizes, label skew, and the differences between the first and the last client."""

    def measures(table):
        size, main_share = table.sum(1), table.max(1) / table.sum(1)
        return size.min(), size.max(), main_share.mean(), (table > 0).sum(), main_share[0], main_share[-1], table[0, 0]

    pairs = zip(*(np.transpose([measures(table) for table in tables]) for tables in (ours, theirs)), strict=True)
    return min(stats.ks_2samp(one, other, method="asymp").pvalue for one, other in pairs)


def test_the_capped_partition_is_that_of_moon():
    rng = np.random.default_rng(0)
    theirs = [capped_loop(rng, 0.5, 15) for _ in range(DRAWS)]
    assert least_p_value(tables_of(partition.dirichlet_capped, alpha=0.5, min_size=15), theirs) > 1e-3
    assert least_p_value(tables_of(partition.dirichlet_capped, alpha=1.0, min_size=15), theirs) < 1e-6
    assert least_p_value(tables_of(partition.dirichlet, alpha=0.5, min_size=15), theirs) < 1e-6


def test_the_equal_partition_is_that_of_feddc():
    rng = np.random.default_rng(0)
    theirs = [equal_loop(rng, 1.0) for _ in range(DRAWS)]
    assert least_p_value(tables_of(partition.dirichlet_equal, alpha=1.0), theirs) > 1e-3
    assert least_p_value(tables_of(partition.dirichlet_equal, alpha=0.5), theirs) < 1e-6


@pytest.mark.parametrize("function", [partition.dirichlet_capped, partition.dirichlet_equal])
def test_rows_of_a_class_are_chosen_at_random_and_keep_their_class(function):
    labels = np.random.default_rng(0).permutation(np.arange(4000) % 4)
    owner = function(jax.random.key(0), labels, num_clients=4, alpha=100.0)
    assert abs(np.corrcoef(owner[labels == 0], np.arange(1000))[0, 1]) < 0.15
    owner = function(jax.random.key(0), labels, num_clients=4, alpha=1e-6)
    assert np.mean([np.bincount(labels[owner == i]).max() for i in range(4)]) > 450


@pytest.mark.parametrize("num_examples", [12_000, pytest.param(100_000, marks=pytest.mark.slow)])
def test_both_end_where_the_authors_code_does_not(num_examples):
    given = jax.random.key(0), np.arange(num_examples) % 10
    with pytest.warns(UserWarning, match="each of 1000 draws some client had fewer than min_size rows"):
        size = np.bincount(partition.dirichlet_capped(*given, num_clients=1000, alpha=0.001), minlength=1000)
    assert size.min() >= 10 and size.sum() == num_examples
    size = np.bincount(partition.dirichlet_equal(*given, num_clients=1000, alpha=0.001))
    assert size.tolist() == [num_examples // 1000] * 1000
