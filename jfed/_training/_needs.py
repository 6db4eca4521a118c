"""What a method cannot bear, by its declaration: a fixed divisor, an aggregator, absent clients, or a downlink.

Notation: N clients in the population, T rounds.
"""

import jax
import jax.numpy as jnp
import numpy as np

from jfed import messages
from jfed._base import _marks, _validate
from jfed._training import _declaration, _keys, _optimizer, _summands
from jfed._training._declaration import Declaration
from jfed.core import Algorithm, Population, Sampler, Summation

_PROBED = 100  # rounds whose cohorts `check_sampler` draws


def check_parts(declaration: Declaration) -> None:
    """Refuses a sum that a method cannot use, and warns of an aggregator that would bias it."""
    name, parts = declaration.name, declaration.parts
    if declaration.needs_mean:
        check_mean(name, parts.summed_as, parts.normalise_by)
    if declaration.tracks_clients and parts.aggregator is not None and not _is_mean(parts.aggregator):
        messages.warn(
            messages.DoubtfulTraining,
            f"{name}(aggregator=...): this method's server state must equal the mean of the client states, and with "
            "any aggregation rule other than the plain mean the two drift apart",
            "Remove the aggregator, or use a method without client states, such as fedavg",
        )


def check_mean(where: str, summed_as: Summation | None, normalise_by: float | None) -> None:
    """Refuses options that divide the sum of messages by a fixed number."""
    if _summands.is_private(summed_as):  # whose divisor stands for the clients that report
        return
    divisors = {"normalise_by": normalise_by, "summed_as": getattr(summed_as, "normalise_by", None)}
    for name, fixed in divisors.items():
        if fixed is not None:
            raise ValueError(
                f"{where}({name}=...): this argument divides the sum of the clients' messages by a fixed number, but "
                f"{where} needs their mean over the clients that report, so leave it out. For DP in compare, use "
                "privacy=central:EPSILON instead."
            )


def warn_of_downlink(declaration: Declaration) -> None:
    """Says that a method without a server has no downlink to compress, or that a method on gradients may diverge."""
    if not declaration.has_server:
        messages.warn(
            messages.Notice,
            f"compressed_downlink({declaration.name}): this method has no server that sends a model, so downlink "
            "compression has no effect on it",
            "Give the downlink to the other methods only",
        )
    elif any(getattr(_marks.of(call.function).method, "gradients", False) for call in declaration.calls):
        messages.warn(
            messages.Notice,
            f"compressed_downlink({declaration.name}): this method has no theorem for a compressed downlink that "
            "guarantees convergence, and it may diverge",
            "Use ef21_p, which is proven to converge with a compressed downlink",
        )


def check_sampler(
    algorithm: Algorithm, sampler: Sampler, population: Population, *, rounds: int, cohort: int | None = None
) -> None:
    """Before a run of a method that needs all clients, refuses a smaller cohort and warns if the sampler misses some.

    Args:
      algorithm: the method.
      sampler: that of the run.
      population: the clients.
      rounds: T.
      cohort: the size that the user has asked the sampler for, if any.

    Returns:
      Nothing.
    """
    declaration = _declaration.of(algorithm)
    if not declaration.needs_all:
        return
    if cohort not in (None, len(population.size)):
        raise ValueError(
            f"compare(cohort={cohort}): {declaration.name} needs all clients in each round. Give cohort=None."
        )

    def clients_in(population: Population, t: jax.Array) -> jax.Array:
        sample_key, _ = _keys.of_round(jax.random.key(0), t)
        return jnp.sum(sampler(population, sample_key, t).without_repeats().weight > 0)

    probed = np.linspace(0, rounds - 1, min(rounds, _PROBED)).astype(np.int32)
    counts = jax.jit(lambda population: jax.lax.map(lambda t: clients_in(population, t), probed))(population)
    warn_of_absence(algorithm, population.size, {"reports": counts})


def warn_of_absence(algorithm: Algorithm, size: jax.Array | np.ndarray, metrics: dict) -> None:
    """Warns if a method needs all clients, and some that hold examples have missed a round.

    Args:
      algorithm: the method.
      size: [N], the examples of each client.
      metrics: of some rounds, leaves [T]; traced ones tell nothing.

    Returns:
      Nothing.
    """
    declaration = _declaration.of(algorithm)
    if not declaration.needs_all or "reports" not in metrics:
        return
    counts = size, metrics["reports"], metrics.get("dropped", 0)  # `record` warns of clients that are not finite
    if not _validate.is_concrete(counts):
        return
    size, reports, dropped = jax.device_get(counts)
    if np.min(reports + dropped) < np.count_nonzero(size):
        warn_that_some_are_absent(declaration)


def warn_that_some_are_absent(declaration: Declaration) -> None:
    """The warning of a method that needs all clients; its round and a run give the same, so that it shows once."""
    messages.warn(
        messages.DoubtfulTraining,
        f"{declaration.name} needs all clients in each round, but some did not take part, so it may not converge to "
        "the optimum",
        "Sample all clients, without client dropout, deadlines or client selection, or use a method that allows "
        "partial participation",
    )


def _is_mean(aggregator: object) -> bool:
    each = [_marks.of(update).traits for update in _optimizer.links(aggregator)]
    return len(each) == 1 and each[0] is not None and each[0].is_mean
