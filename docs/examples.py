"""Finds the imports that a docstring's example needs outside its module, so that the site's examples can be pasted."""

import ast
import doctest
import inspect
import sys
from typing import Any


def free_names(docstring: str) -> set[str]:
    """The names that the examples of a docstring read and never define."""
    code = "".join(example.source for example in doctest.DocTestParser().get_examples(docstring))
    read, defined = set(), set()
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Name):
            (read if isinstance(node.ctx, ast.Load) else defined).add(node.id)
        elif isinstance(node, ast.alias):
            defined.add(node.asname or node.name)
    return read - defined


def import_of(name: str, home: str) -> str:
    """The statement that gives a name the value that it has in the module `home`, by the shortest path."""
    value = getattr(sys.modules[home], name)
    if inspect.ismodule(value):
        package, _, last = value.__name__.rpartition(".")
        if last != name:
            return f"import {value.__name__} as {name}"
        return f"from {package} import {name}" if package else f"import {name}"
    for path in (getattr(value, "__module__", None) or home, home):
        parts = path.split(".")
        for length in range(1, len(parts) + 1):
            package = ".".join(parts[:length])
            if getattr(sys.modules.get(package), name, None) is value:
                return f"from {package} import {name}"
    raise LookupError(f"{home}.{name}")


def imports(thing: Any) -> list[str]:
    """The statements to run before the example of a function, a class or a module."""
    home = inspect.getmodule(thing)
    if home is None:
        return []
    needed = free_names(inspect.getdoc(thing) or "") & vars(home).keys()
    statements = [import_of(name, home.__name__) for name in needed]
    return sorted(statements, key=lambda statement: (statement.startswith("from"), statement))
