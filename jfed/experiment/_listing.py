"""The tables of `jfed list`: what has a name, what it is, and its usual values."""

import difflib
import inspect
import shutil
import sys
import textwrap
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax

from jfed import compress, declare, metrics
from jfed.experiment import _by_name, _help, options, protocols, registry
from jfed.experiment._workloads import blueprints


class Listed(NamedTuple):
    """A kind of names."""

    kind: str  # in the registry, if that holds them
    option: str  # which takes them
    examples: str
    title: str
    values: tuple[str, ...] = ()  # further kinds in the registry, whose names only serve these


# fmt: off
KINDS = {
    "methods": Listed("method", "--methods", "fedavg fedprox scaffold fedadam ditto dpsgd",
                      "Methods, for --methods NAME or NAME:value=X", values=("baseline",)),
    "models": Listed("model", "--model", "two_nn lenet5 resnet18 vit char_lstm gcn",
                     "Models, for --model; they are sized for the data"),
    "data": Listed("data", "--data", "fashion_small cifar10 femnist shakespeare",
                   "Data sets, for --data"),
    "partitions": Listed("partition", "--partition", "iid dirichlet classes shards",
                         "Partitions, for --partition"),
    "protocols": Listed("", "--protocol", "pfllib moon fedproto",
                        "Protocols, for --protocol; the usual values of a method and your options come first"),
    "metrics": Listed("", "--metric", "auc f1 dice rmse",
                      "Metrics, for --metric and --metrics, beside loss and accuracy"),
    "compressors": Listed("compressor", "--uplink", "top_k quantize qsgd power_sgd",
                          "Compressors, for --uplink, --downlink and --compressor. + joins several, and adds "
                          "error_feedback, momentum_correction or over_tree.\nBits and constants are for a float32 "
                          "matrix of d = 100 x 100 numbers and n = 100 clients. omega is the variance of an unbiased "
                          "compressor, and delta the constant of a contraction."),
    "privacy": Listed("privacy", "--privacy", "central_dp local_dp example_dp",
                      "Differential privacy, for --privacy; central:8 is short for central_dp:8, and none is no "
                      "guarantee"),
    "fleets": Listed("fleet", "--fleet", "phones servers",
                     "Simulated devices, for --fleet"),
    "conditions": Listed("condition", "--train-when", "charging wifi",
                         "Conditions of devices, for --train-when and --send-when; + joins several"),
    "clocks": Listed("clock", "--clock", "exponential lognormal",
                     "Durations of a client's round in seconds, for --clock"),
    "attacks": Listed("attack", "--attack", "backdoor label_flip alie min_max",
                      "Attacks, for --attack; none is no attack"),
    "aggregators": Listed("aggregator", "--aggregator", "median krum flame fltrust",
                          "Aggregators, for --aggregator; nnm and bucketing stand before another, as in nnm+median"),
    "shifts": Listed("shift", "--shift", "rotate noise noisy_labels long_tail",
                     "Changes of examples, for --shift, --tests and --tasks; + joins several, and none is no change"),
    "augmentations": Listed("augment", "--augment", "crop_flip hole colour_jitter",
                            "Augmentations of training batches, for --augment; + joins several"),
    "topologies": Listed("topology", "--topology", "ring torus exponential",
                         "Topologies, for --topology"),
    "strategies": Listed("strategy", "--methods", "ring fsdp tensor pipeline diloco",
                         "Strategies of training on several devices, for --methods beside --devices",
                         values=("all_reduce", "schedule")),
    "optimizers": Listed("optimizer", "--optimizer", "sgd adamw muon",
                         "Optimizers of clients and strategies, for --optimizer", values=("lr_schedule", "server")),
    "problems": Listed("problem", "--problem", "logistic least_squares quadratics",
                       "Optimisation problems, for --problem"),
}
# fmt: on
_OVERVIEW = """jfed list methods    describes each name of a kind, with its usual values
jfed list charging   finds a word in all names, descriptions and options

{kinds}
`jfed list all` has every name, and `jfed list experiments` the scripts."""
_ALL_PROTOCOLS = "(all)"
_SPLITS = {"own": "as in the data", "random": "20/40/40 %", "by class": "20/40/40 % in each class of each client"}
_OF_COMPARISON = {"work", "num_clients", "rounds", "cohort", "learning_rate", "batch_size", "epochs", "loss", "model"}
_OF_COMPARISON |= {"workers", "mesh", "batch"}


