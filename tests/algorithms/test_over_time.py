"""Continual learning and unlearning equal plain loops in numpy, over two rounds of each stage."""

import jax
import numpy as np
import optax
import pytest
from scipy.special import softmax

from jfed import algorithms, availability, clients, data, local, models, run, sampling
from jfed.experiment._workloads.scenario import staging

RNG, RATE, SIZES = np.random.default_rng(0), 0.3, (5, 8, 6)
FIRST = RNG.normal(size=(5, 6)) / 3
MIX, _ = np.linalg.qr(np.random.default_rng(1).normal(size=(6, 6)))  # so that all classes share their parameters
MODEL = models.from_pair(None, lambda w, x: x @ w @ MIX)
WORK = local.full_batch(models.cross_entropy(MODEL), optax.sgd(RATE), epochs=2, chunk_size=8)
TASKS = availability.Stages((2, 2, 2), classes=([4, 1], [0, 5], [2, 3]))
LEAVING = availability.Stages((2, 2, 2), leaving=[1])
DATA = [[(RNG.normal(size=(n, 5)), RNG.choice(task, n)) for n in SIZES] for task in TASKS.classes]


def trained(method, stages):
    parts = [data.from_clients([{"x": x, "y": y} for x, y in stage]) for stage in DATA]
    population = parts[0] if stages.leaving else data.in_stages(parts)
    sampler = availability.over_time(sampling.full(steps=WORK.steps), stages.view)
    state = method.init(FIRST.astype(np.float32))
    return method.params(run.scan_rounds(method, sampler, population, state, jax.random.key(0), rounds=6)[0])


def errors(w, x, y, classes=range(6)):
    """The gradient of each example's cross-entropy over some classes, by the logits."""
    found = np.zeros((len(x), 6))
    found[:, classes] = softmax(x @ w @ MIX[:, classes], 1)
    return found - np.eye(6)[y]


def continual(name):
    w, fishers = FIRST, []
    for stage, new in enumerate(TASKS.classes):
        teacher, old = w, [label for task in TASKS.classes[:stage] for label in task]
        for _ in range(2):
            ends, squares = [], []
            for i, (x, y) in enumerate(DATA[stage]):
                v = w
                for _ in range(2):
                    by_logit = errors(v, x, y, old + new if name == "fedreplay" else new)
                    if old and name in ("fedlwf", "fedreplay"):
                        student, target = (softmax(x @ one @ MIX[:, old] / 2, 1) for one in (v, teacher))
                        by_logit[:, old] += 3 * (student - target) / 2
                    pull = 3 * np.mean(fishers, 0)[i] * (v - teacher) if old and name == "fedewc" else 0
                    v = v - RATE * (x.T @ by_logit @ MIX.T / len(x) + pull)
                ends.append(v)
                squares.append(np.minimum((x**2).T @ (errors(v, x, y, old + new) @ MIX.T) ** 2 / len(x), 0.1))
            w = np.average(ends, 0, SIZES)
        fishers.append(squares)
    return w


@pytest.mark.parametrize(
    ("name", "values"),
    [
        pytest.param("task_finetune", {}, marks=pytest.mark.slow),
        pytest.param("fedlwf", {}, marks=pytest.mark.slow),
        ("fedreplay", {"strength": 3.0}),
        pytest.param("fedewc", {"strength": 3.0, "cap": 0.1, "fisher_batch": 1}, marks=pytest.mark.slow),
    ],
)
def test_a_continual_method_equals_its_plain_loop(name, values):
    loss, _, _ = staging.with_seen_classes(MODEL, TASKS)  # that of `compare`
    work = WORK if name == "fedlwf" else local.full_batch(loss, optax.sgd(RATE), epochs=2, chunk_size=8)
    method = getattr(algorithms, name)(work, MODEL, stages=TASKS, num_clients=3, client_map=clients.lanes(1), **values)
    np.testing.assert_allclose(trained(method, TASKS), continual(name), atol=2e-6)


def update_of(w, i, rate=1.0, unlearns=False):
    (x, y), v = DATA[0][i], w
    for _ in range(2):
        p = softmax(x @ v @ MIX, 1)[np.arange(len(y)), y, None]
        v = v - rate * RATE * x.T @ (errors(v, x, y) * (-p / (2 - p) if unlearns else 1)) @ MIX.T / len(x)
    return w - v


def averaged(w, ids):
    for _ in range(2):
        w = w - np.average([update_of(w, i) for i in ids], 0, np.take(SIZES, ids))
    return w


def orthogonal(update, others):
    basis, _ = np.linalg.qr(np.reshape(others, (len(others), -1)).T)
    rest = update - (basis @ basis.T @ update.ravel()).reshape(update.shape)
    return rest * np.linalg.norm(update) / np.linalg.norm(rest)


def fedosd():
    w = origin = averaged(FIRST, [0, 1, 2])
    for _ in range(2):
        w = w - orthogonal(update_of(w, 1, 0.7, unlearns=True), [update_of(w, i, 0.7) for i in (0, 2)])
    for _ in range(2):
        w = w - np.mean([orthogonal(update_of(w, i, 0.4), [w - origin]) for i in (0, 2)], 0)
    return w


def gradient_ascent():
    w = origin = averaged(FIRST, [0, 1, 2])
    for t in range(2):
        away = w - update_of(w, 1, -0.7) - origin
        factor = 0.25 * np.linalg.norm(origin) / np.linalg.norm(away)
        assert (factor < 1) == t  # only the second round reaches the ball's edge
        w = origin + min(factor, 1) * away
    return averaged(w, [0, 2])


def retrain():
    return averaged(averaged(averaged(FIRST, [0, 2]), [0, 2]), [0, 2])


@pytest.mark.parametrize(
    ("loop", "values"),
    [
        (fedosd, {"unlearning_rate": 0.7, "recovery_rate": 0.4}),
        pytest.param(gradient_ascent, {"unlearning_rate": 0.7, "radius": 0.25}, marks=pytest.mark.slow),
        pytest.param(retrain, {}, marks=pytest.mark.slow),
    ],
)
def test_an_unlearning_method_equals_its_plain_loop(loop, values):
    method = getattr(algorithms, loop.__name__)(WORK, stages=LEAVING, client_map=clients.lanes(1), **values)
    np.testing.assert_allclose(trained(method, LEAVING), loop(), atol=2e-6)


def test_stages_of_the_other_kind_are_refused():
    with pytest.raises(ValueError, match="forget=0"):
        algorithms.fedosd(WORK, stages=TASKS)
    with pytest.raises(ValueError, match="tasks=5"):
        algorithms.fedlwf(WORK, MODEL, stages=LEAVING)
