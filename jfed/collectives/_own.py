"""Lets a user's all-reduce sum trees, whether it is written for a tree or for one array."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jfed._base import _marks, _validate
from jfed.collectives import _trial
from jfed.collectives._call import Axis, on_any_axes, over_vectors
from jfed.core import Tree


def for_trees(where: str, all_reduce: Any) -> Callable:
    """Returns an all-reduce of trees; `lax.psum`, those of jfed and its own results are returned as they are.

    A user's function is tried when it is first traced on an axis, since only then the number of workers is known.
    """
    if not callable(all_reduce):
        raise ValueError(
            f"{where}(all_reduce={all_reduce!r}): it must be a function of (x, axis_name). Give one such as "
            "jax.lax.psum or jfed.collectives.ring_all_reduce."
        )
    function = _marks.behind_partial(all_reduce)
    if function is lax.psum or str(getattr(function, "__module__", "")).startswith("jfed."):
        return all_reduce
    where = f"{where}(all_reduce={getattr(function, '__name__', '...')})"
    summed = functools.partial(_summed, where, all_reduce)

    @functools.cache
    def check(axis_name: Axis, sizes: tuple[int, ...]) -> None:
        _trial.check(where, summed, axis_name, sizes, keywords(all_reduce))

    def checked(tree: Tree, axis_name: Axis, **options: Any) -> Tree:
        check(axis_name, tuple(map(lax.axis_size, _validate.listed(axis_name))))
        return summed(tree, axis_name, **options)

    vars(checked)["__wrapped__"] = all_reduce  # whose signature `keywords` reads
    return checked


def keywords(all_reduce: Callable) -> set[str]:
    """Those of `key` and `round` that a function takes, by name or as any keyword."""
    try:
        parameters = inspect.signature(all_reduce).parameters
    except (TypeError, ValueError):  # some builtins have none
        return set()
    any_name = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    return {name for name in ("key", "round") if any_name or name in parameters}


def _summed(where: str, all_reduce: Callable, tree: Tree, axis_name: Axis, **options: Any) -> Tree:
    """Gives the function the tree if it can take it, and else one vector for each dtype, as jfed's own have."""
    try:
        takes_tree = _shapes(jax.eval_shape(lambda x: all_reduce(x, axis_name, **options), tree)) == _shapes(tree)
    except Exception as error:
        try:
            return _by_vectors(tree, axis_name, where, all_reduce, options)
        except Exception as of_vector:
            raise of_vector from error  # it takes neither, and either error may be the one that says why
    if takes_tree:
        return all_reduce(tree, axis_name, **options)
    return _by_vectors(tree, axis_name, where, all_reduce, options)


def _by_vectors(tree: Tree, axis_name: Axis, where: str, all_reduce: Callable, options: dict[str, Any]) -> Tree:
    def sum_vector(vector: jax.Array, n: int) -> jax.Array:
        total = all_reduce(vector, axis_name, **options)
        if getattr(total, "shape", None) != vector.shape:
            returned = "None" if total is None else f"the shape {jax.tree.map(jnp.shape, total)}"
            raise ValueError(
                f"{where}: this all-reduce returns {returned} for an x of shape {vector.shape}. Let it return the sum "
                "over the workers, shaped like x."
            )
        return total

    return on_any_axes(functools.partial(over_vectors, sum_vector))(tree, axis_name)


def _shapes(tree: Tree) -> list[tuple[int, ...]]:
    return [getattr(x, "shape", ()) for x in jax.tree.leaves(tree)]
