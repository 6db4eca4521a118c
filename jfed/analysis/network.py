"""Predicts bytes on each link and seconds for counted messages on a network, in the alpha-beta model.

A message occupies each link of its route for beta seconds a byte, plus the alpha seconds of its whole route. Messages
of one round share a link one after another, and a round ends with its last message. Links are directed; a full-duplex
cable is two of them.

>>> from jfed.analysis import count
>>> from jfed.collectives import ring_all_reduce
>>> network = hosts(2, 4, inside=(1e-6, 1 / 300e9), across=(1e-5, 1 / 12.5e9))
>>> round(seconds(count.all_reduce(ring_all_reduce, 8, np.zeros(10**6, np.float32)), network), 6)  # 14 (1e-5 + 4e-5)
0.0007

Notation: n devices, L links.
"""

import functools
from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

import numpy as np

from jfed._base import _validate
from jfed.analysis.count import Counted


class Network(NamedTuple):
    """Directed links with their latency and bandwidth, and the route between any two devices.

    Attributes:
      devices: n, their number.
      links: [L] names.
      alpha: [L] latency, seconds a message.
      beta: [L] inverse bandwidth, seconds a byte.
      way: (source, destination) -> indices of the links on the route.
    """

    devices: int
    links: tuple[Hashable, ...]
    alpha: np.ndarray
    beta: np.ndarray
    way: Callable[[int, int], tuple[int, ...]]


def switch(n: int, *, alpha: float, beta: float) -> Network:
    """Connects every device to one switch, by a link in each direction; the switch itself is never busy.

    Args:
      n: the number of devices.
      alpha: the latency in seconds per message, for both links together.
      beta: the inverse bandwidth of each link, in seconds per byte.

    Returns:
      A `Network` of n devices.
    """
    _check("switch", (alpha, beta), n=n)
    names = tuple([("up", i) for i in range(n)] + [("down", i) for i in range(n)])
    return Network(n, names, np.repeat([alpha, 0.0], n), np.full(2 * n, beta), lambda a, b: (a, n + b))


def ring(n: int, *, alpha: float, beta: float) -> Network:
    """Connects each device to both neighbours on a ring; messages take the shorter direction.

    Args:
      n: the number of devices.
      alpha: the latency of each link, in seconds per message.
      beta: the inverse bandwidth of each link, in seconds per byte.

    Returns:
      A `Network` of n devices.
    """
    return torus(1, n, alpha=alpha, beta=beta)


def torus(rows: int, columns: int, *, alpha: float, beta: float) -> Network:
    """Connects devices to four neighbours on a 2-D torus; messages go along the row, then the column.

    Args:
      rows: the number of rows; devices are numbered row by row.
      columns: the number of columns.
      alpha: the latency of each link, in seconds per message.
      beta: the inverse bandwidth of each link, in seconds per byte.

    Returns:
      A `Network` of `rows * columns` devices.
    """
    _check("torus", (alpha, beta), rows=rows, columns=columns)
    return _lattice(rows, columns, alpha, beta, wraps=(True, True))


def grid(rows: int, columns: int, *, alpha: float, beta: float, wraps: tuple[bool, bool] = (False, False)) -> Network:
    """Connects neighbouring devices on a 2-D grid; messages go along the row, then the column.

    TPU v5e and v6e wrap around along axes of 16 chips only: a slice of 4 x 4 is a grid, one of 8 x 16 has
    `wraps=(False, True)`, and 16 x 16 is a `torus`.

    Args:
      rows: the number of rows; devices are numbered row by row.
      columns: the number of columns.
      alpha: the latency of each link, in seconds per message.
      beta: the inverse bandwidth of each link, in seconds per byte.
      wraps: whether the last row is linked to the first, and whether the last column is linked to the first.

    Returns:
      A `Network` of `rows * columns` devices.

    >>> from jfed.analysis import count
    >>> from jfed.collectives import bidirectional_ring_all_reduce
    >>> counted = count.all_reduce(bidirectional_ring_all_reduce, 4, np.zeros(160, np.float32))
    >>> [seconds(counted, make(1, 4, alpha=0.0, beta=1.0)) for make in (torus, grid)]
    [480.0, 960.0]
    """
    _check("grid", (alpha, beta), rows=rows, columns=columns)
    _validate.flags("grid", **dict(zip(("wraps[0]", "wraps[1]"), wraps, strict=True)))
    return _lattice(rows, columns, alpha, beta, wraps)


