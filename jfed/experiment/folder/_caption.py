"""The caption of a comparison: how its results came about, in the sentences that a reviewer asks for.

Each cell has facts, which are short texts by name. The index keeps them, so a caption also covers the cells of other
calls. Where the facts of methods differ, the caption says whose they are.
"""

import dataclasses
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from jfed import declare
from jfed._training._linked import store_of
from jfed.core import Population
from jfed.experiment.cell import Cell
from jfed.experiment.folder._described import described
from jfed.experiment.options import OPTIONS, names
from jfed.experiment.plan import _armed, _by_name, _graphs, _private, _problem, _recipe
from jfed.experiment.plan._data import Data
from jfed.experiment.plan.scenario import facts as of_scenario
from jfed.experiment.training._checks import Traced
from jfed.report._cells import Plan

_SENTENCES = (  # a part in brackets is left out if no cell has its fact, and so is a sentence without any
    "[Protocol: {protocol}.]",
    "[Data: {data}.]",
    "[Graph: {graph}.][ Its nodes are split {split}.]",
    "[{note}]",
    "[Model: {model}.]",
    "[Problem, in float64: {problem}.]",
    "[{rounds} rounds][ with {clients} clients][, {cohort} a round].",
    "[Clients in a round: {cohorts}.]",
    "[The partition is {partition}.]",
    "[Each domain has {per_domain} clients.]",
    "[The examples are changed by {shift}][ at {shifted}].",
    "[Held out from training: {held_out}.]",
    "[Tasks: {tasks}.][ Examples of earlier tasks that a client may keep: {replay}.]",
    "[The stages are training, unlearning of {forget}, and recovery.]",
    "[Rounds of each stage: {stage_rounds}.]",
    "[The simulated seconds of a client's round are {clock}.]",
    *(
        "[" + OPTIONS[name].caption.format(f"{{{name}}}") + "]"
        for name in names("sgd", "recipe")
        if OPTIONS[name].caption
    ),
    "[Inputs are {standardised}.]",
    "[Mixed precision: {precision}.][ Activations are {remat}.]",
    "[Uplink: {uplink}.][ Downlink: {downlink}.][ Compressor: {compressor}.]",
    "[Hyperparameters: {hyperparameters}.]",
    "[User-level differential privacy with {privacy}.]",
    "[Attack: {attack}][, by {attackers}][, after round {attack_start}][, until round {attack_end}].",
    "[An attack that needs it takes {attack_values}.]",
    "[Aggregator: {aggregator}.][ Rules that need the number of attackers in a round take {byzantine} by default.]",
    "[Bulyan tolerates only {bulyan}.]",
    "[The server of a defence that trains has {root}.]",
    "[Tested: {tested}][, on {test}].",
    "[{definitions}]",
    "[The target is {target}.][ Runs end {stop}.]",
    "[Tuned on {validation}][, for each method that takes it: {tuned}].",
    "[Chosen {chosen}][, for each method that takes it: {grid}].",
    "[Some or all results precede a change: {accepted}.]",
    "[An earlier call says: {caption}]",
)
_LISTS = ("tuned", "grid", "hyperparameters")  # facts that are several, each with its own methods
_OF_THREATS = ("attackers", "attack_start", "attack_end", "attack_values", "byzantine", "bulyan", "root")
_WHERE_THEY_APPLY = ("validation", "chosen", "note", "definitions", *_OF_THREATS)
_TESTED = {
    "global": "the global model",
    "personal": "each client's personal model",
    "adapted": "the global model after its adaptation on each client",
    "peers": "each peer's own model, as a mean over peers",
    "everyone": "each client's personal model, as a mean over clients",
}


