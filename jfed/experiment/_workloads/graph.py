"""The workload of a graph: its features are prepared, and its nodes or whole graphs become examples.

The nodes of one graph are cut and split once, for all seeds, since a program holds its graph. Whole graphs are
partitioned like any other examples.
"""

import dataclasses
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import data, declare, graphs, messages
from jfed._base import _validate
from jfed._jax.equality import arrays
from jfed._training._linked import are_nodes, store_of
from jfed.core import Population, Tree
from jfed.experiment import _by_name, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import examples, fitting, graph_features, objective
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.workload import Facts, Outline, Workload
from jfed.experiment.options import OPTIONS, STANDARDISE
from jfed.experiment.protocols import OnGraph
from jfed.graphs.clients import _in_store
from jfed.graphs.partition import labels_of

_PREPARED = (
    "the saved model would contain statistics of the features of the training nodes without noise. Scale the graph's "
    "`x` yourself, give standardise=False, and use no protocol that normalises features."
)
_OF_DATA = ("train", "test", "validation", "partition", "num_clients", *STANDARDISE)
_SHARE = 0.4  # of the nodes to test on, and to validate on
_HELD_OUT = 0.2  # of whole graphs
_LARGE = 1000  # a feature that usual learning rates do not suit


class Split(NamedTuple):
    """A graph as examples."""

    parts: Values  # to train, test and validate on, in place of the options of these names
    used: Values  # the options that have made them, and so do not apply again
    facts: Facts
    features: graph_features.Preparation | None = None


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class OfGraph(examples.Examples):
    """Examples that lie in a graph."""

    split: Split

    def pooled(self) -> Workload:
        """Central training sees the edges between clients, unless these would let in a client that is left out."""
        options, clients = self.request.options, self.clients
        if options.get("forget") is not None or options.get("hold_out") is not None:
            return super().pooled()
        uncut = {name: graphs.uncut(getattr(clients, name)) for name in ("train", "test", "validation")}
        return self.with_clients(pooled=True, **uncut)

    def defaults(self, declared: declare.Method) -> Values:
        """On nodes a batch is a whole client."""
        if self.unit != "nodes":
            return {}
        sizes = examples.first_examples(self.clients.train).size
        most = int(np.sum(sizes) if self.clients.pooled else np.max(sizes))
        return {"batch_size": most, "chunk_size": most}

    def by_name(self) -> Values:
        """Adds the options that the graph has used up."""
        return super().by_name() | self.split.used

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Adds the graph's size, preparation, partition and split."""
        facts = super().caption(facts, outline) | self.split.facts
        if self.unit != "nodes":
            return facts
        if "batch_size" not in outline.chosen:
            facts["batch_size"] = "all training nodes of a client"
        if self.clients.pooled and outline.tested != "function" and store_of(self.clients.first_examples()).parts == 1:
            facts["tested"] = "the global model with all edges"
        return facts

    def fields_of_cell(self) -> Values:
        """Adds the split."""
        return super().fields_of_cell() | {"graph": self.split}


def kind_of(train: Any) -> str:
    """What the examples of some data are: "nodes", "graphs", or "" if neither."""
    if isinstance(train, graphs.Graph):
        return "nodes" if train.graph_of is None else "graphs"
    return "" if store_of(train) is None else "nodes" if are_nodes(train) else "graphs"


