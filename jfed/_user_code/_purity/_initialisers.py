"""Tells the initialisers that reach no result: outside `init`, Linen and Haiku only check their shapes."""

import ast
from collections.abc import Iterator
from typing import Any

from jfed._user_code import _variables
from jfed._user_code._purity import _snapshot, _source

LOOKUPS = {"param", "variable", "get_parameter", "get_state"}
"""The methods that find a parameter by its name, and take its initial value."""


def is_init(node: ast.AST) -> bool:
    """Whether an expression initialises a module."""
    is_method = isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
    return is_method and node.func.attr in ("init", "init_with_output")  # type: ignore[attr-defined]


def is_unused(callee: Any, keyword: str, *, is_function: bool) -> bool:
    """Whether an argument only initialises a layer, and is no array, field of a record or argument of a function.

    Args:
      callee: what is called with the argument, as far as that is known.
      keyword: the argument's name.
      is_function: whether its value is known to be a function.

    Returns:
      False also for a layer of NNX, which calls its initialisers as it is made, and for a field that a layer calls
      as a step of its own, for example to draw noise.
    """
    if not _snapshot.is_initialiser(keyword) or _snapshot.is_of(callee, "jax") or _snapshot.called(callee):
        return False
    if not isinstance(callee, type):
        return is_function
    is_layer = any(base.__module__.startswith(("flax.linen", "haiku")) for base in callee.__mro__)
    if not is_layer or not (is_function or _snapshot.is_of(callee, "flax")):
        return False
    methods = map(_source.definition, filter(_snapshot.is_users, _variables.methods_of(callee)))
    return not any(_calls(method, keyword) for method in methods if method is not None)


def _calls(method: ast.AST, name: str) -> bool:
    """Whether a method calls a name for anything but an initial value, which it may keep in a variable first."""
    steps = list(_steps(method))
    read = {x.id for x in steps if isinstance(x, ast.Name) and isinstance(x.ctx, ast.Load)}
    assignments = [x for x in steps if isinstance(x, ast.Assign)]
    unread = [x for x in assignments if all(isinstance(to, ast.Name) and to.id not in read for to in x.targets)]
    for_initial_values = {part for x in unread for part in ast.walk(x)}
    calls = [x for x in steps if isinstance(x, ast.Call) and x not in for_initial_values]
    return any(_source.last_name(call.func) == name for call in calls)


def _steps(node: ast.AST) -> Iterator[ast.AST]:
    """The parts of a function, without its lookups of parameters and the functions that it defines."""
    for child in ast.iter_child_nodes(node):
        is_lookup = isinstance(child, ast.Call) and _source.last_name(child.func) in LOOKUPS
        if not is_lookup and not isinstance(child, _source.Function):
            yield child
            yield from _steps(child)
