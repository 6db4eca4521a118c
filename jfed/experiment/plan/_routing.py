"""Decides for each value of a cell whether it is an option of `compare`, or an argument of one of its functions.

Most options are both: a method with an argument `rounds` gets that option. But `compare` has gained options whose names
programs already used for arguments of their own. So the options in `options.YIELDING` leave their value to a function
that has an argument of that name. If such a value is shared, these programs meant it for that function alone, and it is
withheld from the other cells; since that may be a mistake, it puts the comparison in doubt.

No other module looks at the signatures of a neighbouring cell.
"""

import functools
import os
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Any, NamedTuple

from jfed import messages
from jfed._base import _validate
from jfed.experiment import _by_name, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data import partitions
from jfed.experiment.cell import FUNCTIONS, NOT_PASSED, Cell
from jfed.experiment.options import OPTIMIZER, OPTIONS, YIELDING, names
from jfed.experiment.plan._design import Design, merged_lists

_LISTS = names("cell", kind="list")
_CHANGE_NO_RESULT = (*names(saved=False), "keep_models", "merge_lora", "data_name")
_OF_STRATEGIES = {"optimizer", "accumulate", "all_reduce", "outer_rate", "outer_momentum", "tensor"}  # these yield too


class Routed(NamedTuple):
    """The values of one method in one setting."""

    values: Values  # all that the user has given to it; functions take them by name
    arguments: frozenset[str]  # the names of options that are only arguments of its functions here
    withheld: frozenset[str]  # those of shared values that are arguments of another cell's functions

    def is_option(self, name: str) -> bool:
        """Whether the value of this name, or its list to try, has the meaning that the table of options gives it."""
        return name not in self.arguments and name not in self.withheld


def routed(design: Design, shared: Values, label: str, setting: str) -> Routed | None:
    """Collects the values of a cell; a later level counts: shared, of the setting, of the method, of both.

    Args:
      design: of the comparison.
      shared: its shared values, with the data read.
      label: of the method.
      setting: its label.

    Returns:
      The values; None if the method is left out of this setting.
    """
    own_levels = design.levels_of(label, setting)
    if own_levels is None:
        return None
    levels = *_meant_for(design, own_levels[0], [shared, design.settings[setting]]), *own_levels
    values = {name: x for level in levels for name, x in level.items()} | merged_lists(*levels)
    own = own_levels[0] | own_levels[1]
    arguments = _arguments([values])
    if "problem" in own:
        if any(options.get("problem") is not None for options in shared_options(design).values()):
            raise ValueError(
                f"compare({label}): a method cannot have its own `problem`, since all methods must solve the same one. "
                "To compare several problems, give them as `settings`."
            )
        arguments |= {"problem"}
    withheld = _arguments_in(design, setting) & _set_in(levels[:2]) - _set_in(own_levels) - arguments
    if _implies_server(design, values, own_levels):
        values["server"] = "sgd"
    values = _with_names(values, design.as_objects.get((label, setting), set()))
    return Routed(_with_own_arguments(values, own), frozenset(arguments), frozenset(withheld))


def option_of(routed: Routed, name: str) -> Any:
    """The value that a cell has for a yielding option; None if it has none, or if that is a function's argument."""
    value = routed.values.get(name) if routed.is_option(name) else None
    return None if isinstance(value, str) and value.lower() in ("none", "null") else value


def has_option(design: Design, name: str) -> bool:
    """Whether any cell has a value for a yielding option."""
    if name not in _set_in(design.levels):
        return False
    cells = (routed(design, design.shared, label, setting) for label in design.methods for setting in design.settings)
    return any(one is not None and option_of(one, name) is not None for one in cells)


def _with_names(values: Values, options: Set[str]) -> Values:
    """Marks the texts of some options, also in their lists, as names of objects."""

    def marked(value: Any) -> Any:
        return _by_name.Name(value) if isinstance(value, str) else value

    values = values | {name: marked(values[name]) for name in values.keys() & options}
    for kind in _LISTS:
        lists = values[kind]
        values[kind] = lists | {name: list(map(marked, lists[name])) for name in lists.keys() & options}
    return values


def _implies_server(design: Design, values: Values, own_levels: Sequence[Values]) -> bool:
    """Whether a `server_rate` or `server_momentum` asks for SGD at a server that has no such argument.

    A method's own value does. A shared one does if the method names a `server`, and no function takes such a value:
    the rate that suits FedAdam would stall FedBuff.
    """
    method, rates = values["method"], {*_by_name.AT_SERVER.values()}
    if not rates & _set_in([values]) or "server" in _set_in([values]) | _by_name.named_by_users(values):
        return False
    if rates & _set_in(own_levels) - _by_name.taken_by(values):
        return "server" in _by_name.takes(method) and not _by_name.declaration(method).at_server
    return "server" in _by_name.named(method) and not any(rates & _by_name.taken_by(level) for level in design.levels)


