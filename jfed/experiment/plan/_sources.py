"""Completes the values of a cell, and says of each where it comes from and who gets it."""

from collections.abc import Mapping, Set
from typing import Any, Literal, NamedTuple

from jfed import declare, messages
from jfed.experiment import _bigram, _by_name
from jfed.experiment._by_name import Values
from jfed.experiment.options import OPTIONS, STANDARDISE, names
from jfed.experiment.plan import _recipe

Source = Literal["default", "declared", "data", "given", "tried", "protocol"]
Receiver = Literal["by name", "recipe", "unused"]
"""Most values go to whatever names them. A value of the recipe is "unused" if it is None or cannot apply."""


class Resolved(NamedTuple):
    """A value of a cell."""

    value: Any
    source: Source
    receiver: Receiver


def resolve(of_user: Values, *, withheld: Set[str], of_protocol: Values, of_data: Values) -> dict[str, Resolved]:
    """Completes the values of one method in one setting.

    Args:
      of_user: the user's values, with the method under "method".
      withheld: the names of those among them that are meant for other cells.
      of_protocol: the values of a protocol that neither the user nor the method has replaced for this cell.
      of_data: the values that suit the data, such as the standardisation of a table.

    Returns:
      Each value by name. Defaults that depend on the workload are left to `_cells`.
    """
    method, is_set = of_user["method"], {*of_user, *of_protocol}
    is_set |= {*STANDARDISE} if is_set & {*STANDARDISE} else set()
    defaults = names("sgd") + tuple(name for name in names("method") if name in _by_name.takes(method))
    sources: dict[Source, Mapping[str, Any]] = {  # a later one overrides
        "default": {name: OPTIONS[name].default for name in defaults if OPTIONS[name].default is not None},
        "declared": _by_name.declaration(method).usual,
        "data": {name: x for name, x in of_data.items() if name not in is_set},
        "given": of_user,
        "protocol": of_protocol,
    }
    chosen = {name: (value, source) for source, values in sources.items() for name, value in values.items()}
    values = {name: value for name, (value, _) in chosen.items()}
    lists = {*of_user["tune"], *of_user["grid"]}
    for name in sorted((lists - {*of_user, *of_protocol}) & {*names("recipe", "model")}):
        chosen[name] = values.get(name), "tried"
    taken_by_users, taken_by_any = _by_name.taken_by(of_user), _by_name.taken_by(values)
    if _by_name.declaration(method).is_strategy:  # which gets the optimizer that the recipe makes of these
        taken_by_users, taken_by_any = (
            {*taken} - {"optimizer", "local_steps"} for taken in (taken_by_users, taken_by_any)
        )

    def receiver(name: str, source: Source) -> Receiver:
        if name not in names("recipe", "model"):
            return "by name"
        if source == "data":
            return "recipe"
        if name in (taken_by_any if source == "declared" else taken_by_users):
            return "by name"
        if source in ("given", "tried"):
            is_on = of_user.get(name) is not None or name in lists
            return "recipe" if is_on and name not in withheld else "unused"
        if values[name] is None:
            return "unused"
        if source == "declared" and (name in names("model") or not _recipe.makes_work(values)):
            return "unused"
        return "recipe"

    return {name: Resolved(value, source, receiver(name, source)) for name, (value, source) in chosen.items()}


def for_recipe(label: str, declared: declare.Method, resolved: Mapping[str, Resolved]) -> set[str]:
    """The names of the values that the recipe of a cell takes; those that cannot reach its work are refused.

    Args:
      label: of the method.
      declared: its declaration.
      resolved: all values of the cell.

    Returns:
      The names, with those of the options for the model.
    """
    taken = {name for name, one in resolved.items() if one.receiver == "recipe"}
    if declared.gradients or declared is declare.of(_bigram.bigram):
        return taken - {*names("recipe")}
    of_work = taken & {*names("recipe")}
    if of_work and not _recipe.makes_work({name: one.value for name, one in resolved.items()}):
        raise ValueError(
            f"compare({min(of_work)}=...): {label} has its own work (local training), which does not accept this "
            "option. Build it into that `work`, or give it only to methods that use the default work, as in "
            f"fedavg:{min(of_work)}=VALUE."
        )
    if "local_steps" in taken:
        _check_local_steps(label, declared, has_epochs=resolved["epochs"].source == "given")
    return taken


def _check_local_steps(label: str, declared: declare.Method, *, has_epochs: bool) -> None:
    if "epochs" in _by_name.takes(declared.check):
        raise ValueError(
            f"compare(local_steps=...): {label} counts epochs, so it cannot train for a fixed number of steps. Leave "
            "local_steps out, or turn it off for this method only, as in METHOD:local_steps=None."
        )
    if declared.clients == "pooled":
        messages.note(
            f"{label} trains on the pooled data for only as many local_steps as one client. To match the steps of all "
            "clients together, give it more, as in METHOD:local_steps=100."
        )
    elif has_epochs:
        messages.note(f"{label} takes local_steps in place of epochs, so your `epochs` is ignored.")


def from_sources(resolved: Mapping[str, Resolved], *sources: Source) -> Values:
    """The values that come from one of these sources."""
    return {name: one.value for name, one in resolved.items() if one.source in sources}
