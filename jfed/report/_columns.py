"""The columns of a comparison's table by name, which its page shows too. Their numbers come from `Comparison`."""

import re
from collections.abc import Callable, Mapping, Set
from typing import TYPE_CHECKING, Any

import numpy as np

from jfed.report import _caveats, _sets, _tested
from jfed.report._cells import Cell, column_of, is_cost, key_of, until_divergence
from jfed.report._label_words import Words
from jfed.report._numbers import reached
from jfed.report._orders import OF_ATTACKS, known_order
from jfed.report._tables import Column, in_seeds

if TYPE_CHECKING:
    from jfed.report.comparison import Comparison

_Key = tuple[str, str]  # method and setting

_LABELS = {  # of a column of the metrics, with the factor to its unit
    "round": ("round", 1.0),
    "loss": ("test loss", 1.0),
    "bytes_up": ("sent by clients, MB", 1e-6),
    "bytes_down": ("sent to clients, MB", 1e-6),
    "bytes_both": ("sent by and to clients, MB", 1e-6),
    "cloud_bytes_up": ("sent to the cloud, MB", 1e-6),
    "cloud_bytes_down": ("sent by the cloud, MB", 1e-6),
    "bits_up": ("bits sent by a client", 1.0),
    "bits_down": ("bits sent to a client", 1.0),
    "bits_both": ("bits sent by and to a client", 1.0),
    "gradient_calls": ("gradient calls of a client", 1.0),
    "seconds": ("wall time with compilation, s", 1.0),
    "simulated_seconds": ("simulated time, s", 1.0),
}
_OF_PROTECTIONS = {  # likewise, of simulated devices and privacy
    "simulated_hours": ("simulated time, h", 1.0),
    "joules": ("energy, kJ", 1e-3),
    "never_counted": ("devices that never count, %", 100.0),
    "epsilon": ("ε", 1.0),
    "epsilon_lower_bound": ("ε at least", 1.0),
    "inversion_psnr": ("inversion, dB", 1.0),
    "tokens_recovered": ("tokens recovered, %", 100.0),
}
_A_ROUND = {  # columns that are the mean over all rounds of a count of clients
    "sampled_a_round": "sampled",
    "late_a_round": "late",
    "interrupted_a_round": "interrupted",
    "partial_a_round": "partial",
    "counted_a_round": "reports",
}
_OF_PRIVACY = ("epsilon", "epsilon_lower_bound", "inversion_psnr", "tokens_recovered")
_BY_AXIS = {f"step_bytes_{axis}": (f"a step over {axis}, kB", 1e-3) for axis in ("data", "pipe", "tensor")}
_OF_STEPS = {  # likewise, of training on several devices
    "step_bytes": ("sent a step, MB", 1e-6),
    **_BY_AXIS,
    "device_bytes": ("memory, MB", 1e-6),
    "pipeline_bubble": ("bubble, %", 100.0),
    "step_seconds": ("step, ms", 1e3),
    "step_seconds_ethernet": ("on Ethernet, ms", 1e3),
    "step_seconds_nvlink": ("on NVLink, ms", 1e3),
}
_OF_TOKENS = {  # likewise, of a language model
    "loss": ("validation loss", 1.0),
    "trained_tokens": ("tokens, millions", 1e-6),
    "tokens_per_second": ("tokens a second", 1.0),
    "bytes_sent": ("sent by each, MB", 1e-6),
    "seconds_on_ethernet": ("time on Ethernet, s", 1.0),
    "seconds_on_nvlink": ("time on NVLink, s", 1.0),
    "seconds_on_internet": ("time on the internet, s", 1.0),
}
OF_PROBLEMS = {"suboptimality": "f(x) − f*", "squared_gradient_norm": "‖∇f(x)‖²", "squared_distance": "‖x − x*‖²"}
"""The labels of the metrics of a problem, whose axes are logarithmic."""
_TO_TARGET = "_to_target"
_LAST = "last(_[1-9][0-9]*)?"
_NOT_COUNTED = {"attack_success": "no test example", "honest_left_out": "none seen", "malicious_left_out": "none seen"}
_ON_TEST = "The best round of each seed is chosen on the test examples."


