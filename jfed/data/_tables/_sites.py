"""One encoding for the tables of several sites, agreed on without moving a row.

Each site makes a `summary` of its file, `rules_of` joins the summaries, and each site reads its file by
`read_table(path, like=rules)`. The arrays are then those of the pooled file. A deployed site sends only a `shared`
summary, of its training rows and without rare words.

A summary is plain JSON, and has no noise:

    rows        their number
    label       the name of that column
    labels      {"words": classes, "declared": bool}; {"whole": distinct numbers}; or {} for amounts
    columns     in the file's order, each {"name", "gaps": bool}, with "count" and "sum" of its numbers, with its
                "words", or with neither if it is empty
    missing     the words that mean a missing value
    words       the columns that were declared to hold words
    absent      the columns to leave out that the file does not have
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jfed._base import _validate
from jfed.data import _classes, table
from jfed.data._tables import _cells, _frames, _names, _spellings
from jfed.data.table import Rules, Table

Summary = dict[str, Any]

FEWEST_ROWS = 5
"""Of a site, that must have a word or a class before it is shared."""

SMALLEST_SITE = 10
"""The training rows of a site that shares any summary."""

_MOST_WORDS = 20  # in a column whose common ones a site shares without a declaration; more may be names
_WHERE = "the sites"


def summary(path: Any, *, task: str | None = None, **options: Any) -> Summary:
    """What the common rules need to know of one site's table.

    Args:
      path: as in `read_table`.
      task: "regression" keeps the values of labels out of the summary.
      **options: those of `read_table`, without `like` and `parties`. The file need not have all of `leave_out`.

    Returns:
      The summary, as this module describes it.
    """
    return read(path, task=task, **options)[1]


def read(path: Any, *, task: str | None = None, **options: Any) -> tuple[Table, Summary]:
    """A site's table by its own rules, and its `summary`."""
    left_out = _validate.listed(options.pop("leave_out", ()))
    present = {*map(_cells.folded, header(path, **options))} if left_out else set()
    absent = [name for name in left_out if _cells.folded(name) not in present]
    own = table.read_table(path, leave_out=[name for name in left_out if name not in absent], **options)
    assert own.rules is not None
    rules, y = own.rules, own.examples["y"]
    labels: dict[str, Any] = {}
    if rules.classes:
        labels = {"words": rules.classes, "declared": rules.classes != sorted(rules.classes)}
    elif y.dtype.kind == "i" and task != "regression":
        labels = {"whole": np.unique(y).tolist()}
    columns = [_column(name, learned, len(y), own.missing.get(name, 0)) for name, learned in rules.columns.items()]
    return own, {
        "rows": len(y),
        "label": rules.label,
        "labels": labels,
        "columns": columns,
        "missing": [*map(str, rules.missing)],
        "words": _validate.listed(options.get("words", ())),
        "absent": absent,
    }


def shared(own: Table, whole: Summary, rows: np.ndarray) -> Summary:
    """The summary that may leave a site.

    Args:
      own: its table, from `read`.
      whole: the summary of that table.
      rows: the numbers of its training rows.

    Returns:
      The summary of these rows, with only the words and the classes that enough of them have.

    Raises:
      ValueError: if it would still tell of single rows; the message quotes no cell.
    """
    assert own.rules is not None
    if len(rows) < SMALLEST_SITE:
        raise ValueError(
            f"it has only {len(rows)} training rows, so the means of its columns would tell of single rows. Give it at "
            f"least {SMALLEST_SITE}, or declare the study's encoding by public_data=FILE."
        )
    x, columns, place = own.examples["x"][rows], [], 0
    for name, learned in own.rules.columns.items():
        features = x[:, place : place + len(table.feature_names(own.rules, name))]
        place += features.shape[1]
        is_gap = features[:, -1] == 1 if name in own.rules.gaps else np.zeros(len(x), bool)
        if isinstance(learned, list):
            counts = features[:, : len(learned)].sum(0)
            if words := list(itertools.compress(learned, are_shared(counts))):
                _check_declared(name, int(np.count_nonzero(counts)), whole["words"])
            columns.append(_column(name, words, len(x), int(is_gap.sum())))
        else:
            mean = 0.0 if is_gap.all() else float(features[~is_gap, 0].mean(dtype=float))
            columns.append(_column(name, mean, len(x), int(is_gap.sum())))
    return whole | {"rows": len(x), "columns": columns, "labels": _shared_labels(whole, own.examples["y"][rows])}


