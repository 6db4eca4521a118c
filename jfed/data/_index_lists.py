"""Reads a partition as people save it: the owner of each row, or the rows of each client in a list or a dict.

Notation: E examples.
"""

from collections.abc import Mapping, Sequence, Set
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed._host import _torch

_FORMS = "Give an array with the client id of each row, or a list or dict with the row indices of each client."


def are_lists(partition: Any) -> bool:
    """Whether a partition has the rows of each client, and not the client of each row."""
    if isinstance(partition, Mapping):
        return True
    has_items = isinstance(partition, Sequence) or np.ndim(partition) > 0
    first = partition[0] if has_items and len(partition) else None
    return isinstance(first, Sequence | Set) or getattr(first, "ndim", 0) > 0


def by_client(where: str, partition: Any, count: int) -> dict[str, np.ndarray]:
    """Checks a partition.

    Args:
      where: for messages.
      partition: owners [E], with -1 for a row of no client; or row numbers by client, which clients may share.
      count: E.

    Returns:
      The rows of each client by its name. Clients whose names are all numbers are in their order.
    """
    if not are_lists(partition):
        return _of_owners(where, _whole(where, partition), count)
    named = partition.items() if isinstance(partition, Mapping) else enumerate(partition)
    lists = {str(name): _rows(f"{where}: client {name!r}", rows, count) for name, rows in named}
    if not any(map(len, lists.values())):
        raise ValueError(f"{where}: the partition gives no row to any client. {_FORMS}")
    return {name: lists[name] for name in sorted(lists, key=int)} if all(map(str.isdecimal, lists)) else lists


def owners(where: str, lists: Sequence[np.ndarray], count: int) -> np.ndarray:
    """The client of each row, [E], or -1; no two lists may have the same row."""
    rows = np.concatenate(lists)
    if len(np.unique(rows)) < len(rows):
        raise ValueError(
            f"{where}: row {np.bincount(rows).argmax()} is listed twice. List each row for one client only, and only "
            "once."
        )
    owner = np.full(count, -1, np.int32)
    owner[rows] = np.repeat(np.arange(len(lists)), [*map(len, lists)])
    return owner


def _of_owners(where: str, owner: np.ndarray, count: int) -> dict[str, np.ndarray]:
    if len(owner) != count:
        raise ValueError(
            f"{where}: it has {len(owner):,} owners for {count:,} training examples, but each example needs one owner "
            f"(client id). {_FORMS}"
        )
    if owner.min() < -1 or owner.max() < 0:
        raise ValueError(
            f"{where}: its client ids run from {owner.min()} to {owner.max()}, which is not valid. Number the clients "
            "from 0, and use -1 only for rows to leave out."
        )
    order = np.argsort(owner, kind="stable")
    ids, starts = np.unique(owner[order], return_index=True)
    return {str(i): rows for i, rows in zip(ids, np.split(order, starts[1:]), strict=True) if i >= 0}


def _rows(where: str, given: Any, count: int) -> np.ndarray:
    rows = _whole(where, sorted(given) if isinstance(given, Set) else given)
    if outside := rows[(rows < 0) | (rows >= count)].tolist():
        raise ValueError(
            f"{where}: it has the row {outside[0]}, and the training set has the rows 0 to {count - 1} only. Correct "
            "the row indices, or use the data set that the partition was made for."
        )
    return rows


def _whole(where: str, given: Any) -> np.ndarray:
    """A list of whole numbers; they may be floats, as those of a list that began as `np.array([])` are."""
    try:
        numbers = _torch.array(given)
    except ValueError:  # lists of several lengths
        numbers = np.array(None)
    if numbers.ndim != 1 or numbers.dtype.kind not in "iuf" or not np.isfinite(numbers).all() or np.any(numbers % 1):
        raise ValueError(f"{where}: {_validate.shown(given)} is not a list of whole numbers. {_FORMS}")
    return numbers.astype(np.int64)
