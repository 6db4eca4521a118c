"""The server's side of the first exchange, in which a study agrees on its encoding and its sizes."""

import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from jfed import data
from jfed.data._tables import _sites
from jfed.data.table import Rules
from jfed.experiment._by_name import Values
from jfed.experiment._study import agreement, wire
from jfed.experiment._study.agreement import Agreement
from jfed.experiment._study.wire import Json
from jfed.experiment._workloads.data import tables
from jfed.experiment._workloads.data.record import Data
from jfed.experiment.options import of_reader
from jfed.experiment.plan import _start
from jfed.experiment.plan._design import Design

AskAll = Callable[[str, Json], list[Json]]
"""`(work, header) -> the answer of each site`, in the order of their clients."""


class Encoding(NamedTuple):
    """The fields of an `Agreement` that say what its rows mean."""

    rules: Rules
    task: Literal["classes", "regression"]
    scaling: Json


def reader_options(options: Values) -> Values:
    """Those of `data.read_table` among the options of a study."""
    own = tables.with_columns(
        {name: options.get(name) for name in of_reader("table") if name not in ("task", "download")}
    )
    if "label" not in own:
        raise ValueError(
            "compare(listen=...): the study does not say which column to predict. Name that column, as in label=COLUMN."
        )
    if "client" in own:
        raise ValueError(
            f"compare(client={own['client']!r}): in a deployed study each site is one client, so no column can name "
            "the clients. Remove `client`, and list that column in leave_out."
        )
    return own


def meaning_of(options: Values) -> Json:
    """The reader's options that all machines must share; others, such as the separator, may be a site's own."""
    own = reader_options(options)
    lists = {name: sorted(map(str, own.get(name, ()))) for name in ("leave_out", "words", "missing")}
    return lists | {"label": own["label"], "task": options.get("task")}


def declared_by(design: Design, options: Values) -> Encoding | None:
    """The encoding of the model from which a study starts, or else of its public table; None if it has neither."""
    start = design.shared.get("start_from")
    rules, blueprint = _start.encoding_of(start).rules, _start.blueprint_of(start)
    if rules is not None and blueprint is not None:
        scaling = {"inputs": blueprint.inputs, "targets": blueprint.targets}
        return Encoding(rules._replace(client=None), "classes" if rules.classes else "regression", scaling)
    public = options.get("public_data")
    if public is None:
        return None
    if not isinstance(public, str | os.PathLike) or public == "test":
        raise ValueError(
            "compare(listen=..., public_data=...): in a deployed study, public_data must be a file at the server, "
            "not the sites' test rows or data in memory. Give the path of a public table."
        )
    table = data.read_table(public, **reader_options(options))
    whole = tables.as_data(table, None, options.get("task"), by_client=False)
    return _encoding_of(whole)._replace(scaling=agreement.scaling([agreement.moments(whole.train, whole.kind)], [1]))


def agreed(ask_all: AskAll, sites: list[str], declared: Encoding | None, reading: Json) -> Agreement:
    """Asks the sites for what the agreement needs.

    Args:
      ask_all: sends a request to all sites.
      sites: their names.
      declared: the result of `declared_by`; the sites then send only their numbers of rows.
      reading: the result of `meaning_of`.

    Returns:
      The agreement, whose encoding is that of the pooled training rows unless it is declared.
    """
    counted = ask_all(wire.COUNT, {"sites": sites})
    rows, test_rows = ([int(own[name]) for own in counted] for name in ("rows", "test_rows"))
    agreement.check_sizes(rows + test_rows)
    if any(test_rows) and not all(test_rows):
        having, lacking = sites[int(np.argmax(test_rows))], sites[test_rows.index(0)]
        raise ValueError(
            f"site {having!r} has a test file, but site {lacking!r} has none. Use the same `test` in the configuration "
            "of all sites: either a share, or a file for each site."
        )
    encoding, rates = declared, {}
    if encoding is None:
        summaries = dict(zip(sites, ask_all(wire.DESCRIBE, {"rows": rows}), strict=True))
        encoding = _encoding_of(_without_rows(summaries, reading["task"]))
        asked = {"rows": rows, "rules": encoding.rules._asdict(), "task": encoding.task}
        moments = ask_all(wire.MEASURE, asked)
        encoding = encoding._replace(scaling=agreement.scaling(moments, [own["rows"] for own in summaries.values()]))
        if encoding.task == "regression":
            stable = ask_all(wire.MEASURE, asked | {"inputs": encoding.scaling["inputs"]})
            rates = {name: min(float(own[name]) for own in stable) for name in ("raw", "scaled")}
    own = {"rates": rates, "is_declared": declared is not None, "reading": reading, "study": secrets.token_hex(8)}
    return Agreement(sites, rows, test_rows if any(test_rows) else [], *encoding, **own)  # type: ignore[arg-type]


def _encoding_of(whole: Data) -> Encoding:
    assert whole.rules is not None
    return Encoding(whole.rules, "regression" if whole.kind == "regression" else "classes", {})


def _without_rows(summaries: Mapping[str, Json], task: str | None) -> Data:
    """What a comparison makes of the pooled table, from one row for each of its labels."""
    rules = _sites.rules_of(summaries)
    labels: Sequence[Json] = [own["labels"] for own in summaries.values()]
    y: Any = np.array([0.5, 1.5], np.float32)
    if any("words" in own for own in labels):
        y = np.arange(len(rules.classes), dtype=np.int32)
    elif all("whole" in own for own in labels):
        y = np.unique([value for own in labels for value in own["whole"]]).astype(np.int32)
    if len(y) < 2:
        raise ValueError(
            f"the label {rules.label!r} has fewer than two classes that {_sites.FEWEST_ROWS} training rows of one site "
            "have, and sites share no rarer ones. Give task=regression if it holds amounts, or else declare its "
            "classes by public_data=FILE."
        )
    table = data.Table({"x": np.zeros((len(y), 1), np.float32), "y": y}, None, {}, rules.classes, [], {}, rules)
    return tables.as_data(table, None, task, by_client=False)
