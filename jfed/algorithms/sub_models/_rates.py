"""The rates of clients: the share of each hidden layer's units that their sub-models hold.

Notation: L levels, each a rate.
"""

import math
import re
from collections.abc import Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _validate
from jfed._user_code._values import has_value

Rates = str | float | Sequence[float]

_LETTERS = "abcde"  # HeteroFL's levels, each half as wide as the one before


def levels(where: str, rates: Rates) -> list[float]:
    """Reads the argument `rates` of a method; a level that is twice as common is there twice."""
    has_value(where, "rates", rates, "Pass Python numbers, and build a separate method for each choice of rates")
    try:
        if isinstance(rates, str):
            found = [rate for word in rates.split("-") for rate in _of_word(word)]
        else:
            found = [float(rate) for rate in np.atleast_1d(rates)]
    except (TypeError, ValueError):
        found = []
    if not found or not all(0 < rate <= 1 for rate in found):
        raise ValueError(
            f"{where}(rates={_validate.shown(rates)}): rates must be Python numbers in (0, 1]. Give a list, or a "
            "string such as '1-0.5-0.25' or 'a-c-e', where the letters a to e stand for 1, 1/2, 1/4, 1/8 and 1/16."
        )
    return found


def _of_word(word: str) -> list[float]:
    if letter := re.fullmatch(rf"([{_LETTERS}])(\d*)", word):
        return [0.5 ** _LETTERS.index(letter[1])] * int(letter[2] or 1)
    return [float(word)]


def counts(rate: float, widths: Mapping[str, int]) -> dict[str, int]:
    """The units of each layer at a rate; rounding keeps 0.07 of 100 at 7."""
    return {name: max(1, math.ceil(round(rate * width, 9))) for name, width in widths.items()}


def first_units(rates: list[float], level: jax.Array | int, widths: Mapping[str, int]) -> dict[str, jax.Array]:
    """Marks the first units of each layer, as many as `rates[level]` holds."""
    each = [counts(rate, widths) for rate in rates]
    table = {name: jnp.array([one[name] for one in each]) for name in widths}  # [L]
    return {name: jnp.arange(widths[name]) < count for name, count in tree.take(table, jnp.asarray(level)).items()}
