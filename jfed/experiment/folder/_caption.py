"""The caption of a comparison: how its results came about, in the sentences that a reviewer asks for.

Each cell has facts, which are short texts by name. The index keeps them, so a caption also covers the cells of other
calls. Where the facts of cells differ, the caption says whose they are.
"""

import dataclasses
import functools
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jfed import _marks, algorithms
from jfed._training import _declaration
from jfed.experiment import _by_name, _dp_fedavg, _words
from jfed.experiment._attacks import factories
from jfed.experiment._described import described
from jfed.experiment._workloads.evaluation import examples_by_client
from jfed.experiment._workloads.workload import Facts, Outline
from jfed.experiment._wrappers import witness
from jfed.experiment._wrappers.server import SERVER
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _user_code
from jfed.experiment.folder._differences import each
from jfed.experiment.options import OPTIONS, STANDARDISE, names
from jfed.experiment.training._checks import Traced
from jfed.report import _captions
from jfed.report._cells import Plan, key_of
from jfed.report._label_words import Words

_SENTENCES = (  # a part in brackets is left out if no cell has its fact, and so is a sentence without any
    "[Protocol: {protocol}.]",
    "[Data: {data}.]",
    "[The server holds {server_data}.]",
    "[Graph: {graph}.][ Its nodes are split {split}.]",
    "[{note}]",
    "[{words}]",
    "[{tokens}]",
    "[Model: {model}.][ These are LoRA matrices of rank {lora}.]",
    "[Parties: {parties}.]",
    "[Runs start from {start_from}.]",
    "[Problem, in float64: {problem}.]",
    "[{rounds} rounds][ with {clients} clients][, {cohort} a round][{everyone}][{poisson}].",
    "[Devices: {devices}.][ Optimizer steps in a round: {steps}, on batches that are drawn with replacement.]",
    "[Optimizer steps in a round: {steps_in_epochs}, on batches that are drawn without replacement.]",
    "[Clients in a round: {cohorts}.]",
    "[The partition is {partition}.]",
    "[Each domain has {per_domain} clients.]",
    "[The examples are changed by {shift}][ at {shifted}].",
    "[Held out from training: {held_out}.]",
    "[Tasks: {tasks}.][ Examples of earlier tasks that a client may keep: {replay}.]",
    "[The stages are training, unlearning of {forget}, and recovery.]",
    "[Online learning with a round for each period of {online}.][ Clients train on {remembered}.]",
    "[The first {history} periods are there from the start, and as many rounds train on them without a test.]",
    "[Rounds of each stage: {stage_rounds}.]",
    "[Simulated time of a client's round: {clock}.]",
    "[Clients are sampled by {sampler}.][ They are selected by {selection}.]",
    "[Clients have {weights} at the server.]",
    "[Simulated devices: {fleet}.][ Condition for training: {train_when}.][ Condition for sending: {send_when}.]",
    "[The deadline is {deadline}.][ A round ends with the first {first}.][ Unfinished work is {unfinished}.]",
    "[Secure aggregation decrypts only a sum of at least {secure_sum}.][ Updates are summed by {summed_as}.]",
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
    "[Differential privacy: {guarantee}.]",
    "[Mechanism: {mechanism}.]",
    "[The guarantee does not cover {uncovered}.]",
    "[Clients add the noise of {noise}.][ The column epsilon is for δ = {delta}.]",
    "[The lower bound on ε holds with 95 % confidence, from {audit}.]",
    "[The server inverts one update of {inverted}.]",
    "[Attack: {attack}][, by {attackers}][, after round {attack_start}][, until round {attack_end}].",
    "[An attack that needs it takes {attack_values}.]",
    "[Aggregator: {aggregator}.][ Rules that need the number of attackers in a round take {byzantine} by default.]",
    "[Bulyan tolerates only {bulyan}.]",
    "[The server of a defence that trains has {root}.]",
    "[Tested: {tested}][, on {test}].",
    "[{definitions}]",
    "[{costs}]",
    "[The target is {target}.][ Runs end {stop}.]",
    "[Tuned on {validation}][, for each method that takes it: {tuned}].",
    "[Chosen {chosen}][, for each method that takes it: {grid}].",
    "[Some or all results precede a change: {accepted}.]",
    "[An earlier call says: {caption}]",
)
_RANKS = {  # of facts, for `report/_captions`; all others are OF_TRAINING
    name: rank
    for rank, names_of_facts in {
        _captions.FIRST: "hyperparameters privacy guarantee",
        _captions.OF_METHODS: "accepted grid",
        _captions.OF_SETTING: "protocol data graph model problem online rounds partition uplink downlink compressor "
        "attack aggregator",
        _captions.DETAIL: "note words tokens weights standardised precision remat attack_values bulyan tested test "
        "mechanism uncovered definitions costs validation tuned validated every",
    }.items()
    for name in names_of_facts.split()
}
_LONGEST_VALUE = 40  # characters of a user's text that is named as a hyperparameter
_OF_BATCHES = {"drop_last": ("kept", "dropped"), "shuffle": ("their stored", "a random"), "batches": ("", "given")}
_LISTS = ("tuned", "grid", "hyperparameters")  # facts that are several, each with its own methods
_OF_THREATS = ("attackers", "attack_start", "attack_end", "attack_values", "byzantine", "bulyan", "root")
_WHERE_THEY_APPLY = ("validation", "chosen", "note", "definitions", "costs", "uncovered", *_OF_THREATS)
_IN_CLAUSES = (
    "parties",
    "data",
    "model",
    "problem",
    "partition",
    "test",
    "privacy",
    "guarantee",
    "mechanism",
    "uncovered",
)
_NOUNS = r"((?:training |test )?(?:round|client|update|example|message|parameter|node|edge|graph))s\b"
_TESTED = {
    "global": "the global model",
    "personal": "each client's personal model",
    "adapted": "the global model after its adaptation on each client",
    "peers": "each peer's own model, as a mean over peers",
    "everyone": "each client's personal model, as a mean over clients",
}
_OF_GROUPS: dict[Callable, str] = dict.fromkeys((algorithms.ifca, algorithms.cfl), "the model of each client's cluster")
_OF_GROUPS |= {algorithms.feddf: "the server's model of each client's architecture"}