def _meant_for(design: Design, own: Values, levels: Sequence[Values]) -> Sequence[Values]:
    """Shared values without those that a strategy, which has its `own`, would take by mistake."""
    declared = _by_name.declaration(own["method"])
    if not declared.is_strategy:
        return levels
    others = [level for level in design.levels if not _by_name.declaration(level.get("method")).is_strategy]
    left_out = _OF_STRATEGIES & set().union(*map(_by_name.taken_by, others))
    left_out |= {*OPTIMIZER} if {*OPTIMIZER} & {*declared.usual, *own} else set()

    def without(values: Values) -> Values:
        return {name: without(x) if name in _LISTS else x for name, x in values.items() if name not in left_out}

    return list(map(without, levels))


def shared_options(design: Design) -> dict[str, Values]:
    """The options that all methods have, for each setting."""

    def options_in(setting: str) -> Values:
        arguments = _arguments_in(design, setting)
        return {name: x for name, x in (design.shared | design.settings[setting]).items() if name not in arguments}

    return {setting: options_in(setting) for setting in design.settings}


def with_dp_fedavg(design: Design) -> Design:
    """Adds DP-FedAvg for an `epsilon` that no function takes."""
    has_epsilon = any(level.get("epsilon") is not None for level in (design.shared, *design.settings.values()))
    if not has_epsilon or any("epsilon" in _by_name.taken_by(level) for level in design.levels):
        return design
    label, values = registry.method("dp_fedavg")
    return design.with_method(label, values, label)


def with_call_options(design: Design, options: Values, of_reader: Sequence[str]) -> tuple[Design, Values]:
    """Parts the options of the whole call from the values of its cells.

    Args:
      design: its shared values still have the options of the reader.
      options: the arguments of `compare` that a function may have too.
      of_reader: the names that the reader of the data takes.

    Returns:
      The design, whose shared values have those options that are a function's arguments; and the other options.
    """
    options, arguments = {name: x for name, x in options.items() if x is not None}, _arguments(design.levels)
    of_call = options | {name: x for name, x in design.shared.items() if name in of_reader}
    if "partition" not in arguments and partitions.given(design.shared.get("partition")) is not None:
        of_call["partition"] = design.shared["partition"]
    of_call = {name: x for name, x in of_call.items() if name not in arguments}
    if "layout" in of_reader and type(design.shared.get("validation")) in (str, _by_name.Word):  # a part of a folder
        of_call["validation"] = design.shared["validation"]
    shared = {name: x for name, x in (design.shared | options).items() if name not in of_call}
    return design._replace(shared=shared), of_call


def report_collisions(design: Design, cells: Sequence[Cell], of_reader: Sequence[str]) -> None:
    """Refuses each shared value that is a function's argument, and that other cells would take for an option.

    Args:
      design: of the comparison.
      cells: all of it.
      of_reader: the names that the reader of the data takes.
    """
    takers: dict[str, dict[str, None]] = {}
    losers: dict[str, dict[str, None]] = {}
    for cell in cells:
        routes = routed(design, design.shared, cell.label, cell.setting)
        assert routes is not None
        for name in routes.arguments & _set_in([design.shared, design.settings[cell.setting]]):
            takers.setdefault(name, {})[cell.label] = None
        for name in (
            routes.withheld - cell.reads - (set() if "devices" in cell.declared.usual else {"devices", "together"})
        ):  # only strategies take it
            if name not in routes.values or _could_be_option(name, routes.values[name]):
                losers.setdefault(name, {})[cell.label] = None
        _note_unused_rate(cell, routes)
        _check_every(cell, design.settings[cell.setting])
        _check_strategy(cell, _set_in([design.shared, design.settings[cell.setting]]) - _set_in([routes.values]))
        _note_own_values(cell, design.methods[cell.label])
    for name in sorted({*takers, *losers}):
        if OPTIONS[name].owner == "reader" and name not in of_reader:
            continue
        whose = ", ".join(takers.get(name, ["another function"]))
        what = f"compare({name}=...): this value goes to the argument `{name}` of {whose}"
        if name not in losers or name in _CHANGE_NO_RESULT:
            messages.note(f"{what}, and does not act as compare's own option of that name.")
            continue
        is_by_method = OPTIONS[name].owner not in ("call", "reader") and name != "problem"
        fix = f"Give the value to each method that needs it, as in METHOD:{name}=VALUE"
        fix += "" if is_by_method else ", or rename that argument if you mean compare's own option"
        raise ValueError(f"{what}, so {', '.join(losers[name])} would run without this option. {fix}.")