def keys_of(result: "Comparison") -> list[_Key]:
    """Method and setting of each row, also of those that are waiting."""
    return [key_of(cell) for cell in (result.cells if result.finished else result.plans)]


def having(result: "Comparison", name: str) -> list[Cell]:
    """The cells that have a column of the metrics. One that no cell of a finished comparison has is a mistake."""
    cells = [cell for cell in result.cells if name in cell.curves]
    if not cells and result.finished:
        column_of(result.cells[0], name)  # which raises an error with the choices
    return cells


def label_of(result: "Comparison", name: str) -> tuple[str, float]:
    """The label of a column of the metrics with its unit, and the factor to that unit."""
    return _sets.label_of(result, name, lambda metric: _label_of_metric(result, metric))


def _label_of_metric(result: "Comparison", name: str) -> tuple[str, float]:
    if name == "round" and len(periods := {plan.facts.get("online") for plan in result.plans}) == 1 and all(periods):
        return f"time, in periods of {periods.pop()}", 1.0
    if name == "loss" and _has_problem(result):
        return "f(x)", 1.0
    if name in _OF_TOKENS and has_tokens(result):
        return _OF_TOKENS[name]
    if name in _OF_STEPS and _has_devices(result):
        return _OF_STEPS[name]
    if name in _OF_PROTECTIONS and _sets.facts_of(result) & {"fleet", "budget", "inverted"}:
        return _OF_PROTECTIONS[name]
    words = OF_PROBLEMS[name] if is_logarithmic(result, name) else name.replace("_", " ")
    words = words.replace("top3 ", "top-3 ") if "words" in _sets.facts_of(result) else words
    if not name.endswith("accuracy") and not (name in OF_ATTACKS and _has_threat(result)):
        return _LABELS.get(name, (words, 1.0))
    in_per_cent = any(np.any(cell.curves.get(name, 0) > 1.001) for cell in result.cells)  # more than rounding
    return f"{'test ' * (name == 'accuracy')}{words}, %", 1.0 if in_per_cent else 100.0


def is_logarithmic(result: "Comparison", name: str) -> bool:
    """Whether a column is a metric of a problem."""
    return name in OF_PROBLEMS and _has_problem(result)


def _has_problem(result: "Comparison") -> bool:
    return any("problem" in plan.facts for plan in result.plans)


def _has_devices(result: "Comparison") -> bool:
    return any("devices" in plan.facts for plan in result.plans)


def has_tokens(result: "Comparison") -> bool:
    """Whether it trains a language model on a corpus."""
    return any("tokens" in plan.facts for plan in result.plans)


def _differ_in_tokens(result: "Comparison") -> bool:
    cells = [cell for cell in result.cells if "trained_tokens" in cell.curves]
    return len({float(count) for cell in cells for count in cell.curves["trained_tokens"][:, -1]}) > 1


def usual(result: "Comparison") -> list[str]:
    """The names of the columns that a table has by default."""
    names = _sets.usual(result)
    costs: tuple[str, ...] = ("round", "bits_up", "gradient_calls") if _has_problem(result) else ("round", "bytes_up")
    if has_tokens(result):
        of_tokens = ["perplexity", "trained_tokens", "tokens_per_second", "bytes_sent", *_BY_AXIS, "device_bytes"]
        of_tokens += ["pipeline_bubble"] * any(np.any(cell.curves.get("pipeline_bubble")) for cell in result.cells)
        names += [name for name in of_tokens if _is_measured(result, name) and name not in names]
        costs = ("trained_tokens",)
    elif _has_devices(result):
        names, costs = names + [name for name in _OF_STEPS if _is_measured(result, name)], costs[:1]
    if all(cell.target is not None for cell in result.plans or result.cells):
        names += [cost + _TO_TARGET for cost in costs if _is_measured(result, cost)]
    elif any(plan.facts.keys() & {"problem", "uplink", "downlink", "compressor"} for plan in result.plans):
        names += [cost for cost in costs[1:] if _is_measured(result, cost)]
    if any("downlink" in plan.facts for plan in result.plans):
        names.append("bits_down" if _has_problem(result) else "bytes_down")
    if any("parties" in plan.facts for plan in result.plans):
        names += [name for name in ("bytes_up", "bytes_down") if _is_measured(result, name) and name not in names]
    names += [name for name in _of_protections(result) if name not in names]
    with_attacks = _has_threat(result)
    names += [name for name in OF_ATTACKS if with_attacks and name not in names and _is_measured(result, name)]
    if with_attacks and any(np.any(cell.curves.get("dropped", 0) > 0) for cell in result.cells):
        names.append("dropped_in_all")  # else a mean seems to withstand an attack whose messages overflow
    return (
        names
        + ["success_at_attack_end", "lifespan"] * bool(attack_ends(result))
        + ["tuned"] * any(cell.tuned for cell in result.cells)
    )


