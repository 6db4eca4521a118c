"""Makes class numbers or scores of the labels of texts.

docs/texts.md has the main rules, and the docstring of `read_texts` those for rare cases.

Notation: E rows.
"""

import math
import re
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._training import _labels
from jfed.data import _classes
from jfed.data._tables import _cells, _names

_CODE = re.compile(r"[A-Z]\d+(\.\d+)*|\d+(\.\d\d?){2,}|\d+(,\d\d?){2,}")  # V45.8, 1.2.3, or classes 1,2,3
_DIAGNOSIS = re.compile(r"\d{3}(\.\d\d?)?")  # of ICD-9
_OFTEN = 10


class Known(NamedTuple):
    """What is known of the labels before they are read."""

    classes: Sequence[str]  # in their order; empty if the labels decide
    is_like: bool  # whether the classes are those of texts that were read before
    are_scores: bool
    of_model: Sequence[str]  # the classes of a pretrained classifier
    missing: Sequence[str]  # labels that mean none
    decimal: str | None


def read(cells: _cells.Cells, column: str, known: Known) -> tuple[np.ndarray, list[str]]:
    """Reads a column of labels.

    Args:
      cells: the table.
      column: the name of the column.
      known: what the caller and the model say.

    Returns:
      Classes [E] int32 with -100 for no label, and their names; or scores [E, 1] float32 with NaN for none, and [].
    """
    labels = _labels_in(cells, column, known.missing)
    stored = cells.class_names.get(column, [])
    are_classes = bool(stored) or cells.unit == "file"  # folders name classes
    if not known.classes and (known.are_scores or not are_classes):
        scores = _scores(cells, column, labels, known)
        if scores is not None:
            return scores, []

    names = {label: _classes.name_of(label) for label in {*labels} - {""}}
    if stored and (not known.classes or _classes.numbers(stored, known.classes)):
        stored_names = {"-1": ""} | {str(i): name for i, name in enumerate(stored)}
        names = {label: stored_names.get(name, name) for label, name in names.items()}
    labels = [names.get(label, "") for label in labels]
    if not (known.classes or stored):
        counts = Counter(labels)
        usual = dict(zip(counts, _names.in_one_case(list(counts), counts.values()), strict=True))
        labels = [usual[label] for label in labels]
    found = {*labels} - {""}
    classes = list(known.classes) or _of_model(cells.where, found, known.of_model) or stored
    if classes:
        number = _classes.matched(cells.where, found, classes) if known.is_like else _classes.numbers(found, classes)
    else:
        _check_classes(cells, column, labels)
        classes = _classes.in_order(
            names if len(names) == len(found) else found
        )  # as written, unless 1 stands beside 1.0
        if cells.unit == "line" and all(map(_classes.WHOLE.fullmatch, found)):  # pandas writes the number 10 as 10.0
            classes.sort(key=lambda name: int(_classes.name_of(name)))
        number = {_classes.name_of(name): i for i, name in enumerate(classes)}
    are_words = not any(_classes.WHOLE.fullmatch(_classes.name_of(name)) for name in classes)
    if are_words and not known.is_like and all(map(_classes.WHOLE.fullmatch, number)):
        number = {str(i): i for i in range(len(classes))}
    _check_unknown(cells, column, labels, found - number.keys(), classes, known.is_like)
    return np.array([number.get(label, _labels.NO_LABEL) for label in labels], np.int32), classes


def _labels_in(cells: _cells.Cells, column: str, missing: Sequence[str]) -> list[str]:
    """The label of each row; "" where it is -100 or among `missing`."""
    labels = _names.words(cells, column)
    if "" in labels and "" not in missing:
        fix = (
            "Fill in the label, delete the row if it contains totals or units, or give missing='' to allow rows "
            "without a label"
        )
        raise cells.error(column, [not label for label in labels], f". {fix}.")
    marks = {_classes.name_of(mark).casefold() for mark in (*missing, _labels.NO_LABEL)}
    absent = {label for label in {*labels} if _classes.name_of(label).casefold() in marks}
    return ["" if label in absent else label for label in labels]


def _scores(cells: _cells.Cells, column: str, labels: list[str], known: Known) -> np.ndarray | None:
    """The labels as numbers, if that is asked for, or if most are numbers with fractions and no sign of classes."""
    counts = Counter(label for label in labels if label and not _names.is_mark(label))
    numbers = [label for label in counts if _cells.is_number(label)]
    if not known.are_scores and 2 * sum(counts[label] for label in numbers) <= counts.total():
        return None
    words = counts.keys() - numbers
    if words and not known.are_scores and all(map(_CODE.fullmatch, words)):
        return None
    if words and not known.are_scores and known.decimal is None and _are_repeated(counts, words):
        return None
    decimal = known.decimal or "."
    if known.decimal is None and cells.separator == ";":  # elsewhere "3,7" may list two classes
        decimal = _cells.decimal_sign(cells.where, [numbers], cells.separator)
    written = zip(labels, cells.frame[column].tolist(), strict=True)
    values = [_cells.number(label, decimal if isinstance(cell, str) else ".") for label, cell in written]
    has_fraction = any(value % 1 for value in values if value is not None)
    if not (known.are_scores or has_fraction):
        return None
    are_strings = not cells.separator and all(isinstance(cell, str) for cell in cells.frame[column].tolist())
    sign = _sign_of_classes(counts, are_strings)
    if sign and not known.are_scores and known.decimal is None:
        raise ValueError(
            f"{cells.where}: {column!r} may be classes or regression scores, since it has fractions but {sign}. Give "
            "classes=1 if the values are scores, or else list the classes in classes=."
        )
    wrong = [bool(label) and value is None for label, value in zip(labels, values, strict=True)]
    if any(wrong):
        fix = (
            "Correct the value, add it to missing=, or give decimal=',' for a decimal comma. If the labels are "
            "classes, list them in classes="
        )
        raise cells.error(column, wrong, f", but regression scores must be plain numbers. {fix}.")
    if not known.are_scores:
        messages.note(
            f"{cells.where}: {column!r} is read as scores for regression. If its values are classes, list them in "
            "classes=."
        )
    return np.array(values, np.float32)[:, None]


