"""Clients of few classes and few examples ("n-way k-shot"), and test examples of each client's own classes.

Source: FedProto, Tan et al. 2022 (arXiv:2105.00243). Notation: N clients, E examples.
"""

from typing import Any

import jax
import numpy as np

from jfed._base import _validate
from jfed.core import Population, Tree
from jfed.data._checks import leaf_at, numpy_generator, owned_rows
from jfed.data.partition import _classes
from jfed.data.population import by_owner


def ways_and_shots(
    key: jax.Array,
    labels: Any,
    *,
    num_clients: int,
    min_ways: int = 2,
    max_ways: int = 5,
    min_shots: int = 99,
    max_shots: int = 100,
) -> np.ndarray:
    """Gives each client a few random classes (ways) and equally many examples of each (shots), as FedProto does.

    Both numbers are uniform between their bounds, and the defaults are those of its code for MNIST. No row has two
    owners, and most rows have none.

    Args:
      key: a random key.
      labels: [E] integers.
      num_clients: N.
      min_ways: the fewest classes of a client.
      max_ways: the most classes of a client; no client gets more than there are.
      min_shots: the fewest examples in each class of a client.
      max_shots: the most examples in each class of a client.

    Returns:
      The owner of each row, [E] int32, and -1 for the rows that `by_owner` is to leave out.

    >>> labels = np.arange(40) % 4
    >>> owner = ways_and_shots(jax.random.key(0), labels, num_clients=3, max_ways=2, min_shots=3, max_shots=3)
    >>> np.bincount(owner[owner >= 0]).tolist()
    [6, 6, 6]
    """
    labels = _classes("ways_and_shots", labels)
    _validate.at_least_one("ways_and_shots", "num_clients", num_clients, "20 is usual")
    _check_bounds("ways", min_ways, max_ways)
    _check_bounds("shots", min_shots, max_shots)
    rng = numpy_generator("ways_and_shots", key)
    left = _shuffled_by_class(rng, labels)
    if min_ways > len(left):
        raise ValueError(
            f"ways_and_shots(min_ways={min_ways}): there are only {len(left)} classes. Lower min_ways to at most "
            f"{len(left)}."
        )
    owner = np.full(labels.size, -1, np.int32)
    for client in range(num_clients):
        ways = rng.integers(min_ways, min(max_ways, len(left)), endpoint=True)
        shots = rng.integers(min_shots, max_shots, endpoint=True)
        enough = [label for label, rows in left.items() if rows.size >= shots]
        if len(enough) < ways:
            raise ValueError(
                f"ways_and_shots(num_clients={num_clients}, max_shots={max_shots}): the {labels.size} rows are enough "
                f"for only {client} clients; use fewer clients, or lower min_shots and max_shots."
            )
        for label in rng.choice(enough, ways, replace=False):
            taken, left[label] = np.split(left[label], [shots])
            owner[taken] = client
    return owner


def of_own_classes(key: jax.Array, population: Population, examples: Tree, *, shots: int = 40) -> Population:
    """Draws test examples for each client from the classes that it trains on.

    Clients share examples only if a class has too few for all of them, and no client gets one twice.

    Args:
      key: a random key.
      population: the clients, with labels under "y".
      examples: the test set, with labels under "y".
      shots: the examples of each class for a client, or all of a class that has fewer.

    Returns:
      A population of the same N clients.

    >>> clients = by_owner({"y": np.array([0, 1, 2])}, [0, 0, 1])
    >>> of_own_classes(jax.random.key(0), clients, {"y": np.arange(12) % 3}, shots=2).examples["y"].tolist()
    [0, 0, 1, 1, 2, 2]
    """
    _validate.at_least_one(
        "of_own_classes", "shots", shots, "it is the number of test examples per class, and FedProto uses 40"
    )

    def labels_of(argument: str, tree: Tree) -> np.ndarray:
        y = leaf_at(f"of_own_classes({argument})", tree, "y")
        return _classes("of_own_classes", y, f"Remove the unlabelled rows from `{argument}`")

    queues = _shuffled_by_class(numpy_generator("of_own_classes", key), labels_of("examples", examples))
    who, rows = owned_rows("of_own_classes", population)
    trained = labels_of("population", population.examples)[rows]
    taken, owners = [], []
    for client, label in np.unique(np.stack([who, trained], 1), axis=0):
        if label in queues:
            taken.append(queues[label][:shots])
            owners.append(np.full(taken[-1].size, client))
            queues[label] = np.roll(queues[label], -shots)
    if not taken:
        raise ValueError(
            "of_own_classes(examples): no test example belongs to a class that any client trains on. Use the same "
            "class numbers in the population and in the test examples."
        )
    drawn = jax.tree.map(lambda x: np.asarray(x)[np.concatenate(taken)], examples)
    return by_owner(drawn, np.concatenate(owners), num_clients=len(population.size), allow_empty=True)


def _shuffled_by_class(rng: np.random.Generator, labels: np.ndarray) -> dict[int, np.ndarray]:
    return {label: rng.permutation(np.flatnonzero(labels == label)) for label in np.unique(labels).tolist()}


def _check_bounds(name: str, least: int, most: int) -> None:
    _validate.at_least_one(
        "ways_and_shots", f"min_{name}", least, "ways are the classes of a client, and shots are its examples per class"
    )
    _validate.at_least_one(
        "ways_and_shots", f"max_{name}", most, "ways are the classes of a client, and shots are its examples per class"
    )
    if least > most:
        raise ValueError(
            f"ways_and_shots(min_{name}={least}): it must be at most max_{name}={most}. Lower min_{name}, or raise "
            f"max_{name}."
        )
