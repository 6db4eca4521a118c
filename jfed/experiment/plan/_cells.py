"""Turns a design into cells: every method in every setting, with defaults for what is not given.

Values are given at four levels, and a later one counts: shared by all, for a setting, for a method, and for a
method in one setting. A protocol lies below all of them, and below the usual values of a method.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any

import numpy as np
import optax

from jfed import _validate, declare, local, messages, sampling
from jfed.core import ClientWork, Sampler
from jfed.experiment import registry
from jfed.experiment.cell import Cell
from jfed.experiment.options import names
from jfed.experiment.plan import (
    _by_name,
    _data,
    _following,
    _graphs,
    _links,
    _metrics,
    _models,
    _objective,
    _population,
    _problem,
    _pytorch,
    _recipe,
    _threat,
    _values,
)
from jfed.experiment.plan._by_name import Values
from jfed.experiment.plan._design import Design, checked_lists
from jfed.experiment.plan._resolving import Resolved, for_recipe, named_in, resolve
from jfed.experiment.plan.scenario import reading
from jfed.experiment.protocols import Protocol
from jfed.problems import Problem

_LISTS = names("cell", kind="list")


def _sgd(loss: Callable, learning_rate: Any, batch_size: int, epochs: int, momentum: Any = None) -> ClientWork:
    return local.sgd(loss, optax.sgd(learning_rate, momentum), batch_size=batch_size, epochs=epochs)


def _descent(
    loss: Callable, learning_rate: Any, batch_size: int, epochs: int, chunk_size: int, momentum: Any = None
) -> ClientWork:
    """The local steps on a problem; shuffling a whole client would take longer than its gradient."""
    if batch_size != chunk_size:
        return _sgd(loss, learning_rate, batch_size, epochs, momentum)
    return local.full_batch(loss, optax.sgd(learning_rate, momentum), epochs=epochs, chunk_size=chunk_size)


def _gradient(loss: Callable, batch_size: int | None, chunk_size: int = 64) -> ClientWork:
    if batch_size is None:
        return local.gradient(loss, chunk_size=chunk_size)
    return local.stochastic_gradient(loss, batch_size=batch_size)


def _uniform(work: ClientWork, cohort: int | None, num_clients: int = 1) -> Sampler:
    if cohort is None or cohort == num_clients:
        return sampling.full(steps=work.steps)
    return sampling.uniform(cohort, steps=work.steps)


def cells(
    design: Design, examples: _data.Data, protocol: Protocol | None = None, posed: dict | None = None
) -> list[Cell]:
    """Makes a cell of every method in every setting.

    Args:
      design: the methods, settings and values.
      examples: what the shared `train` and `test` stand for.
      protocol: has values for what is not given.
      posed: keeps the examples of graphs for the next call, since a partition may take minutes.

    Returns:
      The methods of the first setting, then those of the next.
    """
    shared = design.shared | {"train": examples.train, "test": examples.test}
    shared = ({} if examples.validation is None else {"validation": examples.validation}) | shared
    claimed = design.claimed
    found: list[Cell] = []
    build = functools.partial(_models.built, converted={})
    pose = functools.partial(_graphs.posed, claimed=claimed, made={} if posed is None else posed)
    solved: dict[Any, Problem] = {}
    for (setting, of_setting), (label, own) in itertools.product(design.settings.items(), design.methods.items()):
        own = dict(own)
        by_setting = own.pop("settings", {})
        if odd := by_setting.keys() - design.settings.keys():
            cure = f"name one of the settings {list(design.settings)}"
            raise ValueError(f"compare({label}'s settings[{min(odd)!r}]): {cure}.")
        if (here := by_setting.get(setting, {})) is None:
            continue
        given = shared | of_setting | own | here | _lists(shared, of_setting, own, here)
        for_others = claimed - _recipe.set_in(own) - _recipe.set_in(here)
        if design.has_problem and "problem" in own | here:
            raise ValueError(f"compare({label}): all methods share a problem. Give several problems as settings.")
        given, problem = _problem.posed(given, examples, claimed, solved) if design.has_problem else (given, None)
        asked = _recipe.set_in(given) - for_others
        cell = _cell(label, setting, given, asked, examples, protocol, build, pose, design, problem)
        cell = _with_stage_ends(_with_threat(cell, given, claimed))
        for level in (own, here):
            _values.check_read(level, [cell], label)
        _check_fair(cell, shared | of_setting)
        found.append(cell)
    if not found:
        raise ValueError("compare(methods): each is left out of every setting; give values for one at least.")
    for level in (shared, *(design.settings[cell.setting] for cell in found)):
        _values.check_read(level, found, "any method", is_shared=level is shared)
    _note_ignored(shared, found)
    for name in sorted(
        claimed & shared.keys() & {*names("scenario"), "clock", *["problem"] * (not design.has_problem)}
    ):
        messages.note(f"{name} goes to the function that takes it, and is not the option of compare with that name.")
    same_test = any(cell.tune or (cell.threat and cell.threat.root) for cell in found)
    return [dataclasses.replace(cell, clients=cell.clients._replace(same_test=same_test)) for cell in found]


def _note_ignored(shared: Values, cells: Sequence[Cell]) -> None:
    """Says which of the two counts where a name has both a value and a list to try."""
    for kind in _LISTS:
        for name in shared[kind]:
            if not any(name in cell.tune or name in cell.grid for cell in cells):
                messages.note(f"{kind}[{name!r}] is ignored, since each method or setting has its value")
            elif shared.get(name) is not None:
                messages.note(f"{name}={shared[name]} is ignored where {kind}[{name!r}] applies")


def _lists(*levels: Values) -> Values:
    """The lists of `tune` and `grid`; a later level replaces a list by its own value or list of that name."""
    found: Values = {kind: {} for kind in _LISTS}
    for level in levels:
        named = [name for kind in found for name in level.get(kind, {})]
        if twice := {name for name in named if named.count(name) > 1}:
            raise ValueError(f"compare(tune[{min(twice)!r}]): it is in `grid` too; leave out one of them.")
        for kind, lists in found.items():
            own = checked_lists(kind, level.get(kind, {}))
            found[kind] = {n: x for n, x in lists.items() if n not in (*level, *named)} | own
    return found


def _cell(
    label: str,
    setting: str,
    given: Values,
    asked: Set[str],
    examples: _data.Data,
    protocol: Protocol | None,
    build: Callable,
    pose: Callable,
    design: Design,
    problem: Problem | None,
) -> Cell:
    """Makes one cell; `asked` is that of `resolve`, `build` makes its model, and `pose` the examples of a graph."""
    criterion = given["loss"] if _pytorch.is_criterion(given.get("loss")) else None
    names_metrics = _metrics.are_named(given.get("metrics")) and "metrics" not in _values.named_by_users(given)
    named = {"metrics": given["metrics"]} if names_metrics else {}
    given = {name: x for name, x in given.items() if name not in named}
    given = _values.understood({name: x for name, x in given.items() if name != "loss" or criterion is None})
    if examples.kind != "arrays":
        given = _data.pooled_for_partition(given)
    train, has_shared_data = _population.first_examples(given["train"]), given["train"] is examples.train
    protocol = _following.for_data(protocol, train)
    following, of_protocol, graph = None, {}, None
    if protocol is not None:
        own = asked | named_in(given)
        following = _following.followed(
            protocol, label, given, train, examples.data_set if has_shared_data else "", own
        )
        of_protocol = following.values
        given = given | {kind: {n: x for n, x in given[kind].items() if n not in of_protocol} for kind in _LISTS}
        if protocol.graph is not None:
            of_data = {name: of_protocol[name] for name in of_protocol.keys() & {"partition", "num_clients"}}
            given, graph = pose(given | of_data, protocol.graph)
            of_protocol = {name: x for name, x in of_protocol.items() if name not in of_data}
            train = _population.first_examples(given["train"])
    resolved = resolve(given, asked=asked, of_protocol=of_protocol, of_data=examples.usual if has_shared_data else {})
    recipe = for_recipe(resolved)
    chosen = {name: one.value for name, one in resolved.items() if one.source != "tried" or one.value is not None}
    given = given | {name: one.value for name, one in resolved.items() if one.source in ("data", "protocol")}

    _validate.at_least_one("compare", "rounds", given["rounds"], "100 is a good start")
    declared = _by_name.declaration(given["method"])
    _note_unusable(label, declared.usual, resolved)
    clients = _population.clients(given, train)
    if following is not None:
        clients = clients._replace(test_shots=following.test_shots)
    of_method = {*design.methods[label], *declared.usual} - named_in(given)
    for_functions = design.claimed - of_method
    clients = _population.in_scenario(clients, chosen, train, examples, for_functions, design.validates)

    values: Values = {"work": _sgd if problem is None else _descent, "sampler": _uniform}
    if declared.gradients:
        recipe -= {*names("recipe")}
    elif recipe & {*names("recipe")}:
        _recipe.check_has_default_work(label, recipe, chosen)
        values["work"] = _recipe.work(recipe)
    if "local_steps" in recipe:
        _check_local_steps(label, declared, resolved)
    values |= {"cohort": min(clients.number, max(10, clients.number // 10)), "every": max(1, given["rounds"] // 20)}

    if clients.scenario and clients.scenario.leaving:
        values |= {"cohort": clients.number, "attackers": list(clients.scenario.leaving)}
    objective = _objective.objective(
        given,
        recipe,
        train,
        clients,
        examples,
        build=build,
        loss=chosen.get("loss"),
        criterion=criterion,
        symmetric_pixels=following is not None and following.symmetric_pixels,
    )
    values |= {"metrics": objective.metrics} | chosen | {"loss": objective.loss}
    usual: Values = {"work": _gradient, "batch_size": None, "cohort": None} if declared.gradients else {}
    usual |= {} if problem is None else _problem.usual(problem, given)
    usual = _graphs.usual(train, pooled=clients.pooled) | usual
    values |= {name: x for name, x in usual.items() if name not in resolved or resolved[name].source == "default"}
    if clients.scenario and clients.scenario.held_out and np.ndim(given.get("attackers", 0)):
        values["attackers"] = list(reading.ids_of("attackers", given["attackers"], clients.scenario.clients))
    scored = _metrics.scored(design.metric, named.get("metrics"), objective, chosen)
    if declared.clients != "sampled":  # also beside methods that sample
        values["cohort"] = None
    for name in ("model", "train", "test", "partition", "num_clients", "validation"):
        values.pop(name, None)
    cell = Cell(
        label=label,
        setting=setting,
        method=values.pop("method"),
        declared=declared,
        model=objective.model,
        blueprint=objective.blueprint,
        clients=clients,
        rounds=values.pop("rounds"),
        every=values.pop("every"),
        work=values.pop("work"),
        sampler=values.pop("sampler"),
        evaluate=values.pop("evaluate", None),
        summarise=values.pop("summarise", None),
        target=values.pop("target", None),
        stop=values.pop("stop", False),
        tune=values.pop("tune"),
        grid=values.pop("grid"),
        pick=values.pop("pick", None),
        values=values,
        recipe=frozenset(recipe),
        given=frozenset(given),
        regression=objective.regression,
        following=following,
        scored=scored,
        clock=None if "clock" in design.claimed else _clock(given),
        problem=problem,
        graph=graph,
        links=_links_of(given, design),
    )
    if declared.gradients and "downlink" in cell.links - _by_name.takes(cell.method):
        messages.note(f"{label} has no theorem for a compressed downlink, and may diverge with one. See ef21_p.")
    return _with_own_lists(cell)


def _links_of(given: Values, design: Design) -> frozenset[str]:
    """The values of a cell that are compressors; without a problem, a user's function gets its words as they are."""
    named = {*given, *given["tune"], *given["grid"]} & {*_links.NAMES}
    if design.has_problem:
        return frozenset(named | _by_name.declaration(given["method"]).usual.keys() & {"downlink"})
    tried = {name: [given.get(name), *given["tune"].get(name, ()), *given["grid"].get(name, ())] for name in named}
    named = {name for name in named if name == "downlink" or any(isinstance(x, str) for x in tried[name])}
    levels = design.shared, *design.settings.values(), *design.methods.values()
    of_others = set().union(*map(_values.named_by_users, levels)) & {"downlink"}
    return frozenset(named - _values.named_by_users(given) - of_others)