def _of_protections(result: "Comparison") -> list[str]:
    """The usual columns of next words, devices, secure sums and privacy."""
    facts = _sets.facts_of(result)
    names = ["top3_accuracy", "perplexity"] * ("words" in facts) + ["bytes_up"] * bool(facts & {"secure_sum", "fleet"})
    names += ["simulated_seconds", "joules"] * ("fleet" in facts)
    names = [name for name in names if _is_measured(result, name)]
    if (
        "simulated_seconds" in names
        and max(cell.curves.get("simulated_seconds", np.zeros(1)).max() for cell in result.cells) > 600
    ):
        names[names.index("simulated_seconds")] = "simulated_hours"
    if "fleet" in facts and _is_measured(result, "sampled"):
        rare = [
            name
            for name in ("interrupted", "partial")
            if any(np.any(cell.curves.get(name, 0)) for cell in result.cells)
        ]
        names += [f"{name}_a_round" for name in ("sampled", "late", *rare, "counted")]
    names += ["discarded_rounds"] * ("secure_sum" in facts and _is_measured(result, "too_few"))
    claims = facts & {"guarantee", "privacy"}
    names += [name for name in _OF_PRIVACY if _is_measured(result, name) and (claims or name != "epsilon")]
    misses_most = any(np.any(cell.curves.get("never_counted", 0) > 0.5) for cell in result.cells)
    return names + ["never_counted"] * ("fleet" in facts and misses_most)


def _of_all_rounds(result: "Comparison", name: str) -> Column:
    """A count of clients as the mean of a round, or the rounds that a secure sum has discarded."""
    count = _A_ROUND.get(name, "too_few")
    values = {}
    for cell in having(result, count):
        rounds = np.diff(cell.curves["round"], axis=1, prepend=0)  # a seed that has stopped repeats its last row
        total = np.nansum(np.where(rounds > 0, cell.curves[count], 0), axis=1)
        values[key_of(cell)] = total / rounds.sum(1) if name in _A_ROUND else total
    return _over_seeds(result, name.removesuffix("_a_round").replace("_", " "), values, None)._replace(
        decimals=1,
        note="Clients that are sampled, late or counted are means over the rounds." * (name == "late_a_round"),
    )


