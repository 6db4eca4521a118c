"""Graphs of arrays and of networkx."""

import numpy as np
import pytest
from scipy import sparse

from jfed.graphs import readers

GOOD = {"x": np.eye(4), "y": [0, 1, 0, 1], "edges": [(0, 1), (2, 1), (2, 3)]}


def made(**changes):
    return readers.from_arrays(**GOOD | changes)


def test_every_form_of_edges_gives_the_sorted_set_of_pairs():
    nodes = 70_000  # whose square int32 does not hold
    edges = np.random.default_rng(0).integers(nodes - 20, nodes, (200, 2), np.int32)
    expected = sorted({(min(a, b), max(a, b)) for a, b in edges.tolist() if a != b})
    for form in (edges, edges.T, edges.astype(float), sparse.coo_array((np.ones(200), edges.T), (nodes, nodes))):
        np.testing.assert_array_equal(readers.from_arrays(np.ones(nodes), np.zeros(nodes, int), form).edges, expected)
    assert made(edges=[(0, 1), (2, 3)]).edges.tolist() == [[0, 1], [2, 3]]


def test_one_note_counts_what_is_unusual(capsys):
    made()
    made(edges=[(0, 1), (1, 0), (2, 3), (3, 2)])
    assert not capsys.readouterr().err
    made(edges=[(0, 1), (0, 1), (0, 1), (1, 0), (1, 2), (3, 3)])
    counts = "dropped: 2; one-way edges made undirected: 1; self-loops dropped: 1; isolated nodes kept: 1."
    assert counts in capsys.readouterr().err


def test_nodes_without_features_get_capped_degrees():
    star = readers.from_arrays(None, [0] * 200, [(0, i) for i in range(1, 199)])
    assert star.x.argmax(1).tolist() == [127, *[1] * 198, 0]


@pytest.mark.parametrize(
    "y, expected",
    [
        ([-1, 1, 1, -1], [0, 1, 1, 0]),
        ([0, -100, None, 2], [0, -1, -1, 2]),
        (["b", np.nan, "a", ""], [1, -1, 0, -1]),
        ([0.5, None, -1, 2], [0.5, np.nan, -1, 2]),
        ([[True], [False]] * 2, [1, 0, 1, 0]),
    ],
)
def test_labels_become_classes_or_targets(y, expected):
    np.testing.assert_array_equal(made(y=y).y, expected)


def test_a_split_may_be_masks_or_numbers():
    graph = made(train=[0, 0, 1, 1], validation=[True, False, False, False], test=[1])
    assert [part.tolist() for part in (graph.train, graph.validation, graph.test)] == [[2, 3], [0], [1]]


@pytest.mark.parametrize(
    "changes, message",
    [
        ({"edges": [(1, 4)]}, "4, outside 0 to 3"),
        ({"edges": [(-1, 2)]}, "outside"),
        ({"edges": [(0.5, 2)]}, "not integers"),
        ({"edges": np.eye(4)}, "csr_array"),
        ({"x": [0, np.nan, 0, 0]}, "node 1 has a NaN"),
        ({"x": np.eye(3)}, "shape"),
        ({"y": np.eye(4)}, "multi-label"),
        ({"y": [0, 1], "graph_of": [0, 0, 1, 1]}, "joins two graphs"),
        ({"train": [0, 1], "test": [1]}, "overlap"),
        ({"train": [True]}, "mask"),
        ({"owner": ["a", None, "b", "a"]}, "one client"),
        ({"x": sparse.csr_array((4, 2**27))}, "limit"),
        ({"edges": np.broadcast_to(0, (50_000_001, 2))}, "limit"),
    ],
)
def test_wrong_arrays_are_refused_with_their_cause(changes, message):
    with pytest.raises(ValueError, match=message):
        made(**changes)


def test_networkx_nodes_keep_their_features_whatever_their_ids(capsys):
    source = pytest.importorskip("networkx").MultiDiGraph()
    source.add_nodes_from(
        [(4, {"x": 4, "y": 1, "at": "b"}), (2, {"x": 2, "at": "a"}), (6, {"x": 6, "y": 0, "at": "b"})]
    )
    source.add_edges_from([(4, 6), (2, 6), (2, 6)], weight=2)
    graph = readers.read(source, client="at")
    assert graph.x[graph.edges, 0].tolist() == [[4, 6], [2, 6]]
    assert (graph.y.tolist(), graph.owner.tolist(), graph.names) == ([1, -1, 0], [1, 0, 1], ("4", "2", "6"))
    assert "not used (weight)" in capsys.readouterr().err


def test_a_list_of_labelled_networkx_graphs_is_their_union():
    networkx = pytest.importorskip("networkx")
    graph = readers.read([networkx.Graph([(0, 1)], y="b"), networkx.Graph([("u", (1, 2))], y="a")])
    assert (graph.edges.tolist(), graph.graph_of.tolist(), graph.y.tolist()) == ([[0, 1], [2, 3]], [0, 0, 1, 1], [1, 0])
