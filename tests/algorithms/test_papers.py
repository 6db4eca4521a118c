"""Each method against the lines of its paper, written in numpy, on quadratics with one example a client.

An oracle is a function `(x, own, server, present) -> x`: the next global model from the last one, what clients remember
(a dict each, `own[i]`), what the server remembers (a dict), and the present clients with their weights.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import quadratic
from problem import close

from jfed import algorithms, local
from jfed.algorithms.afl import project
from jfed.clients import vectorised
from jfed.core import make_cohort

POPULATION = quadratic.population(spread=2.0)
A, B = (np.asarray(POPULATION.examples[name], np.float64) for name in "ab")
START = np.array([0.5, -1.0, 2.0])
ETA, STEPS = 0.2, 3
COHORTS = [([0, 3, 5], [1.0, 2.0, 3.0]), ([5, 3, 6], [2.0, 1.0, 1.0]), ([0, 6, 3], [1.0, 4.0, 1.0])]
ALL = {"num_clients": quadratic.CLIENTS}
PARTS = {"norm": slice(2, 3), "shared": slice(0, 2)}  # the model as two leaves


def work(optimizer=None, loss=quadratic.loss, steps=STEPS):
    return local.full_batch(loss, optimizer or optax.sgd(ETA), epochs=steps, chunk_size=1)


def slope(i, x):
    return A[i] * (x - B[i])


def loss(i, x):
    return np.sum(A[i] * (x - B[i]) ** 2) / 2


def descended(x, gradient, steps=STEPS):
    for _ in range(steps):
        x = x - ETA * gradient(x)
    return x


def trained(i, x):
    return descended(x, functools.partial(slope, i))


def mean(values, present):
    return sum(w * v for v, (_, w) in zip(values, present, strict=True)) / sum(w for _, w in present)


def fedavg(x, own, server, present):
    return mean([trained(i, x) for i, _ in present], present)


def fedsgd(x, own, server, present):
    server["rate"] = 0.5 * server.get("rate", 1.0)
    return x - server["rate"] * mean([slope(i, x) for i, _ in present], present)


def fedavgm(x, own, server, present):
    server["v"] = 0.9 * server.get("v", 0) + fedavg(x, own, server, present) - x
    return x + server["v"]


def adaptive(second_moment, b1, b2):
    """As Keras and the authors' Yogi (google-research/federated)."""

    def oracle(x, own, server, present):
        delta = fedavg(x, own, server, present) - x
        t = server["t"] = server.get("t", 0) + 1
        m = server["m"] = b1 * server.get("m", 0) + (1 - b1) * delta
        v = server["v"] = second_moment(server.get("v", 0), delta**2)
        return x + 0.05 * np.sqrt(1 - b2**t) / (1 - b1**t) * m / (np.sqrt(v) + 1e-2)

    return oracle


def fedprox(x, own, server, present):
    return mean([descended(x, lambda y, i=i: slope(i, y) + 0.7 * (y - x)) for i, _ in present], present)


def qfedavg(x, own, server, present, q=2.0):
    deltas = {i: (x - trained(i, x)) / ETA for i, _ in present}
    top = sum(w * loss(i, x) ** q * deltas[i] for i, w in present)
    h = {i: q * loss(i, x) ** (q - 1) * deltas[i] @ deltas[i] + loss(i, x) ** q / ETA for i, _ in present}
    return x - top / sum(w * h[i] for i, w in present)


def afl(x, own, server, present):
    share = server.setdefault("share", np.full(quadratic.CLIENTS, 1 / quadratic.CLIENTS))
    moved = sum(share[i] * (trained(i, x) - x) for i, _ in present) / sum(share[i] for i, _ in present)
    ascended = share.copy()
    for i, _ in present:
        ascended[i] += 0.1 * loss(i, x)
    server["share"] = np.asarray(jax.jit(project)(ascended), np.float64)
    return x + moved


def perfedavg(x, own, server, present, curved=1.0, alpha=0.3):
    """Here the Hessian is diagonal, A."""

    def meta(i, y):
        return (1 - curved * alpha * A[i]) * slope(i, y - alpha * slope(i, y))

    return mean([descended(x, functools.partial(meta, i)) for i, _ in present], present)


