"""jfed's partitions, samplers, augmentations and noise are distributed as their sources', and each test can fail."""

import inspect
import operator

import numpy as np
import pytest

import jfed
from authors.settings import inputs, rows, summaries

USUAL = ("data.partition.classes", "data.partition.dirichlet", "data.partition.dirichlet_capped")  # others are slow


def cases(chosen):
    return [
        pytest.param(row, id=rows.key_of(row), marks=() if row.name in USUAL else pytest.mark.slow) for row in chosen
    ]


def differing(row, draw):
    return summaries.differing([draw(seed) for seed in range(inputs.SEEDS)], rows.stored()[rows.key_of(row)])


@pytest.mark.parametrize("row", cases(row for row in rows.RANDOM if not row.differs))
def test_a_setting_has_the_distributions_of_its_source_and_a_nearby_one_has_not(row):
    assert not differing(row, row.draw)
    assert differing(row, row.wrong)


@pytest.mark.parametrize("row", cases(row for row in rows.RANDOM if row.differs))
def test_a_difference_that_stays_is_real_and_in_the_docstring(row):
    found = differing(row, row.draw)
    assert tuple(found) == row.only if row.only else found
    assert row.differs in " ".join(inspect.getdoc(operator.attrgetter(row.name)(jfed)).split())


@pytest.mark.parametrize("row", cases(rows.FIXED))
def test_a_setting_without_randomness_has_the_output_of_its_source_and_a_larger_amount_has_not(row):
    theirs = rows.stored()[rows.key_of(row)].astype(float)
    gap, of_larger = (np.abs(row.output(factor * row.amount) - theirs).max() for factor in (1, 1.2))
    assert gap <= row.tolerance < of_larger


def test_all_that_is_stored_belongs_to_one_row():
    assert sorted(rows.stored()) == sorted(map(rows.key_of, rows.RANDOM + rows.FIXED))
