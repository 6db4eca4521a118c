"""Finds the objects that a user names by `FILE:NAME`, alone or within a spelling."""

import inspect
import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jfed.experiment import _by_name, _spelling
from jfed.experiment._by_name import Values


def object_in(kind: str, text: str) -> Any:
    """What a text such as `"mine.py:dataset"` names in a user's file, which need not be a function."""
    spelled = _spelling.name_of(text)
    objects = _objects(_spelling.located(spelled.file))
    if spelled.function not in objects:
        own = [name for name, x in objects.items() if not inspect.ismodule(x)]
        raise ValueError(f"compare: there is no {kind} {text!r}; {_by_name.hint(spelled.function, own)}")
    if spelled.arguments and not callable(objects[spelled.function]):
        raise ValueError(
            f"compare({kind}={text!r}): {spelled.function} is not a function, so it cannot take arguments. Remove the "
            "arguments after its name."
        )
    return objects[spelled.function]


def in_files(text: str) -> list[Callable]:
    """The functions of users' files that a text such as `"top_k:0.1+mine.py:ours"` names, as far as they exist."""
    places = [(_spelling.located(name.file), name.function) for name in _spelling.own_names(text)]
    return list(filter(None, (defined(file).get(function) for file, function in places if file.is_file())))


def defined(path: Path) -> dict[str, Callable]:
    """The functions and classes of a user's file."""
    return {name: x for name, x in _objects(path).items() if callable(x)}


def _objects(path: Path) -> Values:
    """Runs a user's file, which may import its neighbours, and returns all that it names."""
    if not path.is_file():
        raise ValueError(
            f"compare: there is no file {path}. Give its path, absolute or relative to the current folder."
        )
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))
    return {name: x for name, x in runpy.run_path(str(path)).items() if not name.startswith("__")}
