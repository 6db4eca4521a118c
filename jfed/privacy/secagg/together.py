"""All clients of a secure round on one machine, with real keys, for measurements and for compiled rounds."""

import os
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np

from jfed._host import _machine
from jfed.privacy.secagg import protocol
from jfed.privacy.secagg.protocol import Client, Plan, Server, graph, plan

ROUNDS = ("advertise", "share", "mask", "unmask")
"""The four rounds of the protocol, in their order."""


class Sum(NamedTuple):
    """The result of a secure round, and its cost by round of the protocol: advertise, share, mask, unmask."""

    total: np.ndarray  # [D] uint32, the sum of the values that arrived, modulo 2^32
    reported: tuple[int, ...]  # clients in the sum
    seconds: tuple[float, ...]  # [4] of all clients and the server
    sent: tuple[int, ...]  # [4] bytes sent by all clients
    received: tuple[int, ...]  # [4] bytes sent to all clients before their message


def secure_sum(
    values: Callable[[int], np.ndarray],
    clients: int,
    *,
    sizes: Plan | None = None,
    lost: Sequence[Collection[int]] = ((), (), (), ()),
    progress: Callable[[int], None] = lambda done: None,
    observe: Callable[[int, np.ndarray], None] = lambda client, masked: None,
) -> Sum:
    """Sums the clients' integers by the whole protocol, so that the server sees masked values only.

    Args:
      values: `client -> [D]` uint32; called once for each client whose masked values arrive.
      clients: n.
      sizes: of the neighbourhoods; by default `plan(clients)`.
      lost: for each round of the protocol, the clients that drop out before they send its message.
      progress: called with 1 whenever a client's masked values have arrived.
      observe: called with each client's number and its masked values, [D] uint32, as the server receives them.

    Returns:
      A `Sum` with the total modulo 2^32, the clients in it, and the seconds and bytes of each round of the protocol.

    Raises:
      ValueError: if too many clients drop out. The server then learns no sum.

    >>> found = secure_sum(lambda client: np.full(3, client, np.uint32), 10, lost=([], [], [4], []))
    >>> print(found.total, len(found.reported))
    [41 41 41] 9
    """
    sizes = plan(clients) if sizes is None else sizes
    gone = [set().union(*lost[: i + 1]) for i in range(len(lost))]
    clock, sent, received = [time.perf_counter()], [0] * 4, [0] * 4

    server, states, public = advertised([i for i in range(clients) if i not in gone[0]], clients, sizes)
    sent[0] = sum(map(len, public.values()))
    clock.append(time.perf_counter())

    server, keys = protocol.keys_for(server, public)
    received[1] = sum(len(message) for messages in keys.values() for message in messages.values())
    states = {i: state for i, state in states.items() if i not in gone[1]}
    server, states, routed = shared(server, states, keys)
    received[2] = sum(len(message) for messages in routed.values() for message in messages.values())
    sent[1] = received[2]
    clock.append(time.perf_counter())

    total: np.ndarray | None = None
    reported = tuple(i for i in states if i not in gone[2])
    with ThreadPoolExecutor(_machine.usable_cores()) as threads:
        for state, message in threads.map(lambda i: protocol.mask(states[i], routed[i], values(i)), reported):
            states[state.number] = state
            total = message.copy() if total is None else np.add(total, message, out=total)
            sent[2] += message.nbytes
            observe(state.number, message)
            progress(1)
    clock.append(time.perf_counter())
    if total is None:
        raise ValueError(
            "secure aggregation: no client sent masked values, so there is nothing to sum. List fewer clients in "
            "`lost`, so that some remain to send their values."
        )

    answering = [i for i in reported if i not in gone[3]]
    shares = {i: protocol.unmask(states[i], *asked(server, i, reported))[1] for i in answering}
    sent[3] = sum(len(message) for messages in shares.values() for message in messages.values())
    received[3] = sum(4 * len(server.neighbours[i]) for i in answering)
    total = protocol.unmasked(total, protocol.mask_keys_left(server, reported, shares))
    clock.append(time.perf_counter())
    return Sum(total, reported, tuple(np.diff(clock).tolist()), tuple(sent), tuple(received))


def advertised(
    present: Collection[int], clients: int, sizes: Plan
) -> tuple[Server, dict[int, Client], dict[int, bytes]]:
    """Round 0 of all clients: the server, the clients' states and their public keys.

    Args:
      present: the ids of the clients that send their keys.
      clients: the number of clients, n, including absent ones.
      sizes: the number of neighbours and the threshold, from `plan`.

    Returns:
      `(server, states, public keys)`; the last two are dicts by client.
    """
    entropy = os.urandom(32)
    neighbours = graph(clients, sizes.neighbours, np.random.default_rng(np.frombuffer(entropy, np.uint32)))
    server = Server(os.urandom(16), neighbours.tolist(), sizes.threshold)
    found = {i: protocol.advertise(i, server.round) for i in present}
    return server, {i: state for i, (state, _) in found.items()}, {i: message for i, (_, message) in found.items()}


def shared(
    server: Server, states: dict[int, Client], keys: dict[int, dict[int, bytes]]
) -> tuple[Server, dict[int, Client], dict[int, dict[int, bytes]]]:
    """Round 1 of all clients: the server, the clients' states, and what each is sent next.

    Args:
      server: the server's state after `keys_for`.
      states: the state of each client that is still present, by id.
      keys: the public keys of each client's neighbours, from `keys_for`.

    Returns:
      `(server, states, shares)`, where the encrypted shares are indexed by recipient and then by sender.
    """
    found = {i: protocol.share(state, keys[i], server.threshold) for i, state in states.items()}
    server, routed = protocol.shares_for(server, {i: messages for i, (_, messages) in found.items()})
    return server, {i: state for i, (state, _) in found.items()}, routed


def asked(server: Server, client: int, reported: Collection[int]) -> tuple[set[int], set[int]]:
    """The neighbours of a client that reported, and those that dropped out after they sent shares.

    Args:
      server: the server's state after `shares_for`.
      client: the client's id.
      reported: the clients whose masked values are in the sum.

    Returns:
      `(reported, dropped)`, the two sets of ids that `unmask` takes.
    """
    neighbours, arrived = set(server.neighbours[client]) & server.sharing, frozenset(reported)  # copies no frozenset
    return neighbours & arrived, neighbours - arrived