def named(result: "Comparison", name: str) -> Column:
    """The column of a name that `Comparison.table` takes."""
    is_metric = _is_measured(result, name)  # a user's own "best" stays theirs
    if name == "tuned" and (not is_metric or any(cell.tuned for cell in result.cells)):
        return Column(
            "tuned", [_tuned(result.cell(*key), result.words) if result.has(*key) else "" for key in keys_of(result)]
        )
    cost = name.removesuffix(_TO_TARGET)
    if cost != name and (not is_metric or _has_cost_to_target(result, cost)):
        return to_target(result, cost)
    if not is_metric and name in ("success_at_attack_end", "lifespan"):
        return _lifespan(result) if name == "lifespan" else _at_attack_end(result)
    if not is_metric and name in (*_A_ROUND, "discarded_rounds"):
        return _of_all_rounds(result, name)
    if not is_metric and name == "simulated_hours":
        seconds = {
            key: result.final(*key, metric="simulated_seconds", last=1)
            for key in map(key_of, having(result, "simulated_seconds"))
        }
        return _over_seeds(result, label_of(result, name)[0], {key: x / 3600 for key, x in seconds.items()}, min)
    if not is_metric and name == "dropped_in_all":
        return _dropped(result)
    if not is_metric and name in OF_ATTACKS and any("attack" in plan.facts for plan in result.plans):
        return Column(label_of(result, name)[0], [""] * len(keys_of(result)))  # no attack here has a target
    if not is_metric and name == "chosen_round":
        rounds = {key: result.chosen_round(*key) for key in map(key_of, having(result, result.metric))}
        return _over_seeds(result, "chosen round", rounds, None)._replace(decimals=1)
    if not is_metric and name in ("best", "best_round"):
        return _best(result, name)
    if not is_metric and re.fullmatch(_LAST, name):
        count = int(name.partition("_")[2] or 1)
        column = _final(result, result.metric, count)
        return column._replace(title=f"{'last' if count == 1 else f'mean of last {count},'} {column.title}")
    if not is_metric and result.finished:
        known = [*result.cells[0].curves, "best", "best_round", "last_5", "tuned"]
        raise ValueError(
            f"comparison: {result.cells[0].method} has no {name!r} to show as a column; choose among "
            f"{', '.join(known)}, or the further columns that help(report.Comparison.table) lists."
        )
    return of_metric(result, name)


def follows_from(name: str, measured: Set[str]) -> bool:
    """Whether `named` finds a column in a comparison without attacks and fleets that has measured these."""
    is_of_metric = name in ("tuned", "chosen_round", "best", "best_round") or re.fullmatch(_LAST, name) is not None
    return is_of_metric or name in measured or name.removesuffix(_TO_TARGET) in measured


def of_metric(result: "Comparison", name: str) -> Column:
    """The column of a metric or a cost, even if a column that is computed has the same name."""
    column = _tested.explained(result, name, _final(result, name, None)._replace(note=_sets.note_of(result, name)))
    if _sets.metric_of(result, name) in OF_ATTACKS and _has_threat(result):
        # A success rate near 0 would give all others four decimals.
        column = column._replace(missing=_NOT_COUNTED[_sets.metric_of(result, name)], decimals=1)
    if name == result.metric and has_tokens(result) and _differ_in_tokens(result):
        column = column._replace(note=f"{column.note} The rows have not trained on equally many tokens.".strip())
    if name == "seconds":
        column = column._replace(note=f"{column.note} {_eager(result)}".strip())
    is_best = result.result == "best" and name == result.metric
    return column._replace(title=f"best {column.title}") if is_best else column


def _eager(result: "Comparison") -> str:
    """The sentence that says which rows have run in plain Python, for a column of wall times."""
    plans = [plan for plan in result.plans if "eager" in plan.facts]
    parts = dict.fromkeys(f"{plan.facts['eager']} of {result.words.of_method(plan.method)}" for plan in plans)
    return f"Run eagerly, in plain Python: {'; '.join(parts)}." * bool(parts)


def own(result: "Comparison", title: str, values: Mapping[Any, Any]) -> Column:
    """A user's column, from its values by method or by method and setting."""
    keys = keys_of(result)
    if values and not any((method, setting) in values or method in values for method, setting in keys):
        raise ValueError(
            f"table(beside[{title!r}]): no key names a row of the table. Use method labels as keys, or (method, "
            f"setting) pairs such as {keys[0]}."
        )
    found = [values.get((method, setting), values.get(method)) for method, setting in keys]
    return Column(str(title), [_number_or_text(value) for value in found])


def notes(result: "Comparison") -> list[Column]:
    """What other styles say in place of numbers and in the caption, as columns for CSV."""
    diverged, found = _diverged(result), []
    if any(seeds.any() for seeds in diverged):
        found.append(Column("note", [in_seeds("diverged", seeds) for seeds in diverged]))
    if any(caveats := _caveats.by_row(result, keys_of(result))):
        found.append(Column("caveat", caveats))
    if not result.finished:
        done = [f"{len(seeds)} of {plan.seeds}" for seeds, plan in zip(diverged, result.plans, strict=True)]
        found.append(Column("seeds done", done))
    return found


