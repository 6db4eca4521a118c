"""A client that has not trained gets no model of another, and a column over clients names its examples."""

import jax
import numpy as np
from helpers.small_comparisons import TEST, TRAIN, compared

from jfed import data
from jfed.experiment import load_model


def opposed():
    """Four clients, each with one class for all its examples; the last has that of a single other client."""
    x = np.random.default_rng(0).normal(size=(160, 4)).astype(np.float32)
    return data.population({"x": x, "y": np.repeat([0, 0, 1, 1], 40)}, [40] * 4)


def test_held_out_clients_get_the_global_model_or_train_their_own(tmp_path):
    values = {"train": opposed(), "test": 0.25, "num_clients": ..., "hold_out": 3, "model": "mlp:4", "metric": "loss"}
    result = compared(["fedavg", "ditto", "local_only"], tmp_path, learning_rate=0.5, **values)
    np.testing.assert_allclose(result.final("ditto"), result.final("fedavg"), rtol=1e-5)
    assert result.final("local_only", metric="accuracy") > 0.85  # the mean of the others' models has a third


def test_clients_that_were_never_sampled_have_the_global_model(tmp_path):
    values = {"test": 0.25, "num_clients": 12, "cohort": 1, "rounds": 1, "every": 1, "keep_models": True}
    compared(["ditto"], tmp_path, model="logistic_regression", **values)
    shared = load_model(tmp_path, "ditto")[1]
    own = [load_model(tmp_path, "ditto", client=i)[1] for i in range(12)]
    leaves = [np.concatenate([x.ravel() for x in jax.tree.leaves(one)]) for one in (shared, *own)]
    assert sum(np.array_equal(leaves[0], one) for one in leaves[1:]) == 11


def test_a_column_over_clients_says_when_it_is_on_training_examples(tmp_path):
    common = compared(["fedavg"], tmp_path / "common", train=TRAIN, test=TEST).table(columns=["clients_worst_tenth"])
    own = compared(["fedavg"], tmp_path / "own", test=0.25).table(columns=["clients_worst_tenth"])
    assert "on training examples" in " ".join(common.split()) and "on training examples" not in " ".join(own.split())
