"""Tells the initialisers that reach no result: outside `init`, Linen and Haiku only check their shapes."""

import ast
from typing import Any

from jfed._user_code._purity import _snapshot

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
      False also for a layer of NNX, which calls its initialisers as it is made.
    """
    if not _snapshot.is_initialiser(keyword) or _snapshot.is_of(callee, "jax") or _snapshot.called(callee):
        return False
    if not isinstance(callee, type):
        return is_function
    is_layer = any(base.__module__.startswith(("flax.linen", "haiku")) for base in callee.__mro__)
    return is_layer and (is_function or _snapshot.is_of(callee, "flax"))
