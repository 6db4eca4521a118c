"""Both sides of secure aggregation, as pure functions: one for each message.

`advertise`, `share`, `mask` and `unmask` each take the client's state and what the server sent, and return the next
state and the answer. Keys are made for one round and never used again, so start every round with `advertise`. The
server passes shares on, adds masked values and removes the masks.

With all other clients as neighbours, n clients would agree on n^2 / 2 masks. A random k-regular graph is enough (Bell
et al. 2020, doi:10.1145/3372297.3417885): k grows with log n.

Notation of the paper: n clients, k neighbours of each, t shares that restore a secret, gamma of the clients corrupt,
delta of them dropped out.
"""

import functools
import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np

from jfed._base import _validate
from jfed._host import _machine
from jfed.privacy.secagg import secrets

_REVEALED = 2.0**-40  # probability that some neighbourhood has t corrupt clients
_LOST = 2.0**-20  # probability that some neighbourhood has fewer than t survivors


class Plan(NamedTuple):
    """Sizes of neighbourhoods."""

    neighbours: int  # k
    threshold: int  # t


@functools.cache
def plan(clients: int, *, corrupt: float = 0.05, dropout: float = 0.05) -> Plan:
    """The smallest neighbourhoods that are safe at these rates.

    With them, the probability that t corrupt clients share a neighbour is at most 2^-40, and the probability that fewer
    than t neighbours of some client survive the round is at most 2^-20. The threshold is above k / 2, so that a server
    that lies about who dropped out cannot restore both secrets of a client, unless corrupt neighbours help it. The
    clients' graph stays connected with a probability that is not part of this calculation.

    Args:
      clients: the number of clients in a round, n, at least 2.
      corrupt: gamma, the largest fraction of clients that collude with the server.
      dropout: delta, the largest fraction of clients that drop out.

    Returns:
      A `Plan` with the number of neighbours, k, and the threshold, t.

    >>> plan(1000)
    Plan(neighbours=30, threshold=17)
    """
    _validate.whole_number("plan", "clients", clients, "the sum of one client alone would reveal its update", low=2)
    _validate.within("plan", "corrupt", corrupt, 0.0, 1.0, "0.05 is usual")
    _validate.within("plan", "dropout", dropout, 0.0, 1.0, "0.05 is usual")
    others = clients - 1
    bad, lost = min(others, math.ceil(corrupt * clients)), min(others, math.ceil(dropout * clients))
    for k in [*range(2, others, 2), others]:
        t = k // 2 + 1
        while t <= k and clients * _at_least(t, others, bad, k) > _REVEALED:
            t += 1
        if t <= k and clients * _at_least(k - t + 1, others, lost, k) <= _LOST:
            return Plan(k, t)
    raise ValueError(
        f"plan(clients={clients}, corrupt={corrupt}, dropout={dropout}): no secret-sharing threshold is both too high "
        "for the corrupt clients and low enough for the clients that remain after dropout. Lower `corrupt` or "
        "`dropout`, or use more clients."
    )


def graph(clients: int, neighbours: int, rng: np.random.Generator) -> np.ndarray:
    """Neighbours of each client: [n, k] int64, sorted, in a random regular graph.

    The clients are placed on a circle at random, where each is joined to the nearest k.

    Args:
      clients: the number of clients, n.
      neighbours: the degree k, an even number or n - 1.
      rng: draws the order on the circle.

    Returns:
      An array whose row i holds the ids of the neighbours of client i.
    """
    place = rng.permutation(clients)
    half = neighbours // 2
    steps = np.arange(1, clients) if neighbours >= clients - 1 else np.r_[1 : half + 1, clients - half : clients]
    around = place[(np.arange(clients)[:, None] + steps) % clients]
    return np.sort(around[np.argsort(place)], axis=1)


