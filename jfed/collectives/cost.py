"""Predicts bytes, rounds and seconds of each all-reduce by formula.

Only bytes that go from one device to another count. Lecture notes often compare the bytes of all devices for one
algorithm, k n (n - 1) of one-shot, with the bytes of one device for another, 2 k (n - 1) / n of the ring. `Cost` has
both for every algorithm. Vectors are padded if n does not divide their length, so a chunk has ceil(d / n) numbers.

Notation: n devices, s servers, d numbers, c numbers a chunk, k bytes of the vector, m the largest power of two up to n.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

from jfed._base import _validate
from jfed.collectives import butterfly, direct, ring
from jfed.collectives._call import divisor


class Cost(NamedTuple):
    """Bytes, rounds and messages of one all-reduce."""

    sent: int  # bytes sent by the device that sends most
    received: int  # bytes received by the device that receives most
    total: int  # bytes sent by all devices together
    rounds: int  # length of the longest chain of messages that depend on each other
    in_turn: int  # bytes that the busiest device of each round sends or receives, summed over rounds
    messages: int  # number of messages in `in_turn`


def of(all_reduce: Callable, devices: int, numbers: int, *, itemsize: int = 4) -> Cost:
    """Returns the cost of one all-reduce of a vector of `numbers` elements with `itemsize` bytes each.

    `all_reduce` is one of `THEORY`, or a `functools.partial` that sets its options. `devices` counts servers too.

    >>> of(ring.ring_all_reduce, 4, 1000).sent, of(direct.one_shot_all_reduce, 4, 1000).total
    (6000, 48000)
    """
    for name, value in (("devices", devices), ("numbers", numbers), ("itemsize", itemsize)):
        _validate.at_least_one(
            "of", name, value, "write for example of(ring_all_reduce, devices=2, numbers=1000, itemsize=4)"
        )
    options: dict[str, Any] = {}
    if isinstance(all_reduce, functools.partial):
        all_reduce, options = all_reduce.func, all_reduce.keywords
    for name, value in options.items():
        _validate.at_least_one("of", name, value, "give a number of devices, such as 2")
    if not callable(all_reduce) or all_reduce not in THEORY:
        known = ", ".join(f.__name__ for f in THEORY)
        raise ValueError(
            f"of(all_reduce={all_reduce!r}): jfed has no cost formula for this all-reduce. Use one of {known}."
        )
    if devices == 1:
        return Cost(0, 0, 0, 0, 0, 0)
    cost = THEORY[all_reduce](int(devices), int(numbers), **options)
    return cost._replace(**{name: itemsize * getattr(cost, name) for name in ("sent", "received", "total", "in_turn")})


def on_a_switch(cost: Cost, *, alpha: float, beta: float) -> float:
    """Predicts seconds for devices with one full-duplex link each to a switch, in the alpha-beta model.

    A device sends one message after another, and receives one after another. A message takes alpha seconds and beta
    seconds a byte.

    >>> print(on_a_switch(of(ring.ring_all_reduce, 4, 1000), alpha=1.0, beta=0.001))
    12.0
    """
    _validate.at_least_zero("on_a_switch", "alpha", alpha, "give the latency of a message in seconds, such as 1e-6")
    _validate.at_least_zero("on_a_switch", "beta", beta, "give the transfer time in seconds per byte, such as 1e-10")
    return alpha * cost.messages + beta * cost.in_turn


def _rings(n: int, d: int, side: int = 1, parts: int = 1) -> Cost:
    """Returns the cost of rings along both sides of a grid, `side` x n / `side`, with chunks split into `parts`."""
    each, rounds = 2 * (n - 1) * _chunk(d, n), 2 * (side - 1) + 2 * (n // side - 1)
    return Cost(each, each, n * each, rounds, each, min(parts, _chunk(d, n)) * rounds)


def _one_shot(n: int, d: int) -> Cost:
    each = (n - 1) * d
    return Cost(each, each, n * each, 1, each, n - 1)


def _servers(n: int, d: int, servers: int | None = None) -> Cost:
    servers = min(2, n) if servers is None else servers
    direct.at_most("of", servers, n, f"there are only {n} devices")
    c = _chunk(d, servers)
    both = (n + servers - 2) * c  # from workers, and as a worker from the other servers
    return Cost(both, both, 2 * servers * (n - 1) * c, 2, 2 * (n - 1) * c, 2 * (n - 1))


def _dedicated(n: int, d: int, servers: int = 1) -> Cost:
    direct.at_most("of", servers, n // 2, f"at most half of the {n} devices can be servers")
    workers, c = n - servers, _chunk(d, servers)
    return Cost(workers * c, workers * c, 2 * workers * servers * c, 2, 2 * workers * c, 2 * workers)


def _butterfly(n: int, d: int, each: Callable[[int], int], times: int) -> Cost:
    """Returns the cost if each of m devices sends `each(m)` numbers, in `times` log2 m rounds."""
    m = 1 << _log2(n)
    outside = n - m
    fold = d if outside else 0
    rounds = times * _log2(m) + (2 if outside else 0)
    total = m * each(m) + 2 * d * outside
    return Cost(each(m) + fold, each(m) + fold, total, rounds, each(m) + 2 * fold, rounds)


def _tree(n: int, d: int) -> Cost:
    depth = (n - 1).bit_length()
    return Cost(depth * d, depth * d, 2 * (n - 1) * d, 2 * depth, 2 * depth * d, 2 * depth)


def _hierarchical(n: int, d: int, group: int | None = None) -> Cost:
    group = ring.nearly_square(n)[1] if group is None else divisor("of", "group", group, n)
    return _rings(n, d, group)


def _torus(n: int, d: int, rows: int | None = None) -> Cost:
    rows = ring.nearly_square(n)[0] if rows is None else divisor("of", "rows", rows, n)
    return _rings(n, d, rows, parts=2)


def _chunk(d: int, n: int) -> int:
    return -(-d // n)


def _log2(n: int) -> int:
    return n.bit_length() - 1


THEORY: dict[Callable, Callable[..., Cost]] = {
    direct.one_shot_all_reduce: _one_shot,
    direct.parameter_server_all_reduce: lambda n, d: _servers(n, d, 1),
    direct.sharded_servers_all_reduce: _servers,
    direct.dedicated_servers_all_reduce: _dedicated,
    direct.two_shot_all_reduce: lambda n, d: _servers(n, d, n),
    ring.ring_all_reduce: lambda n, d: _rings(n, d),
    ring.bidirectional_ring_all_reduce: lambda n, d: _rings(n, d, parts=2),
    butterfly.halving_doubling_all_reduce: lambda n, d: _butterfly(n, d, lambda m: 2 * (m - 1) * _chunk(d, m), 2),
    butterfly.doubling_all_reduce: lambda n, d: _butterfly(n, d, lambda m: _log2(m) * d, 1),
    butterfly.tree_all_reduce: _tree,
    ring.hierarchical_all_reduce: _hierarchical,
    ring.torus_all_reduce: _torus,
}
"""Formulas `(n, d, **options) -> Cost`, in numbers rather than bytes, of each all-reduce."""