def _check_local_steps(label: str, declared: declare.Method, resolved: Mapping[str, Resolved]) -> None:
    if "epochs" in _by_name.takes(declared.check):
        raise ValueError(f"compare(local_steps=...): {label} counts epochs. Give it local_steps=None after a colon.")
    if declared.clients == "pooled":
        messages.note(f"{label} takes the local_steps of one client. Give it more after a colon to match all clients.")
    elif resolved["epochs"].source == "given":
        messages.note(f"{label} takes local_steps in place of epochs.")


def _clock(given: Values) -> Callable | None:
    """The duration that `clock` names."""
    clock = given.get("clock")
    if clock is not None and "duration" in given:
        raise ValueError("compare(clock=..., duration=...): the clock is the duration of all methods. Leave one out.")
    if not (clock is None or isinstance(clock, str) or callable(clock)):
        raise ValueError(f"compare(clock={clock!r}): this is no duration. Give a name such as 'exponential:1'.")
    return registry.made("clock", clock, {}) if isinstance(clock, str) else clock


def _with_stage_ends(cell: Cell) -> Cell:
    """Lets an evaluation fall on the end of each stage."""
    stages = cell.clients.stages
    if stages is None:
        return cell
    _validate.at_least_one("compare", "every", cell.every, "leave it out for twenty evaluations")
    every = max(n for n in range(1, cell.every + 1) if math.gcd(*stages.rounds) % n == 0)
    if every != cell.every and "every" in cell.given:
        raise ValueError(f"compare(every={cell.every}): it must divide the rounds of each stage. Give every={every}.")
    if cell.stop:
        raise ValueError("compare(stop=True): a run must pass through all its stages. Leave it out.")
    return dataclasses.replace(cell, every=every)


