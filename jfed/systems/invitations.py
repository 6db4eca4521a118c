"""A server that samples among the devices that are available, as in cross-device learning.

Source: the selection phase of Bonawitz et al. 2019 (arXiv:1902.01046); the timer on each device is that of Xu et al.
2023 (arXiv:2305.18465).

Notation: N clients in the population, C of them in a round.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _validate
from jfed._cpu import _cores
from jfed._training import _declaration, _keys
from jfed.availability.stragglers import contacting, present
from jfed.core import Algorithm, Cohort, Tree
from jfed.systems.clock import ClockedState
from jfed.systems.fleet import _DAY, SLOT


class InvitingState(NamedTuple):
    """State of a method whose server invites clients."""

    clocked: ClockedState
    resting: Tree  # [N] int32, the rounds until each client may be invited again; () if they never rest


def inviting(algorithm: Algorithm, cohort_size: int, *, num_clients: int, apart: int = 1) -> Algorithm:
    """Draws the clients of each round of a `clocked` method uniformly among those that are available.

    The sampler only offers candidates, so take `sampling.full`; no client that is not invited costs any training. If
    fewer than C are available, the server waits for them by half-hours, or else for the best half-hour of the next day.
    The wait counts as simulated time, but costs no energy.

    Args:
      algorithm: a method of `clocked`, whose argument `available` is the condition.
      cohort_size: C, the clients to invite.
      num_clients: N.
      apart: rounds from one invitation of a client to its next, at least, as `privacy.correlated` needs.

    Returns:
      The method, whose state is an `InvitingState`.
    """
    _validate.at_least_one(
        "inviting", "cohort_size", cohort_size, "a good start is 1.3 times the number of updates that a round needs"
    )
    _validate.at_least_one("inviting", "apart", apart, "1 lets a client take part in every round")
    declaration = _declaration.of(algorithm)
    if declaration.clock is None:
        raise ValueError(
            "inviting(algorithm): the method has no simulated devices. Wrap it first, as in "
            "inviting(systems.clocked(algorithm, ...), ...)."
        )
    available = declaration.clock["available"] or (lambda ids, seconds: jnp.ones(ids.shape, bool))

    @jax.jit
    def invited(now: jax.Array, resting: Tree, offered: Cohort, key: jax.Array) -> tuple[jax.Array, Tree, Cohort]:
        if len(offered.ids) < cohort_size:
            raise ValueError(
                f"inviting(cohort_size={cohort_size}): the sampler offers only {len(offered.ids)} clients to invite. "
                "Lower cohort_size, or use sampling.full as the sampler."
            )
        willing = present(offered) & (apart == 1 or tree.take(resting, offered.ids) == 0)
        now = _when_enough(lambda moment: jnp.sum(willing & available(offered.ids, moment)), now, cohort_size)
        chance = _keys.of_each(jax.random.uniform, jax.random.fold_in(key, _keys.INVITATIONS), offered.ids)
        # The lowest draws are a uniform choice.
        lowest, slots = jax.lax.top_k(jnp.where(willing & available(offered.ids, now), -chance, -2.0), cohort_size)
        cohort = contacting(tree.take(offered, slots), lowest > -2.0)
        cohort = cohort._replace(ids=jnp.where(lowest > -2.0, cohort.ids, num_clients))
        if apart > 1:
            resting = jnp.maximum(resting - 1, 0).at[cohort.ids].set(apart - 1, mode="drop")
        return now, resting, cohort

    def init_fn(params: Tree) -> InvitingState:
        return InvitingState(algorithm.init(params), jnp.zeros(num_clients, jnp.int32) if apart > 1 else ())

    def round_fn(state: InvitingState, offered: Cohort, key: jax.Array) -> tuple[InvitingState, dict]:
        before, key = state.clocked.seconds, _keys.portable(key)
        now, resting, cohort = invited(before, state.resting, offered._replace(examples=()), key)
        cohort = cohort._replace(examples=offered.examples, drawn=offered.drawn)
        after, metrics = algorithm.round(state.clocked._replace(seconds=now), cohort, key)
        return InvitingState(after, resting), metrics | {"seconds": metrics["seconds"] + (now - before)}

    personal = algorithm.personal
    return _declaration.wrapped(
        algorithm,
        init=init_fn,
        round=round_fn if declaration.in_python else _cores.jit_round(round_fn),
        params=lambda state: algorithm.params(state.clocked),
        personal=None if personal is None else lambda state, i: personal(state.clocked, i),
    )


def _when_enough(count_at: Callable[[jax.Array], jax.Array], now: jax.Array, wanted: int) -> jax.Array:
    """The first moment within a day at which `count_at` reaches so many, or else the first at which it is largest."""

    def later(search: tuple) -> tuple:
        slot, best, most = search
        moment = (jnp.floor(now / SLOT) + slot) * SLOT
        count = count_at(moment)
        return slot + 1, jnp.where(count > most, moment, best), jnp.maximum(count, most)

    return jax.lax.while_loop(lambda x: (x[0] <= _DAY) & (x[2] < wanted), later, (1, now, count_at(now)))[1]
