"""Keeps the names of the columns of frames and tables when their rows become a population."""

from typing import Any

import jax

from jfed._training import _columns
from jfed.core import Population, Tree
from jfed.data._tables._libraries import as_frame, is_frame


def in_order_of(where: str, first: Tree, examples: Tree) -> Tree:
    """The examples of a client, with the columns of each frame in the order that the first client has."""
    structure: Any = jax.tree.structure(first)
    if not any(map(_names, jax.tree.leaves(first))) or structure != jax.tree.structure(examples):
        return examples

    def ordered(of_first: Any, own: Any) -> Any:
        wanted, names = _names(of_first), _names(own)
        if names == wanted or len(names) != len(wanted):
            return own
        if {*names} == {*wanted}:
            return as_frame(own).iloc[:, [names.index(name) for name in wanted]]
        moved = [name for name, other in zip(names, wanted, strict=True) if name != other and name in wanted]
        if moved and not all(name.isdecimal() for name in (*names, *wanted)):  # as pandas numbers them
            absent = min({*wanted} - {*names})
            raise ValueError(
                f"{where}: it lacks the column {absent!r} of the first client, and has the column {moved[0]!r} at "
                "another position. Give all clients the same columns."
            )
        return own

    return jax.tree.map(ordered, first, examples)


def remembered(population: Population, examples: Tree) -> Population:
    """Lets "x" of a population remember its columns, if it was made of a frame."""
    if isinstance(examples, dict) and (names := _names(examples.get("x"))):
        _columns.tie(population.examples["x"], {"x": names})
    return population


def _names(leaf: Any) -> list[str]:
    """Those of the columns of a frame; none for an array, or if a name repeats."""
    frame = as_frame(leaf)
    names = [*map(str, frame.columns)] if is_frame(frame) else []
    return names if len({*names}) == len(names) else []
