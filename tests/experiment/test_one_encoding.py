"""Columns, categories, classes and words mean the same by every route, and in every later run."""

import logging
import warnings

import jax
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from helpers import routes, small_comparisons
from helpers.cases import cases
from helpers.routes import shuffled, written

from jfed import data, experiment, messages, models, run
from jfed.experiment import _predicting, kept
from jfed.experiment._workloads.blueprints import Blueprint
from jfed.experiment._workloads.clients import examples_of
from jfed.experiment._workloads.data import alignment, encoding, reading

LABEL = {"label": "outcome"}


def keep(folder, rules, classes=None):
    """Keeps the fixed linear model for some rules."""
    rules = rules._replace(classes=list(classes or rules.classes))
    names = encoding.features_of(rules)
    like = models.logistic_regression(len(names), len(rules.classes)).init(jax.random.key(0))
    params = jax.tree.map(lambda x: routes.weights(names, rules.classes) if x.ndim == 2 else 0 * x, like)
    kept._write_model(folder, params, Blueprint("logistic_regression", (len(names),), len(rules.classes)), rules)
    return folder


def by_every_route(table, folder):
    rng = table.rng
    train, test = (part.drop(columns="site") for part in table[:2])
    files = written(train, folder / "train.csv", rng), written(test, folder / "test.csv", rng)
    first = data.read_table(files[0], **LABEL)
    declared = list(rng.permutation(first.classes))

    def check(*parts, **options):
        return routes.check_comparison(table, *parts, **options)

    def apart(rows):
        return {"x": shuffled(rows.drop(columns="outcome"), rng), "y": rows.outcome}

    check(*files, **LABEL)
    check(shuffled(train, rng), shuffled(test, rng), **LABEL)
    assert check(train.astype({"outcome": pd.CategoricalDtype(declared)}), files[1], **LABEL).classes == declared
    assert (
        check(routes.with_class_label(train, declared, folder / "train.parquet"), files[1], **LABEL).classes == declared
    )
    check(apart(train), apart(test))
    check(pa.Table.from_pandas(train), shuffled(test, rng).to_records(index=False), **LABEL)
    check(dict(shuffled(train, rng).items()), test.assign(day=pd.to_datetime(test.day)), **LABEL)
    by_site = ({site: shuffled(own.drop(columns="site"), rng) for site, own in x.groupby("site")} for x in table[:2])
    check(*by_site, by_site=True, **LABEL)
    check(files[0], {"x": shuffled(routes.features(table.train, table.test), rng), "y": test.outcome}, **LABEL)
    check(first, data.read_table({name: test[name].to_numpy() for name in shuffled(test, rng)}, like=first))
    check(*files, lambda cell: cell.clients.validation, validation=shuffled(test, rng), **LABEL)
    check(*(written(rows, folder / f"{i}.csv", rng) for i, rows in enumerate(table[:2])), client="site", **LABEL)
    for split, rows in ("train", table.train), ("test", table.test):
        (folder / "sites").mkdir(exist_ok=True)
        for site, own in rows.groupby("site"):
            written(own.drop(columns="site"), folder / "sites" / split / f"{site}.csv", rng)
    check(folder / "sites", None, by_site=True, **LABEL)

    start = {"start_from": keep(folder / "kept", first.rules, declared)}
    later = train[train.outcome != declared[-1]][:20] if len(declared) > 2 else train[:20]
    for rows in written(later, folder / "later.csv", rng), folder / "sites" / "train":
        meaning = check(rows, files[1], **start | LABEL)
        assert (meaning.features, meaning.classes) == (first.names["x"], declared)
    assert check(apart(later), apart(test), **start).features == first.names["x"]

    predicted = _predicting.predictions(folder / "kept", written(table.test, folder / "new.csv", rng))
    expected = routes.features(table.train, table.test)
    shares = jax.nn.softmax(expected.to_numpy() @ routes.weights(expected, declared))
    np.testing.assert_allclose(np.transpose([predicted[f"probability {x}"] for x in declared]), shares, atol=1e-4)


