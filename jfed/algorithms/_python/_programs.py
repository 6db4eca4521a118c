"""Keeps the compiled programs of a round in Python, which may make its functions and optimizers anew in each round."""

import collections
import contextlib
from collections.abc import Callable, Hashable, Iterator
from typing import Any

from jfed import messages
from jfed._user_code import _python_state, _variables
from jfed._user_code._python_state import Values

_KEPT = 32  # calls with different functions or variables; the one that was not made for longest goes first
_OFTEN = 5  # rounds in which one call has compiled, before that is worth a warning


class Programs:
    """The programs of one method."""

    def __init__(self, where: str):
        self._where = where
        self._programs: dict[tuple[str, Values], dict[Hashable, Any]] = {}
        self._compiled = collections.defaultdict[str, dict[int, Values]](dict)  # by the call and the round

    @contextlib.contextmanager
    def of(self, call: str, values_of: Callable[[], Values], round: int) -> Iterator[Callable]:
        """Yields `(shapes, make) -> program`, which makes a program unless it has one; run it within the block.

        Args:
          call: what the round has called, with the names of the functions that it gave.
          values_of: reads the variables of these functions.
          round: the number of the present round.

        Yields:
          That function. The shapes are all that decides a program besides the functions.
        """
        values = values_of()
        programs = self._programs.pop((call, values), {})
        before = len(programs)

        def program_for(shapes: Hashable, make: Callable[[], Any]) -> Any:
            if shapes not in programs:
                programs[shapes] = make()
            return programs[shapes]

        yield program_for
        if len(programs) > before:
            self._note(call, values, round)
            values = values_of()  # a function may count its traces
        self._programs[call, values] = programs
        if len(self._programs) > _KEPT:
            del self._programs[next(iter(self._programs))]

    def _note(self, call: str, values: Values, round: int) -> None:
        compiled = self._compiled[call]
        if round in compiled or len(compiled) > _OFTEN:
            return
        compiled[round] = values
        if len(compiled) <= _OFTEN:
            return
        *_, before, _ = compiled.values()
        if names := _python_state.changed(before, values):
            cause, fix = f"its functions read `{names[0]}`, which changes", "Send that value as the context"
        elif before != values:
            cause = "it gets a newly created optimizer or function each time"
            fix = (
                "Create the optimizer or function once, outside the round. To vary the learning rate by round, use "
                "local.scale_by_round"
            )
        else:
            cause, fix = (
                "the shapes of its arrays change between calls",
                "Pad the arrays to a fixed shape, and pass a weight for each row to mask the padding",
            )
        messages.warn(
            messages.SlowOrLarge,
            f"{self._where}: {call} is recompiled in many rounds, which is slow, because {cause}",
            fix,
        )


def call_of(method: str, *functions: Any) -> str:
    """Names a call by the user's functions in it, which are the same in every process."""
    names = [getattr(x, "__name__", "") for x in functions if _variables.package_of(x) not in _variables.LIBRARIES]
    return f"server.{method}({', '.join(filter(None, names))})"
