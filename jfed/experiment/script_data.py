"""The options `--data` and `--model` of experiment scripts, which the readers and the models of `compare` serve.

Notation: E examples, N clients.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed import data, messages, models
from jfed.core import Population
from jfed.experiment import _described, _spelling, registry
from jfed.experiment._workloads import blueprints, parties
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import contents, held_out, reading
from jfed.experiment._workloads.data.record import Data
from jfed.experiment.script import Options

_OWN_CLIENTS = "--client: this experiment makes its own clients. Leave --client out, or use `jfed compare`."
_RESERVED = ("y", "row", "present", "both")  # the other leaves of the parties' examples, and their union


@dataclasses.dataclass(frozen=True, eq=False)
class ClassificationData:
    """Examples for classification, as `DataOptions.dataset` returns them.

    Attributes:
      name: for titles and messages.
      train: the examples of all clients, with inputs "x" [E, ...] and class numbers "y" [E].
      test: the test examples, in the same form.
      num_classes: the number of classes.
      clients: the training examples by client, if the data have clients of their own.
      client_names: their names, if they have any.
    """

    name: str
    train: dict[str, Any]
    test: dict[str, Any]
    num_classes: int
    clients: Population | None = None
    client_names: Sequence[str] = ()

    @property
    def has_images(self) -> bool:
        """Whether the inputs are images [E, height, width, channels] with values in [0, 1]."""
        x = self.train["x"]
        return x.ndim == 4 and x.shape[-1] in (1, 3) and bool(0 <= x.min() and x.max() <= 1)

    def require_images(self) -> None:
        """Raises a `ValueError` unless the inputs are images."""
        if not self.has_images:
            x = self.train["x"]
            raise ValueError(
                f"--data {self.name}: this experiment needs grey or colour images with values in [0, 1], but the "
                f"inputs have the shape {x.shape[1:]} and values from {x.min()!s} to {x.max()!s}. Give a folder of "
                "images, or fashion_small."
            )

    def model(self, name: str, *, outputs: int | None = None) -> models.Model:
        """Builds a model such as "lenet5", "mlp:64" or "net.py:Net", by default with an output for each class."""
        outputs = outputs or self.num_classes
        plan = blueprints.blueprint(name, self.train, self.test)
        model = blueprints.built(plan._replace(outputs=outputs))
        x = self.train["x"][:2]
        try:
            shape = jax.eval_shape(lambda key: model.apply(model.init(key), x), jax.random.key(0)).shape[1:]
        except Exception as error:  # each library has errors of its own for a wrong shape
            reason = str(error).partition("\n")[0].rstrip(".")
            raise ValueError(
                f"--model {name}: it cannot take the inputs of {self.name}, of shape {x.shape[1:]} ({reason}). "
                "Give another model; mlp:64 takes any shape."
            ) from error
        if shape != (outputs,):
            raise ValueError(
                f"--model {name}: its output for one example has the shape {shape}, not {(outputs,)}. Let its function "
                "or class take num_classes, or give another model, such as mlp:64."
            )
        return model


@dataclasses.dataclass(frozen=True, kw_only=True)
class DataOptions(Options):
    """Options of an experiment that also runs on other data for classification, as `jfed compare` names them.

    >>> heart = DataOptions(data="heart").given_dataset()
    >>> heart.num_classes, heart.train["x"].shape, len(heart.clients.size)
    (2, (740, 32), 4)
    """

    data: str | None = None
    """Other data than the script's own: a name such as cifar10, a folder of images, a table, or mine.py:examples."""
    label: str | None = None
    """The column to predict, if `data` is a table."""
    client: str | None = None
    """The column that names each row's client, if `data` is a table."""
    download: bool = False
    """Fetch the data set if it is not found."""

    def dataset(self, usual: str) -> ClassificationData:
        """Reads the data that `--data` names, or else the data set `usual`, for a script that makes its own clients."""
        given = self.given_dataset()
        if self.client is not None:
            raise ValueError(_OWN_CLIENTS)
        if given is not None and given.clients is not None:
            messages.note(f"The clients of {given.name} are pooled, since this experiment makes its own.")
        return given or _read(usual, {}, download=self.download)

    def given_dataset(self) -> ClassificationData | None:
        """Reads the data that `--data` names, if any.

        Pixels are scaled to [0, 1], and tables are standardised. The examples are shuffled by a fixed seed, since files
        are often sorted by label, and a script may take the first rows.
        """
        columns = self._columns()
        return None if self.data is None else _shuffled(_read(self.data, columns, download=self.download))

    def _columns(self) -> dict[str, str]:
        """The options that name columns of a table, if they are given."""
        columns = {name: column for name, column in self.named("label", "client").items() if column is not None}
        for name in columns:
            if self.data is None or name not in reading.reader_options(self.data):
                raise ValueError(
                    f"--{name}: this option names a column of a table, but --data is not the file of a table. Give "
                    f"such a file as --data, or leave --{name} out."
                )
        return columns

    def population(self, dataset: ClassificationData, *, num_clients: int, partition: str, seed: int = 0) -> Population:
        """Returns the clients that the data have, or else makes some.

        Args:
          dataset: the data.
          num_clients: the number of clients to make.
          partition: how to make them, such as "iid" or "dirichlet:0.5".
          seed: draws the partition.

        Returns:
          The training examples by client.
        """
        if dataset.clients is None:
            owner = registry.owners(partition, jax.random.key(seed), dataset.train, num_clients)
            return data.by_owner(dataset.train, owner, num_classes=dataset.num_classes)
        if self.is_on_command_line("num_clients") and num_clients != len(dataset.clients.size):
            raise ValueError(
                f"--num-clients {num_clients}: {dataset.name} has {len(dataset.clients.size)} clients of its own. "
                "Leave the option out."
            )
        return dataset.clients

    def _checksums(self) -> dict[str, str]:
        """Of the data and the file of a model that the options name, so that a run does not resume with others."""
        checksums, model = {}, getattr(self, "model", None)
        if self.data is not None:
            with messages.unheard():
                whole = reading.read(self.data, None, self._columns() | {"download": self.download})
            checksums["examples in --data"] = str(_described.described([whole.train, whole.test]))
        file = Path(_spelling.name_of(model).file) if isinstance(model, str) and _spelling.is_own(model) else None
        if file is not None and file.is_file():
            checksums["file of --model"] = _described.checksum(file.read_text(encoding="utf-8", errors="replace"))
        return checksums

    def refuse_beside(self, option: str, *replaced: str) -> None:
        """Raises a `ValueError` if `option` has a value, and the command line gives an option that it replaces."""
        for name in replaced:
            if getattr(self, option) is not None and self.is_on_command_line(name):
                raise ValueError(
                    f"--{name.replace('_', '-')}: this option has no effect when --{option} is given. Leave out one of "
                    "the two options."
                )


