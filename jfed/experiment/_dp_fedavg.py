"""DP-FedAvg for a given epsilon, as a method that a comparison can name."""

from collections.abc import Callable
from typing import Any

import jax.numpy as jnp

from jfed import algorithms, declare, privacy, sampling
from jfed._training._declaration import Guarantee, with_guarantee
from jfed.core import Algorithm, ClientWork, Sampler
from jfed.privacy.budgets import default_delta
from jfed.privacy.mechanisms import poisson_sampler

__all__ = ["dp_fedavg"]


def _poisson(work: ClientWork, cohort: int | None, num_clients: int) -> Sampler:
    return _sampler(cohort, num_clients, work.steps)


def _sampler(cohort: int | None, num_clients: int, steps: Any) -> Sampler:
    if cohort is None or cohort == num_clients:
        return sampling.full(steps=steps)
    if cohort > num_clients:
        raise ValueError(
            f"dp_fedavg(cohort={cohort}): a round cannot sample more clients than exist, and the population has "
            f"{num_clients} clients. Give a cohort of at most {num_clients}."
        )
    return poisson_sampler(cohort, num_clients, steps)


def _check(sampler: Any) -> None:
    if sampler is not _poisson:
        raise ValueError(
            "dp_fedavg(sampler=...): DP-FedAvg calibrates its noise for its own Poisson sampling, so it cannot use "
            "another sampler. Give `sampler`, `cohorts` or `privacy` to the other methods only, or use fedavg "
            "with summed_as=privacy.gaussian(...)."
        )


def _calibrated(
    epsilon: float, rounds: int, delta: float | None, sampler: Sampler, num_clients: int
) -> tuple[float, float]:
    """The noise multiplier of a run, and its delta."""
    delta = default_delta(num_clients) if delta is None else delta
    return privacy.noise_for(epsilon, rounds=rounds, delta=delta, rate=sampler, clients=num_clients), delta


def accountant(
    *, epsilon: float, rounds: int, cohort: int | None, num_clients: int, delta: float | None = None
) -> Callable[[int], float]:
    """Accounts for a run of `dp_fedavg` without running it.

    Args:
      epsilon: of the whole run.
      rounds: of the run.
      cohort: the expected number of clients in a round; None takes all.
      num_clients: the size of the population.
      delta: by default 1e-5, or num_clients^-1.1 if that is less.

    Returns:
      `rounds completed -> epsilon`.
    """
    sampler = _sampler(cohort, num_clients, lambda size: size)
    noise, delta = _calibrated(epsilon, rounds, delta, sampler, num_clients)
    noise = float(jnp.asarray(noise, float))  # as a round reports it
    return lambda done: privacy.epsilon(noise=noise, rounds=done, delta=delta, rate=sampler, clients=num_clients)


@declare.method(
    "DP-FedAvg",
    paper="McMahan et al. 2018, arXiv:1710.06963",
    usual={"epsilon": 8.0, "sampler": _poisson},
    check=_check,
)
def dp_fedavg(
    work: ClientWork,
    *,
    epsilon: float,
    rounds: int,
    cohort: int | None,
    num_clients: int,
    clip_norm: float = 0.3,
    delta: float | None = None,
    **options: Any,
) -> Algorithm:
    """FedAvg with user-level differential privacy: clipped updates, and as much Gaussian noise as epsilon needs.

    Args:
      work: the local training.
      epsilon: of the whole run.
      rounds: of the run.
      cohort: the expected number of clients in a round, who are drawn by Poisson sampling; None takes all.
      num_clients: the size of the population.
      clip_norm: the largest norm of an update.
      delta: by default 1e-5, or num_clients^-1.1 if that is less.
      **options: those of `algorithms.federated`, except `summed_as`.

    Returns:
      The method, whose guarantee holds for the sampler that it declares.
    """
    if "summed_as" in options:
        raise ValueError(
            "dp_fedavg(summed_as=...): DP-FedAvg sums the updates with its own Gaussian mechanism, so it cannot use "
            "yours. Give `summed_as` to the other methods only."
        )
    sampler = _sampler(cohort, num_clients, work.steps)
    noise, delta = _calibrated(epsilon, rounds, delta, sampler, num_clients)
    summed_as = privacy.gaussian(clip=clip_norm, noise=noise, clients=cohort or num_clients)
    method = algorithms.federated(work, summed_as=summed_as, num_clients=num_clients, **options)
    return with_guarantee(method, Guarantee(float(epsilon), delta, spent=None))
