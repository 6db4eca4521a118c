"""Draws which clients own each label, for `jfed.data.partition.classes`.

Notation: N clients, K labels, k labels for each client; `count`, [K], holds the rows of each label. A `table`, [N, k],
holds the labels of each client, and -1 in a place that stays empty.
"""

import numpy as np

_EMPTY = -1


def drawn(rng: np.random.Generator, label: np.ndarray, num_clients: int, k: int) -> np.ndarray:
    """Returns the owner of each row; `label`, [E], counts from 0 without a gap."""
    label = label.astype(np.min_scalar_type(label.max()))  # which sorts faster
    count, shuffled = np.bincount(label), rng.permutation(label.size)
    owners = as_in_niid_bench(rng, count, num_clients, k)
    owner = np.empty(label.size, np.int32)
    by_label = np.split(shuffled[np.argsort(label[shuffled], kind="stable")], np.cumsum(count)[:-1])
    for rows, clients in zip(by_label, owners, strict=True):
        owner[rows] = np.resize(clients, rows.size)
    return owner


def as_in_niid_bench(rng: np.random.Generator, count: np.ndarray, num_clients: int, k: int) -> list[np.ndarray]:
    """Returns the owners of each label in rising order: at least one, and no more than the label has rows."""
    most = np.minimum(count, num_clients)
    table = _first_and_others(rng, count.size, num_clients, k)
    lacking = max(table.size - int(most.sum()), 0)
    table[np.resize(rng.permutation(num_clients), lacking), k - 1 - np.arange(lacking) // num_clients] = _EMPTY
    _place_missing_labels(rng, table, count.size)
    _move_surplus_owners(rng, table, most)
    clients, places = np.nonzero(table != _EMPTY)
    by_label = clients[np.argsort(table[clients, places], kind="stable")]
    return np.split(by_label, np.cumsum(_num_owners(table, count.size))[:-1])


def _first_and_others(rng: np.random.Generator, num_labels: int, num_clients: int, k: int) -> np.ndarray:
    """Draws a table in which client i has label i mod K, and k - 1 different others by Floyd's algorithm."""
    offsets = np.zeros((num_clients, k), np.int64)
    for place, highest in enumerate(range(num_labels - k + 1, num_labels), start=1):
        drawn = rng.integers(1, highest, num_clients, endpoint=True)
        is_taken = (offsets[:, :place] == drawn[:, None]).any(1)
        offsets[:, place] = np.where(is_taken, highest, drawn)
    offsets[:, 1:] = rng.permuted(offsets[:, 1:], axis=1)  # the algorithm draws a uniform set, but not its order
    return (np.arange(num_clients)[:, None] + offsets) % num_labels


def _num_owners(table: np.ndarray, num_labels: int) -> np.ndarray:
    return np.bincount(table[table != _EMPTY], minlength=num_labels)


def _place_missing_labels(rng: np.random.Generator, table: np.ndarray, num_labels: int) -> None:
    """Gives each label without an owner a random place of a label that keeps another owner."""
    missing = np.flatnonzero(_num_owners(table, num_labels) == 0)
    if not missing.size:
        return
    clients, places = np.nonzero(table != _EMPTY)
    order = np.lexsort((rng.random(places.size), places > 0))  # so that a client keeps its first label
    _, kept = np.unique(table[clients, places][order], return_index=True)
    spare = np.delete(order, kept)
    chosen = rng.choice(spare, missing.size, replace=False)
    table[clients[chosen], places[chosen]] = missing


def _move_surplus_owners(rng: np.random.Generator, table: np.ndarray, most: np.ndarray) -> None:
    """Gives random owners of a label that has more than `most` of them a label that has fewer."""
    room = most - _num_owners(table, most.size)
    while room.min() < 0:
        label = room.argmin()
        for client, place in rng.permutation(np.argwhere(table == label))[: -room[label]]:
            if table[client, place] == label:  # an exchange may have taken it
                table[client, place] = _EMPTY
                room[label] += 1
                room[_fill(rng, table, client, place, np.flatnonzero(room > 0))] -= 1


def _fill(rng: np.random.Generator, table: np.ndarray, client: int, place: int, with_room: np.ndarray) -> int:
    """Fills an empty place, and returns the label of `with_room` that has gained an owner."""
    new = with_room[np.isin(with_room, table[client], invert=True)]
    if new.size:
        table[client, place] = rng.choice(new)
        return int(table[client, place])
    # Another client takes the label in exchange. It has at most one place fewer, and so a label that this one lacks.
    label = int(rng.choice(with_room))
    other = rng.choice(np.flatnonzero((table != label).all(1)))
    given = rng.choice(np.flatnonzero(np.isin(table[other], table[client], invert=True)))
    table[client, place], table[other, given] = table[other, given], label
    return label
