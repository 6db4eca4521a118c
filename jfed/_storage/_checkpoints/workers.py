"""States with a row for each worker, and what becomes of them if a run resumes with another number of workers."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import jax
import numpy as np

from jfed.core import Tree

_Kind = TypeVar("_Kind", bound=type)

Regroup = Callable[[Any, Any], Any]
"""`(stored state in numpy, state with the wanted shapes) -> state in numpy`; None if that cannot be done."""


class _Declared(NamedTuple):
    fields: Sequence[str]
    regroup: Regroup | None


_DECLARED: dict[type, _Declared] = {}


def has_rows_for_workers(*fields: str, regroup: Regroup | None = None) -> Callable[[_Kind], _Kind]:
    """Declares the fields of a state whose leaves are [workers, ...], and how they suit other workers, if they can."""

    def declared(kind: _Kind) -> _Kind:
        _DECLARED[kind] = _Declared(fields, regroup)
        return kind

    return declared


class Change(NamedTuple):
    """A state that was saved with other workers than it is to be restored with."""

    path: str
    fields: Sequence[str]
    stored: int
    wanted: int
    regroup: Regroup | None

    def refusal(self) -> str:
        """Words for it, after those for the step."""
        return (
            f"was saved with {self.stored} workers, each of which has a state of its own, but the tree to restore has "
            f"{self.wanted}; resume with {self.stored} workers, or start a new run from the saved parameters."
        )


def changes(like: Tree, shapes: Mapping[str, Sequence[int]]) -> list[Change]:
    """The states in a tree whose number of workers is not that of the stored `shapes`, which are by path."""
    found = []
    for path, node in jax.tree.leaves_with_path(like, _is_declared):
        fields, regroup = _DECLARED.get(type(node), ((), None))
        start = jax.tree_util.keystr(path)
        counts = {
            (tuple(shapes.get(f"{start}.{field}{jax.tree_util.keystr(rest)}", ()))[:1], np.shape(x)[:1])
            for field in fields
            for rest, x in jax.tree.leaves_with_path(getattr(node, field))
        }
        for stored, wanted in counts if len(counts) == 1 else ():
            if stored and wanted and stored != wanted:
                found.append(Change(start, fields, stored[0], wanted[0], regroup))
    return found


def replaced(tree: Tree, changed: Sequence[Change], function: Callable[..., Tree], *others: Tree) -> Tree:
    """The tree with `function(change, state, *states of the others)` in place of each state that has changed."""
    by_path = {change.path: change for change in changed}

    def one(path: tuple, *nodes: Any) -> Any:
        change = by_path.get(jax.tree_util.keystr(path))
        return nodes[0] if change is None else function(change, *nodes)

    return jax.tree.map_with_path(one, tree, *others, is_leaf=_is_declared) if changed else tree


def _is_declared(node: Any) -> bool:
    return type(node) in _DECLARED
