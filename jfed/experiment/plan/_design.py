"""Reads the arguments of `compare` as a design: its methods and settings by label, with their values as given."""

import itertools
from collections.abc import KeysView, Mapping, Sequence, Set
from typing import Any, NamedTuple

import numpy as np

from jfed import _validate, graphs
from jfed.experiment import registry
from jfed.experiment.options import names
from jfed.experiment.plan import (
    _by_name,
    _data,
    _population,
)
from jfed.experiment.plan._by_name import Values
from jfed.experiment.plan._resolving import named_in
from jfed.experiment.plan.scenario.facts import label_of


class Design(NamedTuple):
    """The methods and settings of a comparison, with their values as they were given."""

    methods: dict[str, Values]  # by label
    settings: dict[str, Values]  # by label
    shared: Values
    as_given: dict[str, Any]  # each method by its label
    metric: Any = None  # the argument of `compare`
    validates: bool = False  # whether validation data choose the round

    @property
    def claimed(self) -> set[str]:
        """The names that any function takes itself; an option or recipe of `compare` leaves these values to it."""
        by_setting = [here for own in self.methods.values() for here in own.get("settings", {}).values() if here]
        return set().union(*map(named_in, (self.shared, *self.settings.values(), *self.methods.values(), *by_setting)))

    @property
    def has_problem(self) -> bool:
        """Whether the option `problem` is given, and is no value of a user's function; methods on gradients get it."""
        is_given = any(level.get("problem") is not None for level in (self.shared, *self.settings.values()))
        others = {
            label: own for label, own in self.methods.items() if not _by_name.declaration(own["method"]).gradients
        }
        return is_given and "problem" not in self._replace(methods=others).claimed


def design(methods: Any, settings: Mapping[str, Any] | None, shared: Values) -> Design:
    """Finds the methods and labels the settings; an `epsilon` that no method takes adds DP-FedAvg."""
    given = _labelled(methods)
    found = Design(
        {label: own for label, own, _ in given}, labelled_settings(settings), shared, {n: x for n, _, x in given}
    )
    has_epsilon = any(level.get("epsilon") is not None for level in (shared, *found.settings.values()))
    if has_epsilon and "epsilon" not in found.claimed:
        label, own = registry.method("dp_fedavg")
        return found._replace(methods=found.methods | {label: own}, as_given=found.as_given | {label: label})
    return found


def with_options(design: Design, options: Values, of_reader: Sequence[str]) -> tuple[Design, Values]:
    """Parts the options of `compare` and of its reader from the values of the cells.

    Returns the design, whose shared values have those `options` that a function takes itself, and the other options.
    """
    claimed, given = design.claimed, {name: x for name, x in options.items() if x is not None}
    own = {name: x for name, x in given.items() if name not in claimed}
    own |= {name: x for name, x in design.shared.items() if name in {*of_reader} - (claimed & {*names(yields=True)})}
    if "layout" in of_reader and type(design.shared.get("validation")) in (str, _by_name.Word):  # a part of a folder
        own["validation"] = design.shared["validation"]
    shared = {name: x for name, x in (design.shared | given).items() if name not in own}
    return design._replace(shared=shared), own


def with_each_held_out(design: Design, examples: _data.Data) -> Design:
    """Makes a setting for each client where `hold_out` is "each"."""
    settings = {}
    for label, own in design.settings.items():
        given = design.shared | {"train": examples.train, "test": examples.test, "method": None} | own
        if str(given.get("hold_out")) != "each" or "hold_out" in design.claimed:
            settings[label] = own
            continue
        if isinstance(given["train"], graphs.Graph) and "num_clients" not in given:
            raise ValueError("compare(hold_out='each'): the graph has no number of clients yet. Give num_clients.")
        given = given if examples.kind == "arrays" else _data.pooled_for_partition(given)
        clients = _population.clients(given, _population.first_examples(given["train"]))
        for name in _population.domains(clients, examples):
            settings[", ".join(filter(None, (label, label_of(name))))] = own | {"hold_out": name}
    return design._replace(settings=settings)


def _labelled(methods: Any) -> list[tuple[str, Values, Any]]:
    """The label of each method, its values, and the method as it was given."""
    if isinstance(methods, Mapping):
        named = [(str(label), registry.method(one)[1], one) for label, one in methods.items()]
    else:
        named = [
            (*registry.method(one), one)
            for one in ([methods] if callable(methods) or isinstance(methods, str) else _in_order(methods))
        ]
    labels = [label for label, _, _ in named]
    if not named or len(set(labels)) < len(labels):
        raise ValueError(f"compare(methods={labels}): each needs its own label; give a dict by label.")
    return named


def labelled_settings(settings: Mapping[str, Any] | None) -> dict[str, Values]:
    """The values of each setting, by label."""
    if not settings:
        return {"": {}}
    if "method" in settings or any(isinstance(one, Mapping) and "method" in one for one in settings.values()):
        raise ValueError("compare(settings): every method runs in every setting; list them in `methods`.")
    if all(isinstance(one, Mapping) for one in settings.values()):
        return {str(label): dict(one) for label, one in settings.items()}
    settings = checked_lists("settings", settings)
    found = [dict(zip(settings, one, strict=True)) for one in itertools.product(*settings.values())]
    return {", ".join(_in_label(name, x) for name, x in one.items()): one for one in found}


def _in_label(name: str, value: Any) -> str:
    return str(value) if isinstance(value, str) else f"{name} {value}"


def checked_lists(where: str, lists: Any) -> dict[str, list[Any]]:
    """The lists of `settings`, `tune` or `grid` by name, each with numbers or names in a fixed order."""
    if not isinstance(lists, Mapping):
        raise ValueError(f"compare({where}={_validate.shown(lists)}): give lists by name, as in {{'epochs': [1, 5]}}.")
    for name, given in lists.items():
        if isinstance(given, str | Mapping) or not hasattr(given, "__len__") or not len(given):
            own = f"; those of one method stand with it, as in {{'method': ..., {where!r}: ...}}"
            cure = "give a list of values to try" + own * (isinstance(given, Mapping) and where != "settings")
            raise ValueError(f"compare({where}[{name!r}]={_validate.shown(given)}): {cure}.")
        if not all(x is None or isinstance(x, str | int | float | np.number) for x in given):
            raise ValueError(
                f"compare({where}[{name!r}]): a list takes numbers and names, and no objects; give each a label, as in "
                f"settings={{'label': {{{name!r}: ...}}}}."
            )
    return {name: _in_order(given) for name, given in lists.items()}


def _in_order(given: Any) -> list[Any]:
    """The members of a set have another order in each process, and jobs must agree on one."""
    return sorted(given, key=str) if isinstance(given, Set) and not isinstance(given, KeysView) else list(given)
