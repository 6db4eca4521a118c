"""Finds the encoding that data must have before they are read: that of a kept model, or of the runs to resume."""

import functools
from collections.abc import Callable
from pathlib import Path

from jfed.experiment import _by_name
from jfed.experiment._workloads.choice import needs_one_test_set
from jfed.experiment._workloads.data import encoding
from jfed.experiment._workloads.data.encoding import Encoding, Prior
from jfed.experiment.folder import _folder
from jfed.experiment.plan import _routing, _start
from jfed.experiment.plan._design import Design


def of_settings(design: Design, resumed: Path | None) -> Callable[[str | None], Prior]:
    """`label of a setting -> its prior`; that of None is for the data which the settings share."""
    plans = [] if resumed is None else _folder.read_index(resumed)[0]
    starts = {setting: _kept_in(design, setting) for setting in design.settings}

    @functools.cache
    def prior_of(setting: str | None) -> Prior:
        prior = stored_prior(setting)
        return prior._replace(pools_test=True) if prior.begun is None and _needs_one_test_set(design) else prior

    def stored_prior(setting: str | None) -> Prior:
        if setting is None:
            first, *others = starts.values()
            return _prior(first if all(one == first for one in others) else Encoding(), resumed if plans else None)
        # `hold_out="each"` adds to the labels of the settings.
        given = max((one for one in starts if f"{setting}, ".startswith(f"{one}, ") or not one), key=len)
        folders = [plan.folder for plan in plans if plan.setting == setting]
        has_own_data = bool(design.settings[given].keys() & {"train", "test"})
        return _prior(starts[given], folders[0] if folders else resumed if plans and not has_own_data else None)

    return prior_of


def _needs_one_test_set(design: Design) -> bool:
    """Whether a new comparison leaves a test table in the order of its rows, for a user's function or `hold_out`."""
    usual = [_by_name.declaration(values["method"]).usual for values in design.methods.values()]
    return any(needs_one_test_set(level) or level.get("summarise") is not None for level in (*design.levels, *usual))


def _kept_in(design: Design, setting: str) -> Encoding:
    """That of the first method which starts from a kept model; `_start` checks the others."""
    starts_anywhere = _routing.has_option(design, "start_from")
    for label in design.methods if starts_anywhere else ():
        routed = _routing.routed(design, design.shared, label, setting)
        source = None if routed is None else _routing.option_of(routed, "start_from")
        if source is not None and (kept := _start.encoding_of(source)) != Encoding():
            return kept
    return Encoding()


def _prior(kept: Encoding, resumed: Path | None) -> Prior:
    """Runs go on with the encoding that they began with, also if an earlier release ignored that of their start."""
    if resumed is None:
        return Prior(kept)
    begun, about = encoding.of_comparison(resumed), encoding.description(resumed).get("data")
    if kept != Encoding() and begun != Encoding():
        kept = begun._replace(rules=begun.rules or kept.rules)
    has_test = about is None or "test" in about.get("parts", ())
    is_by_client = about is not None and any("test" in client for client in about.get("clients", ()))
    return Prior(kept, begun, pools_test=begun.rules is not None and has_test and not is_by_client)
