"""A node's side of a secure sum: the messages of `privacy.secagg` as arrays.

| request | its arrays | the answer |
|---|---|---|
| the work | the usual ones, and a `header` | the fewest updates that the node accepts, or 0; its public keys |
| `SHARE` | all nodes, their public keys, the threshold | an encrypted share for each other node |
| `MASK` | the other nodes that are left, and their shares | its words under masks |
| `UNMASK` | the nodes whose words have arrived | a share of one secret of each other node |
| `DISCARD`, if the words give no sum | none | none; the node takes back what the round has added to its memory |

All nodes of a round are neighbours, so each can count its partners. Keys are never saved: a node that restarts has
dropped out of its round.
"""

from collections.abc import Iterable, Sequence

import numpy as np

from jfed._training._summands import protection_of
from jfed.deploy import _words, _works
from jfed.deploy._request import Request
from jfed.privacy.secagg import protocol

SHARE, MASK, UNMASK = PHASES = tuple(f"secagg {name}".ljust(16) for name in ("share", "mask", "unmask"))
DISCARD = "secagg discard".ljust(16)
KEY_BYTES, SEALED_BYTES, SHARE_BYTES = 64, 104, 44
_FEWEST = 3  # of a sum that declares none; in a sum of two, each node can compute the other's update


def header(slots: int, at_most: int, times: int) -> np.ndarray:
    """The last array of a request to train: the size of the cohort, and how many of its slots this node has."""
    return np.array([slots, at_most, times], np.int32)


def opened(request: Request, who: str) -> tuple[list[np.ndarray], tuple[int, ...], int]:
    """The arrays of a request to train, the size of its cohort if it has a `header`, and the node's slots in it."""
    arrays = list(request.arrays)
    if not request.work.startswith(_works.MASKED):
        return arrays, (), 1
    if arrays and np.shape(arrays[-1]) == (3,):
        slots, at_most, times = map(int, arrays.pop())
        if 1 <= times <= slots <= _words.MOST_SLOTS and at_most >= 0:
            return arrays, (slots, at_most), times
    raise ValueError(
        f"{who}: the server's request for a secure sum does not say how many nodes take part. Run the same version of "
        "jfed on the server and on all nodes."
    )


def fewest_of(one: _works.Asked) -> int:
    """The updates that the sum of a work must hold."""
    protection = protection_of(_works.summation_of(one.client))
    declared = max(protection.fewest, protection.noise_of)
    return max(declared, 2) if declared else _FEWEST


def name_of(number: int) -> bytes:
    """The protocol's name for the round of a request; it may repeat, since all keys are new."""
    return str(number).encode()


def as_rows(messages: Iterable[bytes]) -> np.ndarray:
    """Stacks messages of one length."""
    return np.stack([np.frombuffer(one, np.uint8) for one in messages])


def by_node(nodes: Sequence[int], rows: np.ndarray, length: int) -> dict[int, bytes]:
    """Undoes `as_rows`."""
    if np.shape(rows) != (len(nodes), length):
        raise ValueError(
            f"the keys or secret shares of the secure sum have the shape {np.shape(rows)} instead of "
            f"{len(nodes), length}. Run the same version of jfed on the server and on all nodes."
        )
    return {i: row.tobytes() for i, row in zip(nodes, np.asarray(rows, np.uint8), strict=True)}


class Member:
    """A node in one secure sum.

    Attributes:
      advertised: its answer to the request to train.
    """

    def __init__(self, client: int, number: int, one: _works.Asked, summand: list, *, times: int, fewest: int):
        """Makes the keys of the round.

        Args:
          client: the node's id.
          number: of the request to train.
          one: the work.
          summand: the leaves of the `Summand` that the node has computed.
          times: how often it counts.
          fewest: the node's own demand.
        """
        is_in_sum, *arrays = summand
        self._layout, self._fewest = _words.Layout(one.reply), max(fewest, fewest_of(one))
        self._words = self._layout.words(arrays) * np.uint32(times)
        self._state, public = protocol.advertise(client, name_of(number))
        self.advertised: list[np.ndarray] = [
            np.array(self._fewest if is_in_sum else 0, np.int32),
            np.frombuffer(public, np.uint8),
        ]

    def answer(self, request: Request) -> list[np.ndarray]:
        """The message of one of the `PHASES`; raises a `ValueError` if it would break the protocol or the terms."""
        arrays = [np.asarray(x) for x in request.arrays]
        ranks = {SHARE: [1, 2, 0], MASK: [1, 2], UNMASK: [1]}[request.work]
        if [x.ndim for x in arrays] != ranks or any(x.dtype.kind not in "iu" for x in arrays):
            raise ValueError("the server's request is malformed. Run the same version of jfed on server and nodes.")
        nodes = arrays[0].tolist()
        if not all(0 <= i < 2**31 - 2 for i in nodes):  # another point of a share could be the secret itself
            raise ValueError(
                "the server's request for a secure sum names a node that cannot exist, which could expose this node's "
                "secret key. Do not trust this server until you know the cause."
            )
        if request.work == SHARE:
            return self._share(by_node(nodes, arrays[1], KEY_BYTES), int(arrays[2]))
        if request.work == MASK:
            return self._mask(by_node(nodes, arrays[1], SEALED_BYTES))
        return self._unmask(set(nodes))

    def _share(self, public: dict[int, bytes], threshold: int) -> list[np.ndarray]:
        # So many others must help to remove this node's mask, whatever their own terms are.
        self._check_partners(min(threshold, len(public.keys() - {self._state.number})))
        self._state, sealed = protocol.share(self._state, public, threshold)
        return [as_rows(sealed.values())]

    def _mask(self, sealed: dict[int, bytes]) -> list[np.ndarray]:
        self._state, masked = protocol.mask(self._state, sealed, self._words)
        return self._layout.packed(masked)

    def _unmask(self, reported: set[int]) -> list[np.ndarray]:
        partners = self._state.sealed.keys()
        self._check_partners(len(reported & partners))
        # The threshold is that of the strictest partner, who could not refuse a sum that leaves this node out.
        if self._state.number not in reported or len(reported & partners) < self._state.threshold:
            if self._state.number in reported:
                flaw, fix = "has too few updates to protect the other nodes", "make more nodes available"
            else:
                flaw, fix = "lacks this node's update", "raise the timeout of deploy.over, in case the update is late"
            raise ValueError(
                f"the server asks to unmask a sum that {flaw}, so this node withholds its secret shares. If this "
                f"happens often, {fix}."
            )
        self._state, shares = protocol.unmask(self._state, reported, partners - reported)
        return [as_rows(shares.values())]

    def _check_partners(self, partners: int) -> None:
        if partners + 1 < self._fewest:
            raise ValueError(
                f"the server could decrypt a sum of {partners + 1} updates, but this node demands at least "
                f"{self._fewest}. Let more nodes take part in a round, or lower `fewest` in Node and in "
                "privacy.secure_aggregation (`secure_sum` in compare)."
            )
