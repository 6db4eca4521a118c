"""Cuts a command line into its options. It imports no library, so that `jfed compare --help` is quick."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple


class Flag(NamedTuple):
    """An option of a command line, with the words that follow it."""

    name: str  # with underscores, and without its dashes; "help" for words before the first option
    values: list[str]
    words: list[str]  # as they were written


def flags(arguments: Sequence[str]) -> list[Flag]:
    """Cuts a command line before each option; `--name=value` is an option and its value."""
    found: list[Flag] = []
    for word in arguments:
        if word.startswith("--") and len(word) > 2:
            name, has_value, value = word[2:].partition("=")
            found.append(Flag(name.replace("-", "_"), [value] if has_value else [], [word]))
        elif found and word != "-h":
            found[-1].values.append(word)
            found[-1].words.append(word)
        else:
            found.append(Flag("help", [], [word]))
    return found


def words(flags: Iterable[Flag]) -> list[str]:
    """The command line of some options."""
    return [word for flag in flags for word in flag.words]
