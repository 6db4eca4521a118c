"""The methods of the page "Write a method" equal plain loops; tests/pytorch has the one that needs PyTorch."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import method_guide, plain_net
from helpers.plain_net import FIRST, PARAMS, WORK, check_close, vector
from problem import CLIENTS, SIZES, close, cohort_of, examples_of

from jfed import clients, local, models

ONE = {"client_map": clients.lanes(1)}


def rounds(method, params, cohorts, work=WORK):
    state = method.init(params)
    for t, ids in enumerate(cohorts):
        state, metrics = method.round(state, cohort_of(ids, work), jax.random.key(t))
        yield [i for i in ids if i < CLIENTS], jax.random.key(t), state, metrics


def test_the_first_method_leaves_out_the_client_with_the_highest_loss():
    method = method_guide.functions("ours")["ours"](WORK, left_out=1, **ONE)
    ((ids, key, state, metrics),) = rounds(method, PARAMS, [[0, 3, 8]])

    def mean_loss(i):
        w, total = FIRST, 0
        for x, y in plain_net.batches(key, i):
            w, total = w - plain_net.RATE * plain_net.gradient(w, x, y), total + len(y) * plain_net.loss(w, x, y)
        return total / SIZES[i]

    *kept, worst = sorted(ids, key=mean_loss)
    check_close(vector(state.params), np.average([plain_net.trained(FIRST, key, i) for i in kept], 0, SIZES[kept]))
    assert (state.server, metrics["server"]) == ({worst: 1}, {"ever_left_out": 1})


def test_fedau_equals_the_running_means_of_its_paper():
    cohorts = [[0, 3], [CLIENTS, CLIENTS], [3, 8], [0, CLIENTS], [3, 5], [0, 8], [3, 5]]
    method = method_guide.functions("fedau")["fedau"](WORK, CLIENTS, cutoff=3, **ONE)
    w, omega, count, waited = FIRST, np.ones(CLIENTS), np.zeros(CLIENTS), np.zeros(CLIENTS)
    for ids, key, state, _ in rounds(method, PARAMS, cohorts):
        w = w + sum(omega[i] * (plain_net.trained(w, key, i) - w) for i in ids) / CLIENTS
        waited += 1
        ends = np.isin(np.arange(CLIENTS), ids) | (waited >= 3)
        omega = np.where(ends, (count * omega + waited) / (count + 1), omega)
        count, waited = count + ends, waited * ~ends
        check_close(vector(state.params), w)
    assert len(set(omega)) > 2


def features_and_logits(layers, x):
    *hidden, head = (layers[name] for name in sorted(layers))
    for layer in hidden:
        x = jnp.maximum(x @ layer["kernel"] + layer["bias"][None], 0)
    return x, x @ head["kernel"] + head["bias"][None]


def descended(loss, params, *given):
    for _ in range(2):
        params = jax.tree.map(lambda w, g: w - 0.1 * g, params, jax.grad(loss)(params, *given))
    return params


def at_client(layers, centres, x, y):
    z, logits = features_and_logits(layers, x)
    pull = 0 if centres is None else jnp.mean((z - centres[y]) ** 2)
    return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean() + 0.5 * pull


def at_server(own, means, y, margin):
    centres = features_and_logits(own["net"], own["table"])[1]
    distances = jnp.sqrt(((means[:, None] - centres[None]) ** 2).sum(2)).at[np.arange(len(y)), y].add(margin)
    return optax.softmax_cross_entropy_with_integer_labels(-distances, y).mean()


@pytest.mark.slow
def test_fedtgp_equals_a_plain_loop_and_predicts_the_nearest_prototype():
    model = models.one_of(models.mlp(4, 5, 3), models.mlp(4, 6, 5, 3))
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=16, epochs=2)
    method = method_guide.functions("fedtgp")["fedtgp"](
        work, model, width=5, classes=3, pull=0.5, server_epochs=2, **ONE
    )
    history = rounds(method, model.init(jax.random.key(0)), [[CLIENTS] * 3, [0, 3, 5], [0, 5, 8]], work)
    *_, state, _ = next(history)  # nobody has trained yet
    own, centres = state.server["own"], None
    layers = {i: method.personal(state, i)[str(i % 2)] for i in (0, 3, 5, 8)}
    for ids, _, state, _ in history:
        means, labels = [], []
        for i in ids:
            x, y = examples_of(i)["x"], examples_of(i)["y"]
            layers[i] = descended(at_client, layers[i], centres, x, y)
            means += [features_and_logits(layers[i], x[y == k])[0].mean(0) for k in np.unique(y)]
            labels += list(np.unique(y))
        means, labels = np.array(means), np.array(labels)
        by_class = np.array([means[labels == k].mean(0) for k in range(3)])
        gaps = np.linalg.norm(by_class[:, None] - by_class, axis=2) + np.diag([np.inf] * 3)
        own = descended(at_server, own, means, labels, gaps.min(1).max())
        centres = features_and_logits(own["net"], own["table"])[1]
        close(state.server["centres"], centres)
    x = examples_of(5)["x"]
    nearness = -((features_and_logits(layers[5], x)[0][:, None] - centres[None]) ** 2).sum(2)
    close(jax.nn.softmax(model.apply(method.personal(state, 5), x)), jax.nn.softmax(nearness))
