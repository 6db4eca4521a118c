"""Keeps copies of the user's source files in the folder of a comparison, and lets a repetition run these.

    out/code/3fa2b1c0/mine.py           a file that the call names or has functions from, or that such a file imports
    out/code/3fa2b1c0/jfed_code.json    the copy of each name, the folders to import from, and the packages' versions

A copy is named by a checksum of its files, so each version of the code is kept once. Only `jfed compare` runs one.
"""

import ast
import contextlib
import functools
import hashlib
import importlib.machinery
import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

from jfed import messages
from jfed._storage import _files, _formats
from jfed._user_code import _variables
from jfed.experiment import _spelling
from jfed.experiment.folder import _folder

KEY = "kept_code"
"""The entry of a config.yaml that names its copy, from the folder of that file."""

_INDEX = "jfed_code.json"
_MOST_BYTES = 2**24  # of all files; more is a library, or has generated tables


class Kept(NamedTuple):
    """A copy of the user's code."""

    folder: Path
    named: dict[str, str]  # the place in the folder of each file that an option names, by its path in that option
    files: list[str]  # the places of all
    roots: list[str]  # those of the folders from which modules are imported
    packages: dict[str, str]  # the versions of the installed packages that the files import


class _Sources(NamedTuple):
    files: set[Path]
    roots: set[Path]
    modules: set[str]  # the installed ones that they import


def keep(out: Path, values: Any, files: Iterable[str] = ()) -> str | None:
    """Copies the user's code into a folder.

    Args:
      out: the folder of a comparison.
      values: its arguments; texts among them may name files, as "mine.py:ours" does.
      files: further source files, such as those of the functions that it was given.

    Returns:
      The place of the copy in that folder; None if there is no code.
    """
    named = {name: Path(os.path.abspath(_spelling.located(name))) for name in sorted(names_in(values))}
    named = {name: path for name, path in named.items() if path.is_file()}
    sources = _with_imports({*named.values(), *(Path(os.path.abspath(file)) for file in files)})
    if not sources.files:
        return None
    if sum(path.stat().st_size for path in sources.files) > _MOST_BYTES:
        messages.note(
            f"Your source files are larger than {_MOST_BYTES >> 20} MB, so {out} keeps no copy of them. Keep them "
            "yourself to repeat this run later."
        )
        return None
    base = Path(os.path.commonpath([*sources.roots, *(path.parent for path in sources.files)]))
    contents = {path.relative_to(base).as_posix(): path.read_bytes() for path in sorted(sources.files)}
    index: dict[str, Any] = {
        "format": _formats.CODE,
        "named": {name: path.relative_to(base).as_posix() for name, path in named.items()},
        "files": list(contents),
        "roots": sorted(root.relative_to(base).as_posix() for root in sources.roots),
    }
    place = f"{_folder.for_code(out)}/{hashlib.sha256(repr([index, contents]).encode()).hexdigest()[:8]}"
    if not (out / place / _INDEX).exists():
        for name, content in contents.items():
            (out / place / name).parent.mkdir(parents=True, exist_ok=True)
            _files.write(out / place / name, content)
        _files.write(out / place / _INDEX, json.dumps(index | {"packages": _versions(sources.modules)}, indent=2))
    return place


def names_in(value: Any) -> set[str]:
    """The paths of the user's files that the texts within a value name, as they are written."""
    if isinstance(value, str):
        return {name.file for text in (value, value.partition("=")[2]) for name in _spelling.own_names(text)}
    if isinstance(value, Mapping) or type(value) in (list, tuple):
        return set().union(*map(names_in, value.values() if isinstance(value, Mapping) else value))
    return set()


def read(folder: Path) -> Kept | None:
    """Reads what a copy holds, and runs none of it; None if the folder has no copy."""
    if not (folder / _INDEX).exists():
        return None
    _formats.check_file(folder / _INDEX, _formats.CODE)
    try:
        index = _files.read_json(folder / _INDEX)
        return Kept(folder, dict(index["named"]), list(index["files"]), list(index["roots"]), dict(index["packages"]))
    except _files.MISFIT as error:
        raise ValueError(
            f"{folder / _INDEX} is damaged ({error}). Restore it from a backup, or remove it to run your current "
            "source files instead of the saved copy."
        ) from None


