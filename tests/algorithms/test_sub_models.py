"""HeteroFL, FedRolex, federated dropout and FedGH agree with plain loops that train real slices of a model."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from flax import linen
from problem import CLASSES, CLIENTS, FEATURES, cohort_of

from jfed import algorithms, local, models, privacy, run, shuffle
from jfed._training import _keys
from jfed.clients import lanes
from jfed.core import Population, make_cohort
from jfed.models import submodels

RATE, MOMENTUM, DECAY, CLIP, STEPS = 0.3, 0.5, 0.02, 0.8, 3
OPTIMIZER = optax.chain(optax.clip_by_global_norm(CLIP), optax.add_decayed_weights(DECAY), optax.sgd(RATE, MOMENTUM))
ROUNDS = [([3, 1, 5, 6], jax.random.key(3)), ([8, 4, 3, 10], jax.random.key(4))]  # clients 1, 6 and 10 lack classes
WIDTHS = 7, 5
SIZES = FEATURES, *WIDTHS, CLASSES
DRAW = np.random.default_rng(7)
FIRST = {
    f"layer_{n}": {"w": DRAW.normal(size=SIZES[n : n + 2]), "b": DRAW.normal(size=SIZES[n + 1]) / 3} for n in range(3)
}
PARAMS = jax.tree.map(lambda x: x.astype(np.float32), FIRST)


def _features_and_logits(params, x, key):
    for n in range(2):  # a sigmoid, so that a unit with zeros for weights is not silent
        x = jax.nn.sigmoid(x @ params[f"layer_{n}"]["w"] + params[f"layer_{n}"]["b"][None])
    return x, x @ params["layer_2"]["w"] + params["layer_2"]["b"][None]


@functools.cache
def net_and_work():
    layers = {"layer_0": (None, "lower"), "layer_1": ("lower", "upper"), "layer_2": ("upper", None)}
    net = models.classifier(lambda key: PARAMS, _features_and_logits, head="layer_2")
    net = submodels.declared(net, layers)  # as `with_units` does, which would compile a trial
    return net, local.full_batch(models.cross_entropy(net), OPTIMIZER, epochs=STEPS, chunk_size=12)


def two_rounds(make, **given):
    """The method, its last state, and the traffic of each round."""
    net, work = net_and_work()
    method = make(work, net, client_map=lanes(1), **given)
    state, traffic, one_round = jax.jit(method.init)(PARAMS), [], jax.jit(method.round)
    for ids, key in ROUNDS:
        state, metrics = one_round(state, cohort_of(ids, work), key)
        traffic.append(metrics["traffic"])
    return method, state, traffic


# Plain loops. A narrow model is a list of arrays: kernel and bias of each layer.


def places(lower, upper):
    """Where the arrays of a narrow model lie in those of the whole one."""
    units = np.arange(FEATURES), lower, upper, np.arange(CLASSES)
    return [place for n in range(3) for place in (np.ix_(units[n], units[n + 1]), np.ix_(units[n + 1]))]


def arrays_of(params):
    return [np.array(params[f"layer_{n}"][name], np.float64) for n in range(3) for name in "wb"]


def activations(w, x, rate=1.0):
    lower = 1 / (1 + np.exp(-(x @ w[0] + w[1]) / rate))
    return lower, 1 / (1 + np.exp(-(lower @ w[2] + w[3]) / rate))


def by_logits(logits, y):
    return (np.exp(logits) / np.exp(logits).sum(1, keepdims=True) - np.eye(CLASSES)[y]) / len(y)


def gradient(w, x, y, rate, classes):
    lower, upper = activations(w, x, rate)
    d3 = by_logits((upper @ w[4] + w[5]) * classes, y) * classes
    d2 = d3 @ w[4].T * upper * (1 - upper) / rate
    d1 = d2 @ w[2].T * lower * (1 - lower) / rate
    return [x.T @ d1, d1.sum(0), lower.T @ d2, d2.sum(0), upper.T @ d3, d3.sum(0)]


def trained(w, i, rate=1.0, classes=1.0):
    data, velocity = problem.examples_of(i), [0.0] * 6
    for _ in range(STEPS):
        g = gradient(w, data["x"], data["y"], rate, classes)
        factor = min(1.0, CLIP / math.sqrt(sum(np.sum(x**2) for x in g)))
        velocity = [MOMENTUM * v + factor * x + DECAY * p for v, x, p in zip(velocity, g, w, strict=True)]
        w = [p - RATE * v for p, v in zip(w, velocity, strict=True)]
    return w


def by_slices(rate_of, units_of, *, widest=1.0, scaler=True, masked=True):
    """The global model after two rounds, and the bytes of each client's slice."""
    whole, sent = arrays_of(FIRST), []
    for t, (ids, _) in enumerate(ROUNDS):
        totals, counts = [np.zeros_like(x) for x in whole], [np.zeros_like(x) for x in whole]
        for i in ids:
            rate = rate_of(i, t)
            where = places(*(units_of(i, t, n, math.ceil(rate * WIDTHS[n])) for n in range(2)))
            has = np.isin(np.arange(CLASSES), problem.examples_of(i)["y"]) | (not masked)
            narrow = [x[place] for x, place in zip(whole, where, strict=True)]
            for n, x in enumerate(trained(narrow, i, rate / widest if scaler else 1.0, has)):
                counted = has if n >= 4 else 1
                totals[n][where[n]] += x * counted
                counts[n][where[n]] += counted
            sent.append(4 * sum(x.size for x in narrow))
        whole = [np.where(c > 0, s / np.maximum(c, 1), x) for s, c, x in zip(totals, counts, whole, strict=True)]
    return whole, sent


