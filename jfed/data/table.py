"""Makes arrays of tables as people have them: numbers, words and gaps in columns, from spreadsheets and databases."""

import itertools
import math
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._base._validate import listed, shown
from jfed._host import _machine
from jfed._storage import _files, _formats
from jfed._training import _columns
from jfed._training._labels import NO_LABEL
from jfed.data import _classes
from jfed.data._tables import _cells, _frames, _limits, _names, _spellings

MISSING = ("", *_names.MARKS, *_names.DASHES)
"""Words that mean a missing value, in upper or lower case; a dash is a word in a column that has "+" too, and as
a class or a client."""

_NOT_GIVEN = (*MISSING,)  # the default of `missing`: equal words, but another object than a caller can give
_BLOCK = 4096  # rows
_ROUNDING = 0.01  # of a column's standard deviation, by which float32 may change a value
_DATE = re.compile(r"(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])(\d\d){0,3}")  # 20240501, also with a time


class Rules(NamedTuple):
    """What `read_table` learned from one table, to read the next one into the same arrays."""

    label: str
    client: str | None
    parties: dict[str, list[str]]  # the columns of each leaf
    columns: dict[str, float | list[str]]  # the mean of their numbers, or their words
    gaps: list[str]  # columns with a further one that is 1 where the value is missing
    classes: list[str]
    missing: list[str]

    @property
    def _beside_fields(self) -> dict[str, bool]:
        """What else their JSON holds."""
        return {"numbered": True} if isinstance(self.classes, _spellings.Numbered) else {}


class Table(NamedTuple):
    """A table as arrays; E rows."""

    examples: dict[str, np.ndarray]  # "x" [E, F] float32, or a leaf for each party; "y" [E]
    owner: np.ndarray | None  # [E] int, the client of each row, for `data.by_owner`
    names: dict[str, list[str]]  # of the columns of each leaf
    classes: list[str]  # the words that the labels 0, 1, ... stand for; empty if labels are numbers
    clients: list[str]  # the names of clients 0, 1, ...
    missing: dict[str, int]  # missing values of each column that has some
    rules: Rules | None = None  # for the next table