def scaffold(x, own, server, present):
    """Algorithm 1, option II; clients weigh alike."""
    c, moved = server.get("c", 0), []
    for i, _ in present:
        c_i = own[i].get("c", 0)
        y = descended(x, lambda y, i=i, c_i=c_i: slope(i, y) - c_i + c)
        own[i]["c"] = c_i - c + (x - y) / (STEPS * ETA)
        moved.append((y - x, own[i]["c"] - c_i))
    server["c"] = c + sum(d for _, d in moved) / quadratic.CLIENTS
    return x + sum(d for d, _ in moved) / len(present)


def fednova(x, own, server, present):
    """With momentum, `a_i = [1 - rho^tau, ..., 1 - rho] / (1 - rho)`; the cohort's clients do 1, 2 and 3 steps."""
    directions, lengths = [], []
    for tau, (i, _) in enumerate(present, 1):
        y, m = x, 0
        for _ in range(tau):
            m = 0.5 * m + slope(i, y)
            y = y - ETA * m
        lengths.append(sum((1 - 0.5**j) / (1 - 0.5) for j in range(1, tau + 1)))
        directions.append((x - y) / lengths[-1])
    return x - mean(lengths, present) * mean(directions, present)


def feddyn(x, own, server, present, alpha=0.5):
    models = []
    for i, _ in present:
        g = own[i].get("g", 0)
        models.append(descended(x, lambda y, i=i, g=g: slope(i, y) - g + alpha * (y - x)))
        own[i]["g"] = g - alpha * (models[-1] - x)
    h = server["h"] = server.get("h", 0) - alpha / quadratic.CLIENTS * sum(y - x for y in models)
    return sum(models) / len(models) - h / alpha


def mimed(x, own, server, present, corrected):
    c, s = mean([slope(i, x) for i, _ in present], present), server.get("s", 0)

    def gradient(i, y):
        return 0.5 * s + slope(i, y) + corrected * (c - slope(i, x))

    server["s"] = 0.5 * s + c
    return mean([descended(x, functools.partial(gradient, i)) for i, _ in present], present)


def ditto(x, own, server, present):
    for i, _ in present:
        own[i]["model"] = descended(own[i].get("model", START), lambda v, i=i: slope(i, v) + 0.7 * (v - x))
    return fedavg(x, own, server, present)


def apfl(x, own, server, present):
    for i, _ in present:
        v, w, alpha = own[i].get("v", START), x, own[i].get("alpha", 0.4)
        for _ in range(STEPS):
            g = slope(i, alpha * v + (1 - alpha) * w)
            v, w, alpha = v - ETA * alpha * g, w - ETA * slope(i, w), np.clip(alpha - 0.1 * (v - w) @ g, 0, 1)
        own[i] |= {"v": v, "alpha": alpha}
    after = fedavg(x, own, server, present)
    for mine in own:
        if mine:
            mine["model"] = mine["alpha"] * mine["v"] + (1 - mine["alpha"]) * after
    return after


def pfedme(x, own, server, present, lam=3.0, delta=0.1, beta=0.5):
    models = []
    for i, _ in present:
        w = theta = x
        for _ in range(STEPS):
            for _ in range(2):
                theta = theta - delta * (slope(i, theta) + lam * (theta - w))
            w = w - ETA * lam * (w - theta)
        own[i]["model"] = theta
        models.append(w)
    return (1 - beta) * x + beta * mean(models, present)


def local_only(x, own, server, present):
    for i, _ in present:
        own[i]["model"] = trained(i, own[i].get("model", START))
    return sum(mine.get("model", START) for mine in own) / quadratic.CLIENTS


def keeping(begin):
    """FedEMA and FedU: clients begin between the global model and the one that they ended with, `mine["last"]`."""

    def oracle(x, own, server, present):
        for i, _ in present:
            own[i]["last"] = trained(i, begin(x, own[i]) if own[i] else x)
        after = mean([own[i]["last"] for i, _ in present], present)
        for i, _ in present:
            own[i].setdefault("strength", 0.7 / np.linalg.norm(after - own[i]["last"]))  # for good
        return after

    return oracle


