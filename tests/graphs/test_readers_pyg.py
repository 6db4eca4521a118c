"""Objects of PyTorch Geometric."""

import warnings

import pytest

from jfed.graphs import readers

with warnings.catch_warnings(action="ignore"):
    pyg = pytest.importorskip("torch_geometric.data")
    torch = pytest.importorskip("torch")


def data(y, **others):
    return pyg.Data(torch.eye(4), torch.tensor([[0, 1], [2, 3]]), y=torch.tensor(y), **others)


def test_the_columns_of_edge_index_are_the_edges(capsys):
    graph = readers.read(data([0, 1, 0, 1], val_mask=torch.arange(4) == 2, edge_weight=torch.ones(2)))
    assert (graph.edges.tolist(), graph.validation.tolist(), graph.graph_of) == ([[0, 2], [1, 3]], [2], None)
    assert "edge_weight" in capsys.readouterr().err


def test_a_list_a_batch_and_a_dataset_give_the_same_union():
    graphs, dataset = [data([1]), data([0])], pyg.InMemoryDataset()
    dataset.data, dataset.slices = dataset.collate(graphs)
    for source in (graphs, pyg.Batch.from_data_list(graphs), dataset):
        graph = readers.read(source)
        assert graph.edges.tolist() == [[0, 2], [1, 3], [4, 6], [5, 7]]
        assert (graph.y.tolist(), graph.graph_of.tolist()) == ([1, 0], [0] * 4 + [1] * 4)


def test_heterogeneous_graphs_are_refused():
    with pytest.raises(ValueError, match="to_homogeneous"):
        readers.read(pyg.HeteroData())
