"""Partitions that are given as data, and not as a rule: they make the clients as soon as the data are read.

Their numbers count the rows of the training set as it was read, before any test examples are held out.

A `.txt` file may hold a dict as Python prints it. A partitioner of flwr-datasets serves for other data too, by their
column "label". Clients without rows are left out, and a row of several clients is refused.

Notation: E examples.
"""

import ast
import dataclasses
import os
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from jfed import data, graphs, messages
from jfed._storage import _files
from jfed.core import Population
from jfed.data import _hugging_face, _index_lists
from jfed.experiment import _own_objects, _spelling
from jfed.experiment._workloads.clients import length
from jfed.experiment._workloads.data.record import Data

_PICKLES = (".pkl", ".pickle", ".pt", ".pth", ".npz")
_ENDINGS = (".json", ".npy", ".txt", *_PICKLES)


def given(partition: Any) -> Any:
    """The owners, index lists, file or Flower partitioner that a value of `partition` is or names; None for a rule."""
    if isinstance(partition, str) and _spelling.is_own(partition):
        partition = _own_objects.object_in("partition", partition)
    elif isinstance(partition, str):
        return partition if partition.lower().endswith(_ENDINGS) else None
    return None if callable(partition) else partition


def applied(whole: Data, partition: Any) -> Data:
    """The data with the clients of a partition that `given` has returned."""
    if isinstance(whole.train, Population) or callable(whole.train):
        raise ValueError(
            "compare(partition): the data are already divided into clients. Leave out partition, or give the examples "
            "without clients."
        )
    graph = whole.train if isinstance(whole.train, graphs.Graph) else None
    examples = whole.train if graph is None else {"y": graph.y}
    where = f"compare(partition={os.fspath(partition)!r})" if _is_file(partition) else "compare(partition)"
    if _is_file(partition):
        partition = _stored(where, partition)
    elif _hugging_face.is_partitioner(partition):
        partition = _hugging_face.rows_by_client(partition, _columns(examples))
    lists = _index_lists.by_client(where, partition, length(examples))
    if empty := [name for name, rows in lists.items() if not len(rows)]:
        messages.note(f"{len(empty)} of the partition's clients have no rows and are left out, such as {empty[0]}.")
    lists = {name: rows for name, rows in lists.items() if len(rows)}
    rows = np.concatenate(list(lists.values()))
    if unused := length(examples) - len(np.unique(rows)):
        messages.note(
            f"The partition gives {unused:,} of the {length(examples):,} training examples to no client, so they are "
            "not used."
        )
    if graph is not None:
        owner = _index_lists.owners(where, list(lists.values()), length(examples))
        return whole._replace(train=dataclasses.replace(graph, owner=owner, clients=list(lists)))
    if repeated := int(np.sum(np.unique(rows, return_counts=True)[1] > 1)):
        raise ValueError(
            f"{where}: the partition lists {repeated:,} rows more than once, so one client may train on another's test "
            "examples, and example-level DP would not hold. Give each row to only one client, or, for clients that "
            "overlap on purpose, give their examples as a data.population."
        )
    in_order = jax.tree.map(lambda x: np.asarray(x)[rows], examples)
    clients = data.population(in_order, [*map(len, lists.values())])
    return whole._replace(train=clients, clients=list(lists), are_read=True)


def check_number(whole: Data, number: Any) -> None:
    """Refuses a number of clients that is not that of the partition."""
    train = whole.train
    own = len(train.clients if isinstance(train, graphs.Graph) else train.size)
    if number not in (None, own):
        raise ValueError(
            f"compare(num_clients={number}): the partition has {own} clients, not {number}. Leave out num_clients."
        )


def _is_file(partition: Any) -> bool:
    return isinstance(partition, str | os.PathLike)


def _stored(where: str, file: str | os.PathLike) -> Any:
    path = _files.located(file)
    if not path.is_file():
        raise ValueError(
            f"{where}: there is no such file. Give an absolute path, or a path relative to the current folder."
        )
    if path.suffix.lower() in _PICKLES:
        raise ValueError(
            f"{where}: jfed does not read this file format, since it may contain pickles, which can run code. Save the "
            "clients' index lists as JSON."
        )
    if path.suffix.lower() == ".txt":  # a dict as Python prints it, such as FedML's net_dataidx_map.txt
        try:
            return ast.literal_eval(path.read_text(encoding="utf-8-sig").strip())
        except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            raise ValueError(
                f"{where}: this file does not contain a Python list or dict of numbers. Save the clients' index lists "
                "as JSON."
            ) from None
    if path.suffix.lower() != ".npy":
        return _files.read_json(path)
    try:
        return np.load(path, allow_pickle=False)
    except (ValueError, EOFError) as error:
        raise ValueError(
            f"{where}: this file does not contain a plain NumPy array ({error}). Save the clients' index lists as JSON."
        ) from error


def _columns(examples: Any) -> dict[str, np.ndarray]:
    """The leaves with one value a row, by which a partitioner may divide; labels also under their usual names."""
    leaves = examples if isinstance(examples, Mapping) else {}
    columns = {name: np.asarray(x) for name, x in leaves.items() if np.ndim(x) == 1}
    columns = columns or {"row": np.arange(length(examples))}
    return ({"label": columns["y"], "labels": columns["y"]} if "y" in columns else {}) | columns
