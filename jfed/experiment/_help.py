"""What `jfed compare --help` prints: one screen first, and all other options by topic."""

import difflib
import sys
import textwrap
from collections.abc import Sequence
from typing import NamedTuple

from jfed.experiment import _flags, options


class Topic(NamedTuple):
    """A group of options, in the help and in the manual's reference."""

    title: str
    example: str  # the words after `jfed compare`
    page: str  # of the manual


TOPICS = {
    "data": Topic(
        "Data sets and partitions",
        "--methods fedavg --num-clients 20 --partition iid dirichlet:0.1",
        "data",
    ),
    "training": Topic(
        "Methods, models and local training",
        "--methods fedavg fedadam --model lenet5 --epochs 5 --momentum 0.9",
        "compare",
    ),
    "results": Topic(
        "Seeds, tuning and metrics",
        "--methods fedavg fedprox --tune mu=0.01,0.1 --metric f1 --seeds 5",
        "evaluation",
    ),
    "runs": Topic(
        "Folders, resuming, and jobs of Slurm",
        "--methods fedavg --out runs/first --resume --keep-models",
        "runs",
    ),
    "tables": Topic(
        "Tables in CSV, Excel or Parquet, and time series",
        "--methods fedavg --data patients.csv --label outcome --client hospital",
        "files",
    ),
    "images": Topic(
        "Folders of images",
        "--methods fedavg --data images/ --side 32 --model resnet20",
        "files",
    ),
    "texts": Topic(
        "Next words in your own texts",
        "--methods fedavg --data posts.jsonl --text post --client author",
        "cross_device",
    ),
    "language": Topic(
        "Language models: tokenizers, files of tokens and LoRA",
        "--methods ring diloco --devices 2 --data shakespeare --tokenizer characters",
        "language_models",
    ),
    "graphs": Topic(
        "Graphs from tables",
        "--methods fedavg --data nodes.csv --edges edges.csv --label topic",
        "graphs",
    ),
    "compression": Topic(
        "Compression",
        "--methods fedavg --uplink none top_k:0.05+quantize:4+error_feedback",
        "compression",
    ),
    "phones": Topic(
        "Phones, deadlines and simulated time",
        "--methods fedavg --fleet phones --train-when charging --deadline 60",
        "cross_device",
    ),
    "privacy": Topic(
        "Differential privacy and secure aggregation",
        "--methods fedavg --cohort 50 --privacy central:8 --secure-sum 40",
        "privacy",
    ),
    "attacks": Topic(
        "Attacks and defences",
        "--methods fedavg --attack none backdoor --aggregator mean median",
        "attacks",
    ),
    "scenarios": Topic(
        "Domain shift, tasks and unlearning",
        "--methods fedavg fedlwf --tasks 5 --num-clients 5",
        "settings",
    ),
    "devices": Topic(
        "Several GPUs, TPUs and processes",
        "--methods single ring fsdp pipeline --devices 2",
        "many_devices",
    ),
    "python": Topic("Arguments that only run.compare takes", "", "compare"),
}

_COMMON = "methods data model partition num_clients cohort rounds learning_rate seeds tune out resume".split()
_FIRST_SCREEN = """Compares methods over seeds, and writes a table, a figure and a page:

  jfed compare --methods fedavg scaffold --partition dirichlet:0.1 --seeds 3

{common}

Several values make a setting of each: --partition iid dirichlet:0.1. A method's
arguments are options too: --mu 0.1. `jfed list` has the names.

{more}"""


def text(words: Sequence[str]) -> str:
    """The help for the words after `--help`: none, topics, "all", or words that options or topics contain."""
    if not words:
        common = "\n".join(options.line(options.OPTIONS[name], _brief(options.OPTIONS[name])) for name in _COMMON)
        return _FIRST_SCREEN.format(common=common, more=_more())
    if "all" in words:
        words = list(TOPICS)
    return "\n\n".join(_of_topic(word) if word in TOPICS else _with_word(word) for word in words)


def matching(word: str) -> list[options.Option]:
    """The options whose names or help contain a word."""
    word = word.lower().strip("-").replace("-", "_")
    return [
        option
        for option in options.of_topic(None)
        if word in " ".join([option.name, *option.also_called, option.help.lower().replace("-", "_")])
    ]


def _brief(option: options.Option) -> str:
    """The first clause of an option's help, with its default."""
    clause = option.help.partition(";")[0]
    return clause if option.default is None else f"{clause} [{option.default}]"


def _more() -> str:
    return textwrap.fill(f"More by --help WORD, --help all, or --help TOPIC: {', '.join(TOPICS)}.", 80)


def _of_topic(name: str) -> str:
    topic = TOPICS[name]
    example = [f"  jfed compare {topic.example}"] if topic.example else []
    return "\n\n".join([f"{topic.title}; the manual's page is docs/{topic.page}.md", *example, options.usage(name)])


def _with_word(word: str) -> str:
    lines = [options.line(option, options.explained(option)) for option in matching(word)]
    topics = [_of_topic(name) for name, topic in TOPICS.items() if word.lower() in topic.title.lower()]
    if lines or topics:
        return "\n\n".join(["\n".join(lines)] * bool(lines) + topics)
    close = difflib.get_close_matches(word, [*TOPICS, *options.OPTIONS], n=1)
    hint = f"Do you mean {close[0]}?" if close else f"The topics are {', '.join(TOPICS)}."
    raise ValueError(f"--help {word}: no help topic or option contains this word. {hint}")


def end_if_asked(arguments: Sequence[str]) -> None:
    """Prints the help of `compare` and exits, if its command line asks for it. This imports no JAX."""
    for flag in _flags.flags(arguments):
        if flag.words[0].partition("=")[0] in ("-h", "--help"):
            try:
                print(text(flag.values))
            except ValueError as error:
                sys.exit(f"error: {error}")
            sys.exit(0)
