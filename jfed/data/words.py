"""Texts by author, for next-word prediction as on a phone's keyboard (Hard et al. 2018, arXiv:1811.03604).

Notation: E examples of T words.
"""

import collections
import functools
import itertools
import math
import re
import unicodedata
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed.core import Population
from jfed.data import _unspaced, natural
from jfed.data._parts import rows_of
from jfed.data._tables import _cells, _frames, _names
from jfed.data.population import by_owner
from jfed.data.texts import _owners

UNKNOWN, START = 0, 1
"""The numbers of a word outside the vocabulary, and of what precedes a sentence."""

_SPECIAL = ["<unknown>", "<start>"]
_ENDS = re.compile(r"[.!?;:…]+[\"')”’]*(?:\s|$)|[。！？।؟]|\n\s*\n")  # noqa: RUF001
_BREAKS = re.compile(r"\s+|--+|[—–,，、]")  # noqa: RUF001
_HELD_OUT = 0.2

Sentences = list[list[str]]


class Words(NamedTuple):
    """Sentences as examples: "x" [E, T] int32 has the words before those of "y", whose padding is -1."""

    train: Any  # a `Population` if texts have authors, and else examples
    test: Any
    vocabulary: list[str]  # word i; the first two stand for `UNKNOWN` and `START`
    clients: list[str]
    vocabulary_of: str  # "train" or "test" if the words were counted there, and else "elsewhere"


@messages.passes_doubts_on
def read_words(
    path: Any,
    *,
    text: str = "text",
    client: str | None = None,
    test: Any = None,
    length: int = 20,
    vocabulary: int | Sequence[str] = 10_000,
    vocabulary_of: Any = "train",
    characters: bool | None = None,
    **form: Any,
) -> Words:
    """Reads a table of texts, and cuts them into sentences of lower-case words without punctuation.

    A longer sentence becomes several examples. Without `test`, the last fifth of each author's texts is held out,
    rounded up; an author's only text is for training.

    Args:
      path: a file, frame or list of rows, as for `read_table`.
      text: the column of texts.
      client: the column of their authors.
      test: a second table, of the texts to test on; or the share to hold out, in place of a fifth.
      length: T.
      vocabulary: the number of the most frequent words to keep, or the words themselves.
      vocabulary_of: where words are counted: "train", "test", or another table. The first is not private.
      characters: whether each character of Chinese, Japanese, Thai and other scripts without spaces is a word. By
        default it is, with a note, unless the texts on which words are counted were segmented by spaces. A list of
        words decides by itself: it must have such characters, and only singly.
      **form: `encoding`, `separator`, `sheet`, `column_names` and `quoted`, as in `read_table`.

    Returns:
      The examples to train and to test on, the vocabulary, and the names of the clients.

    >>> rows = [{"who": "a", "text": "To be, or not to be."}, {"who": "a", "text": "Not to me!"}]
    >>> words = read_words(rows, client="who", length=4)
    >>> [words.vocabulary[i] for i in words.test.examples["x"][0]], words.test.examples["y"][0].tolist()
    (['<start>', 'not', 'to', '<unknown>'], [4, 3, 0, -1])
    """
    _validate.at_least_one("read_words", "length", length, "20 is usual")
    if characters is not None:
        _validate.flags("read_words", characters=characters)
    cells = _read(path, text, client, form)
    owner, clients = _owners(cells, client, None)
    texts = _names.words(cells, text)
    return _split(
        texts,
        owner,
        clients,
        length,
        vocabulary,
        vocabulary_of,
        test,
        lambda x: _names.words(_read(x, text, None, form), text),
        characters=characters,
    )


