"""Looks at the calls of optax that are in progress, only to refuse a chain that would be wrong.

optax's transforms map over all arrays of any pytree, and a user's loop calls them with no code of jfed in between. What
is found here may raise an error, and never changes a number. No variable of optax is read by its name, so with another
optax this finds less, and does not fail.
"""

import sys
import types
from collections.abc import Iterator
from typing import NamedTuple

_JAX = "jax", "jaxlib", "contextlib"  # the packages through which a call of JAX passes


def containers() -> Iterator[tuple | list | dict]:
    """The tuples, lists and dicts that the calling functions of optax hold, such as a chain's states and transforms."""
    for frame in _callers():
        if frame.f_globals.get("__name__", "").startswith("optax."):
            yield from [value for value in frame.f_locals.values() if isinstance(value, tuple | list | dict)]


class Handler(NamedTuple):
    """A function of optax that has passed a pytree to JAX."""

    name: str  # of the transform, or else of the function
    is_link: bool  # False for a helper that other code has called, such as `optax.apply_updates`
    only_reads: bool  # it lists the leaves or compares the structure, and builds no tree of other arrays


def handler(below: str) -> Handler | None:
    """The function of optax whose call has reached the module `below`, with only JAX in between; None if none has."""
    entry, helper = None, None
    for frame in _callers():
        module, function = frame.f_globals.get("__name__", ""), frame.f_code.co_qualname
        package = module.partition(".")[0]
        if module in (__name__, below):
            continue
        if package in _JAX:
            entry = entry if helper else function
            continue
        if package != "optax":
            break
        owner, *inner = function.split(".")
        only_reads = entry in ("leaves", "tree_leaves", "structure", "tree_structure")
        if any("update" in name for name in inner):
            return Handler(owner, is_link=True, only_reads=only_reads)
        helper = Handler(owner, is_link=False, only_reads=only_reads)
    return helper


def _callers() -> Iterator[types.FrameType]:
    """The calls in progress, from the innermost."""
    frame: types.FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back
