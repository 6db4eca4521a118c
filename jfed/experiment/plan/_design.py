"""Reads the arguments of `compare` as a design: its methods and settings by label, with their values as given."""

import itertools
import os
from collections.abc import KeysView, Mapping, Set
from typing import Any, NamedTuple

import numpy as np

from jfed._base import _validate
from jfed.experiment import registry
from jfed.experiment._by_name import Values
from jfed.experiment.options import names


class Design(NamedTuple):
    """The methods and settings of a comparison, with their values as they were given."""

    methods: dict[str, Values]  # by label
    settings: dict[str, Values]  # by label
    shared: Values
    as_given: dict[str, Any]  # each method by its label
    listed: tuple[str, ...] = ()  # the options whose values make the labels of settings, after any label of the user's
    as_objects: Mapping[tuple[str, str], Set[str]] = {}  # by label and setting; see `_handed_on`
    as_written: Values | None = None  # the shared values, if `_accumulation` has put them in other terms

    @property
    def levels(self) -> list[Values]:
        """All dicts of values: shared, of each setting, of each method, and of each method in one setting."""
        of_both = [values for own in self.methods.values() for values in own.get("settings", {}).values() if values]
        return [self.shared, *self.settings.values(), *self.methods.values(), *of_both]

    def sources(self, train: Any) -> list[Any]:
        """The data of the call, which are `train`, and those of its settings."""
        return [train, *(values["train"] for values in self.settings.values() if "train" in values)]

    def levels_of(self, label: str, setting: str) -> tuple[Values, Values] | None:
        """The values of a method, and those that it has in one setting only; None if it is left out there."""
        own = dict(self.methods[label])
        by_setting = own.pop("settings", {})
        if odd := by_setting.keys() - self.settings.keys():
            cure = f"the comparison has no setting with this label, so name one of the settings {list(self.settings)}"
            if list(self.settings) == [""]:
                cure = "the comparison has no settings. Define this one in compare's own `settings`, or remove it here"
            raise ValueError(f"compare({label}'s settings[{min(odd)!r}]): {cure}.")
        in_setting = by_setting.get(setting, {})
        return None if in_setting is None else (own, in_setting)

    def with_method(self, label: str, values: Values, as_given: Any) -> "Design":
        """The design with one more method."""
        return self._replace(methods=self.methods | {label: values}, as_given=self.as_given | {label: as_given})


def design(methods: Any, settings: Mapping[str, Any] | None, shared: Values) -> Design:
    """Finds the methods and labels the settings."""
    labelled = _labelled(methods)
    as_given = {label: method for label, _, method in labelled}
    by_label = labelled_settings(settings)
    listed = tuple(name for name, one in (settings or {}).items() if not isinstance(one, Mapping))
    return Design({label: values for label, values, _ in labelled}, by_label, shared, as_given, listed)


def merged_lists(*levels: Values) -> Values:
    """The lists of `tune` and `grid`; a later level replaces a list by its own value or list of that name."""
    merged: Values = {kind: {} for kind in names("cell", kind="list")}
    for level in levels:
        named = [name for kind in merged for name in level.get(kind, {})]
        if twice := {name for name in named if named.count(name) > 1}:
            raise ValueError(
                f"compare(tune[{min(twice)!r}]): this hyperparameter is in `grid` too. List its values either in "
                "`tune` or in `grid`, not in both."
            )
        for kind, lists in merged.items():
            own = checked_lists(kind, level.get(kind, {}))
            merged[kind] = {name: x for name, x in lists.items() if name not in (*level, *named)} | own
    return merged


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
        fault = "no method is given. Name at least one, as in methods=['fedavg']"
        if named:
            fault = (
                "two methods have the same label, but each needs its own label. Give a dict from labels to methods, as "
                "in {'small': 'fedprox:mu=0.01', 'large': 'fedprox:mu=1'}"
            )
        raise ValueError(f"compare(methods={labels}): {fault}.")
    return named


def labelled_settings(settings: Mapping[str, Any] | None) -> dict[str, Values]:
    """The values of each setting, by label: each of those that have a label, with all combinations of the lists."""
    if not settings:
        return {"": {}}
    if "method" in settings or any(isinstance(one, Mapping) and "method" in one for one in settings.values()):
        raise ValueError(
            "compare(settings): a setting cannot choose the method, because every method runs in every setting. To "
            "compare several methods, list them in `methods`."
        )
    labelled = {str(label): dict(one) for label, one in settings.items() if isinstance(one, Mapping)}
    lists = {name: one for name, one in settings.items() if not isinstance(one, Mapping)}
    if not lists:
        return labelled
    if "train" in lists and isinstance(lists["train"], list | tuple):
        lists["train"] = [os.fspath(x) if isinstance(x, os.PathLike) else x for x in lists["train"]]
    lists = checked_lists("settings", lists)
    combinations = [dict(zip(lists, one, strict=True)) for one in itertools.product(*lists.values())]
    return {
        ", ".join([*filter(None, [label]), *(_in_label(name, x) for name, x in one.items())]): values | one
        for label, values in (labelled or {"": {}}).items()
        for one in combinations
    }


def _in_label(name: str, value: Any) -> str:
    return str(value) if isinstance(value, str) else f"{name} {value}"


def checked_lists(where: str, lists: Any) -> dict[str, list[Any]]:
    """The lists of `settings`, `tune` or `grid` by name, each with numbers or names in a fixed order."""
    if not isinstance(lists, Mapping):
        raise ValueError(
            f"compare({where}={_validate.shown(lists)}): it must be a dict from option names to lists of values. Write "
            f"it as in {{'epochs': [1, 5]}}."
        )
    for name, tried in lists.items():
        if isinstance(tried, str | Mapping) or not hasattr(tried, "__len__") or not len(tried):
            own = (
                ". To try values for one method only, put them in that method's entry, as in "
                f"{{'method': ..., {where!r}: ...}}"
            )
            cure = "this is not a list with at least one value, so give a list of values to try" + own * (
                isinstance(tried, Mapping) and where != "settings"
            )
            raise ValueError(f"compare({where}[{name!r}]={_validate.shown(tried)}): {cure}.")
        if not all(x is None or isinstance(x, str | int | float | np.number) for x in tried):
            raise ValueError(
                f"compare({where}[{name!r}]): a list takes numbers and names only, not Python objects. To compare "
                f"objects, give each a labelled setting, as in settings={{'label': {{{name!r}: ...}}}}."
            )
    return {name: _in_order(tried) for name, tried in lists.items()}


def _in_order(members: Any) -> list[Any]:
    """The members of a set have another order in each process, and jobs must agree on one."""
    return sorted(members, key=str) if isinstance(members, Set) and not isinstance(members, KeysView) else list(members)
