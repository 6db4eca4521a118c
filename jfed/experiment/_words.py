"""The words of a paper for the names of a comparison: "Dirichlet(0.3)" for `dirichlet:0.3`.

They are only shown. Labels, folders and the keys of results keep the names as they were given, and so does any text
that is no name. A function in a user's file is shown by its name alone.
"""

import os
import re
from collections.abc import Mapping
from typing import Any

from jfed.compress import words as compressors
from jfed.experiment import _by_name, _spelling, registry
from jfed.experiment.plan._design import Design, _in_label
from jfed.report._label_words import Words, taken

# Of the forms of a name, the first whose arguments are all given is taken; {x%} is a share in per cent. Other
# arguments follow in brackets. A name without a row is written with spaces for its underscores.
# fmt: off
_FORMS = {
    "partition": {
        "iid": "IID", "dirichlet": "Dirichlet({alpha})|Dirichlet", "metis": "METIS", "louvain": "Louvain",
        "dirichlet_capped": "capped Dirichlet({alpha})|capped Dirichlet",
        "dirichlet_equal": "equal-size Dirichlet({alpha})|equal-size Dirichlet",
        "classes": "{classes_per_client}-class label skew|label skew",
        "shards": "{shards_per_client}-shard split|shards", "similarity": "{similarity%} similarity|similarity",
        "quantity_lognormal": "log-normal sizes (σ = {sigma})|log-normal sizes",
        "quantity_power_law": "power-law sizes",
    },
    "topology": {
        "complete": "complete graph", "exponential": "exponential graph", "base_graph": "base graph",
        "one_peer_exponential": "one-peer exponential graph", "erdos_renyi": "Erdős-Rényi({probability})",
        "random_regular": "random {degree}-regular graph", "geometric": "random geometric graph",
        "torus": "{rows} × {columns} torus|torus", "grid": "{rows} × {columns} grid|grid",
    },
    "compressor": {
        "top_k": "top-{k}|top-k ({fraction%})|top-k", "rand_k": "rand-{k}|rand-k ({fraction%})|rand-k",
        "random_k": "shared rand-{k}|shared rand-k ({fraction%})|shared rand-k", "perm_k": "perm-k",
        "ternary": "sparse ternary ({fraction%})", "quantize": "{bits}-bit quantization", "qsgd": "QSGD",
        "terngrad": "TernGrad", "natural": "natural compression", "bin_means": "{bits}-bit bin means", "e3m0": "E3M0",
        "low_precision": "{dtype}", "rotate": "random rotation", "drive": "DRIVE", "eden": "{bits}-bit EDEN",
        "power_sgd": "rank-{rank} PowerSGD", "count_sketch": "{rows} × {columns} count sketch",
        "over_tree": "all arrays as one",
    },
    "attack": {
        "label_flip": "label flipping", "sign_flip": "sign flipping", "dba": "DBA", "neurotoxin": "Neurotoxin",
        "ipm": "IPM", "alie": "ALIE", "min_max": "Min-Max", "min_sum": "Min-Sum",
        "fang_trimmed_mean": "Fang's attack on the trimmed mean", "fang_krum": "Fang's attack on Krum",
    },
    "aggregator": {
        "rlr": "RLR", "krum": "Krum", "multi_krum": "Multi-Krum", "bulyan": "Bulyan", "dnc": "DnC", "flame": "FLAME",
        "fltrust": "FLTrust", "foolsgold": "FoolsGold", "nnm": "NNM",
    },
    "shift": {
        "rotate": "rotation by {degrees}° to {to}°|rotation by {degrees}°",
        "hue": "hue turned by {turns} to {to}|hue turned by {turns}",
        "blur": "blur of {pixels} to {to} px|blur of {pixels} px",
        "noise": "Gaussian noise (σ = {deviation} to {to})|Gaussian noise (σ = {deviation})",
        "noisy_labels": "{rate%} to {to%} label noise|{rate%} label noise",
        **{x: f"{x} × {{factor}} to {{to}}|{x} × {{factor}}" for x in ("saturation", "brightness", "contrast")},
    },
    "augment": {"crop_flip": "crop and flip", "shift": "shift by up to {pixels} px", "hole": "cutout of {pixels} px"},
    "clock": {
        "exponential": "exponential (mean {mean} s)", "half_normal": "half-normal (scale {scale} s)",
        "lognormal": "log-normal (median {median} s, σ = {sigma})", "per_step": "{seconds} s a step",
    },
    "fleet": {"fedscale_devices": "FedScale's phones"},
    "condition": {
        "charging": "charging ({share%} of the time)|charging", "wifi": "WiFi ({share%} of the time)|WiFi",
        "flash": "FLASH's traces", "fedscale": "FedScale's traces",
    },
    "privacy": {
        "central_dp": "central DP (ε = {epsilon})", "distributed_dp": "distributed DP (ε = {epsilon})",
        "local_dp": "local DP (ε = {epsilon})", "example_dp": "example-level DP (ε = {epsilon})",
    },
    "problem": {"logistic": "logistic regression", "nonconvex_logistic": "non-convex logistic regression"},
    "model": {
        "two_nn": "2NN", "mlp": "MLP({sizes})|MLP", "fedavg_cnn": "FedAvg's CNN", "lenet_gn": "LeNet with group norm",
        "pfllib_cnn": "PFLlib's CNN", "tff_cnn": "TFF's CNN", "lenet5": "LeNet-5", "fedproto_cnn": "FedProto's CNN",
        "heterofl_cnn": "HeteroFL's CNN", "vgg11": "VGG-11", "vgg16": "VGG-16", "mobilenet_v2": "MobileNetV2",
        "vit": "ViT", "char_lstm": "character LSTM", "char_gru": "character GRU", "word_lstm": "word LSTM",
        "gcn": "GCN", "graphsage": "GraphSAGE", "gat": "GAT", "gin": "GIN", "from_timm": "timm's {name}",
        "from_torchvision": "torchvision's {name}",
        **{f"resnet{depth}": f"ResNet-{depth}" for depth in (10, 18, 20, 32, 34, 50, 56)},
    },
    "data": {
        "fashion_small": "a subset of Fashion-MNIST", "fashion_mnist": "Fashion-MNIST", "mnist": "MNIST",
        "mnist_by_writer": "MNIST by writer", "emnist": "EMNIST", "femnist": "FEMNIST", "cifar10": "CIFAR-10",
        "cifar100": "CIFAR-100", "svhn": "SVHN", "tiny_imagenet": "Tiny ImageNet", "rotated_mnist": "Rotated MNIST",
        "shakespeare": "Shakespeare", "shakespeare_words": "Shakespeare by words", "heart": "Heart Disease",
        "adult": "Adult", "libsvm": "{name} of LIBSVM", "synthetic": "Synthetic({alpha}, {beta})",
        "synthetic_iid": "Synthetic IID", "cora": "Cora", "citeseer": "CiteSeer", "pubmed": "PubMed",
        "ogbn_arxiv": "ogbn-arxiv", "mutag": "MUTAG", "tu": "{name} of TUDataset",
    },
}
# fmt: on
_KINDS = {kind: kind for kind in _FORMS} | {  # by option
    "train": "data",
    "uplink": "compressor",
    "downlink": "compressor",
    "train_when": "condition",
    "send_when": "condition",
}
# fmt: off
_WITHOUT = {  # the words for "none"; other options are written as in "norm none"
    "uplink": "no compression", "compressor": "no compression", "downlink": "no downlink compression",
    "attack": "no attack", "aggregator": "no defence", "shift": "no shift", "augment": "no augmentation",
    "privacy": "no DP", "secure_sum": "no secure aggregation", "audit": "no audit", "clip": "no clipping",
    "clock": "no simulated time", "fleet": "no simulated devices", "deadline": "no deadline", "cohort": "all clients",
    "train_when": "training at any time", "send_when": "sending at any time",
}
# fmt: on
_IN_LABELS = {"downlink": "{} downlink", "train_when": "training when {}", "send_when": "sending when {}"}
_ARGUMENT = re.compile(r"{(\w+)(%?)}")


