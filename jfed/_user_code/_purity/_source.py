"""Finds the syntax tree of a function, and answers small questions about its parts."""

import ast
import functools
import linecache
import types
from collections.abc import Iterator

Function = ast.FunctionDef | ast.Lambda


def definition(function: types.FunctionType) -> Function | None:
    """None if its source is not at hand, as for code from the standard input."""
    code = function.__code__
    text = "".join(linecache.getlines(code.co_filename, function.__globals__))
    nodes = [x for x in _by_line(text).get(code.co_firstlineno, []) if getattr(x, "name", "<lambda>") == code.co_name]
    if len(nodes) < 2:
        return next(iter(nodes), None)
    # Of several lambdas in a line, it is the innermost one whose body holds all instructions.
    starts = [(line, column) for line, _, column, end in code.co_positions() if line and end]
    around = [x for x in nodes if isinstance(x, ast.Lambda) and all(_holds(x.body, start) for start in starts)]
    return max(around, key=lambda x: x.col_offset, default=None)


def _holds(node: ast.expr, position: tuple) -> bool:
    return (node.lineno, node.col_offset) <= position <= (node.end_lineno, node.end_col_offset)


@functools.lru_cache(16)
def _by_line(text: str) -> dict[int, list[Function]]:
    functions: dict[int, list[Function]] = {}
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, Function):
            first = min(x.lineno for x in (node, *getattr(node, "decorator_list", ())))
            functions.setdefault(first, []).append(node)
    return functions


def last_name(node: ast.AST) -> str:
    """The name of a variable or an attribute, such as "normal" for `rng.normal`; "" for other expressions."""
    return node.attr if isinstance(node, ast.Attribute) else getattr(node, "id", "")


def keeps(target: ast.expr, value: ast.expr) -> bool:
    """Whether an assignment leaves a variable as it is once that is set, as `x = x or make()` does."""
    if isinstance(value, ast.IfExp):
        choices = [value.body, value.orelse]
    elif isinstance(value, ast.Call) and last_name(value.func) in ("max", "min"):
        choices = value.args
    else:
        choices = value.values if isinstance(value, ast.BoolOp) else []
    return ast.unparse(target) in map(ast.unparse, choices)


def computes_from(target: ast.expr, value: ast.expr) -> bool:
    """Whether a variable is an operand of arithmetic in an expression."""
    operands = [x for node in ast.walk(value) if isinstance(node, ast.BinOp) for x in (node.left, node.right)]
    return ast.unparse(target) in map(ast.unparse, operands)


def expressions(node: ast.AST) -> Iterator[ast.expr]:
    """The expressions directly within a node."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.comprehension):
            yield from (child.iter, *child.ifs)
        elif isinstance(child, ast.expr):
            yield child


def passed_through(function: Function) -> str | None:
    """The argument that a function returns in all its branches and never assigns, as one that only logs does."""
    nodes = list(ast.walk(function))
    returned = {ast.unparse(node.value) if node.value else "" for node in nodes if isinstance(node, ast.Return)}
    assigned = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    arguments = {argument.arg for argument in function.args.args} - assigned
    return returned.pop() if len(returned) == 1 and returned <= arguments else None
