"""A file for each site gives the arrays of the pooled file."""

import json
from pathlib import Path

import jax
import numpy as np
import pandas as pd
import pytest

from jfed import data, report, run
from jfed.data._tables import _sites
from jfed.experiment import command
from jfed.experiment._workloads.data import reading

HEART = Path(data.__file__).parent / "embedded" / "heart_disease_uci.csv"
OPTIONS = {"label": "num", "leave_out": ["id"]}


@pytest.fixture
def heart(tmp_path):
    """The four hospitals, each with its own order of columns and its own separator."""
    frame, files = pd.read_csv(HEART, dtype=str), {}
    (tmp_path / "sites").mkdir()
    for i, (site, rows) in enumerate(frame.groupby("dataset")):
        rows = rows.drop(columns=["dataset", *["id"] * (i == 2)])
        columns = np.random.default_rng(i).permutation(rows.columns) if i else rows.columns
        files[site] = tmp_path / "sites" / f"{site}.csv"
        rows[columns].to_csv(files[site], sep=",;\t|"[i], index=False)
    return files


def same(first, second):
    jax.tree.map(np.testing.assert_array_equal, first, second)


def summaries(**frames):
    return {site: _sites.summary(pd.DataFrame(columns), label="y") for site, columns in frames.items()}


def test_the_rules_of_summaries_are_those_of_the_pooled_file(heart):
    sent = json.loads(json.dumps({site: _sites.summary(file, **OPTIONS) for site, file in heart.items()}))
    rules, pooled = _sites.rules_of(sent), data.read_table(HEART, client="dataset", **OPTIONS).rules
    assert rules._replace(columns={}) == pooled._replace(columns={}, client=None)
    assert rules.columns == {
        name: x if isinstance(x, list) else pytest.approx(x, rel=1e-12) for name, x in pooled.columns.items()
    }
    assert _sites.classes_of(sent) == ["0", "1", "2", "3", "4"]


@pytest.mark.parametrize("form", ["folder", "dict"])
def test_a_file_for_each_site_is_the_pooled_file_with_a_column_of_sites(heart, tmp_path, form):
    source = tmp_path / "sites" if form == "folder" else dict(reversed(heart.items()))
    for tests in (None, None), (source, HEART):
        sites, pooled = (
            reading.read(source, tests[0], OPTIONS),
            reading.read(HEART, tests[1], OPTIONS | {"client": "dataset"}),
        )
        same((sites.train, sites.test), (pooled.train, pooled.test))
        assert (sites.clients, sites.classes, sites.feature_names) == (
            pooled.clients,
            pooled.classes,
            pooled.feature_names,
        )
        assert len(sites.test.size) == 4


@pytest.mark.parametrize(
    "south, message",
    [
        ({"age": [1, 2], "y": ["a", "b"]}, "site 'south' lacks the column 'ward', which site 'north' has"),
        ({"age": [1], "ward": ["a"], "bmi": [2], "y": ["a"]}, "site 'north' lacks the column 'bmi'"),
        ({"age": ["old"], "ward": ["a"], "y": ["a"]}, "'north' has numbers in the column 'age', and site 'south'"),
        ({"age": [1], "ward": ["east."], "y": ["a"]}, "site 'south' has 'east.' in the column 'ward'"),
        ({"age": [1], "ward": ["east"], "y": [1]}, "site 'south' has numbers in the column 'y'"),
    ],
)
def test_sites_that_do_not_fit_are_named_with_the_column(south, message):
    with pytest.raises(ValueError, match=message):
        _sites.rules_of(summaries(north={"age": [1, 2], "ward": ["east", "west"], "y": ["a", "b"]}, south=south))


def test_sites_may_write_a_category_or_a_class_in_another_letter_case():
    north, south = {"ward": ["east", "west"], "y": ["ill", "well"]}, {"ward": ["WEST", "EAST"], "y": ["Well", "Ill"]}
    rules = _sites.rules_of(summaries(north=north, south=south))
    read = [data.read_table(pd.DataFrame(own), like=rules).examples for own in (north, south)]
    same(read[0], jax.tree.map(np.flipud, read[1]))
    assert read[0]["x"].tolist() == [[1, 0], [0, 1]]


