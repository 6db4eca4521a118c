"""Lets the server of a method of `build` select clients by its state.

Notation: C clients in the cohort.
"""

import dataclasses
from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed._training import _keys
from jfed.algorithms._builder._at_server import AtServer, Server
from jfed.algorithms._builder._returned import like_before, own_containers, pair
from jfed.algorithms._round.round import FederatedState
from jfed.availability.stragglers import contacting
from jfed.core import Cohort

_SELECT = 2**31 - 1  # the stream of the server's key that selects; `update` draws from the key itself


def selected(
    method: AtServer, select: Callable, before: FederatedState, cohort: Cohort, key: jax.Array
) -> tuple[FederatedState, Cohort]:
    """Calls a method's `select`.

    Args:
      method: the server's part of the method.
      select: `(cohort, params, state, server) -> (chosen [C], state)`.
      before: the state before the round.
      cohort: the candidates, which the sampler has drawn.
      key: of the round.

    Returns:
      The state with the server's new one, and the cohort in which all other clients are absent and are sent nothing.
    """
    where = method.where
    key = jax.random.fold_in(jax.random.fold_in(_keys.portable(key), _keys.SERVER), _SELECT)
    server = Server(method, {"round": before.round, "key": key}, before.params)
    candidates = cohort._replace(examples=(), state=())  # reading examples would bypass DP-SGD
    returned = select(candidates, *own_containers((before.params, before.server)), server)
    chosen, state = pair(where, "select", returned, "(a mask of the chosen slots, the new state)")
    chosen = jnp.asarray(chosen)
    if chosen.dtype != bool or chosen.shape != cohort.ids.shape:
        raise ValueError(
            f"{where}(select): its first result is an array {chosen.dtype}{list(chosen.shape)}, not a mask of the "
            f"cohort. Return a bool for each of the {len(cohort.ids)} slots in cohort.ids, such as "
            "jnp.isin(cohort.ids, chosen_ids)."
        )
    why = f"{where}(select=...): one client may decide whether another takes part"
    drawn = dataclasses.replace(cohort.drawn, why=why, cure="leave out select", by_sampler=False)
    cohort = contacting(cohort, chosen)._replace(drawn=drawn)
    return before._replace(server=like_before(where, "select", "state", state, before.server)), cohort
