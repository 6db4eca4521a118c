"""Planetoid, TU, OGB and npz files, data sets by name, and the choice of a reader."""

import collections
import gzip
import os
import pickle
import shutil
from pathlib import Path

import numpy as np
import pytest
from scipy import sparse

from jfed._host import _machine
from jfed.data import download
from jfed.graphs import readers
from jfed.graphs.readers import sets


def write_planetoid(folder):
    x, y = sparse.csr_matrix(np.arange(1.0, 6)[:, None]), np.eye(3, dtype=int)[[0, 1, 2, 0, 1]]
    parts = {"y": y[:1], "allx": x[:2], "ally": y[:2], "tx": x[[4, 2]], "ty": y[[4, 2]]}
    parts["graph"] = collections.defaultdict(list, {0: [4], 4: [0]})
    for name, part in parts.items():
        (folder / f"ind.cora.{name}").write_bytes(pickle.dumps(part, 2))
    (folder / "ind.cora.test.index").write_text("4\n2\n")
    return folder


def write_tu(folder, **changes):
    parts = {"A": "1, 2\n3, 4\n", "graph_indicator": "1\n1\n2\n2\n2\n", "graph_labels": "1\n-1\n"}
    for name, text in (parts | changes).items():
        if text is not None:
            (folder / f"TOY_{name}.txt").write_text(text)
    return folder


def write_ogb(folder):
    raw = {
        "edge": "2,0\n0,1",
        "num-node-list": "3",
        "num-edge-list": "2",
        "node-feat": "1\n2\n3",
        "node-label": "1\n0\nnan",
    }
    for below, parts in {"raw": raw, "split/time": {"train": "1", "valid": "2", "test": "0"}}.items():
        (folder / below).mkdir(parents=True)
        for name, text in parts.items():
            (folder / below / f"{name}.csv.gz").write_bytes(gzip.compress(text.encode()))
    return folder


def test_planetoid_test_rows_go_to_their_nodes_and_absent_nodes_have_no_label(tmp_path):
    graph = readers.read(write_planetoid(tmp_path))
    assert (graph.x[:, 0].tolist(), graph.y.tolist()) == ([1, 2, 3, 0, 5], [0, 1, 2, -1, 1])
    assert (graph.train.tolist(), graph.validation.tolist(), graph.test.tolist()) == ([0], [1], [2, 4])


def test_a_pickle_of_another_class_is_refused(tmp_path):
    (write_planetoid(tmp_path) / "ind.cora.graph").write_bytes(pickle.dumps(collections.Counter()))
    with pytest.raises(ValueError, match="refused to load collections.Counter"):
        readers.read(tmp_path)


def test_a_single_tu_attribute_comes_before_the_one_hot_labels(tmp_path):
    graph = readers.read(write_tu(tmp_path, node_attributes="5\n6\n7\n8\n9", node_labels="1\n2\n1\n1\n2"))
    assert graph.x[:2].tolist() == [[5, 1, 0], [6, 0, 1]]
    assert (graph.y.tolist(), graph.classes, graph.edges.tolist()) == ([1, 0], ("-1", "1"), [[0, 1], [2, 3]])


def test_edges_follow_their_nodes_when_these_are_sorted_by_graph(tmp_path):
    graph = readers.read(write_tu(tmp_path, graph_indicator="2\n2\n1\n1\n1", node_attributes="1\n2\n3\n4\n5"))
    assert graph.x[graph.edges, 0].tolist() == [[3, 4], [1, 2]]


@pytest.mark.parametrize(
    "edges, message", [("1, 2\n1, 3", "joins two"), ("0, 1", "Number the nodes from 1"), ("1, 2\n3", "TOY_A")]
)
def test_wrong_tu_edges_are_refused(tmp_path, edges, message):
    with pytest.raises(ValueError, match=message):
        readers.read(write_tu(tmp_path, A=edges))


def test_tu_graphs_that_each_number_their_nodes_anew_are_reported(tmp_path, capsys):
    readers.read(write_tu(tmp_path, A="1, 2\n1, 2"))
    assert "graphs without edges: 1" in capsys.readouterr().err


def test_a_node_of_a_temporal_tu_set_has_its_first_and_last_label(tmp_path):
    graph = readers.read(write_tu(tmp_path, node_labels="0, 0\n0, 0, 12, 1\n0, 1\n0, 1, 3, 0, 4, 0\n0, 0"))
    assert graph.x[:4].tolist() == [[1, 0, 1, 0], [1, 0, 0, 1], [0, 1, 0, 1], [0, 1, 1, 0]]
    with pytest.raises(ValueError, match="not a matrix of numbers"):
        readers.read(write_tu(tmp_path, node_labels="0, 0\n0\n0, 1\n0, 1\n0, 0"))


def test_one_of_several_tu_targets_is_chosen_by_label(tmp_path):
    write_tu(tmp_path, graph_labels=None, graph_attributes="0.5, 1.5\n2.5, 3.5")
    with pytest.raises(ValueError, match="2 targets. Choose one with label=, a column number from 0 to 1"):
        readers.read(tmp_path)
    assert readers.read(tmp_path, label="1").y.tolist() == [1.5, 3.5]


def test_tu_graphs_without_nodes_are_left_out_with_their_labels(tmp_path):
    graph = readers.read(write_tu(tmp_path, graph_indicator="1\n1\n3\n3\n3", graph_labels="7\n5\n6"))
    assert (graph.y.tolist(), graph.classes, graph.graph_of.tolist()) == ([1, 0], ("6", "7"), [0, 0, 1, 1, 1])


