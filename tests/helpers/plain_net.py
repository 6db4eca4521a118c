"""`problem.NET` in numpy and float64, for plain loops; a model is one vector, and gradients are written out.

Notation: z features, s logits.
"""

import jax
import numpy as np
import optax
import problem

from jfed import local, models

RATE, BATCH, EPOCHS = 0.3, 4, 2
WORK = local.sgd(models.cross_entropy(problem.NET), optax.sgd(RATE), batch_size=BATCH, epochs=EPOCHS)
PARAMS = {"body": problem.BODY, "head": problem.PARAMS}
IN_HEAD = np.arange(31) >= 16
MODEL_BYTES = 4 * 31


def vector(params):
    """The body, the head's matrix and its bias, end to end."""
    return np.concatenate(
        [np.ravel(x) for x in (params["body"], params["head"]["w"], params["head"]["b"])], dtype=float
    )


FIRST = vector(PARAMS)


def features(w, x):
    return np.tanh(x @ w[:16].reshape(4, 4))


def logits(w, x):
    return features(w, x) @ w[16:28].reshape(4, 3) + w[28:]


def probabilities(s):
    return np.exp(s) / np.exp(s).sum(1, keepdims=True)


def loss(w, x, y):
    return -np.log(probabilities(logits(w, x))[np.arange(len(y)), y]).mean()


def gradient(w, x, y, *, added_to_logits=0.0, by_features=0.0):
    """Of the mean cross-entropy, plus a term whose derivatives by each example's features are given."""
    z = features(w, x)
    by_s = probabilities(logits(w, x) + added_to_logits) - np.eye(3)[y]
    by_z = by_s @ w[16:28].reshape(4, 3).T + by_features
    return np.concatenate([(x.T @ (by_z * (1 - z**2))).ravel(), (z.T @ by_s).ravel(), by_s.sum(0)]) / len(y)


def batches(key, i, *, epochs=EPOCHS, batch_size=BATCH, size=None):
    """The pairs (x, y) of client i in a round, from the first `size` examples of each epoch."""
    examples = problem.examples_of(i)
    for epoch in range(epochs):
        order = problem.order_of(key, i, epoch)[:size]
        for first in range(0, len(order), batch_size):
            rows = order[first : first + batch_size]
            yield examples["x"][rows], examples["y"][rows]


def trained(w, key, i, direction=gradient):
    """The model after the local steps of client i."""
    for x, y in batches(key, i):
        w = w - RATE * direction(w, x, y)
    return w


def rounds(method, cohorts):
    """Yields the clients, the key, and jfed's state and metrics of each round; the cohorts have one size."""
    state = jax.jit(method.init)(PARAMS)
    for t, ids in enumerate(cohorts):
        key = jax.random.key(t)
        state, metrics = method.round(state, problem.cohort_of(ids, WORK), key)
        yield [i for i in ids if i < problem.CLIENTS], key, state, metrics


def personal(method, state):
    """The models of all clients, [N, 31]."""
    each = jax.jit(jax.vmap(method.personal, (None, 0)))(state, np.arange(problem.CLIENTS))
    each = jax.tree.map(np.asarray, each)
    return np.stack([vector(jax.tree.map(lambda x, i=i: x[i], each)) for i in range(problem.CLIENTS)])


def check_bytes(metrics, *, up, down):
    """Checks the bytes of each slot that has a client, and that the empty ones have none."""
    traffic = jax.tree.map(np.asarray, metrics["traffic"])
    is_filled = traffic.ids < problem.CLIENTS
    for found, expected in ((traffic.up, up), (traffic.down, down)):
        np.testing.assert_array_equal(found[is_filled], expected)
        assert not found[~is_filled].any()


def check_close(found, expected):
    np.testing.assert_allclose(found, expected, atol=2e-5)
