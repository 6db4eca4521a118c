"""What noise guarantees: epsilon and delta, computed by the package `dp-accounting`.

Two populations are neighbours if one has a client more than the other. For `correlated` and `discrete_gaussian`, the
data of one client are replaced by nothing, and the number of clients is public.

Notation: z noise multiplier, q probability that a client takes part in a round, T rounds.
"""

import functools
import logging
import math
import time
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from jfed._base import _validate
from jfed._host import _machine
from jfed._programs import _executables
from jfed._storage import _cache
from jfed.core import Sampler

Accountant = Literal["pld", "rdp"]
_PRECISION = 1e-4  # of the logarithm of noise
_LONG = 0.02  # seconds
_SMALLEST_DELTA = 1e-14  # "pld" cuts off tails of about 1e-15, and counts their loss as infinite


def epsilon(
    *,
    noise: float,
    rounds: int,
    delta: float,
    rate: float | Sampler = 1.0,
    accountant: Accountant = "pld",
    clients: int | None = None,
) -> float:
    """The epsilon of T rounds with Gaussian noise, if each client is drawn independently with probability q.

    Args:
      noise: z, as in `gaussian` or `discrete_gaussian`. For `correlated` noise, one round: `rounds=1`.
      rounds: T.
      delta: usually below 1 / N.
      rate: q; or the sampler itself, `sampling.poisson` or `sampling.full`, also under `availability.dropout`,
        `distributed_steps` and `over_time`.
      accountant: `"pld"`, by the distribution of the privacy loss, is tighter than `"rdp"`, by Renyi divergences, which
        cannot count clients that a full cohort leaves out.
      clients: N, which `sampling.poisson` needs, since one client more can leave out another if its `capacity` is
        reached (Ganesh et al. 2025, arXiv:2508.15089).

    Returns:
      The epsilon of the (epsilon, delta)-DP guarantee; infinity if `noise` is 0.

    >>> round(epsilon(noise=1.0, rate=0.001, rounds=10_000, delta=1e-6), 3)
    0.555
    """
    _validate.at_least_zero("epsilon", "noise", noise, "privacy.noise_for computes the noise for a target epsilon")
    _validate.at_least_one("epsilon", "rounds", rounds, "it is the number of rounds of the run")
    _validate.within("epsilon", "delta", delta, 1e-300, 1.0, "choose a delta below 1 / (number of clients)")
    if noise == 0:
        return float("inf")
    return _epsilon(float(noise), _drawn("epsilon", rate, clients, accountant), int(rounds), float(delta), accountant)


def noise_for(
    epsilon: float,
    *,
    rounds: int,
    delta: float,
    rate: float | Sampler = 1.0,
    accountant: Accountant = "pld",
    clients: int | None = None,
) -> float:
    """The smallest noise multiplier that guarantees an epsilon; the arguments are those of `epsilon`.

    Args:
      epsilon: the privacy budget of the whole run.
      rounds: the number of rounds, T; 1 for `correlated` noise.
      delta: the delta of the guarantee, usually below 1 / N.
      rate: the probability q with which each client is sampled; or the sampler itself, `sampling.poisson` or
        `sampling.full`, also under `availability.dropout`, `distributed_steps` and `over_time`.
      accountant: `"pld"` (privacy loss distribution) is tighter than `"rdp"` (Renyi DP), which cannot account for
        clients that a full cohort leaves out.
      clients: the population size N, which `sampling.poisson` needs, since one more client can displace another if its
        `capacity` is reached.

    Returns:
      The noise multiplier z, to pass as `noise` to `gaussian`, `discrete_gaussian` or `correlated`.

    >>> round(noise_for(1.0, rounds=1, delta=1e-5), 3)
    3.731
    """
    _validate.positive("noise_for", "epsilon", epsilon, "1 to 10 is usual")
    _validate.at_least_one("noise_for", "rounds", rounds, "it is the number of rounds of the run")
    _validate.within("noise_for", "delta", delta, 1e-300, 1.0, "choose a delta below 1 / (number of clients)")
    return _noise_for(
        float(epsilon), _drawn("noise_for", rate, clients, accountant), int(rounds), float(delta), accountant
    )


class Releases(NamedTuple):
    """Gaussian releases, accounted as by "pld", but only as finely as a budget needs, which is ten times as fast.

    Attributes:
      rounds: T.
      delta: of the guarantee.
      budget: the epsilon that is aimed at.
      rate: q.
      clients: N, if there is a capacity.
      capacity: the clients in a round, at most; 0 leaves out none.
    """

    rounds: int
    delta: float
    budget: float
    rate: float = 1.0
    clients: int = 0
    capacity: int = 0

    def epsilon(self, noise: float) -> float:
        """What this noise multiplier guarantees."""
        return _kept(_epsilon, float(noise), self._drawn(), self.rounds, self.delta, "pld")

    def noise(self, near: float | None = None) -> float:
        """The smallest noise multiplier that keeps the budget; the search is shorter if it starts `near` it."""
        return _kept(_noise_for, self.budget, self._drawn(), self.rounds, self.delta, "pld", near)

    def _drawn(self) -> "_Drawn":
        """The error of epsilon grows with the interval times the root of T, and stays below a thousandth."""
        interval = min(max(self.budget / (250 * math.sqrt(self.rounds)), 1e-4), 1e-3 * max(self.budget / 4, 1))
        return _Drawn(self.rate, self.clients, self.capacity if self.capacity < self.clients else 0, interval)


