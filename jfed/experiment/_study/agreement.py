"""What a server and its sites agree on before they train, and the placeholders that stand for the sites' rows.

Notation: N sites.
"""

import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from jfed import data
from jfed.core import Population, Tree
from jfed.data.table import Rules
from jfed.experiment import _described
from jfed.experiment._study.wire import Json
from jfed.experiment._workloads.clients import Clients
from jfed.experiment._workloads.data.encoding import features_of
from jfed.experiment._workloads.data.record import Data

MOST_ROWS = 2**24
"""Of a site, whose numbers a float32 must hold."""


class Agreement(NamedTuple):
    """The encoding and the sizes of a study."""

    sites: list[str]  # the names of clients 0, 1, ...
    rows: list[int]  # [N], of each site's table
    test_rows: list[int]  # [N], of its test file; empty if a share is held out
    rules: Rules
    task: Literal["classes", "regression"]
    scaling: dict[str, Any]  # the fields `inputs` and `targets` of a blueprint
    rates: dict[str, float]  # the least of the sites' stable rates of a regression, for "raw" and "scaled" inputs
    is_declared: bool  # whether rules and scaling come from elsewhere than the sites' rows
    reading: Json  # the options that say what a table means, such as `label` and `leave_out`
    study: str  # a random word that tells it from other studies on the same tables

    @property
    def checksum(self) -> str:
        """Of all that decides its results."""
        return _described.checksum(self._replace(study="").as_json())

    def as_json(self) -> Json:
        """The form in which it travels and is stored."""
        return self._asdict() | {"rules": self.rules._asdict()}

    def placeholders(self, share: float | None, sites: Any) -> Data:
        """The data of the study, whose first feature is the number of the row at its site; test rows come last."""
        train = self._population([0] * len(self.rows), self.rows)
        test = self._population(self.rows, self.test_rows) if self.test_rows else share
        whole = Data(train, test, f"{len(self.sites)} sites", self.task, rules=self.rules, classes=self.rules.classes)
        return whole._replace(clients=self.sites, feature_names=features_of(self.rules), sites=sites)

    def _population(self, firsts: Sequence[int], sizes: Sequence[int]) -> Population:
        numbers = np.concatenate([first + np.arange(size) for first, size in zip(firsts, sizes, strict=True)])
        x = np.zeros((len(numbers), len(features_of(self.rules))), np.float32)
        x[:, 0] = numbers
        if self.task == "classes":  # the last one comes first, since the largest label sizes a model
            y: np.ndarray = (-1 - np.arange(len(x), dtype=np.int32)) % len(self.rules.classes)
        else:
            y = np.arange(len(x), dtype=np.float32) % 2 + 0.5
        owner = np.repeat(np.arange(len(sizes)), sizes)
        return data.by_owner({"x": x, "y": y}, owner, num_clients=len(sizes), allow_empty=True)


def from_json(content: Json) -> Agreement:
    """Undoes `Agreement.as_json`."""
    fields = {name: content[name] for name in Agreement._fields}
    fields["rules"] = Rules(**content["rules"])
    check_sizes([*fields["rows"], *fields["test_rows"]])
    return Agreement(**fields)


def check_sizes(rows: Sequence[int]) -> None:
    """Refuses numbers of rows that no site has, before placeholders are made for them."""
    if not all(isinstance(one, int) and 0 <= one <= MOST_ROWS for one in rows):
        raise ValueError(
            f"another machine says that a site has more than {MOST_ROWS:,} rows, which is the limit for one site. "
            "Install the same version of jfed on all machines."
        )


def training_rows(rows: Sequence[int], share: float | None, client: int) -> np.ndarray:
    """The numbers of the rows on which a site trains in seed 0, if sites of these sizes [N] hold out a share."""
    check_sizes(rows)
    numbers = np.concatenate([np.arange(size, dtype=np.int32) for size in rows])
    everyone = data.population({"x": numbers[:, None]}, rows)
    return rows_of(Clients(everyone, share, len(rows), None).of_seed(0)[0], client)


def rows_of(placeholders: Population, client: int) -> np.ndarray:
    """The numbers of the rows that a site has in some placeholders."""
    start, size = int(placeholders.start[client]), int(placeholders.size[client])
    return np.asarray(placeholders.examples["x"])[start : start + size, 0].astype(np.int64)


def name_of(placeholders: Population) -> int:
    """A checksum by which the server names a held-out part, so that it cannot ask for rows of its own choice."""
    return zlib.crc32(np.asarray(placeholders.examples["x"])[:, 0].astype("<i8").tobytes())


def moments(examples: Tree, task: str) -> Json:
    """The mean and the variance of each feature of a site, and of its labels if they are amounts."""
    leaves = {"inputs": examples["x"]} | ({"targets": examples["y"]} if task == "regression" else {})
    return {name: [x.mean(0, dtype=float).tolist(), x.var(0, dtype=float).tolist()] for name, x in leaves.items()}


def scaling(of_sites: Sequence[Mapping[str, Any]], rows: Sequence[int]) -> dict[str, Any]:
    """The scaling of the pooled rows, from the `moments` of so many at each site; a constant gets the deviation 1."""
    fields = {}
    for name in of_sites[0]:
        means, variances = np.swapaxes(np.array([site[name] for site in of_sites], float), 0, 1)
        mean = np.average(means, 0, rows)
        deviation = np.sqrt(np.average(variances + (means - mean) ** 2, 0, rows))
        both = np.array([mean, np.where(deviation <= 1e-7 * np.abs(mean), 1, deviation)])
        fields[name] = (both.astype(np.float32) if name == "inputs" else both).tolist()
    return fields
