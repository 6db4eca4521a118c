"""The rules of LoRA on the matrices of `models.lora`, and in a secure sum."""

import functools

import jax
import numpy as np
import optax
import problem
import pytest
from helpers import tiny_models
from helpers.tiny_models import slow
from problem import PARAMS, close

from jfed import algorithms, checkpoint, clients, data, local, models, privacy, run, sampling, tree

KEY, DRAW = jax.random.key(0), np.random.default_rng(0)
LAYER = models.from_pair(None, lambda p, x: x @ p["dense"]["kernel"] + p["dense"]["bias"][None])
ZEROS = {"dense": {"kernel": np.zeros((512, 8), np.float32), "bias": np.zeros(8, np.float32)}}
PART = models.lora(LAYER, ZEROS, rank=2, alpha=2, trains="bias")
ROWS = {"x": np.float32(DRAW.normal(size=(6, 512))), "y": np.float32(DRAW.normal(size=(6, 8)))}


def one_round(name, optimizer, **options):
    work = local.sgd(models.squared_error(PART), optimizer, batch_size=2, epochs=2)
    method = getattr(algorithms, name)(work, client_map=clients.vectorised(), **options)
    cohort = sampling.full(steps=work.steps)(data.population(ROWS, [1, 2, 3]), KEY, 0)
    state, metrics = jax.jit(method.round)(method.init(PART.init(KEY)), cohort, KEY)
    return method.params(state), metrics


SAME = {
    "ffa_lora": ("fine_tune", {"trains": lambda path: not path.endswith("/a")}),
    "fedit": ("fedavg", {}),
    "flora": ("flora", {"ranks": 2}),
    "fedex_lora": ("fedex_lora", {"ranks": 2}),
}


@pytest.mark.parametrize("name", ["ffa_lora", *slow("fedit", "flora", "fedex_lora")])
def test_the_matrices_of_a_part_are_trained_and_a_bias_beside_them(name):
    other, options = SAME[name]
    (found, metrics), (wanted, of_other) = (
        one_round(name, optax.sgd(0.01)),
        one_round(other, optax.sgd(0.01), **options),
    )
    close(found, wanted)
    assert found["dense"]["bias"].all()
    assert metrics["traffic"].up.tolist() == of_other["traffic"].up.tolist()


def test_a_part_takes_no_other_rank_and_two_matrices_named_a_and_b_are_no_part():
    method = algorithms.fedit(local.sgd(problem.loss, optax.sgd(0.1), batch_size=2), rank=3)
    with pytest.raises(ValueError, match="leave out rank"):
        method.init(problem.factors_of(PARAMS))
    assert jax.eval_shape(method.init, {"a": PARAMS["w"], "b": PARAMS["w"].T}).params.a["a"].shape == (4, 3)


@pytest.mark.parametrize(
    ("name", "options"), [("fedit", {}), ("ffa_lora", {}), ("fedex_lora", {}), ("flora", {}), ("flora", {"ranks": 1})]
)
def test_the_usual_rank_is_refused_like_any_other_that_a_part_has_not(name, options):
    make = functools.partial(
        getattr(algorithms, name), local.sgd(problem.loss, optax.sgd(0.1), batch_size=2), **options
    )
    params = jax.eval_shape(PART.init, KEY)
    assert jax.eval_shape(make(rank=2).init, params) == jax.eval_shape(make().init, params)
    with pytest.raises(ValueError, match="leave out rank"):
        make(rank=8).init(params)


def test_a_checkpoint_of_lora_on_lora_names_the_argument_that_opens_it(tmp_path):
    work = local.sgd(models.squared_error(PART), optax.sgd(0.1), batch_size=2)
    twice = algorithms.fedit(work, whole_model=True).init(PART.init(KEY))
    checkpoint.save(tmp_path, 1, twice)
    with pytest.raises(ValueError, match="whole_model=True"):
        checkpoint.restore(tmp_path, algorithms.fedit(work).init(PART.init(KEY)))


def test_a_whole_model_may_have_a_layer_of_matrices_named_a_and_b():
    params = {"layer": {"a": np.ones((512, 2), np.float32), "b": np.ones((2, 8), np.float32)}}
    model = models.from_pair(None, lambda p, x: x @ p["layer"]["a"] @ p["layer"]["b"])
    work = local.sgd(models.squared_error(model), optax.sgd(0.1), batch_size=2)
    cohort = sampling.full(steps=work.steps)(data.population(ROWS, [1, 2, 3]), KEY, 0)

    def traced(**options):
        method = algorithms.flora(work, **options)
        return jax.eval_shape(lambda: method.round(method.init(params), cohort, KEY))[0].params

    for options in ({}, {"rank": 3}, {"ranks": 2, "whole_model": True}):
        with pytest.raises(ValueError, match="whole_model=True"):
            traced(**options)
    assert traced(rank=3, whole_model=True).a["layer"]["a"].shape == (512, 3)


@pytest.mark.parametrize("name", ["hetlora", *slow("flora", "fedex_lora", "flexlora", "fedit", "ffa_lora")])
def test_small_steps_survive_a_secure_sum(name):
    ranks = {} if name in ("fedit", "ffa_lora") else {"ranks": [1, 2, 2]}
    exact, _ = one_round(name, optax.adam(2e-6), **ranks)
    summed, metrics = one_round(name, optax.adam(2e-6), summed_as=privacy.fixed_point(), **ranks)
    found, wanted = (PART.merged(x)["dense"]["kernel"] for x in (summed, exact))
    assert np.linalg.norm(found - wanted) < 0.01 * np.linalg.norm(wanted)
    assert metrics["saturated"] == 0


@pytest.mark.slow
def test_masks_and_large_steps_do_not_change_hetlora():
    summed, _ = one_round("hetlora", optax.adam(0.1), ranks=1, summed_as=privacy.secure_sum(largest=1.0))
    close(summed, one_round("hetlora", optax.adam(0.1), ranks=1)[0])


@pytest.mark.slow
def test_a_loaded_adapter_with_a_head_is_trained_by_name(tmp_path):
    part = models.lora(*tiny_models.load("llama", classes=2), rank=2)
    models.save_adapter(tmp_path / "adapter", part, tiny_models.trained(part))
    model, params = models.load_adapter(tmp_path / "adapter")
    rows = {"x": DRAW.integers(3, 20, (8, 5), np.int32), "y": np.arange(8) % 2}
    found = run.compare(["flora"], model, rows, rows, rounds=1, seeds=1, num_clients=2, out=tmp_path / "runs")
    assert found["flora"]["bytes_up"].max() == 2 * tree.nbytes(params)
