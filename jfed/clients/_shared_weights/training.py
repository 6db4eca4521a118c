"""Trains a wave of clients by a `Plan`.

A client's carry is a list of the work's leaves. In place of a matrix of a planned layer it has the coefficient of each
of the layer's parts, in the difference from the matrix's start.

Notation: S steps for which there are factors, L clients.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jfed import tree
from jfed._base import _axis
from jfed._jax import programs
from jfed._programs._low_rank import Evaluation, Factors, Part, Parts, Sum
from jfed.clients import _accelerators
from jfed.clients._shared_weights.planning import Global, Plan
from jfed.core import Cohort, Tree


@dataclasses.dataclass(frozen=True)
class _Earlier:
    """The name of a contraction's factors in the steps so far."""

    variable: Any


State = tuple[list, list[Factors]]
"""The carries of some clients, and their factors [L, S, ...]."""


def started(plan: Plan, clients: Cohort) -> State:
    """The state before the first step, with room for none."""
    return jax.vmap(functools.partial(_start, plan))(clients)


def trained(plan: Plan, clients: Cohort, state: State, first: int, last: int) -> State:
    """Makes room for the factors of the steps from `first` to `last`, and takes those that the clients have."""

    def with_room(x: jax.Array) -> jax.Array:
        return jnp.pad(x, [(0, 0), (0, last - first), *[(0, 0)] * (x.ndim - 2)])

    def step(t: jax.Array, state: State) -> State:
        carry, factors = state
        after, rows = jax.vmap(functools.partial(_step, plan, jnp.asarray(t, jnp.int32)))(clients, carry, factors)
        # The factors of a client that is done need no mask, since their coefficients stay 0.
        factors = jax.tree.map(lambda x, row: lax.dynamic_update_slice_in_dim(x, row, t, axis=1), factors, rows)
        return tree.select(t < clients.steps, after, carry), factors

    carry, factors = list(state[0]), jax.tree.map(with_room, state[1])
    for place in (place for layer in plan.layers for place in layer.starts):
        carry[place] = [with_room(x) if x.ndim > 1 else x for x in carry[place]]
    # The steps are few, so blocks would save few waits.
    return lax.fori_loop(first, jnp.minimum(_axis.longest_of(clients.steps), last), step, (carry, factors))


def formed(plan: Plan, state: State) -> Tree:
    """The work's own carries, with a matrix for each client."""

    def of_client(carry: list, factors: list[Factors]) -> list:
        return list(map(Evaluation(plan.step, _parts(plan, factors)).array, _as_sums(plan, carry)))

    return jax.tree.unflatten(plan.carry, jax.vmap(of_client)(*state))


def _start(plan: Plan, client: Cohort) -> tuple[list, list[Factors]]:
    carry = programs.run(plan.start, *plan.matrices, *jax.tree.leaves(client))
    for layer in plan.layers:
        shapes = [(0,) if part.name in plan.factors else () for part in layer.parts]
        for place in layer.starts:
            carry[place] = [jnp.zeros(shape, carry[place].dtype) for shape in shapes]
    return carry, jax.tree.map(lambda x: jnp.zeros((0, *x.shape[1:]), x.dtype), list(plan.factors.values()))


def _step(plan: Plan, t: jax.Array, client: Cohort, carry: list, factors: list[Factors]) -> tuple[list, list[Factors]]:
    """The next carry of one client, and the factors of this step."""
    evaluation = Evaluation(plan.step, _parts(plan, factors), plan.factors)
    results = evaluation.run([*_shared(plan), *jax.tree.leaves(client), *_as_sums(plan, carry), t])
    for layer in plan.layers:
        for place, start in layer.starts.items():
            change, coefficients = (results[place] - start).coefficients(), []
            for part, old in zip(layer.parts, carry[place], strict=True):
                new = jnp.zeros_like(old) + change.get(_stored(part), 0)
                if part.name in plan.factors:
                    new = jnp.where(jnp.arange(len(old)) == t, change.get(part, 0), new)
                coefficients.append(new)
            results[place] = coefficients
    return list(map(evaluation.array, results)), [evaluation.parts[variable] for variable in plan.factors]


def finished(plan: Plan, clients: Cohort, state: State) -> tuple[Tree, Tree]:
    """Finishes the clients that are present; a matrix that is only added is formed for all of them in one product."""
    carry, factors = state
    kept_leaves, summed = len(jax.tree.leaves(plan.results[0])), dict[int, list[Part]]()

    def of_client(client: Cohort, carry: list, factors: list[Factors]) -> list:
        evaluation = Evaluation(plan.finish, _parts(plan, factors))
        carry = [evaluation.array(x) if place in plan.formed else x for place, x in enumerate(_as_sums(plan, carry))]
        results = evaluation.run([*_shared(plan), *jax.tree.leaves(client), *carry])
        for place, result in enumerate(results):
            if place >= kept_leaves and isinstance(result, Sum):
                coefficients = result.coefficients()
                summed[place], results[place] = list(coefficients), list(coefficients.values())
        return list(map(evaluation.array, results))

    results = _accelerators.of_present(clients, jax.vmap(of_client)(clients, carry, factors))
    for place in range(kept_leaves, len(results)):
        if place in summed:
            results[place] = _parts(plan, factors).formed(Sum(tuple(zip(summed[place], results[place], strict=True))))
        else:
            results[place] = tree.total(results[place])
    return jax.tree.unflatten(jax.tree.structure(plan.results), results)


def _parts(plan: Plan, factors: list[Factors]) -> Parts:
    earlier = zip(map(_Earlier, plan.factors), factors, strict=True)
    return Parts([*earlier, *((Global(place), x) for place, x in enumerate(plan.matrices))])


def _stored(part: Part) -> Part:
    """The part that a coefficient of the carry multiplies."""
    return part if isinstance(part.name, Global) else part._replace(name=_Earlier(part.name))


def _shared(plan: Plan) -> list:
    """The shared matrices, with a `Sum` for those of planned layers."""
    names = {part.name for layer in plan.layers for part in layer.parts}
    return [Sum.of(Global(place)) if Global(place) in names else x for place, x in enumerate(plan.matrices)]


def _as_sums(plan: Plan, carry: list) -> list:
    """The work's leaves, with a `Sum` for each matrix of a planned layer."""
    leaves = list(carry)
    for layer in plan.layers:
        for place, start in layer.starts.items():
            leaves[place] = start + Sum(tuple(zip(map(_stored, layer.parts), carry[place], strict=True)))
    return leaves
