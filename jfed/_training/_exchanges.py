"""What a round in Python learns from the functions around it, besides its arguments.

Such a round may ask any client, several times. So the loop of a run shows it all clients, a clock sees each exchange
before it begins, a downlink compresses what it sends, and a guarantee of privacy limits what it may ask. An
adaptive attack tells its state in the same way, also to a compiled round.

Notation: C clients in an exchange.
"""

import contextlib
import contextvars
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed._base import _validate
from jfed.core import Cohort, Traffic, Tree


class Waiting(NamedTuple):
    """How a round waits for one exchange."""

    deadline: float = math.inf  # seconds; a clock may have an earlier one
    keeps_late: bool = False  # whether clients that miss it go on working


class Timing(NamedTuple):
    """What a clock says of an exchange."""

    cohort: Cohort  # the clients, among which those are absent that never reply
    arrivals: np.ndarray  # [C], the seconds until each reply; infinite if none comes
    seconds: float  # that the exchange lasts; later replies are late


class Clock(NamedTuple):
    """Simulates the time of a round."""

    exchange: Callable[[Cohort, Traffic, jax.Array, Waiting], Timing]  # of clients, their bytes and a key
    wait: Callable[[float], None]  # lets so many seconds pass


class Downlink(NamedTuple):
    """Sends a tree as its compressed change."""

    init: Callable[[Tree], Tree]  # the state of a sender whose receivers know this tree
    update: Callable[[Tree, Tree, Any, jax.Array], Tree]  # (tree, state, round, key) -> state; it has `known`
    nbytes: Callable[[Tree], tuple[int, int]]  # of one change of a tree, and of that tree as a whole


class Limits(NamedTuple):
    """What a guarantee of differential privacy allows in a round."""

    exchanges: int  # with noise, of each sampled client
    noise: str | None  # the label of the noise that it is calibrated for


class Everyone(NamedTuple):
    """The rows of all clients among the examples of a round's cohort, [N] each."""

    start: np.ndarray
    size: np.ndarray


class Collusion(NamedTuple):
    """The state that the attackers of an adaptive attack share. As `Shared.tampering` it changes nothing by itself."""

    state: Tree

    def batch[Value](self, batch: Value) -> Value:
        return batch

    def gradient[Value](self, gradient: Value) -> Value:
        return gradient


class Surroundings(NamedTuple):
    """What the functions around a round have to tell it."""

    everyone: Everyone | None = None
    clock: Clock | None = None
    downlink: Downlink | None = None
    limits: Limits | None = None
    collusion: Collusion | None = None


_present = contextvars.ContextVar("surroundings", default=Surroundings())  # noqa: B039


def around() -> Surroundings:
    """Those of the round that runs now."""
    return _present.get()


@contextlib.contextmanager
def under(**fields: Any) -> Iterator[None]:
    """Sets some fields of `Surroundings` for the rounds within a block."""
    before = _present.set(around()._replace(**fields))
    try:
        yield
    finally:
        _present.reset(before)


def check_not_traced(where: str, arguments: Tree) -> None:
    """Refuses a round in Python within a compiled or vectorised function."""
    if not _validate.is_concrete(arguments):
        raise ValueError(
            f"{where}: this method's round runs in plain Python, so it cannot run inside jax.jit, vmap, grad, "
            "run.sweep or a wrapper that compiles it. Pass the unwrapped method to run.compare, run.iterate or "
            "run.scan_rounds, or rewrite it with algorithms.build."
        )
