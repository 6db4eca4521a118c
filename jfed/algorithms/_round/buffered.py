"""Keeps the messages of an asynchronous method until they are due, and averages those of a full buffer.

Under a secure sum each message is encoded only when its client would send it, on that moment's grid.

Notation: M places for clients in flight, K messages of a buffer, C clients in a cohort.
"""

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import compress, tree
from jfed.algorithms import _summing
from jfed.algorithms._round.client import ClientSide, Received, Trained
from jfed.algorithms._round.combination import Combined
from jfed.algorithms._round.encoded import Encoded
from jfed.algorithms._round.stacked import Stacked, in_dtypes, like_model, one_message
from jfed.core import Cohort, Shared, Summation, Tree

_COUNTS = "saturated", "beyond_grid", "widened"


class Returns(NamedTuple):
    """The clients that finish before the next step of the server, in order."""

    place: jax.Array  # [K] int32
    row: jax.Array  # [K] int32, in this round's cohort; -1 for those that started in an earlier round
    staleness: jax.Array  # [K] float32, steps of the server since they started
    real: jax.Array  # [K] bool; False if clients ran out, since too many were lost


class Schedule(NamedTuple):
    """What the clock has decided for a round. The method puts it into the buffer's state, under "schedule"."""

    returns: Returns
    awaited: jax.Array  # [] bool, whether the server waited for the returns: not while places are being filled
    place: jax.Array  # [C] int32, the place a client of the cohort is in at the end; M for none
    happens: jax.Array | None  # [] bool, whether the round counts; None if it does once a client reports