def are_shared(counts: np.ndarray) -> np.ndarray:
    """Which of a column's words a site shares, from the training rows that have each, [..., W].

    If most rows have a rare word, the column names its rows, and a name that happens to repeat stays too.

    >>> are_shared(np.array([[9, 5, 4], [5, 3, 3]])).tolist()
    [[True, True, False], [False, False, False]]
    """
    is_common = counts >= FEWEST_ROWS
    return is_common & (2 * np.sum(counts * is_common, -1, keepdims=True) >= np.sum(counts, -1, keepdims=True))


def _check_declared(name: str, different: int, declared: Sequence[str]) -> None:
    """Refuses to share any word of a column with many, since the common ones may name patients with several visits."""
    if different > _MOST_WORDS and _cells.folded(name) not in map(_cells.folded, declared):
        raise ValueError(
            f"the column {name!r} has more than {_MOST_WORDS} different words, which may be names or ids, so they stay "
            "at the site. List the column in leave_out=, or in words= if all machines may learn its categories."
        )


def _shared_labels(whole: Summary, y: np.ndarray) -> dict[str, Any]:
    labels = whole["labels"]
    values, counts = np.unique(y, return_counts=True)
    common = values[counts >= FEWEST_ROWS].tolist()
    if "words" in labels:
        return labels | {"words": [word for i, word in enumerate(labels["words"]) if i in common]}
    return {"whole": common} if "whole" in labels else {}


def header(path: Any, *, label: str | None = None, **options: Any) -> list[str]:
    """The names of a table's columns; `label` tells the header from titles, and `options` are `read_table`'s."""
    form = _cells.format_of(options | {"decimal": "."})  # which decides no name, and is then not looked for
    asked = _cells.Asked("read_table", [] if label is None else [label], [], [""], others=True)
    return list(_frames.read(path, asked, _frames.checked("read_table", form)).frame)


def rules_of(summaries: Mapping[str, Summary]) -> Rules:
    """The rules of the table that has the rows of all sites, with the columns in the order of the first.

    Raises:
      ValueError: if the tables do not fit together; the message names a site and a column.
    """
    (first_site, first), *_ = summaries.items()
    for site, own in summaries.items():
        for key in ("label", "missing"):
            if own[key] != first[key]:
                raise ValueError(
                    f"site {site!r} has {key}={own[key]!r}, but site {first_site!r} has {key}={first[key]!r}. Give all "
                    f"sites the same {key}=."
                )
    if nowhere := set.intersection(*({*own["absent"]} for own in summaries.values())):
        raise ValueError(
            f"leave_out names the column {min(nowhere)!r}, but no site has this column. Correct the name, or remove it "
            "from leave_out."
        )
    by_site = {site: {one["name"]: one for one in own["columns"]} for site, own in summaries.items()}
    for name in dict.fromkeys(name for columns in by_site.values() for name in columns):
        if lacking := [site for site, columns in by_site.items() if name not in columns]:
            having = next(site for site in by_site if site not in lacking)
            raise ValueError(
                f"site {lacking[0]!r} lacks the column {name!r}, which site {having!r} has. Spell the column's name "
                "the same at all sites, add it as an empty column, or name it in leave_out."
            )
    names, rows = list(by_site[first_site]), sum(own["rows"] for own in summaries.values())
    learned = {name: _learned(name, {site: own[name] for site, own in by_site.items()}) for name in names}
    for name, words in learned.items():
        if isinstance(words, list):
            _names.check_count(_WHERE, name, words)
        if isinstance(words, list) and name not in first["words"] and _names.are_no_categories(words, rows):
            found = _names.no_plain_numbers(_WHERE, name, words)
            raise ValueError(
                f"{found}. Save them as plain numbers, or name the column in words= to read it as categories, or in "
                "leave_out= to drop it."
            )
    incomplete = [name for name in names if any(own[name]["gaps"] for own in by_site.values())]
    return Rules(first["label"], None, {"x": names}, learned, incomplete, _words_of_labels(summaries), first["missing"])


