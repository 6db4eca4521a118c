"""Nothing that a run is tested on acts on its training: not by scaling, filling or categories, nor by a graph."""

import json

import jax
import numpy as np
import pandas as pd
import pytest
from helpers import small_comparisons
from sklearn import metrics

from jfed import algorithms, data, experiment, graphs, run
from jfed.data._checks import owned_rows

ROWS = 60
SITES = np.arange(ROWS) % 3
TINY = {"rounds": 2, "seeds": 2, "batch_size": 8, "learning_rate": 0.05, "keep_models": True}


def columns(rng, is_test, *, labels=True):
    """A table's columns; the rows in `is_test` get another scale, further gaps, a new category, and other labels."""
    dose, load = rng.normal(size=(2, ROWS))
    ward, ill = rng.choice(["a", "b", "c"], ROWS).astype(object), np.arange(ROWS) // 3 % 2
    dose[rng.random(ROWS) < 0.2], ward[rng.random(ROWS) < 0.1] = np.nan, None
    amount, is_odd = rng.normal(size=ROWS), np.arange(ROWS) % 2 == 1
    return {
        "row": np.arange(ROWS, dtype=float),
        "dose": np.where(is_test, 30 + 9 * dose, dose),
        "load": np.where(is_test, np.where(is_odd, np.nan, -40.0), load),
        "ward": np.where(is_test & is_odd, "another", ward),
        "ill": np.where(is_test & labels, 1 - ill, ill),
        "amount": np.where(is_test, 100 - amount, amount),
    }


def table(label="ill", *, labels=True, sites=True, **options):
    def made(rng, is_test):
        frame = pd.DataFrame(columns(rng, is_test, labels=labels)).drop(columns={"ill", "amount"} - {label})
        frame = frame.assign(day=np.arange(ROWS)) if "time" in options else frame
        clients = {"client": "site"} if sites else {} if "devices" in options else {"num_clients": 3}
        return {"train": frame.assign(site=SITES) if sites else frame, "label": label} | clients | options

    return made


def arrays(label, **options):
    def made(rng, is_test):
        own = columns(rng, is_test)
        x = np.nan_to_num(np.column_stack([own["row"], own["dose"]])).astype(np.float32)
        examples = {"x": x, "y": own[label].astype(np.int32 if label == "ill" else np.float32)}
        return {"train": examples, "num_clients": 3, "standardise": True} | options

    return made


