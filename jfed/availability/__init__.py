"""Availability: which clients can take part, how much work they complete, which data they have, how long they take.

A sampler selects clients; the functions here change the outcome. A straggler has fewer `steps`, an absent
client a `weight` and `steps` of 0, a growing population another `size`, and a slow device a larger number of
seconds. All of these are data of one compiled program, whichever clients take part.

    stragglers   wrappers of a sampler: dropping out, the rules of FedAvg and FedProx, partial work
    conditions   devices that train only at certain times, and a sampler of those available
    views        populations that grow, drift, or gain clients from round to round
    stages       tasks one after another, and clients that leave
    durations    the time that each client takes, and the simulated time of a round

Guarantees:
  * The draws of a client depend on the key and its id, not on its place in the cohort; a client that occurs
    twice has the same draws both times.
  * A wrapper of a sampler splits its key in two and passes the first half on. With one key, all wrappers of one
    sampler therefore receive the same clients.
"""

from jfed.availability.conditions import Condition, all_of, available, bernoulli, diurnal, periodic
from jfed.availability.stages import Stages
from jfed.availability.stragglers import (
    Duration,
    distributed_steps,
    drop,
    dropout,
    exponential,
    half_normal,
    in_turn,
    lognormal,
    partial_work,
    per_client,
    per_step,
    timed,
)
from jfed.availability.views import View, arriving, growing, over_time, sliding

__all__ = [
    "Condition",
    "Duration",
    "Stages",
    "View",
    "all_of",
    "arriving",
    "available",
    "bernoulli",
    "distributed_steps",
    "diurnal",
    "drop",
    "dropout",
    "exponential",
    "growing",
    "half_normal",
    "in_turn",
    "lognormal",
    "over_time",
    "partial_work",
    "per_client",
    "per_step",
    "periodic",
    "sliding",
    "timed",
]
