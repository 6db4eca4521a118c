"""The command `jfed`, or `python -m jfed`: it compares methods, lists names, writes pages and runs experiments."""

import ast
import atexit
import contextlib
import difflib
import gc
import pkgutil
import runpy
import shutil
import sys
import textwrap
from pathlib import Path

import jfed
from jfed import experiments
from jfed._host import _machine, _status_line, _stopwatch
from jfed.experiment import _help

_COMMANDS = {
    "check": "command:check",
    "compare": "command:compare",
    "list": "command:list_names",
    "predict": "_predict_command:main",
    "profile": "command:profile",
    "report": "command:write_report",
    "site": "_study.command:main",
}  # their functions in `jfed.experiment`
_SOON = 0.5  # seconds until a comparison says that it starts; later the import of JAX keeps other threads waiting
_USAGE = """jfed simulates federated, decentralised and distributed learning in JAX. Try:

  jfed quickstart
  jfed compare --methods fedavg scaffold --partition dirichlet:0.1

commands:
  quickstart   trains 1000 clients on images that come with jfed
  compare      compares methods over seeds, with a table, a figure and a page
  site         takes part in a deployed study with this machine's table
  list         shows the methods, models, data sets and all else that has a name
  predict      predicts the rows of a table with a model that a comparison kept
  report       writes a page of one or more run folders, side by side
  profile      shows where a round spends its time, by layer
  check        tests your GPU or TPU, and tunes a model's round for it
  --version    prints the version

`jfed COMMAND --help` shows a command's options. `python -m jfed` is the same as
`jfed`. `jfed list experiments` shows {count} scripts that run like quickstart."""
_EXPERIMENTS = {  # by topic, also for experiments/README.md
    "Start here": "quickstart",
    "Distributed, offloading, federated and collaborative learning": "four_types",
    "Data parallelism: all-to-all, parameter servers and the ring": "ring_allreduce data_parallel_costs sync_vs_async "
    "diloco slow_links",
    "Model parallelism, hybrid parallelism and pipelines": "model_parallel_costs hybrid_alexnet pipeline_schedules "
    "compressed_stages train_lm",
    "Compression: quantisation and pruning": "quantization_bits pruning compression_frontier distributed_mean",
    "Federated methods: stragglers, imbalance and non-IID data": "fedavg_mnist fedprox_stragglers async_vs_sync "
    "fairness_qfedavg personalisation imbalance niid_bench scaffold_similarity adaptive_servers",
    "Phones, energy and online learning": "time_to_accuracy carbon online_learning",
    "Privacy and attacks": "gradient_inversion secure_aggregation dp_fedavg robust_aggregation foolsgold",
    "Labels: next words, incentives, and learning without labels": "fedavg_shakespeare buying_labels contributions "
    "client_values semi_supervised without_labels",
    "Vertical, split and transfer learning": "vertical_adult few_in_common fewer_exchanges label_leakage split_costs "
    "frozen_features",
    "Decentralised learning without a server": "gossip_topologies decentralised_noniid choco dropped_messages",
    "Fine-tuning pretrained models": "fine_tune_lm fine_tune_classifier lora",
}


def main(arguments: list[str] | None = None) -> int:
    """Runs the command or the experiment that the first argument names; returns the exit code."""
    is_process, arguments = arguments is None, sys.argv[1:] if arguments is None else arguments
    scripts = _scripts()
    if not arguments or arguments[0] in ("-h", "--help", "help"):
        print(_USAGE.format(count=len(scripts)))
        return 0
    if arguments[0] == "list" and "experiments" in arguments:
        _list(scripts)
        arguments = [word for word in arguments if word != "experiments"]
        if arguments == ["list"]:
            return 0
    name, *options = arguments
    if name in ("--version", "-V"):
        print(f"jfed {jfed.__version__}")
        return 0
    if name == "compare":
        _help.end_if_asked(options)
    if name in _COMMANDS:
        is_long = name == "compare"
        with (
            _stopwatch.running(_SOON, in_command=True) if is_long else contextlib.nullcontext(),
            _machine.old_garbage_kept(),
        ):
            from jfed._distributed import _sigterm

            command = pkgutil.resolve_name(f"jfed.experiment.{_COMMANDS[name]}")
            if is_process:
                _sigterm.in_a_command()
                atexit.register(_keep_garbage)
            return command(options) or 0
    name = name.removesuffix(".py").replace("-", "_")
    if name not in scripts:
        close = difflib.get_close_matches(name, [*scripts, *_COMMANDS], n=1)
        hint = f"do you mean {close[0]}?" if close else "`jfed list experiments` shows them."
        print(f"error: there is no experiment {arguments[0]!r}; {hint}", file=sys.stderr)
        return 2
    sys.argv = [f"python -m jfed {name}", *options]  # which is what --help shows as its usage
    with _status_line.ticking():
        runpy.run_path(str(scripts[name]), run_name="__main__")
    return 0


def _keep_garbage() -> None:
    """Spares an ending process the search for garbage in all libraries. Triton would report its objects as leaks."""
    if "triton" not in sys.modules:
        gc.freeze()


def _scripts() -> dict[str, Path]:
    """Every experiment's name and file, in alphabetical order."""
    modules = sorted(pkgutil.iter_modules(experiments.__path__), key=lambda module: module.name)
    return {m.name: Path(m.module_finder.path, f"{m.name}.py") for m in modules}  # type: ignore[union-attr]


def _list(scripts: dict[str, Path]) -> None:
    """Prints the first line of each script's docstring, read without running it, by topic."""
    topics = {topic: [name for name in names.split() if name in scripts] for topic, names in _EXPERIMENTS.items()}
    topics["Others"] = [name for name in scripts if name not in " ".join(_EXPERIMENTS.values()).split()]
    indent = " " * (max(map(len, scripts)) + 4)
    width = max(shutil.get_terminal_size().columns, 2 * len(indent)) if sys.stdout.isatty() else sys.maxsize
    for topic, names in topics.items():
        rows = (f"  {name}".ljust(len(indent)) + _summary(scripts[name]) for name in names)
        lines = [textwrap.fill(row, width, subsequent_indent=indent) for row in rows]
        if lines:
            print(topic, *lines, "", sep="\n")
    print("`jfed NAME` runs one. Each takes --help, --config FILE, and --smoke for a trial.")


def _summary(script: Path) -> str:
    text = ast.get_docstring(ast.parse(script.read_text(encoding="utf-8"))) or ""
    return text.partition("\n")[0] + " It repeats a paper's table." * ("\nRepeats:" in text)


if __name__ == "__main__":
    sys.exit(main())