def assert_agree(method, state, traffic, whole, sent):
    problem.close(arrays_of(method.params(state)), whole)
    assert [int(x) for one in traffic for x in one.up] == sent == [int(x) for one in traffic for x in one.down]


@jax.jit
def keys_of(seed, i, t):
    """The kit's draws of a client's rate and units."""
    return jax.random.split(jax.random.fold_in(jax.random.fold_in(jax.random.key(seed), t), i))


def test_heterofl_trains_nested_slices_of_the_widest_model_that_a_client_holds():
    rates = [0.75, 0.25, 0.5]
    whole, sent = by_slices(lambda i, t: rates[i % 3], lambda i, t, n, count: np.arange(count), widest=0.75)
    widest = [np.zeros_like(x) for x in whole]
    for n, place in enumerate(places(np.arange(6), np.arange(4))):
        widest[n][place] = whole[n][place]
    assert_agree(*two_rounds(algorithms.heterofl, rates="0.75-c-b", rescale=False), widest, sent)


def test_fedrolex_trains_a_window_that_moves_at_rates_that_are_drawn_in_each_round():
    def rate_of(i, t):
        return [1.0, 0.25, 0.25, 0.5][jax.random.randint(keys_of(5, i, t)[0], (), 0, 4)]

    assert rate_of(3, 0) != rate_of(3, 1)
    expected = by_slices(rate_of, lambda i, t, n, count: (t + np.arange(count)) % WIDTHS[n])
    assert_agree(*two_rounds(algorithms.fedrolex, rates="a1-c2-b1", dynamic=True, draw_seed=5), *expected)


def test_federated_dropout_trains_random_units_here_without_scaler_and_masked_loss():
    def units_of(i, t, n, count):
        key = jax.random.split(keys_of(0, i, t)[1])[n]
        return np.flatnonzero(np.asarray(jax.random.permutation(key, WIDTHS[n])) < count)

    expected = by_slices(lambda i, t: [0.3, 0.6][i % 2], units_of, scaler=False, masked=False)
    given = {"rates": [0.3, 0.6], "units": "random", "scaler": False, "masked_loss": False}
    assert_agree(*two_rounds(algorithms.fedrolex, **given), *expected)


@jax.jit
def order_at_server(key, size):
    words = shuffle.draw(jax.random.fold_in(jax.random.fold_in(key, _keys.SERVER), 0))
    return shuffle.position(words, jnp.minimum(jnp.arange(12), size - 1), size)