def facts(cell: Cell, traced: Traced, examples: Data) -> dict[str, str]:
    """The facts of a cell that are known before it trains."""
    values = {name: x for name, x in cell.first().by_name().items() if name not in (*cell.tune, *cell.grid)}
    is_shared = cell.clients.train is examples.train or examples.kind != "arrays" or cell.graph is not None
    name = f"{examples.name}, " if examples.name and is_shared else ""
    model = f"{cell.blueprint.name}, " if cell.blueprint.name else ""
    kept = " with those for replay" if cell.clients.scenario and cell.clients.scenario.replay else ""
    found = {
        "protocol": _protocol(cell),
        "data": f"{name}{traced.examples[0]:,} training {_unit(cell)}{kept}",
        "note": examples.note,
        "model": f"{model}{traced.parameters:,} parameters",
        "rounds": str(cell.rounds),
        "every": str(cell.every),
        "clients": str(cell.clients.number),
        "cohort": _cohort(cell, values),
        "partition": _partition(cell),
        "standardised": _scaling(cell),
        "precision": "" if cell.blueprint.precision == "float32" else cell.blueprint.precision,
        "remat": "rematerialised" if cell.blueprint.remat else "",
        "hyperparameters": _hyperparameters(cell, values),
        "tested": _tested(cell, traced),
        "test": _test(cell, traced),
        "target": "" if cell.target is None else _word(cell.target),
        "stop": "at the target" if cell.stop else "",
    }
    found |= _training(cell, values) | _choice(cell) | _metrics(cell)
    found["clock"] = "" if cell.clock is None else str(described(values["clock"]))
    if cell.clients.scenario is not None:
        found |= of_scenario.facts(cell.clients.scenario, has_own_tests=cell.clients.domains_have_tests)
    if cell.clients.stages and cell.clients.stages.classes and not cell.given & {"metrics", "evaluate"}:
        found["tasks"] += ", tested among all classes so far"
    found |= {name: str(described(values[name] or "none")) for name in cell.links & cell.reads & values.keys()}
    if cell.problem is not None:
        found |= {"problem": _problem.text(cell.problem), "model": "", "partition": "", "tested": ""}
        found["data"] = f"{examples.name}, {traced.examples[0]:,} examples" if examples.name else ""
        found["at_start"] = _problem.at_start(cell.problem)
        found["chosen"] = found["chosen"] and "on the objective"
        if "batch_size" not in {*cell.given, *cell.tune, *cell.grid}:
            found["batch_size"] = "all examples of a client"
        if "learning_rate" in found.keys() - cell.given and {*cell.tune, *cell.grid} & _problem.DECIDE_RATE:
            found["learning_rate"] = "1 / (largest L × local steps)"
    if cell.graph is not None:
        found |= cell.graph.facts
    if _unit(cell) == "nodes" and "batch_size" not in {*cell.given, *cell.tune, *cell.grid, *cell.declared.usual}:
        found["batch_size"] = "all training nodes of a client"
    found["bits"] = "counted" if cell.problem or cell.links & cell.reads else ""
    if cell.threat is not None:
        found |= _armed.facts(cell.threat, values)
    if found.get("forget") and "attackers" in found and "attackers" not in cell.given:
        found["attackers"] = found["forget"]
    if cell.method is _private.dp_fedavg:
        delta = values.get("delta") or _private.delta_of(cell.clients.number)
        found["privacy"] = f"ε = {values['epsilon']:g} and δ = {delta:.2g}"
        found["privacy"] += ", which do not cover the choice of hyperparameters" * bool(cell.tune or cell.grid)
    return {name: text for name, text in found.items() if text}


def tuned_with(cell: Cell, rounds: int) -> dict[str, str]:
    """The fact that says what a cell was tuned on, in runs of so many rounds."""
    share = cell.clients.validation
    what = f"{100 * share:g} % of the training examples of seed 0" if isinstance(share, float) else "given examples"
    what = "the objective" if cell.problem else f"validation data, {what}"
    return {"validation": what + f", in runs of {rounds} rounds" * (rounds != cell.rounds)}


def caption(plans: Sequence[Plan], last: float, *, kind: str = "last") -> str:
    """Writes the caption of a comparison.

    Args:
      plans: its cells.
      last: the number, or the share, of evaluations whose mean is the result of a run.
      kind: "best" or "validation" if the result is the best evaluation instead.

    Returns:
      The sentences of all cells whose facts are known.
    """
    known = [plan for plan in plans if plan.facts]
    if len({plan.facts.get("cohort") for plan in known}) > 1:  # too long for a clause
        known = [
            plan._replace(facts=plan.facts | {"cohort": "", "cohorts": plan.facts.get("cohort", "")}) for plan in known
        ]
    seeds = _each([(plan, str(plan.seeds)) for plan in plans], plans)
    sentences = ["One seed." if seeds == "1" else f"Mean and standard deviation over {seeds} seeds."]

    def filled(part: re.Match) -> str:
        before, name, after = re.split("[{}]", part[1])
        having = [(plan, plan.facts[name]) for plan in known if plan.facts.get(name)]
        return f"{before}{_fact(name, having, known)}{after}" if having else ""

    if kind == "validation":
        result = "A result is that of the round that is best[ on {validated}][; rounds between evaluations: {every}]."
    elif kind == "best":
        result = "A result is that of the best round, chosen on the test data[; rounds between evaluations: {every}]."
    elif last == 1:
        result = "A result is that of the last round."
    else:
        count = last if last > 1 else f"{100 * last:g} % of"
        result = f"A result is the mean of a run's last {count} evaluations[; rounds between evaluations: {{every}}]."
    sentences += [re.sub(r"\[(.*?)\]", filled, sentence) for sentence in (*_SENTENCES, result)]
    text = " ".join(sentence.strip() for sentence in sentences if sentence.strip("."))
    return text.replace(" with 1 clients", " with one client")


