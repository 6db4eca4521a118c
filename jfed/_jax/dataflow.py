"""A program without calls as a graph, from which functions between any of its variables are made."""

import functools
import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal
from jax.interpreters.partial_eval import dce_jaxpr

from jfed._jax.bodies import Checkpoint
from jfed._jax.programs import bound

Tree = Any
Checkpoints = Mapping[Any, Sequence[Checkpoint]]
"""As in `passes.Inlined`."""


class Dataflow:
    """Operations that are found by their results; methods take trees of variables."""

    def __init__(self, eqns: Sequence[JaxprEqn], constants: Mapping[Any, Any]):
        self.eqns, self.constants = eqns, dict(constants)
        self.maker: dict[Any, JaxprEqn] = {v: eqn for eqn in eqns for v in eqn.outvars}

    @classmethod
    def of(cls, program: ClosedJaxpr) -> "Dataflow":
        """The graph of a whole program."""
        return cls(program.jaxpr.eqns, dict(zip(program.jaxpr.constvars, program.consts, strict=True)))

    def reached_from(self, given: Tree) -> set:
        """Variables that follow from `given` and constants alone."""
        reached = variables(given) | set(self.constants)
        for eqn in self.eqns:
            if variables(eqn.invars) <= reached:
                reached |= set(eqn.outvars)
        return reached

    def depending_on(self, given: Iterable[Any]) -> set:
        """Variables that depend on any of `given`, themselves included."""
        reached = set(given)
        for eqn in self.eqns:
            if not reached.isdisjoint(variables(eqn.invars)):
                reached |= set(eqn.outvars)
        return reached

    def needed(self, wanted: Tree, is_known: Callable[[Any], bool]) -> list:
        """Variables that `wanted` is computed from, itself included, back to inputs and to known ones."""
        found, open_ = dict[Any, None](), jax.tree.leaves(wanted)
        while open_:
            v = open_.pop()
            if not isinstance(v, Literal) and v not in found:
                found[v] = None
                open_ += self.maker[v].invars if v in self.maker and not is_known(v) else []
        return list(found)

    def operations(self, given: Tree, wanted: Tree) -> list[JaxprEqn]:
        """The operations that compute `wanted` from `given`, in their order."""
        known = variables(given)
        computed = set(self.needed(wanted, lambda v: v in known)) - known
        return [eqn for eqn in self.eqns if not computed.isdisjoint(eqn.outvars)]

    def between(self, given: Tree, wanted: Tree) -> set:
        """All results of the operations that compute `wanted` from `given`."""
        return {v for eqn in self.operations(given, wanted) for v in eqn.outvars}

    def function(self, given: tuple, wanted: Tree, checkpoints: Checkpoints | None = None) -> Callable:
        """The function from the values of `given` to those of `wanted`; `computed` explains `checkpoints`."""
        eqns = self.operations(given, wanted)

        def between_fn(*values: Tree) -> Tree:
            known = dict(zip(jax.tree.leaves(given), jax.tree.leaves(values), strict=True)) | self.constants
            return computed(eqns, known, wanted, checkpoints)

        return between_fn


def computed(
    eqns: Sequence[JaxprEqn],
    known: Mapping,
    wanted: Tree,
    checkpoints: Checkpoints | None = None,
    rule: Callable = bound,
) -> Tree:
    """Evaluates some operations.

    Args:
      eqns: the operations, in their order.
      known: the values of the variables that they read; they replace none of these.
      wanted: a tree of variables and literals.
      checkpoints: neighbours that stood in one checkpoint get the same around them again.
      rule: `(eqn, operands) -> results`.

    Returns:
      The values of `wanted`.
    """
    values, around = dict(known), checkpoints or {}

    def read(v: Any) -> Any:
        return v.val if isinstance(v, Literal) else values[v]

    def outermost(place: int) -> Checkpoint | None:
        return next((one for v in eqns[place].outvars for one in around.get(v, ())), None)

    last_use = last_uses(eqns, jax.tree.leaves(wanted)) if around else {}
    for checkpoint, group in itertools.groupby(range(len(eqns)), outermost):
        places = list(group)
        own = [eqns[place] for place in places]
        if checkpoint is None:
            for eqn in own:
                for v, value in zip(eqn.outvars, rule(eqn, list(map(read, eqn.invars))), strict=True):
                    values.setdefault(v, value)
        else:
            results = [v for eqn in own for v in eqn.outvars if last_use.get(v, 0) > places[-1] and v not in values]
            inner = {v: around[v][1:] for eqn in own for v in eqn.outvars}
            segment = checkpoint.around(functools.partial(computed, own, values, results, inner, rule))
            values |= zip(results, segment(), strict=True)
    return jax.tree.map(read, wanted)


def last_uses(eqns: Sequence[JaxprEqn], results: Sequence[Any]) -> dict[Any, int]:
    """The place of the last operation that reads each variable; results are read after all."""
    readers = [*(eqn.invars for eqn in eqns), results]
    return {v: place for place, atoms in enumerate(readers) for v in atoms if not isinstance(v, Literal)}


def used(eqns: Sequence[JaxprEqn], results: Sequence[Any]) -> list[JaxprEqn]:
    """The operations that have effects, or that some results need; each stays whole."""
    needed, kept = {v for v in results if not isinstance(v, Literal)}, []
    for eqn in reversed(eqns):
        if eqn.effects or not needed.isdisjoint(eqn.outvars):
            kept.append(eqn)
            needed.update(v for v in eqn.invars if not isinstance(v, Literal))
    return kept[::-1]


def without_unused(program: ClosedJaxpr, *, keeps_inputs: bool = True) -> ClosedJaxpr:
    """The same program without unused operations, also within bodies, as far as JAX's own rules find them."""
    jaxpr, _ = dce_jaxpr(program.jaxpr, [True] * len(program.jaxpr.outvars), instantiate=keeps_inputs)
    return ClosedJaxpr(jaxpr, program.consts)


def are_read(jaxpr: Jaxpr) -> list[bool]:
    """For each input of a jaxpr, whether a result or an effect needs it."""
    return dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))[1]


def variables(atoms: Tree) -> set:
    """The variables in a tree, without its literals."""
    return {v for v in jax.tree.leaves(atoms) if not isinstance(v, Literal)}
