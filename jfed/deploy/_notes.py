"""What a server and its nodes tell each other beside a work and its result, as JSON.

Each request to train carries the server's `Offer`, so a node is checked whenever it is asked, on any transport. A node
adds a `Report` as a last array to its answer, if it has something to say.
"""

import contextlib
import hashlib
import json
import math
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._training import _columns
from jfed.deploy._declared import Declared
from jfed.messages import Doubt

_WARNINGS = 20  # kinds that a node reports

REPORT_BYTES = _columns.MOST_BYTES + 2**18
"""The length of a report, at most."""

READ_ALIKE = (
    "Give all tables the same columns and classes, by reading each with data.read_table(..., like=rules) and the same "
    "rules, those of the first table"
)


class Offer(NamedTuple):
    """What a server says about its run."""

    parts: Mapping[str, list[str]] = {}  # see `Declared`
    values: Mapping[str, Mapping[str, list]] = {}
    noise: float = math.nan  # of DP-SGD, for a client of this `size`
    size: int = 0
    columns: _columns.Columns = {}  # empty asks for those of the node
    run: int = 0  # a random number that stays with a run; 0 if it is not known
    saved: int = 0  # the number of the node's last answer that counts in the newest checkpoint
    start: int = 0  # an equal request with another number is no repetition
    exchange: str = ""  # of a round in Python, what its clients are to do
    uplink: str = ""  # names the state of the uplink in that exchange
    origin: int = 0  # tells runs apart; unlike `run`, it stays if a recorded run repeats its first round
    simulated_noise: bool = False  # of `over`

    @property
    def declared(self) -> Declared:
        """The values of the server's method."""
        return Declared(self.parts, self.values)

    def text(self) -> str:
        """The form in which it travels, `Request.offer`."""
        return json.dumps(self._asdict())


def offer_in(text: str) -> Offer | None:
    """Undoes `Offer.text`, without the fields of later versions."""
    return Offer(**_known(json.loads(text), Offer._fields)) if text else None


class Report(NamedTuple):
    """What a node says beside its answer."""

    columns: _columns.Columns = {}
    warnings: Sequence[str] = ()  # the names of their categories; their texts may quote data
    summed: Sequence[int] = ()  # if this round is repeated, the nodes that its secure sum had

    def as_array(self) -> np.ndarray:
        """The form in which it travels."""
        return np.frombuffer(json.dumps(self._asdict()).encode(), np.uint8)


def report_in(array: np.ndarray) -> Report | None:
    """Undoes `Report.as_array`; None for any other array."""
    try:
        report = Report(**_known(json.loads(np.asarray(array, np.uint8).tobytes()), Report._fields))
        columns = {leaf: list(map(str, names)) for leaf, names in report.columns.items()}
        return Report(columns, [*map(str, report.warnings[:_WARNINGS])], [*map(int, report.summed)])
    except (ValueError, TypeError, AttributeError, LookupError, OverflowError, RecursionError):
        return None


def warn_again(who: str, kind: str) -> None:
    """Says at the server that a node has a warning of some category."""
    category = getattr(messages, kind, None)
    if not (isinstance(category, type) and issubclass(category, messages.ResultInDoubt)):
        category = messages.ResultInDoubt
    what = f"{who}: it has a warning of the kind {category.__name__}, whose text may quote its data and stays there"
    messages.warn(category, what, "Read that warning in the node's own log")


def without_words(columns: _columns.Columns) -> _columns.Columns:
    """The names of a table's features and classes as they travel: one checksum stands for all words of a column.

    >>> without_words({"x": ["age", "ward=east"], "y": []})["x"][0]
    'age'
    """

    def of_leaf(names: list[str], is_label: bool) -> list[str]:
        owners = ["label" if is_label else name.partition("=")[0] for name in names]
        of_column: dict[str, list[str]] = {}
        for owner, name in zip(owners, names, strict=True):
            of_column.setdefault(owner, []).append(name)
        sums = {owner: hashlib.sha256(json.dumps(own).encode()).hexdigest()[:8] for owner, own in of_column.items()}
        return [
            f"{owner}, with the categories #{sums[owner]}" if is_label or "=" in name else name
            for owner, name in zip(owners, names, strict=True)
        ]

    return {leaf: of_leaf(names, leaf == _columns.CLASSES) for leaf, names in columns.items()}


@contextlib.contextmanager
def own_doubts() -> Iterator[list[Doubt]]:
    """Yields a list of the doubts that this thread raises in a block; nodes and a server may share a process."""
    found, thread = list[Doubt](), threading.get_ident()
    with messages.collected(lambda doubt: found.append(doubt) if threading.get_ident() == thread else None):
        yield found


def _known(fields: Mapping[str, Any], names: Sequence[str]) -> dict[str, Any]:
    return {name: x for name, x in fields.items() if name in names}