def facts(cell: Cell, traced: Traced) -> Facts:
    """The facts of a cell that are known before it trains: those of its method, completed by its workload."""
    tried, workload = {*cell.tune, *cell.grid}, cell.workload
    values = {name: x for name, x in cell.first().by_name().items() if name not in tried}
    own = {
        "protocol": _protocol(cell),
        "rounds": str(cell.rounds),
        "every": str(cell.every),
        "cohort": _cohort(cell, values, traced.protections),
        "hyperparameters": _hyperparameters(cell, values),
        "tested": _tested(cell, traced),
        "by_client": examples_by_client(traced.tested, cell.clients),
        "pooled": "yes" if cell.clients.pooled and not cell.clients.have_own_tests else "",
        "peers": "yes" if traced.tested == "peers" else "",
        "target": "" if cell.target is None else _word(cell.target),
        "stop": _stop(cell),
        "at_chance": cell.declared.at_chance,
        "paper": cell.declared.paper,
        "weights": "equal weights" if cell.equal_weights else "",
        "start_from": "" if workload.origin is None else workload.origin.name,
        "clock": "" if cell.clock is None else str(described(values["clock"])),
        "bits": "counted" if workload.counts_bits or cell.links & cell.reads else "",
        "privacy": _privacy(cell),
        "eager": traced.eager,
    }
    own |= _training(cell, values) | _choice(cell) | dict(traced.protections)
    own |= {name: str(described(values[name] or "none")) for name in cell.links & cell.reads & values.keys()}
    if cell.threat is not None:
        own |= factories.facts(cell.threat, values)
    chosen = {name for name in (*cell.given, *cell.declared.usual) if values.get(name) is not None} | tried
    outline = Outline(*traced.examples, traced.parameters, traced.tested, chosen, tried, values)
    return {name: text for name, text in workload.caption(own, outline).items() if text}


def tuned_with(cell: Cell, rounds: int) -> Facts:
    """The fact that says what a cell was tuned on, in runs of so many rounds."""
    return {"validation": cell.workload.tuning_text() + f", in runs of {rounds} rounds" * (rounds != cell.rounds)}


def caption(plans: Sequence[Plan], last: float, **options: Any) -> str:
    """The whole text of `sentences`."""
    return _captions.whole(sentences(plans, last, **options))


