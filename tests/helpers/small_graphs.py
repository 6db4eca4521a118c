"""Small graphs with isolated nodes and unequal clients, and graph layers on dense matrices, written without jfed."""

import jax
import jax.numpy as jnp
import numpy as np

from jfed import graphs

KEY = jax.random.key(0)


def drawn(sizes, features=5, density=1.0, seed=0):
    """A graph whose first three nodes are isolated, and whose `owner` has clients of these sizes."""
    random, nodes = np.random.default_rng(seed), sum(sizes)
    owner = random.permutation(np.repeat(np.arange(len(sizes)), sizes))
    x = random.normal(size=(nodes, features)) * (random.random((nodes, features)) < density)
    y = np.where(random.random(nodes) < 0.6, owner % 3, x[:, :3].argmax(1))
    parts = dict(
        zip(("train", "validation", "test"), np.split(np.arange(nodes), [nodes // 2, nodes * 2 // 3]), strict=True)
    )
    return graphs.from_arrays(x, y, random.integers(3, nodes, (3 * nodes, 2)), owner=owner, **parts)


def molecules(count=40):
    """Chains of 1 to 24 nodes, whose class is the sign of their first feature's sum."""
    random = np.random.default_rng(0)
    graph_of = np.repeat(np.arange(count), [1, *random.integers(2, 25, count - 1)])
    x, linked = random.normal(size=(len(graph_of), 5)), np.flatnonzero(np.diff(graph_of) == 0)
    y = (np.bincount(graph_of, x[:, 0]) > 0).astype(int)
    return graphs.from_arrays(x, y, np.stack([linked, linked + 1], 1), graph_of=graph_of)


SMALL = drawn([12, 20, 9, 15])
UNEQUAL = drawn([20, 500, 31, 200], density=0.08)  # its features are sparse, and its batches take three sizes
MOLECULES = molecules()


def matrix(graph, owner=None):
    a = np.zeros((len(graph.x),) * 2, np.float32)
    a[tuple(graph.edges.T)] = 1
    return (a + a.T) * (1 if owner is None else owner[:, None] == owner[None])


def normalised(a):
    degree = np.maximum(a.sum(1), 1)
    return a / np.sqrt(np.outer(degree, degree))


def linear(w, h):
    return h @ w["kernel"] + w["bias"][None]


def gat(w, a, h):
    heads = []
    for i, z in enumerate(jnp.split(h @ w["kernel"], len(w["sender"]), 1)):
        scores = jax.nn.leaky_relu((z @ w["receiver"][i])[:, None] + (z @ w["sender"][i])[None], 0.2)
        heads.append(jax.nn.softmax(scores, where=a + np.eye(len(a)) > 0) @ z)
    return jnp.concatenate(heads, 1) + w["bias"][None]


LAYERS = {
    "gcn": lambda w, a, h: linear(w, normalised(a + np.eye(len(a))) @ h),
    "graphsage": lambda w, a, h: linear(w, jnp.hstack([h, a / np.maximum(a.sum(1, keepdims=True), 1) @ h])),
    "gat": gat,
    "gin": lambda w, a, h: linear(w, jax.nn.relu(linear(w["inner"], h + a @ h))),
}


def two_layers(name, w, a, x):
    hidden = jax.nn.relu(LAYERS[name](w["layers"]["0"], a, x))
    return LAYERS[name](w["layers"].get("1", {}) | w["head"], a, hidden)


def some_params(model):
    """Parameters without zeros, which would hide a bias."""
    random = np.random.default_rng(1)
    return jax.tree.map(lambda x: random.normal(0, 0.4, x.shape).astype("f"), jax.eval_shape(model.init, KEY))


def value_and_gradient(function, params):
    def total(params):
        value = function(params)
        return jnp.mean(jnp.sin(value)), value

    return jax.jit(jax.grad(total, has_aux=True))(params)[::-1]


def close(found, expected, tolerance=1e-5):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=tolerance, rtol=tolerance), found, expected)
