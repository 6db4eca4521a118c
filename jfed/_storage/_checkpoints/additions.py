"""Parts of a state that earlier releases did not keep, and that their checkpoints therefore lack."""

from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax

from jfed.core import Tree


class Addition(NamedTuple):
    """A part that is restored as zeros if a checkpoint has nothing of it."""

    value: Tree
    is_set: Any  # bool; if not, its method starts the value anew


def left_out(like: Tree, stored: Collection[str]) -> Tree:
    """The tree without the additions whose `is_set` is not among the `stored` paths."""

    def one(path: tuple, node: Any) -> Any:
        return None if _is_addition(node) and f"{jax.tree_util.keystr(path)}.is_set" not in stored else node

    return jax.tree.map_with_path(one, like, is_leaf=_is_addition) if _has_additions(like) else like


def filled_in(like: Tree, loaded: Tree, zeros_like: Callable[[Any], Any]) -> Tree:
    """A loaded tree with zeros for what was `left_out` of `like`."""

    def one(node: Any, found: Any) -> Any:
        return jax.tree.map(zeros_like, node) if _is_addition(node) and found is None else found

    return jax.tree.map(one, like, loaded, is_leaf=_is_addition) if _has_additions(like) else loaded


def _is_addition(node: Any) -> bool:
    return isinstance(node, Addition)


def _has_additions(tree: Tree) -> bool:
    return any(map(_is_addition, jax.tree.leaves(tree, is_leaf=_is_addition)))
