"""The optimizers and schedules that a comparison names, and gradient accumulation."""

import jax
import numpy as np
import optax
import pytest
from helpers import own_models, tiny_models
from helpers.small_comparisons import TEST, TRAIN, cells_of, planned

from jfed import experiment, models, run, tree
from jfed.experiment import _optimizers
from jfed.experiment._workloads.distributed import batches
from jfed.experiment.plan import _recipe
from jfed.parallel._traced import specs

KEY = jax.random.key(0)


@pytest.mark.parametrize(
    ("warmup", "decay", "expected"),
    [
        (4, "cosine:0.1", optax.warmup_cosine_decay_schedule(0, 1, 4, 20, 0.1)),
        (0.25, "linear", lambda t: np.interp(t, [0, 5, 20], [0, 1, 0])),
        (None, "wsd:cooldown=0.25,final=0.5", lambda t: np.interp(t, [15, 20], [1, 0.5])),
        (1, None, lambda t: np.minimum(t, 1)),
    ],
)
def test_the_rate_rises_and_then_falls(warmup, decay, expected):
    steps = np.arange(23)
    np.testing.assert_allclose(_recipe._schedule(warmup, decay, 20)(steps), expected(steps), atol=1e-6)


def test_muon_orthogonalises_each_hidden_matrix_of_a_stack_and_nothing_else():
    model, batch = own_models.model_of("scanned transformer")
    params = jax.tree.map(
        lambda x: own_models.RNG.normal(size=x.shape).astype(x.dtype), jax.eval_shape(model.init, KEY)
    )
    sides = specs.hidden_matrices(models.cross_entropy(model), params, batch)
    of_attention = dict.fromkeys(("query", "key", "value"), ((1,), (2, 3))) | {"out": ((1, 2), (3,))}
    assert {name.split("/")[-2]: x for name, x in sides.items()} == of_attention | dict.fromkeys(
        ("up", "down"), ((1,), (2,))
    )
    muon = _optimizers.muon(1.0, lambda: sides)
    updates, _ = jax.jit(lambda x: muon.update(x, muon.init(x), x))(params)
    singular = np.linalg.svd(updates["blocks"]["up"]["kernel"], compute_uv=False) / (0.2 * np.sqrt(64))
    assert 0.65 < singular.min() <= singular.max() < 1.25  # which five steps of Newton and Schulz reach
    np.testing.assert_allclose(updates["tokens"]["embedding"], -np.sign(params["tokens"]["embedding"]), atol=1e-3)
    mlp = models.mlp(12, 8, 3)
    assert [*specs.hidden_matrices(models.cross_entropy(mlp), mlp.init(KEY), own_models.ROWS)] == ["dense_0/kernel"]


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
@pytest.mark.parametrize("name", ["transformer", "scanned transformer"])
def test_norms_and_biases_do_not_decay_whether_or_not_layers_are_stacked(name, optimizer):
    model, batch = own_models.model_of(name)
    values = {"optimizer": optimizer, "weight_decay": 0.5, "model": model, "train": batch}
    made = batches._optimizer_of(_recipe.sgd(models.cross_entropy(model), 1.0, 2, 1, **values))
    ones = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), jax.eval_shape(model.init, KEY))
    updates, _ = jax.jit(lambda x: made.update(optax.tree.zeros_like(x), made.init(x), x))(ones)
    for path, x in jax.tree.leaves_with_path(updates):
        np.testing.assert_array_equal(x, 0 if path[-1].key in ("scale", "bias") else -0.5)


@jax.numpy_rank_promotion("allow")
def test_stacked_vectors_are_found_in_any_loop_over_layers():
    def loss(params, x, key):
        x = jax.lax.fori_loop(0, 3, lambda i, x: x * params["indexed"][i], x)
        x, _ = jax.lax.scan(lambda x, bias: (x + bias, None), x, params["transposed"].astype("bfloat16").T)
        for bias in params["unrolled"]:
            x = x + bias
        return (x @ params["matrix"] + params["matrix"][0] + params["flattened"].ravel()[:3]).sum(1)

    params = dict.fromkeys(("indexed", "transposed", "unrolled", "matrix", "flattened", "unused"), np.eye(3, dtype="f"))
    assert specs.stacked_vectors(loss, params, np.ones((2, 3), "f")) == ["indexed", "transposed", "unrolled"]


def test_muon_takes_all_lora_matrices_before_a_frozen_head():
    model = models.lora(*models.pretrained(tiny_models.FOLDER / "gpt2"), rank=2)
    params = jax.eval_shape(model.init, KEY)
    sides = specs.hidden_matrices(models.cross_entropy(model), params, own_models.TOKENS)
    assert sides == dict.fromkeys(tree.by_path(params), ((0,), (1,)))


def test_a_client_accumulates_and_takes_the_rate_of_the_middle_of_its_round(tmp_path):
    model, size = models.mlp(4, 8, 3), len(TRAIN["y"])
    options = {"num_clients": 1, "batch_size": size + 1, "local_steps": 2, "rounds": 2, "seeds": 1, "keep_models": True}
    run.compare(["fedavg"], model, TRAIN, TEST, out=tmp_path, learning_rate=1.0, warmup=4, accumulate=2, **options)
    params = model.init(jax.random.split(KEY)[0])
    for rate in (0.25, 0.25, 0.75, 0.75):
        gradient = jax.grad(lambda params: models.cross_entropy(model)(params, TRAIN).mean())(params)
        params = optax.tree.add_scale(params, -rate, gradient)
    own_models.assert_close(experiment.load_model(tmp_path, "fedavg", model=model)[1], params)


@pytest.mark.parametrize(
    ("values", "rate"),
    [
        ({"optimizer": "AdamW"}, 1e-3),
        ({"optimizer": optax.lion}, 1e-3),
        ({"client_optimizer": "muon"}, 1e-3),
        ({"tune": {"optimizer": ["adamw", "muon"]}}, 1e-3),
        ({"optimizer": "sgd:nesterov=true"}, 0.05),
        ({"client_optimizer": "adam"}, 0.05),
    ],
)
def test_an_adaptive_optimizer_has_a_lower_default_rate(values, rate):
    assert cells_of(["fedavg"], **values)[0].values["learning_rate"] == rate


@pytest.mark.parametrize("values", [{"warmup": 50}, {"tune": {"warmup": [0.1, 50]}}, {"grid": {"warmup": [0, 50]}}])
def test_a_warmup_in_steps_needs_rounds_of_steps(values):
    with pytest.raises(ValueError, match=r"warmup=50.*trains by epochs.*warmup=0.05, or local_steps"):
        cells_of(["fedavg"], **values)
    assert cells_of(["fedavg"], **values, local_steps=2) and cells_of(["fedavg"], warmup=0.05)


def test_the_schedule_of_an_undeclared_strategy_spans_the_default_steps_of_its_rounds():
    values = {"devices": 1, "rounds": 2, "learning_rate": 1.0, "lr_schedule": "linear", "model": models.mlp(4, 8, 3)}
    _, (cell,) = planned({"mine": lambda work, mesh: None}, None, TRAIN, values | {"test": TEST})
    optimizer, one = batches._optimizer_of(cell.protected_arguments()["work"]), np.float32(1)
    _, updates = jax.lax.scan(lambda state, _: optimizer.update(one, state)[::-1], optimizer.init(one), length=20)
    np.testing.assert_allclose(updates, np.arange(20) / 20 - 1, atol=1e-6)
