"""What a library or a format says about columns and classes holds, whichever way a table enters."""

import json
import re

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from helpers import small_comparisons
from helpers.routes import with_class_label
from pyarrow import parquet

from jfed import data, report, run
from jfed.experiment._workloads.data import reading

LABEL = {"label": "outcome"}
CLASSES = ["well", "unknown", "ill"]
ROWS = pd.DataFrame({"dose": np.arange(20.0), "age": np.arange(20.0) % 7, "outcome": ["ill", "well"] * 10})
X, NUMBERS = ROWS[["dose", "age"]], np.array([2, 0] * 10)


def cell_of(train, test=0.2, settings=None, **options):
    shared = {"model": "logistic_regression", "num_clients": ..., "cohort": ...}
    return small_comparisons.cells_of(["fedavg"], settings, train=train, test=test, **shared | options)[-1]


@pytest.fixture
def labelled(tmp_path):
    return with_class_label(ROWS, CLASSES, tmp_path / "train.parquet")


def test_a_parquet_file_has_the_classes_of_its_schema_and_any_test_table_follows(labelled, tmp_path):
    ROWS.assign(outcome=NUMBERS).to_csv(tmp_path / "numbers.csv", index=False)
    other_order = with_class_label(ROWS, ["ill", "well"], tmp_path / "test.parquet")
    for test in ROWS, pd.read_parquet(labelled), tmp_path / "numbers.csv", other_order, parquet.read_table(other_order):
        cell = cell_of(labelled, test, **LABEL)
        assert cell.workload.encoding.classes == CLASSES
        np.testing.assert_array_equal([cell.clients.train["y"], cell.clients.test["y"]], [NUMBERS, NUMBERS])


def test_numbers_are_no_labels_for_classes_that_only_the_alphabet_has_numbered():
    with pytest.raises(ValueError, match="'outcome' is 1.*no such class"):
        reading.read(ROWS, ROWS.assign(outcome=[1, 0] * 10), LABEL)


def test_the_numbers_of_named_classes_can_be_the_targets_of_a_regression(labelled):
    read = reading.read(labelled, labelled, LABEL | {"task": "regression"})
    np.testing.assert_array_equal([read.train["y"], read.test["y"]], [NUMBERS, NUMBERS])


@pytest.mark.slow
def test_runs_that_read_only_the_numbers_of_classes_resume_with_these(labelled, tmp_path):
    def losses(train, out, rounds):
        options = LABEL | {"seeds": 1, "every": 1, "rounds": rounds, "out": tmp_path / out, "resume": True}
        return run.compare(["fedavg"], "logistic_regression", train, data_name="rows", **options)["fedavg"]["loss"]

    plain = pd.read_parquet(labelled)  # as releases read the file
    losses(plain, "parts", 1)
    losses(labelled, "parts", 2)
    np.testing.assert_array_equal(losses(labelled, "parts", 3), losses(plain, "whole", 3))


@pytest.mark.parametrize("shared", [None, {"x": X, "y": ROWS.outcome}])
def test_the_arrays_of_a_setting_keep_the_classes_that_they_declare(shared):
    rows = {"x": X, "y": ROWS.outcome.astype(pd.CategoricalDtype(CLASSES))}
    cell = cell_of(shared, {"x": X, "y": ROWS.outcome}, {"own": {"train": rows}}, num_clients=2)
    assert cell.workload.encoding.classes == CLASSES
    np.testing.assert_array_equal([cell.clients.train["y"], cell.clients.test["y"]], [NUMBERS, NUMBERS])


def test_inputs_of_pyarrow_numpy_and_pandas_count_by_their_names():
    reversed_ = X[["age", "dose"]]
    for x in pa.Table.from_pandas(reversed_), reversed_.to_records(index=False):
        np.testing.assert_array_equal(cell_of(ROWS, {"x": x, "y": ROWS.outcome}, **LABEL).clients.test["x"], X)


def test_an_enum_of_polars_declares_classes_and_its_categorical_does_not():
    polars = pytest.importorskip("polars")
    rows = polars.from_pandas(ROWS[::-1])
    for kind, classes in (polars.Enum(CLASSES), CLASSES), (polars.Categorical, ["ill", "well"]):
        assert data.read_table(rows.cast({"outcome": kind}), **LABEL).classes == classes


