"""Measures how often the loops and branches of a program run, so that no count depends on a guess.

`numbered` gives each loop of unknown length and each conditional a name that survives compilation for a GPU.
`measured` runs the same program on the CPU, and counts the values of each predicate. JAX drops what no predicate
depends on, so a model seldom trains.
"""

import collections
import functools
import itertools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, jaxpr_as_fun

Turns = dict[int, collections.Counter]
"""For each number of a loop or a conditional, how often its predicate had each value."""

NAME = "turns_of_"


class Program:
    """A traced function, which can be compiled with numbered loops, and measured on arguments of its types."""

    def __init__(self, function: Callable, *arguments: Any):
        self._program, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
        self._results = jax.tree.structure(shapes)

    def numbered(self, *arguments: Any) -> Any:
        """The function itself."""
        results = jaxpr_as_fun(_Numbering(None).within(self._program))(*jax.tree.leaves(arguments))
        return jax.tree.unflatten(self._results, results)

    def measured(self, *calls: tuple) -> Turns:
        """The values of the predicates in some calls, each a tuple of arguments."""
        turns: Turns = collections.defaultdict(collections.Counter)

        def count(number: int, value: np.ndarray) -> None:
            turns[number][int(np.max(value))] += 1  # a loop of `vmap` has a test for each row

        watched = jaxpr_as_fun(_Numbering(count).within(self._program))
        predicates = jax.jit(lambda *leaves: watched(*leaves)[:0])
        for arguments in calls:
            predicates(*jax.tree.leaves(arguments))
        jax.effects_barrier()
        return turns


class _Numbering:
    """Numbers the loops and conditionals of a program, and shows each predicate to `count(number, value)`, if given."""

    def __init__(self, count: Callable[[int, np.ndarray], None] | None):
        self._count, self._numbers = count, itertools.count()

    def within(self, value: Any) -> Any:
        """The same parameter of an operation, with the programs that it holds changed."""
        if isinstance(value, ClosedJaxpr | Jaxpr):
            return _with_eqns(value, [new for eqn in value.eqns for new in self._operations(eqn)])
        is_plain_tuple = type(value) is tuple and any(isinstance(x, ClosedJaxpr | Jaxpr) for x in value)
        return tuple(map(self.within, value)) if is_plain_tuple else value

    def _operations(self, eqn: JaxprEqn) -> list[JaxprEqn]:
        if eqn.params.get("branches_platforms"):  # a CPU would measure another branch than a GPU runs
            return [eqn]
        if self._count is not None and eqn.primitive.name == "jfed_call":  # JAX prunes only calls that it knows
            body = jax.jit(jaxpr_as_fun(self.within(eqn.params["jaxpr"])))
            (call,) = jax.make_jaxpr(lambda *operands: body(*operands))(*(v.aval for v in eqn.invars)).eqns
            return [call.replace(invars=eqn.invars, outvars=eqn.outvars)]
        params, before = {name: self.within(value) for name, value in eqn.params.items()}, []
        if eqn.primitive.name in ("while", "cond"):
            number = next(self._numbers)
            names = eqn.source_info.name_stack.extend(f"{NAME}{number}")
            eqn = eqn.replace(source_info=eqn.source_info.replace(name_stack=names))
            if eqn.primitive.name == "cond":
                before = self._watching(number, eqn.invars[0])
            else:
                test = params["cond_jaxpr"]
                params["cond_jaxpr"] = _with_eqns(test, [*test.eqns, *self._watching(number, test.jaxpr.outvars[0])])
        held = [x for x in jax.tree.leaves(list(params.values())) if isinstance(x, ClosedJaxpr | Jaxpr)]
        return [*before, eqn.replace(params=params, effects=set(eqn.effects).union(*(x.effects for x in held)))]

    def _watching(self, number: int, predicate: Any) -> list[JaxprEqn]:
        if self._count is None:
            return []
        call = functools.partial(jax.debug.callback, functools.partial(self._count, number))
        return [eqn.replace(invars=[predicate]) for eqn in jax.make_jaxpr(call)(predicate.aval).eqns]


def _with_eqns(program: Any, eqns: list[JaxprEqn]) -> Any:
    jaxpr = program.jaxpr if isinstance(program, ClosedJaxpr) else program
    changed = jaxpr.replace(eqns=eqns, effects=set(jaxpr.effects).union(*(eqn.effects for eqn in eqns)))
    return ClosedJaxpr(changed, program.consts) if isinstance(program, ClosedJaxpr) else changed
