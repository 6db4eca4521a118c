"""A comparison on graphs: turns a `graphs.Graph` into the training, validation and test examples of a cell.

The nodes of one graph are cut and split once, for all seeds, since a program holds its graph. Whole graphs are
partitioned like any other examples.
"""

import dataclasses
from collections.abc import Set
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import _validate, data, graphs, messages
from jfed._training._linked import are_nodes, store_of
from jfed.core import Population, Tree
from jfed.experiment import registry
from jfed.experiment.options import OPTIONS
from jfed.experiment.plan import _by_name, _recipe
from jfed.experiment.plan._by_name import Values
from jfed.experiment.protocols import OnGraph
from jfed.graphs.partition import labels_of

_STANDARDISE = sorted(_recipe.spellings("standardise"))
_OF_DATA = ("train", "test", "validation", "partition", "num_clients", *_STANDARDISE)
_SHARE = 0.4  # of the nodes to test on, and to validate on
_HELD_OUT = 0.2  # of whole graphs
_LARGE = 1000  # a feature that usual learning rates do not suit


class Posed(NamedTuple):
    """What a graph gives to a cell."""

    values: Values  # in place of those of the data
    asked: Values  # those of the data that it has used up
    facts: dict[str, str]  # for the caption


def kind_of(train: Any) -> str:
    """What the examples of some data are: "nodes", "graphs", or "" if neither."""
    if isinstance(train, graphs.Graph):
        return "nodes" if train.graph_of is None else "graphs"
    return "" if store_of(train) is None else "nodes" if are_nodes(train) else "graphs"


def posed(given: Values, rules: OnGraph, claimed: Set[str], made: dict[Any, Posed]) -> tuple[Values, Posed]:
    """Makes the examples of a cell whose `train` is a graph, or lies in one.

    Args:
      given: its values, with those of the protocol.
      rules: of the protocol.
      claimed: the names that functions of the comparison take themselves.
      made: keeps examples for the other cells.

    Returns:
      The values with these examples, and what the graph has given.
    """
    found = Posed({}, {}, {})
    if isinstance(given["train"], graphs.Graph):
        own = {name: given[name] for name in _OF_DATA if name in given and name not in claimed & {*_STANDARDISE}}
        key = tuple(x if isinstance(x, str | int | float) else id(x) for x in map(own.get, _OF_DATA))
        found = made[key] = made.get(key) or _made(own, rules)
    given = {name: x for name, x in given.items() if name not in found.asked} | found.values
    if given.get("clients_per_domain", 1) != 1 and are_nodes(given["train"]) and "clients_per_domain" not in claimed:
        raise ValueError("compare(clients_per_domain=...): these clients would share a subgraph. Raise num_clients.")
    if are_nodes(given["train"]) and not isinstance(given["train"], Population):
        raise ValueError("compare(train): these nodes have no clients. Give the graph, or a part of graphs.subgraphs.")
    leaves_some_out = any(given.get(name) is not None for name in {"hold_out", "forget"} - claimed)
    if _by_name.declaration(given["method"]).clients == "pooled" and not leaves_some_out:  # whom edges would let in
        given |= {name: graphs.uncut(given[name]) for name in given.keys() & {"train", "test", "validation"}}
    return given, found


def usual(train: Tree, *, pooled: bool) -> Values:
    """On nodes a batch is a whole client."""
    if not are_nodes(train):
        return {}
    most = int(np.sum(train.size) if pooled else np.max(train.size))
    return {"batch_size": most, "chunk_size": most}


def _made(given: Values, rules: OnGraph) -> Posed:
    for name in ("test", "validation"):
        if given.get(name) is not None and not (isinstance(given[name], float) and 0 < given[name] < 1):
            raise ValueError(
                f"compare({name}={_validate.shown(given[name])}): for a graph it is a share, such as 0.4. Leave it out "
                "to take the graph's own split."
            )
    graph, steps = given["train"], list[str]()
    asked = {name: given[name] for name in _STANDARDISE if name in given}
    _validate.flags("compare", **asked)
    for applies, change, text in (
        (rules.largest_component, graphs.largest_component, "its largest component"),
        (rules.normalised, graphs.normalised, "row-normalised features"),
        (any(asked.values()), graphs.standardised, "features standardised over all nodes"),
    ):
        if applies:
            graph, steps = change(graph), [*steps, text]
    if max(graph.x.max(), -graph.x.min()) > _LARGE and not asked:
        messages.note(f"Some features exceed {_LARGE}. Give standardise=True if training diverges.")
    found = _of_nodes(graph, given, rules) if graph.graph_of is None else _of_graphs(graph, given)
    size = ", ".join([*steps, f"{len(graph.x):,} nodes and {len(graph.edges):,} edges"])
    return Posed(found.values, found.asked | asked, found.facts | {"graph": size})