@functools.cache
def _kept(function: Callable[..., float], *numbers: Any) -> float:
    """The result of a search or an account, which a comparison keeps for later commands if it has taken long."""
    if not _executables.are_reused():
        return function(*numbers)
    _machine.optional("dp_accounting", "privacy")
    key = _cache.key_of(function.__name__, numbers, Path(__file__).read_bytes(), _accountants_version())
    if (stored := _cache.read(key)) is not None:
        return float(stored)
    began, result = time.monotonic(), function(*numbers)
    if time.monotonic() - began > _LONG:
        _cache.write(key, repr(result).encode())
    return result


@functools.cache
def _accountants_version() -> str:
    return metadata.version("dp-accounting")


@functools.cache
def _noise_for(
    epsilon: float, drawn: "_Drawn", rounds: int, delta: float, accountant: str, near: float | None = None
) -> float:
    if drawn.rate == 0:
        raise ValueError(
            "noise_for(rate=0): no client ever takes part, so there is no noise to calibrate; give a rate above 0."
        )
    # The search below ends only if some noise is too little, and some is enough.
    ever = 1 - (1 - drawn.rate) ** rounds
    if delta >= ever or math.isclose(delta, ever):
        raise ValueError(
            f"noise_for(delta={delta}): delta must be below {ever:g}, the probability that a client ever takes part, "
            "or the guarantee would hold without any noise. Lower delta."
        )
    if accountant == "pld" and delta < _SMALLEST_DELTA:
        fix = "Raise delta" if drawn.capacity else "Raise delta, or pass accountant='rdp'"
        raise ValueError(
            f"noise_for(delta={delta}): the accountant 'pld' cannot handle a delta below {_SMALLEST_DELTA}. {fix}."
        )

    def excess(log_noise: float, how: str) -> float:
        here = drawn if how == accountant else _Drawn(drawn.rate)
        found = _epsilon(math.exp(log_noise), here, int(rounds), float(delta), how)
        return math.log(max(found, 1e-12) / epsilon)

    optimize = _machine.optional("scipy.optimize", "privacy")
    # Renyi divergences take a tenth of the time, and are a good start.
    high, searches = 0.0, [("rdp", 1.0), (accountant, 0.2)]
    if near is not None:
        high, searches = math.log(near), searches[1:]
    for how, step in searches:
        while excess(high, how) > 0:
            high += step
        low = high - step
        while excess(low, how) <= 0:
            low, high = low - step, low
        high = optimize.brentq(excess, low, high, args=(how,), xtol=_PRECISION) + _PRECISION
    return math.exp(high)


class _Drawn(NamedTuple):
    """How clients are drawn."""

    rate: float  # q
    clients: int = 0  # N
    capacity: int = 0  # clients in a round, at most; 0 leaves out none
    interval: float | None = None  # of the privacy loss; with one, releases without sampling are accounted exactly


@functools.cache
def _epsilon(noise: float, drawn: _Drawn, rounds: int, delta: float, accountant: str) -> float:
    dp = _machine.optional("dp_accounting", "privacy")
    # Truncated sampling takes ten times as long. Its steps add less than .001, and never take from epsilon.
    steps = {"value_discretization_interval": 1e-3} if drawn.capacity else {}
    if drawn.interval is not None and drawn.rate == 1:
        return float(dp.get_epsilon_gaussian(noise / math.sqrt(rounds), delta))
    if drawn.interval is not None:
        steps = {"value_discretization_interval": drawn.interval}
    if accountant == "pld":
        accounts = _machine.optional("dp_accounting.pld", "privacy").PLDAccountant(**steps)
    elif accountant == "rdp":
        accounts = _machine.optional("dp_accounting.rdp", "privacy").RdpAccountant()
    else:
        raise ValueError(f"accountant={accountant!r}: it must be 'pld' or 'rdp'.")
    event = dp.PoissonSampledDpEvent(drawn.rate, dp.GaussianDpEvent(noise))
    if drawn.capacity:
        event = dp.TruncatedSubsampledGaussianDpEvent(drawn.clients, drawn.rate, drawn.capacity, noise)
    log = logging.getLogger("absl")  # it names every order of a divergence that it leaves out
    level = log.level
    log.setLevel(logging.ERROR)
    try:
        with np.errstate(all="ignore"):
            return float(accounts.compose(dp.SelfComposedDpEvent(event, rounds)).get_epsilon(delta))
    finally:
        log.setLevel(level)


def _drawn(where: str, rate: float | Sampler, clients: int | None, accountant: str) -> _Drawn:
    if not callable(rate):
        _validate.within(where, "rate", rate, 0.0, 1.0, "it is the probability that a client takes part")
        return _Drawn(float(rate))
    name = getattr(rate, "__qualname__", repr(rate)).split(".")[0].replace("_wrapped", "sampler")
    if (found := getattr(rate, "rate", None)) is None:
        raise ValueError(
            f"{where}(rate={name}): the accountant assumes that each client takes part independently of the others, "
            "which this sampler does not guarantee. Use sampling.poisson or sampling.full."
        )
    if (capacity := getattr(rate, "capacity", None)) is None:
        return _Drawn(found)
    if clients is None:
        raise ValueError(
            f"{where}(rate={name}): the sampler keeps at most {capacity} clients, and rounds that draw more raise "
            "epsilon. Give clients=N, the size of the population, to account for them."
        )
    _validate.at_least_one(where, "clients", clients, "it is the number of clients in the population")
    if capacity >= clients:
        return _Drawn(found)
    if accountant == "rdp":
        raise ValueError(
            f"{where}(accountant='rdp'): it cannot account for a sampler that limits a round to {capacity} clients. "
            "Use accountant='pld'."
        )
    return _Drawn(found, int(clients), int(capacity))
