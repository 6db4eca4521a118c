"""Training in half precision warns that small steps are lost, and names a fix that works."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers import tiny_models

from jfed import algorithms, local, models, parallel, tree
from jfed.gossip.decentralised import of_each_peer

KEY, SGD, HALF = jax.random.key(0), optax.sgd(0.1), optax.tree.cast(problem.PARAMS, jnp.bfloat16)
WORK = local.sgd(problem.loss, SGD, batch_size=4)


def traced(method, given, params):
    return jax.eval_shape(lambda: method.round(method.init(params), given, KEY))


USES = {
    "server": algorithms.federated(local.gradient(problem.loss)).init,
    "client": lambda params: jax.eval_shape(lambda: problem.run_client(WORK, params=params)),
    "peers": lambda params: of_each_peer(params, SGD, 2),
    "workers": lambda params: traced(
        parallel.data_parallel(problem.loss, SGD, workers=2), problem.examples_of(8), params
    ),
}


@pytest.mark.parametrize("name", USES)
def test_bfloat16_warns(name):
    with pytest.warns(UserWarning, match=r"rounded away.*tree.wide\(params\)"):
        USES[name](HALF)


def test_lora_refuses_weights_that_would_round_its_updates_away():
    with pytest.raises(ValueError, match=r"rounded away.*tree.wide\(params\)"):
        models.lora(models.from_pair(None, problem.logits), HALF)


@pytest.mark.slow
def test_frozen_parameters_may_be_in_bfloat16():
    method = algorithms.fine_tune(WORK, trains=lambda path: path == "b")
    with warnings.catch_warnings(action="error"):
        traced(method, problem.cohort_of([0], WORK), HALF | {"b": problem.PARAMS["b"]})


@pytest.mark.slow
def test_a_model_loaded_in_bfloat16_learns_from_widened_parameters_as_in_float32():
    tokens, gains = np.arange(3, 12, dtype=np.int32)[None], []
    rows = {"x": tokens[:, :-1], "y": tokens[:, 1:]}
    for dtype in ("float32", "bfloat16"):
        model, params = tiny_models.load("llama", dtype=dtype)
        method = parallel.data_parallel(models.cross_entropy(model), optax.adam(2e-5), workers=1)
        step, state = jax.jit(method.round), method.init(tree.wide(params))
        losses = []
        for _ in range(20):
            state, metrics = step(state, rows, KEY)
            losses.append(float(metrics["loss"]))
        gains.append(losses[0] - losses[-1])
    assert gains[1] == pytest.approx(gains[0], rel=0.1) and gains[0] > 0
