"""Comparisons on graphs: their rows, protocols, captions and refusals."""

import dataclasses

import jax
import numpy as np
import pandas as pd
import pytest
from helpers.small_comparisons import planned
from helpers.small_graphs import KEY, MOLECULES, SMALL, UNEQUAL, close, matrix, some_params, two_layers

from jfed import clients, experiment, graphs, messages, run
from jfed.__main__ import main
from jfed.experiment._workloads.data import reading
from jfed.experiment.training import _checks

QUICK = {"rounds": 2, "seeds": 1, "client_map": clients.lanes(1)}


def cells_of(methods, graph=SMALL, protocol=None, **values):
    return planned(methods, None, graph, {"rounds": 2, "protocol": protocol} | values)[1]


def test_training_alone_is_a_row_and_a_batch_is_a_whole_client():
    cells, most = cells_of(["fedavg", "centralised"]), np.bincount(SMALL.owner[SMALL.train]).max()
    assert {cell.label: cell.values["batch_size"] for cell in cells} == {
        "fedavg": most,
        "centralised": 28,
        "local_only": most,
    }
    assert [cell.label for cell in cells_of(["fedavg"], MOLECULES)] == ["fedavg", "local_only"]


@pytest.mark.parametrize(("method", "owner"), [("fedavg", SMALL.owner), ("centralised", None), ("fedgcn", None)])
def test_only_central_training_and_fedgcn_are_tested_with_the_cut_edges(method, owner):
    cell = cells_of([method])[0]
    made, (population, test), params = cell.made(), cell.clients.of_seed(0), some_params(cell.model)
    logits = jax.nn.log_softmax(two_layers("gcn", params, matrix(SMALL, owner), SMALL.x))
    found = made.evaluation.means(made.algorithm.init(params), test, population)
    close(found["loss"], -logits[SMALL.test, SMALL.y[SMALL.test]].mean())


def test_fedpubs_protocol_tests_the_local_models_whose_plain_mean_is_the_global_one():
    cell = cells_of(["fedavg"], UNEQUAL, "fedpub", model="gcn:4", client_map=clients.lanes(1))[0]
    made, (population, _) = cell.made(), cell.clients.of_seed(0)
    assert (
        population.size.sum() == len(graphs.largest_component(UNEQUAL).x) // 5 and made.evaluation.tested == "personal"
    )
    state, _ = run.scan_rounds(
        made.algorithm, made.sampler, population, made.algorithm.init(some_params(cell.model)), KEY, rounds=2
    )
    own = jax.vmap(made.algorithm.personal, (None, 0))(state, np.arange(4))
    close(jax.tree.map(lambda x: x.mean(0), own), state.params)
    assert np.ptp(own["head"]["bias"], axis=0).max() > 0.005


def test_openfgl_splits_each_class_of_each_client_and_fedgcn_takes_the_split_of_the_data():
    train = cells_of(["fedavg"], UNEQUAL, "openfgl")[0].clients.train
    assert train.size.tolist() == [np.sum(np.bincount(UNEQUAL.y[UNEQUAL.owner == i]) // 5) for i in range(4)]
    train = cells_of(["fedavg"], UNEQUAL, "fedgcn", num_clients=3)[0].clients.train
    assert len(train.size) == 3 and np.array_equal(np.sort(train.examples["x"].ids), UNEQUAL.train)


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"model": "two_nn"}, "not a graph neural network"),
        ({"augment": "flip"}, "only indices of nodes"),
        ({"shift": "noise:0.1"}, "only indices of nodes"),
        ({"attack": "backdoor", "attackers": 1}, "only indices of nodes"),
        ({"test": "other.csv"}, "for a graph it must be a share"),
        ({"protocol": "moon"}, "data without edges"),
        ({"graph": MOLECULES, "protocol": "openfgl"}, "the nodes of a graph"),
        ({"graph": MOLECULES, "partition": "metis"}, "nodes of one"),
        ({"clients_per_domain": 2}, "share a subgraph"),
    ],
)
def test_what_does_not_hold_for_graphs_is_refused(values, words):
    with pytest.raises(ValueError, match=words):
        _checks.traced(cells_of(["fedavg"], **values)[0], "accuracy", 1)


@pytest.mark.parametrize(("lacks", "values"), [({"train": None}, {}), ({"test": None}, {}), ({}, {"validation": 0.2})])
def test_the_test_nodes_of_the_data_stay_unless_a_share_of_them_is_given(lacks, values):
    found = cells_of(["fedavg"], dataclasses.replace(SMALL, **lacks), **values)[0].clients
    assert [sorted(part.examples["x"].ids) for part in (found.train, found.test)] == [
        list(SMALL.train),
        list(SMALL.test),
    ]
    assert found.for_tuning()[0].size.sum() < 28 if values else found.validation.size.sum() == len(SMALL.validation)


