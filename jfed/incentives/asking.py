"""Active learning: chooses the examples to label, those that a model is least certain about.

The uncertainty may be that of the global model, or of a model that the client trained further on what it has. Which one
is better depends on how balanced classes are within clients and over them.

Notation: E examples, K classes, N clients.
"""

from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _cpu, tree
from jfed._base import _validate
from jfed._gpu import compiler
from jfed._training import _labels
from jfed.core import ClientMap, ClientWork, Cohort, Population, Shared, Tree, make_cohort


def uncertainty(logits: jax.Array, *, kind: Literal["entropy", "margin", "least"] = "entropy") -> jax.Array:
    """How unsure a model is of each example; higher is less sure.

    It is the entropy of the predicted classes; with `"margin"`, 1 minus the lead of the likeliest over the next; with
    `"least"`, 1 minus the probability of the likeliest.

    >>> print(uncertainty(jnp.array([[9.0, 0.0], [0.0, 0.0]]), kind="margin").round(3))
    [0. 1.]
    """
    guesses = jax.nn.softmax(tree.wide(logits))
    if kind == "entropy":
        return -jnp.sum(jax.scipy.special.xlogy(guesses, guesses), -1)
    first, second = jnp.moveaxis(jax.lax.top_k(guesses, 2)[0], -1, 0)
    if kind == "margin":
        return 1 - (first - second)
    if kind == "least":
        return 1 - first
    raise ValueError(f'uncertainty(kind={kind!r}): choose "entropy", "margin" or "least".')


def most_uncertain(uncertainties: Any, population: Population, count: int) -> np.ndarray:
    """The `count` examples of each client with the highest uncertainty, [E] bool; all of a client that has fewer.

    Args:
      uncertainties: [E], one for each example of the population; NaN is refused.
      population: says which client owns each example.
      count: the number of labels to request from each client.

    Returns:
      A mask that is True for the examples to label.

    >>> two = Population((), jnp.array([0, 3]), jnp.array([3, 1]))
    >>> most_uncertain([0.1, 0.9, 0.5, 0.2], two, 2).tolist()
    [False, True, True, True]
    """
    _validate.at_least_one("most_uncertain", "count", count, "it is the number of labels to ask of each client")
    uncertainties = np.asarray(uncertainties)
    if (missing := np.isnan(uncertainties)).any():
        raise ValueError(
            f"most_uncertain(uncertainties): the uncertainty of row {np.argmax(missing)} is NaN, so the rows cannot be "
            "ranked. Compute the uncertainties from a model whose logits are finite."
        )
    chosen = np.zeros(uncertainties.shape, bool)
    for start, size in zip(np.asarray(population.start), np.asarray(population.size), strict=True):
        chosen[start + np.argsort(-uncertainties[start : start + size], kind="stable")[:count]] = True
    return chosen


def own_uncertainty(
    work: ClientWork,
    logits: Any,
    population: Population,
    params: Tree,
    key: jax.Array,
    *,
    client_map: ClientMap,
    kind: Literal["entropy", "margin", "least"] = "entropy",
) -> np.ndarray:
    """The uncertainty of each client's own model, trained from the global one, about the client's examples.

    Args:
      work: the local training routine, such as `local.sgd(...)` with a loss that skips unlabelled examples.
      logits: `(params, x [B, ...]) -> [B, K]`, or `apply` of `vertical.split`.
      population: the clients, with their examples.
      params: the global model.
      key: the random key of local training.
      client_map: how clients run, such as `clients.lanes(16)`.
      kind: `"entropy"` is that of the predicted classes, `"margin"` is 1 minus the lead of the likeliest class over the
        next, and `"least"` is 1 minus the probability of the likeliest.

    Returns:
      The uncertainty of each example, [E]; 0 for examples without an owner.
    """
    longest = int(np.max(population.size))

    def finish(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, Tree]:
        update, _ = work.finish(shared, client, carry)
        own = jax.tree.map(jnp.subtract, shared.params, update)
        row = client.start + jnp.minimum(jnp.arange(longest), jnp.maximum(client.size, 1) - 1)
        return uncertainty(_labels.predict(logits, own, tree.take(shared.examples, row)), kind=kind), ()

    cohort = make_cohort(population, jnp.arange(population.size.shape[0]), steps=work.steps)
    shared = Shared(params, population.examples, key, jnp.int32(0))
    asked = ClientWork(work.steps, work.start, work.step, finish)
    train = compiler.jit(_cpu.with_kernels(lambda shared, cohort: client_map(asked, shared, cohort)))
    found, _ = train(shared, cohort._replace(examples=()))
    result = np.zeros(np.shape(jax.tree.leaves(population.examples)[0])[0], found.dtype)
    for one, start, size in zip(np.asarray(found), *map(np.asarray, population[1:]), strict=True):
        result[start : start + size] = one[:size]
    return result