@pytest.mark.parametrize("seed", cases(3, 30, further=[seed for seed in range(200) if seed not in (3, 30)]))
def test_every_route_gives_equal_predictions_or_names_the_column(seed, tmp_path):
    table = routes.drawn(seed)
    with routes.or_a_message(table):
        by_every_route(table, tmp_path)


ROWS = pd.DataFrame({"dose": [1.0, 2, 3, 4] * 5, "ward": [*"abca"] * 5, "outcome": ["ill", "well"] * 10})


@pytest.fixture
def start(tmp_path):
    return keep(tmp_path / "kept", data.read_table(ROWS, **LABEL).rules)


def cell_of(train, test=0.2, settings=None, **options):
    shared = {"model": "logistic_regression", "num_clients": 2, "cohort": ...}
    return small_comparisons.cells_of(["fedavg"], settings, train=train, test=test, **shared | options)[-1]


def test_a_column_that_a_kept_model_reads_must_be_there(start):
    for train, options in (ROWS.drop(columns="ward"), LABEL), ({"x": ROWS[["dose"]], "y": ROWS.outcome}, {}):
        with pytest.raises(ValueError, match="lack the column 'ward'"):
            cell_of(train, start_from=start, **options)
    with pytest.raises(ValueError, match="no column 'ward'"):
        _predicting.predictions(start, ROWS.drop(columns="ward"))


def test_a_new_category_a_new_missing_value_and_a_further_column_are_named(start, caplog):
    later = ROWS.replace({"ward": {"c": "d"}, "dose": {4: np.nan}}).assign(age=1.0)
    with caplog.at_level(logging.INFO, "jfed"):
        cell_of(later, start_from=start, **LABEL)
    for note in "'ward' has the new categories ['d']", "'dose' is missing", "no input for the columns ['age']":
        assert note in caplog.text


def test_a_renamed_column_is_refused(start):
    with pytest.raises(ValueError, match="the data lack the column 'dose'"):
        cell_of(ROWS.rename(columns={"dose": "mg"}), start_from=start, **LABEL)


def test_a_new_class_beside_known_ones_is_refused(start):
    with pytest.raises(ValueError, match="the new class 'cured', and lack the model's class 'well'"):
        cell_of(ROWS.replace("well", "cured"), start_from=start, **LABEL)
    with pytest.raises(ValueError, match="the labels have the class 'dead'"):
        cell_of(ROWS.assign(outcome=["ill", "well", "dead", "well"] * 5), start_from=start, **LABEL)


def test_dummies_are_matched_by_name_and_a_dropped_one_is_missed():
    def dummies(**options):
        return {"x": pd.get_dummies(ROWS[["ward", "dose"]], **options).iloc[:, ::-1], "y": ROWS.outcome}

    np.testing.assert_array_equal(*(cell_of(ROWS, test, **LABEL).clients.test["x"] for test in (dummies(), ROWS)))
    with pytest.raises(ValueError, match="lack the column 'ward=a'"):
        cell_of(ROWS, dummies(drop_first=True), **LABEL)


def test_a_table_that_was_read_apart_gets_the_columns_of_the_training_table():
    rows = ROWS[ROWS.ward != "a"]
    first, apart = data.read_table(ROWS, **LABEL), data.read_table(rows[["ward", "dose", "outcome"]], **LABEL)
    np.testing.assert_array_equal(reading.read(first, apart, {}).test["x"], data.read_table(rows, like=first)[0]["x"])


def test_each_setting_reads_the_data_for_its_own_start_and_methods_cannot(start, tmp_path):
    other = keep(tmp_path / "other", data.read_table(ROWS[["ward", "dose", "outcome"]], **LABEL).rules)
    settings = {"first": {"start_from": start}, "other": {"start_from": other}}
    assert cell_of(ROWS, settings=settings, **LABEL).workload.encoding.features[0] == "ward=a"
    methods = {label: {"method": "fedavg"} | own for label, own in settings.items()}
    with pytest.raises(ValueError, match="the model has the column 'ward=a' where the data have 'dose'"):
        small_comparisons.cells_of(methods, train=ROWS, test=0.2, model="logistic_regression", **LABEL)


