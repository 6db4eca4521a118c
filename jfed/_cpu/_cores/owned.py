"""Compiled programs that are freed with the algorithm which they run.

`jax.jit` holds its static arguments, and so the arrays that they close over, such as a frozen model. Here the program
closes over them instead, and the algorithm's `round` holds the program.
"""

import functools
import inspect
import threading
import weakref
from collections.abc import Callable
from typing import Any

import jax

from jfed._cpu._cores.call import Jitted, jit
from jfed.core import Algorithm

_KEPT = 256  # programs of one algorithm, which may get a new sampler in each call; the least recently used goes first


class _Programs(dict[tuple, Jitted]):
    owner: Any = None  # since `functools.wraps` copies them to a wrapper

    def __reduce__(self) -> tuple:
        return _Programs, ()  # a pickled function compiles again


class OwnedJit:
    """Like `jit` with static arguments, among which is an algorithm or one of its functions.

    With `checks_purity=False` the function checks that itself.
    """

    def __init__(self, function: Callable, *, static: int, donate: int | None = None, checks_purity: bool = True):
        self._function, self._static, self._checks_purity = function, static, checks_purity
        self._donate = None if donate is None else donate - static
        self._alive = weakref.WeakSet[Jitted]()
        self._lock = threading.Lock()

    def __call__(self, *args: Any) -> Any:
        return self._program(args[: self._static])(*args[self._static :])

    def prepare(self, *args: Any) -> None:
        """Starts to compile for these arguments on other threads; shapes may stand for arrays."""
        self._program(args[: self._static]).prepare(*args[self._static :])

    def is_cut(self) -> bool:
        """Whether a program of this function runs in several steps."""
        return any(program.is_cut() for program in self._alive)

    def _cache_size(self) -> int:
        return sum(program._cache_size() for program in self._alive)

    def _program(self, static: tuple) -> Jitted:
        with self._lock:
            held = self._held_by(_owner(static))
            program = held.pop((self, static), None)
            if program is None:
                program = self._compiled(functools.partial(self._function, *static))
                self._alive.add(program)
            held[self, static] = program
            if len(held) > _KEPT:
                del held[next(iter(held))]
        return program

    def _compiled(self, function: Callable) -> Jitted:
        if self._checks_purity:
            return jit(function, donate=self._donate)
        return Jitted(functools.update_wrapper(function, self._function, ["__name__"], []), self._donate, inline=False)

    def _held_by(self, owner: Any) -> _Programs:
        owner = owner.__self__ if inspect.ismethod(owner) else owner
        if not isinstance(getattr(owner, "__dict__", None), dict):
            owner = self
        held = vars(owner).get("_jfed_programs")
        if held is None or held.owner is not owner:
            held = vars(owner)["_jfed_programs"] = _Programs()
            held.owner = owner
        return held


def _owner(static: tuple) -> Any:
    parts = jax.tree.leaves(static, is_leaf=lambda x: isinstance(x, Algorithm))
    rounds = [x.round for x in parts if isinstance(x, Algorithm)]
    return next(iter(rounds or filter(callable, reversed(parts))), None)