@dataclasses.dataclass(frozen=True, kw_only=True)
class PartyOptions(DataOptions):
    """Options of an experiment in which two parties hold different columns of one table with two classes.

    >>> train, test, networks = PartyOptions().two_parties("mlp:64", embedding=16)
    >>> list(networks), train["work"].shape
    (['person', 'work'], (30162, 25))
    """

    parties: tuple[str, ...] = ()
    """Each party's columns, as in bank=age,income shop. A bare name gets the rest; the second holds the labels."""

    def two_parties(
        self, model: str, *, embedding: int
    ) -> tuple[dict[str, Any], dict[str, Any], dict[str, models.Model]]:
        """Reads the table that `--data` names, or else `data.adult()`, and builds a network for each party.

        Args:
          model: the network of a party, such as "mlp:64" or "net.py:Net".
          embedding: the number of its outputs.

        Returns:
          `(train, test, networks)`. The examples have labels "y" [E] and a leaf [E, features] for each party. The
          networks are by the names of the parties, of which the second holds the labels.
        """
        if self.client is not None:
            raise ValueError(
                "--client: this experiment splits a table among parties by columns, not among clients by rows. Leave "
                "--client out, and name the columns of each party with --parties."
            )
        columns = self._columns()
        if self.data is not None:
            train, test = self._by_party(self.data, columns)
        elif self.parties:
            raise ValueError(
                "--parties: this option divides the columns of a table, but no table is given. Give that table as "
                "--data."
            )
        else:
            train, test, _ = data.adult()
        networks = {}
        for name in [name for name in train if name != "y"]:
            own_train, own_test = ({"x": part[name], "y": part["y"]} for part in (train, test))
            networks[name] = ClassificationData(name, own_train, own_test, 2).model(model, outputs=embedding)
        return train, test, networks

    def _by_party(self, source: str, columns: dict[str, str]) -> list[dict[str, Any]]:
        """The training and the test examples, each with a leaf for each party."""
        whole = reading.read(source, None, columns | {"download": self.download})
        dataset = _shuffled(_for_classification(source, whole))
        features = parties.features_of(list(self.parties), whole, dataset.train["x"].shape[1:])
        if len(features) != 2 or dataset.num_classes != 2:
            raise ValueError(
                f"--data {source}: this experiment needs two parties and two classes, but the number of parties is "
                f"{len(features)} and that of classes {dataset.num_classes}. Change --parties or --label, or use "
                "`jfed compare --methods vertical`, which accepts more."
            )
        if taken := [name for name in features if name in _RESERVED]:
            raise ValueError(f"--parties: this experiment uses the name {taken[0]!r} itself. Rename that party.")
        return [
            {name: part["x"][:, own] for name, own in features.items()} | {"y": part["y"]}
            for part in (dataset.train, dataset.test)
        ]


