"""Partitions, splits and the populations of a graph."""

import dataclasses
import functools

import numpy as np
import pytest
from helpers.small_graphs import KEY, MOLECULES, SMALL, UNEQUAL, matrix

from jfed import data, graphs, plot

CLIQUE = np.stack(np.triu_indices(20, 1), 1)
RING = graphs.from_arrays(
    None,
    np.arange(160) // 20,
    np.concatenate([*(CLIQUE + 20 * i for i in range(8)), [[i, (i + 21) % 160] for i in range(0, 160, 20)]]),
)


@pytest.mark.parametrize("partition", [graphs.metis, graphs.louvain])
def test_cliques_stay_together_at_clients_of_equal_size(partition):
    cut = graphs.cut(RING, partition(KEY, RING, num_clients=4))
    assert cut.edges <= 8 and cut.nodes.tolist() == [40] * 4


@pytest.mark.parametrize(
    "partition", [graphs.metis, graphs.louvain, functools.partial(graphs.dirichlet_capped, alpha=9.0, min_size=1)]
)
@pytest.mark.parametrize("clients", [1, 18])
def test_every_client_gets_nodes_and_a_key_repeats_its_partition(partition, clients):
    owner = partition(KEY, SMALL, num_clients=clients)
    assert set(owner) == set(range(clients)) and np.array_equal(owner, partition(KEY, SMALL, num_clients=clients))


def test_the_cut_counts_lost_edges_and_isolated_nodes():
    cut, kept = graphs.cut(SMALL, SMALL.owner), matrix(SMALL, SMALL.owner)
    assert (2 * cut.edges, cut.isolated) == ((matrix(SMALL) - kept).sum(), np.sum(kept.sum(1) == 0))


def test_sizes_and_labels_are_those_of_the_labelled_training_nodes():
    graph = dataclasses.replace(SMALL, y=np.where(np.arange(56) < 4, -1, SMALL.y))
    train = graphs.subgraphs(graph).train
    ids = np.asarray(train.examples["x"].ids)
    assert sorted(ids) == list(range(4, 28)) and np.array_equal(train.examples["y"], SMALL.y[ids])
    assert np.array_equal(data.owner(train), SMALL.owner[ids])


def test_a_split_has_its_shares_in_each_group():
    graph = graphs.split(KEY, RING, groups=RING.y)
    parts = graph.train, graph.validation, graph.test
    assert [set(np.bincount(RING.y[part])) for part in parts] == [{4}, {8}, {8}]
    assert len(set(np.concatenate(parts))) == 160


def test_the_largest_component_keeps_its_edges_and_its_split():
    part = graphs.largest_component(SMALL)
    former = np.array(part.names, int)
    assert former[0] == 3 and np.array_equal(matrix(part), matrix(SMALL)[former][:, former])
    assert np.array_equal(former[part.test], np.intersect1d(SMALL.test, former))


def test_features_are_scaled_by_row_or_by_column():
    graph = graphs.from_arrays([[0, 0, 0], [1, 3, 0]], [0, 1], [[0, 1]])
    assert graphs.normalised(graph).x.tolist() == [[0, 0, 0], [0.25, 0.75, 0]]
    assert graphs.standardised(graph).x.tolist() == [[-1, -1, 0], [1, 1, 0]]


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: graphs.metis(KEY, MOLECULES, num_clients=2), "nodes of one"),
        (lambda: graphs.louvain(KEY, SMALL, num_clients=57), "only 56 nodes"),
        (lambda: graphs.subgraphs(RING), "needs a client"),
        (lambda: graphs.subgraphs(RING, RING.y), "graphs.split"),
        (lambda: graphs.split(KEY, RING, test=0.6), "nothing is left"),
    ],
)
def test_what_cannot_be_cut_is_refused(call, words):
    with pytest.raises(ValueError, match=words):
        call()


def test_the_picture_names_the_edges_that_are_cut(tmp_path):
    plot.plot_subgraphs(tmp_path / "cut.svg", UNEQUAL, {"given": UNEQUAL.owner}, title="A graph")
    assert f"{graphs.cut(UNEQUAL, UNEQUAL.owner).edges:,} of" in (tmp_path / "cut.svg").read_text()
