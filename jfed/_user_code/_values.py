"""Refuses a traced array where Python needs its value."""

from typing import Any

import jax

from jfed._base import _validate


class NeedsValue(jax.errors.JAXTypeError, _validate.RefusedCode):
    """A function needs the value of a traced array. As a `ValueError`, a command shows it in one line."""

    def __init__(self, message: str):
        TypeError.__init__(self, message)  # JAX's own would add a line with a link

    def __reduce__(self) -> tuple:
        return NeedsValue, self.args  # a class of `_purity` has no name to be found by


def has_value(where: str, name: str, value: Any, cure: str, *, decides: str = "the shape of an array") -> None:
    """Raises a `ValueError` if a float is traced that decides a shape, or what is computed on the host."""
    if not _validate.is_concrete(value):
        raise NeedsValue(f"{where}({name}=<traced>): {name} decides {decides}. {cure}.")