def test_fedgh_trains_bodies_of_unequal_width_and_one_head_on_their_class_means():
    where = [places(np.arange([7, 3][i % 2]), np.arange(5)) for i in range(CLIENTS)]
    bodies = [[x[place] for x, place in zip(arrays_of(FIRST), own, strict=True)][:4] for own in where]
    head, sent = arrays_of(FIRST)[4:], []
    for ids, key in ROUNDS:
        pairs = []
        for i in sorted(ids):
            bodies[i], data = trained(bodies[i] + head, i)[:4], problem.examples_of(i)
            features = activations(bodies[i], data["x"])[1]
            pairs += [(features[data["y"] == c].mean(0), c) for c in np.unique(data["y"])]
        sent += [4 * 5 * len(np.unique(problem.examples_of(i)["y"])) + 1 for i in ids]  # and a bit for each class
        x, y = map(np.array, zip(*pairs, strict=True))
        for rows in np.split(np.asarray(order_at_server(key, len(y)))[: len(y)], range(3, len(y), 3)):
            d = by_logits(x[rows] @ head[0] + head[1], y[rows])
            head = [head[0] - 0.4 * x[rows].T @ d, head[1] - 0.4 * d.sum(0)]

    given = {"rates": "1-0.4", "learning_rate": 0.4, "head_batch_size": 3, "num_clients": CLIENTS}
    method, state, traffic = two_rounds(algorithms.fedgh, **given)
    personal = jax.jit(method.personal)
    for i in (3, 8, 1, 7):  # twice, once in either round, and never
        expected = [np.zeros_like(x) for x in arrays_of(FIRST)]
        for whole, place, x in zip(expected, where[i], bodies[i] + head, strict=True):
            whole[place] = x
        problem.close(arrays_of(personal(state, i)), expected)
    assert [int(x) for one in traffic for x in one.up] == sent
    assert {int(x) for one in traffic for x in one.down} == {4 * (5 + 1) * CLASSES}


# Batch normalisation.


def cnn_by_hand(w, x, rate):
    """HeteroFL's CNN of any width in training mode: the logits, and the input of each norm."""
    inputs = []
    for n in range(4):
        conv, norm = w[f"unit_{n}"]["conv"], w[f"unit_{n}"]["norm"]
        x = jax.lax.conv_general_dilated(x, conv["kernel"], (1, 1), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC"))
        x = (x + conv["bias"][None, None, None]) / rate
        inputs.append(x)
        x = (x - x.mean((0, 1, 2), keepdims=True)) / jnp.sqrt(x.var((0, 1, 2), keepdims=True) + 1e-5)
        x = jax.nn.relu(x * norm["scale"][None, None, None] + norm["bias"][None, None, None])
        x = linen.max_pool(x, (2, 2), (2, 2)) if n < 3 else x
    return x.mean((1, 2)) @ w["head"]["kernel"] + w["head"]["bias"][None], inputs


@pytest.mark.slow
def test_heterofl_with_batch_norm_trains_slices_and_keeps_the_statistics_of_units_that_nobody_holds():
    model, half = (models.heterofl_cnn((16, 16, 1), 3, width=width) for width in (1 / 16, 1 / 32))
    x, y = np.random.default_rng(0).normal(size=(6, 16, 16, 1)).astype(np.float32), np.arange(6) % 3
    population = Population({"x": np.concatenate([x, x]), "y": np.tile(y, 2)}, np.array([0, 6]), np.array([6, 6]))
    first, key = model.init(jax.random.key(0)), jax.random.key(1)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=8, epochs=2)
    method = algorithms.heterofl(work, model, rates="a-b", client_map=lanes(1))
    state, _ = method.round(method.init(first), make_cohort(population, jnp.array([1]), steps=work.steps), key)

    @jax.jit
    def step(w):
        g = jax.grad(lambda w: optax.softmax_cross_entropy_with_integer_labels(cnn_by_hand(w, x, 0.5)[0], y).mean())(w)
        after = optax.tree.add_scale(w, -0.1, g)
        for n, seen in enumerate(cnn_by_hand(w, x, 0.5)[1]):
            norm = after[f"unit_{n}"]["norm"]
            for name, measured in (("mean", seen.mean((0, 1, 2))), ("var", seen.var((0, 1, 2), ddof=1))):
                norm[name] = norm[name]._replace(value=0.9 * norm[name].value + 0.1 * measured)
        return after

    shapes = jax.eval_shape(half.init, key)
    narrow = step(step(jax.tree.map(lambda x, like: x[tuple(map(slice, like.shape))], first, shapes)))
    expected = jax.tree.map(lambda x, part: x.at[tuple(map(slice, part.shape))].set(part), first, narrow)
    problem.close(method.params(state), expected, 2e-4)