def differences(kept: Kept) -> tuple[list[str], list[str]]:
    """The files of a copy that the user lacks, and those that the user has in another version."""
    if not kept.named:
        return [], []
    name, place = next(iter(kept.named.items()))
    beside = _files.located(name).absolute().parent
    own = {file: beside / os.path.relpath(file, os.path.dirname(place) or ".") for file in kept.files}
    own |= {place: _files.located(name) for name, place in kept.named.items()}
    missing = [file for file, path in own.items() if not path.is_file()]
    present = [file for file in own if file not in missing and (kept.folder / file).exists()]
    return missing, [file for file in present if own[file].read_bytes() != (kept.folder / file).read_bytes()]


@contextlib.contextmanager
def running(kept: Kept) -> Iterator[None]:
    """Lets the names of the user's files, and their imports, mean the copies within a block."""
    with _files.on_disk(kept.folder) as local:
        folder, path = local.absolute(), list(sys.path)
        hidden = _forget({Path(os.path.relpath(file, root)).parts[0] for root in kept.roots for file in kept.files})
        sys.path[:0] = [str(folder / root) for root in kept.roots]
        before = set(sys.modules)
        try:
            with _spelling.files_at({name: folder / place for name, place in kept.named.items()}):
                yield
        finally:
            sys.path[:] = path
            _forget({name for name in sys.modules.keys() - before if "." not in name})
            sys.modules.update(hidden)


def _forget(names: set[str]) -> dict[str, Any]:
    """Removes the user's modules and packages of these names, or file names, from those that are imported."""
    tops = {name.removesuffix(".py") for name in names} - {"__main__"}
    modules = {name: module for name, module in sys.modules.items() if name.partition(".")[0] in tops}
    own = [name for name, module in modules.items() if _is_users(getattr(module, "__file__", None))]
    return {name: sys.modules.pop(name) for name in own}


def _is_users(file: Any) -> bool:
    return isinstance(file, str) and file.endswith(".py") and _variables.is_users_file(file) and os.path.isfile(file)


def _with_imports(first: set[Path]) -> _Sources:
    """Follows the import statements of some files to all the user's modules, without running any."""
    sources, left = _Sources(set(), set(), set()), [path for path in first if _is_users(str(path))]
    while left:
        path = left.pop()
        if path in sources.files:
            continue
        sources.files.add(path)
        for name, level in _imports(path):
            top, beside = name.partition(".")[0], path.parents[max(level - 1, 0)]
            if not level and top in (*sys.stdlib_module_names, "jfed"):
                continue
            root = beside if level else _root_of(top, beside)
            if root is None:
                sources.modules.add(top)
                continue
            left += _modules(name, root)
            sources.roots.update([] if level else [root])
    return sources


def _imports(path: Path) -> Iterator[tuple[str, int]]:
    """The dotted name of all that a file may import as a module, with its number of leading dots."""
    try:
        nodes = list(ast.walk(ast.parse(path.read_bytes())))
    except (SyntaxError, ValueError):
        return
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((alias.name, 0) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((".".join(filter(None, (node.module, alias.name))), node.level) for alias in node.names)


def _root_of(name: str, beside: Path) -> Path | None:
    """The folder from which a module or package of the user's is imported; None for an installed one."""
    spec = getattr(sys.modules.get(name), "__spec__", None)
    spec = spec or importlib.machinery.PathFinder.find_spec(name, [*sys.path, str(beside)])
    if spec is None:
        return None
    place = next(iter(spec.submodule_search_locations or [spec.origin or ""]), "")
    is_own = os.path.exists(place) and _variables.is_users_file(os.path.abspath(place))
    return Path(os.path.abspath(place)).parent if is_own else None


def _modules(name: str, root: Path) -> list[Path]:
    """The files that importing a dotted name from a folder runs."""
    files, folder = [], root
    for part in name.split("."):
        files += [folder / f"{part}.py", folder / part / "__init__.py"]
        folder /= part
    return [path for path in files if path.is_file()]


def _versions(modules: set[str]) -> dict[str, str]:
    """The version of each installed package that has one of these modules."""
    versions = {}
    for module in sorted(modules):
        try:
            versions[module] = metadata.version(module)
        except metadata.PackageNotFoundError:
            versions |= {package: metadata.version(package) for package in _packages().get(module, ())}
    return versions


_packages = functools.cache(metadata.packages_distributions)  # which takes a second in a large environment