def workload(request: Request, rules: OnGraph) -> OfGraph:
    """Makes the workload whose `train` is a graph, or lies in one; `rules` are those of its protocol."""
    options, split = request.options, Split({}, {}, {})
    is_whole = isinstance(options["train"], graphs.Graph)
    if is_whole:
        of_data = {name: options[name] for name in _OF_DATA if name in options}
        split = request.memo.once(("graph", of_data), lambda: _split(of_data, rules))  # a partition may take minutes
    options = {name: x for name, x in options.items() if name not in split.used} | split.parts
    if are_nodes(options["train"]):
        if options.get("clients_per_domain") not in (None, 1):
            raise ValueError(
                "compare(clients_per_domain=...): several clients cannot share a subgraph. Leave out "
                "clients_per_domain, and raise num_clients instead."
            )
        if not isinstance(options["train"], Population):
            raise ValueError(
                "compare(train): these nodes are not divided into clients. Give the whole graph, or the population "
                "graphs.subgraphs(graph, owner).train."
            )
    request, standardises = request._replace(options=options), objective.standardises(split.used)
    if is_whole and (rules.normalised or standardises):
        split = _prepared(request, split, normalise=rules.normalised, standardise=standardises)
    plain = examples.workload(request._replace(options=options | split.parts))
    if split.features is not None:
        plain = dataclasses.replace(plain, clients=fitting.with_one_split(plain.clients, request))
    fields: Values = vars(plain) | {
        "blueprint": plain.blueprint._replace(features=split.features and split.features._asdict()),
        "reads": plain.reads | split.used.keys(),
        "name": request.data.name,
        "unit": rules.examples,
        "needs_local_only": True,
        "exposes": plain.exposes or _PREPARED * (split.features is not None),
    }
    return OfGraph(**fields, split=split)


def _prepared(request: Request, split: Split, **steps: bool) -> Split:
    """The split whose features are scaled by the statistics of the nodes, or of the graphs, that train."""
    store = store_of(split.parts["train"])
    ids = np.sort(fitting.trained_on(examples.clients_of(request.options), request)["x"].ids)

    def make() -> Split:
        nodes = ids if store.of_nodes else np.flatnonzero(np.isin(store.part, ids))
        x, features = graph_features.prepared(store.graph.x, nodes, **steps)
        prepared = store.with_features(x)
        return split._replace(parts=_in_store(split.parts, lambda _: prepared), features=features)

    return request.memo.once(("prepared", store, arrays.checksum(ids)), make)


def _split(options: Values, rules: OnGraph) -> Split:
    for name in ("test", "validation"):
        if options.get(name) is not None and not (isinstance(options[name], float) and 0 < options[name] < 1):
            raise ValueError(
                f"compare({name}={_validate.shown(options[name])}): for a graph it must be a share between 0 and 1. "
                f"Give a share such as 0.4, or leave out {name} to use the default split."
            )
    graph, standardises = options["train"], objective.standardises(options)
    graph = graphs.largest_component(graph) if rules.largest_component else graph
    flags = {name: options[name] for name in STANDARDISE if name in options}
    if max(graph.x.max(), -graph.x.min()) > _LARGE and not (flags or rules.normalised):
        messages.note(f"Some node features exceed {_LARGE} in magnitude. Give standardise=True if training diverges.")
    split = _of_nodes(graph, options, rules) if graph.graph_of is None else _of_graphs(graph, options)
    steps = {
        "its largest component": rules.largest_component,
        "row-normalised features": rules.normalised,
        "features standardised over the training nodes": standardises,
        f"{len(graph.x):,} nodes and {len(graph.edges):,} edges": True,
    }
    facts = split.facts | {"graph": ", ".join(text for text, applies in steps.items() if applies)}
    return Split(split.parts, split.used | flags, facts)


def _of_graphs(graph: graphs.Graph, options: Values) -> Split:
    whole = graphs.examples(graph)
    clients = 0 if graph.owner is None else int(graph.owner.max()) + 1

    def part(ids: Any) -> Tree:
        ids = ids[graph.is_labelled[ids]]
        rows = jax.tree.map(lambda x: x[ids], whole)
        if graph.owner is None or "partition" in options or options.get("num_clients", clients) != clients:
            return rows
        return data.by_owner(rows, graph.owner[ids], num_clients=clients, allow_empty=True)

    if not _keeps_split(graph, options):
        return Split({"train": part(np.arange(len(graph.y))), "test": options["test"] or _HELD_OUT}, {}, {})
    graph = _completed(graph, options)
    parts = {"train": part(graph.train), "test": part(graph.test)}
    if graph.validation is not None and len(graph.validation):
        parts["validation"] = part(graph.validation)
    return Split(parts, {}, {})


