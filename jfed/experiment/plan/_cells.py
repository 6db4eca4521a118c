"""Turns a design into cells: every method in every setting, with its workload, and defaults for what is not given."""

import dataclasses
import functools
import math
import numbers
from collections.abc import Callable, Mapping, Sequence, Set

from jfed import declare, messages
from jfed._base import _validate
from jfed.experiment import _bigram, _by_name, _dp_fedavg, _inheritance, registry
from jfed.experiment._attacks import threat_model
from jfed.experiment._by_name import Values
from jfed.experiment._protections import planning
from jfed.experiment._workloads import choice, host_metrics
from jfed.experiment._workloads.choice import Workloads
from jfed.experiment._workloads.workload import Workload
from jfed.experiment.cell import Cell
from jfed.experiment.options import names
from jfed.experiment.plan import (
    _compressors,
    _given,
    _inheriting,
    _protocol,
    _recipe,
    _routing,
    _sources,
    _start,
    _values,
)
from jfed.experiment.plan._design import Design
from jfed.experiment.plan._routing import Routed
from jfed.experiment.plan._sources import Resolved

_LISTS = names("cell", kind="list")
_PARTS_OF_WORKLOAD = ("model", "train", "test", "partition", "num_clients", "validation")


def cells(design: Design, workloads: Workloads, *, samples_peers: bool = False) -> list[Cell]:
    """Makes a cell of every method in every setting: the methods of the first setting, then those of the next.

    All peers of a user's decentralised method take part, unless a `cohort` can only be meant for it: that is its own
    one, or with `samples_peers` a shared one.
    """
    all_cells, of_settings = [], {}
    for setting in design.settings:
        of_setting, read = with_data(design, workloads, setting)
        shared, of_settings[setting] = read.shared, read.settings[setting]
        for label in design.methods:
            routed = _routing.routed(read, shared, label, setting)
            if routed is None:
                continue
            levels = design.levels_of(label, setting) or ()
            has_own_cohort = any(level.get("cohort") is not None for level in levels)
            is_sampled = samples_peers or has_own_cohort
            cell = _cell(label, setting, routed, of_setting, samples_peers=is_sampled)
            for level in levels:
                _values.check_read(level, [cell], label)
            _values.check_filled(cell)
            _given.check(cell)
            _check_fair(cell, shared | of_settings[setting])
            all_cells.append(cell)
    if not all_cells:
        raise ValueError(
            "compare(methods): each method is left out of every setting by a None in its own `settings`, so nothing "
            "would run. Remove the None for at least one method and setting."
        )
    has_cohort = any(level.get("cohort") is not None for level in (shared, *of_settings.values()))
    if has_cohort and not samples_peers and not any("cohort" in cell.reads for cell in all_cells):
        return cells(design, workloads, samples_peers=True)
    for level in (shared, *(of_settings[cell.setting] for cell in all_cells)):
        _values.check_read(level, all_cells, "any method", is_shared=level is shared)
    _note_ignored(shared, all_cells)
    same_test = any(cell.clients.same_test or cell.tune or (cell.threat and cell.threat.root) for cell in all_cells)
    changed = {cell.workload: cell.workload.with_clients(same_test=same_test) for cell in all_cells}
    return [cell.with_workload(changed[cell.workload]) for cell in all_cells]


def with_data(design: Design, workloads: Workloads, setting: str) -> tuple[Workloads, Design]:
    """The workloads of a setting, and the design with the examples of that setting among its shared values."""
    of_setting, values = workloads.of_setting(setting, design.settings[setting])
    shared = of_setting.shared(design.shared)
    return of_setting, design._replace(shared=shared, settings=design.settings | {setting: values})


def _cell(
    label: str,
    setting: str,
    routed: Routed,
    workloads: Workloads,
    *,
    samples_peers: bool = False,
) -> Cell:
    """The cell of one method in one setting, with what its function inherits, and with its protections."""
    written, options = _unprotected(label, setting, routed, workloads)
    heir = _inheriting.heir_of(written, samples_peers=samples_peers)
    if heir is None:
        return planning.protected(written, options, workloads.once)
    method = written.method
    if heir.has_other_results:  # which depend on parts of a plan that read the function's declaration
        method = _inheritance.with_declaration(method, heir.declared)
    cell = dataclasses.replace(written, method=method, declared=heir.declared)
    if heir.has_other_values:
        cell, _ = _unprotected(label, setting, routed._replace(values=routed.values | {"method": method}), workloads)
    return planning.protected(cell, options, workloads.once)


