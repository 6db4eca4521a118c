"""Frozen matrices of 8 and 4 bits."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers import tiny_models
from scipy.stats import norm

from jfed import algorithms, clients, data, local, models, parallel, privacy, run, sampling, tree
from jfed.models.published import _quantised

MATRIX = np.random.default_rng(0).normal(size=(128, 3)).astype(np.float32)
TOKENS = np.random.default_rng(0).integers(4, 60, (4, 9), np.int32)
BATCH = {"x": TOKENS[:, :-1], "y": TOKENS[:, 1:]}


def nf4():
    """QLoRA's levels: quantiles of a normal distribution, seven below zero and eight above."""
    last = 1 - (1 / 30 + 1 / 32) / 2
    quantiles = np.concatenate([-norm.ppf(np.linspace(last, 0.5, 8)), norm.ppf(np.linspace(last, 0.5, 9)[:-1])])
    return quantiles / quantiles.max()


@pytest.mark.parametrize(("bits", "levels"), [(4, nf4()), (8, np.arange(-128, 128) / 127.5)])
def test_each_weight_becomes_the_nearest_level_of_its_group(bits, levels):
    found = _quantised.quantised(MATRIX, bits, jnp.float32)
    largest = np.repeat(np.abs(MATRIX).reshape(2, 64, 3).max(1), 64, 0)
    least_error = np.abs(largest[..., None] * levels - MATRIX[..., None]).min(-1)
    np.testing.assert_allclose(np.abs(jax.jit(_quantised.unpacked)(found) - MATRIX), least_error, atol=1e-5)
    assert tree.nbytes(found) == MATRIX.size * (bits + 0.5) / 8


def unpacked_twins():
    model, packed = tiny_models.load("gpt2", bits=4)
    unpack = jax.jit(lambda packed: jax.tree.map(_quantised.unpacked, packed, is_leaf=_quantised.is_quantised))
    return models.lora(model, packed), models.lora(model, unpack(packed))


def test_lora_has_the_loss_and_gradient_that_it_has_on_the_unpacked_model():
    parts = unpacked_twins()
    params = tiny_models.trained(parts[0])

    def gradient(part):
        return jax.jit(jax.value_and_grad(lambda params: models.cross_entropy(part)(params, BATCH).sum()))(params)

    problem.close(*map(gradient, parts), 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("private", [False, True])
@pytest.mark.parametrize("where", ["lanes", "devices"])
def test_rounds_are_those_on_the_unpacked_model(private, where):
    def trained(part):
        work = local.sgd(models.cross_entropy(part), optax.sgd(0.1), batch_size=2)
        work = privacy.private_examples(work, clip=0.1, noise=0.1, batch_size=2) if private else work
        two = jax.sharding.Mesh(np.array(jax.devices()[:2]), ("clients",))
        client_map = clients.lanes(2) if where == "lanes" else clients.sharded(two, clients.lanes(1))
        method, key = algorithms.fedavg(work, client_map=client_map), jax.random.key(0)
        population, sampler = data.population(BATCH, [2, 2]), sampling.full(steps=work.steps)
        return run.scan_rounds(method, sampler, population, method.init(part.init(key)), key, rounds=2)[0].params

    problem.close(*map(trained, unpacked_twins()), 1e-4)


@pytest.mark.slow
def test_a_quantised_model_generates_and_is_saved_as_the_unpacked_one(tmp_path):
    part, plain = unpacked_twins()
    params = tiny_models.trained(part)
    assert models.generate(part, params, [[5, 6]]) == models.generate(plain, params, [[5, 6]])
    problem.close(models.pretrained(models.save_pretrained(tmp_path / "m", part, params))[1], plain.merged(params))
    again, found = models.load_adapter(models.save_adapter(tmp_path / "a", part, params), bits=4)
    problem.close(again.merged(found), part.merged(params))


def test_a_gradient_keeps_no_unpacked_matrix():
    matrix = _quantised.quantised(MATRIX, 4, jnp.float32)
    kept = jax.eval_shape(lambda x: jax.vjp(lambda x: _quantised.product(x, matrix), x)[1], MATRIX.T)
    assert tree.nbytes(kept) <= tree.nbytes(matrix)


def test_quantised_matrices_are_not_trained():
    model, params = tiny_models.load("gpt2", bits=4)
    with pytest.raises(ValueError, match="are frozen; train models.lora"):
        jax.eval_shape(jax.grad(lambda params: model.apply(params, TOKENS).sum(), allow_int=True), params)
    with pytest.raises(ValueError, match="it selects block_1/.*frozen"):
        models.only(model, params, "block_1")
    with pytest.raises(ValueError, match="are frozen"):
        parallel.published(model)
    with pytest.raises(ValueError, match="bits must be 8 or 4"):
        tiny_models.load("gpt2", bits=16)