def shakespeare_words(
    *, length: int = 20, vocabulary: int = 10_000, vocabulary_of: Any = "train", max_examples: int | None = None
) -> Words:
    """Loads Shakespeare's plays for next-word prediction, with one client per role in a play.

    Args:
      length: the words of an example, at most.
      vocabulary: the number of the most frequent words to keep.
      vocabulary_of: "train", "test", or a table with the column "text".
      max_examples: a role with more training examples becomes several clients, which hold equal, consecutive parts.

    Returns:
      The speeches as `read_words` reads them.
    """
    _validate.at_least_one("shakespeare_words", "length", length, "20 is usual")
    if max_examples is not None:
        _validate.at_least_one(
            "shakespeare_words", "max_examples", max_examples, "leave it out to make each role one client"
        )
    speeches = natural.speeches()
    clients = list(dict.fromkeys(row["role"] for row in speeches))
    number = {name: i for i, name in enumerate(clients)}
    owner, texts = np.array([number[row["role"]] for row in speeches]), [row["text"] for row in speeches]
    words = _split(
        texts,
        owner,
        clients,
        length,
        vocabulary,
        vocabulary_of,
        None,
        lambda x: _names.words(_read(x, "text", None, {}), "text"),
        characters=False,
    )
    return words if max_examples is None else _divided(words, max_examples)