def text(words: Sequence[str]) -> str:
    """What `jfed list` prints for its words: none, kinds, "all", or words to look for."""
    if not words:
        return _overview()
    if "all" in words:
        words = list(KINDS)
    return "\n\n".join(table(word) if word in KINDS else _with_word(word) for word in words)


def table(kind: str, entries: Mapping[str, list[str]] | None = None) -> str:
    """The title of a kind, and its names, or some `entries`, with what they are. Only a terminal gets lines wrapped."""
    values = KINDS[kind].values if entries is None else ()
    entries = described(kind) if entries is None else entries
    indent = " " * (max(map(len, entries)) + 4)
    width = max(shutil.get_terminal_size().columns, 2 * len(indent)) if sys.stdout.isatty() else sys.maxsize
    lines = [textwrap.fill(line, width) for line in KINDS[kind].title.splitlines()]
    for name, (first, *further) in entries.items():
        lines.append(
            textwrap.fill(first, width, initial_indent=f"  {name}".ljust(len(indent)), subsequent_indent=indent)
        )
        lines += [textwrap.fill(line, width, initial_indent=indent, subsequent_indent=indent) for line in further]
    lines += [
        textwrap.fill(f"{value} takes {', '.join(registry.spellings(value).values())}.", width) for value in values
    ]
    return "\n".join(lines)


def described(kind: str) -> dict[str, list[str]]:
    """The names of a kind, each with a line that says what it is, and perhaps further lines."""
    if kind == "protocols":
        return _protocols()
    if kind == "compressors":
        return _compressors()
    if kind == "metrics":
        return {name: [metric.text] for name, metric in metrics.NAMED.items()}
    of_registry, entries = KINDS[kind].kind, {}
    spellings = registry.spellings(of_registry)
    for name, function in registry.functions(of_registry).items():
        usual = usual_values(function) if kind in ("methods", "strategies") else _defaults(of_registry, spellings[name])
        entries[name] = [_line(function) + f" [{usual}]" * bool(usual)]
    return entries


def _overview() -> str:
    """A line for each kind."""
    lines = [f"  {'kind':14}{'names':>5}  {'for':14}such as"]
    for kind, listed in KINDS.items():
        count = len(registry.spellings(listed.kind) if listed.kind else described(kind).keys() - {_ALL_PROTOCOLS})
        lines.append(f"  {kind:14}{count:5}  {listed.option:14}{listed.examples}")
    return _OVERVIEW.format(kinds="\n".join(lines))


def _with_word(word: str) -> str:
    """The names and options that contain a word, or whose descriptions do."""
    parts, known = [], list(KINDS)
    for kind in KINDS:
        entries = described(kind)
        known += entries
        if found := {name: lines for name, lines in entries.items() if _has(" ".join([name, *lines]), word)}:
            parts.append(table(kind, found))
    if of_compare := _help.matching(word):
        lines = [options.line(option, options.explained(option)) for option in of_compare]
        parts.append("\n".join(["Options of jfed compare", *lines]))
    if not parts:
        close = difflib.get_close_matches(word.lower(), known, n=1)
        hint = (
            f"Do you mean {close[0]}?"
            if close
            else "`jfed list` shows the categories of names, such as methods and models."
        )
        raise ValueError(f"list {word}: no category, name or description contains this word. {hint}")
    return "\n\n".join(parts)


def _has(text: str, word: str) -> bool:
    return word.lower().replace("-", "_") in text.lower().replace("-", "_")


def _compressors() -> dict[str, list[str]]:
    """Each compressor with its bits and its constant."""
    like, entries = jax.ShapeDtypeStruct((100, 100), "float32"), {}
    for row in compress.words.LINKS.values():
        known = compress.constants(compress.named(row.example, num_clients=100), like)
        value = known.delta if known.omega is None else known.omega
        constant = row.constant + (f": {value:.6g}" if value else "")
        entries[row.example] = [_line(row.function), f"{known.bits:,} bits; {constant}"]
    return entries


