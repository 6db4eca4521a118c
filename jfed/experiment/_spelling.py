"""Splits the texts that name functions, such as "top_k:0.1+mine.py:ours:bits=4".

    text    name, or several joined by +
    name    [file.py:]function[:value,argument=value,...], where a value may be a text itself

A path may contain any of these signs, so the path of a file that exists is never split.
"""

import contextlib
import contextvars
import functools
import os
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from jfed import messages
from jfed._storage import _files
from jfed.experiment import _by_name

_END_OF_FILE = re.compile(r"(?<=.\.py):")
_BUILT_IN = re.compile(r"\s*[\w-]+\s*(\+|:(?![/\\]))")  # begins "nnm+" and "ring:", but no drive or URL
_QUOTED_OR_PLUS = re.compile(r"""'[^']*'|"[^"]*"|\+""")
_START_OF_NAME = re.compile("[A-Za-z_./~]")  # so the + of 1e+3 joins nothing
_COPIES: contextvars.ContextVar[Mapping[str, Path]] = contextvars.ContextVar("copies")


class Name(NamedTuple):
    """The name of one function with its arguments."""

    file: str  # empty for a function of jfed
    label: str  # all that follows the file

    @property
    def function(self) -> str:
        """The name alone."""
        return self.label.partition(":")[0].strip()

    @property
    def arguments(self) -> list[tuple[str, str]]:
        """As from `arguments_of`."""
        return arguments_of(self.label.partition(":")[2])


def name_of(text: str) -> Name:
    """Separates the file with which a text begins, if any.

    >>> name_of("mine.py:ours:uplink=other.py:top").file, name_of("ring:uplink=mine.py:top").file
    ('mine.py', '')
    """
    paths = [text[: colon.start()] for colon in _END_OF_FILE.finditer(text)]
    existing = list(filter(_is_file, paths))
    if not existing and (not paths or _BUILT_IN.match(text)):
        return Name("", text)
    file = existing[-1] if existing else paths[0]
    return Name(file, text.removeprefix(f"{file}:"))


def arguments_of(text: str) -> list[tuple[str, str]]:
    """The name and the value of each argument; the name is empty where it is left out."""
    words = [word for word in _by_name.at_commas(text) if word.strip()]
    pairs = [word.split("=", 1) if "=" in word else ["", word] for word in words]  # "top_k:k=1" may be a value
    return [(name.strip().replace("-", "_"), value.strip()) for name, value in pairs]


def parts_of(text: str, is_built_in: Callable[[str], bool] | None = None) -> list[str]:
    """The names that a text joins by +.

    With `is_built_in`, which knows the functions of the kind, a value for a user's function may have a + without
    quotes, as in "mine.py:ours:axes=x+y" and "mine.py:ours:inner=top_k:0.1+natural".

    >>> parts_of("top_k:0.1+mine.py:ours:scale=1e+3+ef")
    ['top_k:0.1', 'mine.py:ours:scale=1e+3', 'ef']
    """
    for sign in _QUOTED_OR_PLUS.finditer(text, len(name_of(text).file)):
        first, rest = text[: sign.start()].rstrip(), text[sign.end() :].lstrip()
        joins = sign[0] == "+" and (_START_OF_NAME.match(rest) or _is_file(name_of(rest).file))
        if joins and not (is_built_in and _continues_value(first, rest, is_built_in)):
            return [first, *parts_of(rest, is_built_in)]
    return [text]


def is_own(text: str) -> bool:
    """Whether a text begins with a function in a user's file."""
    return bool(name_of(text).file)


def has_own(text: str) -> bool:
    """Whether a text names a function in a user's file anywhere."""
    return _END_OF_FILE.search(text) is not None


def own_names(text: str) -> Iterator[Name]:
    """All functions in users' files that a text names, also as values."""
    for name in map(name_of, parts_of(text) if has_own(text) else ()):
        if name.file:
            yield name
        for _, value in name.arguments:
            yield from own_names(value.strip("'\""))


def without_paths(text: str) -> str:
    """What stays the same in a text when its files move."""
    for name in list(own_names(text)):
        text = text.replace(f"{name.file}:", ":", 1)
    return text


def after_files(text: str) -> str:
    """The end of a text, by which data sets and test sets are labelled."""
    return _END_OF_FILE.split(text)[-1]


def located(file: str) -> Path:
    """The absolute path of the user's file that a name begins with."""
    return _COPIES.get({}).get(file) or _files.located(file).absolute()


@contextlib.contextmanager
def files_at(copies: Mapping[str, Path]) -> Iterator[None]:
    """Lets some files, by their paths in names, be other ones within a block."""
    token = _COPIES.set(copies)
    try:
        yield
    finally:
        _COPIES.reset(token)


def _is_file(path: str) -> bool:
    return path in _COPIES.get({}) or os.path.isfile(os.path.expanduser(path))


def _continues_value(first: str, rest: str, is_built_in: Callable[[str], bool]) -> bool:
    """Whether the text after a + belongs to the last value of a user's function before it."""
    name = name_of(first)
    if not name.file or not name.arguments or has_own(parts_of(rest)[0]):
        return False
    _, value = name.arguments[-1]
    if not isinstance(_by_name.literal(value), _by_name.Word):
        return False
    before, after = (name_of(parts_of(text)[0]).function for text in (value, rest))
    if is_built_in(after) and not is_built_in(before):
        _note_value(name.function, value, rest)
    return True


@functools.cache  # a text is split several times
def _note_value(function: str, value: str, rest: str) -> None:
    messages.note(
        f"{function} gets the value {value}+{rest}, because the + is read as part of its argument. To apply {rest} "
        f"after {function} instead, write '{value}' in quotes."
    )
