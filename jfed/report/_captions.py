"""Splits what is said about a table into a caption of under 100 words, and the details that stand below it."""

import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from jfed.report._cells import key_of

if TYPE_CHECKING:
    from jfed.report.comparison import Comparison

Sentence = tuple[str, int]
"""One or a few sentences, and their rank. Lower ranks enter the caption first."""

FIRST, OF_METHODS, OF_SETTING, OF_TRAINING, DETAIL = range(5)
_WORDS = 99


def of(result: "Comparison") -> list[Sentence]:
    """The sentences of a caption. Those of earlier releases, and of a caption that was replaced, have one rank."""
    if whole(result.sentences) == result.caption:
        return list(result.sentences)
    return [(text, OF_TRAINING) for text in re.split(r"(?<=\.) (?=[A-Z0-9])", result.caption)]


def of_table(result: "Comparison") -> list[Sentence]:
    """The same, and of an unfinished comparison how many of its runs are done."""
    return [*of(result), (result.description.removeprefix(result.caption).strip(), FIRST)]


def of_tuning(result: "Comparison") -> Sentence:
    """The values that tuning has chosen, for a table without that column."""
    cells = [cell for cell in result.cells if cell.tuned]
    rows = []
    for cell, labels in zip(cells, result.words.of_cells(list(map(key_of, cells))), strict=True):
        values = (f"{name.replace('_', ' ')} {result.words.of_tuned(name, x)}" for name, x in cell.tuned.items())
        rows.append(f"{', '.join(values)} ({' in '.join(filter(None, labels))})")
    return f"Tuned values: {'; '.join(rows)}." * bool(rows), OF_METHODS


def whole(sentences: Iterable[Sentence]) -> str:
    """All sentences as one text."""
    return " ".join(text for text, _ in sentences if text)


def split(sentences: Sequence[Sentence]) -> tuple[str, str]:
    """The caption and its details; the sentences of both keep their order.

    >>> split([("Data: " + "x " * 95 + "y.", OF_SETTING), ("Ours has mu 1.", OF_METHODS)])[0]
    'Ours has mu 1.'
    """
    room, taken = _WORDS, set()
    for place, (text, rank) in sorted(enumerate(sentences), key=lambda pair: pair[1][1]):
        if len(text.split()) <= room:
            room -= len(text.split())
            taken.add(place)
        elif rank >= OF_TRAINING:  # a later sentence may need this one
            break
    in_caption = (one for place, one in enumerate(sentences) if place in taken)
    return whole(in_caption), whole(one for place, one in enumerate(sentences) if place not in taken)
