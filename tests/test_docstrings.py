"""Public functions and methods of three or more parameters document every argument and their result.

A name is public if a module without an underscore in its path defines or exports it. The source files of 17a483d are
exempt; released/files_17a483d.txt lists them by their present paths.
"""

import doctest
import importlib
import inspect
import re
import runpy
from pathlib import Path

import pytest
from released import surface

from jfed import run

HOUSE = Path(__file__).parents[1]
EXEMPT = (HOUSE / "tests/released/files_17a483d.txt").read_text(encoding="utf-8").split()


def public_values():
    for name in surface.modules():
        module = importlib.import_module(name)
        yield from (getattr(module, item) for item in surface.public(module))
        for item, value in list(vars(module).items()):
            if not item.startswith("_") and getattr(value, "__module__", None) == name:
                yield value


def with_methods(value):
    if not inspect.isclass(value):
        return [value]
    names = [name for name in dir(value) if not name.startswith("_") or name in ("__init__", "__call__")]
    return [inspect.getattr_static(value, name) for name in names]


def checked_functions():
    """`{"file:name": function}` of the public functions and methods in files that are not exempt."""
    root = Path(importlib.import_module("jfed").__file__).parents[1]
    found = {}
    for value in public_values():
        for function in map(inspect.unwrap, with_methods(value)):
            if not inspect.isfunction(function):
                continue
            path = Path(function.__code__.co_filename)
            if path.is_relative_to(root / "jfed") and (file := path.relative_to(root).as_posix()) not in EXEMPT:
                found[f"{file}:{function.__qualname__}"] = function
    return found


def section(function, title):
    """The indented lines below a title of the docstring."""
    found = re.search(rf"^{title}:\n((?: .*\n?)+)", inspect.getdoc(function) or "", re.M)
    return found[1] if found else ""


def faults(function):
    signature = inspect.signature(function)
    names = [name for name in signature.parameters if name not in ("self", "cls")]
    if len(names) < 3:
        return []
    listed = re.findall(r"^  \**(\w+): \S", section(function, "Args"), re.M)
    found = [f"Args lacks {name}" for name in names if name not in listed]
    found += [f"indent {line!r}" for line in re.findall(r"^  (?!\**\w+:)(\S.*)", section(function, "Args"), re.M)]
    if not any(p.kind is p.VAR_KEYWORD for p in signature.parameters.values()):
        found += [f"{name} is no parameter" for name in listed if name not in names]
    returns_none = function.__name__ == "__init__" or signature.return_annotation in (None, "None")
    if not (returns_none or section(function, "Returns") or section(function, "Yields")):
        found.append("Returns is missing")
    return found


def test_public_functions_document_their_arguments_and_result():
    assert not {name: found for name, function in checked_functions().items() if (found := faults(function))}


def test_methods_decorated_functions_and_exports_of_private_modules_are_checked():
    assert checked_functions().keys() >= {
        "jfed/report/comparison.py:Comparison.figure",
        "jfed/deploy/processes.py:listen",
        "jfed/statistics.py:measure",
        "jfed/report/_folder.py:open_run",
    }


def test_every_exempt_file_exists():
    assert not [file for file in EXEMPT if not (HOUSE / file).is_file()]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("Returns", "Yields", []),
        ("  b: two.\n", "", ["Args lacks b"]),
        ("b: two.", "b:", ["Args lacks b"]),
        ("b:", "d:", ["Args lacks b", "d is no parameter"]),
        ("b: two.", "b: two,\n  or so.", ["indent 'or so.'"]),
        ("Returns", "Raises", ["Returns is missing"]),
    ],
)
def test_an_incomplete_docstring_is_found(old, new, expected):
    def add(a, b, *c):
        return a + b + sum(c)

    add.__doc__ = "Adds.\n\nArgs:\n  a: one.\n  b: two.\n  *c: more.\n\nReturns:\n  The sum.".replace(old, new)
    assert faults(add) == expected


def test_the_site_gives_examples_the_imports_that_they_need_outside_their_module():
    imports = runpy.run_path(str(HOUSE / "docs" / "examples.py"))["imports"]
    for value in filter(inspect.isfunction, public_values()):
        names = {}
        exec("\n".join(imports(value)), {}, names)
        assert all(found is getattr(inspect.getmodule(value), name) for name, found in names.items())
    assert imports(run.init) == ["import jax.numpy as jnp", "from jfed.run import init"]
    exec("\n".join([*imports(run.init), doctest.script_from_examples(run.init.__doc__)]), {})
