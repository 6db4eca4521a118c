"""Tables in a comparison: their files, their order in time, and whether their labels are classes or amounts."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import jax
import numpy as np

from jfed import data, messages
from jfed._base import _validate
from jfed._storage import _files
from jfed._training import _labels
from jfed.core import Population, Tree
from jfed.data import _classes
from jfed.data._tables import _cells, _site_files, _spellings
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data import alignment, frames, labels, timeline
from jfed.experiment._workloads.data.record import Data
from jfed.experiment.options import OPTIONS, of_reader

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.table import Rules, Table

_OF_ARRAYS = (".npz", ".pkl", ".pickle", ".pt", ".pth", ".h5", ".hdf5", ".mat")


def are_several(source: Any) -> bool:
    """Whether a value is a dict of tables by name, or a folder of tables, such as one for each site."""
    from jfed.data._images import _parquet

    if not isinstance(source, str | os.PathLike) or _files.is_url(os.fspath(source)):
        return _site_files.are_named(source) or isinstance(source, _site_files.Frames)
    files = _site_files.tables_in(_files.located(source))
    of_parquet = [file for file in files if file.suffix.lower() == ".parquet"]
    return bool(files) and not (of_parquet and _parquet.holds_images(of_parquet[0]))


def read(
    source: Any,
    test: Any,
    options: Values,
    time: Any = None,
    like: Any = None,
    *,
    kept: "Rules | None",
    are_series: bool = False,
    period: timeline.Length | None = None,
) -> tuple["Table", Any, Any]:
    """Reads a file, a frame or a file for each site, in the order of a column `time`; and a `test` that is such.

    The rules come from the file `like` if there is one, whose examples are the third result. The features are those of
    `kept`, the rules of a model to start from. With the length of a `period`, the rows have the period of their time.
    """
    from jfed.data._tables import _sites

    own = with_columns({name: x for name, x in options.items() if name != "task"})
    if "part" in own:
        raise ValueError(
            "compare(part=...): a column can mark the test rows only in a table of a graph's nodes or of image labels. "
            "Put the test rows into a file of their own and give it as `test`, or, for a graph, give `edges` too."
        )
    if odd := own.keys() & {"node", "ends"}:
        raise ValueError(
            f"compare({min(odd)}=...): this option applies only to a table of a graph's nodes. Give the table of edges "
            f"as `edges` too, or leave out {min(odd)}."
        )
    if odd := own.keys() & {"vocabulary", "length", "characters"}:
        raise ValueError(
            f"compare({min(odd)}=...): this option applies only to texts, but the data are read as a table. Give "
            f"`tokenizer` for a language model, or text=COLUMN for next-word prediction, or leave out {min(odd)}."
        )
    is_file = isinstance(source, Path)
    if is_file and not source.exists():
        raise ValueError(
            f"compare: there is no file {source}; give an absolute path, or a path relative to the current folder."
        )
    if "label" not in own and frames.is_frame(source):
        raise ValueError("compare(train): a DataFrame needs the column to predict. Name it, as in label='outcome'.")
    if "label" not in own and is_file and source.suffix.lower() in _OF_ARRAYS:
        raise ValueError(
            f"compare({source}): jfed reads no examples from a {source.suffix} file. Load it in a Python function that "
            "returns {'x': x, 'y': y}, and name that function, as in --data mine.py:load."
        )
    if "label" not in own:
        raise ValueError(
            f"compare({source if is_file else 'train'}): a table needs the column to predict, so name it with --label "
            "COLUMN (label=COLUMN in Python). If the data are texts, give --text COLUMN for next-word prediction, or "
            "--tokenizer NAME for a language model."
        )
    source, test = _splits(source, test)
    if isinstance(source, dict) and "client" in own:
        raise ValueError(
            f"compare(client={own['client']!r}): each file is already one client, so no column can name the clients. "
            "Remove `client`, and list that column in leave_out."
        )
    of_file = form_in(own)

    def in_order(file: Any, table: "Table") -> "Table":
        from jfed.data._tables._times import times_of

        if time is None:
            return table
        times = times_of(file, str(time), table.owner, are_series=are_series, **of_file)
        if period is not None:
            timeline.check_times(period, times, str(time))
            table = table._replace(examples=table.examples | {timeline.TIME: times.values})
        order = times.order
        examples, owner = jax.tree.map(lambda x: x[order], (table.examples, table.owner))
        return table._replace(examples=examples, owner=owner)

    def by_rules(files: Any, rules: Any, client: str | None = None) -> "Table":
        if isinstance(files, dict):
            return _sites.joined({site: by_rules(file, rules) for site, file in files.items()})
        table = data.read_table(files, like=rules, client=client, needs_features=not are_series, **of_file)
        return in_order(files, table)

    if time is not None:
        own["leave_out"] = [*own.get("leave_out", ()), str(time)]
    first = None
    if like is not None:  # which need not name clients
        first = alignment.recoded(alignment.OF_START, _public_table(like, own, needs_features=not are_series), kept)
        table = by_rules(source, first, own.get("client"))
    elif isinstance(source, dict):
        summaries = {site: _sites.summary(file, needs_features=not are_series, **own) for site, file in source.items()}
        table = by_rules(source, _sites.rules_of(summaries))
    else:
        table = in_order(source, data.read_table(source, needs_features=not are_series, **own))
    if first is not None and not isinstance(source, dict):
        _note_unread(source, table, own)
    table = alignment.recoded(alignment.OF_START, table, kept)
    if period is not None and time is not None:
        table = timeline.with_periods(table, period)
    if _is_file(test) or frames.is_frame(test):
        test = by_rules(test, _with_kept_classes(table, kept))
        test = test if are_series else alignment.with_any_column("compare(test)", test)
    return table, test, None if first is None else first.examples


def of_parties(source: Any, test: Any, options: Values, kept: "Rules | None", *, pools_test: bool) -> Data:
    """Reads a file for each party, which the column `id` joins; and a `test` that is such, or one joined table."""
    from jfed.data._tables import _parties

    own = with_columns({name: x for name, x in options.items() if name != "task"})
    id, (source, test) = own.pop("id"), _splits(source, test)
    if not isinstance(source, dict):
        raise ValueError(
            f"compare(id={id!r}): `id` joins the tables of several parties, but the data are not a file for each "
            "party. Give a folder or a dict of these files as the data, or leave out id."
        )
    if "label" not in own:
        raise ValueError(
            f"compare(id={id!r}): the parties' tables need a column to predict. Name that column, as in label=COLUMN."
        )
    of_files = {name: own.pop(name) for name in own.keys() & {*of_reader("second table"), "leave_out"}}
    of_files |= {name: own[name] for name in own.keys() & {"label", "missing"}} | {"id": id}
    named = [*own.get("words", ()), *filter(None, [own.get("client")])]
    train = _parties.joined(source, words=named, **of_files)
    if train.holder is None:
        raise ValueError(
            f"compare(label={own['label']!r}): no party has this column. Give the name of the label column as it is "
            "spelled in one of the parties' files."
        )
    words = [*train.words, *{own["label"]} & {*named}]
    if isinstance(test, dict) and are_several(test):
        only = [name for name in train.frame if name != id]
        of_test: Values = of_files | {"leave_out": ()}
        test = _parties.joined(test, words=words, only=only, **of_test).frame
    table, test, _ = read(train.frame.drop(columns=id), test, own | {"words": words}, kept=kept)
    read_columns = table.rules.columns if table.rules else ()
    columns = {party: [name for name in names if name in read_columns] for party, names in train.columns.items()}
    whole = as_data(table, test, options.get("task"), pools_test=pools_test)
    return whole._replace(parties={party: names for party, names in columns.items() if names}, holder=train.holder)


def _with_kept_classes(table: "Table", kept: "Rules | None") -> "Rules | None":
    """The rules for a test table, which may also have those classes of a kept model that the training rows lack."""
    if kept is None or table.rules is None or not table.classes:
        return table.rules
    shared = _classes.numbers(kept.classes, table.classes)
    added = [name for name in kept.classes if name not in shared]
    return table.rules._replace(classes=[*table.classes, *added]) if added else table.rules


def _is_file(part: Any) -> bool:
    """Whether a part of the data is a file, a list of shards, or a file for each site."""
    are_shards = isinstance(part, list) and bool(part) and all(isinstance(one, Path) for one in part)
    return isinstance(part, str | os.PathLike) or are_shards or are_several(part)


def _splits(source: Any, test: Any) -> tuple[Any, Any]:
    """The files to train and to test on, if a folder or a dict has several; any other value stays as it is."""
    of_source: Mapping[str, Any] = _site_files.splits_of(source) if are_several(source) else {"train": source}
    if are_several(test):
        of_test = _site_files.splits_of(test)
        test = of_test.get("test", of_test.get("validation", of_test.get("train")))
    elif test is None:
        test = of_source.get("test", of_source.get("validation"))
    if of_source.keys() >= {"test", "validation"}:
        messages.note(
            "The validation tables are not used, since there are test tables too. Runs validate on a share of the "
            "training rows instead."
        )
    return of_source["train"], test


def _note_unread(source: Any, table: "Table", options: Values) -> None:
    """Names the columns of a training table that it loses, since the public table lacks them."""
    from jfed.data._tables import _sites

    assert table.rules is not None
    named = [*table.rules.columns, table.rules.label, options.get("client", ""), *options.get("leave_out", ()), ""]
    known = {*map(_cells.folded, named)}
    if unread := [name for name in _sites.header(source, **options) if _cells.folded(name) not in known]:
        messages.note(
            f"compare(public_data): the public table lacks the columns {_validate.shown(unread)}, so they are left out "
            "of the training table too."
        )


def _public_table(path: Any, options: Values, *, needs_features: bool) -> "Table":
    """Reads a table whose column of clients may be missing."""
    try:
        return data.read_table(path, needs_features=needs_features, **options)
    except ValueError:
        if "client" not in options:
            raise
        without_client: Values = options | {"client": None}
        return data.read_table(path, needs_features=needs_features, **without_client)


def form_in(options: Values) -> Values:
    """Those options that say how the files of a comparison are written."""
    return with_columns({name: options[name] for name in options.keys() & {*of_reader("second table")}})


def with_columns(options: Values) -> Values:
    """The options that are given, with the names of columns as texts."""
    own = {name: x for name, x in options.items() if x is not None}
    own |= {name: [str(x) for x in _validate.listed(own[name])] for name in own if OPTIONS[name].kind == "list"}
    return own | {name: str(own[name]) for name in own.keys() & {"label", "client", "node", "part", "id"}}


def as_data(table: "Table", test: Any, task: str | None, *, by_client: bool = False, pools_test: bool = False) -> Data:
    """Numbers the classes from 0, or makes the labels floats; a second table keeps the clients that it names.

    With `by_client`, it may name no others; with `pools_test`, they are ignored.
    """
    if "x" not in table.examples:
        raise ValueError(
            "compare(train): this table was read with `parties`, so it has no single input 'x'. Pass `parties` to "
            "compare instead of read_table, or give table.examples together with your own model."
        )
    if table.rules is not None and alignment.is_table(test):
        test = alignment.second_table("compare(test)", test, table.rules)
    test = alignment.inputs("compare(test)", test, table.rules)
    if isinstance(test, data.Table) and "y" not in test.examples:
        raise ValueError(
            "compare(test): the test table has no label column. Give a test table with the same label column as the "
            "training table."
        )
    if task == "regression" and isinstance(table.classes, _spellings.Numbered):  # such as the stars of reviews
        table = table._replace(classes=[], rules=table.rules and table.rules._replace(classes=[]))
    kind, rules = _task(table, test, task), table.rules
    train: Tree
    if kind == "regression":
        train, names = _as_amounts(table).examples, list[str]()
        test = _as_amounts(test) if isinstance(test, data.Table) else test
    else:
        train, test, names = labels.of_table(table, test, is_declared=task is not None)
        rules = rules if rules is None or rules.classes == names else rules._replace(classes=names)
    if table.owner is not None:
        train = data.by_owner(train, table.owner)
    has_test_sites = False
    if isinstance(test, data.Table):
        is_pooled = pools_test and not by_client
        test = test.examples if is_pooled else _test_examples(test, table.clients, needs_clients=by_client)
        has_test_sites = isinstance(test, Population) and not by_client
    whole = Data(
        train, test, kind=kind, rules=rules, classes=names, clients=table.clients, declared_classes=table.classes
    )
    whole = whole._replace(has_site_files=table.owner is not None and rules is not None and rules.client is None)
    return whole._replace(
        is_renumbered=not table.classes, feature_names=table.names.get("x", ()), has_test_sites=has_test_sites
    )


def _test_examples(test: "Table", clients: list[str], *, needs_clients: bool) -> Tree:
    """The rows of a second table by client, if all its clients train; else as one set."""
    if test.owner is None:
        return test.examples
    if not (strangers := {*test.clients} - {*clients}):
        owner = np.array([clients.index(name) for name in test.clients])[test.owner]
        return data.by_owner(test.examples, owner, num_clients=len(clients), allow_empty=True)
    if needs_clients:
        raise ValueError(
            f"compare(test): the test table has the time series {min(strangers)!r}, which the training table lacks. To "
            "test on an unseen series, put it in the training table and name it in hold_out."
        )
    if clients:
        messages.note(
            f"The test table has rows of {min(strangers)!r}, which is not a training client, so the test rows of all "
            "clients are pooled into one test set."
        )
    return test.examples


def _as_amounts(table: "Table") -> "Table":
    return table._replace(examples={**table.examples, "y": table.examples["y"].astype(np.float32)})


def _task(table: "Table", test: Any, task: str | None) -> Literal["classes", "regression"]:
    y, label = table.examples["y"], table.rules.label if table.rules else "y"
    distinct = len(np.unique(y))
    if task not in (None, "classification", "regression"):
        raise ValueError(f"compare(task={task!r}): it must be 'classification' or 'regression'.")
    if distinct < 2:
        raise ValueError(
            f"compare(label={label!r}): all rows have the same label, so there is nothing to predict. Name another "
            "column as the label."
        )
    if task == "regression" and table.classes:
        raise ValueError(
            f"compare(task='regression'): the column {label!r} contains text or categories, not numbers. Leave out "
            "task to classify it, or name a numeric column as the label."
        )
    if task is not None:
        return "regression" if task == "regression" else "classes"
    has_fractions = isinstance(test, data.Table) and np.any(test.examples["y"] % 1)
    if y.dtype.kind == "f" or (has_fractions and not table.classes):
        return "regression"
    if not table.classes and distinct - (_labels.NO_LABEL in y) > _classes.MOST:
        raise ValueError(
            f"compare(label={label!r}): this column contains {distinct} different whole numbers, which may be classes "
            "or regression targets. To say which, give --task classification or --task regression."
        )
    return "classes"