@messages.passes_doubts_on
def read_table(
    path: Any,
    *,
    label: str | None = None,
    client: str | None = None,
    parties: Mapping[str, Sequence[str]] | None = None,
    leave_out: Sequence[str] = (),
    words: Sequence[str] = (),
    missing: Sequence[str] = _NOT_GIVEN,
    encoding: str | None = None,
    separator: str | None = None,
    decimal: str | None = None,
    sheet: int | str = 0,
    like: Table | Rules | str | os.PathLike | None = None,
    column_names: Sequence[str] | None = None,
    quoted: bool | None = None,
    needs_features: bool = True,
) -> Table:
    """Reads a `pandas.DataFrame`, or a CSV, TSV, JSON, Excel or Parquet file, with one row for each example.

    | in the file | in the arrays |
    |---|---|
    | a column of numbers | one column, unchanged; a gap is the mean |
    | a column of words | one column of 0 and 1 for each word; a gap is all 0 |
    | a column with gaps | besides, a column that is 1 where the value is missing |
    | words as labels | 0, 1, ... by the alphabet, or as a `Categorical` or `ClassLabel` has them; -100 means no label |

    The encoding, the separator, the decimal comma and titles above the header are detected. If most cells of a column
    are numbers, any other word in it is an error, unless `words` names the column. Rows are left out only if all their
    cells are empty. Numbers may have separators between thousands. Words of three or more letters that differ only in
    case are one word.

    `read_table("test.csv", like=train)` reads a second table into the columns and classes of the first. A column that
    it lacks is an error. New words count as missing; they get a note, as do missing values in a column that had none.
    Without labels there is no "y". Its words and labels may be spelled otherwise, as in "Yes" for "yes", or the label
    1.0 for True. `report.save(run, rules=train.rules)` keeps what this needs in a run folder, as a file that `like`
    takes too, as it takes the `encoding.json` beside a kept model.

    A comparison matches its test and validation sets, and the data of `start_from`, by name in the same way. Such a set
    may also be `{"x": frame, "y": series}`, where a frame with words or missing values is read as a table, and one of
    numbers as an array. A new class is an error, but under `start_from` classes that are all new take the model's
    logits in their order. A resumed comparison keeps the numbers of its classes, and its encoding. Classes keep
    the order of polars' `Enum` too. In a Parquet file, a `ClassLabel` column other than the label is read as numbers,
    unless `words` names it.

    Quotation marks enclose cells, unless a row of a TSV file shows that they are ordinary characters, as in GLUE. A
    quoted cell that spans several lines is ambiguous if each line also looks like a whole row. It is refused until you
    give `quoted`. Without `sheet`, the first
    sheet of an Excel file is read, or the only key of a JSON file that has rows.

    Args:
      path: the file, a list of files with the same columns, a folder of `datasets`' `save_to_disk`, a frame or a list
        of rows. Excel, Parquet and Arrow files need `pip install "jfed[tables]"`.
      label: the column to predict.
      client: the column that names the client of each row.
      parties: `{party: columns}` makes a leaf for each party, for `jfed.vertical`; by default all columns are in "x".
      leave_out: columns not to read, such as names and ids.
      words: columns of numbers that stand for kinds, such as postal codes.
      missing: words that mean a gap, besides empty cells.
      encoding: by default UTF-8, or UTF-16 if the file begins with its mark.
      separator: by default the one of comma, semicolon, tab and bar that fits.
      decimal: "." or ","; by default the one that fits.
      sheet: number or name of an Excel sheet, or the key under which a JSON file has its rows.
      like: the first table or its rules, which then stand for `label`, `parties`, `leave_out`, `words` and `missing`.
      column_names: the names of all columns, for a file without a header.
      quoted: whether quotation marks enclose cells, or are ordinary characters; by default what fits all rows.
      needs_features: False accepts a table without other columns than label and client, such as a time series.

    Returns:
      The examples, their clients, the names of columns, classes and clients, and the rules for a next table.

    Raises:
      ValueError: if the file cannot be read without a guess; the message names the line and the cure.
    """
    if isinstance(like, str | os.PathLike):
        file = _files.located(like)
        is_of_model = file.name == "encoding.json"
        _formats.check_file(file, _formats.ENCODING if is_of_model else _formats.RULES)
        like = stored_rules(_files.read_json(file).get("rules") if is_of_model else _files.read_json(file), like)
    rules = like.rules if isinstance(like, Table) else like
    if rules is not None:
        has_other_gaps = missing is not _NOT_GIVEN and listed(missing) != listed(rules.missing)
        if label not in (None, rules.label) or parties or leave_out or words or has_other_gaps:
            raise ValueError(
                "read_table(like): with like=, the first table decides how columns are read. Leave out label=, "
                "parties=, leave_out=, words= and missing=."
            )
        label, client, parties = rules.label, client or rules.client, rules.parties
        missing = rules.missing
    if label is None:
        raise ValueError(
            "read_table(label=None): the label column is not given. Pass the name of the column to predict as label=."
        )
    form = _frames.checked("read_table", _cells.Format(encoding, separator, decimal, sheet, column_names, quoted))
    leave_out, words, missing = map(listed, (leave_out, words, missing))
    leaves = {leaf: listed(own) for leaf, own in (parties or {}).items()}
    features, ends = (
        list(itertools.chain(*leaves.values())),
        [name for name in (label, client) if name is not None and name != ""],
    )
    if odd := sorted({*features} & {*ends, *leave_out}):
        role = {client: "the client column", label: "the label column"}.get(odd[0], "also in leave_out=")
        raise ValueError(
            f"read_table(parties): {odd[0]!r} is {role}, so no party can have it as a feature. Remove it from parties."
        )
    if label != "" and label in leave_out:
        raise ValueError(f"read_table(leave_out): {label!r} is the label column. Remove it from leave_out.")
    if "y" in leaves:
        raise ValueError(
            "read_table(parties): a party is named 'y', which is the key of the labels. Rename this party."
        )
    asked = list(dict.fromkeys([*ends, *leave_out, *words, *features]))
    known: dict[Any, Any] = {label: rules.classes or 0.0} | rules.columns if rules else dict.fromkeys(words, True)
    known[client] = True
    plain = [name for name, one in known.items() if name is not None and isinstance(one, bool | list)]
    marks = _names.in_any_case(missing)
    what = _cells.Asked(
        "read_table", asked, plain, marks, some=rules is not None, leave_out=leave_out, others=not leaves
    )
    cells = _frames.read(path, what, form)
    features = features if leaves else [name for name in cells.frame if name not in ends]
    leaves = leaves or {"x": features}
    if needs_features and not all(leaves.values()):
        if parties:
            empty = next(leaf for leaf, own in leaves.items() if not own)
            raise ValueError(
                f"{cells.where}: the party {empty!r} has no columns. List at least one for it in parties=."
            )
        cure = "List fewer columns in leave_out=" if leave_out else "Give a table that also has columns of features"
        cure += ", or give needs_features=False (window= in compare) if the labels are a time series"
        raise ValueError(f"{cells.where}: no column is left to use as a feature, besides the label or client. {cure}.")
    if absent := [name for name in features if name not in cells.frame]:
        raise ValueError(
            f"{cells.where}: it lacks the columns {shown(absent)} of the training table. Name these columns as in the "
            "training table, or add them as empty columns if their values are unknown."
        )
    if rules is None and (declared := _spellings.declared_classes(cells, label)):
        known[label] = declared
    cells = cells._replace(frame=cells.frame.assign(**_spellings.named_classes(cells, label, known)))
    held = [name for name in dict.fromkeys([*ends, *features]) if name in cells.frame]
    of_ends = [mark for mark in missing if mark not in _names.DASHES] if missing == list(MISSING) else missing
    gap_words = {name: of_ends if name in ends else missing for name in held}

    def read_column(name: str) -> _Column:
        column = _column(cells, name, known.get(name), gap_words[name], name == label, decimal)
        if rules is None and not (name == label and _are_int32(column.value)):
            _check_digits(cells, name, column)
        if name not in ends:
            if isinstance(column.learned, list):
                _names.check_count(cells.where, name, column.learned)
            if rules is not None and name not in rules.gaps:
                _report_missing(cells, name, column, gap_words[name])
        return column

    found = _all_columns(read_column, held)
    for name in ends:
        if name in found and found[name].gap.any():
            raise _without_value(cells, name, found[name].gap, "label" if name == label else "client", rules)
    _check_last(cells, found.values())
    if rules is None:
        gaps = [name for name in features if found[name].gap.any()]
        classes = found[label].learned
        if isinstance(classes, list) and missing == list(MISSING) and label not in words:
            fix = "Delete these rows if their label is missing, or list the column in words= if it is a class"
            _names.refuse_marks(cells.where, label, classes, fix)
        learned = {name: found[name].learned for name in features}
        rules = Rules(label, client, leaves, learned, gaps, classes if isinstance(classes, list) else [], missing)
    width = sum(len(one) if isinstance(one, list) else 1 for one in rules.columns.values())
    _limits.check(
        cells.where,
        len(cells.frame) * width,
        _limits.VALUES,
        "values after one-hot encoding",
        "list columns that you do not need in leave_out=",
    )
    names, examples = {}, {}
    for leaf, own in leaves.items():
        made = [one for name in own for one in _features(found[name], name in rules.gaps)]
        names[leaf] = [feature for name in own for feature in feature_names(rules, name)]
        examples[leaf] = _side_by_side(made) if made else np.zeros((len(cells.frame), 0), np.float32)
    if label in found:
        y = found[label].value
        examples["y"] = y.astype(np.int32 if _are_int32(y) else np.float32)
    owner, clients = (found[client].value, found[client].learned) if client in found else (None, [])
    count = {name: int(column.gap.sum()) for name, column in found.items() if column.gap.any()}
    _columns.tie(examples, names | {_columns.CLASSES: rules.classes})
    return Table(examples, owner, names, rules.classes, clients, count, rules)


