"""The source of a function without what cannot change its results: comments, docstrings, layout, and its neighbours."""

import ast
import functools
import inspect
import types
from typing import Any

_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_WITHOUT_EFFECT = ("annotation", "returns", "is_lazy")  # Python 3.15 adds the last, but a function has no lazy imports


def of(code: types.CodeType) -> str:
    """A text that is the same in all versions of Python; "" for a function that was typed at a prompt."""
    try:
        lines, _ = inspect.findsource(code)
        functions = _functions("".join(lines))
    except (OSError, SyntaxError):
        return ""
    arguments = set(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
    candidates = [node for node in functions.get(code.co_firstlineno, ()) if _arguments(node) == arguments]
    return repr([_outline(node) for node in candidates if getattr(node, "name", "<lambda>") == code.co_name])


@functools.lru_cache(maxsize=32)
def _functions(text: str) -> dict[int, list[_Function]]:
    """The functions of a file by their first line, which is that of their first decorator."""
    by_line: dict[int, list[_Function]] = {}
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, _Function):
            first = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
            by_line.setdefault(first, []).append(node)
    return by_line


def _arguments(node: _Function) -> set[str]:
    return {argument.arg for argument in (*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs)}


def _outline(node: Any) -> Any:
    """A tree of syntax as lists; empty fields are left out, since later versions of Python add some."""
    if isinstance(node, list):
        return [_outline(part) for part in node if not _is_docstring(part)]
    if isinstance(node, ast.Constant):
        return repr(node.value)
    if not isinstance(node, ast.AST):
        return node
    fields = [(name, _outline(part)) for name, part in ast.iter_fields(node) if name not in _WITHOUT_EFFECT]
    return [type(node).__name__, *((name, part) for name, part in fields if part not in (None, []))]


def _is_docstring(node: Any) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
