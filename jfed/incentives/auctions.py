"""Auctions for data or labels, among clients whose costs only they know, and one in each round.

| rule | a client that bids its cost | sum of payments | source |
|---|---|---|---|
| `proportional_share` | never gains by another bid | within the budget | Singer 2010, arXiv:1002.2334 |
| `vcg` | never gains by another bid | not bounded | Vickrey 1961, Clarke 1971, Groves 1973 |
| `highest_scores` | gains by asking for more | not bounded | Zeng et al. 2020, arXiv:2002.09699 |

In all three, a client that bids its cost never loses. The first two are truthful. An auction is a function `(bids [C],
values [C]) -> Bought` that also runs in compiled programs; clients without a finite bid do not take part.

Notation: C clients, client i with bid c_i and value v_i.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _origins, _sizes, _validate
from jfed._training._declaration import wrapped
from jfed.availability.stragglers import only, present
from jfed.core import Algorithm, Cohort, Drawn, Sampler, Tree


class Bought(NamedTuple):
    """The outcome of an auction."""

    chosen: jax.Array  # [C] bool
    payments: jax.Array  # [C], 0 for clients that were not chosen


Auction = Callable[[jax.Array, jax.Array], Bought]
"""`(bids [C], values [C]) -> Bought`; values are above 0."""


@_origins.recorded
def proportional_share(budget: float) -> Auction:
    """Buys from the clients that ask least for their value, as long as each asks for at most its share of the budget.

    >>> bought = proportional_share(10.0)(jnp.array([1.0, 2.0, 3.0, 9.0]), jnp.ones(4))
    >>> print(bought.chosen, bought.payments.round(2))
    [ True  True  True False] [3.33 3.33 3.33 0.  ]
    """
    _validate.positive("proportional_share", "budget", budget, "it is the limit on the sum of payments")

    def auction(bids: jax.Array, values: jax.Array) -> Bought:
        bidding = jnp.isfinite(bids) & (bids <= budget) & (values > 0)
        price = jnp.where(bidding, bids / jnp.where(bidding, values, 1.0), jnp.inf)  # of a unit of value
        order = jnp.argsort(price)
        together = jnp.cumsum(jnp.where(bidding, values, 0.0)[order])
        count = jnp.sum(price[order] * together <= budget)  # both factors rise, so these are the first
        shared = budget / jnp.where(count > 0, together[jnp.maximum(count - 1, 0)], 1.0)
        following = jnp.append(price[order], jnp.inf)[count]
        chosen = jnp.zeros(bids.shape, bool).at[order].set(jnp.arange(bids.shape[0]) < count)
        return Bought(chosen, jnp.where(chosen, values * jnp.minimum(shared, following), 0.0))

    return auction


@_origins.recorded
def vcg(count: int) -> Auction:
    """Buys from the clients with the highest value minus bid, if above 0; payments are in units of the value."""
    _validate.at_least_one("vcg", "count", count, "it is the number of clients that win the auction")

    def auction(bids: jax.Array, values: jax.Array) -> Bought:
        chosen, best_loser = _first(bids, values, count)
        return Bought(chosen, jnp.where(chosen, values - jnp.maximum(best_loser, 0.0), 0.0))

    return auction


@_origins.recorded
def highest_scores(count: int) -> Auction:
    """Buys from the same clients as `vcg`, and pays what they ask for."""
    _validate.at_least_one("highest_scores", "count", count, "it is the number of clients that win the auction")

    def auction(bids: jax.Array, values: jax.Array) -> Bought:
        chosen, _ = _first(bids, values, count)
        return Bought(chosen, jnp.where(chosen, bids, 0.0))

    return auction


def contracts(types: Sequence[float], efforts: Sequence[float]) -> np.ndarray:
    """Payments for efforts, such that every type of client takes the contract meant for it.

    An effort e costs a client of type theta e / theta. The lowest type gains nothing, and each other type as much as it
    would with the contract below its own.

    `types` are the rising thetas, and `efforts`, not falling, what each type is to make.

    >>> contracts([1.0, 2.0, 4.0], [1.0, 3.0, 7.0]).tolist()
    [1.0, 2.0, 3.0]
    """
    theta, effort = np.asarray(types, float), np.asarray(efforts, float)
    if theta.ndim != 1 or theta.shape != effort.shape:
        raise ValueError(
            f"contracts(types={_validate.shown(types, str)}): types has the shape {theta.shape}, and efforts has "
            f"{effort.shape}. Give two flat lists of the same length, with one effort for each type."
        )
    if not (np.all(theta > 0) and np.all(np.diff(theta) > 0)):
        raise ValueError(
            f"contracts(types={_validate.shown(types, str)}): the types must be above 0 and strictly increasing. List "
            "each type once, from the lowest to the highest, such as [1, 2, 4]."
        )
    steps = np.diff(effort, prepend=0.0)
    if not np.all(steps >= 0):
        raise ValueError(
            f"contracts(efforts={_validate.shown(efforts, str)}): the efforts must be at least 0, and a higher type "
            "must not have a lower effort. Give efforts that never decrease, such as [1, 2, 4]."
        )
    return np.cumsum(steps / theta)


def _first(bids: jax.Array, values: jax.Array, count: int) -> tuple[jax.Array, jax.Array]:
    """The clients with the highest gains above 0, [C] bool, and the highest gain among the others."""
    gain = jnp.where(jnp.isfinite(bids), values - bids, -jnp.inf)
    order = jnp.argsort(-gain)
    chosen = jnp.zeros(gain.shape, bool).at[order[:count]].set(True) & (gain > 0)
    return chosen, jnp.max(jnp.where(chosen, -jnp.inf, gain))


Numbers = Any
"""[N] numbers of all clients, or a function `cohort -> [C]`."""


@_origins.recorded
def buyer(sampler: Sampler, auction: Auction, *, bids: Numbers, values: Numbers | None = None) -> Sampler:
    """A sampler that keeps the clients which an auction buys from; the others are absent.

    A method with user-level DP is refused, since no epsilon would hold: a bid decides who else takes part.

    Args:
      sampler: draws the bidders; a client that is drawn twice bids once.
      auction: the mechanism, such as `proportional_share(budget)` with a budget for each round.
      bids: the clients' prices for taking part, in money, minutes or joules; [N], or `cohort -> [C]`.
      values: the worth of each client's work, in the same form; by default its number of examples.

    Returns:
      A sampler, `(population, key, round) -> cohort`.
    """
    buy = _market("buyer", auction, bids, values, by_sampler=True)
    return lambda population, key, t: buy(sampler(population, key, t))[0]


def paying(algorithm: Algorithm, auction: Auction, *, bids: Numbers, values: Numbers | None = None) -> Algorithm:
    """Runs an auction in each round of a method, and reports the payments.

    Put it around `systems.clocked`, not inside, so that only clients that were bought take time and energy. Clients
    that come too late are paid.

    A method with user-level DP is refused, since no epsilon would hold: a bid decides who else takes part.

    Args:
      algorithm: the method whose cohorts bid; a client that is drawn twice bids once.
      auction: the mechanism, such as `proportional_share(budget)` with a budget for each round.
      bids: the clients' prices for taking part, in money, minutes or joules; [N], or `cohort -> [C]`.
      values: the worth of each client's work, in the same form; by default its number of examples.

    Returns:
      The method with the additional metric `"paid"`, [C]. `experiment.record` writes its sum since the run began.
    """
    buy = _market("paying", auction, bids, values)

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        cohort, payments = buy(cohort)
        state, metrics = algorithm.round(state, cohort, key)
        _validate.new_metrics("paying", metrics, "paid")
        return state, metrics | {"paid": payments}

    return wrapped(algorithm, round=round_fn)


def _market(where: str, auction: Auction, bids: Numbers, values: Numbers | None, by_sampler: bool = False) -> Callable:
    """`cohort -> (cohort of the clients bought, payments [C])`; a client in several slots is paid in the first."""
    for name, value in {"bids": bids, "values": values}.items():
        if value is not None and not callable(value) and np.ndim(value) != 1:
            raise ValueError(
                f"{where}({name} of shape {np.shape(value)}): it must be a vector or a function. Give a vector of "
                f"{name} with one for each client of the population."
            )
    why = "auction: the bid of one client decides who else takes part"
    drawn = Drawn(why, "leave out the auction", by_sampler=by_sampler)

    def buy(cohort: Cohort) -> tuple[Cohort, jax.Array]:
        first = tree.first_slot(cohort.ids, cohort.ids)
        bidding = (cohort.size > 0) & present(cohort)
        bidding &= first == jnp.arange(first.shape[0])
        asks = jnp.where(bidding, _of(cohort, bids, jnp.inf), jnp.inf)
        bought = auction(asks, cohort.size.astype(float) if values is None else _of(cohort, values, 0.0))
        chosen = bought.chosen[first]
        size, noted = jnp.where(chosen, cohort.size, 0), _sizes.kept(drawn, cohort.drawn)
        return only(cohort, chosen)._replace(size=size, drawn=noted), bought.payments

    return buy


def _of(cohort: Cohort, numbers: Numbers, missing: float) -> jax.Array:
    if callable(numbers):
        return numbers(cohort)
    return jnp.take(jnp.asarray(numbers, float), cohort.ids, mode="fill", fill_value=missing)
