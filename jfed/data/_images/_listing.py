"""What folders and Parquet files of images have in common: a list of examples, and parts such as train and test."""

import re
from collections.abc import Collection
from typing import NamedTuple

from jfed.data._images._pixels import Picture

_TRAIN = {"train", "training"}
_TEST = {"test", "testing"}
_VALIDATION = {"val", "valid", "validation"}


class Example(NamedTuple):
    """An image that is not decoded yet."""

    picture: Picture
    label: int
    client: int  # 0 if there are no clients


class Listing(NamedTuple):
    """A data set of images that are not decoded yet."""

    train: list[Example]
    test: list[Example]
    classes: list[str]
    clients: list[str]
    notes: list[str]  # on images that are left out, for warnings


class Parts(NamedTuple):
    """The names of the training part and the test part, where they are known."""

    train: str | None = None
    test: str | None = None


def is_train(name: str) -> bool:
    """Whether a name is that of a training part.

    >>> is_train("Training"), is_train("seg_train"), is_train("trainers")
    (True, True, False)
    """
    return _has_word(name, _TRAIN)


def is_held_out(name: str) -> bool:
    """Whether a name is that of a test or validation part."""
    return _has_word(name, _TEST | _VALIDATION)


def is_part(name: str) -> bool:
    """Whether a name is that of a training, test or validation part."""
    return is_train(name) or is_held_out(name)


def choose(
    where: object, labelled: Collection[str], unlabelled: Collection[str], asked: Parts
) -> tuple[Parts, list[str]]:
    """Chooses the training part and the test part.

    Args:
      where: the source, for messages.
      labelled: the names of the parts that have labels.
      unlabelled: the names of the other parts.
      asked: the user's choice.

    Returns:
      The choice, and a note if parts are left out that the user may miss.
    """
    names = sorted(labelled)
    for option, name in asked._asdict().items():
        if name is not None and name not in names:
            raise ValueError(f"{where}: {option}={name!r} is no part with labels; those are {names}.")
    if asked.train is not None and asked.train == asked.test:
        raise ValueError(f"{where}: train= and test= are both {asked.train!r}; name two of {names}.")

    def only(option: str, words: set[str], taken: str | None) -> str | None:
        found = [name for name in names if _has_word(name, words) and name != taken]
        if len(found) > 1:
            raise ValueError(f"{where}: {found} may all be the {option} part; choose one, as in {option}={found[0]!r}.")
        return found[0] if found else None

    train = asked.train or only("train", _TRAIN, asked.test)
    if train is None:
        raise ValueError(f"{where}: no training part has labels; name one of the parts {names} by train=.")
    test = asked.test or only("test", _TEST, train) or only("test", _VALIDATION, train)
    notes = []
    if asked.test is None and (others := [name for name in names if name not in (train, test)]):
        notes.append(f"the parts {others} are left out, and the test part is {test!r}; choose it by test=")
    # A test part without labels beside a validation part is how benchmarks are published.
    if missed := sorted(name for name in unlabelled if test is None or not is_held_out(name)):
        notes.append(f"the parts {missed} have no labels and are left out")
    return Parts(train, test), notes


def _has_word(name: str, words: set[str]) -> bool:
    return not words.isdisjoint(re.findall(r"[^\W\d_]+", name.lower()))