def test_an_empty_column_and_an_absent_class_at_one_site_fit():
    north = {"age": [1, 2], "ward": [None, None], "y": ["tumour", "benign"]}
    south = {"age": [None, None], "ward": ["west", "east"], "y": ["cyst", "cyst"]}
    rules = _sites.rules_of(summaries(north=north, south=south))
    assert (rules.columns, rules.gaps) == ({"age": 1.5, "ward": ["east", "west"]}, ["age", "ward"])
    assert data.read_table(pd.DataFrame(north), like=rules).examples["y"].tolist() == [2, 0]


def test_dates_that_only_the_pooled_file_has_many_of_are_refused():
    sites = {
        f"m{month}": {"day": [f"2024-0{month}-0{day}" for day in range(1, 9)], "y": [0, 1] * 4} for month in (1, 2)
    }
    with pytest.raises(ValueError, match="'day' has values like"):
        _sites.rules_of(summaries(**sites))


def test_a_column_to_leave_out_that_no_site_has_is_a_mistake(heart):
    with pytest.raises(ValueError, match="column 'idd', but no site has"):
        reading.read(heart, None, OPTIONS | {"leave_out": ["id", "idd"]})


def test_the_summary_of_a_regression_holds_no_label():
    frame = pd.DataFrame({"age": [1, 2], "y": [41, 73]})
    assert _sites.summary(frame, label="y", task="regression")["labels"] == {}


@pytest.mark.parametrize(
    "names, clients, sizes",
    [
        ("b.csv a.tsv README.md", ["a", "b"], (8, None)),
        ("train.csv test.csv", [], (4, 4)),
        ("part-000.csv part-001.csv", [], (8, None)),
        ("train/a.csv train/b.csv test/b.csv", ["a", "b"], (8, 4)),
        ("a_train.csv b_train.csv a_test.csv b_test.csv", ["a", "b"], (8, 8)),
    ],
)
def test_names_of_files_tell_sites_splits_and_shards_apart(tmp_path, names, clients, sizes):
    for name in names.split():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("x,y\n1,a\n2,b\n3,a\n4,b\n")
    read = reading.read(tmp_path, None if sizes[1] else 0.5, {"label": "y"})
    rows = [len(getattr(part, "examples", part)["y"]) if part != 0.5 else None for part in (read.train, read.test)]
    assert (list(read.clients), tuple(rows)) == (clients, sizes)


@pytest.mark.slow
def test_a_study_of_four_files_equals_the_pooled_one_and_repeats_from_its_folder(heart, tmp_path):
    rows, joined = pd.read_csv(HEART, dtype=str), tmp_path / "pooled.csv"
    # The hospitals have the same categories, so one gets a word of its own, and another lacks one.
    for site, old, new in ("Hungary", "lv hypertrophy", "LVH"), ("Switzerland", "downsloping", "flat"):
        rows[rows.dataset == site] = rows[rows.dataset == site].replace(old, new)
        assert old in heart[site].read_text()
        heart[site].write_text(heart[site].read_text().replace(old, new))
    rows.to_csv(joined, index=False)
    shared = {"rounds": 3, "seeds": 1, "tests": "clients"} | OPTIONS
    pooled = run.compare(["fedavg"], "mlp:8", joined, joined, client="dataset", out=tmp_path / "pooled", **shared)
    run.compare(["fedavg"], "mlp:8", heart, heart, out=tmp_path / "first", **shared)
    command.compare(["--config", str(tmp_path / "first" / "config.yaml"), "--out", str(tmp_path / "again")])
    for folder in "first", "again":
        sites = report.read_comparison(tmp_path / folder)
        for metric in "loss", "accuracy/Hungary":
            np.testing.assert_array_equal(sites["fedavg"][metric], pooled["fedavg"][metric])
