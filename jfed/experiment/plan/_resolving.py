"""Decides the value of each option of a cell, where it comes from, and who gets it."""

from collections.abc import Mapping, Set
from typing import Any, Literal, NamedTuple

from jfed.experiment.options import OPTIONS, names
from jfed.experiment.plan import _by_name, _recipe
from jfed.experiment.plan._by_name import Values

Source = Literal["default", "declared", "data", "given", "tried", "protocol"]
Receiver = Literal["by name", "recipe", "unused"]
"""Most values go to whatever names them. A value of the recipe is "unused" if it is None or cannot apply."""


class Resolved(NamedTuple):
    """A value of a cell."""

    value: Any
    source: Source
    receiver: Receiver


def resolve(given: Values, *, asked: Set[str], of_protocol: Values, of_data: Values) -> dict[str, Resolved]:
    """Completes the values of one method in one setting.

    Args:
      given: the user's values, with the method under "method".
      asked: the options of the recipe that the user has set for this cell, and not for another function.
      of_protocol: the values of a protocol that neither the user nor the method has replaced for this cell.
      of_data: the values that suit the data, such as the standardisation of a table.

    Returns:
      Each value by name. Defaults that depend on the clients or on the model are left to `_cells`.
    """
    defaults = names("sgd") + tuple(name for name in names("method") if name in _by_name.takes(given["method"]))
    sources: dict[Source, Mapping[str, Any]] = {  # a later one overrides
        "default": {name: OPTIONS[name].default for name in defaults if OPTIONS[name].default is not None},
        "declared": _by_name.declaration(given["method"]).usual,
        "data": {name: x for name, x in of_data.items() if not _recipe.spellings(name) & {*given, *of_protocol}},
        "given": given,
        "protocol": of_protocol,
    }
    chosen = {name: (value, source) for source, values in sources.items() for name, value in values.items()}
    values = {name: value for name, (value, _) in chosen.items()}
    tried = {*given["tune"], *given["grid"]} - {*given, *of_protocol}
    for name in sorted(tried & {*names("recipe", "model")}):  # a list to try is given too
        chosen[name] = values.get(name), "tried"
    of_given, of_all = named_in(given), named_in(values)

    def receiver(name: str, source: Source) -> Receiver:
        if name not in names("recipe", "model"):
            return "by name"
        if source == "data":
            return "recipe"
        if name in (of_all if source == "declared" else of_given):
            return "by name"
        if source in ("given", "tried"):
            return "recipe" if name in asked else "unused"
        if values[name] is None:
            return "unused"
        if source == "declared" and (name in names("model") or not _recipe.makes_work(values)):
            return "unused"
        return "recipe"

    return {name: Resolved(value, source, receiver(name, source)) for name, (value, source) in chosen.items()}


def for_recipe(resolved: Mapping[str, Resolved]) -> set[str]:
    """The names of the values that the recipe takes."""
    return {name for name, one in resolved.items() if one.receiver == "recipe"}


def named_in(values: Values) -> set[str]:
    """The names that the functions among some values take."""
    return set().union(*(_by_name.takes(values.get(name)) for name in names(kind="function")))
