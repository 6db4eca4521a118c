"""Boosted trees over the columns of several parties."""

import jax
import numpy as np
import pytest

from jfed import vertical
from jfed.vertical import trees

RNG = np.random.default_rng(0)
X = RNG.normal(size=(600, 7))
Y = ((X[:, 0] > 0) ^ (X[:, 5] > 0.3) | (X[:, 3] > 1.5)).astype(int)
BINS = trees.binned(X, trees.edges(X, bins=32))
FIT = jax.jit(trees.boost, static_argnames=("trees", "depth"))


def test_parties_grow_the_trees_of_one_place():
    whole = jax.device_get(FIT({"all": BINS}, Y, trees=3, depth=2))
    apart = {"c": BINS[:, 6:], "a": BINS[:, :2], "b": BINS[:, 2:6]}  # in any order
    split = jax.device_get(FIT(apart, Y, trees=3, depth=2))
    np.testing.assert_array_equal(split.value, whole.value)
    first = np.array([0, 2, 6])
    for depth in range(2):
        np.testing.assert_array_equal(first[split.party[depth]] + split.column[depth], whole.column[depth])
        np.testing.assert_array_equal(split.bin[depth], whole.bin[depth])
    found = jax.jit(trees.logits)(split, apart)
    leaves = np.zeros((3, 600), int)  # by hand, from the trees of one place
    for depth in range(2):
        column, limit = (np.take_along_axis(np.asarray(x[depth]), leaves, 1) for x in (whole.column, whole.bin))
        leaves = 2 * leaves + (BINS[np.arange(600), column] > limit)
    np.testing.assert_allclose(found, np.take_along_axis(np.asarray(whole.value), leaves, 1).sum(0), atol=1e-6)


def test_a_first_split_is_the_best_of_all_by_hand():
    found = FIT({"all": BINS}, Y, trees=1, depth=1)
    gradient, weight = 0.5 - Y, np.full(600, 0.25)

    def gain(column, limit):
        right = BINS[:, column] > limit
        parts = [(gradient[side].sum() ** 2, weight[side].sum() + 1) for side in (right, ~right)]
        return sum(square / w for square, w in parts)

    best = max(((column, limit) for column in range(7) for limit in range(31)), key=lambda split: gain(*split))
    assert (int(found.column[0][0, 0]), int(found.bin[0][0, 0])) == best
    right = BINS[:, best[0]] > best[1]
    by_hand = [-0.1 * gradient[side].sum() / (weight[side].sum() + 1) for side in (~right, right)]
    np.testing.assert_allclose(found.value[0], by_hand, rtol=1e-5)


@pytest.mark.slow
def test_trees_learn_what_no_party_can_alone():
    apart = {"a": BINS[:, :3], "b": BINS[:, 3:]}
    together = vertical.auc(trees.logits(FIT(apart, Y, trees=20, depth=3), apart), Y)
    alone = [vertical.auc(trees.logits(FIT({k: x}, Y, trees=20, depth=3), {k: x}), Y) for k, x in apart.items()]
    assert together > 0.97 > 0.9 > max(alone)


def test_a_rare_value_has_a_bin_of_its_own():
    rare = np.ones((1000, 1))
    rare[:3] = 0
    assert trees.binned(rare, trees.edges(rare, bins=32))[:, 0].tolist() == [0] * 3 + [1] * 997


@pytest.mark.parametrize("gap", [np.nan, None, np.ma.masked])
def test_a_gap_is_refused_in_training_people_and_in_new_ones(gap):
    x = np.ma.array([[3.0], [9.0]], object if gap is None else float)
    x[1, 0] = gap
    for take in (trees.edges, lambda x: trees.binned(x, np.array([[3.0]]))):
        with pytest.raises(ValueError, match=r"\(x\): a value is missing, first in row 1"):
            take(x)


def test_too_many_bins_are_refused():
    with pytest.raises(ValueError, match="bins=300"):
        trees.edges(X, bins=300)


def test_empty_and_certain_leaves_add_nothing_without_regularisation():
    fitted = FIT({"a": BINS[:4, :1]}, np.ones(4, int), trees=2, depth=1, learning_rate=20.0, regularisation=0.0)
    np.testing.assert_array_equal(fitted.value, [[40, 0], [0, 0]])