def sentences(
    plans: Sequence[Plan], last: float, *, kind: str = "last", words: Words | None = None, metric: str = ""
) -> list[_captions.Sentence]:
    """Writes the caption of a comparison.

    Args:
      plans: its cells.
      last: the number, or the share, of evaluations whose mean is the result of a run.
      kind: "best" or "validation" if the result is the best evaluation instead.
      words: those for the labels of methods and settings.
      metric: that of the comparison; the target of an accuracy is given in per cent, as in its table.

    Returns:
      The sentences of all cells whose facts are known, each with its rank.
    """
    labels = (words or Words()).of_cells(list(map(key_of, plans)))
    plans = [plan._replace(method=m, setting=s) for plan, (m, s) in zip(plans, labels, strict=True)]
    data_sets = {plan.facts.get("data_set") for plan in plans}  # cells of earlier releases do not say it
    models = {plan.facts.get("model", "").rpartition(", ")[0] for plan in plans}
    has_namesakes = len({_words.of("model", name) for name in models}) < len(models)  # such as a.py:net and b.py:net
    in_words = functools.partial(_in_words, metric=metric, data_sets=data_sets, keeps_model=has_namesakes)
    known = _with_cohorts([plan._replace(facts=in_words(plan.facts)) for plan in plans if plan.facts])
    known = _without_clients(known)
    seeds = each([(plan, str(plan.seeds)) for plan in plans], plans)
    found = [("One seed." if seeds == "1" else f"Mean and standard deviation over {seeds} seeds.", _captions.FIRST)]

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
    for form in (*_SENTENCES, result):
        text = re.sub(r"\[(.*?)\]", filled, form)
        if text.strip("."):
            text = re.sub(rf"(?<![\w.,-])(?<!of )1 {_NOUNS}", _singular, text.strip())
            is_flattering = form is result and kind == "best"
            found.append((text, _captions.OF_METHODS if is_flattering else _rank(form, known)))
    return found


def _rank(form: str, plans: Sequence[Plan]) -> int:
    """The lowest rank of a sentence's facts. A value of training in which the methods of a setting differ is theirs."""
    ranks = [_captions.DETAIL]
    for name in re.findall(r"{(\w+)}", form):
        texts = {(plan.setting, plan.facts[name]) for plan in plans if plan.facts.get(name)}
        differs = len(texts) > len({setting for setting, _ in texts})
        rank = _RANKS.get(name, _captions.OF_TRAINING)
        ranks += [_captions.OF_METHODS if differs and rank == _captions.OF_TRAINING else rank] if texts else []
    return min(ranks)


def _singular(found: re.Match) -> str:
    before = found.string[: found.start()]
    return f"{'One' if not before or before.endswith('. ') else 'one'} {found[1]}"


def _in_words(stored: Facts, *, metric: str, data_sets: set[str | None], keeps_model: bool) -> Facts:
    """The facts with words for names. The index keeps the names, so that cells of earlier calls still agree."""
    shown = {name: _words.of(name, text) for name, text in stored.items() if name not in _IN_CLAUSES}
    for name in stored.keys() & {"data", "model"}:
        named, comma, size = stored[name].rpartition(", ")
        if (name == "model" and not keeps_model) or (name == "data" and named in data_sets):
            shown[name] = _words.of(name, named) + comma + size
    if "partition" in stored:
        rule, comma, rest = re.sub(r"^(.*?) \((.*)\)$", r"\2, \1", stored["partition"]).partition(", ")
        shown["partition"] = _words.of("partition", rule) + comma + rest
    if "problem" in stored:
        named_rule = r"(?<=on one partition \()[^)]*"
        shown["problem"] = re.sub(named_rule, lambda found: _words.of("partition", found[0]), stored["problem"])
    for name in stored.keys() & {"rounds", "clients", "cohort"}:
        shown[name] = re.sub(r"^\d+", lambda number: f"{int(number[0]):,}", stored[name])
    if "target" in stored and metric.partition("/")[0].endswith("accuracy") and float(stored["target"]) <= 1:
        shown["target"] = f"{100 * float(stored['target']):g} %"
    return stored | shown


def _without_clients(plans: list[Plan]) -> list[Plan]:
    """Leaves out clients and their partition if parties have the data, and every cell pools the rows."""
    if any("parties" in plan.facts for plan in plans) and all("pooled" in plan.facts for plan in plans):
        return [plan._replace(facts=plan.facts | {"clients": "", "partition": ""}) for plan in plans]
    return plans


