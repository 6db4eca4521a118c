"""Topologies that change from round to round: exact means with few neighbours at a time.

In every round, rows and columns add up to 1 and a peer receives few messages, usually one. Yet after the last round of
a period of `one_peer_exponential` (n a power of 2) or `base_graph` (any n), all peers have the exact mean.

Notation: n peers, P rounds of the period, k the most neighbours in a round, W mixing matrix.
"""

import functools
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed.gossip.topology.graph import Entries, Topology, of_entries, of_slots, peers
from jfed.gossip.topology.kinds import generator


def one_peer_exponential(n: int) -> Topology:
    """One-peer exponential graph: in round t peers average with the one 2^(t mod P) places further on; directed.

    P is ceil(log2 n). If n is a power of 2, P rounds from the start of a period give the exact mean. Source: Assran et
    al. 2019 (arXiv:1811.10792); proof of the exact mean: Ying et al. 2021 (arXiv:2110.13363).

    >>> print(one_peer_exponential(4).source[:, 0])
    [[1 2 3 0]
     [2 3 0 1]]
    """
    _validate.at_least_one("one_peer_exponential", "n", n, "a good start is 16")
    rounds = int(n - 1).bit_length()
    if not rounds:
        return _alone("one-peer exponential")
    sources = [(np.arange(n)[None] + (1 << t)) % n for t in range(rounds)]
    return of_slots("one-peer exponential", np.full((rounds, n), 0.5), sources, [0.5] * rounds)