def _lattice(rows: int, columns: int, alpha: float, beta: float, wraps: tuple[bool, bool]) -> Network:
    """Returns a 2-D grid whose rows, columns or both may wrap around."""
    neighbours = {}  # (direction, device) -> the device at the other end of this link
    for direction, (down, right) in {"right": (0, 1), "left": (0, -1), "down": (1, 0), "up": (-1, 0)}.items():
        for i in range(rows * columns):
            row, column = i // columns + down, i % columns + right
            if (wraps[0] or 0 <= row < rows) and (wraps[1] or 0 <= column < columns):
                neighbours[direction, i] = row % rows * columns + column % columns
    index = {name: link for link, name in enumerate(neighbours)}

    def hops(distance: int, size: int, wrapped: bool, forth: str, back: str) -> list[str]:
        ahead = distance % size
        goes_back = ahead > size - ahead if wrapped else distance < 0
        return [back] * (size - ahead) if goes_back else [forth] * ahead

    def way(a: int, b: int) -> tuple[int, ...]:
        along_row = hops(b % columns - a % columns, columns, wraps[1], "right", "left")
        links = []
        for direction in along_row + hops(b // columns - a // columns, rows, wraps[0], "down", "up"):
            links.append(index[direction, a])
            a = neighbours[direction, a]
        return tuple(links)

    return Network(rows * columns, tuple(index), np.full(len(index), alpha), np.full(len(index), beta), way)


def hosts(count: int, devices: int, *, inside: tuple[float, float], across: tuple[float, float]) -> Network:
    """Connects devices by a switch within each host, and hosts by one network card each.

    Args:
      count: the number of hosts.
      devices: the number of devices in each host, which share its network card. Devices are numbered host by host.
      inside: `(alpha, beta)` within a host, the latency in seconds per message and the inverse bandwidth in seconds per
        byte.
      across: `(alpha, beta)` between hosts.

    Returns:
      A `Network` of `count * devices` devices.
    """
    _check("hosts", inside, across, count=count, devices=devices)
    n = count * devices
    links = {"up": n, "down": n, "out": count, "in": count}  # of each kind
    names = tuple((kind, i) for kind, number in links.items() for i in range(number))

    def way(a: int, b: int) -> tuple[int, ...]:
        if a // devices == b // devices:
            return a, n + b
        return 2 * n + a // devices, 2 * n + count + b // devices

    alpha = np.repeat([inside[0], 0.0, across[0], 0.0], list(links.values()))
    return Network(n, names, alpha, np.repeat([inside[1], across[1]], [2 * n, 2 * count]), way)


def per_link(counted: Counted, network: Network) -> dict[Hashable, int]:
    """Returns the bytes that pass over each link.

    `counted` is from `count.all_reduce` or `count.traced`, for as many devices as the network has. XLA's own
    collectives have no messages to route.

    >>> from jfed.analysis import count
    >>> from jfed.collectives import ring_all_reduce
    >>> counted = count.all_reduce(ring_all_reduce, 4, np.zeros(100, np.float32))
    >>> per_link(counted, ring(4, alpha=0.0, beta=1.0))["right", 0]
    600
    """
    loads = np.zeros(len(network.links), np.int64)
    for ways, sizes, times in _routed("per_link", counted, network):
        for links, size in zip(ways, sizes, strict=True):
            loads[list(links)] += size * times
    return dict(zip(network.links, loads.tolist(), strict=True))


def seconds(counted: Counted, network: Network) -> float:
    """Predicts the seconds of a program's communication; each round lasts as long as its busiest link.

    The arguments are those of `per_link`.
    """
    total = 0.0
    for ways, sizes, times in _routed("seconds", counted, network):
        held = np.zeros(len(network.links))
        for links, size in zip(ways, sizes, strict=True):
            way = list(links)
            held[way] += network.alpha[way].sum() + network.beta[way] * size
        total += times * float(held.max())
    return total


def _routed(where: str, counted: Counted, network: Network) -> Iterator[tuple[list[tuple[int, ...]], np.ndarray, int]]:
    """Yields `(routes, sizes, times)` of every step."""
    if counted.steps is None:
        raise ValueError(
            f"{where}(counted): a count of count.lowered or count.compiled does not say which messages travel between "
            "which devices. Count the program with count.traced instead."
        )
    if counted.opaque:
        raise ValueError(
            f"{where}(counted): the program uses an XLA collective such as psum, for which jfed does not know which "
            "messages travel between which devices. Replace it with one of jfed.collectives, such as ring_all_reduce, "
            "and count again."
        )
    if counted.sent.size != network.devices:
        raise ValueError(
            f"{where}(counted of {counted.sent.size} devices, network of {network.devices}): the program and the "
            f"network must have the same number of devices. Describe a network with {counted.sent.size} devices."
        )
    way = functools.cache(network.way)
    for step in counted.steps:
        yield [way(int(a), int(b)) for a, b in step.pairs], step.bytes, step.times


def _check(where: str, *links: tuple[float, float], **counts: int) -> None:
    """Checks the alpha and beta of each kind of link, and numbers of devices."""
    for name, count in counts.items():
        _validate.at_least_one(where, name, count, "give a Python integer, such as 4")
    for link in links:
        for name, value in zip(("alpha", "beta"), link, strict=True):
            if value != np.inf:  # a link that never delivers
                _validate.at_least_zero(
                    where,
                    name,
                    value,
                    "give a latency in seconds, such as 1e-6, and a transfer time in seconds per byte, such as 1e-10",
                )