def _fact(name: str, having: list[tuple[Plan, str]], plans: Sequence[Plan]) -> str:
    if name not in _LISTS:
        return _each(having, [plan for plan, _ in having] if name in _WHERE_THEY_APPLY else plans)
    items = [(plan, item) for plan, text in having for item in text.split("; ")]
    if name in ("tuned", "grid"):
        return ", ".join(dict.fromkeys(item for _, item in items))
    by_name: dict[str, list[tuple[Plan, str]]] = {}
    for plan, item in items:
        hyperparameter, _, value = item.partition("=")
        by_name.setdefault(hyperparameter, []).append((plan, value))
    return "; ".join(f"{hyperparameter} {_each(own, plans, only='')}" for hyperparameter, own in by_name.items())


def _each(having: Sequence[tuple[Plan, str]], plans: Sequence[Plan], only: str = "only ") -> str:
    """The texts of some cells, each with the methods that have it unless all do."""
    everyone = {plan.method for plan in plans}
    methods: dict[str, dict[str, None]] = {}
    for plan, text in having:
        methods.setdefault(text, {})[plan.method] = None
    only = only if len(methods) == 1 else ""
    own = {text: f" ({only}{', '.join(some)})" if len(some) < len(everyone) else "" for text, some in methods.items()}
    is_partition = sum(map(len, methods.values())) == len(everyone) and len(methods) > 1
    largest = max(methods, key=lambda text: len(methods[text]))
    if is_partition and len(methods[largest]) > 2 and set().union(*methods.values()) == everyone:
        own.pop(largest)
        own[largest] = " (the other methods)"
    if len(methods) == 1 and not own[largest] and len(having) < len(plans):
        own[largest] = " (in some settings)"
    return " or ".join(text + whose for text, whose in own.items())


def _unit(cell: Cell) -> str:
    return _graphs.kind_of(cell.clients.train) or "examples"


def _protocol(cell: Cell) -> str:
    if cell.following is None:
        return ""
    replaced = ", ".join(name.replace("_", " ") for name in cell.following.replaced)
    return cell.following.protocol.name + f", except for {replaced}" * bool(replaced)


def _scaling(cell: Cell) -> str:
    if not cell.blueprint.inputs:
        return ""
    is_symmetric = cell.following is not None and cell.following.symmetric_pixels
    return "scaled to lie between -1 and 1" if is_symmetric else "standardised by channel"


def _cohort(cell: Cell, values: Mapping[str, Any]) -> str:
    if cell.declared.clients == "all":
        return "all"
    taken = _by_name.takes(cell.sampler) | _by_name.takes(cell.method)
    if cell.declared.clients == "pooled" or "cohort" not in taken or "concurrency" in taken or "cohort" not in values:
        return ""
    is_sampled = values["cohort"] not in (None, cell.clients.number)
    return f"{values['cohort']}{' on average' * (cell.method is _private.dp_fedavg)}" if is_sampled else "all"


def _partition(cell: Cell) -> str:
    rule = cell.clients.partition
    if isinstance(cell.clients.train, Population):
        return "given with the data, the same for all seeds"
    drawn = "the same for all seeds" if cell.clients.have_one_partition else "drawn anew for each seed"
    return drawn + (f" ({_word(rule)})" if rule is not None else "")


def _training(cell: Cell, values: Mapping[str, Any]) -> dict[str, str]:
    """The values of local training, if the kit makes it."""
    if "work" in cell.given or "work" in cell.declared.usual or not _by_name.takes_work(cell.method, dict(values)):
        return {}
    taken = ("batch_size",) if cell.declared.gradients else (*names("sgd"), *cell.recipe.intersection(names("recipe")))
    found = {name: _word(values[name]) for name in sorted(taken) if values.get(name) is not None}
    if "local_steps" in cell.recipe:
        found.pop("epochs", None)
    if "decay" in found:
        found["decay"] += "(t) in round t" if callable(values["decay"]) else " a round"
    return found


