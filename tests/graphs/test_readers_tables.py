"""Tables of nodes and edges, as people save them."""

import pandas as pd
import pytest

from jfed.graphs import readers

NODES = "id,age,topic\n3,30,b\n1,10,\n2,20,a\n"
EDGES = "3,1\n1,2\n"
PATH = [[0, 1], [1, 2]]


@pytest.fixture
def read(tmp_path):
    def read(nodes=NODES, edges=EDGES, **options):
        (tmp_path / "nodes.csv").write_text(nodes)
        (tmp_path / "edges.csv").write_text(edges)
        return readers.read(tmp_path, label="topic", **options)

    return read


@pytest.mark.parametrize(
    "edges",
    [
        EDGES,
        "a;b\n3;1\n1;2",
        "# Nodes: 3, Edges: 2\n# FromNodeId\tToNodeId\n3\t1\n1\t2\n",
        " 3   1\n# later\n1 2\n",
        "3 1 {'a': 1, 'b': 2}\n1 2 {}\n",
        "Id,Source,Target,Weight\n1,3,1,2\n2,1,2,3\n",
        ",0,1\n0,3,1\n1,1,2\n",
        ",a,b\n7,3.0,1\n4,1.0,2\n",
        "Links\n\nfrom,to\n" + EDGES,
        "3,1,0.5\n1,2,0.5\n",
    ],
)
def test_every_edge_is_read_with_or_without_a_header(read, edges):
    assert read(edges=edges).edges.tolist() == PATH


@pytest.mark.parametrize(
    "nodes",
    [
        NODES,
        NODES.replace("id", ""),
        NODES.replace("id", "paper"),
        ",paper,age,topic\n0,3,30,b\n1,1,10,NA\n2,2,20,a\n",
        "Id,Label,timeset,age,topic\n3,Al,,30,7\n1,Bo,,10,\n2,Cy,,20,5\n",
    ],
)
def test_ids_and_captions_are_no_features_and_an_empty_label_is_none(read, nodes):
    graph = read(nodes)
    assert (graph.x.tolist(), graph.y.tolist(), graph.edges.tolist()) == ([[30], [10], [20]], [1, -1, 0], PATH)


@pytest.mark.parametrize("separator", [",", " "])
@pytest.mark.parametrize(
    "ids",
    [
        ("007", "7", "NA"),
        ("1.0", "1", "1.10"),
        ("u", "v", "w"),
        ("#a", "x/y.owl#B", "x/y.owl#C"),
        tuple(str(2**64 + i) for i in range(3)),
    ],
)
def test_ids_are_text(read, ids, separator):
    a, b, c = ids
    graph = read(f"key,topic\n{a},x\n{b},y\n{c},x\n", f"{a}{separator}{b}\n{b}{separator}{c}\n")
    assert (graph.names, graph.edges.tolist()) == (ids, PATH)


def test_ids_with_spaces_need_another_separator(read):
    nodes = "id;topic\n(1, 2);a\n(3, 4);b\n(5, 6);a\n"
    with pytest.raises(ValueError, match="separator"):
        read(nodes, "(1, 2) (3, 4)\n(3, 4) (5, 6)\n")
    assert read(nodes, "(1, 2)|(3, 4)\n(3, 4)|(5, 6)\n").edges.tolist() == PATH


@pytest.mark.parametrize(
    "changes, message",
    [
        ({"edges": "# a\n8 9\n1 2"}, "edges.csv, line 2.*not among"),
        ({"edges": EDGES + "#N/A,1"}, "line 3.*not among"),
        ({"edges": "03,1"}, "not among"),
        ({"edges": EDGES + "1,\n"}, "line 3.*missing"),
        ({"edges": "a,b,c\n1,2,3"}, "ends="),
        ({"edges": "1,3,1\n2,1,2\n3,1,2"}, "number the rows"),
        ({"edges": "3 1 2\n1 2"}, "line 2"),
        ({"nodes": "id,topic\na,x\nb,y", "edges": "c,d\na,b"}, "no known node"),
        ({"nodes": NODES + "1,5,a"}, "line 5.*one row"),
        ({"nodes": ",key,topic\n1,2,a\n2,3,b\n3,1,a"}, "may contain the ids"),
        ({"part": "age"}, "write train"),
        ({"task": "regression"}, "has text such as"),
        ({"like": 1}, "no option like="),
    ],
)
def test_what_needs_a_guess_is_refused(read, changes, message):
    with pytest.raises(ValueError, match=message):
        read(**changes)


