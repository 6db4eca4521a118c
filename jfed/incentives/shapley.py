"""Shapley values: each client's mean contribution to the value of coalitions of clients (Shapley 1953).

    phi_i = sum over S without i of |S|! (n - |S| - 1)! / n! * (v(S + i) - v(S))

Where each evaluation is a training, `sampled_shapley` trains some of the coalitions and predicts the others: by a
linear trend, and a Gaussian process whose correlation falls with the clients in which two coalitions differ, and with
the ratio of their sizes; a client counts by the slope of its trend. Learning curves are smooth in both.

Notation: n clients; S a coalition, v its value; M coalitions that are evaluated.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _cpu
from jfed._base import _validate
from jfed._gpu import compiler
from jfed.availability.stragglers import only
from jfed.core import Cohort, Population, Sampler, Tree

MOST = 20
"""The most clients whose coalitions can all be listed."""

Value = Callable[[np.ndarray], np.ndarray]
"""`masks [M, n] bool -> [M]`, the values of coalitions."""


def coalitions(num_clients: int) -> np.ndarray:
    """All coalitions of n clients, [2^n, n] bool; client i is in row s if bit i of s is set.

    >>> coalitions(2).tolist()
    [[False, False], [True, False], [False, True], [True, True]]
    """
    _validate.at_least_one("coalitions", "num_clients", num_clients, "it is the number of clients to be valued")
    if num_clients > MOST:
        raise ValueError(
            f"coalitions(num_clients={num_clients}): 2^{num_clients} coalitions are too many to list; the limit is "
            f"{MOST} clients. Estimate the values with `sampled_shapley` instead."
        )
    return (np.arange(2**num_clients)[:, None] >> np.arange(num_clients)) % 2 == 1


def shapley(values: Any) -> np.ndarray:
    """The exact Shapley values, [n] float64, of the values [2^n] of all `coalitions`.

    They sum to the value of all clients minus that of none.

    >>> left_or_right = [0, 0, 0, 0, 0, 1, 1, 1]  # two left gloves, one right: a pair is worth 1
    >>> shapley(left_or_right).round(3).tolist()
    [0.167, 0.167, 0.667]
    """
    values, n = _listed("shapley", values)
    masks = coalitions(n)
    size = masks.sum(1)
    weight = np.array([math.factorial(s) * math.factorial(n - s - 1) / math.factorial(n) for s in range(n)])
    found = np.empty(n)
    for i in range(n):
        without = np.flatnonzero(~masks[:, i])
        found[i] = np.sum(weight[size[without]] * (values[without + 2**i] - values[without]))
    return found


def leave_one_out(values: Any) -> np.ndarray:
    """How much less all clients are worth without each one, [n] float64; `values` are as in `shapley`.

    Clients with the same data get little, since either nearly replaces the other.
    """
    values, n = _listed("leave_one_out", values)
    return values[-1] - values[values.size - 1 - 2 ** np.arange(n)]


def _listed(where: str, values: Any) -> tuple[np.ndarray, int]:
    """The values of all coalitions as float64, and the number of clients."""
    values = np.asarray(values, float)
    n = values.size.bit_length() - 1
    if values.ndim != 1 or values.size != 2**n or n < 1:
        raise ValueError(
            f"{where}(values of shape {values.shape}): it must be a vector of 2^n values for n clients. Give one value "
            "for each row of coalitions(n)."
        )
    return values, n


def value_by_training(
    train: Callable[[Sampler], Tree],
    sampler: Sampler,
    value: Callable[[Tree], jax.Array],
    *,
    num_clients: int,
    at_once: int = 16,
) -> Value:
    """The value of coalitions by training each of them, many side by side in one compiled program.

    Clients outside a coalition are absent. Without any client the value is that of the initial model. Methods that
    use `local.full_batch` give clients with equal data equal values; with `local.sgd` each draws its own batches.

    Args:
      train: a pure function `sampler -> params`, such as
        `lambda sampler: method.params(run.scan_rounds(method, sampler, clients, state, key, rounds=30)[0])`.
      sampler: the sampler of a run with all clients.
      value: `params -> scalar`, the utility of a model, such as its test accuracy; higher is better.
      num_clients: the number of clients in the population, n.
      at_once: the number of coalitions that are trained in parallel.

    Returns:
      A function `f` from masks [M, n] bool to the values of these coalitions, [M]. Pass it to `sampled_shapley`, or
      compute exact Shapley values by `shapley(f(coalitions(n)))`.
    """
    _validate.at_least_one(
        "value_by_training", "num_clients", num_clients, "it is the number of clients in the population"
    )
    _validate.at_least_one("value_by_training", "at_once", at_once, "16 is a good start")

    def one(mask: jax.Array) -> jax.Array:
        def members(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
            if (found := population.size.shape[0]) != num_clients:
                raise ValueError(
                    f"value_by_training(num_clients={num_clients}): the population has {found} clients. Pass "
                    f"num_clients={found}."
                )
            cohort = sampler(population, key, t)
            inside = jnp.take(mask, cohort.ids, mode="fill", fill_value=False)
            return only(cohort, inside)

        return value(train(members))

    program = compiler.jit(_cpu.with_kernels(jax.vmap(one)))

    def values(masks: np.ndarray) -> np.ndarray:
        masks = np.asarray(masks, bool)
        if masks.ndim != 2 or masks.shape[1] != num_clients:
            raise ValueError(
                f"value_by_training(num_clients={num_clients}): the masks of the coalitions have the shape "
                f"{masks.shape}. Pass a boolean array of shape [coalitions, {num_clients}], with one column for each "
                "client."
            )
        filled = np.concatenate([masks, np.zeros((-len(masks) % at_once, num_clients), bool)])
        found = [np.asarray(program(filled[i : i + at_once]), float) for i in range(0, len(filled), at_once)]
        return np.concatenate(found)[: len(masks)]

    return values


_ALL = 14  # the most clients for which every coalition is predicted
_ORDERS = 1000  # random orders for more clients
_NUGGET = 1e-4  # keeps the system of equations regular


def sampled_shapley(value: Value, num_clients: int, *, trainings: int, seed: int = 0) -> np.ndarray:
    """Estimates Shapley values from some of the coalitions.

    They sum exactly to the value of all clients minus that of none. Each is near the exact one if clients are alike;
    the more their labels differ, the more trainings it takes.

    Args:
      value: `masks [M, n] bool -> [M]`, the values of coalitions, as from `value_by_training`.
      num_clients: the number of clients, n, at least 2.
      trainings: the number of coalitions to evaluate, M, at least 2 n + 2. They are the empty one, all clients, each
        client alone, all but one, and random coalitions of random size.
      seed: the seed of the random draws.

    Returns:
      The estimated Shapley value of each client, [n].

    >>> worth = np.array([1.0, 2.0, 4.0, 3.0])
    >>> sampled_shapley(lambda masks: masks @ worth, 4, trainings=10).round(6).tolist()
    [1.0, 2.0, 4.0, 3.0]
    """
    n = num_clients
    if n < 2:
        raise ValueError(
            f"sampled_shapley(num_clients={n}): Shapley values divide a result among clients, so they need at least "
            "two clients. Pass num_clients=2 or more."
        )
    if trainings < 2 * n + 2:
        raise ValueError(
            f"sampled_shapley(num_clients={n}, trainings={trainings}): the estimate needs two trainings for each "
            f"client and two more. Give trainings={2 * n + 2} or more."
        )
    rng = np.random.default_rng(seed)
    masks = _chosen(n, trainings, rng)
    found = np.asarray(value(masks), float)
    predict = _predicted(masks[1:], found[1:])  # the initial model is unlike any trained one
    known = {mask.tobytes(): worth for mask, worth in zip(masks, found, strict=True)}

    def completed(wanted: np.ndarray) -> np.ndarray:
        values = predict(wanted)
        return np.array([known.get(mask.tobytes(), worth) for mask, worth in zip(wanted, values, strict=True)])

    if n <= _ALL:
        return shapley(completed(coalitions(n)))
    total = np.zeros(n)
    for _ in range(_ORDERS):
        order = rng.permutation(n)
        joined = np.tril(np.ones((n + 1, n), bool), -1)[:, np.argsort(order)]
        total[order] += np.diff(completed(joined))
    return total / _ORDERS


def _chosen(n: int, count: int, rng: np.random.Generator) -> np.ndarray:
    """The coalitions to evaluate, [M, n]; none is the first."""
    alone = np.eye(n, dtype=bool)
    masks = [np.zeros(n, bool), np.ones(n, bool), *alone, *~alone]
    seen = {mask.tobytes() for mask in masks}
    while len(masks) < min(count, 2**n):
        mask = np.zeros(n, bool)
        mask[rng.permutation(n)[: rng.integers(1, n)]] = True
        if mask.tobytes() not in seen:
            seen.add(mask.tobytes())
            masks.append(mask)
    return np.array(masks)


def _predicted(masks: np.ndarray, values: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
    """`masks -> values`, fitted to those of coalitions with at least one client."""

    def trend(of: np.ndarray) -> np.ndarray:
        return np.column_stack([np.ones(len(of)), of])

    line = np.linalg.lstsq(trend(masks), values, rcond=None)[0]
    slopes = np.abs(line[1:])
    counts = 0.2 + 0.8 * slopes / max(slopes.mean(), 1e-30)  # as how many average clients each counts

    def alike(a: np.ndarray, b: np.ndarray) -> np.ndarray:
        sizes = [np.maximum(x @ counts, 0.1) for x in (a, b)]
        differ = sizes[0][:, None] + sizes[1][None] - 2 * (a * counts) @ b.T
        ratio = np.log(sizes[0])[:, None] - np.log(sizes[1])[None]
        return np.exp(-differ / masks.shape[1] - ratio**2 / 2)

    rest = np.linalg.solve(alike(masks, masks) + _NUGGET * np.eye(len(masks)), values - trend(masks) @ line)
    return lambda wanted: trend(wanted) @ line + alike(wanted, masks) @ rest