def _divided(words: Words, max_examples: int) -> Words:
    """Divides each author among the fewest clients that have at most so many training examples."""
    parts = np.maximum(-(-np.asarray(words.train.size) // max_examples), 1)
    first = np.cumsum(parts) - parts

    def divided(population: Population) -> Population:
        each = zip(first, parts, np.asarray(population.size), strict=True)
        owner = np.concatenate([client + np.arange(size) * count // max(size, 1) for client, count, size in each])
        return by_owner(rows_of(population).examples, owner, num_clients=int(parts.sum()), allow_empty=True)

    clients = [f"{name} ({i + 1})" for name, count in zip(words.clients, parts, strict=True) for i in range(count)]
    return words._replace(train=divided(words.train), test=divided(words.test), clients=clients)


def _read(source: Any, text: str, client: str | None, form: dict[str, Any]) -> _cells.Cells:
    if odd := form.keys() - {*_cells.Format._fields}:
        raise TypeError(f"read_words() got an unexpected keyword argument {min(odd)!r}.")
    wanted = [name for name in (text, client) if name]
    asked = _cells.Asked("read_words", wanted, wanted, ("",), texts=[text])
    return _frames.read(source, asked, _frames.checked("read_words", _cells.format_of(form)))


def _sentences(text: str) -> Sentences:
    plain = unicodedata.normalize("NFC", text).lower().replace("’", "'")  # noqa: RUF001
    sentences = (
        [word for piece in _BREAKS.split(sentence) if (word := _bare(piece))] for sentence in _ENDS.split(plain)
    )
    return [words for words in sentences if words]


def _bare(piece: str) -> str:
    """Without punctuation and invisible signs at its ends."""
    if piece.isalnum():
        return piece
    return piece.strip("".join(sign for sign in piece if unicodedata.category(sign)[0] in "PC"))


def _split(
    texts: Sequence[str],
    owner: np.ndarray | None,
    clients: list[str],
    length: int,
    vocabulary: int | Sequence[str],
    vocabulary_of: Any,
    test: Any,
    read: Any,
    *,
    characters: bool | None,
) -> Words:
    """Holds out the test texts, finds the vocabulary, and makes the examples; `read` gives the texts of a table."""
    who = np.zeros(len(texts), int) if owner is None else np.asarray(owner)
    sentences_of = functools.cache(_sentences)
    rows = np.flatnonzero([bool(sentences_of(text)) for text in texts])
    share, test = (test, None) if isinstance(test, float) else (_HELD_OUT, test)
    _validate.within(
        "read_words", "test", share, 1e-9, 1 - 1e-9, "it is the fraction of texts to hold out, and 0.2 is usual"
    )
    is_test = _last_of_each(who[rows], share) if test is None else np.zeros(len(rows), bool)
    raw = {
        "train": [texts[i] for i in rows[~is_test]],
        "test": [texts[i] for i in rows[is_test]] if test is None else read(test),
    }
    is_part = isinstance(vocabulary_of, str) and vocabulary_of in raw
    raw["counted"] = raw[vocabulary_of] if is_part else read(vocabulary_of)
    if characters is None:
        characters = _needs_characters(raw, vocabulary)
    parts = {name: [sentences_of(_unspaced.spaced(x) if characters else x) for x in part] for name, part in raw.items()}
    if not any(parts["train"]):
        raise ValueError("read_words: no text contains a word. Give the column that contains the texts as text=.")
    if not any(parts["test"]):
        if test is not None:
            raise ValueError("read_words(test=...): no test text contains a word. Give a table with texts as test=.")
        raise ValueError(
            "read_words: no text can be held out for testing, because no author has more than one. Give an author two "
            "texts or more, or pass a table of test texts as test=."
        )
    words = _vocabulary(vocabulary, parts["counted"])
    number = {word: i for i, word in enumerate(words)}

    def examples(part: str, authors: np.ndarray | None) -> Any:
        arrays, counts = _examples(parts[part], number, length)
        if authors is None or owner is None:
            return arrays
        return by_owner(arrays, np.repeat(authors, counts), num_clients=len(clients), allow_empty=True)

    train = examples("train", who[rows[~is_test]])
    labels = (train.examples if isinstance(train, Population) else train)["y"]
    if (unknown := float(np.sum(labels == UNKNOWN) / np.sum(labels >= 0))) > 0.5:
        what = f"read_words: {100 * unknown:.0f} % of the words are unknown (not in the vocabulary)"
        messages.warn(
            messages.DoubtfulData,
            what,
            "Give a larger vocabulary=, and make sure that spaces separate the words in the texts",
        )
    counted_on = vocabulary_of if is_part and not isinstance(vocabulary, Sequence) else "elsewhere"
    return Words(train, examples("test", who[rows[is_test]] if test is None else None), words, clients, counted_on)


def _needs_characters(texts: dict[str, Sequence[str]], vocabulary: Any) -> bool:
    """Only the given words or the "counted" texts decide, so that a public vocabulary does not depend on clients."""
    if _unspaced.are_characters(vocabulary) if _is_list(vocabulary) else _unspaced.lack_spaces(texts["counted"]):
        messages.note(
            "Text in scripts without spaces, such as Chinese or Thai, is split into single characters. Give "
            "characters=False to split only at spaces and punctuation."
        )
        return True
    for part in ("train", "test"):
        if _unspaced.are_mostly_phrases(texts[part]):
            raise ValueError(
                f"read_words: the texts to {part} on have no spaces between words, but the vocabulary consists of "
                "whole words. Give characters=True to split such texts into single characters."
            )
    return False


def _last_of_each(who: np.ndarray, share: float) -> np.ndarray:
    """Marks the texts that are held out."""
    left, seen = collections.Counter(who.tolist()), collections.Counter[int]()
    is_test = np.zeros(len(who), bool)
    for row, author in enumerate(who.tolist()):
        seen[author] += 1
        is_test[row] = seen[author] > max(left[author] - math.ceil(share * left[author] - 1e-9), 1)
    return is_test


def _is_list(vocabulary: Any) -> bool:
    return isinstance(vocabulary, Sequence) and not isinstance(vocabulary, str)


def _vocabulary(given: Any, texts: list[Sentences]) -> list[str]:
    """By frequency, and then by alphabet."""
    if _is_list(given):
        return list(dict.fromkeys([*_SPECIAL, *given]))
    _validate.at_least_one("read_words", "vocabulary", given, "10,000 words are usual")
    counts = collections.Counter(word for text in texts for sentence in text for word in sentence)
    frequent = sorted(counts.keys() - {*_SPECIAL}, key=lambda word: (-counts[word], word))
    return _SPECIAL + frequent[:given]


def _examples(texts: list[Sentences], number: dict[str, int], length: int) -> tuple[dict[str, np.ndarray], list[int]]:
    """The examples of all texts, and how many each has."""
    counts = [sum(-(-len(sentence) // length) for sentence in text) for text in texts]
    x, y = np.zeros((sum(counts), length), np.int32), np.full((sum(counts), length), -1, np.int32)
    first = 0
    for sentence in itertools.chain.from_iterable(texts):
        tokens = [START, *(number.get(word, UNKNOWN) for word in sentence)]
        x.reshape(-1)[first : first + len(sentence)], y.reshape(-1)[first : first + len(sentence)] = (
            tokens[:-1],
            tokens[1:],
        )
        first += -(-len(sentence) // length) * length
    return {"x": x, "y": y}, counts
