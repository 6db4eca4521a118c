"""Frequent words under differential privacy."""

import numpy as np
import pytest

from jfed import privacy


@pytest.mark.parametrize(("epsilon", "asked"), [(1.0, 226), (2.0, 431), (4.0, 784), (8.0, 1309)])
def test_the_votes_are_those_of_the_papers_formula(epsilon, asked):
    assert privacy.votes(30_918, epsilon=epsilon, delta=30_918**-2) == (asked, 13)


def test_frequent_words_are_found_and_rare_ones_are_not():
    words = ["the"] * 20_000 + ["théâtre"] * 15_000 + ["a longer phrase"] * 10_000
    words += [f"secret {i}" for i in range(15_000)]
    found = privacy.frequent_words(words, epsilon=8.0, seed=0)
    assert found == ["a longer p", "the", "théâtre"]
    assert found == privacy.frequent_words(list(np.random.default_rng(0).permutation(words)), epsilon=8.0, seed=1)


def test_a_word_of_fewer_users_than_votes_needed_is_never_found():
    needed = privacy.votes(500, epsilon=50.0, delta=0.01).needed
    words = ["common"] * (500 - 2 * needed + 1) + ["enough"] * needed + ["rare"] * (needed - 1)
    found = {w for seed in range(100) for w in privacy.frequent_words(words, epsilon=50.0, delta=0.01, seed=seed)}
    assert "rare" not in found and "common" in found


def test_too_few_users_are_told_so():
    with pytest.raises(ValueError, match="Pass the words of more users"):
        privacy.frequent_words(["the"] * 1000, epsilon=1.0)