def _note_unusable(label: str, usual: Mapping[str, Any], resolved: Mapping[str, Resolved]) -> None:
    """Names the usual values of a method that cannot reach its clients."""
    lost = [name for name in usual if resolved[name].receiver == "unused" and resolved[name].value is not None]
    if lost:
        messages.note(f"{label} trains without its usual {', '.join(sorted(lost))}.")


def _with_threat(cell: Cell, given: Values, claimed: Set[str]) -> Cell:
    """Adds what the cell's attack and its aggregator by name need to know."""
    values = {**cell.values, "tune": cell.tune, "grid": cell.grid}
    names_aggregator = "aggregator" not in _values.named_by_users(given)
    knows_cohort = "cohort" in _by_name.takes(cell.sampler)
    threat = _threat.threat(values, claimed, names_aggregator, cell.clients, knows_cohort=knows_cohort)
    every = cell.every
    if threat is not None and "every" not in cell.given:
        every = _threat.every_for(threat, values | {"rounds": cell.rounds}, every)
    return dataclasses.replace(cell, threat=threat, every=every)


def _with_own_lists(cell: Cell) -> Cell:
    """Keeps the lists of the values that a cell takes."""
    tunable, every = cell.tunable, cell.every
    tune, grid = ({name: list(x) for name, x in lists.items() if name in tunable} for lists in (cell.tune, cell.grid))
    for lists in (tune, grid) if cell.declared.gradients else ():  # as floats, 1, 2 and 4 share a program
        for name in lists.keys() & {"step_size", "step_multiple"}:
            lists[name] = [float(x) if isinstance(x, int) else x for x in lists[name]]
    if (grid or (tune and cell.problem)) and "every" not in cell.given:  # runs side by side have no shorter last part
        every = max(n for n in range(1, every + 1) if cell.rounds % n == 0)
    return dataclasses.replace(cell, tune=tune, grid=grid, every=every)


def _check_fair(cell: Cell, shared: Values) -> None:
    """Refuses a shared uplink, aggregator, sum or server that a method would not get."""
    for_all = {name for name in names(for_all=True) if shared.get(name) is not None}
    if left_out := for_all - cell.tunable - getattr(cell.method, "keywords", {}).keys():
        raise ValueError(
            f"compare({min(left_out)}=...): {cell.label} does not take it, and others would; let it pass **options on "
            "to algorithms.federated, or give the value to single methods."
        )
