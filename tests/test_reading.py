"""How much of jfed one can be led to who reads a round, starting at `fedavg`, `scan_rounds` and `sgd`.

The count is static: it follows every name in a function's code that stands for a function, class or variable of a
module of jfed, through imports and attributes of modules. A function counts once, with those inside it. Names of
`jfed._cores` are not followed, like those of JAX: `_cores.jit` does what `jax.jit` does, on all cores of a CPU. Nor
are those of `jfed.declare`, whose decorators return their function as it is, so that no round runs them.
"""

import ast
import functools
from pathlib import Path

ROOT = Path(__file__).parents[1]
START = {("jfed.algorithms.fedavg", "fedavg"), ("jfed.run.rounds", "scan_rounds"), ("jfed.local.training", "sgd")}
NOT_FOLLOWED = ("jfed._cores", "jfed.declare")


@functools.cache
def contents(module):
    """The definitions of a module by name, and its imports as `{name: (module, name there)}`; None if there is none."""
    path = ROOT.joinpath(*module.split("."))
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    if not path.exists():
        return None
    defined, imported = {}, {}
    for node in ast.parse(path.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            defined[node.name] = node
        elif isinstance(node, ast.Assign):
            names = [x.id for target in node.targets for x in ast.walk(target) if isinstance(x, ast.Name)]
            defined |= dict.fromkeys(names, node.value)
        elif isinstance(node, ast.ImportFrom) and node.module.split(".")[0] == "jfed":
            imported |= {alias.asname or alias.name: (node.module, alias.name) for alias in node.names}
    return defined, imported


def place_of(module, name):
    """Where a name of a module is defined: `(module, name)`, `(module, None)` for a module, None if not in jfed."""
    if (found := contents(module)) is None:
        return None
    defined, imported = found
    if name in defined:
        return module, name
    if name in imported:
        return place_of(*imported[name])
    return (f"{module}.{name}", None) if contents(f"{module}.{name}") else None


def names_in(node):
    """Names in a piece of code, as `[name]` or `[name, attribute]`; annotations are none of them."""
    if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
        yield [node.value.id, node.attr]
    elif isinstance(node, ast.Name):
        yield [node.id]
    else:
        for field, value in ast.iter_fields(node):
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST) and field not in ("annotation", "returns"):
                    yield from names_in(child)


def reached(start):
    """All `(module, name)` that one is led to."""
    seen, waiting = set(), set(start)
    while waiting:
        module, name = waiting.pop()
        seen.add((module, name))
        for first, *attribute in names_in(contents(module)[0][name]):
            found = place_of(module, first)
            if found and found[1] is None and attribute:
                found = place_of(found[0], *attribute)
            if found and found[1] and found not in seen and not found[0].startswith(NOT_FOLLOWED):
                waiting.add(found)
    return seen


def test_a_round_can_be_read_in_a_day():
    seen = reached(START)
    functions = sorted(place for place in seen if isinstance(contents(place[0])[0][place[1]], ast.FunctionDef))
    files = sorted({module for module, _ in seen})
    assert len(functions) <= 113, functions
    assert len(files) <= 25, files
