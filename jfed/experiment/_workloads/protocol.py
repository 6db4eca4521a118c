"""What a protocol has for the data of a comparison: its test examples, and the values that suit them."""

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import graphs
from jfed.core import Population, Tree
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import examples, graph
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import reading
from jfed.experiment._workloads.data.record import Data
from jfed.experiment.protocols import FOR_GRAPHS, Protocol


class Offer(NamedTuple):
    """What a protocol has for the data of a cell."""

    protocol: Protocol
    values: Values
    of_data: Values  # what the data have decided instead, such as their own clients
    departures: list[str]  # in what else the data differ from those of the protocol


def read(protocol: Protocol | None, train: Any, test: Any, options: Values) -> Data:
    """Reads the data as `reading.read` does, and pools their parts if the protocol does.

    Args:
      protocol: the one to follow, if any.
      train: as in `compare`.
      test: as in `compare`; a share replaces that of the protocol.
      options: those of `compare` and of its reader.

    Returns:
      The data. Clients that come with the data stay as they are, with their own test examples.
    """
    if protocol is None or protocol.pooled_test is None:
        return reading.read(train, test, options, options.get("data_name"))
    data = reading.read(train, protocol.pooled_test if test is None else test, options, options.get("data_name"))
    has_share = isinstance(data.test, float)
    test_part = data.own_test if has_share else data.test
    if isinstance(data.train, Population) or callable(data.train):
        return data._replace(test=test_part) if test is None and isinstance(test_part, Population) else data
    if test_part is None or isinstance(test_part, str | os.PathLike | int):  # `examples` refuses the last two
        return data
    pooled = jax.tree.map(lambda *parts: np.concatenate(parts), data.train, examples_of(test_part))
    share = data.test if has_share else protocol.pooled_test
    return data._replace(train=pooled, test=share, note="The training and test sets are pooled.")


def offer(protocol: Protocol | None, values: Values, data_set: str) -> Offer | None:
    """Finds what a protocol has for the data of a cell.

    Args:
      protocol: the one that the call names; graphs have one by default.
      values: those that the user has given to the cell.
      data_set: the name of the kit's data set that its examples come from, or "".

    Returns:
      The offer; None if there is no protocol.
    """
    train = examples.first_examples(values["train"])
    kind = graph.kind_of(train)
    protocol = protocol or FOR_GRAPHS.get(kind)
    if protocol is None:
        return None
    if kind != (protocol.graph.examples if protocol.graph else ""):
        of_graphs = {"nodes": "the nodes of a graph", "graphs": "data sets of whole graphs"}
        what = of_graphs[protocol.graph.examples] if protocol.graph else "data without edges"
        raise ValueError(
            f"compare(protocol={protocol.name!r}): this protocol applies only to {what}, so it does not fit your data. "
            "Leave out protocol."
        )
    departures = _departures(protocol, train, values)
    return Offer(protocol, _values_for(protocol, train, data_set), _own_clients(train, values), departures)


def _values_for(protocol: Protocol, train: Tree, data_set: str) -> Values:
    rows = examples_of(train)
    x: Any = rows.get("x") if isinstance(rows, Mapping) else None
    values = dict(protocol.values)
    if getattr(x, "ndim", 0) == 4:
        values |= protocol.for_images
        if protocol.symmetric_pixels and x.min() >= 0:  # the floats of `data.read_pfllib` are scaled already
            values["standardise"] = True
    return values | dict(protocol.by_data.get(data_set, {}))


def _own_clients(train: Tree, values: Values) -> Values:
    """The partition and the number of the clients that come with the data, unless the values ask for others."""
    if isinstance(train, Population):
        return {"partition": None, "num_clients": len(train.size)}
    if isinstance(train, graphs.Graph) and train.owner is not None and "partition" not in values:
        number = int(train.owner.max()) + 1
        return {"partition": None, "num_clients": number} if values.get("num_clients", number) == number else {}
    return {}


def _departures(protocol: Protocol, train: Tree, values: Values) -> list[str]:
    test, names = values["test"], []
    if protocol.test_shots is not None and not isinstance(test, Mapping):
        names.append("test")
    if protocol.pooled_test is not None and not (isinstance(test, float) and test == protocol.pooled_test):
        names.append("test")
    if protocol.graph is not None:
        names += [name for name in ("test", "validation") if values.get(name) is not None]
        names += [] if isinstance(train, graphs.Graph) else ["the preparation of the graph"]
    return names
