"""Finds calls in a text that no longer fit what they call, without running it.

Scripts, notebooks and pages use far more of jfed than the tests have time to run. `misfits` reads such a text, follows
the names that it imports from jfed, and the objects that jfed's functions return, and compares every call with the
signature of its function.
"""

import ast
import builtins
import functools
import importlib
import inspect
import sys
import typing
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple


class Is(NamedTuple):
    """An expression whose value is known."""

    value: Any


class Of(NamedTuple):
    """An expression whose type is known."""

    kind: type


Known = Is | Of | None
Scope = dict[str, "Known | ast.expr"]  # an expression is looked at when its name is used

_INNER = ast.FunctionDef | ast.Lambda | ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp | ast.ClassDef


def misfits(text: str, names: dict[str, Any] | None = None) -> list[str]:
    """Returns a line for each call or name that does not exist in that form.

    Args:
      text: Python source.
      names: what its global names are, if it has been imported.
    """
    reader = _Reader()
    tree = ast.parse(text)
    reader.scopes = [{name: Is(value) for name, value in names.items()} if names else reader.bound(tree.body)]
    reader.visit(tree)
    return list(dict.fromkeys(reader.found))


class _Reader(ast.NodeVisitor):
    def __init__(self) -> None:
        self.found: list[str] = []
        self.scopes: list[Scope] = []

    def bound(self, body: Sequence[ast.AST]) -> Scope:
        """The names that a scope binds: imports, and names that are assigned one expression and nothing else."""
        scope: Scope = {}

        def bind(name: str, value: "Known | ast.expr") -> None:
            scope[name] = None if name in scope else value

        for node in _own(body):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    path = alias.name if alias.asname else alias.name.split(".")[0]
                    bind(alias.asname or path, self.imported(node, path))
            elif isinstance(node, ast.ImportFrom):
                for alias in node.names:
                    bind(alias.asname or alias.name, self.imported(node, str(node.module), alias.name))
            elif simple := _assigned(node):
                bind(*simple)
            elif isinstance(node, ast.FunctionDef | ast.ClassDef):
                bind(node.name, None)
            elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                bind(node.id, None)
        return scope

    def imported(self, node: ast.stmt, path: str, name: str = "") -> Known:
        """A module, or a name in one; unknown if it is not jfed's and not at hand."""
        if not _is_ours(path):
            module = sys.modules.get(path)
            return Is(getattr(module, name, None) if name else module) if module else None
        try:
            module = importlib.import_module(path)
            if not name or hasattr(module, name):
                return Is(getattr(module, name) if name else module)
            return Is(importlib.import_module(f"{path}.{name}"))
        except ImportError as error:
            self.tell(node, str(error))
            return None

    def tell(self, node: Any, what: str) -> None:
        self.found.append(f"line {node.lineno}: {what}")

    def known(self, node: ast.AST) -> Known:
        """What an expression is, as far as names, attributes and return types tell."""
        if isinstance(node, ast.Name):
            for depth in reversed(range(len(self.scopes))):
                if node.id in self.scopes[depth]:
                    return self.named(node.id, depth)
            return Is(getattr(builtins, node.id)) if hasattr(builtins, node.id) else None
        if isinstance(node, ast.Attribute):
            return self.attribute(node, self.known(node.value))
        if isinstance(node, ast.Call):
            function = self.known(node.func)
            return _returned(function.value) if isinstance(function, Is) else None
        return None

    def named(self, name: str, depth: int) -> Known:
        scope = self.scopes[depth]
        if isinstance(value := scope[name], ast.expr):
            scope[name] = None  # lest it be followed round and round
            inner, self.scopes = self.scopes, self.scopes[: depth + 1]
            scope[name] = value = self.known(value)
            self.scopes = inner
        return value

    def attribute(self, node: ast.Attribute, owner: Known) -> Known:
        if isinstance(owner, Is):
            if hasattr(owner.value, node.attr):
                return Is(getattr(owner.value, node.attr))
            if inspect.ismodule(owner.value) and _is_ours(owner.value.__name__):
                self.tell(node, f"{owner.value.__name__} has no {node.attr}")
        if isinstance(owner, Of):
            fields = typing.get_type_hints(owner.kind)
            if node.attr in fields:
                return _of(fields[node.attr])
            if not hasattr(owner.kind, node.attr):
                self.tell(node, f"{owner.kind.__name__} has no {node.attr}")
        return None

    def visit_Attribute(self, node: ast.Attribute) -> None:
        self.known(node)
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        function, arguments = self.known(node.func), node.args
        partial = isinstance(function, Is) and function.value is functools.partial
        if partial:
            function, arguments = self.known(arguments[0]), arguments[1:]
        if isinstance(function, Is) and _is_ours(getattr(function.value, "__module__", None)):
            keywords = [keyword.arg for keyword in node.keywords]
            some = partial or None in keywords or any(isinstance(x, ast.Starred) for x in arguments)
            places = [x for x in arguments if not isinstance(x, ast.Starred)]
            signature = inspect.signature(function.value)
            if function.value.__module__.startswith("jfed.plot.") and "path" in signature.parameters:
                given = len(places) + len({*keywords} & {*list(signature.parameters)[:2]})
                places = [node, *places] if given == 1 else places  # a plot may leave out its path
            try:
                (signature.bind_partial if some else signature.bind)(*places, **dict.fromkeys(filter(None, keywords)))
            except TypeError as error:
                self.tell(node, f"{function.value.__name__}: {error}")
            if any(x.kind is x.VAR_KEYWORD for x in signature.parameters.values()):
                known = signature.parameters.keys() | _accepted(function.value.__module__)
                for name in set(filter(None, keywords)) - known:
                    self.tell(node, f"{function.value.__name__}: no function takes {name}")
        self.generic_visit(node)

    def generic_visit(self, node: ast.AST) -> None:
        """Visits what is below a node; a function or comprehension has names of its own."""
        if isinstance(node, _INNER):
            own = self.bound([child for child in ast.iter_child_nodes(node)])
            self.scopes.append(own)
            super().generic_visit(node)
            self.scopes.pop()
        else:
            super().generic_visit(node)