def attack_ends(result: "Comparison") -> dict[_Key, int]:
    """The round after which the attack ends, for the cells that measure its success beyond that."""
    ends = {key_of(plan): int(plan.facts["attack_end"]) for plan in result.plans if "attack_end" in plan.facts}
    cells = [cell for cell in result.cells if key_of(cell) in ends and "attack_success" in cell.curves]
    return {key_of(cell): ends[key_of(cell)] for cell in cells if cell.curves["round"].max() > ends[key_of(cell)]}


def after_attack(cell: Cell, end: int) -> tuple[np.ndarray, np.ndarray]:
    """The rounds since the `end` of an attack [P], and its success [K, P], from the first evaluation at or after it."""
    since = cell.curves["round"].max(0) - end
    first = int(np.sum(since < 0))  # an earlier one may precede a short attack
    return since[first:], until_divergence(cell, "attack_success")[:, first:]


def _has_threat(result: "Comparison") -> bool:
    """Whether it names an attack or an aggregator; else a metric of `OF_ATTACKS` is a user's own."""
    return any(plan.facts.keys() & {"attack", "aggregator"} for plan in result.plans)


def _is_measured(result: "Comparison", name: str) -> bool:
    return any(name in cell.curves for cell in result.cells)


def _at_attack_end(result: "Comparison") -> Column:
    label, factor = label_of(result, "attack_success")
    values = {key: factor * after_attack(result.cell(*key), end)[1][:, 0] for key, end in attack_ends(result).items()}
    is_missed = any(after_attack(result.cell(*key), end)[0][0] for key, end in attack_ends(result).items())
    note = "No evaluation falls on the end of the attack, so the first after it stands for it."
    column = _over_seeds(result, label.replace(",", " when the attack ends,"), values, min)
    return column._replace(note=note * is_missed, decimals=1)


def _dropped(result: "Comparison") -> Column:
    values = {key_of(cell): np.nansum(cell.curves["dropped"], axis=1) for cell in having(result, "dropped")}
    note = "Messages that are not finite are dropped before any aggregator sees them."
    return _over_seeds(result, "messages dropped", values, None)._replace(note=note)


def _lifespan(result: "Comparison") -> Column:
    """The rounds from the end of an attack until its success rate has fallen to a half (Zhang et al. 2022)."""
    values = {}
    for key, end in attack_ends(result).items():
        since, success = after_attack(result.cell(*key), end)
        values[key] = np.maximum(np.array([reached(list(since), seed, 0.5, order=min) for seed in success], float), 0)
    note = "The lifespan counts the rounds from the end of the attack until its success rate is at most 50 %."
    return _over_seeds(result, "lifespan, rounds", values, min)._replace(missing="lasts", note=note)


def _final(result: "Comparison", name: str, last: float | None) -> Column:
    label, factor = label_of(result, name)
    if (
        name in _OF_PRIVACY and name != result.metric and _sets.facts_of(result) & {"budget", "inverted"}
    ):  # what the whole run has spent, whichever round is shown
        ends = {key_of(cell): factor * cell.curves[name][:, -1] for cell in having(result, name)}
        if name == "epsilon":  # of the worst seed
            ends = {key: np.full_like(x, np.max(x)) for key, x in ends.items()}
        return _over_seeds(result, label, ends, None)._replace(decimals=2)
    values = {key: factor * result.final(*key, metric=name, last=last) for key in map(key_of, having(result, name))}
    values = _counted(result, name, values)
    is_diagnostic = name.startswith("server_") and name not in result.orders and known_order(name) is None
    if name == "never_counted" and "fleet" in _sets.facts_of(result):
        return _over_seeds(result, label, values, None)._replace(decimals=1)
    if name in _OF_TOKENS.keys() - {"loss"} and has_tokens(result):
        return _over_seeds(result, label, values, None)._replace(decimals=0 if name == "tokens_per_second" else 2)
    if name in _OF_STEPS and _has_devices(result):
        return _over_seeds(result, label, values, None)._replace(decimals=1 if name == "pipeline_bubble" else 2)
    return _over_seeds(result, label, values, None if is_diagnostic and name != result.metric else result.order(name))