def of(option: str, text: str) -> str:
    """The words for the value of an option, which is a name or the description of a call.

    >>> of("partition", "dirichlet:0.3"), of("uplink", "top_k:0.01+ef"), of("model", "mine.py:net")
    ('Dirichlet(0.3)', 'top-k (1 %) + error feedback', 'net')
    """
    if option not in _KINDS:
        return text
    parts = _spelling.parts_of(text)
    words = [_of_name(_KINDS[option], part) for part in parts]
    return " + ".join(own or part for own, part in zip(words, parts, strict=True)) if any(words) else text


def of_labels(design: Design) -> Words:
    """The words for the labels that the kit has made of names, and for names that are tuned."""
    methods, settings, tuned = {}, {}, dict[str, dict[str, str]]()
    for label, given in design.as_given.items():
        text = given.get("method") if isinstance(given, Mapping) else given
        if isinstance(text, str) and ":" in label and text.endswith(label):
            methods[label] = _of_method(label)
    for label, values in design.settings.items() if design.listed else ():
        made = [(_in_label(name, x), (name, _in_words(name, x))) for name, x in values.items() if name in design.listed]
        settings[label] = [taken(made, part) for part in label.split(", ")]
    for level in design.levels:
        for name, tried in (level.get("tune", {}) | level.get("grid", {})).items():
            tuned.setdefault(name, {}).update({x: of(name, x) for x in tried if isinstance(x, str)})
    return Words(methods, settings, {name: words for name, words in tuned.items() if words})