def _at_least(low: int, total: int, marked: int, drawn: int) -> float:
    """The probability that `drawn` of `total` clients include at least `low` of those `marked`."""

    def log_choose(n: int, k: int) -> float:
        return math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)

    first, last = max(low, drawn + marked - total, 0), min(marked, drawn)
    every = log_choose(total, drawn)
    return sum(
        math.exp(log_choose(marked, i) + log_choose(total - marked, drawn - i) - every) for i in range(first, last + 1)
    )


_SHARE = 44  # bytes of a share of one secret


class Client(NamedTuple):
    """What a client remembers during one round. It must not leave the client."""

    number: int  # of the client among the round's
    round: bytes  # names the round, equal for all clients
    channel: bytes  # private key for the encryption of shares
    masking: bytes  # private key for masks
    seed: bytes  # of the mask that only this client adds
    threshold: int = 0  # t
    public: Mapping[int, bytes] = {}  # keys of its neighbours
    sealed: Mapping[int, bytes] = {}  # shares of its neighbours' secrets, encrypted
    stage: int = 0  # messages sent


def advertise(number: int, round: bytes, *, random: Callable[[int], bytes] = os.urandom) -> tuple[Client, bytes]:
    """Round 0: makes two key pairs.

    Args:
      number: the client's id, in [0, 2^31 - 2).
      round: identifies the round, and is the same for all its clients.
      random: maps a number to as many cryptographically random bytes, as `os.urandom` does.

    Returns:
      `(state, message)`, where the message is the two public keys, 64 bytes.
    """
    client = Client(number, round, channel=random(32), masking=random(32), seed=random(32), stage=1)
    return client, secrets.public_key(client.channel) + secrets.public_key(client.masking)


def share(
    client: Client, public: Mapping[int, bytes], threshold: int, *, random: Callable[[int], bytes] = os.urandom
) -> tuple[Client, dict[int, bytes]]:
    """Round 1: sends each neighbour a share of both secrets, encrypted for it.

    Args:
      client: the client's state after `advertise`.
      public: the neighbours' public keys, by id.
      threshold: the number of shares that reconstruct a secret, t.
      random: maps a number to as many cryptographically random bytes, as `os.urandom` does.

    Returns:
      `(state, messages)`, with a message of 104 bytes for each neighbour, by id.

    Raises:
      ValueError: if there are fewer neighbours than the threshold, or so few shares suffice that a server could
        restore both secrets.
    """
    _expect(client, 1)
    others = sorted(public.keys() - {client.number})
    if len(others) < threshold:
        raise ValueError(
            f"secure aggregation: client {client.number} has only {len(others)} neighbours, fewer than the threshold "
            f"of {threshold} shares needed to restore its secrets. Use more neighbours, or a lower threshold."
        )
    if 2 * threshold <= len(others):
        raise ValueError(
            f"secure aggregation: with {len(others)} neighbours, a threshold of {threshold} would let the server "
            "restore both secrets of a client and unmask its update. The threshold must be above half of the "
            f"neighbours, so use at least {len(others) // 2 + 1}."
        )
    points = [number + 1 for number in others]
    parts = [secrets.split(secret, points, threshold, random) for secret in (client.masking, client.seed)]
    messages = {
        number: secrets.seal(_channel_key(client, public, client.number, number), both.tobytes())
        for number, both in zip(others, np.concatenate(parts, axis=1), strict=True)
    }
    public = {number: public[number] for number in others}
    return client._replace(threshold=threshold, public=public, stage=2), messages


def mask(client: Client, sealed: Mapping[int, bytes], values: np.ndarray) -> tuple[Client, np.ndarray]:
    """Round 2: adds all masks to the client's integers.

    Args:
      client: the client's state after `share`.
      sealed: the messages of `share` for this client, by sender. Neighbours that sent none have dropped out.
      values: the client's input, [D] uint32.

    Returns:
      `(state, message)`, where the message is [D] uint32, and uniformly distributed whatever the values are.

    Raises:
      ValueError: if fewer neighbours than the threshold are left.
    """
    client = received(client, sealed)
    return client, _add_masks(np.array(values, np.uint32), mask_keys(client))