@dataclasses.dataclass(frozen=True, eq=False)
class Buffered(Stacked):
    """Its state has the `"messages"` and `"weights"` of M places, and under `"summed"` that of a secure sum.

    Its metric `"has_stepped"` says whether the server has used a buffer.

    Attributes:
      concurrency: M.
      buffer: K.
      staleness: the factor of a change whose model is so many of the server's steps old.
      kept: makes of the model that a change was made on, and of that change, what is kept of it.
      recalled: makes of today's model and of what was kept a change again.
      summed_as: a secure sum for the K changes, if any.
    """

    concurrency: int
    buffer: int
    staleness: Callable[[jax.Array], jax.Array]
    kept: Callable[[Tree, Tree], Tree]
    recalled: Callable[[Tree, Tree], Tree]
    summed_as: Summation | None

    def init(self, side: ClientSide, params: Tree) -> Tree:
        """All places are empty."""
        places = (self.concurrency,)
        state = {"messages": tree.zeros(one_message(side, params), places), "weights": jnp.zeros(places)}
        if self.summed_as is None:
            return state
        of_sum = _OfChanges(self.summed_as, sender=side).init(ClientSide(side.work), params)
        return state | {"summed": {"state": of_sum, "too_few": jnp.asarray(False)}}

    def combine(self, side: ClientSide, state: Tree, params: Tree, trained: Trained) -> Combined:
        """Averages the messages that are due, some of them of clients that start in this round, and keeps the rest."""
        schedule: Schedule = state["schedule"]
        returns = schedule.returns
        new = {"messages": jax.vmap(self.kept, (None, 0))(params, trained.kept["message"])}
        new["weights"] = trained.kept["weight"]
        held = {name: state[name] for name in new}
        of_this_round = tree.take(new, jnp.maximum(returns.row, 0))
        due = tree.select(returns.row >= 0, of_this_round, tree.take(held, returns.place))
        weights, factors = jnp.where(returns.real, due["weights"], 0.0), self.staleness(returns.staleness)
        changes = jax.vmap(self.recalled, (None, 0))(params, due["messages"])

        happens = trained.added["reports"] > 0 if schedule.happens is None else schedule.happens
        is_due = schedule.awaited & happens & jnp.any(returns.real)
        after = tree.put(held, jnp.where(happens, schedule.place, self.concurrency), in_dtypes(new, held))
        if self.summed_as is None:
            shares = weights * factors / jnp.maximum(jnp.sum(weights), jnp.finfo(jnp.float32).tiny)
            mean = jax.tree.map(lambda m: jnp.tensordot(shares.astype(m.dtype), m, 1, precision="highest"), changes)
            return Combined(like_model(side, mean, trained), after, {"has_stepped": is_due}, trained.totals(), is_due)

        shared = Shared(params, (), **trained.of_round())
        mean, summed, of_sum = self._secure_mean(side, state["summed"]["state"], shared, changes, factors, weights)
        too_few = of_sum["too_few"] > 0
        summed = in_dtypes({"state": summed, "too_few": too_few}, state["summed"])
        after["summed"] = tree.select(is_due, summed, state["summed"])
        metrics = {name: jnp.where(is_due, of_sum.get(name, 0), 0).astype(jnp.uint32) for name in _COUNTS}
        metrics |= {"too_few": (is_due & too_few).astype(jnp.int32), "has_stepped": is_due & ~too_few}
        return Combined(mean, after, metrics, trained.totals(), metrics["has_stepped"])

    def nbytes(self, side: ClientSide, trained: Trained) -> jax.Array:
        """Under a secure sum, the bytes of the codes."""
        plain = super().nbytes(side, trained)
        if self.summed_as is None:
            return plain
        encoded, as_is = _OfChanges(self.summed_as, sender=side), ClientSide(side.work)
        params = trained.shared.params
        shared = Shared(params, (), **trained.of_round())
        buffer = _prepared(encoded, as_is, encoded.init(as_is, params), shared, jnp.ones(self.buffer))
        codes = encoded.travelling(as_is, params, shared, buffer)
        return tree.count_bytes(tree.nbytes(codes), plain > 0)

    def _secure_mean(
        self, side: ClientSide, state: Tree, shared: Shared, changes: Tree, factors: jax.Array, weights: jax.Array
    ) -> tuple[Tree, Tree, dict]:
        """Lets the K clients of a buffer send their changes, each times its factor, as a cohort of their own."""
        assert self.summed_as is not None
        encoded, as_is = _OfChanges(self.summed_as, sender=side), ClientSide(side.work)
        clients = _prepared(encoded, as_is, state, shared, weights)

        def codes_of(change: Tree, factor: jax.Array, client: Cohort) -> Tree:
            weight = factor * client.weight
            received = Received(change, change, weight, optax.tree.scale(weight, change), client.weight > 0)
            return encoded.add(as_is, received, shared, client)[1]

        each = changes, factors, clients
        nothing = tree.zeros(jax.eval_shape(lambda: codes_of(*tree.take(each, jnp.int32(0)))))
        total, _ = jax.lax.scan(lambda total, one: (optax.tree.add(total, codes_of(*one)), None), nothing, each)
        added = total | {"weight": jnp.sum(weights)}
        return encoded.decoded(as_is, state, Trained(shared, clients, {"reports": weights > 0}, added, shared.params))


@dataclasses.dataclass(frozen=True, eq=False)
class _OfChanges(Encoded):
    """A secure sum of changes that have passed the uplink of their `sender` already, and lack only its rounding."""

    sender: ClientSide = dataclasses.field(kw_only=True)

    def summand(self, side: ClientSide, message: Tree, shared: Shared) -> Tree:
        sent = jax.eval_shape(self.sender.blank, shared)
        return _summing.widened(_summing.on_grid(sent, message) if compress.nodes(sent) else message, message)


def _prepared(encoded: Encoded, side: ClientSide, state: Tree, shared: Shared, weights: jax.Array) -> Cohort:
    """The K clients of a buffer, with their rows of the summation."""
    ids = jnp.arange(len(weights), dtype=jnp.int32)
    clients = Cohort(ids, ids, ids, ids, weights)
    return clients._replace(state={"memory": ()} | encoded.prepare(side, state, shared, clients))