def test_a_series_of_labels_keeps_the_order_that_it_declares():
    y = ROWS.outcome.astype(pd.CategoricalDtype(["well", "ill", "unknown"]))
    cell = cell_of({"x": ROWS[["dose"]], "y": y})
    assert (cell.clients.train["y"][:2].tolist(), cell.blueprint.outputs) == ([1, 0], 3)


def test_a_dash_stays_a_category_in_a_second_table_without_a_plus():
    first = data.read_table(pd.DataFrame({"rh": ["+", "-"], "outcome": [0, 1]}), **LABEL)
    assert data.read_table(pd.DataFrame({"rh": ["-"]}), like=first).examples["x"].tolist() == [[0, 1]]


def kept_with(folder, **fields):
    """A folder with an encoding, by which data are read."""
    folder.mkdir()
    encoding.write(folder, encoding.Encoding(**fields))
    return {"prior": encoding.Prior(encoding.read(folder))}


@pytest.mark.parametrize("labels", ["classes", "masks", "several"])
def test_images_get_the_numbers_that_a_kept_model_has_for_their_classes(labels, tmp_path):
    def spelt(y, count):
        y = np.array(y)
        return {"classes": y, "masks": y[:, None, None], "several": np.eye(count, dtype=np.int32)[y]}[labels]

    rows = {"x": np.zeros((2, 1, 1, 1), np.uint8), "y": spelt([0, 1], 2)}
    options = kept_with(tmp_path / "kept", classes=["ant", "dog", "cat"])
    read = reading.read(data.Images(rows, rows, ["cat", "dog"], []), None, options)
    assert read.classes == ["ant", "dog", "cat"]
    for part in read.train, read.test:
        np.testing.assert_array_equal(part["y"], spelt([2, 1], 3))


def test_texts_get_the_vocabulary_of_a_kept_model(tmp_path):
    pd.DataFrame({"text": ["be be to", "to be new"] * 3}).to_csv(tmp_path / "texts.csv", index=False)
    words = ["<unknown>", "<start>", "or", "to", "be"]
    read = reading.read(tmp_path / "texts.csv", None, {"text": "text"} | kept_with(tmp_path / "kept", words=words))
    assert (read.words, read.train["y"][:2, :3].tolist()) == (words, [[4, 4, 3], [3, 4, 0]])


@pytest.mark.slow
def test_a_language_model_goes_on_with_its_own_characters(tmp_path):
    def trained(name, text, **options):
        (tmp_path / f"{name}.txt").write_text(text * 60)
        options |= {"length": 8, "num_clients": 2, "rounds": 1, "seeds": 1, "out": tmp_path / name}
        return run.compare(["fedavg"], "transformer:width=8,layers=1,heads=1", tmp_path / f"{name}.txt", **options)

    trained("first", "to be! or not.\n", keep_models=True)
    trained("shorter", "to be or not.\n", start_from=tmp_path / "first", keep_models=True)
    assert encoding.read(tmp_path / "shorter" / "fedavg").characters == "\n !.benort"
    with pytest.raises(ValueError, match=r"the text has the characters \['~'\]"):
        trained("other", "to be~ or not.\n", start_from=tmp_path / "first")


@pytest.mark.slow
@pytest.mark.parametrize("form", ["table", "frame"])
def test_a_later_run_begins_at_the_loss_of_the_kept_model_and_resumes(form, tmp_path):
    rows = routes.drawn(0).train.drop(columns="site") if form == "table" else ROWS.assign(ward=np.arange(20.0))

    def loss(name, rows, model="mlp:4", **options):
        given = {"x": rows.drop(columns="outcome"), "y": rows.outcome} if form == "frame" else rows
        options |= {"num_clients": 2, "seeds": 1, "out": tmp_path / name} | (LABEL if form == "table" else {})
        return run.compare(["fedavg"], model, given, given, **options).final("fedavg", metric="loss")[0]

    first = loss("first", rows, rounds=3, keep_models=True)
    still, reversed_ = {"rounds": 1, "learning_rate": 1e-9}, rows[rows.columns[::-1]]
    loaded = experiment.load_model(tmp_path / "first", "fedavg")
    for name, start in ("folder", {"start_from": tmp_path / "first"}), ("loaded", {"model": loaded}):
        with warnings.catch_warnings():
            warnings.simplefilter("error", messages.JfedWarning)
            assert loss(name, reversed_, **start | still) == pytest.approx(first, rel=1e-5)
            assert loss(name, reversed_, **start | still | {"rounds": 2}, resume=True) == pytest.approx(first, rel=1e-5)