def _are_repeated(counts: Counter[str], words: Collection[str]) -> bool:
    """Whether numbers and words recur as classes do; a word that occurs once may be a typing error among scores."""
    return 2 * len(counts) <= counts.total() and all(counts[word] > 1 for word in words)


def _sign_of_classes(counts: Counter[str], are_strings: bool) -> str:
    """What suggests that labels with fractions are classes; "" if nothing does."""
    if len(counts) <= min(_names.FEW, counts.total() / 10):
        return f"only {len(counts)} different values"
    if are_strings and min(counts.values()) >= _OFTEN and not _is_scale(counts):
        return "only strings, each of which occurs often"
    if _OFTEN * len(counts) <= counts.total() and all(map(_DIAGNOSIS.fullmatch, counts)) and not _is_scale(counts):
        return f"recurring codes such as {min(counts)}"
    sections = [label for label in counts if re.fullmatch(r"\d+\.[1-9]", label) and f"{label}0" in counts]
    return f"both {sections[0]} and {sections[0]}0, which look like section numbers" if sections else ""


def _is_scale(labels: Collection[str]) -> bool:
    """Whether numbers take a third or more of the steps between their ends, as ratings and measurements do."""
    values = {round(1000 * value) for label in labels if (value := _cells.number(label, ".")) is not None}
    lowest = min(values, default=0)
    return max(values, default=0) - lowest <= 3 * len(values) * math.gcd(*(value - lowest for value in values))


def _may_mean_none(label: str) -> bool:
    return label == "-1" or _names.is_mark(label)


def _of_model(where: Any, labels: set[str], classes: Sequence[str]) -> list[str]:
    """The classes in the order of a pretrained classifier's outputs; none if the labels are of another task."""
    if not classes:
        return []
    number = _classes.numbers(labels, classes)
    others = sorted(label for label in labels - number.keys() if not _may_mean_none(label))
    if not others:
        return list(classes)
    if all(map(_classes.WHOLE.fullmatch, others)):
        outputs = [str(i) for i in range(len(classes))]
        skips_a_class = labels <= {*outputs} and labels != {*outputs[: len(labels)]}
        return outputs if skips_a_class else []
    raise ValueError(
        f"{where}: the model's classes {list(classes)!r:.200} lack {others[0]!r:.60}, a label of the data. "
        "List the data's labels in classes=, in the order of the model's outputs, or in any order if you "
        "train a new head."
    )


def _check_classes(cells: _cells.Cells, column: str, labels: list[str]) -> None:
    """Refuses labels that are probably no class of their own, since no list of classes declares them."""
    found, declare = {*labels} - {""}, "list all classes in classes="
    if message := _names.two_spellings(cells.where, column, found):
        raise ValueError(f"{message}, or {declare}.")
    _names.refuse_marks(cells.where, column, found, f"Add it to missing= if it is one, or else {declare}")
    words = {label for label in found if _cells.number(label, ".") is None and not _names.is_mark(label)}
    is_word = [label in words for label in labels]
    if words and all(map(_CODE.fullmatch, words)):
        return
    if 0 < 2 * sum(is_word) <= sum(map(bool, labels)):
        fix = f"Correct the label, add it to missing=, or {declare} if it is a class"
        raise cells.error(column, is_word, f", although the other labels are mostly numbers. {fix}.")
    if 2 * sum(map(_cells.is_number, words)) > len(words):
        raise ValueError(
            f"{cells.where}: {column!r} has values such as {min(words)!r:.60}, which may be classes or numbers. Give "
            f"decimal=',' if they are scores with a decimal comma, or else {declare}."
        )
    if message := _names.no_plain_numbers(cells.where, column, words):
        raise ValueError(f"{message}. Save them as plain numbers if they are scores, or else {declare}.")
    if lists := {label for label in words if re.fullmatch(r"\[[^,]*,.*\]", label)}:
        fix = f"Give each row one label, or {declare} if each list is a class"
        raise cells.error(column, [x in lists for x in labels], f", but multi-label texts are not supported. {fix}.")


def _check_unknown(
    cells: _cells.Cells, column: str, labels: list[str], unknown: set[str], classes: list[str], is_like: bool
) -> None:
    """Refuses labels that are no class, and warns of those that count as no label."""
    if wrong := {label for label in unknown if not _may_mean_none(label)}:
        cause = "the training texts have no class of this name, only" if is_like else "the classes are"
        fix = "Correct the label, add it to missing=, or remove such rows"
        if not is_like:
            fix = "Correct the label, list all classes in classes=, or add it to missing= if it means no label"
        raise cells.error(column, [label in wrong for label in labels], f", but {cause} {classes!r:.200}. {fix}.")
    if unknown:
        first = cells.describe(column, [label in unknown for label in labels])
        messages.warn(
            messages.DoubtfulData,
            f"{first}, which is not one of the classes and counts as no label",
            "Add the value to missing= to confirm that such rows are unlabelled",
        )
