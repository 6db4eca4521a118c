"""Checks the values that are given to `compare`: each is read by something, and means what its words say."""

import inspect
import typing
from collections.abc import Sequence
from typing import Any

from jfed import declare
from jfed._base import _marks, _validate
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment.cell import FUNCTIONS, Cell
from jfed.experiment.options import OPTIONS, Owner, names

_CHECKED: tuple[Owner, ...] = ("cell", "parts", "sgd", "method")  # the other owners check their values themselves
_NUMBERS = names(*_CHECKED, kind="number") + names(*_CHECKED, kind="whole")
_OF_METHODS = (
    "metrics aggregator memory is_local message broadcast decode duration staleness compressor optimizer trains adapts"
)
_OBJECTS = (*names(kind="object"), *FUNCTIONS, *_OF_METHODS.split())  # which no word or number can stand for


def understood(values: Values) -> Values:
    """Gives the words among a cell's values the meaning that they have for the functions which take them."""
    functions = [values.get(name) for name in FUNCTIONS]
    defaults: Values = dict.fromkeys(_NUMBERS + names("recipe"))
    of_users = _by_name.named_by_users(values)
    defaults |= {name: False for name in names("cell", "model", kind="flag") if name != "remat" or name not in of_users}
    defaults |= {name: False for name in names("recipe", kind="flag") if name not in of_users}
    defaults |= {} if "equal_weights" in of_users else {"equal_weights": False}
    for function in reversed(functions):
        for name, parameter in _by_name.named(function).items():
            default = _by_name.default_of(parameter)
            if default is not parameter.empty:
                defaults[name] = default
    usual = _by_name.declaration(values["method"]).usual
    defaults |= {name: x for name, x in usual.items() if isinstance(x, int | float)}

    of_kit = _by_name.takes(values["method"]) | {*names("cell", "parts")}
    of_kit |= set() if "work" in values else {*_NUMBERS}

    is_strategy = _by_name.declaration(values["method"]).is_strategy
    switches = {name for f in functions for name, one in _by_name.named(f).items() if _by_name.is_switch(one)}

    def one(name: str, value: Any) -> Any:
        if name in switches and str(value).lower() not in ("none", "null"):
            return _by_name.meant(name, value, False)
        value = _by_name.meant(name, value, defaults.get(name, inspect.Parameter.empty))
        if name in of_users or name not in of_kit or (name == "optimizer" and is_strategy):
            return value
        return _checked(name, value, is_number=isinstance(defaults.get(name), float))

    meanings = {name: one(name, value) for name, value in values.items()}
    for kind in ("tune", "grid"):
        meanings[kind] = {name: [one(name, x) for x in tried] for name, tried in values[kind].items()}
    return meanings


def _checked(name: str, value: Any, *, is_number: bool) -> Any:
    """A value that the kit takes, refused if it is of another type; 1e3 is a whole number too."""
    is_name = name in ("aggregator", "metrics", "compressor") and isinstance(value, str)
    if name in ("uplink", "compressor") and isinstance(value, int | float):
        raise ValueError(
            f"compare({name}={value}): it must be a compressor, not a number. Give a name, such as top_k:0.01."
        )
    if name == "server" and isinstance(value, int | float):
        raise ValueError(
            f"compare(server={value}): it must be an optimizer, not a number. Give a name such as adam, or "
            f"server_rate={value:g} if you mean the server's learning rate."
        )
    if name in _OBJECTS and isinstance(value, str | int | float) and not is_name:
        raise ValueError(
            f"compare({name}={value!r}): it must be a Python function or object, not a name or a number. Pass the "
            "object to run.compare in Python, or build it into a method of your own."
        )
    if (is_number or name in _NUMBERS) and isinstance(value, str | bool | tuple | list):
        cure = "Write decimals with a point, and on the command line separate several values with spaces"
        if isinstance(value, bool):
            cure = "Give a number in place of True or False; on the command line, write it after the option"
        elif not isinstance(value, str):
            cure += ". In Python, list several values in `tune` or `settings`"
        raise ValueError(f"compare({name}={_validate.shown(value)}): it must be a number. {cure}.")
    if name == "cohort" and isinstance(value, float) and not value.is_integer():
        raise ValueError(
            f"compare(cohort={value}): it is the number of clients in a round, not a share of the clients. Give a "
            "whole number, such as 10."
        )
    return (
        int(value)
        if name in names(*_CHECKED, kind="whole") and isinstance(value, float) and value.is_integer()
        else value
    )