def _arguments(levels: Iterable[Values]) -> set[str]:
    """The yielding options that the functions among some values have as arguments with a meaning of their own."""
    arguments: set[str] = set()
    for function in (level[name] for level in levels for name in FUNCTIONS if name in level):
        own = _by_name.takes(function) & YIELDING
        if _by_name.is_of_jfed(function):
            own -= {"downlink"}
        if _by_name.declaration(function).gradients:
            own -= {"problem"}
        if _by_name.declaration(function).is_strategy:
            own -= {*names("recipe")}
        arguments |= own
    return arguments


def _arguments_in(design: Design, setting: str) -> set[str]:
    """The names whose values in a setting reach an argument: a shared one in any cell, and the setting's in its own."""
    of_methods = [level for label in design.methods for level in design.levels_of(label, setting) or ()]
    in_setting = _arguments([design.shared, design.settings[setting], *of_methods])
    return in_setting | (_arguments(design.levels) & _set_in([design.shared]) - design.settings[setting].keys())


def _set_in(levels: Iterable[Values]) -> set[str]:
    """The names that have a value other than None, or a list to try."""
    named: set[str] = set()
    for level in levels:
        named |= {name for name, x in level.items() if x is not None}
        named |= {name for kind in _LISTS for name in level.get(kind, {})}
    return named


def _with_own_arguments(values: Values, own: Values) -> Values:
    """Binds the values that a method has been given for arguments to which `compare` passes no shared value."""
    method = values["method"]
    parameters = _by_name.named(method)
    bound = {
        name: _by_name.meant(name, own[name], _by_name.default_of(parameters[name]))
        for name in sorted({*NOT_PASSED} - {"work"})
        if name in own and name in parameters
    }
    if not bound:
        return values
    no_options = {name for name, x in bound.items() if x is None or not _could_be_option(name, x)}
    return {n: x for n, x in values.items() if n not in no_options} | {"method": functools.partial(method, **bound)}


def _note_unused_rate(cell: Cell, routes: Routed) -> None:
    if "server" in _by_name.named(cell.method).keys() - cell.given and _by_name.is_of_jfed(cell.method):
        for name in sorted({*_by_name.AT_SERVER.values()} & _set_in([routes.values]) - cell.reads):
            messages.note(
                f"The shared {name} does not reach {cell.label}, which keeps its default server optimizer. To apply "
                "the value there too, give that method server=sgd."
            )


def _check_every(cell: Cell, of_setting: Mapping[str, Any]) -> None:
    if "every" in of_setting and "every" in _by_name.named(cell.method):
        raise ValueError(
            "compare(settings): `every` in a setting may be the number of rounds between evaluations, or the "
            f"argument of {cell.label} with the same name. To vary the method's argument, list the method once for "
            "each value, as in METHOD:every=2; to set the evaluations, give `every` to compare itself."
        )


def _check_strategy(cell: Cell, lost: set[str]) -> None:
    """Refuses shared values that a strategy takes, and has left to another function."""
    for name in sorted(lost & _OF_STRATEGIES & _by_name.takes(cell.method) - cell.declared.usual.keys()):
        if cell.declared.is_strategy and not (name == "optimizer" and "client_optimizer" in cell.given):
            raise ValueError(
                f"compare({name}=...): one of your functions has an argument `{name}`, so the value goes to that "
                f"function and not to {cell.label}. If your function is a strategy too, decorate it with "
                f"@declare.strategy(NAME). Otherwise write {cell.label}:{name}=VALUE."
            )


def _note_own_values(cell: Cell, own: Values) -> None:
    """Says who gets those values of a method that have two meanings."""
    for name in own.keys() & {*NOT_PASSED} & cell.given & getattr(cell.method, "keywords", {}).keys():
        messages.note(
            f"The {name} that you gave to {cell.label} is used twice: as the method's own argument, and as compare's "
            "option of that name."
        )
    for name in own.keys() & {*cell.declared.at_server} if not _by_name.is_declared(cell.method) else ():
        of_server = _by_name.spelled(cell.method, name)
        messages.note(
            f"The {name} that you gave to {cell.label} sets the local training of its clients, not the method's "
            f"argument of that name. For its own argument, give {of_server}."
        )


def _could_be_option(name: str, value: Any) -> bool:
    """False if the option of this name would refuse a value of this type, which is then meant for an argument."""
    option = OPTIONS[name]
    if option.kind in ("function", "object"):
        return not isinstance(value, str | int | float)
    if isinstance(value, bool):
        return option.kind == "flag" or name in ("labels", "masks")
    if isinstance(value, int | float):
        is_share = name in ("test", "hold_out") and 0 < value < 1
        is_whole = _validate.is_whole(value, 1 if name == "every" else 0)
        return (
            is_share
            or option.kind in ("number", "list")
            or (is_whole and (option.kind == "whole" or name == "hold_out"))
        )
    if isinstance(value, _by_name.Word) and option.kind == "flag":
        return True
    return option.kind in ("text", "list", "any") or not isinstance(value, str | os.PathLike)
