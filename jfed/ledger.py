"""Counts the bytes that each client sends and receives during a run.

The metrics of a round have the bytes sent by and to each client of the cohort under `"traffic"` (`core.Traffic`). A
ledger sums them on the host, in int64. `experiment.record` keeps a ledger, saves it in the run's checkpoints and writes
it to the run folder.

Notation: N clients, C clients in a cohort, T rounds.
"""

import os
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed._base import _validate
from jfed._storage import _files
from jfed.core import Traffic


class Ledger(NamedTuple):
    """The bytes sent by and to each client since a run began."""

    up: np.ndarray  # [N] int64, sent by each client
    down: np.ndarray  # [N] int64, sent to each client


def empty(num_clients: int) -> Ledger:
    """Makes a ledger without traffic."""
    _validate.at_least_one("empty", "num_clients", num_clients, "it is the number of clients in the population")
    return Ledger(np.zeros(num_clients, np.int64), np.zeros(num_clients, np.int64))


def add(ledger: Ledger, traffic: Traffic) -> Ledger:
    """Adds the traffic of one or more rounds to a ledger.

    `traffic` has leaves [C] for one round, or [T, C] for several; ids outside [0, N) are empty slots. Other uploads,
    such as those of `data.upload_bytes`, can be added in the same way. The result is a new ledger. A client drawn twice
    in a round counts twice, though a node of `jfed.deploy` sends once.

    >>> two = add(empty(3), Traffic(np.array([2, 3]), up=np.array([5, 0]), down=np.array([7, 0])))
    >>> print(two.up, two.down)
    [0 0 5] [0 0 7]
    >>> images = Traffic(np.arange(3), up=np.array([900, 800, 700]), down=np.zeros(3))
    >>> print(add(two, images).up)
    [900 800 705]
    """
    ids, up, down = (np.asarray(x).reshape(-1) for x in jax.device_get(traffic[:3]))
    here = (ids >= 0) & (ids < ledger.up.size)
    sums = Ledger(ledger.up.copy(), ledger.down.copy())
    for new, sent in zip(sums, (up, down), strict=True):
        np.add.at(new, ids[here], sent[here].astype(np.int64))
    return sums


def by_edge(topology: Any, traffic: Traffic, *, start: int = 0) -> dict[tuple[int, int], int]:
    """Sums the bytes sent over each directed link between peers without a server.

    Returns `{(from, to): bytes received}`, without links that carried nothing. `traffic` comes from a method made with
    `by_edge=True` on this `topology`, of `jfed.gossip.topology`. Its `edges` are [T, S, n] for consecutive rounds from
    round `start` on, or [S, n] for one round.

    >>> from jfed.gossip.topology import ring
    >>> one = Traffic(np.arange(3), np.full(3, 8), np.full(3, 8), np.full((2, 3), 4))
    >>> by_edge(ring(3), one)[0, 1]
    4
    """
    if isinstance(traffic.edges, tuple):
        raise ValueError(
            "by_edge(traffic): this traffic was not recorded per edge. Build the gossip method with by_edge=True, and "
            "run it again."
        )
    edges = np.asarray(jax.device_get(traffic.edges))
    edges = edges[None] if edges.ndim == 2 else edges
    if edges.shape[1:] != topology.source.shape[1:]:
        raise ValueError(
            f"by_edge(topology={topology.name!r}): this topology has {topology.source.shape[2]} peers with up to "
            f"{topology.source.shape[1]} neighbours each, but the traffic was recorded for {edges.shape[-1]} peers "
            f"with up to {edges.shape[-2]} neighbours each. Pass the topology that the method was run with."
        )
    found: dict[tuple[int, int], int] = {}
    for t, slots in enumerate(edges.astype(np.int64), start):
        source = topology.source[t % len(topology.source)]
        for s, i in zip(*np.nonzero(slots), strict=True):
            link = int(source[s, i]), int(i)
            found[link] = found.get(link, 0) + int(slots[s, i])
    return found


def write(ledger: Ledger, folder: str | os.PathLike) -> Path:
    """Writes `bytes_by_client.csv`, with a line for each client that sent or received bytes, and returns its path."""
    path = _files.stored(folder) / "bytes_by_client.csv"
    rows = [f"{i},{ledger.up[i]},{ledger.down[i]}\r\n" for i in np.flatnonzero(ledger.up + ledger.down)]
    _files.write(path, "client,up,down\r\n" + "".join(rows))
    return path