def test_named_columns_give_ends_clients_parts_and_targets(read):
    nodes = ",site,set,topic\n3,b,Train,0.5\n1,a,,\n2,b,val,2\n"
    graph = read(nodes, "1,3,1\n2,1,2", node="(index)", ends=["column 2", "column 3"], client="site", part="set")
    assert (graph.owner.tolist(), graph.train.tolist(), graph.validation.tolist()) == ([1, 0, 1], [0], [2])
    assert (graph.y[graph.is_labelled].tolist(), graph.edges.tolist()) == ([0.5, 2], PATH)


def test_a_row_of_totals_is_refused(read):
    with pytest.raises(ValueError, match="line 5.*totals"):
        read(NODES + "all,60,")


def test_the_default_header_of_pandas_can_be_named(read):
    assert read(NODES + "0,5,a", "0,1\n" + EDGES, ends=["0", "1"]).edges.tolist() == PATH


@pytest.mark.parametrize("index", [None, "id"])
@pytest.mark.parametrize("form", ["frame", "xlsx", "parquet"])
def test_an_index_may_hold_the_ids_in_any_format(tmp_path, form, index):
    nodes = pd.DataFrame({"age": [30, 10, 20], "topic": [1, None, 0]}, pd.Index([3, 1, 2], name=index))
    edges = pd.DataFrame({"a": [3, 1], "b": [1.0, 2.0]})
    sources = [nodes, edges] if form == "frame" else [tmp_path / f"{name}.{form}" for name in "ne"]
    if form == "xlsx":
        pytest.importorskip("openpyxl")
        nodes.to_excel(sources[0])
        edges.to_excel(sources[1], header=False, index=False)
    if form == "parquet":
        pytest.importorskip("pyarrow")
        nodes.to_parquet(sources[0])
        edges.to_parquet(sources[1])
    graph = readers.read_tables(*sources, label="topic")
    assert (graph.edges.tolist(), graph.y.tolist(), graph.x.shape) == (PATH, [1, -1, 0], (3, 1))


@pytest.mark.parametrize(
    ("rows", "words"), [("1,train,a\n2,test,b\n3,test,a", "part="), ("1,5,-1\n2,6,0\n3,7,1", "missing=")]
)
def test_a_split_among_the_features_and_a_class_of_minus_one_are_refused(read, rows, words):
    with pytest.raises(ValueError, match=words):
        read(f"{NODES.splitlines()[0]}\n{rows}", EDGES)


def test_two_columns_of_nodes_that_give_other_edges_are_a_question(read):
    nodes = "{},{},topic\n1,3,b\n2,1,a\n3,2,a\n"
    for names in (("row", "paper"), ("id", "paper_id")):
        with pytest.raises(ValueError, match="may contain the ids of the nodes. Name the right one with node="):
            read(nodes.format(*names))
        assert read(nodes.format(*names), node=names[1]).edges.tolist() == PATH
    with pytest.raises(ValueError, match="may contain the ids of the nodes"):
        read(nodes.format("id", "rank"))
    assert read(nodes.format("rank", "id"), node="id").edges.tolist() == PATH
    assert read("id,patient_id,topic\n3,1,b\n1,2,a\n2,3,a\n4,3,b\n").edges.tolist() == PATH
    assert read("id,copy,topic\n3,3,b\n1,1,a\n2,2,a\n").edges.tolist() == PATH


def test_the_times_of_edges_are_not_their_ends_and_a_second_pair_is_named(read):
    assert read(edges="start,end,u,v\n2,3,3,1\n1,3,1,2\n").edges.tolist() == PATH
    with pytest.raises(ValueError, match="columns .'from', 'to'. may be the two ends"):
        read(edges="from,to,source,target\n2,3,3,1\n1,3,1,2\n")
    assert read(edges="from,to,source,target\n2,3,3,1\n1,3,1,2\n", ends=["source", "target"]).edges.tolist() == PATH