def _unprotected(label: str, setting: str, routed: Routed, workloads: Workloads) -> tuple[Cell, Values]:
    """Completes the values of a method, finds their workload, and adds the method to it; also returns its options."""
    of_user = workloads.with_partition(_values.understood(_given.completed(routed, routed.values)))
    named_metrics = None
    if host_metrics.are_named(of_user.get("metrics")) and "metrics" not in _by_name.named_by_users(of_user):
        named_metrics = of_user.pop("metrics")
    offer = workloads.offer(of_user)
    following = None if offer is None else _protocol.followed(offer, label, of_user, routed.withheld)
    of_protocol = {} if following is None else _given.completed(routed, following.values)
    of_user |= {kind: {name: x for name, x in of_user[kind].items() if name not in of_protocol} for kind in _LISTS}
    resolved = _sources.resolve(
        of_user,
        withheld=routed.withheld,
        of_protocol=of_protocol,
        of_data=workloads.suggested(of_user, routed.is_option),
    )

    declared = _by_name.declaration(of_user["method"])
    _check_method(label, routed, resolved)
    options = workloads.options_for(of_user["method"], _for_workload(routed, resolved, "given", "data", "protocol"))
    usual = _for_workload(routed, resolved, "declared")
    is_pooled, tunes = declared.clients == "pooled", bool(of_user["tune"])
    workload = workloads.of(options, usual, named_metrics, following, pooled=is_pooled, tunes=tunes)
    source = _routing.option_of(routed, "start_from")
    if source is not None:
        start = functools.partial(_start.started_from, workload, source, resumes=workloads.prior.begun is not None)
        workload = workloads.once(("start", workload, source), start)
        options = options | {"start_from": source}

    resolved = {name: one for name, one in resolved.items() if name not in options}
    resolved |= {name: Resolved(x, "given", _receiver(name)) for name, x in workload.options.items()}
    recipe = _sources.for_recipe(label, declared, resolved)
    values = _with_defaults(workload, declared, resolved, recipe)
    for name in workload.refuses.keys() & recipe:
        if resolved[name].source != "declared":
            raise ValueError(f"compare({name}=...): {workload.refuses[name]}")
    cell = Cell(
        has_given_cohorts=values["sampler"] is _given.given_cohorts,
        label=label,
        setting=setting,
        method=values.pop("method"),
        declared=declared,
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
        given=frozenset(_sources.from_sources(resolved, "given", "data", "protocol")),
        following=following,
        clock=_clock(of_user | of_protocol) if routed.is_option("clock") else None,
        links=_compressors.names_in(of_user | of_protocol, routed.withheld, workload),
        workload=workload,
        equal_weights=_equal_weights(routed, of_user | of_protocol) if _weighs_clients(declared) else None,
        patience=_routing.option_of(routed, "patience"),
        **workload.fields_of_cell(),
    )
    _check_warmup(cell)
    cell = _with_stage_ends(_with_threat(_with_own_lists(cell), routed))
    return cell, {name: x for name, x in of_user.items() if routed.is_option(name)}


def _for_workload(routed: Routed, resolved: Mapping[str, Resolved], *sources: _sources.Source) -> Values:
    """The options from some sources that decide a workload; those of the recipe count if it gets them, or are off."""

    def counts(name: str, one: Resolved) -> bool:
        if name in names("model"):
            return one.receiver == "recipe" or (one.value is None and routed.is_option(name))
        return name in choice.OPTIONS and routed.is_option(name)

    return {name: one.value for name, one in resolved.items() if one.source in sources and counts(name, one)}


def _receiver(name: str) -> _sources.Receiver:
    return "recipe" if name in names("model") else "by name"


