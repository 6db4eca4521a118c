"""Finds the records that two parties have in common, without showing the others (private set intersection).

Party A sends H(id)^a for its ids and B sends H(id)^b; each raises what it received to its own secret. Equal values
H(id)^ab are common ids (Meadows 1986, doi:10.1109/SP.1986.10022; here on Curve25519).

    sent_a, order_a = blind(ids_a, secret_a)  # A sends sent_a, and B its own
    twice_b = blind_again(sent_b, secret_a)  # each returns what it received
    rows_a = common(order_a, twice_a, twice_b)  # rows of the people in common, in the same order for both

A party learns the size of the other's set, and nothing on ids that it does not have itself, if both follow the protocol
(semi-honest security), the decisional Diffie-Hellman problem is hard on the curve, and SHA-256 acts as a random oracle.
A party that cheats can add ids that it guesses. Sources: for the proof
https://crypto.stackexchange.com/questions/95291, for the curve docs/development/psi_protocol_intro.rst of
https://github.com/secretflow/spu.

Large sets are computed on all cores, with progress on stderr.
"""

import os
import pickle
import subprocess
import sys
from collections.abc import Hashable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np

from jfed._host import _machine, _terminal
from jfed._training import _labels
from jfed.vertical import _points

_ALONE = 2000  # ids that take less time than another process does to start
_PART = 20_000  # the most ids that a process computes, for progress every few seconds


def secret() -> bytes:
    """A new secret of 32 bytes, for one comparison; it stays with its party."""
    return os.urandom(32)


def blind(ids: Iterable[Hashable], key: bytes) -> tuple[list[bytes], list[int]]:
    """The first message of a party, its ids raised to its secret, and which row each belongs to.

    The message is sorted, so that it does not show the order of rows. Both parties must write ids alike, but the
    number 101 is the text "101".

    >>> one, other = secret(), secret()
    >>> left, right = ["ada", "bob", "eve"], ["eve", "joe", "ada"]
    >>> (sent, order), (received, others_order) = blind(left, one), blind(right, other)
    >>> own, others = blind_again(sent, other), blind_again(received, one)
    >>> [left[i] for i in common(order, own, others)] == [right[i] for i in common(others_order, others, own)]
    True
    """
    seen = set()
    for one in (texts := [str(one) for one in _labels.ids("blind(ids)", ids)]):
        if one in seen:
            raise ValueError(f"blind(ids): {one!r} occurs twice; keep one row for each id.")
        seen.add(one)
    values = _raised("blind", texts, key)
    order = sorted(range(len(values)), key=values.__getitem__)
    return [values[row] for row in order], order


def blind_again(values: Iterable[bytes], key: bytes) -> list[bytes]:
    """The second message of a party: what it received, raised to its own secret, in the same order.

    Raises:
      ValueError: if a value is none that `blind` returns.
    """
    values, zeros = list(values), bytes(32)  # zeros are no point, and stay zeros
    points = [one if isinstance(one, bytes) and len(one) == 32 else zeros for one in values]
    if zeros in (twice := _raised("blind_again", points, key)):
        row = twice.index(zeros)
        raise ValueError(
            f"blind_again(values): value {row}, {values[row]!r:.80}, is not a valid blinded id. Pass the values that "
            "the other party's `blind` returned, unchanged, with 32 bytes for each id."
        )
    return twice


def common(order: Sequence[int], own: Sequence[bytes], others: Iterable[bytes]) -> list[int]:
    """The rows of a party whose ids the other has too, in an order that is the same for both.

    Args:
      order: the row of each id in `own`, from `blind`.
      own: the party's first message, raised to both secrets.
      others: the other party's first message, raised to both secrets.

    Returns:
      The indices of the party's rows in the intersection.
    """
    theirs = set(others)
    return [row for value, row in sorted(zip(own, order, strict=True)) if value in theirs]