def images(rng, is_test):
    pixels = np.where(is_test[:, None, None, None], 255, rng.integers(0, 99, (ROWS, 4, 4, 3))).astype(np.uint8)
    pixels[:, 0, 0, 0] = np.arange(ROWS)
    examples = {"x": pixels, "y": (np.arange(ROWS) // 3 + is_test) % 2}
    return {"train": data.by_owner(examples, SITES), "test": 0.3, "standardise": True}


def whole_graphs(rng, is_test):
    x = rng.normal(size=(2 * ROWS, 2)) + 50 * is_test.repeat(2)[:, None]
    pairs, y = np.arange(2 * ROWS).reshape(ROWS, 2), (np.arange(ROWS) + is_test) % 2
    graph = graphs.from_arrays(x, y, pairs, graph_of=np.arange(2 * ROWS) // 2)
    return {"train": graph, "model": "gin:4", "num_clients": 3, "partition": "iid", "standardise": True}


def nodes(rng, is_test):
    """Edges join only nodes of one part, since a graph network rightly reads the features of all neighbours."""
    x, y = rng.normal(size=(ROWS, 2)) + 50 * is_test[:, None], (np.arange(ROWS) + is_test) % 2
    edges = np.concatenate([rng.integers(0, 30, (40, 2)), rng.integers(30, ROWS, (40, 2))])
    graph = graphs.from_arrays(x, y, edges, train=np.arange(30), test=np.arange(30, ROWS), owner=SITES)
    return {"train": graph, "model": "gcn:4", "standardise": True}


KINDS = {
    "a share of each site": table(test=0.3),
    "the usual split": table(labels=False),
    "a regression by time": table("amount", time="day"),
    "nodes": nodes,
    "a share of drawn clients": table(sites=False, test=0.3, partition="iid"),
    "a regression": table("amount", test=0.3),
    "windows": table("amount", time="day", window=2),
    "a held-out site": table(hold_out="2", labels=False),
    "a held-out drawn client": arrays("ill", hold_out=2, partition="iid"),
    "a forgotten client": arrays("ill", forget=2, partition="iid", test=0.3, rounds=3, methods=["centralised"]),
    "tuning": table(test=0.3, tune={"learning_rate": [0.01, 0.1]}, learning_rate=None),
    "validation": table(test=0.3, result="validation", validation=0.2),
    "personal models": table(test=0.3, methods=["ditto"]),
    "parties": table(
        sites=False,
        test=0.3,
        partition="iid",
        parties={"a": ["row", "dose"], "b": ["load", "ward"]},
        methods=["vertical"],
        model="mlp:4",
    ),
    "devices": table(sites=False, test=0.3, devices=1, methods=["data_parallel"]),
    "arrays": arrays("ill", test=0.3, partition="iid"),
    "amounts in arrays": arrays("amount", test=0.3, partition="iid", standardise=False),
    "images": images,
    "whole graphs": whole_graphs,
    "server data": table(test=0.3, server_data=0.2),
}


def trained(kind, seed, is_test, out):
    """The bytes of the models of a comparison, and the rows that some seed has trained or validated on."""
    seen = set()

    def note_rows(population):
        x = population.examples["x"]
        ids = x.ids if hasattr(x, "ids") else np.reshape(x, (len(x), -1))[:, 0]
        seen.update(np.asarray(ids)[owned_rows("test", population)[1]].astype(int).tolist())
        return {}

    given = {"methods": ["fedavg"], "model": "logistic_regression", **TINY}
    given |= KINDS[kind](np.random.default_rng(seed), is_test)
    given = {name: x for name, x in given.items() if x is not None}
    if kind in ("validation", "server data"):  # whose rows the clients lack
        seen.update(trained("a share of each site", seed, is_test, out / "plain")[1] if kind == "validation" else ())
    result = run.compare(**given, summarise=note_rows, out=out / "run")
    files = sorted(result.folder.rglob("models.npz"))
    assert len(files) >= 2
    return [{name: x.tobytes() for name, x in np.load(file).items()} for file in files], seen


def held_out(kind, seed, out):
    models, seen = trained(kind, seed, np.zeros(ROWS, bool), out)
    is_test = ~np.isin(np.arange(ROWS), list(seen))
    if kind == "windows":  # a window is known by its first row, and has two more
        is_test &= np.arange(ROWS) > max(seen) + 6
    if kind == "server data":
        whole = data.by_owner(np.arange(ROWS), SITES)
        is_test[np.asarray(data.split(whole, 0.8, key=jax.random.key(0))[1].examples)] = False
    return models, is_test


@pytest.mark.parametrize("seed", [pytest.param(i, marks=[pytest.mark.slow] * (i >= 4)) for i in range(100)])
def test_other_values_in_the_test_rows_leave_the_bits_of_training(seed, tmp_path):
    kind = list(KINDS)[seed % len(KINDS)]
    models, is_test = held_out(kind, seed, tmp_path / "first")
    assert is_test.sum() >= 6, kind
    assert trained(kind, seed, is_test, tmp_path / "second")[0] == models, kind


def test_the_folder_has_the_encoding_of_the_training_rows(tmp_path):
    frame = pd.DataFrame({"dose": [1.0, None, 3.0, 8.0] * 2 + [90.0, None], "ward": [*"abababab", "a", "new"]})
    frame = frame.assign(day=range(10), load=[0.0] * 9 + [None], ill=["no", "yes"] * 5)
    options = {"label": "ill", "time": "day", "num_clients": 2, **TINY, "seeds": 1}
    run.compare(["fedavg"], "logistic_regression", frame, out=tmp_path, **options)
    rules = json.loads((tmp_path / "rules.json").read_text())
    assert rules["columns"] == {"dose": 4.0, "ward": ["a", "b"], "load": 0.0} and rules["gaps"] == ["dose"]
    of_model = data.read_table(frame[:2], like=next(tmp_path.rglob("encoding.json")))
    assert of_model.examples["x"].tolist() == [[1, 0, 1, 0, 0], [4, 1, 0, 1, 0]]


def test_all_seeds_of_a_table_hold_out_the_rows_that_its_fit_has_left_out():
    given = KINDS["a share of each site"](np.random.default_rng(0), np.zeros(ROWS, bool))
    (cell,) = small_comparisons.cells_of(["fedavg"], model="logistic_regression", num_clients=..., cohort=..., **given)
    jax.tree.map(np.testing.assert_array_equal, cell.clients.of_seed(0)[1], cell.clients.of_seed(1)[1])


def test_the_graph_in_a_methods_examples_has_no_labels():
    stores = []

    def peeking(work, train):
        stores.append(train.examples["x"].store)
        return algorithms.fedavg(work)

    given = nodes(np.random.default_rng(0), np.zeros(ROWS, bool))
    run.compare({"peeking": peeking}, **given, rounds=1, seeds=1, out=None)
    assert stores and not any(store.graph.is_labelled.any() or store.uncut.graph.is_labelled.any() for store in stores)
    assert stores[0].uncut.outputs == 2


def noise():
    rng = np.random.default_rng(0)
    return pd.DataFrame(rng.normal(size=(ROWS, 80))).add_prefix("x").assign(y=rng.integers(0, 2, ROWS), site=SITES)


def kept_run(out, **options):
    options = {"label": "y", "client": "site", "rounds": 8, "seeds": 1, "keep_models": True} | options
    return run.compare(["fedavg"], "logistic_regression", noise(), out=out, **options)


def test_all_seeds_that_start_from_one_model_keep_its_split(tmp_path):
    first = kept_run(tmp_path / "first", test=0.4, standardise=False)
    options = {"start_from": first.folder, "rounds": 1, "seeds": 3, "learning_rate": 1e-9}
    second = kept_run(tmp_path / "second", test=0.4, standardise=False, **options)
    np.testing.assert_allclose(second.final("fedavg"), first.final("fedavg")[0])


@pytest.mark.slow
def test_they_keep_the_split_of_arrays_too_which_otherwise_differs_by_seed(tmp_path):
    rows = noise()
    clients = data.by_owner({"x": np.float32(rows.filter(like="x")), "y": np.int32(rows.y)}, SITES)
    given = {"methods": ["fedavg"], "model": "logistic_regression", "train": clients, "test": 0.4}
    first = run.compare(**given, rounds=8, seeds=1, out=tmp_path / "first")
    second = run.compare(**given, rounds=1, seeds=3, learning_rate=1e-9, start_from=first.folder, out=tmp_path / "b")
    np.testing.assert_allclose(second.final("fedavg"), first.final("fedavg")[0])


def test_a_run_may_validate_on_what_its_initial_model_has_validated_on(tmp_path):
    first = kept_run(tmp_path / "first", result="validation", rounds=1)
    assert kept_run(tmp_path / "second", result="validation", rounds=1, start_from=first.folder).finished


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ({}, {"test": 0.4}),
        pytest.param({"test": 0.4}, {}, marks=pytest.mark.slow),
        pytest.param({"test": 0.2}, {"test": 0.4}, marks=pytest.mark.slow),
        pytest.param({"test": 0.2}, {"test": 0.2, "hold_out": "1"}, marks=pytest.mark.slow),
        pytest.param({"hold_out": "2"}, {"hold_out": "1"}, marks=pytest.mark.slow),
    ],
)
def test_a_start_from_another_split_of_the_same_data_is_refused(before, now, tmp_path):
    first = kept_run(tmp_path / "first", rounds=1, **before)
    with pytest.raises(ValueError, match="has trained on examples that these runs"):
        kept_run(tmp_path / "second", start_from=first.folder, **now)


def test_online_auc_and_f1_are_those_of_all_predictions(tmp_path):
    rng = np.random.default_rng(0)
    x = (np.sin(np.arange(ROWS) / 5) + rng.normal(size=ROWS) / 3).astype(np.float32)
    y = (x + rng.normal(size=ROWS) / 2 > 0).astype(np.int32)
    stream = data.by_owner({"x": x[:, None], "y": y}, np.arange(ROWS) % 2)
    options = {"online": 2, "history": 5, "every": 5, "metrics": ["auc", "f1"], "seeds": 1, "keep_models": True}
    result = run.compare(["frozen"], "logistic_regression", stream, out=tmp_path, **options)
    model, params = experiment.load_model(tmp_path, "frozen")
    logits = np.asarray(model.apply(params, x[:, None]))
    score = logits[:, 1] - logits[:, 0]
    for prefix, rows in (("", slice(20, None)), ("recent_", slice(40, None))):
        wanted = {"auc": metrics.roc_auc_score(y[rows], score[rows]), "f1": metrics.f1_score(y[rows], score[rows] > 0)}
        assert {name: result["frozen"][prefix + name][0, -1] for name in wanted} == pytest.approx(wanted)