def _with_defaults(
    workload: Workload, declared: declare.Method, resolved: Mapping[str, Resolved], recipe: Set[str]
) -> Values:
    """All values of a cell; a later kind of default replaces an earlier one, and what is chosen replaces all."""
    clients, rounds = workload.clients, resolved["rounds"].value
    values: Values = {"work": _recipe.plain_sgd, "sampler": _recipe.uniform, "metrics": workload.metrics}
    values |= {"cohort": min(clients.number, max(10, clients.number // 10)), "every": max(1, rounds // 20)}
    values |= _sources.from_sources(resolved, "default") | workload.defaults(declared)
    has_rate = "learning_rate" in resolved and resolved["learning_rate"].source != "default"
    if not has_rate and workload.stable_rate:
        values["learning_rate"] = workload.stable_rate
    if declared.gradients:
        values |= {"work": _recipe.gradient, "batch_size": None, "cohort": None}
    elif recipe & {*names("recipe")}:
        values["work"] = _recipe.work(
            {name: resolved[name].value for name in recipe}, counts_steps=workload.keeps_optimizer
        )
    values |= _sources.from_sources(resolved, "declared", "data", "given", "protocol")
    values |= {name: x for name, x in _sources.from_sources(resolved, "tried").items() if x is not None}
    values["loss"] = workload.loss
    if "attackers" in resolved and resolved["attackers"].source != "declared":
        values["attackers"] = clients.ids_of("attackers", values["attackers"])
    if declared.clients != "sampled":  # also beside methods that sample
        values["cohort"] = None
    return {name: x for name, x in values.items() if name not in _PARTS_OF_WORKLOAD}


def _check_warmup(cell: Cell) -> None:
    """Refuses a warm-up in steps for a round of epochs, whose steps depend on the size of each client."""
    if "warmup" not in cell.recipe or "local_steps" in cell.recipe or cell.workload.keeps_optimizer:
        return
    for warmup in {**cell.tune, **cell.grid}.get("warmup", [cell.values.get("warmup")]):
        if isinstance(warmup, numbers.Real) and float(warmup) >= 1:
            counts_epochs = "epochs" in _by_name.takes(cell.declared.check)
            fix = "a share of the run, such as warmup=0.05" + (
                "" if counts_epochs else ", or local_steps to train a fixed number of steps"
            )
            raise ValueError(
                f"compare(warmup={warmup}): a warmup of 1 or more is a number of steps, but {cell.label} trains by "
                f"epochs, whose steps depend on a client's size. Give {fix}."
            )


def _check_method(label: str, routed: Routed, resolved: Mapping[str, Resolved]) -> None:
    """Checks what a method needs of its workload, and names its usual values that cannot reach its clients."""
    method, lists = resolved["method"].value, {*resolved["tune"].value, *resolved["grid"].value}
    _validate.at_least_one("compare", "rounds", resolved["rounds"].value, "100 is a good start")
    is_private = _by_name.rests_on(_by_name.declaration(method), _dp_fedavg.dp_fedavg)
    if is_private and (odd := lists & {"epsilon", "delta"} - routed.values.keys()):
        raise ValueError(
            f"compare({min(odd)}): a privacy budget cannot be tuned, since the largest one would always win. To "
            "compare several values, give them as `settings`."
        )
    for name in ("work", "sampler"):
        if name in resolved and resolved[name].value is None:
            raise ValueError(
                f"compare({name}=None): {label} needs a value for `{name}`. Give a function, or leave {name} out to "
                "use the default."
            )
    staging = [
        name for name, x in _for_workload(routed, resolved, "given", "protocol", "declared").items() if x is not None
    ]
    has_stages, has_own = bool({"tasks", "forget"} & {*staging}), "stages" in {*resolved, *lists}
    if "stages" in _by_name.required(method) and not (has_stages or has_own):
        raise ValueError(
            f"compare: {_by_name.name_of(method)} needs stages of training, but this comparison has none. Give tasks=5 "
            "for continual learning on 5 tasks, or forget=0 to unlearn client 0."
        )
    if has_stages and has_own and "stages" in _by_name.takes(method):
        raise ValueError(
            f"compare(stages=...): {label} gets the stages of `tasks` or `forget` automatically, so your `stages` "
            "conflicts with them. Leave out either `stages`, or `tasks` and `forget`."
        )
    usual = _by_name.declaration(method).usual
    if lost := [name for name in usual if resolved[name].receiver == "unused" and resolved[name].value is not None]:
        messages.note(
            f"{label} trains without its usual {', '.join(sorted(lost))}, because the local training in this "
            "comparison does not use that default of the method."
        )


def _weighs_clients(declared: declare.Method) -> bool:
    return declared.clients == "sampled" and not declared.is_strategy


def _equal_weights(routed: Routed, values: Values) -> bool | None:
    """The option `equal_weights`; None if the cell has no value for it, or if that is a function's argument."""
    if not routed.is_option("equal_weights") or values.get("equal_weights") is None:
        return None
    _validate.flags("compare", equal_weights=values["equal_weights"])
    return values["equal_weights"]


def _clock(values: Values) -> Callable | None:
    """The duration that `clock` names."""
    clock = values.get("clock")
    if clock is not None and "duration" in values:
        raise ValueError(
            "compare(clock=..., duration=...): both options set the simulated duration of a client's round. Give "
            "`clock`, which applies to all methods, or `duration`, but not both."
        )
    if not (clock is None or isinstance(clock, str) or callable(clock)):
        raise ValueError(
            f"compare(clock={clock!r}): the clock must be a name or a function that gives the duration of a client's "
            "round. Give a name such as 'exponential:1' (`jfed list clocks` shows all)."
        )
    return registry.made("clock", clock, {}) if isinstance(clock, str) else clock


def _with_own_lists(cell: Cell) -> Cell:
    """Keeps the lists of the values that a cell takes."""
    tunable, every = cell.tunable, cell.every
    tune, grid = ({name: list(x) for name, x in lists.items() if name in tunable} for lists in (cell.tune, cell.grid))
    for lists in (tune, grid) if cell.declared.gradients else ():  # as floats, 1, 2 and 4 share a program
        for name in lists.keys() & {"step_size", "step_multiple"}:
            lists[name] = [float(x) if isinstance(x, int) else x for x in lists[name]]
    keeps_curves = grid or (tune and cell.workload.solved is not None)
    if keeps_curves and "every" not in cell.given:  # runs side by side have no shorter last part
        every = max(n for n in range(1, every + 1) if cell.rounds % n == 0)
    return dataclasses.replace(cell, tune=tune, grid=grid, every=every)


def _with_threat(cell: Cell, routed: Routed) -> Cell:
    """Adds what the cell's attack and its aggregator by name need to know."""
    values = {**cell.values, "tune": cell.tune, "grid": cell.grid}
    threat = threat_model.threat(
        values,
        cell.workload,
        has_attack="attack" in values and routed.is_option("attack"),
        names_aggregator="aggregator" not in _by_name.named_by_users(routed.values),
        knows_cohort="cohort" in _by_name.takes(cell.sampler),
    )
    every = cell.every
    if threat is not None and "every" not in cell.given:
        every = threat_model.every_for(threat, values | {"rounds": cell.rounds}, every)
    return dataclasses.replace(cell, threat=threat, every=every)


def _with_stage_ends(cell: Cell) -> Cell:
    """Lets an evaluation fall on the end of each stage."""
    stages = cell.workload.stages
    if stages is None:
        return cell
    _validate.at_least_one(
        "compare",
        "every",
        cell.every,
        "it is the number of rounds between evaluations, so leave it out to evaluate about twenty times",
    )
    every = max(n for n in range(1, cell.every + 1) if math.gcd(*stages.rounds) % n == 0)
    if every != cell.every and "every" in cell.given:
        raise ValueError(
            f"compare(every={cell.every}): each stage must end with an evaluation, so `every` must divide the rounds "
            f"of each stage. Give every={every}."
        )
    if cell.stop or cell.patience is not None:
        option = "stop=True" if cell.stop else f"patience={cell.patience}"
        raise ValueError(
            f"compare({option}): a run with `tasks` or `forget` must pass through all its stages, so it cannot stop "
            f"early. Leave out {option}."
        )
    return dataclasses.replace(cell, every=every)


def _check_fair(cell: Cell, shared: Values) -> None:
    """Refuses a shared uplink, aggregator, sum or server that a method would not get."""
    if cell.method is _bigram.bigram:  # which sends nothing
        return
    for_all = {name for name in names(for_all=True) if shared.get(name) is not None} - cell.workload.optional
    if left_out := for_all - cell.tunable - getattr(cell.method, "keywords", {}).keys():
        name = min(left_out)
        fix = "Give it only to the methods that accept it, or leave it out"
        if _by_name.is_users(cell.method):
            fix += ". To accept it, your own method can pass **options on to algorithms.federated"
        raise ValueError(
            f"compare({name}=...): this option is meant for all methods, so that the comparison is fair, but "
            f"{cell.label} does not accept it. {fix}."
        )


def _note_ignored(shared: Values, all_cells: Sequence[Cell]) -> None:
    """Says which of the two counts where a name has both a value and a list to try."""
    for kind in _LISTS:
        for name in shared[kind]:
            if not any(name in cell.tune or name in cell.grid for cell in all_cells):
                messages.note(f"{kind}[{name!r}] is ignored, since every method or setting already sets its own {name}")
            elif shared.get(name) is not None:
                messages.note(
                    f"{name}={shared[name]} is ignored for the methods that try the values of {kind}[{name!r}]"
                )
