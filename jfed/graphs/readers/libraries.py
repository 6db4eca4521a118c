"""Converts the graphs of PyTorch Geometric (PyG) and networkx, without importing either."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed.graphs.graph import Graph
from jfed.graphs.readers import _common, arrays

_PYG = "torch_geometric.data"


def is_pyg(source: Any) -> bool:
    """Whether a value is a graph or dataset of PyG, or a list that starts with one."""
    return _common.is_a(_first(source), _PYG, "Data", "HeteroData", "Dataset")


def is_networkx(source: Any) -> bool:
    """Whether a value is a graph of networkx, or a list that starts with one."""
    return _common.is_a(_first(source), "networkx", "Graph")


def from_pyg(data: Any) -> Graph:
    """Converts a `Data`, a `Batch`, or a dataset or list of `Data`, from `x`, `y`, `edge_index` and the masks.

    If each graph has one label, the graphs are the examples. Otherwise the nodes are, and several graphs are joined.
    """
    where = "from_pyg"
    if _common.is_a(data, _PYG, "Batch"):
        data = data.to_data_list()
    graphs = list(data) if isinstance(data, list | tuple) or _common.is_a(data, _PYG, "Dataset") else [data]
    if not graphs:
        raise ValueError(f"{where}: this {type(data).__name__} is empty. Give at least one PyTorch Geometric graph.")
    for graph in graphs:
        _check_pyg(graph)
    sizes = [graph.num_nodes for graph in graphs]
    _common.check_features(where, sum(sizes), graphs[0].num_node_features)
    _common.check_edges(where, sum(graph.edge_index.numel() for graph in graphs) // 2)
    keys = {key for graph in graphs for key in graph.to_dict()}
    _common.note_unused(where, {key for key in keys if key.startswith("edge_") and key != "edge_index"})
    _common.note_unused(where, keys & {"pos"}, "node positions")

    def joined(key: str) -> np.ndarray:
        parts = [np.atleast_1d(_common.array(where, key, graph[key])) for graph in graphs if key in graph]
        if len(parts) < len(graphs):
            raise ValueError(f"{where}: only some graphs have the attribute {key}. Set it on every graph.")
        if len({part.shape[1:] for part in parts}) > 1:
            raise ValueError(
                f"{where}: the graphs differ in the number of columns of {key}. Give it the same number of columns in "
                "every graph."
            )
        return np.concatenate(parts)

    rows = [math.prod(np.shape(graph.y)[:1]) for graph in graphs]
    are_examples = set(rows) == {1}
    if not are_examples and rows != sizes:
        raise ValueError(
            f"{where}: the length of y is neither the number of nodes nor 1. Give one label for each node, or one "
            "label for each graph."
        )
    edges = [_common.array(where, "edge_index", graph.edge_index).T for graph in graphs]
    split = {part: joined(key) for part, key in _common.split_keys(keys).items() if len(graphs) == 1 or "mask" in key}
    graph_of = np.repeat(np.arange(len(graphs)), sizes) if are_examples else None
    x = joined("x") if "x" in keys else None
    return arrays.build(where, x, joined("y"), _union(where, edges, sizes), graph_of=graph_of, split=split)


def from_networkx(
    graph_or_list: Any, *, label: str = "y", features: str | Sequence[str] | None = None, client: str | None = None
) -> Graph:
    """Converts graphs of networkx, also directed ones and multigraphs; nodes keep their order.

    Args:
      graph_or_list: one graph with labelled nodes, or a list. The graphs of a list are the examples if they have the
        label in `graph.graph`; otherwise they are joined.
      label: the attribute to predict; an example without it is unlabelled.
      features: node attributes that are numbers or vectors; by default "x", or without it one-hot degrees.
      client: the attribute that names the client of each example.

    Returns:
      The graph, with the split that attributes such as `train_mask` give.
    """
    where = "from_networkx"
    is_list = isinstance(graph_or_list, list | tuple)
    graphs = list(graph_or_list) if is_list else [graph_or_list]
    if not graphs:
        raise ValueError(f"{where}: the list of graphs is empty. Give at least one networkx graph.")
    if others := [graph for graph in graphs if not _common.is_a(graph, "networkx", "Graph")]:
        raise ValueError(
            f"{where}: a {type(others[0]).__name__} is not a networkx graph. Give a networkx graph, or a list of such "
            "graphs."
        )
    _common.check_edges(where, sum(graph.number_of_edges() for graph in graphs))
    ids = [node for graph in graphs for node in graph]
    nodes = [attributes for graph in graphs for attributes in graph.nodes.values()]
    are_examples = is_list and any(label in graph.graph for graph in graphs)
    examples = [graph.graph for graph in graphs] if are_examples else nodes
    keys, node_keys = set().union(*examples), set().union(*nodes)
    for option, key in (("label", label), ("client", client)):
        if key is not None and key not in keys:
            holder = "graph" if are_examples else "node"
            fix = f", or give {option}= with one of {sorted(map(str, keys))!r:.200}" if keys else ""
            raise ValueError(
                f"{where}({option}={key!r}): no {holder} has an attribute of this name. Store the {option} of each "
                f"{holder} in this attribute{fix}."
            )
    chosen = list((node_keys - {label}) & {"x"}) if features is None else _validate.listed(features)
    if label in chosen and not are_examples:
        raise ValueError(f"{where}: {label!r} is the label, so it cannot also be a feature. Remove it from features=.")
    x = np.hstack([_attribute(ids, nodes, key) for key in chosen]) if chosen else None
    masks = _common.split_keys(keys)
    if unused := node_keys - {label, client, *chosen, *masks.values()}:
        messages.note(
            f"{where}: the node attributes {sorted(map(str, unused))!r:.200} are not used. To use them as features, "
            "list them in graphs.from_networkx(graph, features=[...])."
        )
    _common.note_unused(
        where, {key for graph in graphs for *_, attributes in graph.edges(data=True) for key in attributes}
    )
    sizes = [len(graph) for graph in graphs]
    return arrays.build(
        where,
        x,
        [example.get(label) for example in examples],
        _union(where, [_numbered_edges(graph) for graph in graphs], sizes),
        graph_of=np.repeat(np.arange(len(graphs)), sizes) if are_examples else None,
        split={part: [bool(example.get(key)) for example in examples] for part, key in masks.items()},
        owner=None if client is None else [example.get(client) for example in examples],
        names=() if ids == list(range(len(ids))) else [str(node) for node in ids],
    )


def _first(source: Any) -> Any:
    return source[0] if isinstance(source, list | tuple) and source else source


def _check_pyg(graph: Any) -> None:
    if _common.is_a(graph, _PYG, "HeteroData"):
        raise ValueError(
            "from_pyg: jfed cannot read HeteroData, which has several types of nodes or edges. Pass "
            "data.to_homogeneous() instead."
        )
    if not _common.is_a(graph, _PYG, "Data"):
        raise ValueError(
            f"from_pyg: a {type(graph).__name__} is not a PyTorch Geometric graph. Give a Data, a Batch, or a dataset "
            "or list of Data."
        )
    if graph.edge_index is None:
        raise ValueError(
            "from_pyg: a graph has no edge_index. Set this attribute, or load the data without the transform "
            "ToSparseTensor, which removes it."
        )
    if graph.edge_index.numel() and (graph.edge_index.ndim != 2 or len(graph.edge_index) != 2):
        raise ValueError(
            f"from_pyg: edge_index has the shape {tuple(graph.edge_index.shape)}, but must have the shape [2, number "
            "of edges]. Transpose it if each row is an edge."
        )
    if graph.y is None:
        raise ValueError(
            "from_pyg: a graph has no labels. Set its attribute y to the labels of its nodes, or to the label of the "
            "graph."
        )


def _union(where: str, edges: list[np.ndarray], sizes: list[int]) -> np.ndarray:
    """Joins the edges of graphs, each of which numbers its nodes from 0."""
    shifted, start = [], 0
    for own, size in zip(edges, sizes, strict=True):
        shifted.append(_common.indices(where, "an edge", own.reshape(-1, 2), size) + start)
        start += size
    return np.concatenate(shifted)


def _numbered_edges(graph: Any) -> np.ndarray:
    number = {node: i for i, node in enumerate(graph)}
    return np.fromiter((number[node] for edge in graph.edges() for node in edge), np.int32)


def _attribute(ids: list[Any], nodes: list[dict], key: str) -> np.ndarray:
    """The values of a node attribute, [V, width]."""
    where, rows = "from_networkx", []
    for node, attributes in zip(ids, nodes, strict=True):
        if key not in attributes:
            raise ValueError(
                f"{where}: node {node!r:.60} has no attribute {key!r}. Set this attribute on every node, or give "
                "features= without it."
            )
        rows.append(_common.array(where, key, attributes[key]).ravel())
        _common.check_features(where, len(nodes), len(rows[-1]))
    return _common.array(where, repr(key), rows)
