"""The node of running statistics, which `jfed.statistics` offers and `jfed._reverse` must know too."""

from typing import Any, NamedTuple

from jfed.core import Tree


class Running(NamedTuple):
    """A node of `params` that holds running statistics.

    Attributes:
      value: the statistics, any tree of arrays.
    """

    value: Tree


Running.__module__ = "jfed.statistics"  # the name that stored states and descriptions of runs have


def is_running(node: Any) -> bool:
    """Whether a node of `params` holds running statistics; for `jax.tree.map(..., is_leaf=is_running)`."""
    return isinstance(node, Running)
