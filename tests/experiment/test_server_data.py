"""Methods that need examples at the server train by name on a share that no client has."""

import numpy as np
import pytest
from helpers import small_comparisons
from helpers.cases import cases

from jfed import algorithms, data


def rows(examples):
    return {tuple(row) for row in np.asarray(examples["x"]).tolist()}


@pytest.mark.parametrize(
    "train", [small_comparisons.TRAIN, data.population(small_comparisons.TRAIN, [40] * 6)], ids=["pooled", "clients"]
)
def test_the_server_gets_a_share_that_the_clients_of_no_method_and_no_seed_have(train):
    got = []

    def ours(work, labelled, public):
        got.append((labelled, public))
        return algorithms.fedavg(work)

    cells = small_comparisons.cells_of([ours, "fedavg"], train=train, server_data=0.25)
    cells[0].made()
    labelled, public = got[-1]
    assert len(rows(labelled)) == 60 and rows({"x": public}) == rows(labelled)
    for cell, seed in zip(cells, (0, 1), strict=True):
        assert rows(cell.clients.of_seed(seed)[0].examples) == rows(small_comparisons.TRAIN) - rows(labelled)
    assert "The server holds 60 further examples." in small_comparisons.caption_of(cells)


def jitter(key, x):
    return 1.1 * x


@pytest.mark.parametrize("method", cases("feddf", further=["fedmd", "semifl", "fedmatch"]))
def test_a_method_says_that_it_needs_it_and_then_learns(tmp_path, method):
    options = {"rounds": 20, "every": 20, "test": 0.25} | (
        {"augment": jitter} if method in ("semifl", "fedmatch") else {}
    )
    with pytest.raises(ValueError, match="give server_data=0.1"):
        small_comparisons.compared([method], tmp_path / "without", **options)
    assert small_comparisons.compared([method], tmp_path / "with", server_data=0.3, **options).final(method) > 0.7


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"server_data": 0.1, "hold_out": 1}, "that the option hold_out should hide"),
        ({"server_data": 1.5}, "between 0 and 1, such as 0.1"),
        (
            {"server_data": 0.1, "train": lambda seed: data.population(small_comparisons.TRAIN, [40] * 6)},
            "needs fixed training examples",
        ),
        ({"server_data": 0.1, "privacy": "central:8"}, "Leave out server_data"),
    ],
)
def test_a_share_that_cannot_be_held_out_is_refused_with_the_fix(tmp_path, options, words):
    with pytest.raises(ValueError, match=words):
        small_comparisons.compared(["fedavg"], tmp_path, **options)


@pytest.mark.slow
def test_feddf_with_one_architecture_is_tested_on_a_common_test_set(tmp_path):
    methods = {"averaged": {"method": "fedavg"}, "feddf": {"method": "feddf", "distill_epochs": 0}}
    result = small_comparisons.compared(methods, tmp_path, server_data=0.2)
    np.testing.assert_allclose(result["feddf"]["loss"], result["averaged"]["loss"], rtol=1e-5)