@pytest.mark.parametrize("edges", ["1 2\n3\t4", "1,2,\r\n3,4,\r\n", "1.0e+00,2.0e+00\n3.0e+00,4.0e+00"])
def test_tu_edges_may_be_written_by_other_programs(tmp_path, edges):
    assert readers.read(write_tu(tmp_path, A=edges)).edges.tolist() == [[0, 1], [2, 3]]
    with pytest.raises(ValueError, match="not a matrix of numbers"):
        readers.read(write_tu(tmp_path, A="1.5, 2"))


def test_an_ogb_folder_has_its_split(tmp_path):
    graph = readers.read(write_ogb(tmp_path))
    assert (graph.edges.tolist(), graph.y.tolist(), graph.validation.tolist()) == ([[0, 1], [0, 2]], [1, 0, -1], [2])


def test_both_npz_layouts_are_read_without_pickles(tmp_path):
    path, matrix = tmp_path / "graph.npz", sparse.csr_array(np.eye(4, k=2))
    csr = {
        f"{name}_{key}": getattr(matrix, key)
        for name in ("adj", "attr")
        for key in ("data", "indices", "indptr", "shape")
    }
    for layout in (csr, {"x": matrix.toarray(), "edge_index": [[0, 1], [2, 3]]}):
        np.savez(path, labels=[0, 1, 0, 1], val_mask=np.arange(4) == 2, metadata={}, **layout)
        graph = readers.read(path)
        assert readers.is_graph(path)
        assert (graph.edges.tolist(), graph.validation.tolist(), graph.x[1, 3]) == ([[0, 2], [1, 3]], [2], 1)
    np.savez(path, y=[None], edges=[])
    with pytest.raises(ValueError, match="pickled"):
        readers.read(path)


def test_other_data_are_no_graphs(tmp_path):
    np.savez(tmp_path / "other.npz", x=[1], y=[1])
    for name in ("cut.npz", "nodes.csv", "edges.png"):
        (tmp_path / name).write_text("a")
    assert not any(map(readers.is_graph, [None, {}, [], "\0", np.eye(2), tmp_path, *tmp_path.iterdir()]))


@pytest.mark.parametrize("option", ["label", "edges"])
def test_options_of_other_formats_are_refused(tmp_path, option):
    with pytest.raises(ValueError, match=f"{option}=.*[Rr]emove {option}="):
        readers.read(write_tu(tmp_path), **{option: "a"})


@pytest.mark.parametrize(
    "write, load",
    [
        (write_planetoid, readers.cora),
        (write_ogb, readers.ogbn_arxiv),
        (write_tu, lambda **how: readers.tu("TOY", **how)),
    ],
)
def test_a_set_is_downloaded_only_on_request_and_then_found(tmp_path, monkeypatch, write, load):
    served = tmp_path / "served"
    served.mkdir()
    archive = Path(shutil.make_archive(str(served), "zip", write(served)))

    def blocks(url):
        yield (archive if url.endswith(".zip") else served / Path(url).name).read_bytes()

    monkeypatch.chdir(tmp_path)
    for name in ("JFED_DATA", "HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setattr(_machine, "cache_folder", lambda: tmp_path)
    monkeypatch.setattr(download, "_blocks", blocks)
    monkeypatch.setattr(sets, "_SHAPES", {"cora": (5, 1), "ogbn_arxiv": (3, 1)})
    with pytest.raises(FileNotFoundError, match="download=True"):
        load()
    assert repr(load(download=True)) == repr(load()) == repr(readers.read(served))


def test_a_failed_read_downloads_again_only_if_that_may_help(tmp_path, monkeypatch):
    fetched = []

    def fetch_members(source, folder, wanted):
        folder.mkdir(exist_ok=True)
        fetched.append([wanted(path.name) for path in write_tu(folder, **served).iterdir()])

    monkeypatch.setattr(sets._copies, "own_places", lambda name, _: [tmp_path / name])
    monkeypatch.setattr(download, "fetch_members", fetch_members)
    served = {"A": "1, 9"}
    for _ in range(2):
        with pytest.raises(FileNotFoundError, match="(?s)was downloaded, but cannot be read.*outside 1 to 5"):
            readers.tu("TOY", download=True)
    assert len(fetched) == 1
    write_tu(tmp_path / "TOY", graph_labels="1, 2\n2, 1")
    with pytest.raises(ValueError, match="2 targets"):
        readers.tu("TOY", download=True)
    assert len(fetched) == 1
    served = {}
    write_tu(tmp_path / "TOY", A="cut sh")
    assert len(readers.tu("TOY", download=True).edges) == len(fetched) == 2
    with pytest.raises(FileNotFoundError, match="its archive has .*TOY_A.txt.*spell the name"):
        readers.tu("Toy2", download=True)


@pytest.mark.parametrize("load, file, edges", [(readers.cora, "cora.npz", 5278), (readers.mutag, "MUTAG", 3721)])
def test_real_sets_have_their_published_sizes(load, file, edges):
    if not Path(os.environ.get("JFED_DATA", ""), "graphs", file).exists():
        pytest.skip(f"needs $JFED_DATA/graphs/{file}")
    assert len(load().edges) == edges
