"""Examples whose "x" is a tuple, list or dict train a user's model by name, and other models refuse them."""

import jax
import numpy as np
import pytest
from helpers.small_comparisons import X, Y, cells_of, compared

from jfed import data, experiment, problems

NETS = """
import jax
import jax.numpy as jnp
from flax import linen
from jfed import models

def net(num_classes):
    def apply(params, x, key=None):
        return jnp.concatenate(jax.tree.leaves(x), 1) @ params

    return models.Model(lambda key: jnp.zeros((4, num_classes)), apply)

def whole(num_classes):
    return models.Model(lambda key: jnp.zeros((4, num_classes)), lambda params, x, key=None: x @ params)

def sized(num_features, num_classes):
    return models.mlp(num_features, num_classes)

def module(num_classes):
    return linen.Dense(num_classes)
"""
PARTS = X[:, :1], X[:, 1:]
INPUTS = {"tuple": PARTS, "list": list(PARTS), "dict": dict(zip("ab", PARTS, strict=True))}


@pytest.fixture(autouse=True)
def nets(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "nets.py").write_text(NETS)


def given(x, y=Y):
    return dict.fromkeys(("train", "test"), {"x": x, "y": y})


def test_a_model_by_name_trains_on_two_inputs_as_on_their_concatenation_and_is_kept():
    parts = compared(["fedavg"], "parts", model="nets.py:net", keep_models=True, **given(PARTS))
    whole = compared(["fedavg"], "whole", model="nets.py:whole", **given(X))
    np.testing.assert_allclose(parts["fedavg"]["loss"], whole["fedavg"]["loss"], rtol=1e-5)
    model, params = experiment.load_model("parts", "fedavg")
    assert np.mean(model.apply(params, PARTS).argmax(1) == Y) == pytest.approx(parts["fedavg"]["accuracy"][0, -1])


@pytest.mark.parametrize("kind", INPUTS)
@pytest.mark.parametrize(("y", "outputs"), [(Y, 3), (X[:, :2], 2)], ids=["classes", "numbers"])
def test_such_a_model_gets_the_number_of_its_outputs(kind, y, outputs):
    [cell] = cells_of(["fedavg"], model="nets.py:net", **given(INPUTS[kind], y))
    assert cell.model.apply(cell.model.init(None), INPUTS[kind]).shape == (len(y), outputs)


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (None, "it takes one array"),
        ("mlp:4,projection=2", "it takes one array"),
        ("nets.py:sized", "it needs num_features"),
        ("nets.py:module", "converts it by models.from_nnx or from_linen"),
    ],
)
def test_a_model_that_needs_the_shape_of_one_input_is_refused(model, message):
    with pytest.raises(ValueError, match=message):
        cells_of(["fedavg"], model=model, **given(INPUTS["dict"]))


def test_an_augmentation_by_name_refuses_several_inputs():
    with pytest.raises(ValueError, match="augment='flip'.*several inputs"):
        compared(["fedavg"], "out", model="nets.py:net", augment="flip", **given(PARTS))


@pytest.mark.parametrize("change", [data.changes.noise(0.1), data.changes.blur(1)])
def test_a_change_of_the_inputs_refuses_several(change):
    with pytest.raises(ValueError, match="several inputs"):
        data.changes.apply(jax.random.key(0), change, {"x": PARTS, "y": Y})


def test_a_convex_problem_does_not_mix_up_the_rows_of_inputs_with_one_shape():
    clients = data.population({"x": (X[:, :2], X[:, 2:]), "y": X[:, 0]}, np.array([150, 150]))
    with pytest.raises(ValueError, match="several inputs"):
        problems.least_squares(clients)