def _is_none(value: Any) -> bool:
    return str(value).lower() in ("none", "null")


def _in_words(option: str, value: Any) -> str:
    """A value where no sentence names its option."""
    name = option.replace("_", " ")
    if _is_none(value):
        return _WITHOUT.get(option, f"{name} none")
    if option == "train" and os.path.exists(str(value)):
        return os.path.basename(os.path.abspath(value))
    if option in _KINDS and isinstance(value, str):
        return _IN_LABELS.get(option, "{}").format(of(option, value))
    return value if isinstance(value, str) else f"{name} {value}"


def _of_method(label: str) -> str:
    """Such as "fedavg with top-k (1 %)" for "fedavg:uplink=top_k:0.01"."""
    method, _, arguments = label.partition(":")
    words = []
    for name, value in _arguments(arguments):
        has_words = (name in _KINDS and name != "data") or (name in _WITHOUT and _is_none(value))
        words.append(_in_words(name, value) if has_words else f"{name.replace('_', ' ')} {value}".strip())
    return f"{method} with {' and '.join(words)}" if words else method


def _arguments(text: str) -> list[tuple[str, str]]:
    """The name and the value of each, without quotation marks; the name is empty where it is left out."""
    return [(name, value.strip("'\"")) for name, value in _spelling.arguments_of(text)]


def _of_name(kind: str, text: str) -> str:
    """The words for one name with its arguments; empty if neither the kit nor a file has it."""
    if _spelling.is_own(text):
        return _of_own(_spelling.name_of(text))
    call = re.fullmatch(r"[a-z]+\.(\w+)\(([^()]*)\)", text)
    name, _, arguments = (f"{call[1]}:{call[2]}" if call else text).partition(":")
    name, functions, aliases = name.strip().lower().replace("-", "_"), registry.functions(kind), {}
    if kind == "compressor":
        functions, aliases = functions | compressors.WRAPPERS, compressors._ALIASES
    name = (aliases | dict(registry.KINDS[kind].aliases)).get(name, name)
    if name not in functions:
        return ""
    plain = name.replace("_", " ")
    forms = [*_FORMS[kind].get(name, plain).split("|"), plain]
    supplied = set(registry.KINDS[kind].supplied.split()) - {argument for argument, _ in _ARGUMENT.findall(forms[0])}
    free = [argument for argument in _by_name.named(functions[name]) if argument not in supplied]
    values = _by_argument(_arguments(arguments), free[1:] if name in compressors.WRAPPERS else free)
    form = next(one for one in forms if all(argument in values for argument, _ in _ARGUMENT.findall(one)))
    words = _ARGUMENT.sub(lambda field: _number(values.pop(field[1]), is_share=bool(field[2])), form)
    others = ", ".join(f"{argument.replace('_', ' ')} = {x}".removeprefix(" = ") for argument, x in values.items())
    if not others:
        return words
    return f"{words[:-1]}, {others})" if words.endswith(")") else f"{words} ({others})"


def _of_own(name: _spelling.Name) -> str:
    """Such as "MLP (width = 64)" for "net.py:MLP:width=64"."""
    pairs = _arguments(name.label.partition(":")[2])
    values = ", ".join(f"{argument.replace('_', ' ')} = {x}".removeprefix(" = ") for argument, x in pairs)
    return name.function.replace("_", " ").strip() + f" ({values})" * bool(values)


def _by_argument(pairs: list[tuple[str, str]], free: list[str]) -> dict[str, str]:
    """Gives values without a name to the `free` arguments in their order; the last takes all that are left."""
    unnamed, free = [value for name, value in pairs if not name], free or [""]
    if "k" in free and unnamed and unnamed[0].isdecimal():  # as in `compress.named`
        free = ["k", *free]
    values = dict(zip(free, unnamed, strict=False))
    if len(unnamed) > len(free):
        values[free[-1]] = ", ".join(unnamed[len(free) - 1 :])
    return values | {name: value for name, value in pairs if name}


def _number(text: str, *, is_share: bool) -> str:
    value = _by_name.literal(text)
    return f"{100 * value:g} %" if is_share and isinstance(value, int | float) else text