def test_a_test_table_with_a_site_that_does_not_train_is_one_set():
    rows = ROWS.assign(site=["north", "south"] * 10)
    options = LABEL | {"client": "site"}
    assert reading.read(rows, rows[1::2], options).test.size.tolist() == [0, 10]
    test = reading.read(rows, rows.replace("south", "west"), options).test
    assert test is examples_of(test)


def test_an_evaluation_of_the_users_gets_a_test_table_with_sites_as_plain_examples(tmp_path):
    rows = ROWS.assign(site=["north", "south"] * 10)
    options = LABEL | {"client": "site", "rounds": 1, "seeds": 1, "out": tmp_path, "metric": "rows"}

    def evaluate(algorithm, state, examples):
        return {"rows": len(examples["y"])}

    result = run.compare(["fedavg"], "logistic_regression", rows, rows[:6], evaluate=evaluate, **options)
    assert result.final("fedavg") == 6


def test_columns_that_pandas_has_numbered_count_by_their_places():
    x, y = np.arange(12.0).reshape(4, 3), np.array([0, 1, 0, 1])
    rules = data.read_table(pd.DataFrame(np.c_[y, x]).rename(columns=str), label="0").rules
    assert np.array_equal(alignment.inputs("test", {"x": pd.DataFrame(x), "y": y}, rules)["x"], x)


@pytest.mark.slow
def test_functions_that_join_a_comparison_later_get_its_test_table_as_plain_examples(tmp_path):
    rows = ROWS.assign(site=["north", "south"] * 10)
    options = LABEL | {"client": "site", "rounds": 1, "seeds": 1, "out": tmp_path, "resume": True}

    def counted(examples):
        return {"accuracy": len(examples["y"])}

    def summarise(examples):
        return {"rows": len(examples["y"])}

    first = run.compare(["fedavg"], "logistic_regression", rows, rows[:6], **options).final("fedavg")
    methods = {"fedavg": "fedavg", "own": {"method": "fedavg", "evaluate": counted}}
    methods["summed"] = {"method": "fedavg", "summarise": summarise}
    result = run.compare(methods, "logistic_regression", rows, rows[:6], **options)
    assert (result.final("fedavg"), result.final("own"), result.final("summed", metric="rows")) == (first, 6, 6)


def test_a_test_table_that_lacks_a_column_is_refused_and_one_with_empty_cells_is_filled():
    with pytest.raises(ValueError, match=r"it lacks the columns \['dose'\]"):
        cell_of(ROWS, ROWS.drop(columns="dose"), **LABEL)
    test = cell_of(ROWS, ROWS.assign(dose=np.nan), **LABEL).clients.test
    np.testing.assert_array_equal(test["x"][:, 0], ROWS.dose.mean())
    renamed = ROWS.rename(columns={"dose": "mg", "ward": "unit"})
    for options in {"test": renamed}, {"validation": renamed}:
        with pytest.raises(ValueError, match=r"columns \['dose', 'ward'\]"):
            cell_of(ROWS, **options | LABEL)


def test_a_validation_file_is_written_as_the_training_file_is(tmp_path):
    ROWS.to_csv(tmp_path / "rows.csv", index=False, header=False)
    files = dict.fromkeys(("train", "test", "validation"), tmp_path / "rows.csv")
    clients = cell_of(**files, column_names=list(ROWS), **LABEL).clients
    np.testing.assert_array_equal(clients.validation["x"], clients.test["x"])


def test_a_column_that_the_public_table_lacks_is_named(caplog):
    with caplog.at_level(logging.INFO, "jfed"):
        cell = cell_of(ROWS, ROWS, public_data=ROWS.drop(columns="ward"), **LABEL)
    assert cell.workload.encoding.features == ["dose"] and "the public table lacks the columns ['ward']" in caplog.text