def join_tables(
    parties: Mapping[str, tuple[Sequence[Hashable], np.ndarray]], labels: tuple[Sequence[Hashable], np.ndarray]
) -> dict[str, Any]:
    """Joins the tables of several parties by id, for simulations: one row for each person that has a label.

    `parties` maps each party to its ids and their rows, [E_p, ...]; `labels` are ids and their labels, [E]. No id or
    label may be missing, no id may occur twice in a table, and each party needs an id that has a label. Ids without a
    label are left out. The number 101 is the same id as the text "101".

    Returns a batch for `vertical.split`: each party's rows, zeros for people whom it does not know; "y"; and "present",
    `{party: [E] bool}`.

    >>> table = join_tables({"bank": (["ada", "eve"], np.array([[1.0], [2.0]]))}, (["eve", "joe"], np.array([0, 1])))
    >>> table["bank"].ravel().tolist(), table["present"]["bank"].tolist()
    ([2.0, 0.0], [True, False])
    """

    def places(name: str, ids: Sequence[Hashable], rows: np.ndarray) -> dict[Hashable, int]:
        ids = _labels.ids(f"join_tables({name})", ids)
        found = {one: i for i, one in enumerate(ids)}
        if len(found) < len(ids) or len(ids) != len(rows):
            what = "an id occurs twice" if len(found) < len(ids) else f"there are {len(ids)} ids for {len(rows)} rows"
            raise ValueError(f"join_tables({name}): {what}. Give each row exactly one id, and use each id only once.")
        return found

    if odd := {"y", "present"} & parties.keys():
        raise ValueError(
            f"join_tables({sorted(odd)[0]}): a party cannot have this name, because the joined table reserves 'y' and "
            "'present' for its own columns. Rename the party."
        )
    people = list(places("labels", *labels))
    if (gaps := _labels.gaps(labels[1])).any():
        raise ValueError(
            f"join_tables(labels): row {np.argwhere(gaps)[0][0]} has no label (its id is "
            f"{people[np.argwhere(gaps)[0][0]]!r}). Remove that row, or give it the label -100, which the loss ignores."
        )
    table: dict[str, Any] = {"y": np.asarray(labels[1]), "present": {}}
    for name, (ids, rows) in parties.items():
        place = places(name, ids, rows)
        present = np.array([one in place for one in people])
        if people and place and not present.any():
            raise ValueError(
                f"join_tables({name}): none of its ids, such as {next(iter(place))!r}, occurs among the ids of the "
                f"labels, such as {people[0]!r}. Write the ids in the same format in both tables, or leave out this "
                "party."
            )
        own = np.zeros((len(people), *np.shape(rows)[1:]), np.asarray(rows).dtype)
        own[present] = np.asarray(rows)[[place[one] for one in people if one in place]]
        table[name], table["present"][name] = own, present
    return table


def _raised(where: str, items: Sequence[str] | Sequence[bytes], key: bytes) -> list[bytes]:
    """Ids, or points that were received, raised to a secret, on all cores if there are many."""
    _machine.optional("cryptography.hazmat.primitives.asymmetric.x25519", "privacy")
    if not isinstance(key, bytes) or len(key) != 32:
        raise ValueError(
            f"{where}(key of type {type(key).__name__}): the key must be a secret of 32 bytes. Make one with "
            "matching.secret()."
        )
    if len(items) <= _ALONE:
        return _points.raised(items, key)

    def compute(part: Sequence[str] | Sequence[bytes]) -> bytes:
        # A process, since `cryptography` holds Python's lock; no fork, which JAX's threads do not survive.
        command = [sys.executable, "-P", _points.__file__]
        return subprocess.run(command, input=pickle.dumps((part, key)), stdout=subprocess.PIPE, check=True).stdout

    cores, found = _machine.usable_cores(), bytearray()
    size = min(_PART, -(-len(items) // cores))
    parts = [items[i : i + size] for i in range(0, len(items), size)]
    with ThreadPoolExecutor(cores) as threads, _terminal.progress(len(items), where, unit="ids") as advance:
        for values in threads.map(compute, parts):
            found += values
            advance(len(values) // 32)
    return [bytes(found[i : i + 32]) for i in range(0, len(found), 32)]