def nearer(strength):
    def begin(x, mine):
        apart = np.linalg.norm(x - mine["last"])
        mu = min((strength or mine["strength"]) * apart, 1.0)
        return mu * mine["last"] + (1 - mu) * x

    return begin


def own_predictor(x, mine):
    return np.where([False, False, np.linalg.norm(x[:2] - mine["last"][:2]) > 0.5], mine["last"], x)


def partly_local(x, own, server, present, is_local=(False, False, True), first=0):
    """The last number is local, and in FedRep trained in the first step alone."""
    is_local = np.array(is_local)
    for i, _ in present:
        begins = np.where(is_local, own[i].get("model", START), x)
        turns = [is_local] * first + [~is_local] * (STEPS - first) if first else [True] * STEPS
        y = begins
        for turn in turns:
            y = y - ETA * turn * slope(i, y)
        own[i]["model"] = y
    shared = mean([own[i]["model"] for i, _ in present], present)
    for mine in own:
        if mine:
            mine["model"] = np.where(is_local, mine["model"], shared)
    return np.where(is_local, sum(mine.get("model", START) for mine in own) / quadratic.CLIENTS, shared)


def is_norm(path):
    return path == "norm"


def by_part(x, batch, key):
    return quadratic.loss(jnp.concatenate([x["shared"], x["norm"]]), batch, key)


PLAIN, MOMENTUM, SPLIT = work(), work(optax.sgd(ETA, momentum=0.5)), work(loss=by_part)
METHODS = {
    "fedavg": (PLAIN, {}, fedavg),
    "fedsgd": (
        local.gradient(quadratic.loss, chunk_size=1),
        {"learning_rate": optax.exponential_decay(0.5, 1, 0.5)},
        fedsgd,
    ),
    "fedavgm": (PLAIN, {}, fedavgm),
    "fedadagrad": (PLAIN, {"learning_rate": 0.05, "tau": 1e-2}, adaptive(lambda v, d2: v + d2, 0.0, 0.0)),
    "fedadam": (PLAIN, {"learning_rate": 0.05, "tau": 1e-2}, adaptive(lambda v, d2: 0.99 * v + 0.01 * d2, 0.9, 0.99)),
    "fedyogi": (
        PLAIN,
        {"learning_rate": 0.05, "tau": 1e-2},
        adaptive(lambda v, d2: v - 0.01 * d2 * np.sign(v - d2), 0.9, 0.99),
    ),
    "fedprox": (PLAIN, {"mu": 0.7}, fedprox),
    "qfedavg": (PLAIN, {"q": 2.0, "learning_rate": ETA}, qfedavg),
    "afl": (PLAIN, {"learning_rate": 0.1, **ALL}, afl),
    "perfedavg": (PLAIN, {"alpha": 0.3}, perfedavg),
    "perfedavg_fo": (PLAIN, {"alpha": 0.3}, functools.partial(perfedavg, curved=0.0)),
    "perfedavg_hf": (PLAIN, {"alpha": 0.3, "delta": 0.1}, perfedavg),
    "scaffold": (PLAIN, ALL, scaffold),
    "fednova": (MOMENTUM, {}, fednova),
    "feddyn": (PLAIN, {"alpha": 0.5, **ALL}, feddyn),
    "mime": (MOMENTUM, {}, functools.partial(mimed, corrected=1.0)),
    "mimelite": (MOMENTUM, {}, functools.partial(mimed, corrected=0.0)),
    "ditto": (PLAIN, {"strength": 0.7, **ALL}, ditto),
    "apfl": (PLAIN, {"alpha": 0.4, "alpha_learning_rate": 0.1, **ALL}, apfl),
    "pfedme": (
        PLAIN,
        {"strength": 3.0, "personal_learning_rate": 0.1, "inner_steps": 2, "beta": 0.5, **ALL},
        pfedme,
    ),
    "local_only": (PLAIN, ALL, local_only),
    "fedema": (PLAIN, {"strength": 0.4, **ALL}, keeping(nearer(0.4))),
    "fedema, each client with a strength of its own": (PLAIN, ALL, keeping(nearer(None))),
    "fedu": (SPLIT, {"is_predictor": is_norm, "threshold": 0.5, **ALL}, keeping(own_predictor)),
    "fedper": (SPLIT, {"is_local": is_norm, **ALL}, partly_local),
    "fedbn": (SPLIT, ALL, partly_local),
    "lg_fedavg": (
        SPLIT,
        {"is_local": lambda path: path == "shared", **ALL},
        functools.partial(partly_local, is_local=(True, True, False)),
    ),
    "fedrep": (SPLIT, {"is_local": is_norm, "head_epochs": 1, **ALL}, functools.partial(partly_local, first=1)),
}