def classes_of(summaries: Mapping[str, Summary]) -> list[str]:
    """The classes of all sites, also if the labels are whole numbers; none if any site has other numbers."""
    labels = [own["labels"] for own in summaries.values()]
    if not all("whole" in own for own in labels):
        return _words_of_labels(summaries)
    return _classes.in_order(_classes.without_none({str(value) for own in labels for value in own["whole"]}))


def joined(tables: Mapping[str, Table]) -> Table:
    """One table of those that were read by the same rules, in which each site is a client."""
    first, *_ = tables.values()
    if unlabelled := [site for site, own in tables.items() if "y" not in own.examples]:
        assert first.rules is not None
        raise ValueError(
            f"site {unlabelled[0]!r} lacks the column {first.rules.label!r}, which contains the labels. Add this "
            "column to the site's table."
        )
    examples = {leaf: np.concatenate([own.examples[leaf] for own in tables.values()]) for leaf in first.examples}
    if examples["y"].dtype.kind == "f":  # whole numbers at one site, beside fractions at another
        examples["y"] = examples["y"].astype(np.float32)
    owner = np.repeat(np.arange(len(tables)), [len(own.examples["y"]) for own in tables.values()])
    incomplete = dict.fromkeys(name for own in tables.values() for name in own.missing)
    missing = {name: sum(own.missing.get(name, 0) for own in tables.values()) for name in incomplete}
    return first._replace(examples=examples, owner=owner, clients=list(tables), missing=missing)


def _column(name: str, learned: float | list[str], rows: int, missing: int) -> dict[str, Any]:
    column: dict[str, Any] = {"name": name, "gaps": missing > 0}
    if isinstance(learned, list):
        return column | {"words": learned}
    return column | ({"count": rows - missing, "sum": learned * (rows - missing)} if missing < rows else {})


def _learned(name: str, columns: Mapping[str, dict[str, Any]]) -> float | list[str]:
    """The mean or the words of one column at all sites."""
    words = {site: one["words"] for site, one in columns.items() if "words" in one}
    numbers = {site: one for site, one in columns.items() if "count" in one}
    if words and numbers:
        fix = (
            "Use the same type at all sites, or name the column in words= to read it as categories, or in "
            "leave_out= to drop it"
        )
        raise _mixed(name, next(iter(numbers)), words, fix)
    if words:
        return _union(name, words)
    count = sum(one["count"] for one in numbers.values())
    return math.fsum(one["sum"] for one in numbers.values()) / count if count else 0.0


def _words_of_labels(summaries: Mapping[str, Summary]) -> list[str]:
    """The classes if labels are words: in the order that a site declares if it has all, or else by the alphabet."""
    label = next(iter(summaries.values()))["label"]
    words = {site: own["labels"]["words"] for site, own in summaries.items() if "words" in own["labels"]}
    if not words:
        return []
    if with_numbers := [site for site in summaries if site not in words]:
        raise _mixed(
            label, with_numbers[0], words, "Write the labels as class names at all sites, or as numbers at all sites"
        )
    classes = _union(label, words)
    declared = (own for site, own in words.items() if summaries[site]["labels"]["declared"])
    return next((own for own in declared if len(own) == len(classes)), classes)


def _union(name: str, words: Mapping[str, Sequence[str]]) -> list[str]:
    """The words of one column at all sites, in alphabetical order and in the letter case of most sites."""
    spelled: dict[str, tuple[str, str]] = {}
    everyones = [word for own in words.values() for word in own]
    usual = dict(zip(everyones, _names.in_one_case(everyones, [1] * len(everyones)), strict=True))
    for site, own in words.items():
        for word in map(usual.__getitem__, own):
            other, other_site = spelled.setdefault(_cells.folded(_spellings.normal(word)), (word, site))
            if _spellings.normal(other) != _spellings.normal(word):
                raise ValueError(
                    f"site {site!r} has {word!r} in the column {name!r}, and site {other_site!r} has {other!r}. Use "
                    "one spelling at all sites if they mean the same, or else clearly different names."
                )
    return sorted(word for word, _ in spelled.values())


def _mixed(name: str, with_numbers: str, words: Mapping[str, Sequence[str]], fix: str) -> ValueError:
    site = max(words, key=lambda site: len(words[site]))
    return ValueError(
        f"site {with_numbers!r} has numbers in the column {name!r}, and site {site!r} has text such as "
        f"{_validate.shown(list(words[site][:3]))}. {fix}."
    )
