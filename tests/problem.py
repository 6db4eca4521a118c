"""One small federated problem for all tests: softmax regression, twelve ragged clients.

Tests share it, and its shapes, so that few programs are compiled.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from jfed import models, shuffle, tree
from jfed.core import Cohort, Population, Shared, make_cohort

FEATURES, CLASSES, CLIENTS = 4, 3, 12
SIZES = np.array([7, 1, 5, 12, 3, 9, 2, 6, 4, 8, 1, 10], np.int32)


def make_population() -> Population:
    rng = np.random.default_rng(0)
    rows = int(SIZES.sum())
    start = np.concatenate([[0], np.cumsum(SIZES)[:-1]])
    examples = {
        "x": jnp.asarray(rng.normal(size=(rows, FEATURES)), jnp.float32),
        "y": jnp.asarray(rng.integers(0, CLASSES, rows), jnp.int32),
    }
    return Population(examples, jnp.asarray(start, jnp.int32), jnp.asarray(SIZES))


POPULATION = make_population()
PARAMS = {
    "w": jnp.asarray(np.random.default_rng(1).normal(size=(FEATURES, CLASSES)) * 0.3, jnp.float32),
    "b": jnp.asarray([0.1, -0.2, 0.0], jnp.float32),
}


def logits(params, x):
    return x @ params["w"] + params["b"][None]


def loss(params, batch, key):
    del key
    z = logits(params, batch["x"])
    return jax.nn.logsumexp(z, axis=1) - jnp.take_along_axis(z, batch["y"][:, None], 1)[:, 0]


LORA = models.lora(models.from_pair(None, logits), PARAMS, rank=2, alpha=3.0, trains="b")


def lora_loss(factors, batch, key):
    return loss(LORA.merged(factors), batch, key)


def factors_of(params):
    """Parameters of `LORA`, none of them 0."""
    return {"w": {"a": params["w"][:, :2], "b": params["w"][2:]}, "b": params["b"]}


def on_factors(method):
    """A method of `lora_loss` that takes and returns the problem's parameters, as all rows of the tables do."""
    return method._replace(
        init=lambda params: method.init(factors_of(params)),
        params=lambda state: LORA.merged(method.params(state)),
        personal=method.personal and (lambda state, i: LORA.merged(method.personal(state, i))),
    )


def _features_and_logits(params, x, key):
    features = jnp.tanh(x @ params["body"])
    return features, logits(params["head"], features)


BODY = jnp.asarray(np.eye(FEATURES) + np.random.default_rng(2).normal(size=(FEATURES, FEATURES)) * 0.3, jnp.float32)
NET = models.classifier(lambda key: {"body": BODY, "head": PARAMS}, _features_and_logits, head="head")
"""A classifier with a hidden layer, for methods that look at features or at the head."""


def on_net(method):
    """A method of `NET` that takes and returns the problem's parameters, as all rows of the tables do."""

    def flattened(params):
        return {"w": params["body"] @ params["head"]["w"], "b": params["head"]["b"]}

    return method._replace(
        init=lambda params: method.init({"body": BODY.astype(params["w"].dtype), "head": params}),
        params=lambda state: flattened(method.params(state)),
        personal=method.personal and (lambda state, i: flattened(method.personal(state, i))),
    )


def metrics(params, batch):
    one = jnp.ones(batch["y"].shape)
    hit = jnp.argmax(logits(params, batch["x"]), 1) == batch["y"]
    return {"loss": (loss(params, batch, None), one), "accuracy": (hit.astype(jnp.float32), one)}


def cohort_of(ids, work, **options) -> Cohort:
    return make_cohort(POPULATION, jnp.asarray(ids), steps=work.steps, **options)


@functools.cache
def _round_of(work):
    @jax.jit
    def run(shared, client):
        def step(t, carry):
            return work.step(shared, client, carry, t)

        return work.finish(shared, client, jax.lax.fori_loop(0, client.steps, step, work.start(shared, client)))

    return run


def run_client(work, i=0, *, params=PARAMS, population=POPULATION, key=None, steps=None, round=0):
    """What client i keeps and adds in a round, by the definition of `ClientWork`; compiled once for each work."""
    cohort = make_cohort(population, jnp.asarray([i]), steps=work.steps)
    client = tree.take(cohort._replace(examples=()), 0)
    client = client if steps is None else client._replace(steps=jnp.int32(steps))
    key = jax.random.key(11) if key is None else key
    return _round_of(work)(Shared(params, cohort.examples, key, jnp.int32(round)), client)


def examples_of(i: int) -> dict:
    rows = slice(SIZES[:i].sum(), SIZES[: i + 1].sum())
    return {name: np.array(x)[rows] for name, x in POPULATION.examples.items()}


def numpy_gradient(params, x, y):
    """Gradient of the mean cross-entropy in float64, by the formula and not by differentiation."""
    z = x @ params["w"] + params["b"]
    p = np.exp(z - z.max(1, keepdims=True))
    p /= p.sum(1, keepdims=True)
    p[np.arange(len(y)), y] -= 1
    return {"w": x.T @ p / len(y), "b": p.mean(0)}


@jax.jit
def _order(key, i, n, epoch):
    return shuffle.position(
        shuffle.draw(jax.random.fold_in(key, i)), jnp.minimum(jnp.arange(12), n - 1), n, epoch=epoch
    )


def order_of(key, i, epoch=0):
    """The order in which client i sees its examples, by one program for all clients."""
    return np.asarray(_order(key, i, SIZES[i], epoch))[: SIZES[i]]


def numpy_sgd_client(params, i, key, *, learning_rate, batch_size, epochs, momentum=0.0):
    """ClientUpdate of McMahan et al. 2017, Algorithm 1, with the kit's batch order; float64."""
    data = examples_of(i)
    w = {k: np.asarray(v, np.float64) for k, v in params.items()}
    velocity = dict.fromkeys(w, 0.0)
    for epoch in range(epochs):
        order = order_of(key, i, epoch)
        for first in range(0, len(order), batch_size):
            rows = order[first : first + batch_size]
            g = numpy_gradient(w, data["x"][rows], data["y"][rows])
            velocity = {k: momentum * velocity[k] + g[k] for k in w}
            w = {k: w[k] - learning_rate * velocity[k] for k in w}
    return w


def close(a, b, tolerance=1e-5):
    import chex  # a second that other processes, which only train, do without

    chex.assert_trees_all_close(a, b, rtol=tolerance, atol=tolerance)