def _with_cohorts(plans: list[Plan]) -> list[Plan]:
    """Says how many clients a round has in a clause if all cells agree, and else in a sentence of its own."""
    cohorts = {plan.facts.get("cohort", "") for plan in plans}
    sizes = {text.replace(" on average", "") for text in cohorts}
    if len(sizes) > 1:
        return [
            plan._replace(facts=plan.facts | {"cohort": "", "cohorts": plan.facts.get("cohort", "")}) for plan in plans
        ]
    shared = {}
    if len(cohorts) > 1:
        shared = {"cohort": min(sizes), "poisson": " (on average where they are drawn by Poisson sampling)"}
    elif cohorts & {"all", "all sampled"}:
        is_alone = all(plan.facts.get("clients") == "1" for plan in plans)
        verb = "take part" if cohorts == {"all"} else "are sampled"
        shared = {"cohort": "", "everyone": "" if is_alone else f", who all {verb} in each round"}
    return [plan._replace(facts=plan.facts | shared) for plan in plans]


def _fact(name: str, having: list[tuple[Plan, str]], plans: Sequence[Plan]) -> str:
    if name not in _LISTS:
        rivals = [plan for plan, _ in having] if name in _WHERE_THEY_APPLY else plans
        return each(having, rivals, in_clauses=name in _IN_CLAUSES)
    items = [(plan, item) for plan, text in having for item in text.split("; ")]
    if name in ("tuned", "grid"):
        return ", ".join(dict.fromkeys(item for _, item in items))
    by_name: dict[str, list[tuple[Plan, str]]] = {}
    for plan, item in items:
        hyperparameter, _, value = item.partition("=")
        by_name.setdefault(hyperparameter, []).append((plan, _words.of(hyperparameter, value)))
    return "; ".join(f"{hyperparameter} {each(own, plans, only='')}" for hyperparameter, own in by_name.items())


def _protocol(cell: Cell) -> str:
    if cell.following is None:
        return ""
    replaced = ", ".join(name.replace("_", " ") for name in cell.following.replaced)
    return cell.following.protocol.name + f", except for {replaced}" * bool(replaced)


def _stop(cell: Cell) -> str:
    rules = ["at the target"] * cell.stop
    if cell.patience is not None:
        evaluations = "an evaluation" if cell.patience == 1 else f"{cell.patience} evaluations"
        rules.append(f"after {evaluations} without a better result on validation data")
    return " or ".join(rules)


def _privacy(cell: Cell) -> str:
    if not _by_name.rests_on(cell.declared, _dp_fedavg.dp_fedavg):
        return ""
    guarantee = _declaration.of(cell.first().made().algorithm).guarantee
    if guarantee is None or guarantee == _declaration.VOID:
        return ""
    limit = ", which do not cover the choice of hyperparameters" if cell.tune or cell.grid else ""
    return f"ε = {guarantee.epsilon:g} and δ = {guarantee.delta:.2g}{limit}"


def _cohort(cell: Cell, values: Mapping[str, Any], protections: Mapping[str, str]) -> str:
    if cell.declared.clients == "all":
        return "all"
    taken = _by_name.takes(cell.sampler) | _by_name.takes(cell.method)
    if cell.declared.clients == "pooled" or "cohort" not in taken or "concurrency" in taken or "cohort" not in values:
        return ""
    is_sampled = values["cohort"] not in (None, cell.clients.number)
    is_poisson = _by_name.rests_on(cell.declared, _dp_fedavg.dp_fedavg) or "Poisson sampling" in protections.get(
        "mechanism", ""
    )
    words = f"{values['cohort']}{' on average' * is_poisson}" if is_sampled else "all"
    may_miss = protections.keys() & {"deadline", "first", "train_when", "send_when", "selection"}
    return words + " sampled" * (bool(may_miss) or cell.workload.sites is not None)


def _training(cell: Cell, values: Mapping[str, Any]) -> dict[str, str]:
    """The values of local training, if the kit makes it."""
    if "work" in cell.given or "work" in cell.declared.usual:
        return {}
    if not (cell.workload.fills_devices or _by_name.takes_work(cell.method, dict(values))):
        return {}
    taken = ("batch_size",) if cell.declared.gradients else (*names("sgd"), *cell.recipe.intersection(names("recipe")))
    if cell.workload.fills_devices:  # a strategy applies the options that it takes, and may make its own optimizer
        own = _by_name.takes(cell.method)
        of_work = taken if own & {"work", "optimizer"} else ("batch_size",)
        taken = (*of_work, *own.intersection(names("sgd", "recipe")))
    words = {name: _word(values[name]) for name in sorted({*taken} & cell.reads) if values.get(name) is not None}
    if "local_steps" in cell.recipe:
        words.pop("epochs", None)
    if "warmup" in words and not isinstance(values["warmup"], str):
        words["warmup"] += " of the run" if 0 < values["warmup"] < 1 else " steps"
    words |= {name: both[words[name] != "False"] for name, both in _OF_BATCHES.items() if name in words}
    if "decay" in words:
        words["decay"] += "(t) in round t" if callable(values["decay"]) else " a round"
    return words


