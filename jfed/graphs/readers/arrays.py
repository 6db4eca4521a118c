"""Checks and cleans the arrays of a graph; every reader ends here.

Notation: V nodes, F features, E edges, G graphs.
"""

import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np

from jfed import messages
from jfed._training import _labels
from jfed.data import _classes
from jfed.graphs.graph import Graph
from jfed.graphs.readers import _common

HIGHEST_DEGREE = 127  # higher degrees share its column of the one-hot features


def from_arrays(
    x: Any,
    y: Any,
    edges: Any,
    *,
    graph_of: Any = None,
    train: Any = None,
    validation: Any = None,
    test: Any = None,
    owner: Any = None,
    classes: Sequence[str] = (),
    clients: Sequence[str] = (),
    names: Sequence[str] = (),
) -> Graph:
    """Makes an undirected, unweighted graph of arrays, lists or tensors.

    Repeated edges and self-loops are dropped, one-way edges become undirected, and isolated nodes stay; a note counts
    them. The limits are 2^28 feature values and 50 million listed edges.

    >>> from_arrays(np.eye(3), [0, 1, -1], [(0, 1), (2, 1)])
    Graph(3 nodes, 2 edges, 3 features)

    Args:
      x: [V, F] features, dense or sparse; None gives one-hot degrees, capped at 127.
      y: [V] or [G] labels. Integers and words are classes, and floats are regression targets. A negative integer, NaN,
        None or "" means no label, but integers that are all -1 or 1 are two classes.
      edges: [E, 2] or [2, E] node numbers from 0, or a sparse [V, V] matrix of scipy. Each row of [2, 2] is an edge.
      graph_of: [V] the graph of each node, if whole graphs are the examples; nodes are sorted by it.
      train: the training examples, as a mask or as their numbers.
      validation: the validation examples, likewise.
      test: the test examples, likewise. The three parts must not overlap.
      owner: [V] or [G] the client of each example, as a number or a name; without `clients`, they are numbered
        in ascending order.
      classes: the names of the classes 0, 1, ...
      clients: the names of the clients 0, 1, ...
      names: the id of each node in its source.

    Returns:
      The graph.
    """
    split = {"train": train, "validation": validation, "test": test}
    return build(
        "from_arrays",
        x,
        y,
        edges,
        graph_of=graph_of,
        split=split,
        owner=owner,
        classes=classes,
        clients=clients,
        names=names,
    )


def build(
    where: Any,
    x: Any,
    y: Any,
    edges: Any,
    *,
    graph_of: Any = None,
    split: dict[str, Any] | None = None,
    owner: Any = None,
    classes: Sequence[str] = (),
    clients: Sequence[str] = (),
    names: Sequence[str] = (),
) -> Graph:
    """Does the work of `from_arrays` for a reader, with its arguments.

    Args:
      where: the source, with which messages start.
      x: the features.
      y: the labels.
      edges: their two ends.
      graph_of: the graph of each node.
      split: "train", "validation" and "test", if there are any.
      owner: the client of each example.
      classes: their names.
      clients: their names.
      names: of the nodes.

    Returns:
      The checked and cleaned graph.
    """
    y, classes = _labels_of(where, y, classes)
    if graph_of is not None:
        graph_of = _common.indices(where, "graph_of", _column(where, "graph_of", graph_of), len(y), of="graphs")
    nodes = len(y if graph_of is None else graph_of)
    if len(names) not in (0, nodes):
        raise ValueError(
            f"{where}: there are {len(names):,} names for {nodes:,} nodes. Give exactly one name for each node."
        )
    x = None if x is None else _features(where, x, nodes)
    edges = _pairs(where, edges, nodes)
    parts = _split(where, split or {}, len(y))
    if owner is not None:
        owner, clients = _owners(where, owner, clients, len(y))
    if graph_of is not None:
        _check_graphs(where, graph_of, edges, len(y))
        if (np.diff(graph_of) < 0).any():
            order = np.argsort(graph_of, kind="stable")
            graph_of, edges = graph_of[order], np.argsort(order)[edges]
            names = (np.asarray(names)[order] if len(names) else order).tolist()
            x = None if x is None else x[order]

    edges, counts = _cleaned(edges, nodes)
    degrees = np.bincount(edges[:, 0], minlength=nodes) + np.bincount(edges[:, 1], minlength=nodes)
    counts["isolated nodes kept"] = int((degrees == 0).sum())
    if graph_of is not None:
        counts["graphs without edges"] = int((np.bincount(graph_of, degrees) == 0).sum())
    if found := [f"{what}: {count:,}" for what, count in counts.items() if count]:
        messages.note(f"{where}: {'; '.join(found)}.")
    if x is None or not x.shape[1]:
        x = _common.one_hot(where, np.minimum(degrees, HIGHEST_DEGREE))
        messages.note(
            f"{where}: the nodes have no features, so their one-hot encoded degrees (0 to {x.shape[1] - 1}) are used "
            "as features."
        )
    classes, clients, names = (tuple(map(str, words)) for words in (classes, clients, names))
    return Graph(x, y, edges, graph_of, owner=owner, classes=classes, clients=clients, names=names, **parts)