SENT = {
    "qfedavg": (4, 3),
    "afl": (4, 3),
    "scaffold": (6, 6),
    "fednova": (5, 3),
    "mime": (6, 9),
    "mimelite": (6, 6),
    "local_only": (0, 0),
    "fedper": (2, 2),
    "fedbn": (2, 2),
    "lg_fedavg": (1, 1),
    "fedrep": (2, 2),
}
"""Numbers that a client sends and receives in a round, where these are not the three of the model."""


LIKE_OTHERS = {"fedadagrad", "fedyogi", "perfedavg_hf", "lg_fedavg", "fedema", "fedavg", "fedper"}  # which are run


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.slow if name in LIKE_OTHERS else ()) for name in METHODS]
)
def test_three_rounds_follow_the_paper(name):
    own_work, options, oracle = METHODS[name]
    split = own_work is SPLIT
    method = getattr(algorithms, name.split(",")[0])(own_work, **options, client_map=vectorised())
    state = method.init({part: jnp.asarray(START[at]) for part, at in PARTS.items()} if split else jnp.asarray(START))
    one_round, x, own, server = jax.jit(method.round), START, [{} for _ in range(quadratic.CLIENTS)], {}
    for t, (ids, weight) in enumerate(COHORTS):
        cohort = make_cohort(POPULATION, jnp.array(ids), steps=own_work.steps, weight=jnp.array(weight))
        if name == "fednova":
            cohort = cohort._replace(steps=jnp.array([1, 2, 3]))
        state, metrics = one_round(state, cohort, jax.random.key(t))
        x = oracle(x, own, server, list(zip(ids, weight, strict=True)))

    def flat(params):
        return np.concatenate([params["shared"], params["norm"]]) if split else params

    close(flat(method.params(state)), x)
    for i, mine in enumerate(own):
        if method.personal is not None and "model" in mine:
            close(flat(method.personal(state, i)), mine["model"])
    _, up, down, _ = metrics["traffic"]
    assert (up.tolist(), down.tolist()) == tuple([4 * numbers] * 3 for numbers in SENT.get(name, (3, 3)))


def test_in_ifca_each_model_is_the_fedavg_of_the_clients_that_chose_it():
    models = np.stack([B[0], B[3], np.full(3, 99.0)])  # nobody chooses the last
    method = algorithms.ifca(PLAIN, clusters=3, **ALL, client_map=vectorised())
    ((ids, weight), *_) = COHORTS
    cohort = make_cohort(POPULATION, jnp.array(ids), steps=PLAIN.steps, weight=jnp.array(weight))
    state, metrics = jax.jit(method.round)(method.init(jnp.asarray(models)), cohort, jax.random.key(0))
    chosen = np.array([np.argmin([loss(i, x) for x in models]) for i in ids])
    assert set(chosen) == {0, 1}
    for k in (0, 1):
        present = [(i, w) for i, w, of in zip(ids, weight, chosen, strict=True) if of == k]
        models[k] = fedavg(models[k], [], {}, present)
    close(state.params, models)
    for i, of in zip(ids, chosen, strict=True):
        close(method.personal(state, i), models[of])
    close(method.personal(state, 1), method.params(state))  # a client that has not taken part yet
    assert metrics["traffic"].up.tolist() == [4 * (3 + 3)] * 3 and metrics["traffic"].down.tolist() == [4 * 3 * 3] * 3
