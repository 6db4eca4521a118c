"""A published model computes and trains on a mesh as on one device."""

import jax
import numpy as np
import optax
import problem
import pytest
from helpers import tiny_models

from jfed import mesh, models, parallel

CASES = ["gpt2", "gemma3", *tiny_models.slow("llama", "bert", "roberta_classes", "vit", "gemma2", "phi3", "camembert")]


def batch_of(name):
    x, kept = tiny_models.expected(name)
    y = np.array([2, 0]) if kept["logits"].ndim == 2 else np.where(np.arange(8) < [[8], [4]], 60 - kept["x"], -100)
    y = np.where(y < 0, y, y % kept["logits"].shape[-1])
    return jax.tree.map(lambda x: np.concatenate([x, x[::-1]]), {"x": x, "y": y})


@pytest.fixture(scope="module")
def devices():
    return mesh.make((2, 2, 2), ("data", "pipe", "tensor"))


@pytest.mark.parametrize("name", CASES)
def test_logits_on_a_mesh_are_those_of_one_device(name, devices):
    (model, params), x = tiny_models.load(name), batch_of(name)["x"]
    found = parallel.predict_on_mesh(parallel.published(model), mesh=devices)(params, x)
    tiny_models.assert_same_logits(found, np.asarray(jax.jit(model.apply)(params, x)), 1e-5)


@pytest.mark.parametrize("name", CASES)
@pytest.mark.slow
def test_a_step_on_a_mesh_is_that_of_one_device(name, devices):
    """GPT-2 has a tied head and a vocabulary of 61, Llama its own head and 64."""
    (model, params), batch = tiny_models.load(name), batch_of(name)
    method = parallel.on_mesh(parallel.published(model), optax.sgd(1.0), mesh=devices, microbatches=2)
    state, metrics = jax.jit(method.round)(jax.jit(method.init)(params), batch, jax.random.key(0))
    loss, gradient = jax.jit(jax.value_and_grad(lambda p: models.cross_entropy(model)(p, batch).mean()))(params)
    problem.close(metrics["loss"], loss)
    problem.close(jax.jit(method.params)(state), jax.tree.map(np.subtract, params, gradient), 1e-4)


def test_a_mesh_that_does_not_divide_the_heads_is_refused():
    with pytest.raises(ValueError, match="the 2 key-value heads"):
        parallel.on_mesh(
            parallel.published(tiny_models.load("llama")[0]), optax.sgd(1.0), mesh=mesh.make((4,), ("tensor",))
        )
