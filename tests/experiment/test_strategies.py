"""`compare(devices=...)` trains a model by each strategy, and says what a step costs."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from helpers.small_comparisons import TEST, TRAIN

from jfed import experiment, models, parallel, run
from jfed.experiment import _listing

MODEL = models.mlp(4, 16, 16, 3)
BYTES = 4 * (5 * 16 + 17 * 16 + 17 * 3)
OPTIONS = {"devices": 4, "rounds": 2, "seeds": 1, "local_steps": 2, "batch_size": 32, "learning_rate": 0.2}
slow = pytest.mark.slow


def compared(methods, out, **values):
    return run.compare(methods, MODEL, TRAIN, TEST, out=out, **OPTIONS | values)


def by_a_loop(optimizer):
    """The test loss after the steps of seed 0."""
    init_key, run_key = jax.random.split(jax.random.key(0))
    params, loss = MODEL.init(init_key), models.cross_entropy(MODEL)
    state, examples = optimizer.init(params), jax.tree.map(jnp.asarray, TRAIN)
    for t in range(2):
        sample_key, _ = jax.random.split(jax.random.fold_in(run_key, t))
        for rows in jax.random.randint(sample_key, (2, 32), 0, len(TRAIN["y"])):
            gradient = jax.grad(
                lambda params, rows=rows: loss(params, {n: x[rows] for n, x in examples.items()}).mean()
            )
            updates, state = optimizer.update(gradient(params), state, params)
            params = optax.apply_updates(params, updates)
    return float(loss(params, TEST).mean())


SENT = {
    "single": 0,
    "ring": 1.5,
    "all_to_all": 3,
    "parameter_server": 3,
    "fsdp": None,
    "tensor": None,
    "pipeline": None,
}


@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name == "ring" else slow) for name in SENT])
def test_a_synchronous_strategy_equals_a_plain_loop(name, tmp_path):
    result = compared([name], tmp_path, momentum=0.5, weight_decay=0.1)
    optimizer = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.2, 0.5))
    assert result.final(name, metric="loss")[0] == pytest.approx(by_a_loop(optimizer), rel=1e-5)
    cost = {
        column: result.final(name, metric=column)[0] for column in result[name] if column.startswith(("step", "pipe"))
    }
    assert SENT[name] is None or cost["step_bytes"] == pytest.approx(SENT[name] * BYTES, rel=0.01)
    assert (
        (cost["step_bytes"] > 0) == (cost["step_seconds_ethernet"] > cost["step_seconds_nvlink"]) == (name != "single")
    )
    assert (cost["pipeline_bubble"] > 0) == (name == "pipeline")
    assert "on Ethernet, ms" in result.table() and "Devices: 4, virtual CPU" in result.caption
    assert "client" not in result.caption and "BatchNorm" not in result.caption


@slow
def test_with_batchnorm_a_pipeline_equals_one_device_with_as_many_microbatches(tmp_path):
    def make(rngs):
        layers = nnx.Linear(4, 16, rngs=rngs), nnx.BatchNorm(16, rngs=rngs), nnx.relu, nnx.Linear(16, 3, rngs=rngs)
        return nnx.Sequential(*layers)

    methods = {"whole": "single", "parts": "single:microbatches=8", "pipeline": "pipeline"}
    result = run.compare(methods, models.from_nnx(make), TRAIN, TEST, out=tmp_path, **OPTIONS | {"devices": 2})
    whole, parts, pipeline = (result.final(name, metric="loss")[0] for name in methods)
    assert parts == pytest.approx(pipeline, rel=1e-5) and whole != pytest.approx(pipeline, rel=1e-3)
    assert "microbatches 1 (whole) or 8 (parts, pipeline)" in result.caption
    assert "BatchNorm normalises over each" in result.caption


@slow
def test_an_uplink_applies_where_gradients_are_sent_and_diloco_sends_once_a_round(tmp_path):
    result = compared(["single", "ring", "diloco", "asynchronous"], tmp_path, uplink="top_k:0.1+error_feedback")
    sent = {name: result.final(name, metric="step_bytes")[0] for name in ("ring", "diloco", "asynchronous")}
    assert (
        sent["diloco"] == pytest.approx(sent["ring"] / 2) and sent["ring"] < BYTES and sent["asynchronous"] == 4 * BYTES
    )
    assert "(only ring, diloco)" in result.caption
    assert all(result[name]["loss"][0, 1] < result[name]["loss"][0, 0] for name in sent)


@slow
def test_a_pipeline_is_tuned_resumed_to_the_same_bits_and_kept(tmp_path):
    options = {"tune": {"learning_rate": [1e-6, 0.2]}, "learning_rate": None, "devices": 2, "keep_models": True}
    whole = compared(["pipeline"], tmp_path / "whole", **options, rounds=3)
    compared(["pipeline"], tmp_path / "parts", **options)
    resumed = compared(["pipeline"], tmp_path / "parts", **options, rounds=3, resume=True)
    assert whole.cell("pipeline").tuned == {"learning_rate": 0.2}
    np.testing.assert_array_equal(resumed["pipeline"]["loss"], whole["pipeline"]["loss"])
    model, params = experiment.load_model(tmp_path / "parts", "pipeline", model=MODEL)
    assert models.cross_entropy(model)(params, TEST).mean() == pytest.approx(whole["pipeline"]["loss"][0, -1], rel=1e-5)
    with pytest.raises(ValueError, match="devices was 2, is 4"):
        compared(["pipeline"], tmp_path / "parts", **options | {"devices": 4}, rounds=3, resume=True)


@slow
def test_a_function_of_the_mesh_is_a_strategy_and_gets_augmented_batches(tmp_path):
    def zero(loss, mesh, learning_rate):
        return parallel.zero1(loss, optax.sgd(learning_rate), workers=mesh)

    options = {key: value for key, value in OPTIONS.items() if key != "local_steps"}
    same = {"augment": lambda key, x: x}
    result = run.compare([zero, "ring"], MODEL, TRAIN, TEST, out=tmp_path / "own", **options, **same)
    assert "Optimizer steps in a round: 10," in result.caption
    np.testing.assert_allclose(result["zero"]["loss"], result["ring"]["loss"], rtol=1e-5)
    assert result.final("zero", metric="step_bytes")[0] == pytest.approx(1.5 * BYTES, rel=0.03)
    blind = run.compare(["ring"], MODEL, TRAIN, TEST, out=tmp_path / "blind", **options, augment=lambda key, x: 0 * x)
    assert blind["ring"]["loss"][0, -1] > 1.2 * result["ring"]["loss"][0, -1]


@pytest.mark.parametrize(
    ("method", "values", "message"),
    [
        ("fedavg", {}, "fedavg is not a strategy"),
        ("ring", {"devices": 9}, r"this process has 8. Call jfed.mesh.use_cores\(9\)"),
        ("ring", {"batch_size": 30}, "multiple of 4, such as 32"),
        ("ring", {"partition": "dirichlet:0.1"}, "draws its batches from all examples"),
        ("ring", {"decay": 0.9}, "schedule of optax"),
        ("ring", {"local_steps": None}, "ring needs a value"),
        ("ring", {"epochs": 2}, "Leave epochs out"),
        ("fsdp", {"workers": 2}, "Give devices"),
        ("ring", {"work": lambda loss: None}, "local training of clients, but .* has no clients"),
        (
            lambda loss, mesh: parallel.zero1(loss, optax.sgd(0.1), workers=mesh),
            {"clip": 1.0},
            "makes its own optimizer",
        ),
        ("pipeline:schedule=fast", {}, "choose among gpipe, .*naive"),
    ],
)
def test_what_a_strategy_cannot_do_is_refused_before_training(method, values, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        compared([method], tmp_path / "out", **values)
    assert not (tmp_path / "out").exists()


def test_the_strategies_are_listed_with_their_values():
    assert "microbatches=8" in _listing.table("strategies") and "needs" not in _listing.table("strategies")


@pytest.mark.slow
def test_a_mesh_takes_the_words_of_compressors_and_reports_bytes_by_axis(tmp_path):
    links = "uplink=quantize:4+error_feedback,activations=quantize:8,activation_gradients=quantize:8"
    names = ["mesh:data=2,pipe=2", f"mesh:data=2,pipe=2,{links}"]
    result = compared(names, tmp_path, rounds=1)
    for axis in ("data", "pipe"):
        exact, compressed = (result.final(name, metric=f"step_bytes_{axis}")[0] for name in names)
        assert 0 < compressed < 0.8 * exact
