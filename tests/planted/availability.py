"""Faults in `jfed.availability`."""

from planted import Fault

FAULTS = [
    Fault(
        "timed: a round waits for clients that are absent",
        "jfed/availability/stragglers.py",
        "jnp.max(jnp.where(waits, seconds, 0.0))",
        "jnp.max(seconds)",
        "tests/test_availability.py",
    ),
    Fault(
        "settings: a stage begins a round late",
        "jfed/availability/stages.py",
        "round >= jnp",
        "round > jnp",
        "tests/experiment/test_scenario.py",
    ),
]