def stored_rules(saved: Any, where: Any) -> Rules:
    """The rules that JSON holds; null is a mean that is not known."""
    if not isinstance(saved, dict) or not saved.keys() >= {*Rules._fields}:
        raise ValueError(
            f"read_table(like={where}): it holds no rules (the column encoding of a table). Give the rules.json that "
            "report.save(run, rules=table.rules) writes, or the Table itself."
        )
    rules = Rules(*(saved[name] for name in Rules._fields))
    rules = rules._replace(classes=_spellings.Numbered(rules.classes)) if saved.get("numbered") else rules
    return rules._replace(columns={name: math.nan if x is None else x for name, x in rules.columns.items()})


def feature_names(rules: Rules, column: str) -> list[str]:
    """The names of the features that a column becomes."""
    learned = rules.columns[column]
    names = [f"{column}={word}" for word in learned] if isinstance(learned, list) else [column]
    return names + [f"{column} missing"] * (column in rules.gaps)


class _Column(NamedTuple):
    """E cells, which are all numbers or all words."""

    value: np.ndarray  # [E] numbers, or places among the words; any value in a gap
    gap: np.ndarray  # [E] bool
    learned: Any  # the mean of the numbers, or the words


def _all_columns(read: Callable[[str], _Column], names: Sequence[str]) -> dict[str, _Column]:
    """Reads columns by threads. The error of the first that fails names the others, so that one edit mends all."""

    def attempt(name: str) -> _Column | ValueError:
        try:
            return read(name)
        except ValueError as error:
            return error

    columns: dict[str, Any] = dict(zip(names, _on_cores(attempt, names), strict=True))
    if refused := [name for name in names if isinstance(columns[name], ValueError)]:
        first, *others = refused
        error = columns[first]
        if others:
            error.args = (f"{error} These columns are refused too: {shown(others)}.",)
        raise error
    return columns