def _protocols() -> dict[str, list[str]]:
    """Each protocol with its values, and below it what its source does otherwise."""
    entries = {}
    for name, protocol in protocols.PROTOCOLS.items():
        first = f"As in {protocol.source}. [{_protocol_values(protocol)}]"
        entries[name] = [first, *_protocol_rules(protocol), *protocol.differences]
    return entries | {_ALL_PROTOCOLS: [" ".join(protocols.COMMON_DIFFERENCES)]}


def _protocol_values(protocol: protocols.Protocol) -> str:
    def listed(values: Mapping[str, Any]) -> str:
        return ", ".join(f"{name}={_by_name.name_of(x) if callable(x) else x}" for name, x in values.items())

    groups = {"images": protocol.for_images, **protocol.by_data}
    shared = listed({**protocol.values, "result": protocol.result})
    return "; ".join([shared, *(f"for {kind} {listed(values)}" for kind, values in groups.items() if values)])


def _protocol_rules(protocol: protocols.Protocol) -> list[str]:
    """What a protocol does beyond the values of `compare`."""
    rules = []
    if protocol.pooled_test is not None:
        rules.append(f"Training and test sets are pooled, and each client holds out {100 * protocol.pooled_test:g} %.")
    if protocol.test_shots is not None:
        rules.append(f"A client is tested on {protocol.test_shots} test examples of each of its classes.")
    if protocol.mean_over_clients:
        rules.append("A result is the plain mean over clients.")
    if protocol.symmetric_pixels:
        rules.append("Pixels lie in [-1, 1].")
    if protocol.equal_weights:
        rules.append("All clients weigh the same at the server.")
    if protocol.local_models:
        rules.append("Each client is tested with its model after local training.")
    if protocol.graph is not None:
        rules += ["Only the largest component is used."] * protocol.graph.largest_component
        rules += ["The features of a node add up to 1."] * protocol.graph.normalised
        rules.append(f"Nodes are split {_SPLITS[protocol.graph.split]}.")
    return rules


def usual_values(method: Callable) -> str:
    """The values that a method takes unless others are given, and those that it needs."""
    usual = _by_name.declaration(method).usual
    supplied = _OF_COMPARISON | ({"optimizer", "accumulate"} if _by_name.declaration(method).is_strategy else set())
    parameters = {name: one for name, one in _by_name.named(method).items() if name not in supplied}
    values: dict[str, Any] = {
        name: one.default for name, one in parameters.items() if isinstance(one.default, int | float)
    }
    values |= {"topology": "ring"} if "topology" in parameters else {}
    texts = [f"{name}={_text(x)}" for name, x in (values | dict(usual)).items() if _text(x)]
    needed = [name for name, one in parameters.items() if one.default is one.empty and name not in {*usual, *values}]
    needed = ["server_data"] if _by_name.OF_SERVER_DATA & {*needed} else needed
    return ", ".join(texts + [f"needs {', '.join(needed)}"] * bool(needed))


def _text(value: Any) -> str:
    if isinstance(value, declare.Derived):
        return value.text
    return str(value) if isinstance(value, str | int | float) else ""


def _defaults(kind: str, spelling: str) -> str:
    function, unnamed, named = registry.found(kind, spelling)
    parameters = _by_name.named(function)
    free = [name for name in parameters if name not in registry.KINDS[kind].supplied.split()]
    values = {name: parameters[name].default for name in free} | dict(zip(free, unnamed, strict=False)) | named
    values |= blueprints.USUAL.get(function, {})
    usual = ", ".join(f"{name}={_text(x)}" for name, x in values.items() if _text(x))
    optional = ", ".join(name for name in free if values[name] is None)
    return "; ".join(filter(None, [usual, optional and f"optional: {optional}"]))


def _line(function: Callable) -> str:
    """The first sentence of a function's docstring, with the paper of a method."""
    line = " ".join((inspect.getdoc(function) or "").partition("\n\n")[0].replace("`", "").split())
    authors = _by_name.declaration(function).paper.partition(", ")[0]
    return line if authors in line else f"{line} {authors}."
