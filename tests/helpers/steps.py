"""Lets a test look at the gradient of a declared step."""

from jfed import statistics
from jfed._base._running import in_step


def in_a_step(function):
    """`function` as a part of a step, which may return the update of running statistics without applying it."""
    return in_step()(statistics.updating(function))