def _read(source: str, columns: dict[str, str], *, download: bool) -> ClassificationData:
    return _for_classification(source, reading.read(source, None, columns | {"download": download}))


def _for_classification(source: str, whole: Data) -> ClassificationData:
    _check_classes(source, whole)
    if whole.test is None:
        whole = held_out.at_random(whole)
    train, test = jax.tree.map(np.asarray, (examples_of(whole.train), examples_of(whole.test)))
    if whole.usual.get("standardise"):
        mean, deviation = blueprints.moments(whole.train)
        train, test = (part | {"x": (part["x"] - mean) / deviation} for part in (train, test))
    elif train["x"].dtype == np.uint8 and train["x"].ndim > 2:
        train, test = (part | {"x": part["x"] / np.float32(255)} for part in (train, test))
    if whole.kind != "arrays":
        messages.note(contents.text(whole))
    num_classes = max(len(whole.classes), *(int(np.max(part["y"])) + 1 for part in (train, test)))
    clients = None
    if isinstance(whole.train, Population):
        clients = whole.train._replace(examples=jax.device_put(train))
    return ClassificationData(whole.name, train, test, num_classes, clients, whole.clients)


def _shuffled(dataset: ClassificationData) -> ClassificationData:
    """The pooled examples in a random order; the clients keep theirs."""

    def shuffled(examples: dict[str, Any]) -> dict[str, Any]:
        order = np.random.default_rng(0).permutation(len(examples["y"]))
        return jax.tree.map(lambda leaf: leaf[order], examples)

    return dataclasses.replace(dataset, train=shuffled(dataset.train), test=shuffled(dataset.test))


def _check_classes(source: str, whole: Data) -> None:
    """Refuses all but one array of inputs and one class number for each example, such as texts, graphs or amounts."""
    examples = examples_of(whole.train)
    if isinstance(examples, Mapping) and all(hasattr(examples.get(name), "dtype") for name in "xy"):
        y = examples["y"]
        if y.ndim == 1 and y.dtype.kind in "iu" and y.min() >= 0 and whole.kind != "regression":
            return
    raise ValueError(
        f"--data {source}: this experiment needs an array of inputs and one class for each example. Give such data, "
        "or use `jfed compare`, which also takes texts, graphs and regression."
    )