def _of_nodes(graph: graphs.Graph, options: Values, rules: OnGraph) -> Split:
    of_partition, of_split = jax.random.split(jax.random.key(0))
    if graph.owner is not None and "partition" not in options:
        owner, number, name = graph.owner, None, "given with the data"
    else:
        number, rule = (options.get(name, OPTIONS[name].default) for name in ("num_clients", "partition"))
        seen = graphs.normalised(graph) if rules.normalised else graph  # by a partition, which is no part of training
        seen = graphs.standardised(seen) if objective.standardises(options) else seen
        owner = registry.owners(rule, of_partition, {"x": seen.x, "y": labels_of(graph)}, number, seen)
        name = rule if isinstance(rule, str) else _by_name.name_of(rule)
    cut = graphs.cut(graph, owner)
    graph, split = _with_split(of_split, graph, np.asarray(owner), options, rules)
    train, validation, test, _ = graphs.subgraphs(graph, owner, num_clients=number)
    messages.note(f"{graph}, partition {name}: {cut}")
    if without := int(np.sum(train.size == 0)):
        messages.warn(
            messages.DoubtfulComparison,
            f"compare: {without} of {len(train.size)} clients have no training node, so they never train, and their "
            "personal models are tested untrained",
            f"{'Leave' if number is None else 'Lower num_clients, or leave'} more nodes for training, as with test=0.2 "
            "and validation=0.2",
        )
    parts = {"train": train, "test": test} | ({} if validation is None else {"validation": validation})
    facts = {"partition": f"{name}, the same for all seeds, and cuts {cut.edges:,} edges", "split": split}
    used = {"partition"} if validation is None else {"partition", "validation"}
    return Split(parts, {name: options[name] for name in options.keys() & used}, facts)


def _with_split(
    key: jax.Array, graph: graphs.Graph, owner: np.ndarray, options: Values, rules: OnGraph
) -> tuple[graphs.Graph, str]:
    """The graph with its own split or a random one, and words for it."""
    shares = {name: options[name] for name in ("validation", "test") if options.get(name) is not None}
    if rules.split == "own" and _keeps_split(graph, options):
        return _completed(graph, options), "as in the data"
    test = shares.get("test", _SHARE)
    validation = shares.get("validation", min(test, 2 * (1 - test) / 3))
    groups, where = None, ""
    if rules.split == "by class" and graph.y.dtype.kind != "f":
        groups, where = owner * (int(graph.y.max()) + 1) + graph.y, " of each class at each client"
    elif rules.split != "random":
        groups, where = owner, " at each client"
    text = f"once at random, with {100 * validation:.3g} % for validation and {100 * test:.3g} % for the test{where}"
    return graphs.split(key, graph, validation=validation, test=test, groups=groups), text


def _keeps_split(graph: graphs.Graph, options: Values) -> bool:
    return options["test"] is None and (graph.train is not None or graph.test is not None)


def _completed(graph: graphs.Graph, options: Values) -> graphs.Graph:
    """A missing training or test part gets the examples in no part. A share to validate on replaces that part."""
    parts: Values = {"train": graph.train, "validation": graph.validation, "test": graph.test}
    rest = np.setdiff1d(np.flatnonzero(graph.is_labelled), np.concatenate([x for x in parts.values() if x is not None]))
    for name in ("train", "test"):
        if parts[name] is None:
            messages.note(
                f"The graph has no '{name}' split, so the {len(rest):,} labelled examples that are in no split are "
                f"used as '{name}'."
            )
            parts[name] = rest
        if not graph.is_labelled[parts[name]].any():
            raise ValueError(
                f"compare: the graph's split '{name}' has no labels. Give test=0.4 to draw a new split from the "
                "labelled examples."
            )
    if options.get("validation") is not None:
        parts["validation"] = None
    return dataclasses.replace(graph, **parts)
