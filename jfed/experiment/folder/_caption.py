"""The caption of a comparison: how its results came about, in the sentences that a reviewer asks for.

It is written from the `_facts` of the cells. Where these differ, the caption says whose they are.
"""

import functools
import re
from collections.abc import Sequence
from typing import Any

from jfed.experiment import _words
from jfed.experiment._workloads.workload import Facts
from jfed.experiment.folder._differences import each
from jfed.experiment.options import OPTIONS, names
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
    "[The noise is that of an experiment, and hides nothing from {seeded}.]",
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
        "mechanism uncovered seeded definitions costs validation tuned validated every",
    }.items()
    for name in names_of_facts.split()
}
_LISTS = ("tuned", "grid", "hyperparameters")  # facts that are several, each with its own methods
_OF_THREATS = ("attackers", "attack_start", "attack_end", "attack_values", "byzantine", "bulyan", "root")
_WHERE_THEY_APPLY = ("validation", "chosen", "note", "definitions", "costs", "uncovered", "seeded", *_OF_THREATS)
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
    known = _with_linear_regression(_without_clients(known))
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
    elif last == 1 and any("online" in plan.facts for plan in plans) and not metric.startswith("recent_"):
        result = "A result covers all tested examples."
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


def _with_linear_regression(plans: list[Plan]) -> list[Plan]:
    """Names `logistic_regression` as a paper does where the task is a regression: its one dense layer is linear."""
    if not any(plan.facts.get("task") == "regression" for plan in plans):  # cells of earlier releases do not say it
        return plans
    names = [re.sub("^logistic regression,", "linear regression,", plan.facts.get("model", "")) for plan in plans]
    return [plan._replace(facts=plan.facts | {"model": name}) for plan, name in zip(plans, names, strict=True)]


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