def test_the_frames_of_clients_and_their_test_frame_are_matched_by_name():
    own, reversed_ = {"x": X, "y": NUMBERS}, {"x": X[["age", "dose"]], "y": NUMBERS}
    clients = cell_of(data.from_clients([own, reversed_]), reversed_).clients
    np.testing.assert_array_equal(clients.train.examples["x"], np.vstack([X, X]))
    np.testing.assert_array_equal(clients.test["x"], X)
    with pytest.raises(ValueError, match=r"clients\[1\]\): it lacks the column 'dose'"):
        data.from_clients([own, {"x": reversed_["x"].rename(columns={"dose": "mg"}), "y": NUMBERS}])


def test_the_arrays_of_tables_that_were_read_apart_are_matched_by_name():
    well = ROWS[ROWS.outcome == "well"][["outcome", "age", "dose"]]
    train, test = (data.read_table(rows, **LABEL).examples for rows in (ROWS, well))
    found = cell_of(train, test, num_clients=2).clients.test
    np.testing.assert_array_equal(found["x"], train["x"][1::2])
    np.testing.assert_array_equal(found["y"], train["y"][1::2])


def test_dates_and_truth_values_are_one_category_in_a_file_and_in_a_frame(tmp_path):
    text = "day,smokes,outcome\n2024-03-01,TRUE,ill\n2024-03-02,FALSE,well\n2024-03-02,,well\n"
    (tmp_path / "north.csv").write_text(text)
    pd.read_csv(tmp_path / "north.csv", parse_dates=["day"]).to_parquet(tmp_path / "south.parquet")
    read = reading.read(tmp_path, 0.5, LABEL | {"words": ["smokes"]})
    assert read.feature_names == ["day=2024-03-01", "day=2024-03-02", "smokes=False", "smokes=True", "smokes missing"]
    np.testing.assert_array_equal(*np.split(np.asarray(read.train.examples["x"]), 2))


@pytest.mark.slow
def test_a_frame_for_each_site_trains_as_the_pooled_frame_does(tmp_path):
    options = LABEL | {"rounds": 2, "seeds": 1}
    sites, pooled = {"south": ROWS[10:][ROWS.columns[::-1]], "north": ROWS[:10]}, ROWS.assign(site=np.arange(20) // 10)
    first = run.compare(["fedavg"], "mlp:4", sites, out=tmp_path / "sites", **options)
    second = run.compare(["fedavg"], "mlp:4", pooled, client="site", out=tmp_path / "pooled", **options)
    np.testing.assert_array_equal(first["fedavg"]["loss"], second["fedavg"]["loss"])
    named = json.loads((tmp_path / "sites" / "data.json").read_text())["clients"]
    assert [client["name"] for client in named] == ["north", "south"]


def test_stored_rules_still_take_the_numbers_of_declared_classes(labelled, tmp_path):
    report.save(report.open_run(tmp_path / "run", {}), rules=data.read_table(labelled, **LABEL).rules)
    later = data.read_table(ROWS.assign(outcome=NUMBERS), like=tmp_path / "run" / "rules.json")
    np.testing.assert_array_equal(later.examples["y"], NUMBERS)


def test_declared_names_that_are_numbers_keep_their_order(tmp_path):
    rows = ROWS.assign(outcome=["10", "2"] * 10)
    file = with_class_label(rows, ["10", "2"], tmp_path / "train.parquet")
    assert [data.read_table(source, **LABEL).classes for source in (file, parquet.read_table(file))] == 2 * [
        ["10", "2"]
    ]


def test_a_long_code_with_a_decimal_point_is_not_rounded_to_its_neighbour():
    first = data.read_table(ROWS[:2].assign(code=["110101199003070000", "110101199003070001"]), words=["code"], **LABEL)
    later = data.read_table(ROWS[1:2].assign(code=["110101199003070001.0"]), like=first)
    np.testing.assert_array_equal(later.examples["x"], first.examples["x"][1:])


@pytest.mark.parametrize("cell", [None, "", "NA"])
def test_a_missing_category_that_the_first_table_lacks_is_named(cell, capsys):
    first = data.read_table(ROWS.assign(ward=["north", "south"] * 10), **LABEL)
    data.read_table(ROWS[:2].assign(ward=["north", cell]), like=first)
    assert re.search("'ward' is .*, and gets 0 in all its one-hot features", capsys.readouterr().err)


def test_a_data_set_of_hugging_face_takes_a_test_file_by_its_name(tmp_path):
    datasets = pytest.importorskip("datasets")
    ROWS[:6].to_csv(tmp_path / "test.csv", index=False)
    assert len(reading.read(datasets.Dataset.from_pandas(ROWS), str(tmp_path / "test.csv"), LABEL).test["y"]) == 6