def _without_value(cells: _cells.Cells, name: str, gap: np.ndarray, role: str, rules: Rules | None) -> ValueError:
    """The error for rows whose label or client, as `role` says, is empty, marked as missing, or an unknown class."""
    cure = f"Fill in the {role}, or delete the row"
    if _cells.is_gap(cells.frame[name].iloc[np.argmax(gap)]):
        return cells.error(name, gap, f", but every row needs a {role}. {cure}.")
    if rules and rules.classes and role == "label":
        found = f", but the training table has no such class, only {shown(list(rules.classes))}"
        return cells.error(name, gap, f"{found}. Correct the label, or delete the row.")
    if rules is None:
        cure += f". If this value is a real {role}, pass missing= with a list that does not contain it"
    return cells.error(name, gap, f", which counts as a missing value, but every row needs a {role}. {cure}.")


def _column(
    cells: _cells.Cells, name: str, known: Any, missing: Sequence[Any], is_label: bool, decimal: str | None
) -> _Column:
    """Reads a column; `known` is True for words, None for what fits, or what the first table had under `learned`."""
    plain = isinstance(known, bool | list)
    marks = [one for mark in missing if (one := _cells.number(mark, ".")) is not None]
    if cells.frame[name].dtype.kind in "iuf" and not plain:
        value = cells.frame[name].to_numpy(np.float64, na_value=np.nan)
        gap = np.isnan(value) | np.isin(value, marks)
        wrong = ~gap & ((value > _cells.LARGEST) | (value < -_cells.LARGEST))
    else:
        cure = "give each row a single value" + ", or list the column in leave_out=" * (known is None and not is_label)
        place, found = _cells.distinct(cells, name, cure)
        found.append(None)  # for the place -1
        texts = [str(cell) if isinstance(cell, bool) else _names.word(cell) for cell in found]
        has_plus = "+" in texts or (isinstance(known, list) and "+" in known)
        absent = {"", *(str(mark).casefold() for mark in missing)} - ({*_names.DASHES} if has_plus else set())
        absent -= {word.casefold() for word in known} if is_label and isinstance(known, list) else set()
        texts = ["" if text.casefold() in absent else text for text in texts]
        texts = _spellings.as_known(texts, known) if isinstance(known, list) else texts
        numbers = [None if plain else _cells.number(cell, cells.decimal) for cell in found]
        if is_label and isinstance(known, float):  # the first table has numbers, and this one may have True and False
            spelled = [_cells.number(_classes.spelling(text), ".") for text in texts]
            numbers = [other if one is None else one for one, other in zip(numbers, spelled, strict=True)]
        is_typed = any(isinstance(cell, float) and cell % 1 for cell in found)  # beside which "1,736" is a slip
        if not (plain or is_typed) and any(text and one is None for text, one in zip(texts, numbers, strict=True)):
            amounts = _cells.amounts(texts, cells.decimal, is_stated=decimal is not None, has_units=not is_label)
            numbers = amounts or numbers
        value = np.array([np.nan if one is None else one for one in numbers])[place]
        gap = np.array([not text for text in texts])[place] | np.isin(value, marks)
        wrong = ~gap & np.isnan(value)
        declared = _classes.declared(cells.frame[name], absent) if is_label and known in (None, True) else []
        if plain or declared or known is None and wrong.any() and 2 * wrong.sum() >= (~gap).sum():
            if not (declared or isinstance(known, list)):
                texts = _names.in_one_case(texts, np.bincount(place % len(texts), minlength=len(texts)))
            if is_label:
                return _of_classes(cells.where, name, texts, place, declared or known)
            kinds = _kinds(cells.where, name, {*texts} - {""}, known, int((~gap).sum()))
            value = _places(cells.where, name, texts, kinds)[place]
            return _Column(value, value < 0, kinds)
    if wrong.any():
        raise _not_a_number(cells, name, wrong, is_label=is_label, is_first=known is None)
    mean = 0.0 if gap.all() else float(value.mean(where=~gap))
    return _Column(value, gap, mean if known is None else known)