def _add_masks(values: np.ndarray, keys: Sequence[tuple[bytes, int]]) -> np.ndarray:
    """Adds or subtracts the mask of each key, in place."""
    for key, sign in keys:
        (np.add if sign > 0 else np.subtract)(values, secrets.expand(key, values.size), out=values)
    return values


def received(client: Client, sealed: Mapping[int, bytes]) -> Client:
    """The state of a client that has its neighbours' shares and sends its masked values."""
    _expect(client, 2)
    sealed = {number: sealed[number] for number in sorted(sealed.keys() & client.public.keys())}
    if len(sealed) < client.threshold:
        raise ValueError(
            f"secure aggregation: only {len(sealed)} neighbours of client {client.number} sent shares, and "
            f"{client.threshold} are needed. To protect its update, it sends nothing in this round; repeat the round "
            "when more clients are online."
        )
    return client._replace(sealed=sealed, stage=3)


def mask_keys(client: Client) -> list[tuple[bytes, int]]:
    """The key of each mask that a client adds, 1, or subtracts, -1: its own, then one for each neighbour."""
    pairs = [
        (pair_key(client.masking, client.public[other][32:], client.round), 1 if client.number < other else -1)
        for other in client.sealed
    ]
    return [(secrets.derive(client.seed, b"jfed own mask" + client.round), 1), *pairs]


def pair_key(masking: bytes, public: bytes, round: bytes) -> bytes:
    """The key of the mask of two clients, from one's private and the other's public key.

    Args:
      masking: the private masking key of one client.
      public: the public masking key of the other.
      round: identifies the round, and is the same for all its clients.

    Returns:
      The key of the pairwise mask, which is the same for both clients.
    """
    return secrets.derive(secrets.agree(masking, public), b"jfed mask" + round)


def unmask(client: Client, reported: Iterable[int], dropped: Iterable[int]) -> tuple[Client, dict[int, bytes]]:
    """Round 3: helps to remove the masks from the sum.

    For a neighbour whose masked values arrived, the server needs its seed. For one that dropped out before, it needs
    its masking key, since the masks that others share with it do not cancel. With both it could read a single update.

    Args:
      client: the client's state after `mask`.
      reported: the neighbours whose masked values arrived.
      dropped: the neighbours that sent shares but no masked values.

    Returns:
      `(state, message)`. The message has a share of 44 bytes for each neighbour, of its seed if it reported and of its
      masking key if it dropped out.

    Raises:
      ValueError: if the server asks for both secrets of a client, or asks again.
    """
    if client.stage > 3:
        raise ValueError(
            f"secure aggregation: client {client.number} has already answered in the unmasking step, and refuses a "
            "second request, which could reveal both secrets of a neighbour. Call unmask only once for each client in "
            "a round."
        )
    _expect(client, 3)
    reported, dropped = set(reported), set(dropped)
    if both := reported & dropped:
        raise ValueError(
            f"secure aggregation: the server asks for both secrets of client {min(both)}, which would reveal its "
            "update, so the request is refused. List each client as either reported or dropped, never as both."
        )
    shares = {}
    for number in sorted((reported | dropped) & client.sealed.keys()):
        key = _channel_key(client, client.public, number, client.number)
        both_shares = secrets.unseal(key, client.sealed[number])
        shares[number] = both_shares[_SHARE:] if number in reported else both_shares[:_SHARE]
    return client._replace(stage=4), shares


def _channel_key(client: Client, public: Mapping[int, bytes], sender: int, receiver: int) -> bytes:
    """The key that encrypts the one message from `sender` to `receiver`."""
    other = receiver if sender == client.number else sender
    use = b"jfed share" + sender.to_bytes(4, "little") + receiver.to_bytes(4, "little") + client.round
    return secrets.derive(secrets.agree(client.channel, public[other][:32]), use)