def check_read(values: Values, cells: Sequence[Cell], whom: str, *, is_shared: bool = False) -> None:
    """Refuses a value or a list that none of the cells reads; shared values may be mistyped arguments of `compare`."""
    read, tunable = set().union(*(cell.reads for cell in cells)), set().union(*(cell.tunable for cell in cells))
    for kind in ("tune", "grid"):
        if odd := values.get(kind, {}).keys() - tunable:
            hint = _hint(min(odd), (tunable | {*names("recipe")}) - {*_OBJECTS})
            hint = (
                "to compare its values, give them as `settings`."
                if min(odd) in names("attack", "threat", "model", "scenario", "system", "privacy")
                else hint
            )
            raise ValueError(
                f"compare({kind}[{min(odd)!r}]): this is not a hyperparameter of {whom} that jfed is able to tune; "
                f"{hint}"
            )
    if values.get("pick") and not any(cell.grid for cell in cells):
        raise ValueError(
            f"compare(pick=...): `pick` chooses among the runs of a `grid`, but there is no grid for {whom}. Give "
            "`grid`, or leave `pick` out."
        )
    if odd := {name for name, value in values.items() if value is not None} - read:
        name = min(odd)
        if name == "learning_rate" and "step_size" in read:
            raise ValueError(
                f"compare(learning_rate=...): this option is not used by {whom} in this comparison, so give step_size "
                "in its place."
            )
        if not is_shared and isinstance(values.get("uplink"), str) and name not in OPTIONS:
            quoted = f"uplink='{values['uplink']},{name}={values[name]}'"
            raise ValueError(
                f"compare({name}=...): this option is not used by {whom}. If it is an argument of the uplink "
                f"compressor, write {quoted}."
            )
        if name in names("call"):
            raise ValueError(
                f"compare({name}=...): this option is the same for all methods and settings, so a single one cannot "
                "set it. Give it at the top level of the call or config file."
            )
        if name in names("attack", "threat"):
            needed = (
                "an aggregator by name, such as multi_krum" if name == "byzantine" else "an attack, such as backdoor"
            )
            raise ValueError(
                f"compare({name}=...): on its own, this option has no effect on {whom}. Give {needed}, or leave it out."
            )
        _check_not_replaced(name, cells)
        known = read | {
            *names("recipe", "model", "scenario", "system", "privacy"),
            "attack",
            "clock",
            "problem",
            "downlink",
            "cohorts",
            "equal_weights",
        } - {*names(help="")}
        known |= {*names("call"), "epsilon", "length"} if is_shared else set()
        if isinstance(values[name], str | int | float):
            known -= {*_OBJECTS, "train", "tune", "grid"} - {"aggregator", "optimizer"}
        if isinstance(values[name], int | float) and name not in _by_name.AT_SERVER.values():
            known -= {"server"}
        is_spelt_rightly = name in OPTIONS and name not in _by_name.AT_SERVER.keys() | _by_name.AT_SERVER.values()
        fix = "leave it out." if is_spelt_rightly else _hint(name, known - {name})
        raise ValueError(f"compare({name}=...): this option is not used by {whom} in this comparison; {fix}")


def _check_not_replaced(name: str, cells: Sequence[Cell]) -> None:
    """Says which function of the user's has taken the place of the one that would read an option."""
    if name == "client_map" and all(_by_name.is_users(cell.method) for cell in cells):
        raise ValueError(
            "compare(client_map=...): your method does not take it. Add `**options` to the method's arguments and pass "
            "them on to algorithms.federated, or leave client_map out."
        )
    part = "work" if name in names("sgd", "recipe") else {"cohort": "sampler", "metrics": "evaluate"}.get(name)
    if part is None or not all(part in cell.given for cell in cells):
        return
    fix = f"Add an argument `{name}` to your `{part}` function, or leave {name} out."
    if part == "work":
        fix += " To train clients with a plain Python function, give that function to algorithms.eager, not as `work`."
    raise ValueError(f"compare({name}=...): it has no effect, since the `{part}` that you give does not take it. {fix}")


def check_filled(cell: Cell) -> None:
    """Refuses None, which an empty entry of a file also gives, where a function of jfed needs a value."""
    lists = {**cell.tune, **cell.grid}
    empty = {name for name in cell.given if name in cell.values and cell.values[name] is None and name not in lists}
    empty |= {name for name, tried in lists.items() if any(x is None for x in tried)}
    trains_by_work = _by_name.takes_work(cell.method, cell.values)
    for function in (cell.method, cell.sampler, *([cell.work] if trains_by_work else [])):
        if not str(getattr(_marks.behind_partial(function), "__module__", "")).startswith("jfed."):
            continue
        for name, parameter in _by_name.named(function).items():
            if name in empty and _needs_value(name, parameter, cell.declared):
                raise ValueError(
                    f"compare({name}=None): {cell.label} needs a value for `{name}`. Give one, or leave {name} out."
                )


def _needs_value(name: str, parameter: inspect.Parameter, declared: declare.Method) -> bool:
    if parameter.default is None or type(None) in typing.get_args(parameter.annotation):
        return False
    defaults = parameter.default, declared.usual.get(name), OPTIONS[name].default if name in OPTIONS else None
    return parameter.annotation in (int, float) or any(type(x) in (int, float, str) for x in defaults)


def _hint(name: str, known: set[str]) -> str:
    if name in _by_name.AT_SERVER.values() and "server" in known:
        return "use fedavgm, or give a method a server optimizer, as in fedprox:server=sgd."
    others = {other: own for own in known & OPTIONS.keys() for other in OPTIONS[own].also_called}
    return _by_name.hint(name, {one: one for one in known} | others)
