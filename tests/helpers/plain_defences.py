"""Defences and attacks as their sources state them, in float64 numpy, and small rounds to try them on.

Each function takes the rows [m, D] of the clients present, in the order of their ids. A defence returns its aggregate
and the clients that it keeps, [m] bool.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
from numpy.linalg import norm

from jfed import aggregate, local

SLOTS, NUMBERS, CLIENTS = 14, 15, 20
MODEL = np.concatenate([np.ravel(problem.PARAMS[name]) for name in "bw"]).astype(float)
ROOT = problem.examples_of(3)
KEY = jax.random.key(2)


def as_tree(x):
    """Rows [..., 15] as messages of the common problem."""
    return {"b": x[..., :3], "w": x[..., 3:].reshape(*x.shape[:-1], 4, 3)}


def as_rows(messages):
    b, w = np.asarray(messages["b"], float), np.asarray(messages["w"], float)
    return np.concatenate([b, w.reshape(*b.shape[:-1], 12)], axis=-1)


def make_rounds(counts=(14, 13, 12, 11, 11, 12, 8, 7)):
    """Messages [R, C, D], weights and ids [R, C] of rounds with so many clients present. Empty slots hold 1e30."""
    rng = np.random.default_rng(0)
    shape = len(counts), SLOTS
    x = rng.normal(size=(*shape, NUMBERS)) + 0.4 * rng.normal(size=(len(counts), 1, NUMBERS))
    x[:, 1:3] = x[:, :1] + rng.uniform(0.2, 1.5, (len(counts), 2, 1)) * x[:, 1:3]  # three clients collude
    x *= 0.1 * rng.lognormal(0.0, 0.5, (*shape, 1))
    present = np.stack([rng.permutation(SLOTS) < count for count in counts])
    weights = np.where(present, rng.integers(1, 9, shape), 0)
    ids = np.stack([rng.permutation(CLIENTS)[:SLOTS] for _ in counts])
    return np.where(present[..., None], x, 1e30).astype(np.float32), weights.astype(np.float32), ids.astype(np.int32)


def slots_by_id(weights, ids):
    """The slots of the clients present, in the order of their ids."""
    return np.array([slot for slot in np.argsort(ids) if weights[slot] > 0], int)


def first_round(aggregator, x, weights, ids, key=KEY, model=problem.PARAMS):
    """The aggregate of rows x [C, D], and the slots that were left out, [C] bool."""
    noted = []
    given = {"weights": weights, "ids": ids, "key": key, "left_out": noted.append}
    found, _ = aggregator.update(as_tree(x), aggregator.init(model), model, **given)
    return found, noted[0] if noted else jnp.zeros(weights.shape, bool)


def trusting(steps=3):
    """FLTrust, whose server takes steps of gradient descent at the rate 0.3 on ROOT."""
    return aggregate.fltrust(local.full_batch(problem.loss, optax.sgd(0.3)), ROOT, steps=steps)


def everybody(x):
    return np.ones(len(x), bool)


def clipped(x, bound):
    return np.stack([row if norm(row) <= bound else row * bound / norm(row) for row in x])


def cosine(a, b):
    return a @ b / (norm(a) * norm(b))


def krum_winner(x, f):
    """The first of the rows with the lowest score."""
    neighbours = max(len(x) - f - 2, 1)
    return np.argmin([np.sort(norm(x - row, axis=1) ** 2)[1 : 1 + neighbours].sum() for row in x])


def bulyan(x, f):
    while f and len(x) < 4 * f + 3:
        f -= 1
    left, chosen = list(range(len(x))), []
    while len(chosen) < len(x) - 2 * f:
        chosen.append(left.pop(krum_winner(x[left], f)))
    nearest = [sorted(column, key=lambda v: abs(v - np.median(column)))[: len(x) - 4 * f] for column in x[chosen].T]
    return np.mean(nearest, axis=1), np.isin(np.arange(len(x)), chosen)


def dnc(x, f, subsets):
    kept = everybody(x)
    for columns in subsets:
        centred = x[:, columns] - x[:, columns].mean(0)
        scores = (centred @ np.linalg.svd(centred)[2][0]) ** 2
        kept[np.argsort(scores)[len(x) - f :]] = False
    return x[kept].mean(0), kept


def first_majority(points):
    """Joins the nearest pairs by cosine distance, until a cluster holds more than half of the points."""
    pairs = sorted((1 - cosine(a, b), i, j) for i, a in enumerate(points) for j, b in enumerate(points[:i]))
    labels = np.arange(len(points))
    for _, i, j in pairs:
        labels[labels == labels[i]] = labels[j]
        if np.sum(labels == labels[j]) > len(points) / 2:
            return labels == labels[j]
    return everybody(points)


def flame(x, model=None):
    kept = first_majority(x if model is None else model - x)
    return clipped(x[kept], np.median(norm(x, axis=1))).mean(0), kept


def fltrust(x, steps=3, model=MODEL):
    trained = model
    for _ in range(steps):
        trained = trained - 0.3 * as_rows(problem.numpy_gradient(as_tree(trained), ROOT["x"], ROOT["y"]))
    own = model - trained
    trust = np.array([max(cosine(row, own), 0.0) if row.any() else 0.0 for row in x])
    total = np.zeros(NUMBERS)
    for score, row in zip(trust[trust > 0], x[trust > 0], strict=True):
        total += score / trust.sum() * row * norm(own) / norm(row)
    return total, trust > 0


def foolsgold_rates(sums):
    m = len(sums)
    similar = np.zeros((m, m))
    for i, j in np.ndindex(m, m):
        if i != j and sums[i].any() and sums[j].any():
            similar[i, j] = cosine(sums[i], sums[j])
    most = similar.max(1) + 1e-5
    for i, j in np.ndindex(m, m):
        if most[i] < most[j]:
            similar[i, j] *= most[i] / most[j]
    rates = np.clip(1 - similar.max(1), 0, 1)
    rates /= rates.max()
    rates[rates == 1] = 0.99
    with np.errstate(divide="ignore"):
        return np.clip(np.log(rates / (1 - rates)) + 0.5, 0, 1)


def foolsgold(x, sums=None):
    rates = foolsgold_rates(x if sums is None else sums)
    return rates @ x / len(x), rates > 0


def norm_clipping(x, bound=None):
    return clipped(x, np.median(norm(x, axis=1)) if bound is None else bound).mean(0), everybody(x)


def rlr(x, weights, threshold):
    rates = np.where(np.abs(np.sign(x).sum(0)) >= threshold, 1, -1)
    return rates * np.average(x, axis=0, weights=weights), everybody(x)


def nearest_means(x, f):
    """The rows after nearest-neighbour mixing."""
    return np.stack([x[np.argsort(norm(x - row, axis=1))[: max(len(x) - f, 1)]].mean(0) for row in x])


def farthest(honest, direction, measure):
    """The message of Min-Max (`measure` is `np.max`) or Min-Sum (`np.sum`), by bisection."""
    mean = honest.mean(0)
    u = {"std": honest.std(0, ddof=1), "sign": np.sign(mean), "unit": mean / norm(mean)}[direction]
    bound = max(measure(norm(honest - row, axis=1) ** 2) for row in honest)
    low, high = 0.0, 1e3
    for _ in range(60):
        gamma = (low + high) / 2
        if measure(norm(honest - (mean - gamma * u), axis=1) ** 2) <= bound:
            low = gamma
        else:
            high = gamma
    return mean - low * u


def fang_krum(honest, f):
    """The attackers' message, and how often lambda was halved."""
    m, root = len(honest) + f, np.sqrt(honest.shape[1])
    least = min(np.sort(norm(honest - row, axis=1))[1 : m - f - 1].sum() for row in honest)
    scale, halved = least / ((m - 2 * f - 1) * root) + norm(honest, axis=1).max() / root, 0
    while True:
        sent = -scale * np.sign(honest.mean(0))
        if scale < 1e-5 or krum_winner(np.vstack([[sent] * f, honest]), f) < f:
            return sent, halved
        scale, halved = scale / 2, halved + 1