def test_training_alone_is_a_row_beside_compressors_and_an_aggregator_and_takes_none():
    alone = cells_of(["fedavg"], uplink="top_k:0.5", downlink="top_k:0.5", aggregator="median")[1]
    assert _checks.traced(alone, "accuracy", 1) == _checks.traced(cells_of(["local_only"])[0], "accuracy", 1)


def test_central_training_has_no_edges_to_a_client_that_is_held_out():
    assert cells_of(["centralised"], hold_out=1)[0].clients.train.examples["x"].store.parts == 4


def test_a_protocol_warns_if_it_cannot_test_local_models():
    with pytest.warns(messages.DoubtfulComparison, match="not tested with local models"):
        cells_of(["fedavg"], UNEQUAL, "openfgl", keep_optimizer=False)


def test_two_frames_are_a_graph():
    nodes, edges = pd.DataFrame({"id": ["u", "v"], "age": [1, 2], "y": [0, 1]}), pd.DataFrame({"a": ["u"], "b": ["v"]})
    assert reading.read(nodes, None, {"edges": edges, "label": "y"}).train.edges.tolist() == [[0, 1]]


def test_clients_without_training_nodes_put_a_comparison_in_doubt():
    with pytest.warns(messages.DoubtfulComparison, match="3 of 4 clients have no training node"):
        cells_of(["fedavg"], dataclasses.replace(SMALL, train=SMALL.train[:1]))


def test_a_folder_with_the_name_of_a_graph_is_data_unless_it_holds_a_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pubmed").mkdir()
    assert not reading._is_path("pubmed")
    (tmp_path / "pubmed/first").mkdir()
    assert reading._is_path("pubmed") and not reading._is_path("cora")
    (tmp_path / "pubmed/first/cells.json").touch()
    assert not reading._is_path("pubmed")


@pytest.mark.slow
def test_the_command_reads_tables_resumes_to_the_same_bits_and_notices_another_edge(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [f"n{i},{x[0]:.3f},{x[1]:.3f},class {y}" for i, (x, y) in enumerate(zip(UNEQUAL.x, UNEQUAL.y, strict=True))]
    edges = ["a,b", *(f"n{i},n{j}" for i, j in UNEQUAL.edges)]
    (tmp_path / "people.csv").write_text("\n".join(["who,age,size,kind", *rows]))
    (tmp_path / "links.csv").write_text("\n".join(edges))
    command = "compare --data people.csv --edges links.csv --node who --ends a b --label kind"
    command += " --methods fedgta --seeds 1 --num-clients 3 --keep-models"
    for words in (
        f"{command} --rounds 2 --out parts",
        "compare --out parts --resume --rounds 4",
        f"{command} --rounds 4 --out whole",
    ):
        main(words.split())
    (model, resumed), (_, whole) = (experiment.load_model(out, "fedgta", client=1) for out in ("parts", "whole"))
    close(resumed, whole, 0)
    assert model.apply(whole, graphs.examples(dataclasses.replace(SMALL, x=SMALL.x[:, :2]))["x"]).shape == (56, 3)
    assert all(
        words in (tmp_path / "whole/caption.txt").read_text() for words in ("training nodes", "test nodes", "cuts")
    )
    (tmp_path / "links.csv").write_text("\n".join([*edges, "n0,n1"]))
    with pytest.raises(SystemExit, match="train|test"):
        main("compare --out parts --resume --rounds 6".split())


@pytest.mark.slow
def test_whole_graphs_are_learnt_with_tuning_and_a_metric_of_the_host(tmp_path):
    values = QUICK | {"rounds": 30, "num_clients": 2, "tune": {"learning_rate": [1e-6, 0.05]}, "validation": 0.3}
    result = run.compare(
        ["gcfl_plus"], "gcn:16,depth=1,dropout=0", MOLECULES, 0.3, metric="auc", out=tmp_path, **values
    )
    assert result["gcfl_plus"]["auc"][0, -1] > 0.7 and "training graphs" in result.caption


@pytest.mark.slow
def test_numbers_at_nodes_are_a_regression(tmp_path):
    graph = dataclasses.replace(SMALL, y=np.round(100 + 10 * SMALL.x[:, 0]))
    result = run.compare(["fedavg"], "graphsage:depth=1", graph, out=tmp_path, **QUICK | {"rounds": 30})
    assert result["fedavg"]["rmse"][0, -1] < 2