def _of_graphs(graph: graphs.Graph, given: Values) -> Posed:
    examples = graphs.examples(graph)
    clients = 0 if graph.owner is None else int(graph.owner.max()) + 1

    def part(ids: Any) -> Tree:
        ids = ids[graph.is_labelled[ids]]
        rows = jax.tree.map(lambda x: x[ids], examples)
        if graph.owner is None or "partition" in given or given.get("num_clients", clients) != clients:
            return rows
        return data.by_owner(rows, graph.owner[ids], num_clients=clients, allow_empty=True)

    if not _keeps_split(graph, given):
        return Posed({"train": part(np.arange(len(graph.y))), "test": given["test"] or _HELD_OUT}, {}, {})
    graph = _completed(graph, given)
    values = {"train": part(graph.train), "test": part(graph.test)}
    if graph.validation is not None and len(graph.validation):
        values["validation"] = part(graph.validation)
    return Posed(values, {}, {})


def _of_nodes(graph: graphs.Graph, given: Values, rules: OnGraph) -> Posed:
    of_partition, of_split = jax.random.split(jax.random.key(0))
    if graph.owner is not None and "partition" not in given:
        owner, number, name = graph.owner, None, "given with the data"
    else:
        number, rule = (given.get(name, OPTIONS[name].default) for name in ("num_clients", "partition"))
        owner = registry.owners(rule, of_partition, {"x": graph.x, "y": labels_of(graph)}, number, graph)
        name = rule if isinstance(rule, str) else _by_name.name_of(rule)
    cut = graphs.cut(graph, owner)
    graph, split = _with_split(of_split, graph, np.asarray(owner), given, rules)
    train, validation, test, _ = graphs.subgraphs(graph, owner, num_clients=number)
    messages.note(f"{graph}, partition {name}: {cut}")
    if without := int(np.sum(train.size == 0)):
        messages.warn(
            messages.DoubtfulComparison,
            f"compare: {without} of {len(train.size)} clients have no training node, so they never train, and their "
            "personal models are tested untrained",
            "Give fewer clients, or more training nodes, as by test=0.2 with validation=0.2",
        )
    values = {"train": train, "test": test} | ({} if validation is None else {"validation": validation})
    facts = {"partition": f"{name}, the same for all seeds, and cuts {cut.edges:,} edges", "split": split}
    used = {"partition"} if validation is None else {"partition", "validation"}
    return Posed(values, {name: given[name] for name in given.keys() & used}, facts)


def _with_split(
    key: jax.Array, graph: graphs.Graph, owner: np.ndarray, given: Values, rules: OnGraph
) -> tuple[graphs.Graph, str]:
    """The graph with its own split or a random one, and words for it."""
    shares = {name: given[name] for name in ("validation", "test") if given.get(name) is not None}
    if rules.split == "own" and _keeps_split(graph, given):
        return _completed(graph, given), "as in the data"
    test = shares.get("test", _SHARE)
    validation = shares.get("validation", min(test, 2 * (1 - test) / 3))
    groups, where = None, ""
    if rules.split == "by class" and graph.y.dtype.kind != "f":
        groups, where = owner * (int(graph.y.max()) + 1) + graph.y, " of each class at each client"
    elif rules.split != "random":
        groups, where = owner, " at each client"
    text = f"once at random, with {100 * validation:.3g} % for validation and {100 * test:.3g} % for the test{where}"
    return graphs.split(key, graph, validation=validation, test=test, groups=groups), text


def _keeps_split(graph: graphs.Graph, given: Values) -> bool:
    return given["test"] is None and (graph.train is not None or graph.test is not None)


def _completed(graph: graphs.Graph, given: Values) -> graphs.Graph:
    """A missing training or test part gets the examples in no part. A share to validate on replaces that part."""
    parts: Values = {"train": graph.train, "validation": graph.validation, "test": graph.test}
    rest = np.setdiff1d(np.flatnonzero(graph.is_labelled), np.concatenate([x for x in parts.values() if x is not None]))
    for name in ("train", "test"):
        if parts[name] is None:
            messages.note(f"The graph has no part '{name}', so that takes the {len(rest):,} examples that are in none.")
            parts[name] = rest
        if not graph.is_labelled[parts[name]].any():
            raise ValueError(f"compare: the graph's part '{name}' has no labels. Give test=0.4 to draw a new split.")
    return dataclasses.replace(graph, **parts | ({} if given.get("validation") is None else {"validation": None}))