class Normalised(linen.Module):
    @linen.compact
    def __call__(self, x, train):
        x = linen.BatchNorm(not train, momentum=0.99)(x)
        return linen.BatchNorm(not train, momentum=0.9)(3 * x + 2)


def test_measured_statistics_are_those_of_all_clients_together_whatever_the_momentum_and_the_old_ones():
    rng = np.random.default_rng(0)
    x = np.concatenate([rng.normal(5, 1, (300, 2)), np.full((9, 2), 1e3), rng.normal(-3, 2, (200, 2))])
    population = Population({"x": x.astype(np.float32)}, np.array([0, 309]), np.array([300, 200]))
    owned, model = np.delete(x, range(300, 309), 0), models.from_linen(Normalised(), x[:2].astype(np.float32))
    params = jax.tree.map(lambda x: np.full(x.shape, 1.0, np.float32), jax.eval_shape(model.init, jax.random.key(0)))
    measured = jax.jit(lambda: algorithms.measure_statistics(model, params, population, batch_size=100))()
    first, second = (measured["batch_stats"].value[f"BatchNorm_{n}"] for n in range(2))
    np.testing.assert_allclose(first["mean"], owned.mean(0), rtol=1e-3)
    np.testing.assert_allclose(first["var"], owned.var(0), rtol=0.04)  # batches of one client would give an eighth
    np.testing.assert_allclose([second["mean"], second["var"]], [[5, 5], [9, 9]], rtol=1e-3)
    problem.close(measured["params"], params["params"], 0)


@pytest.mark.slow
def test_a_comparison_takes_rates_as_text_and_tests_with_measured_statistics(tmp_path):
    rng, y = np.random.default_rng(0), np.arange(120) % 2
    examples = {"x": (50 + rng.normal(size=(120, 8, 8, 1)) + y[:, None, None, None]).astype(np.float32), "y": y}
    method = "heterofl:rates=a-b,dynamic=true"
    given = {"rounds": 12, "every": 12, "seeds": 1, "num_clients": 4, "out": tmp_path}
    result = run.compare([method], "heterofl_cnn:width=0.0625", examples, examples, **given)
    assert result[method]["accuracy"][0, -1] > 0.9


# Arguments.


@pytest.mark.parametrize("rates", ["a-f", "0.5-0", "", [], 1.5, "a0", None])
def test_rates_that_are_none_are_refused(rates):
    with pytest.raises(ValueError, match=r"heterofl\(rates=.*'a-c-e'"):
        algorithms.heterofl(local.gradient(problem.loss), models.mlp(4, 5, 3), rates=rates)


def test_dp_sgd_is_refused_with_the_masked_loss_and_the_fix_works():
    model = models.mlp(4, 5, 3)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4)
    work = privacy.private_examples(work, clip=1.0, noise=1.0, batch_size=4)
    with pytest.raises(ValueError, match="Give masked_loss=False"):
        algorithms.heterofl(work, model)
    assert algorithms.heterofl(work, model, masked_loss=False)


def test_fedgh_refuses_rates_that_would_narrow_nothing():
    model = models.mlp(4, 5, 3)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4)
    method = algorithms.fedgh(work, model, rates="a-b", num_clients=2, client_map=lanes(1))
    with pytest.raises(ValueError, match="only hidden units are its features"):
        jax.eval_shape(lambda: method.personal(method.init(model.init(jax.random.key(0))), 0))
