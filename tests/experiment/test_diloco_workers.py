"""The workers of the DiLoCo family may be fewer or more than the devices, and shard their models among their own."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from helpers.cases import cases
from helpers.own_models import assert_close

from jfed import compress, data, experiment, mesh, models, parallel, run, tree
from jfed._training import _declaration
from jfed.experiment import _strategies
from jfed.experiment._workloads.distributed import costs, placing

TOKENS = np.cumsum(np.random.default_rng(0).integers(1, 4, 81 * 6), dtype=np.uint16) % 24
STEPS, BATCH, KEY = 3, 32, jax.random.key(0)
OPTIONS = {"length": 6, "rounds": 2, "seeds": 1, "local_steps": STEPS, "batch_size": BATCH, "devices": 8}
RECIPE = {"optimizer": "adamw:eps=1e-3", "learning_rate": 0.02, "clip": 0.3}


class Net(nn.Module):
    dropout: float = 0.0

    @nn.compact
    def __call__(self, x):
        h = nn.Embed(24, 8, name="embedding")(x)
        for i, width in enumerate((16, 8)):
            h = nn.Dropout(self.dropout, deterministic=not self.has_rng("dropout"))(h)
            h = jnp.tanh(nn.Dense(width, name=f"block_{i}")(h))
        return nn.Dense(24, name="head")(h)


MODEL, DROPPING = (models.from_linen(Net(rate), np.zeros((1, 6), int)) for rate in (0.0, 0.2))
BYTES = 4 * (24 * 8 + 9 * 16 + 17 * 8 + 9 * 24)
X, Y = (TOKENS[first:][: 80 * 6].reshape(80, 6).astype(np.int32) for first in (0, 1))
SHAPES = {name: jax.ShapeDtypeStruct((BATCH, 6), jnp.int32) for name in "xy"}
ROUND = {name: np.resize(rows, (4 * BATCH, 6)) for name, rows in (("x", X), ("y", Y))}
ADAM = optax.chain(optax.clip_by_global_norm(0.3), optax.adam(0.02, eps=1e-3))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    TOKENS.tofile("tokens.bin")


def compared(method, model=MODEL, **values):
    return run.compare({"it": method}, model, "tokens.bin", **{"out": "run"} | OPTIONS | RECIPE | values)


def strategy(name, model=DROPPING, optimizer=ADAM, devices=8, batch=SHAPES, **values):
    loss = models.cross_entropy(model)
    return getattr(_strategies, name)(loss, optimizer, model, mesh.make((devices,), ("data",)), batch, 4, **values)


def by_a_loop(workers):
    """DiLoCo's model after two rounds, its validation loss, and the workers' mean loss and norm in each step."""

    def loss(params, rows):
        return optax.softmax_cross_entropy_with_integer_labels(
            MODEL.apply(params, jnp.take(X, rows, 0)), jnp.take(Y, rows, 0)
        ).mean()

    order = parallel.batches(BATCH, key=jax.random.fold_in(KEY, 6))
    params, gradient, update = (
        MODEL.init(jax.random.split(KEY)[0]),
        jax.jit(jax.value_and_grad(loss)),
        jax.jit(ADAM.update),
    )
    states, momentum = [ADAM.init(params)] * workers, jax.tree.map(np.zeros_like, params)
    measured = np.zeros((2, workers, STEPS, 2))
    for t in range(2):
        rows = [order(data.population(np.arange(72), [72]), None, t * STEPS + step) for step in range(STEPS)]
        trained = []
        for worker, batches in enumerate(np.reshape(rows, (workers, STEPS, -1))):
            own = params
            for step, batch in enumerate(batches):
                value, slope = gradient(own, batch)
                measured[t, worker, step] = value, np.sqrt(sum(np.sum(np.square(x)) for x in jax.tree.leaves(slope)))
                updates, states[worker] = update(slope, states[worker])
                own = jax.tree.map(np.add, own, updates)
            trained.append(own)
        change = jax.tree.map(lambda x, *each: x - np.mean(each, 0), params, *trained)
        momentum = jax.tree.map(lambda old, new: 0.9 * old + new, momentum, change)
        params = jax.tree.map(lambda x, new, held: x - 0.7 * (new + 0.9 * held), params, change, momentum)
    return params, float(loss(params, np.arange(72, 80))), measured.mean(1).reshape(-1, 2)


def ring(devices, size):
    return 2 * size * (devices - 1) / devices


SENT_IN_A_ROUND = {
    "workers=1": STEPS * ring(8, BYTES),
    "workers=2": STEPS * ring(4, BYTES) + ring(2, BYTES),
    "workers=4": STEPS * ring(2, BYTES) + ring(4, BYTES),
    "workers=8": ring(8, BYTES),
    "workers=16": ring(8, BYTES),
}


@pytest.mark.parametrize(
    ("workers", "others"),
    cases(
        (16, ""),
        (2, ",fsdp=true"),
        further=[(1, ""), (2, ""), (4, ""), (8, ""), (2, ",pipe=2"), (8, ",tensor=2,accumulate=2")],
    ),
)
def test_any_number_of_workers_on_eight_devices_equals_a_plain_loop(workers, others):
    curves = compared(f"diloco:workers={workers}{others}", keep_models=True)["it"]
    params, loss, of_steps = by_a_loop(workers)
    found = experiment.load_model("run", "it", model=MODEL)[1]
    assert_close(found, params)
    assert curves["loss"][0, -1] == pytest.approx(loss, rel=1e-5)
    np.testing.assert_allclose(np.loadtxt("run/it/steps.csv", delimiter=",", skiprows=1)[:, 1:], of_steps, rtol=1e-5)
    if not others:
        assert STEPS * curves["step_bytes"][0, -1] == pytest.approx(SENT_IN_A_ROUND[f"workers={workers}"], rel=0.02)


@pytest.mark.slow
def test_workers_that_share_an_evaluation_count_each_example_once():
    """The 40 test windows are more than the batches of both workers, and no multiple of them."""
    curves = compared("diloco:workers=2,fsdp=true", test=0.5, rounds=1, keep_models=True)["it"]
    logits = MODEL.apply(experiment.load_model("run", "it", model=MODEL)[1], X[40:])
    expected = optax.softmax_cross_entropy_with_integer_labels(logits, Y[40:]).mean()
    assert curves["loss"][0, -1] == pytest.approx(float(expected), rel=1e-5)


def after_two_rounds(method):
    state, round_fn = method.init(DROPPING.init(KEY)), jax.jit(method.round)
    for key in jax.random.split(KEY):
        state, metrics = round_fn(state, ROUND, key)
    return jax.device_get((method.params(state), state.inner, metrics))


@pytest.mark.parametrize(
    ("name", "values", "split"),
    cases(
        further=[
            ("gossip_diloco", {}, {"devices": 2}),
            ("streaming_diloco", {"delay": 1, "uplink": "top_k:0.5+error_feedback"}, {"fsdp": True}),
            ("diloco", {"uplink": "quantize:8"}, {"devices": 2}),
            ("diloco", {"uplink": "power_sgd:2+error_feedback"}, {"devices": 2}),
            ("diloco", {"uplink": "power_sgd:2+error_feedback"}, {"fsdp": True}),
            ("diloco", {"accumulate": 2}, {"pipe": 2}),
            ("diloco", {"optimizer": optax.sgd(0.1)}, {"fsdp": True}),
            ("local_sgd", {}, {"tensor": 2}),
            ("muloco", {"optimizer": optax.contrib.muon(0.02)}, {"fsdp": True}),
            ("streaming_diloco", {"delay": 2, "accumulate": 2}, {"pipe": 2}),
            ("streaming_diloco", {}, {"devices": 1}),
            ("eager_diloco", {}, {"fsdp": True}),
            ("eager_diloco", {}, {"devices": 2, "tensor": 2}),
            ("gossip_diloco", {}, {"tensor": 2}),
            ("sparseloco", {"fraction": 0.5}, {"tensor": 2}),
            ("sparseloco", {"fraction": 0.5}, {"devices": 2}),
        ],
    ),
    ids=lambda value: str(value).partition("(")[0],  # without the addresses of functions, which differ by process
)
def test_four_workers_train_alike_on_any_devices(name, values, split):
    """The model has dropout, so the keys of workers, steps and microbatches matter."""
    values = values | ({"uplink": compress.named(values["uplink"])} if "uplink" in values else {})
    expected = after_two_rounds(strategy(name, devices=4, **values))
    assert_close(after_two_rounds(strategy(name, workers=4, **values, **split)), expected)


@pytest.mark.slow
def test_the_workers_of_a_device_draw_different_dropout():
    method = strategy("diloco", devices=1, workers=2)
    pieces, same = _declaration.of(method).local_round, jax.tree.map(lambda x: np.stack([x[:4]] * 2), ROUND)
    now = jax.jit(pieces.begin)(method.init(DROPPING.init(KEY)), KEY)
    first, second = jax.jit(pieces.step)(now, None, same, KEY, 0)[1]["loss"]
    assert first != second


def on_fullest_device(arrays):
    held = {}
    for shard in (shard for x in jax.tree.leaves(arrays) for shard in x.addressable_shards):
        held[shard.device] = held.get(shard.device, 0) + shard.data.nbytes
    return max(held.values())


@pytest.mark.parametrize("split", cases(further=[{"fsdp": True}, {"tensor": 4}, {"pipe": 2, "fsdp": True}]), ids=str)
def test_a_device_holds_its_share_of_a_worker_between_rounds_and_within_one(split):
    model = models.transformer(24, width=32, layers=4, heads=4, context=6)
    method = strategy("diloco", model, workers=2, **split)
    state, share = placing.first_state(method, model, model.init, KEY), tree.nbytes(jax.eval_shape(model.init, KEY)) / 4
    midround = jax.jit(_declaration.of(method).local_round.begin)(state, KEY)
    assert on_fullest_device(state) < 1.3 * 4 * share  # the model, the outer momentum, and Adam's two
    assert on_fullest_device(midround) < 1.3 * 5 * share


@pytest.mark.parametrize(
    ("name", "values", "sent"),
    cases(
        ("gossip_diloco", {}, BYTES),
        further=[("gossip_diloco", {"workers": 16}, 2 * BYTES), ("eager_diloco", {"workers": 16}, ring(8, BYTES))],
    ),
    ids=str,
)
def test_the_bytes_of_a_round_are_those_of_the_busiest_device(name, values, sent):
    method = strategy(name, **values)
    state = jax.eval_shape(lambda: method.init(DROPPING.init(KEY)))
    assert costs.traffic_of(method, 8, state, ROUND).sent == pytest.approx(sent, rel=0.02)


def test_each_device_of_a_sharded_worker_sends_only_its_shard_to_the_other_workers():
    method = strategy("diloco", workers=2, fsdp=True)
    state = jax.eval_shape(lambda: method.init(DROPPING.init(KEY)))
    within = 4 * placing.planned_workers(method).sent().most()
    assert costs.traffic_of(method, 8, state, ROUND).sent - within == pytest.approx(ring(2, BYTES / 4), rel=0.02)


@pytest.mark.slow
def test_sharded_workers_share_the_frozen_weights_under_lora_too():
    adapted = models.lora(MODEL, MODEL.init(KEY), rank=2)
    curves = {
        name: compared(f"diloco:{name}", adapted, out=name[:4])["it"] for name in ("devices=2", "workers=2,fsdp=true")
    }
    np.testing.assert_allclose(*(one["loss"] for one in curves.values()), rtol=1e-5)
    model = models.transformer(24, width=32, layers=1, heads=4, context=6)
    frozen = placing.planned_workers(
        strategy("diloco", models.lora(model, model.init(KEY)), workers=2, fsdp=True)
    ).frozen()
    assert 0 < on_fullest_device(frozen) <= tree.nbytes(model.init(KEY)) / 4


def test_accumulation_computes_each_forward_pass_once():
    def products(accumulate):
        method = strategy("diloco", accumulate=accumulate)
        state = jax.eval_shape(lambda: method.init(DROPPING.init(KEY)))
        text = str(jax.make_jaxpr(method.round)(state, ROUND, KEY))
        return text.count("dot_general"), text.count("scan[")

    (whole, loops), (in_parts, more_loops) = products(1), products(2)
    assert in_parts == whole and more_loops > loops


@pytest.mark.parametrize("split", cases(further=[{"devices": 2}, {"fsdp": True}, {"pipe": 2}]), ids=str)
def test_a_round_has_the_derivative_that_it_has_with_a_worker_on_each_device(split):
    def loss_after_a_round(rate, **values):
        method = strategy("diloco", MODEL, optax.sgd(rate), **values)
        state, _ = method.round(method.init(MODEL.init(KEY)), ROUND, KEY)
        return models.cross_entropy(MODEL)(method.params(state), ROUND).mean()

    expected = jax.jit(jax.grad(lambda rate: loss_after_a_round(rate, devices=4)))(0.1)
    found = jax.jit(jax.grad(lambda rate: loss_after_a_round(rate, workers=4, **split)))(0.1)
    assert abs(expected) > 0.1 and found == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(
    ("method", "fix"),
    [
        ("diloco:workers=3", "Give one of 1, 2, 4, 8, 16, or another multiple of 8"),
        ("diloco:fsdp=true", "Give workers=4"),
        ("sparseloco:tensor=3", "Give devices=9"),
        ("local_sgd:workers=64", "Give a multiple of 64"),
        ("fsdp:workers=2", "Give devices"),
    ],
)
def test_workers_that_do_not_fit_the_devices_or_the_batch_are_refused(method, fix):
    with pytest.raises(ValueError, match=fix):
        compared(method)


@pytest.mark.slow
def test_workers_that_are_split_by_tensor_draw_their_own_numbers_from_a_seeded_optimizer():
    def rounding(learning_rate):
        return optax.chain(compress.seeded(compress.quantize(4)), compress.decoded(), optax.sgd(learning_rate))

    found = compared("diloco:tensor=2", optimizer=rounding, devices=4, rounds=1)["it"]
    expected = compared("diloco", optimizer=rounding, devices=2, rounds=1, out="whole")["it"]
    np.testing.assert_allclose(found["loss"], expected["loss"], rtol=1e-5)
    with pytest.raises(ValueError, match="Split each worker only with tensor="):
        compared("diloco:workers=2,fsdp=true", optimizer=rounding, out="refused")
