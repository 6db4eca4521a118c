"""The wrappers of a comparison in their order, and the loop that applies them to a cell."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from jfed.experiment._by_name import Values
from jfed.experiment._wrappers import kinds, server, witness
from jfed.experiment._wrappers.wrapper import Changes, Wrapper

if TYPE_CHECKING:
    from jfed.experiment.cell import Cell

WRAPPERS: tuple[Wrapper, ...] = (
    server.SERVER,  # only makes an argument
    kinds.PROTOCOL,  # may make the method anew, which would drop a wrapper inside it
    witness.WITNESS,  # sees the method's own metrics, and the parts before others build on them
    kinds.WEIGHTS,
    kinds.DOWNLINK,  # decides the bytes, which the next two turn into time
    kinds.CLOCK,
    kinds.FLEET,
    kinds.SECURE_SUM,
    kinds.PRIVACY,  # replaces the secure sum by one with noise, and weighs the clients that the fleet invites
    kinds.ATTACK,  # tampers with the private work, which the mechanism has made from an honest one
)
"""From the innermost to the outermost: each changes what those before it have made."""


def chained(cell: "Cell", values: Values) -> Changes:
    """The changes of all wrappers as one, whose `for_method` and `for_others` have all of the cell's `values`."""
    inner = Changes(for_method=values, for_others=values)
    for wrapper in WRAPPERS:
        outer = wrapper.changes(cell, inner.for_method)
        inner = Changes(
            for_method=inner.for_method | outer.for_method,
            for_others=inner.for_others | outer.for_others,
            algorithm=_composed(inner.algorithm, outer.algorithm),
            sampler=_composed(inner.sampler, outer.sampler),
            evaluation=_composed(inner.evaluation, outer.evaluation),
        )
    return inner


def reads(cell: "Cell") -> set[str]:
    """The names of the cell's options that a wrapper reads."""
    return {name for wrapper in WRAPPERS for name in wrapper.reads(cell)}


def tunable(cell: "Cell") -> set[str]:
    """The names of those that may be tuned."""
    return {name for wrapper in WRAPPERS if wrapper.is_tunable for name in wrapper.reads(cell)}


def _composed(inner: Callable, outer: Callable) -> Callable:
    return lambda part, values: outer(inner(part, values), values)