def _hyperparameters(cell: Cell, values: Mapping[str, Any]) -> str:
    """The numbers and names that a method takes itself."""
    said = {"num_clients", "bytes_of_example", *cell.links, *STANDARDISE}
    said |= {"duration"} if cell.system.fleet is not None else set()
    said |= cell.workload.stated()
    said |= (
        {"epsilon", "delta", "rounds", "cohort"} if _by_name.rests_on(cell.declared, _dp_fedavg.dp_fedavg) else set()
    )
    stages = _by_name.takes(cell.declared.adapt) | _by_name.takes(cell.declared.before_test)
    taken = _by_name.named(cell.method).keys() | (stages & cell.declared.usual.keys())
    if of_server := SERVER.reads(cell):
        taken |= {"server", *of_server}
    own = {}
    if _by_name.is_declared(cell.method):
        own = {name: x for name, x in values.items() if name in taken - said}
        defaults = {name: parameter.default for name, parameter in _by_name.named(cell.method).items()}
        left_out = {*said, *values, *cell.tune, *cell.grid}
        own |= {name: x for name, x in defaults.items() if type(x) in (int, float) and name not in left_out}
    own |= {name: x for name, x in _of_users_function(cell, values).items() if name not in said}
    own |= {_by_name.spelled(cell.method, name): x for name, x in getattr(cell.method, "keywords", {}).items()}
    plain = {name: x for name, x in own.items() if isinstance(x, str | int | float)}
    return "; ".join(f"{name.replace('_', ' ')}={_word(x)}" for name, x in plain.items())


def _of_users_function(cell: Cell, values: Mapping[str, Any]) -> dict[str, Any]:
    """The values and the defaults that the code of a user's method reads, except the options of `compare`."""
    if not _user_code.is_users_function(_marks.behind_declaration(_marks.behind_partial(cell.method))):
        return {}
    left_out = {*OPTIONS, *cell.tune, *cell.grid, *cell.workload.by_name()}
    own = {name: values.get(name, parameter.default) for name, parameter in _by_name.named(cell.method).items()}
    own = {name: x for name, x in own.items() if name not in left_out and witness.reads(cell.method, name)}
    own = {name: x for name, x in own.items() if name in values or not isinstance(x, str)}  # a default may be a secret
    return {
        name: x for name, x in own.items() if not isinstance(x, str) or (0 < len(x) <= _LONGEST_VALUE and "; " not in x)
    }


def _tested(cell: Cell, traced: Traced) -> str:
    if traced.tested == "function":
        name = _by_name.name_of(cell.evaluate)
        return "the results of a custom evaluation" + f", {name}" * name.isidentifier()
    if traced.tested == "personal" and cell.following and cell.following.protocol.local_models:
        if dataclasses.replace(cell.first(), following=None).made().algorithm.personal is None:
            return "each client's model after its local training"
    if traced.tested == "personal":
        own = (text for method, text in _OF_GROUPS.items() if _by_name.rests_on(cell.declared, method))
        return next(own, _TESTED["personal"])
    if traced.tested == "global" and cell.blueprint.parties is not None:
        return "the party's own model" if cell.blueprint.parties[1] is None else "the split network"
    if traced.tested == "global" and cell.declared.clients == "all" and traced.has_personal:
        return "the average of the peers' models, which no peer holds"
    if traced.tested == "global" and cell.declared.before_test is not None:
        return f"{_TESTED['global']} after the method's post-training stage"
    if traced.tested == "global" and (cell.clients.have_own_tests or cell.declared.tested == "adapted"):
        return f"{_TESTED['global']} without adaptation"
    return _TESTED[traced.tested]


def _choice(cell: Cell) -> dict[str, str]:
    """What was tuned, and what was chosen without validation data."""
    tuned = [name.replace("_", " ") for name in cell.tune]
    grid = [name.replace("_", " ") for name, tried in cell.grid.items() if len(tried) > 1]
    how = "among all runs, without validation data" if cell.pick or cell.evaluate else "on the test data"
    choice = {"tuned": "; ".join(tuned), "grid": "; ".join(grid), "chosen": how if grid else ""}
    return choice | (tuned_with(cell, cell.rounds) if tuned else {})


def _word(value: Any) -> str:
    if callable(value):
        return _by_name.name_of(value)
    return f"{value:.7g}" if isinstance(value, float) else str(value)
