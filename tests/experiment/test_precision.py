"""The values `precision` and `remat` of a comparison."""

import jax
import numpy as np
import pytest
from helpers.small_comparisons import MODEL, X, caption_of, cells_of, compared

from jfed import algorithms, experiment, models
from jfed._jax import bodies


def operations(model):
    return bodies.primitives(jax.make_jaxpr(model.apply)(jax.eval_shape(model.init, jax.random.key(0)), X).jaxpr)


def test_a_method_gets_the_model_that_its_caption_names():
    plain, mixed = cells = cells_of({"a": "fedavg", "b": "fedavg:precision=float16,remat=true"}, model="mlp:8,8,8")
    added = operations(mixed.model) - operations(plain.model)
    assert "half_product" in added and added & bodies.primitives(jax.make_jaxpr(jax.checkpoint(abs))(1.0).jaxpr)
    assert "Mixed precision: float16 (only b). Activations are rematerialised (only b)." in caption_of(cells)


def test_a_function_with_such_arguments_gets_the_values_instead():
    def mine(work, precision, remat):
        return algorithms.fedavg(work)

    cells = cells_of([mine, "fedavg"], precision=8, remat="blocks")
    assert all(cell.model is MODEL for cell in cells) and "Mixed" not in caption_of(cells)
    assert (cells[0].values["precision"], cells[0].values["remat"]) == (8, "blocks")


@pytest.mark.parametrize(
    ("values", "cure"),
    [
        ({"precision": 16}, "give 'bfloat16'"),
        ({"remat": "blocks"}, "remat"),
        ({"precision": "float16", "loss": models.cross_entropy(MODEL)}, "models.mixed_precision"),
        ({"remat": True, "loss": models.cross_entropy(MODEL)}, "models.rematerialised"),
        ({"tune": {"precision": ["float16"]}}, "settings"),
    ],
)
def test_values_that_could_have_no_effect_are_refused(values, cure):
    with pytest.raises(ValueError, match=cure):
        cells_of(["fedavg"], **values)


@pytest.mark.slow
def test_a_folder_knows_its_precision(tmp_path):
    compared(["fedavg"], tmp_path, precision="float16", remat=True, keep_models=True)
    compared(["fedavg"], tmp_path, precision="float16", remat=True, keep_models=True, resume=True)
    model, params = experiment.load_model(tmp_path, "fedavg", model=MODEL)
    assert 0 < np.abs(model.apply(params, X) - MODEL.apply(params, X)).max() < 0.01
    with pytest.raises(ValueError, match="precision was 'float16'"):
        compared(["fedavg"], tmp_path, precision="bfloat16", remat=True, resume=True)
