"""Seeded tables, and what a fixed model must predict for their test rows, by whichever route these enter."""

import contextlib
import json
import re
import warnings
import zlib
from typing import NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
from pyarrow import parquet

from helpers import small_comparisons
from jfed import messages
from jfed.experiment._workloads.clients import examples_of

WORDS = ["red", "green", "blue", "A+", "n/k", "dark red", "Ünï", "x,y"]
CLASSES = ["well", "ill", "cyst", "Tumour"]
SITES = ["east", "north", "south"]


class Drawn(NamedTuple):
    """Rows with the label "outcome" and the column "site", in whose order they are."""

    train: pd.DataFrame
    test: pd.DataFrame
    rng: np.random.Generator
    may_refuse: bool  # whether the column "day" has too many dates to be categories


def drawn(seed):
    rng, count = np.random.default_rng(seed), 72
    columns = {f"amount {i}": rng.normal(10 * i, 1 + i, count).round(2) for i in range(rng.integers(1, 4))}
    columns["visits"] = rng.integers(0, 5, count).astype(float)
    for i in range(rng.integers(1, 3)):
        words = rng.choice(WORDS, rng.integers(2, 6), replace=False)
        columns[f"kind_{i}"] = rng.choice(words, count, p=rng.dirichlet(np.full(len(words), 0.7))).astype(object)
    days = 28 if seed % 10 == 9 else 3
    columns["day"] = np.array([f"2024-03-{day + 1:02d}" for day in rng.integers(0, days, count)], object)
    rows = pd.DataFrame(columns)
    for name in rows:
        rows[name] = rows[name].mask(rng.random(count) < rng.choice([0, 0, 0.03, 0.3]))
    classes = rng.permutation(CLASSES)[: rng.integers(2, 5)]
    rows["outcome"] = np.concatenate([classes, rng.choice(classes, count - len(classes))])
    rows["site"] = [*np.repeat(SITES, 16), *np.repeat(SITES, 8)]
    if seed % 4 == 3:  # one site has never measured it
        rows.loc[rows.site == "north", rng.choice(["amount 0", "kind_0"])] = np.nan
    return Drawn(rows[:48], rows[48:].reset_index(drop=True), rng, may_refuse=days > 12)


def shuffled(frame, rng):
    """The frame with another order of columns."""
    return frame[list(rng.permutation(frame.columns))]


def written(frame, path, rng):
    """Writes a frame with any order of columns, separator and mark for missing values."""
    path.parent.mkdir(exist_ok=True)
    shuffled(frame, rng).to_csv(path, index=False, sep=rng.choice([*",;\t"]), na_rep=rng.choice(["", "NA", "?"]))
    return path


def with_class_label(frame, classes, path):
    """Writes a Parquet file as Hugging Face's datasets do, with "outcome" as a `ClassLabel`."""
    table = pa.Table.from_pandas(frame.assign(outcome=frame.outcome.map(classes.index)), preserve_index=False)
    about = {"info": {"features": {"outcome": {"_type": "ClassLabel", "names": classes}}}}
    parquet.write_table(table.replace_schema_metadata({"huggingface": json.dumps(about)}), path)
    return path


def features(train, rows, *, by_site=False):
    """The features of some rows by their names, with plain pandas; `by_site`, of the words that sites share."""
    found = {}
    for name in train.columns.drop(["outcome", "site"]):
        is_missing = rows[name].isna()
        if train[name].dtype.kind == "f":
            found[name] = rows[name].fillna(train[name].mean())
        else:
            known = train[name].dropna().unique()
            if by_site:
                counts = [own.value_counts() for _, own in train[name].groupby(train.site)]
                known = [*{x for own in counts if 2 * own[own >= 5].sum() >= own.sum() for x in own[own >= 5].index}]
            found |= {f"{name}={word}": rows[name] == word for word in known}
            is_missing = ~rows[name].isin(known)
        if train[name].isna().any():
            found[f"{name} missing"] = is_missing
    return pd.DataFrame(found).astype(float)


def weights(names, classes):
    """The matrix of a linear model, in which each pair of a feature and a class has its own number."""
    return np.array([[zlib.crc32(f"{a} {b}".encode()) / 2**34 for b in classes] for a in names], np.float32)


def check(table, x, names, classes, y=None, *, by_site=False):
    """The logit of each class, by its name, is that of the plain features; so are the labels."""
    expected = features(table.train, table.test, by_site=by_site)
    assert sorted(names) == sorted(expected) and {*table.train.outcome} <= {*classes}
    logits = np.asarray(x) @ weights(names, classes)
    np.testing.assert_allclose(logits, expected.to_numpy() @ weights(expected, classes), rtol=1e-5, atol=1e-5)
    assert y is None or [classes[i] for i in np.asarray(y)] == table.test.outcome.tolist()


def check_comparison(table, train, test, part=lambda cell: cell.clients.test, *, by_site=False, **options):
    """Plans a comparison, checks what its model would get of the test rows, and returns its encoding."""
    shared = {"model": "logistic_regression", "num_clients": ..., "cohort": ...}
    [cell] = small_comparisons.cells_of(["fedavg"], train=train, test=test, **shared | options)
    examples, meaning = examples_of(part(cell)), cell.workload.encoding
    check(table, examples["x"], meaning.features, meaning.classes, examples["y"], by_site=by_site)
    assert cell.blueprint.outputs == len(meaning.classes)
    return meaning


@contextlib.contextmanager
def or_a_message(table):
    """Lets a block end with an error that names the column of dates, if that has many."""
    with warnings.catch_warnings():
        warnings.simplefilter("error", messages.JfedWarning)
        try:
            yield
        except ValueError as error:
            if not (table.may_refuse and re.search("'day'", str(error))):
                raise