def _column(where: Any, name: str, value: Any, fix: str = "give only one of its columns") -> np.ndarray:
    """An array [N], of one that is [N] or [N, 1]."""
    values = _common.array(where, name, value)
    if not values.ndim:
        raise ValueError(f"{where}: {name} is {value!r:.40}, but it must be an array or a list.")
    if values.size != len(values):
        raise ValueError(
            f"{where}: {name} has the shape {values.shape}, but it must have a single value in each row; {fix}."
        )
    if values.dtype.kind == "U":  # numpy has spelled any NaN among the words of a list as "nan"
        values = np.array(value, object)
    return values.reshape(-1)


def _labels_of(where: Any, y: Any, classes: Sequence[str]) -> tuple[np.ndarray, Sequence[str]]:
    y = _column(
        where, "y", y, "give y.argmax(1) if the labels are one-hot, or a single column if the data are multi-label"
    )
    is_given = ~_labels.gaps(y)
    if not is_given.any():
        raise ValueError(f"{where}: all labels in y are missing. Give a label to at least one example.")
    if y.dtype.kind == "O":
        given = np.array(y[is_given].tolist())
        y = np.zeros(len(y), given.dtype)
        y[is_given] = given
    if y.dtype.kind not in "biuf":
        if len(classes):
            raise ValueError(f"{where}: y already contains the names of the classes. Remove classes=.")
        return _common.numbered(y, is_given)
    if y.dtype.kind == "f" and not len(classes):
        if (np.abs(y) > np.finfo(np.float32).max).any():
            raise ValueError(
                f"{where}: y has a value that is infinite in float32. Scale the targets down, or write NaN for a "
                "missing label."
            )
        if (y[is_given] % 1 == 0).all():
            messages.note(
                f"{where}: the labels are floats, so they are used as regression targets. For classification, give "
                "them as integers."
            )
        return np.where(is_given, y, np.nan).astype(np.float32), ()
    if not len(classes) and y.dtype.kind == "i":
        if names := _classes.signed(_common.numbered(y, is_given)[1]):
            messages.note(f"{where}: the labels {names!r:.100} become the classes 0 to {len(names) - 1}.")
            return _common.numbered(y, is_given & np.isin(y, [*map(int, names)]))
    is_given &= y >= 0
    numbers = np.full(len(y), -1, np.int32)
    numbers[is_given] = _common.indices(where, "y", y[is_given].astype(float), len(classes) or 2**31 - 1, of="classes")
    return numbers, classes


def _features(where: Any, x: Any, nodes: int) -> np.ndarray:
    x = x if hasattr(x, "shape") else _common.array(where, "x", x)
    if len(x.shape) not in (1, 2) or x.shape[0] != nodes:
        fix = (
            "Give each node one row in x and one label in y (-1 if it has none); if y labels whole graphs, give "
            "each node one entry in graph_of= instead"
        )
        raise ValueError(
            f"{where}: x has the shape {tuple(x.shape)}, but must have the shape ({nodes}, features). {fix}."
        )
    _common.check_features(where, nodes, x.shape[1] if len(x.shape) == 2 else 1)
    try:
        with np.errstate(over="ignore"):
            x = _common.array(where, "x", x.astype(np.float32) if _common.is_sparse(x) else x)
            x = np.ascontiguousarray(x, np.float32).reshape(nodes, -1)
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"{where}: x has values that are not numbers. Encode them as numbers, or use graphs.read_tables, which "
            "encodes text columns."
        ) from error
    is_finite = np.isfinite(x).all(axis=1)
    if not is_finite.all():
        raise ValueError(
            f"{where}: node {is_finite.argmin()} has a NaN or infinite feature (counting the nodes from 0). Replace "
            "that value with a finite number."
        )
    return x