def base_graph(n: int, degree: int) -> Topology:
    """Base-(k+1) graph: the exact mean after one period, for any number of peers; undirected.

    If no prime factor of n is above k + 1, the peers are the corners of a box whose sides are at most k + 1; each round
    averages along one side. Any other n is written in base k + 1, and the peers form a group for each digit. Each group
    computes its mean. Then one group after another sends its mean to all later groups, and averages within itself the
    models that it received in return; idle peers average with others of their group. If it takes no more rounds, the
    factors of n up to k + 1 are left to a box at the end. P is at most 2 log_(k+1)(n) + 2.

    Source: Takezawa et al. 2023 (arXiv:2305.11420), Algorithms 1 to 3. `degree` is k.

    >>> graph = base_graph(5, 1)
    >>> print(graph.source[:, 0])
    [[1 0 3 2 4]
     [2 3 0 1 4]
     [4 2 1 3 0]
     [1 0 3 2 4]
     [2 3 0 1 4]]
    """
    _validate.at_least_one("base_graph", "n", n, "a good start is 16")
    _validate.at_least_one("base_graph", "degree", degree, "a good start is 1")
    box = functools.reduce(lambda p, f: p * f ** _times(n // p, f), range(2, degree + 2), 1)
    last = [_kron(w, _eye(n // box)) for w in _box(box, degree)]
    composed = [_kron(_eye(box), w) for w in _digits(n // box, degree)] + last
    rounds = min(composed, _digits(n, degree), key=len)
    by_row = [(i[o], j[o], w[o]) for i, j, w in rounds or [_eye(n)] for o in [np.lexsort((j, i))]]
    return of_entries(f"base-{degree + 1}", n, by_row)


def random_matchings(n: int, rounds: int, *, seed: int) -> Topology:
    """Random matchings: in every round peers average in random pairs; if n is odd, one stays alone (Boyd et al. 2006).

    `rounds` of them are drawn, then the sequence repeats. Source, with one random pair at a time:
    doi:10.1109/TIT.2006.874516.

    >>> print(random_matchings(5, 2, seed=0).source[:, 0])
    [[4 1 3 2 0]
     [1 0 4 3 2]]
    """
    _validate.at_least_one("random_matchings", "n", n, "a good start is 16")
    _validate.at_least_one("random_matchings", "rounds", rounds, "a good start is 1000")
    rng, half = generator(f"random_matchings(n={n}, rounds={rounds})", seed), n // 2
    if n == 1:
        return _alone("random matchings", rounds)
    source = np.tile(np.arange(n), (rounds, 1, 1))
    for row in source[:, 0]:
        order = rng.permutation(n)
        row[order[:half]], row[order[half : 2 * half]] = order[half : 2 * half], order[:half]
    return of_slots("random matchings", np.where(source[:, 0] == np.arange(n), 1, 0.5), source, [0.5] * rounds)


def sequence(*topologies: Topology, name: str = "sequence") -> Topology:
    """Concatenates topologies of equally many peers: the rounds of one after those of another, repeated.

    >>> from jfed.gossip import topology
    >>> print(topology.period(sequence(topology.ring(8), topology.one_peer_exponential(8))))
    4
    """
    if len({peers(one) for one in topologies}) != 1:
        sizes = ", ".join(f"{one.name} of {peers(one)}" for one in topologies)
        raise ValueError(
            f"sequence({sizes}): it needs one or more topologies with the same number of peers. Build all topologies "
            "with the same n."
        )
    rounds = [(source, weight) for one in topologies for source, weight in zip(one.source, one.weight, strict=True)]
    join: Any = np.concatenate if _validate.is_concrete(topologies) else jnp.concatenate
    return of_slots(name, join([one.own for one in topologies]), *zip(*rounds, strict=True))


def _alone(name: str, rounds: int = 1) -> Topology:
    """A single peer, which has no neighbour."""
    return of_slots(name, np.ones((rounds, 1)), [np.zeros((0, 1))] * rounds, [0.0] * rounds)


def _times(n: int, factor: int) -> int:
    """How often `factor` divides n."""
    return 0 if n % factor else 1 + _times(n // factor, factor)


@functools.cache
def _sides(n: int, limit: int) -> tuple[int, ...] | None:
    """The fewest factors of at most `limit` whose product is n; None if there are none."""
    if n == 1:
        return ()
    rest = {f: _sides(n // f, limit) for f in range(min(n, limit), 1, -1) if n % f == 0}
    return min(((f, *sides) for f, sides in rest.items() if sides is not None), key=len, default=None)


def _eye(n: int) -> Entries:
    return np.arange(n), np.arange(n), np.ones(n)


def _kron(a: Entries, b: Entries) -> Entries:
    """The Kronecker product of two matrices, whose last rows are not 0."""
    i, j = (np.add.outer(x * (b[0].max() + 1), y).ravel() for x, y in zip(a[:2], b[:2], strict=True))
    return i, j, np.multiply.outer(a[2], b[2]).ravel()


def _box(n: int, k: int) -> list[Entries]:
    """Algorithm 1, the k-peer hyper-hypercube; no rounds for one peer."""
    rounds, inner = [], 1
    for side in _sides(n, k + 1):
        mean = *np.indices((side, side)).reshape(2, -1), np.full(side**2, 1 / side)
        rounds.append(_kron(_kron(_eye(n // (inner * side)), mean), _eye(inner)))
        inner *= side
    return rounds


class _Group(NamedTuple):
    """The peers of one digit of n in base k + 1."""

    digit: int
    power: int  # the group has `digit` parts of this many peers
    together: list[Entries]  # rounds that give the mean of the group
    apart: list[Entries]  # rounds that give the mean of each part, or of the group if parts are single peers


def _digits(n: int, k: int) -> list[Entries]:
    """Algorithm 2, the simple Base-(k+1) graph."""
    if _sides(n, k + 1) is not None:
        return _box(n, k)
    groups, start, power = [], 0, 1
    while power * (k + 1) <= n:
        power *= k + 1
    while power:
        if digit := (n - start) // power:
            together = _box(digit * power, k) or [_eye(1)]
            apart = [_kron(_eye(digit), w) for w in _box(power, k)] or together
            groups.append(_Group(digit, power, together, apart))
            start += digit * power
        power //= k + 1
    first = len(groups[0].together)
    return [_digits_round(k, groups, t, t - first) for t in range(first + 1 + len(groups[0].apart))]


def _digits_round(k: int, groups: list[_Group], t: int, since: int) -> Entries:
    """Round t of Algorithm 2; `since` counts from the first round in which a group sends its mean."""
    if since < 0:
        return _diagonal([group.together[t % len(group.together)] for group in groups])
    done, rest = groups[:since], groups[since:]
    parts = [group.apart[(since - place - 1) % len(group.apart)] for place, group in enumerate(done)]
    return _diagonal(parts + ([_exchange(k, rest)] if rest else []))


def _exchange(k: int, groups: list[_Group]) -> Entries:
    """The first of some groups sends its mean to all the others."""
    n, digit, power = sum(group.digit * group.power for group in groups), groups[0].digit, groups[0].power
    size = digit * power
    later, share = np.arange(size, n), size / n
    partners = np.arange(len(later)) + power * np.arange(digit)[:, None]
    parts = [(later, partners, share / digit), (partners, later, share / digit)]
    parts += [(later, later, 1 - share), (partners, partners, 1 - share / digit)]
    idle = np.setdiff1d(np.arange(size), partners)
    for some in np.split(idle, range(k + 1, len(idle), k + 1)):
        parts.append((some[:, None], some, 1 / max(len(some), 1)))
    i, j, weight = zip(*(map(np.ravel, np.broadcast_arrays(*part)) for part in parts), strict=True)
    return np.concatenate(i), np.concatenate(j), np.concatenate(weight)


def _diagonal(blocks: list[Entries]) -> Entries:
    """The matrix of these blocks, whose last rows are not 0."""
    starts = np.cumsum([0, *(block[0].max() + 1 for block in blocks)])
    i, j = (np.concatenate([one[end] + start for one, start in zip(blocks, starts, strict=False)]) for end in (0, 1))
    return i, j, np.concatenate([block[2] for block in blocks])