def _not_a_number(cells: _cells.Cells, name: str, wrong: np.ndarray, *, is_label: bool, is_first: bool) -> ValueError:
    """The error for `wrong` cells in a column of numbers; only a first table has options that could mend them."""
    cure = "Correct the value, or delete the row"
    if is_first and is_label:
        cure += ". If the labels are classes, list the column in words="
    elif is_first:
        cure = (
            "Correct the value, add it to missing= if it marks a missing value, or list the column in words= (for "
            "categories) or leave_out="
        )
    reason = "this column is read as numbers" if is_first else "the training table has numbers in this column"
    return cells.error(name, wrong, f", which is not a finite float32 number, but {reason}. {cure}.")


def _of_classes(where: Any, name: str, texts: list[str], place: np.ndarray, known: Any) -> _Column:
    """A column of labels that are words; `place` [E] gives that of each row among `texts`."""
    labels = {*texts} - {""}
    if isinstance(known, list):
        classes, number = known, _classes.matched(where, labels, known)
    else:
        own, plain = _classes.without_none(labels), {*map(_classes.name_of, labels)}
        own = own if len(plain) == len(labels) else _classes.without_none(plain)  # as written, unless 1 is beside 1.0
        classes = _kinds(where, name, own, known, int(np.array([*map(bool, texts)])[place].sum()), is_label=True)
        number = _classes.numbers(labels, classes)
    number = dict.fromkeys(labels - _classes.without_none(labels), NO_LABEL) | number
    value = np.array([number.get(text, -1) for text in texts])[place]
    return _Column(value, value == -1, classes)


def _kinds(
    where: Any, name: str, words: set[str], known: list[str] | bool | None, rows: int, *, is_label: bool = False
) -> list[str]:
    """The words of a column, in alphabetical order; refuses many amounts or dates, and two words that are one."""
    if isinstance(known, list):
        return known
    kinds = sorted(words)
    if message := _names.two_spellings(where, name, kinds):
        raise ValueError(f"{message}.")
    if known is None and (found := _names.no_plain_numbers(where, name, kinds)):
        cure = "save the values as plain numbers, or list the column in words= (for categories)"
        cure += "" if is_label else " or leave_out="
        if _names.are_no_categories(kinds, rows):
            raise ValueError(f"{found}; {cure}.")
        # A few may be categories, as doses are.
        messages.warn(messages.DoubtfulData, f"{found}, and are read as categories", cure)
    return kinds


def _places(where: Any, name: str, texts: list[str], kinds: list[str]) -> np.ndarray:
    """The place of each text among the words of its column, or -1. Beside a missing value pandas writes 7 as 7.0."""
    order = {kind: i for i, kind in enumerate(kinds)}
    if others := {*texts} - {"", *kinds}:
        plain = {_classes.name_of(kind): i for kind, i in order.items()}
        order |= {text: plain[_classes.name_of(text)] for text in others if _classes.name_of(text) in plain}
    if new := sorted(others - order.keys()):
        messages.note(
            f"{where}: {name!r} has the new categories {shown(new)}, which count as missing because the training table "
            "lacks them."
        )
    return np.array([order.get(text, -1) for text in texts])