def _pairs(where: Any, edges: Any, nodes: int) -> np.ndarray:
    """The edges as they are listed, int32 [E, 2]."""
    if _common.is_sparse(edges):
        if edges.shape != (nodes, nodes):
            raise ValueError(
                f"{where}: the adjacency matrix has the shape {edges.shape}, but there are {nodes} nodes. Give a "
                f"matrix of the shape {nodes, nodes}."
            )
        _common.check_edges(where, edges.nnz)
        matrix = edges.tocoo()
        if not np.isin(matrix.data, (0, 1)).all():
            _common.note_unused(where, ["the values of the adjacency matrix"])
        edges = np.column_stack(matrix.nonzero())
    edges = _common.array(where, "edges", edges)
    if not edges.size:
        return np.zeros((0, 2), np.int32)
    if edges.ndim != 2 or 2 not in edges.shape:
        fix = (
            "Give one pair of nodes for each edge, without weights, or pass an adjacency matrix as "
            "scipy.sparse.csr_array(adjacency)"
        )
        raise ValueError(f"{where}: edges has the shape {edges.shape}, not [E, 2] or [2, E]. {fix}.")
    _common.check_edges(where, edges.size // 2)
    return _common.indices(where, "edges", edges if edges.shape[1] == 2 else edges.T, nodes)


def _cleaned(edges: np.ndarray, nodes: int) -> tuple[np.ndarray, dict[str, int]]:
    """Returns each edge once, sorted, and the counts of what was unusual."""
    source, target = edges.T
    # One integer for each edge, with the direction in its last bit: a single sort finds repeats and reverses.
    keys = np.minimum(source, target).astype(np.int64) * nodes + np.maximum(source, target)
    keys <<= 1
    keys += source > target
    keys = keys[source != target]
    keys.sort()
    listed = len(keys)
    keys = _without_repeats(keys)
    directed = len(keys)
    keys >>= 1
    keys = _without_repeats(keys)
    both_ways = directed - len(keys)
    counts = {
        "repeated edges dropped": listed - directed,
        "one-way edges made undirected": len(keys) - both_ways if both_ways else 0,
        "self-loops dropped": len(edges) - listed,
    }
    cleaned = np.empty((len(keys), 2), np.int32)
    np.divmod(keys, nodes, out=(cleaned[:, 0], cleaned[:, 1]))
    return cleaned, counts


def _without_repeats(ascending: np.ndarray) -> np.ndarray:
    is_first = np.ones(len(ascending), bool)
    is_first[1:] = ascending[1:] != ascending[:-1]
    return ascending[is_first]


def _check_graphs(where: Any, graph_of: np.ndarray, edges: np.ndarray, graphs: int) -> None:
    sizes = np.bincount(graph_of, minlength=graphs)
    if not sizes.all():
        raise ValueError(
            f"{where}: graph {sizes.argmin()} has a label but no nodes (counting the graphs from 0). Add its nodes, or "
            "remove its label and renumber the later graphs."
        )
    crosses = graph_of[edges[:, 0]] != graph_of[edges[:, 1]]
    if crosses.any():
        fix = (
            "Remove this edge, or number the nodes consecutively across all graphs instead of restarting in each graph"
        )
        edge = edges[crosses.argmax()].tolist()
        raise ValueError(f"{where}: the edge {edge}, with nodes counted from 0, joins two graphs. {fix}.")


def _split(where: Any, split: dict[str, Any], examples: int) -> dict[str, np.ndarray]:
    parts = {name: _part(where, name, part, examples) for name, part in split.items() if part is not None}
    for one, other in itertools.combinations(sorted(parts), 2):
        shared = np.intersect1d(parts[one], parts[other])
        if len(shared):
            raise ValueError(
                f"{where}: the splits {one} and {other} overlap, since both contain example {shared[0]}. Put each "
                "example in at most one split."
            )
    return parts


def _part(where: Any, name: str, part: Any, examples: int) -> np.ndarray:
    part = _column(where, name, part, "if it has a column for each of several splits, choose one, as in mask[:, 0]")
    if part.dtype == bool or len(part) == examples > 2 and np.isin(part, (0, 1)).all():
        if len(part) != examples:
            raise ValueError(
                f"{where}: the mask {name} has {len(part):,} entries, but y has {examples:,}. Give the mask one entry "
                "for each example."
            )
        part = np.flatnonzero(part)
    numbers = np.unique(_common.indices(where, name, part, examples, of="examples"))
    if len(numbers) < len(part):
        raise ValueError(
            f"{where}: {name} lists an example more than once. List each index only once, or give a boolean mask with "
            f"{examples:,} entries."
        )
    return numbers


def _owners(where: Any, owner: Any, clients: Sequence[str], examples: int) -> tuple[np.ndarray, Sequence[str]]:
    owner = _column(where, "owner", owner)
    is_given = ~_labels.gaps(owner)
    if len(owner) != examples:
        raise ValueError(
            f"{where}: owner has {len(owner):,} entries, but y has {examples:,}. Give exactly one client for each "
            "entry of y."
        )
    if not is_given.all():
        raise ValueError(f"{where}: example {is_given.argmin()} has no client. Give each example exactly one client.")
    if len(clients):
        return _common.indices(where, "owner", owner, len(clients), of="clients"), clients
    return _common.numbered(np.array(owner.tolist()), is_given)