def _own(body: Sequence[Any]) -> Iterator[ast.AST]:
    """The nodes of a scope without those of inner scopes."""
    for node in body:
        yield node
        if isinstance(node, ast.arg):
            yield ast.Name(node.arg, ast.Store())
        if simple := _assigned(node):
            yield from _own([simple[1]])
        elif not isinstance(node, _INNER):
            yield from _own(list(ast.iter_child_nodes(node)))


def _assigned(node: ast.AST) -> tuple[str, ast.expr] | None:
    """The name and the expression of `name = ...`."""
    if isinstance(node, ast.Assign) and len(node.targets) == 1 and isinstance(node.targets[0], ast.Name):
        return node.targets[0].id, node.value
    return None


def _is_ours(module: str | None) -> bool:
    return module is not None and module.split(".")[0] in ("jfed", "experiments", "benchmarks")


@functools.cache
def _accepted(module: str) -> set[str]:
    """The parameters of all functions in a package, one of which is given what `**options` takes."""
    package = importlib.import_module(".".join(module.split(".")[:2]))
    functions = [value for value in vars(package).values() if inspect.isfunction(value)]
    return {name for function in functions for name in inspect.signature(function).parameters}


def _returned(function: Any) -> Known:
    """What a function of jfed returns, by its annotation."""
    if inspect.isclass(function):
        return _of(function)
    if not inspect.isfunction(function) or not _is_ours(function.__module__):
        return None
    try:
        return _of(typing.get_type_hints(function).get("return"))
    except NameError:  # a type that only type checkers import
        return None


def _of(kind: Any) -> Known:
    """An object of a type of jfed whose fields are all declared."""
    declared = inspect.isclass(kind) and (hasattr(kind, "_fields") or hasattr(kind, "__dataclass_fields__"))
    return Of(kind) if declared and _is_ours(kind.__module__) else None