def _best(result: "Comparison", name: str) -> Column:
    found = {key: result.best(*key) for key in map(key_of, having(result, result.metric))}
    if name == "best_round":
        column = _over_seeds(result, "best round", {key: best.rounds for key, best in found.items()}, None)
        return column._replace(note=_ON_TEST, decimals=int(any(len(best.rounds) > 1 for best in found.values())))
    label, factor = label_of(result, result.metric)
    values = {key: factor * best.values for key, best in found.items()}
    return _over_seeds(result, f"best {label}", values, result.order())._replace(note=_ON_TEST)


def _has_cost_to_target(result: "Comparison", cost: str) -> bool:
    return is_cost(cost) and any(cell.target is not None and cost in cell.curves for cell in result.cells)


def to_target(result: "Comparison", cost: str) -> Column:
    """The column of a cost until the target is reached."""
    cells = [cell for cell in having(result, cost) if result.metric in cell.curves]
    cells = [cell for cell in cells if cell.target is not None] or cells  # `to_target` says how to give one
    cost_label, per_cost = label_of(result, cost)
    values = {key: per_cost * result.to_target(*key, cost=cost) for key in map(key_of, cells)}
    label, factor = label_of(result, result.metric)
    targets = {f"{factor * (cell.target or 0):g}{' %' * label.endswith('%')}" for cell in cells}
    what = {"round": "rounds", "bytes_up": "MB sent", "bits_up": "bits sent", "gradient_calls": "gradients"}.get(
        cost, f"{cost_label},"
    )
    title = f"{what} to {min(targets) if len(targets) == 1 else 'target'}"
    is_fair = len({(cell.setting, cell.target) for cell in cells}) == len({cell.setting for cell in cells})
    note = "" if is_fair else "The methods have different targets, so none is marked as the quickest."
    every = {key_of(plan): plan.every or 1 for plan in result.plans}
    early = [key[0] for key in values if every.get(key, 1) > 1 and np.any(result.to_target(*key) < 3 * every[key])]
    if early and _has_problem(result):
        note = f"{note} The costs of {', '.join(dict.fromkeys(early))} rest on few evaluations; lower `every`.".strip()
    note = f"{note} {_eager(result)}".strip() if cost == "seconds" else note
    column = _over_seeds(result, title, _counted(result, cost, values), min if is_fair else None)
    return column._replace(missing="not reached", note=note)


def _over_seeds(result: "Comparison", title: str, values: Mapping[_Key, np.ndarray], order: Callable | None) -> Column:
    """A column in which the cells without `values` are empty or waiting."""
    entries = [values.get(key, "" if result.has(*key) else "waiting") for key in keys_of(result)]
    has_caveats = list(map(bool, _caveats.by_row(result, keys_of(result))))
    return Column(title, entries, order, "no value", _diverged(result), has_caveats=has_caveats)


def _counted(result: "Comparison", cost: str, values: Mapping[_Key, np.ndarray]) -> dict[_Key, Any]:
    """The values of a column, with words in place of the zeros of rows that do not count it."""
    return {**values, **dict.fromkeys(_caveats.uncounted(result, cost) & values.keys(), "not counted")}


def _diverged(result: "Comparison") -> list[np.ndarray]:
    """The seeds that have lost their result by diverging; one whose chosen round lies before that has not."""

    def lost(key: _Key) -> np.ndarray:
        diverged = result.diverged(*key)
        if result.result == "last" or result.metric not in result.cell(*key).curves:
            return diverged
        return diverged & np.isnan(result.final(*key))

    return [lost(key) if result.has(*key) else np.zeros(0, bool) for key in keys_of(result)]


def _number_or_text(value: Any) -> Any:
    if value is None:
        return ""
    is_number = getattr(value, "shape", None) == () or isinstance(value, int | float)
    return value if is_number and np.asarray(value).dtype.kind in "iuf" and np.isfinite(value) else str(value)


def _tuned(cell: Cell, words: Words) -> str:
    edge = dict.fromkeys(cell.at_grid_edge, " (edge of grid)")
    chosen = {name: words.of_tuned(name, value) for name, value in cell.tuned.items()}
    return ", ".join(f"{name.replace('_', ' ')} {value}{edge.get(name, '')}" for name, value in chosen.items())