def _hyperparameters(cell: Cell, values: Mapping[str, Any]) -> str:
    """The numbers and names that a declared method takes itself."""
    if declare.of(cell.method) is None:
        return ""
    said = {"num_clients", *cell.links, *_recipe.spellings("standardise")}
    said |= {"epsilon", "delta", "rounds", "cohort"} if cell.method is _private.dp_fedavg else set()
    stages = _by_name.takes(cell.declared.adapt) | _by_name.takes(cell.declared.before_test)
    taken = _by_name.named(cell.method).keys() | (stages & cell.declared.usual.keys())
    own = {name: x for name, x in values.items() if name in taken - said}
    own |= {_by_name.spelled(cell.method, name): x for name, x in getattr(cell.method, "keywords", {}).items()}
    plain = {name: x for name, x in own.items() if isinstance(x, str | int | float)}
    return "; ".join(f"{name.replace('_', ' ')}={_word(x)}" for name, x in plain.items())


def _tested(cell: Cell, traced: Traced) -> str:
    if traced.tested == "function":
        name = _by_name.name_of(cell.evaluate)
        return "the results of a custom evaluation" + f", {name}" * name.isidentifier()
    if cell.clients.pooled and _unit(cell) == "nodes" and store_of(cell.clients.train).parts == 1:
        return f"{_TESTED['global']} with all edges"
    if traced.tested == "personal" and cell.following and cell.following.protocol.local_models:
        if dataclasses.replace(cell.first(), following=None).made().algorithm.personal is None:
            return "each client's model after its local training"
    if traced.tested == "global" and cell.declared.clients == "all" and traced.has_personal:
        return "the average of the peers' models, which no peer holds"
    if traced.tested == "global" and cell.declared.before_test is not None:
        return f"{_TESTED['global']} after the method's post-training stage"
    if traced.tested == "global" and (cell.clients.have_own_tests or cell.declared.tested == "adapted"):
        return f"{_TESTED['global']} without adaptation"
    return _TESTED[traced.tested]


def _test(cell: Cell, traced: Traced) -> str:
    is_plain_mean = cell.following is not None and cell.following.protocol.mean_over_clients
    is_by_client = cell.clients.have_own_tests and traced.tested != "function"
    return _test_examples(cell, traced) + ", as a mean over clients" * (is_plain_mean and is_by_client)


def _test_examples(cell: Cell, traced: Traced) -> str:
    test, count = cell.clients.test, traced.examples[1]
    if cell.clients.scenario and cell.clients.scenario.held_out:
        return "all examples of the clients that are held out from training"
    if cell.clients.test_shots is not None:
        return f"up to {cell.clients.test_shots} test examples of each of a client's own classes"
    if isinstance(test, float):
        drawn = "the same examples for all seeds" if cell.clients.same_test else "drawn anew for each seed"
        return f"the {100 * test:g} % of each client's {_unit(cell)} that are held out, {drawn}"
    if isinstance(test, Population):
        return f"each client's own test {_unit(cell)}, {count:,} in all"
    return f"{count:,} test {_unit(cell)[:-1]}{'s' * (count > 1)}" if count else ""


def _choice(cell: Cell) -> dict[str, str]:
    """What was tuned, and what was chosen without validation data."""
    tuned = [name.replace("_", " ") for name in cell.tune]
    grid = [name.replace("_", " ") for name, tried in cell.grid.items() if len(tried) > 1]
    how = "among all runs, without validation data" if cell.pick or cell.evaluate else "on the test data"
    found = {"tuned": "; ".join(tuned), "grid": "; ".join(grid)}
    if cell.clients.scenario and cell.clients.scenario.validates:
        share, how = cell.clients.validation, "among all runs" if cell.pick else "on validation data"
        what = (
            f"{100 * share:g} % of each client's training examples"
            if isinstance(share, float)
            else f"given {_unit(cell)}"
        )
        found["validated"] = f"validation data, {what}"
    found["chosen"] = how if grid else ""
    return found | (tuned_with(cell, cell.rounds) if tuned else {})


def _metrics(cell: Cell) -> dict[str, str]:
    """The definitions of the metrics that the host computes, and the names of those for the table."""
    sentences = [f"{name} is {one.text[:1].lower()}{one.text[1:]}" for name, one in cell.scored.metrics.items()]
    return {"definitions": " ".join(sentences), "metrics": json.dumps(cell.scored.shown) if cell.scored.shown else ""}


def _word(value: Any) -> str:
    if callable(value):
        return _by_name.name_of(value)
    return f"{value:.7g}" if isinstance(value, float) else str(value)