def _expect(client: Client, stage: int) -> None:
    if client.stage != stage:
        names = ("advertise", "share", "mask", "unmask")
        raise ValueError(
            f"secure aggregation: client {client.number} was asked to {names[stage]} after completing {client.stage} "
            "of the 4 steps. Run the steps advertise, share, mask and unmask in order, each once in a round."
        )


class Server(NamedTuple):
    """What the server knows in one round."""

    round: bytes  # names the round
    neighbours: Sequence[Sequence[int]]  # numbers of each client's neighbours
    threshold: int  # t
    public: Mapping[int, bytes] = {}  # the clients' public keys, by number
    sharing: frozenset[int] = frozenset()  # clients that sent shares


def keys_for(server: Server, public: Mapping[int, bytes]) -> tuple[Server, dict[int, dict[int, bytes]]]:
    """After `advertise`: the public keys that each client is sent, those of its neighbours."""
    return server._replace(public=public), {
        number: {other: public[other] for other in server.neighbours[number] if other in public} for number in public
    }


def shares_for(server: Server, sealed: Mapping[int, Mapping[int, bytes]]) -> tuple[Server, dict[int, dict[int, bytes]]]:
    """After `share`: the encrypted shares that each client is sent, by sender."""
    routed: dict[int, dict[int, bytes]] = {number: {} for number in sealed}
    for sender, messages in sealed.items():
        for receiver, message in messages.items():
            if receiver in routed:
                routed[receiver][sender] = message
    return server._replace(sharing=frozenset(sealed)), routed


def mask_keys_left(
    server: Server, reported: Sequence[int], shares: Mapping[int, Mapping[int, bytes]]
) -> list[tuple[bytes, int]]:
    """After `unmask`: the keys of the masks that are left in the sum, and their signs.

    Args:
      server: the server's state after `shares_for`.
      reported: the clients whose masked values are in the sum.
      shares: the answers to `unmask`, by client.

    Returns:
      A list of `(key, sign)` for `unmasked`, where each sign is 1 or -1.

    Raises:
      ValueError: if fewer clients than the threshold have answered for some client.
    """
    found: dict[int, dict[int, np.ndarray]] = {}
    for sender, answers in shares.items():
        for number, one in answers.items():
            found.setdefault(number, {})[sender + 1] = np.frombuffer(one, np.uint32)

    def secret(number: int, what: str) -> bytes:
        given = found.get(number, {})
        if len(given) < server.threshold:
            raise ValueError(
                f"secure aggregation: {len(given)} neighbours of client {number} sent shares of its {what}, and "
                f"{server.threshold} are needed; too many clients dropped out to unmask the sum. Let the protocol "
                "tolerate more, as in privacy.secure_sum(dropout=0.3) or secagg.plan(..., dropout=0.3)."
            )
        return secrets.join(dict(list(given.items())[: server.threshold]))

    arrived = set(reported)
    left = [(secrets.derive(secret(n, "seed"), b"jfed own mask" + server.round), 1) for n in reported]
    for number in sorted(server.sharing - arrived):
        neighbours = [other for other in server.neighbours[number] if other in arrived]
        if neighbours:
            masking = secret(number, "masking key")
            for other in neighbours:
                key = pair_key(masking, server.public[other][32:], server.round)
                left.append((key, 1 if other < number else -1))
    return left


def unmasked(total: np.ndarray, left: Sequence[tuple[bytes, int]]) -> np.ndarray:
    """The sum of the values, [D] uint32, from that of the masked values and the keys of the masks left in it."""
    cores = _machine.usable_cores()
    with ThreadPoolExecutor(cores) as threads:
        parts = threads.map(lambda i: _add_masks(np.zeros(len(total), np.uint32), left[i::cores]), range(cores))
        return total - np.sum(list(parts), axis=0, dtype=np.uint32)
