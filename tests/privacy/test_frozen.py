"""DP-SGD spends its whole clipping norm, and no more, on the parameters that are trained."""

import functools

import jax
import numpy as np
import optax
import problem
import pytest
from helpers import tiny_models
from helpers.tiny_models import slow
from problem import PARAMS

from jfed import algorithms, clients, data, local, models, privacy, sampling

KEY, CLIP, SGD = jax.random.key(0), 0.01, optax.sgd(1.0)
FACTORS, MLP = problem.factors_of(PARAMS), models.mlp(4, 16, 3)
FROZEN_W = optax.chain(SGD, optax.freeze({"w": True, "b": False}))


def one_round(make, loss=problem.loss, params=PARAMS, optimizer=SGD, *, noise=0.0, epochs=1, full=False):
    """The states before and after the round of a client with one example."""
    plain = local.sgd(loss, optimizer, batch_size=1, epochs=epochs)
    if full:
        plain = local.full_batch(loss, optimizer, chunk_size=1, epochs=epochs)
    work = privacy.private_examples(plain, clip=CLIP, noise=noise, batch_size=1)
    method = make(work, client_map=clients.vectorised())
    state = method.init(MLP.init(KEY) if params is None else params)
    return state, jax.jit(method.round)(state, problem.cohort_of([1], work), KEY)[0]


def in_clips(before, after):
    return float(optax.tree.norm(optax.tree.sub(after, before))) / CLIP


def method(name, **options):
    return functools.partial(getattr(algorithms, name), **options)


CASES = {
    "fine_tune": (method("fine_tune", trains=lambda path: path == "b"),),
    "whole_model": (method("fedit", rank=2),),
    "ranks": (method("fedex_lora", ranks=1), problem.lora_loss, FACTORS),
    "optimizer": (method("fedavg"), problem.loss, PARAMS, FROZEN_W),
    "scaffold": (method("scaffold", num_clients=12), problem.loss, PARAMS, FROZEN_W),
    "ffa_of_whole": (method("ffa_lora", rank=2),),
    "ffa": (method("ffa_lora"), problem.lora_loss, FACTORS),
    "hetlora": (method("hetlora", ranks=1), problem.lora_loss, FACTORS),
    "fedbabu": (method("fedbabu", is_head=MLP.is_head), models.cross_entropy(MLP), None),
    "fedrolex": (method("fedrolex", model=MLP, rates=[0.5], masked_loss=False), models.cross_entropy(MLP), None),
}


@pytest.mark.parametrize("name", [*list(CASES)[:2], *slow(*list(CASES)[2:])])
def test_a_long_gradient_moves_the_trained_parameters_by_the_clip(name):
    before, after = one_round(*CASES[name])
    assert in_clips(before.params, after.params) == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize("full", [False, *slow(True)])
def test_each_phase_of_fedrep_moves_its_part_by_the_clip(full):
    fedrep = method("fedrep", is_local=lambda path: path == "b", head_epochs=1, num_clients=12)
    before, after = one_round(fedrep, epochs=2, full=full)
    assert [in_clips(before.params, after.params), in_clips(before.memory, after.memory)] == pytest.approx([1, 1], 1e-3)


@pytest.mark.slow
def test_an_optimizer_that_steps_late_or_replaces_a_freezing_one_freezes_nothing():
    late = optax.GradientTransformationExtraArgs(optax.tree.zeros_like, lambda g, state, params, **extra: (state, g))

    def make(work, **options):
        return algorithms.fedavg(work.remake(lambda gradient, optimizer: (gradient, late)), **options)

    before, after = one_round(make, optimizer=FROZEN_W, epochs=2)
    assert in_clips(before.params, after.params) == pytest.approx(1, abs=1e-3)
    assert in_clips(before.params["w"], after.params["w"]) > 0.1


@pytest.mark.slow
def test_the_noise_of_a_whole_model_is_added_to_its_lora_matrices():
    before, after = one_round(method("fedit", rank=300), noise=5.0)
    assert np.std(after.params.a["w"] - before.params.a["w"]) == pytest.approx(5 * CLIP, rel=0.1)
    problem.close(after.params.model, PARAMS)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["bert", "distilbert"])
def test_a_gradient_that_is_only_rounding_is_no_influence_between_examples(name):
    (model, params), key = tiny_models.load(name, classes=2), jax.random.key(0)
    plain = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=2)
    work = privacy.private_examples(plain, clip=1.0, noise=0.3, batch_size=2)
    population = data.population({"x": np.arange(4, 20).reshape(4, 4), "y": np.arange(4) % 2}, [4])
    method, cohort = algorithms.fedavg(work), sampling.full(steps=work.steps)(population, key, 0)
    assert method.round(method.init(params), cohort, key)[1]["reports"] == 1
