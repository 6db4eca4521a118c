"""What all sources of images have in common: a list of examples, and parts such as train and test."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from jfed._training._labels import NO_LABEL
from jfed.data import _classes
from jfed.data._images import _words
from jfed.data._images._pixels import Picture

Role = Literal["train", "test", "validation", "left out"]
Order = Callable[[set[str]], list[str]]

WHOLE = "."
"""The name of the training part if no folder, file or column names it."""


class Part(NamedTuple):
    """A part of a data set, and what became of it."""

    name: str  # of its folder or files, or in a table's column; "." for the images outside all named parts
    role: Role
    images: int  # their number


class Entry(NamedTuple):
    """An image, with the names that its source gives it."""

    picture: Picture
    part: str
    client: str  # "" for none
    label: Any  # as the source has it


class Example(NamedTuple):
    """An image that is not decoded yet."""

    picture: Picture
    label: Any  # the number of a class, a 0 or 1 for each class, or the `Picture` of a mask
    client: int  # -1 for none


class Ambiguity(str):
    """A note for which `read_images` refuses a listing, once it has chosen that one."""


class Listing(NamedTuple):
    """A data set of images that are not decoded yet."""

    train: list[Example]
    test: list[Example]
    classes: list[str]
    clients: list[str]
    notes: list[str]  # on images that are left out, for warnings; and any `Ambiguity`
    validation: Sequence[Example] = ()
    parts: tuple[Part, ...] = ()


class Parts(NamedTuple):
    """The names of the training, test and validation parts, where they are known."""

    train: str | None = None
    test: str | None = None
    validation: str | None = None

    def knows(self, name: str) -> bool:
        """Whether a name is one of these, or the usual name of a part."""
        return name in self or _words.is_part(name)


class Choice(NamedTuple):
    """The parts that are read, the role of all parts, and warnings of those that the user may miss."""

    names: Parts
    parts: tuple[Part, ...]
    notes: list[str]

    def used(self, entries: Sequence[Entry]) -> list[Entry]:
        """The entries of the training and test parts, which alone decide the classes and clients."""
        return [entry for entry in entries if entry.part in (self.names.train, self.names.test)]


def choose(where: object, entries: Sequence[Entry], unlabelled: Mapping[str, int], asked: Parts) -> Choice:
    """Chooses the training, test and validation parts.

    Args:
      where: the source, for messages.
      entries: the images of the parts that have labels.
      unlabelled: the number of images in each other part.
      asked: the user's choice.

    Returns:
      The choice.
    """
    sizes = Counter(entry.part for entry in entries)
    names = sorted(sizes)
    _check(where, names, asked)

    def named(words: frozenset[str], *taken: str | None) -> list[str]:
        found = [name for name in names if _words.has(name, words) and name not in (*asked, *taken)]
        return [name for name in found if words.intersection(_words.of(name))] or found  # "test" before "testset"

    def only(option: str, found: list[str]) -> str | None:
        if len(found) > 1:
            raise ValueError(
                f"{where}: each of {found} could be the {option} split; choose one, as in {option}={found[0]!r}."
            )
        return found[0] if found else None

    train = asked.train or only("train", named(_words.TRAIN)) or WHOLE
    if train not in names:
        raise ValueError(
            f"{where}: no training split with labels was found. Name one of the splits {names} with train=."
        )
    held_out = [named(words, train) for words in (_words.TEST, _words.VALIDATION)]
    plain = [found for found in held_out if found and (_words.TEST | _words.VALIDATION) & {*_words.of(found[0])}]
    test = asked.test or only("test", next(filter(None, plain + held_out), []))  # "val" before "testset"
    spare = named(_words.VALIDATION, train, test)
    validation = asked.validation or (spare[0] if len(spare) == 1 else None)

    notes = []
    if asked.test is None and (others := [name for name in names if name not in (train, test, asked.validation)]):
        fix = "Choose the test split with test=" + (
            f", or give validation={validation!r} to use that split for validation" if validation in others else ""
        )
        chosen = "there is no test split" if test is None else f"the test split is {test!r}"
        notes.append(f"the splits {others} are left out, and {chosen}. {fix}")
    # A test part without labels beside a validation part is how benchmarks are published.
    if missed := sorted(name for name in unlabelled if test is None or not _words.is_held_out(name)):
        notes.append(
            f"the splits {missed} have no labels, so their images are left out. To use one of them, label its images "
            "and name it with test= or validation="
        )
    roles: dict[str | None, Role] = {train: "train", test: "test", validation: "validation"}
    parts = (Part(name, roles.get(name, "left out"), size) for name, size in sorted({**sizes, **unlabelled}.items()))
    return Choice(Parts(train, test, validation), tuple(parts), notes)


def by_name(
    where: object,
    entries: Sequence[Entry],
    choice: Choice,
    order: Order = sorted,
    of_clients: Order = sorted,
    *,
    are_folders: bool = False,
) -> Listing:
    """Numbers entries whose labels are the names of classes, which the test part may spell otherwise.

    Args:
      where: the source, for messages.
      entries: the images of all parts.
      choice: the parts to keep.
      order: sorts the names of the classes.
      of_clients: sorts those of the clients.
      are_folders: whether the labels are the names of folders, so that -100 is a class too.

    Returns:
      As `numbered` does. A class that only the validation part has is no label.
    """
    train, test, validation = ({entry.label for entry in entries if entry.part == part} for part in choice.names)
    classes, number = _classes.joined(
        f"{where}, split {choice.names.test!r}", train, test, order, are_folders=are_folders
    )
    number = _classes.matched(f"{where}, split {choice.names.validation!r}", validation, classes) | number
    return numbered(entries, choice, classes, lambda label: number.get(label, NO_LABEL), of_clients)


def numbered(
    entries: Sequence[Entry],
    choice: Choice,
    classes: list[str],
    label: Callable[[Any], Any],
    order: Order = sorted,
) -> Listing:
    """Replaces the names of clients and classes by numbers.

    Args:
      entries: the images of all parts.
      choice: the parts to keep.
      classes: the names of classes 0, 1, ...
      label: makes the label of an example from that of an entry.
      order: sorts the names of the clients.

    Returns:
      Examples in the order of their clients, and then in that of `entries`.
    """
    clients = order({entry.client for entry in choice.used(entries)} - {""})
    number = {name: i for i, name in enumerate(clients)}

    def examples(part: str | None) -> list[Example]:
        own = (entry for entry in entries if entry.part == part)
        found = [Example(entry.picture, label(entry.label), number.get(entry.client, -1)) for entry in own]
        return sorted(found, key=lambda example: example.client)

    train, test, validation = map(examples, choice.names)
    if clients and train[0].client < 0:
        raise ValueError(
            f"{train[0].picture.name}: this training image belongs to none of the clients {clients!r:.200}. Move it "
            "into the folder of a client."
        )
    notes = [*choice.notes, *map(Ambiguity, _words.two_spellings("classes", classes))]
    notes += _words.two_spellings("clients", clients)
    return Listing(train, test, classes, clients, notes, validation, choice.parts)


def in_order(names: Collection[str]) -> list[str]:
    """Sorts names as numbers if all are, and else as text."""
    return sorted(sorted(names), key=int) if all(name.isdecimal() for name in names) else sorted(names)


def _check(where: object, names: list[str], asked: Parts) -> None:
    options: dict[str, str] = {}
    for option, name in asked._asdict().items():
        if name is None:
            continue
        if name not in names:
            raise ValueError(f"{where}: {option}={name!r} is not a split with labels. Give one of {names}.")
        if options.setdefault(name, option) != option:
            raise ValueError(
                f"{where}: {options[name]}= and {option}= are both {name!r}. Give two different splits out of {names}."
            )
