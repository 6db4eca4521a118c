"""Refuses a `core.Algorithm` that is made by hand around a method, where it hides what that method declares.

Such an algorithm counts as FedAvg. The methods inside it are those that its round names, directly or through other
functions and objects of the user's.
"""

from typing import Any

from jfed._training import _declaration
from jfed._training._declaration import Declaration
from jfed._user_code import _variables
from jfed.core import Algorithm

FIX = (
    "Build the wrapper with algorithms.wrapped(method, init=..., round=..., params=...) or "
    "method._replace(round=...), so that jfed can see the inner method."
)


def hidden_in(algorithm: Algorithm) -> list[Declaration]:
    """The declarations of the methods within an algorithm that has none."""
    found: list[Declaration] = []

    def is_declared(value: Any) -> bool:
        declaration = _declaration.of(value) if isinstance(value, Algorithm) else _declaration.marked_on(value)
        if declaration is None or declaration.round_by == "unknown":
            return False
        found.append(declaration)
        return True

    if _declaration.of(algorithm).round_by == "unknown":
        list(_variables.reached([algorithm.round], skip=lambda value: _is_code(value) and is_declared(value)))
    return found


def check_time(where: str, algorithm: Algorithm) -> None:
    """Raises a `ValueError` if a clock would miss some of the work of a hidden method."""
    for inner in hidden_in(algorithm):
        if inner.works_more():
            raise ValueError(
                f"{where}(algorithm): it hides {inner.name} inside a hand-written wrapper, so the simulated time "
                f"would leave out the extra gradients that {inner.name} computes. {FIX}"
            )


def check_sampling(algorithm: Algorithm) -> None:
    """Raises a `ValueError` if the clients of a hidden method had to be drawn from the secret of its server."""
    for inner in hidden_in(algorithm):
        if inner.secret is not None:
            raise ValueError(
                f"the algorithm hides {inner.name} inside a hand-written wrapper, so the run's key would reveal who "
                f"is sampled, and no epsilon would hold. {FIX}"
            )


def _is_code(value: Any) -> bool:
    """Other objects may run code of their own when an attribute is looked up."""
    return isinstance(value, Algorithm) or (callable(value) and not isinstance(value, type))
