"""Asynchronous training with a parameter server: simulated, or as real processes.

asynchronous              each round is a gradient that arrives, on a simulated clock
run_server, run_worker    the same in processes of their own
simulated, recorded       arrivals of gradients: drawn from workers' speeds, or replayed from a `Trace`
scale_by_age, delay_compensation, adaptive_delay_compensation    corrections of stale gradients
"""

from jfed.parallel.server.arrivals import Arrivals, Event, Trace, recorded, simulated, trace
from jfed.parallel.server.asynchronous import (
    adaptive_delay_compensation,
    delay_compensation,
    per_age,
    random_batch,
    scale_by_age,
)
from jfed.parallel.server.parameter_server import Served, run_server, run_worker

__all__ = [
    "Arrivals",
    "Event",
    "Served",
    "Trace",
    "adaptive_delay_compensation",
    "delay_compensation",
    "per_age",
    "random_batch",
    "recorded",
    "run_server",
    "run_worker",
    "scale_by_age",
    "simulated",
    "trace",
]
