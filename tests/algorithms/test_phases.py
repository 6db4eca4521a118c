"""Phases at clients and at the server, and the terms that a loss logs, agree with plain loops."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import plain_net
from helpers.plain_net import FIRST, IN_HEAD, PARAMS, RATE, WORK, check_close, vector
from helpers.small_comparisons import MODEL, compared
from methods import KEY
from problem import NET, cohort_of, examples_of

from jfed import algorithms, clients, local, mesh, models, poisoning, privacy, report, run

build = functools.partial(algorithms.build, client_map=clients.lanes(1))
sub = optax.tree.sub
LOSS = models.cross_entropy(NET)
DECAYING = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(RATE))
FEW = examples_of(8)  # four, which fill one batch


def one_round(method, work=WORK, ids=(8,)):
    return method.round(method.init(PARAMS), cohort_of(list(ids), work), KEY)


def test_each_phase_has_its_own_optimizer_loss_and_trained_parameters():
    def begin(got, client):
        doubled = lambda batch, factor: factor * batch.loss  # noqa: E731
        return client.train(got, 2.0, epochs=3, loss=doubled, optimizer=DECAYING, trains=NET.is_head), got

    method = build(
        WORK,
        NET,
        begin=begin,
        trains=lambda path: not NET.is_head(path),
        gradient_term=lambda gradient, params, got: sub(params, got),
        up=lambda first, last, got, client: sub(got, last),
    )
    w = FIRST
    for _ in range(3):
        w = w - RATE * (2 * plain_net.gradient(w, **FEW) + 0.1 * w) * IN_HEAD
    for _ in range(2):
        w = w - RATE * (plain_net.gradient(w, **FEW) + w - FIRST) * ~IN_HEAD
    check_close(vector(one_round(method)[0].params), w)


def test_frozen_parameters_get_no_noise_and_use_none_of_the_clipping_norm():
    work = privacy.private_examples(local.sgd(LOSS, optax.sgd(RATE), batch_size=4), clip=0.01, noise=1e-4, batch_size=4)
    found = vector(one_round(build(work, NET, trains=NET.is_head), work)[0].params)
    each = [plain_net.gradient(FIRST, x[None], y[None]) * IN_HEAD for x, y in zip(FEW["x"], FEW["y"], strict=True)]
    check_close(found, FIRST - RATE * np.mean([0.01 * g / np.linalg.norm(g) for g in each], 0))
    np.testing.assert_array_equal(found[~IN_HEAD], FIRST[~IN_HEAD])


def test_the_server_trains_on_labelled_unlabelled_and_generated_inputs():
    def update(mean, params, state, server):
        def on_noise(batch, target):
            return (batch.params - target - 0.01 * jax.random.normal(batch.key, batch.real.shape)) ** 2 / 2

        def small_features(batch, context):
            return jnp.sum(batch.features**2, 1) / 2

        params = server.train(params, FEW, epochs=2, trains=NET.is_head)
        params = server.train(params, {"x": FEW["x"]}, loss=small_features, optimizer=optax.sgd(0.1))
        return params, server.train(state, None, 3.0, loss=on_noise, steps=30, batch_size=8)

    state, _ = one_round(build(WORK, NET, state=lambda params: 0.0, update=update))
    w = FIRST
    for _ in range(2):
        w = w - RATE * plain_net.gradient(w, **FEW) * IN_HEAD
    z = plain_net.features(w, FEW["x"])
    w[:16] -= 0.1 * (FEW["x"].T @ (z * (1 - z**2))).ravel() / 4
    check_close(vector(state.params), w)
    assert 1e-4 < abs(state.server - 3) < 0.01


def at_server(**arguments):
    return {"update": lambda mean, params, state, server: (server.train(params, **arguments), state)}


@pytest.mark.parametrize(
    ("functions", "words"),
    [
        ({"trains": "head"}, "give a function of a parameter's path"),
        ({"trains": lambda path: path == "fc"}, "it selects none of"),
        ({"begin": lambda got, client: (client.train(got, steps=1, epochs=1), ())}, "Leave out one of them"),
        (at_server(steps=1), "makes inputs from batch.key"),
        (at_server(examples={"x": FEW["x"], "scale": 2.0}), "one row for each example"),
        ({"loss": lambda batch, _: (batch.loss, {"z": batch.features})}, r"'z' has the shape \(4, 4\)"),
        ({"loss": lambda batch, _: (batch.loss, {"loss": 1.0})}, "other than 'loss'"),
    ],
)
def test_a_slip_in_a_phase_or_a_term_is_named(functions, words):
    with pytest.raises(ValueError, match=words):
        jax.eval_shape(lambda: one_round(build(WORK, NET, **functions)))


def logging_labels(params, batch, key):
    return LOSS(params, batch, key), {"label": batch["y"], "spread": jnp.std(batch["x"])}


@pytest.mark.parametrize(
    "work",
    [
        local.sgd(logging_labels, optax.sgd(RATE), batch_size=4, epochs=2),
        local.sam(local.full_batch(logging_labels, optax.sgd(RATE), chunk_size=4), 0.1),
        poisoning.malicious(
            local.sgd(logging_labels, optax.sgd(RATE), batch_size=4),
            poisoning.attackers([0]),
            poisoning.Attack(gradient=lambda gradient, attacker: gradient),
        ),
    ],
    ids=["sgd", "sam", "attacked"],
)
def test_a_term_of_the_work_is_its_mean_over_the_real_examples_of_a_round(work):
    _, metrics = one_round(algorithms.fedavg(work, client_map=clients.lanes(2)), work, ids=(0, 2, 12))
    check_close(metrics["terms"]["label"], np.concatenate([examples_of(i)["y"] for i in (0, 2)]).mean())


@pytest.mark.slow
@pytest.mark.parametrize("inner", [clients.waves(2), clients.on_cores(clients.lanes(1), 2), None])
def test_terms_pass_through_other_client_maps(inner):
    work, devices = local.sgd(logging_labels, optax.sgd(RATE), batch_size=4), mesh.make((8,))
    method = algorithms.fedavg(work, client_map=inner or clients.sharded(devices, clients.lanes(1)))
    given = method.init(PARAMS), cohort_of([0, 2, 12], work), KEY
    _, metrics = method.round(*(given if inner else mesh.replicate(given, devices)))
    check_close(metrics["terms"]["label"], np.concatenate([examples_of(i)["y"] for i in (0, 2)]).mean())


def test_terms_of_work_method_and_phases_are_logged_together_and_change_no_step():
    def loss(batch, context):
        return batch.loss, {"own": batch.loss, "step": batch.step}

    def up(first, last, context, client):
        client.train(last, steps=3, loss=lambda batch, _: (jnp.zeros(4), {"later": batch.step}))
        return sub(first, last)

    work = local.sgd(logging_labels, optax.sgd(RATE), batch_size=4, epochs=2)
    state, metrics = one_round(build(work, NET, loss=loss, up=up), work)
    check_close(vector(state.params), plain_net.trained(FIRST, KEY, 8))
    expected = {"label": FEW["y"].mean(), "spread": FEW["x"].std(), "own": metrics["loss"], "step": 0.5, "later": 1}
    assert metrics["terms"] == pytest.approx(expected, rel=1e-5)


def test_the_server_logs_its_terms_and_phases_within_a_cond_log_none():
    def logging(name):
        return {"steps": 3, "loss": lambda batch, _: (batch.loss, {name: batch.step})}

    def begin(got, client):
        return jax.lax.cond(client.id > 0, lambda: client.train(got, **logging("hidden")), lambda: got), got

    def update(mean, params, state, server):
        params = jax.lax.cond(server.round > 0, lambda: server.train(params, FEW, **logging("hidden")), lambda: params)
        return server.train(params, FEW, **logging("shown")), state

    _, metrics = one_round(build(WORK, NET, begin=begin, update=update))
    assert metrics["server"] == {"shown": 1}
    assert np.isnan(metrics["terms"]["hidden"])


def test_a_regression_is_tested_without_the_terms_of_its_loss(tmp_path):
    def loss(model):
        return lambda params, batch, key: ((model.apply(params, batch["x"]) - batch["y"]) ** 2, {"y": batch["y"]})

    model = models.Model(lambda key: jnp.zeros(4), lambda params, x, key=None: x @ params)
    examples = {"x": FEW["x"], "y": np.full(4, 0.5, np.float32)}
    given = {"loss": loss(model), "num_clients": 1, "rounds": 1, "seeds": 1, "learning_rate": 1e-9, "out": tmp_path}
    result = run.compare(["fedavg"], model, examples, examples, **given)
    assert (result["fedavg"]["train_y"][0, -1], result["fedavg"]["rmse"][0, -1]) == pytest.approx((0.5, 0.5))


def test_dp_sgd_logs_no_terms():
    work = local.sgd(lambda w, batch, key: (LOSS(w, batch, key), {"label": batch["y"]}), optax.sgd(RATE), batch_size=4)
    work = privacy.private_examples(work, clip=1.0, noise=1.0, batch_size=4)
    assert "terms" not in jax.eval_shape(lambda: one_round(algorithms.fedavg(work), work))[1]


def test_terms_are_curves_of_a_comparison(tmp_path):
    def loss(params, batch, key):
        return models.cross_entropy(MODEL)(params, batch, key), {"two": 2.0}

    compared([algorithms.scaffold], tmp_path, loss=loss)
    (rows,) = [report.rows(path.parent) for path in tmp_path.rglob("metrics.jsonl")]
    assert [row["train_two"] for row in rows] == [2, 2]


def test_a_second_result_with_a_gradient_is_refused_and_one_without_is_a_count():
    def with_second(second):
        work = local.sgd(lambda w, batch, key: second(LOSS(w, batch, key)), optax.sgd(RATE), batch_size=4)
        return jax.eval_shape(lambda: one_round(algorithms.fedavg(work), work))

    with pytest.raises(ValueError, match=r"a pair \(total, count\).*To log a term"):
        with_second(lambda losses: (losses, losses**2))
    with_second(lambda losses: (losses, (losses > 1).astype(float)))
    with_second(models.with_cpu_kernels(lambda losses: (losses, (losses > 1).astype(float))))
    with pytest.raises(ValueError, match="To log a term"):
        jax.eval_shape(lambda: one_round(build(WORK, loss=lambda batch, _: (batch.loss, (batch.loss < 1) * 1.0))))