def _features(column: _Column, flag: bool) -> Iterator[np.ndarray]:
    """The columns that a column becomes, as `feature_names` lists them; `flag`: also one for missing values."""
    value, gap, learned = column
    if not isinstance(learned, list):
        yield (np.where(gap, learned, value) if gap.any() else value).astype(np.float32)
    else:
        yield from (value == i for i in range(len(learned)))
    if flag:
        yield gap


def _report_missing(cells: _cells.Cells, name: str, column: _Column, marks: Iterable[Any]) -> None:
    """Says what fills the missing values in a column that had none in the first table; new words have another note."""
    if not column.gap.any():
        return
    if isinstance(column.learned, list):
        words = cells.frame[name].map(lambda cell: "" if _cells.is_gap(cell) else _names.word(cell).casefold())
        if (is_missing := column.gap & words.isin(["", *(str(x).casefold() for x in marks)]).to_numpy()).any():
            messages.note(
                f"{cells.describe(name, is_missing)}, and gets 0 in all its one-hot features, since the training table "
                "had no missing value in this column."
            )
        return
    if math.isnan(column.learned):
        raise cells.error(
            name,
            column.gap,
            ", and no mean of this column was saved with the model to impute it. Fill in the missing values.",
        )
    messages.note(
        f"{cells.describe(name, column.gap)}, and gets the mean of the first table (the training data), where this "
        "column had no missing value."
    )


def _side_by_side(columns: list[np.ndarray]) -> np.ndarray:
    """Stacks F columns to [E, F] float32, in blocks of rows that stay in the processor's cache."""
    stacked = np.empty((len(columns[0]), len(columns)), np.float32)
    blocks = [slice(first, first + _BLOCK) for first in range(0, len(stacked), _BLOCK)]
    _on_cores(lambda rows: np.stack([one[rows] for one in columns], axis=1, out=stacked[rows]), blocks)
    return stacked


def _on_cores(function: Callable[[Any], Any], parts: Iterable[Any]) -> list[Any]:
    """Maps a function over parts by threads, as pandas reads a file; an error is that of the first part that fails."""
    with ThreadPoolExecutor(_machine.usable_cores()) as threads:
        return list(threads.map(function, parts))


def _are_int32(value: np.ndarray) -> bool:
    return bool(np.all(value == np.round(value)) and np.abs(value).max() < 2**31)


def _check_last(cells: _cells.Cells, columns: Iterable[_Column]) -> None:
    """Refuses a last row that sums up the others."""
    sums = False
    for value, gap, learned in columns:
        if not isinstance(learned, list) and not gap[-1]:
            above, sums = value[:-1][~gap[:-1]], True
            if len(above) <= 4 or value[-1] <= above.max() or not np.isclose(value[-1], above.sum()):
                return
    if sums:
        raise ValueError(
            f"{cells.place(-1)}: its numbers are the sums of those above, so this last row seems to contain "
            "totals. Delete the row, or move it up if it is an example."
        )


def _check_digits(cells: _cells.Cells, name: str, column: _Column) -> None:
    """Refuses numbers whose differences float32 would lose, and dates of which it would make one of two."""
    if isinstance(column.learned, list) or abs(column.learned) < 2**23:
        return
    large = np.unique(column.value[~column.gap & (column.value >= 2**24)])
    if all(_DATE.fullmatch(_names.word(one)) for one in large) and len(np.unique(np.float32(large))) < len(large):
        raise ValueError(
            f"{cells.where}: {name!r} has dates like {large[0]:.0f}, which have too many digits for float32. Convert "
            "them to days since the first date, or list the column in words= (for categories) or leave_out=."
        )
    value = column.value[~column.gap]
    if np.abs(value.astype(np.float32) - value).max() > _ROUNDING * value.std() > 0:
        raise ValueError(
            f"{cells.where}: the values of {name!r} differ only in digits that float32 does not hold. Subtract the "
            "column's smallest value, or list the column in words= (for categories) or leave_out=."
        )
