"""Checks what the functions of a method of `build` return, and names the function that has slipped."""

import contextlib
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _validate
from jfed.algorithms._round.client import check_not_cut
from jfed.core import Tree


def pair(where: str, function: str, returned: Any, wanted: str) -> tuple[Tree, Tree]:
    """Returns the result of a function, which must be the two things that `wanted` names."""
    if type(returned) is not tuple or len(returned) != 2:
        found = f"a tuple of {len(returned)} values" if type(returned) is tuple else f"a {type(returned).__name__}"
        found = "one array" if isinstance(returned, jax.Array) else found
        raise ValueError(f"{where}({function}): it returned {found}, but it must return a pair {wanted}.")
    return returned


def own_containers(value: Tree) -> Tree:
    """The same arrays in new lists and dicts, which a function may change in place without changing the old ones."""
    return jax.tree.map(lambda x: x, value)


def like_before(where: str, function: str, name: str, new: Tree, old: Tree) -> Tree:
    """Casts what a function has returned to the dtypes of the tree that it replaces, whose shapes it must have."""
    found, wanted = ({path: jnp.shape(x) for path, x in tree.by_path(one).items()} for one in (new, old))
    if found != wanted or jax.tree.structure(new) != jax.tree.structure(old):  # type: ignore[operator]
        path = next((path for path in [*wanted, *found] if found.get(path) != wanted.get(path)), None)
        given, needed = (f"shape {one[path]}" if path in one else "nothing" for one in (found, wanted))
        detail = (
            f"different containers (dict, list or tuple) than the {name}"
            if path is None
            else f"{given} at {path!r}, where the {name} has {needed}"
        )
        raise ValueError(f"{where}({function}): its result has {detail}; return a tree in the shapes of the {name}.")
    check_not_cut(f"{where}({function})", name, new, old)
    return jax.tree.map(lambda x, before: jnp.asarray(x, jnp.asarray(before).dtype), new, old)


def check_term(where: str, term: Tree, params: Tree) -> None:
    """Refuses a `gradient_term` that is another tree than the trained parameters."""
    if jax.tree.structure(term) == jax.tree.structure(params):  # type: ignore[operator]
        return
    missing = sorted(tree.by_path(params).keys() - tree.by_path(term).keys())
    detail = (
        f"has nothing for {_validate.shown(missing)}" if missing else "has a different structure than the parameters"
    )
    raise ValueError(
        f"{where}(gradient_term): its result {detail}. Return a tree like `params`, with zeros where nothing is added; "
        "tree.merged(part, tree.zeros(params)) fills in the zeros for a result of tree.split."
    )


@contextlib.contextmanager
def explaining(slip: str | None) -> Iterator[None]:
    """Replaces the error of a model by the slip that explains it, if there is one; without an error it was no slip."""
    try:
        yield
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        if slip is None:
            raise
        raise ValueError(f"{slip} {cause_of(error)}") from error


def cause_of(error: Exception) -> str:
    """The first line of an error that jfed explains, since the explanation is a guess."""
    return f"(It failed with {type(error).__name__}: {next(iter(str(error).splitlines()), '')})"
