"""The commands `jfed check`, `jfed compare`, `jfed list`, `jfed profile` and `jfed report`."""

import contextlib
import dataclasses
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import tyro

from jfed import messages
from jfed._base import _validate
from jfed._host import _stopwatch
from jfed._storage import _files
from jfed.experiment import _by_name, _experiments, _help, _joining, _listing, _parser, registry, script
from jfed.experiment._by_name import Values
from jfed.experiment.comparing import compare as run_comparison
from jfed.experiment.folder import _code, _config, _folder, _repeat, _repetition, _results
from jfed.experiment.folder._results import Look
from jfed.experiment.folder._target import Target
from jfed.experiment.options import OPTIONS, Option, explained, names
from jfed.experiment.profiling import profile as run_profile
from jfed.report import Comparison, _paper, page


def _option(metavar: str) -> Any:
    return tyro.conf.arg(metavar=metavar, help_behavior_hint="")


def _field(option: Option) -> tuple[str, Any, Any]:
    """The name, the type and the default of an option for tyro."""
    unset = {bool: False, str: "", tuple[str, ...]: ()}.get(option.parsed_as, option.default)
    metavar = {int: "N", str: "X", tuple[str, ...]: "X ..."}.get(option.parsed_as)
    shown = tyro.conf.arg(metavar=metavar, help=explained(option), help_behavior_hint="")
    return option.name, Annotated[option.parsed_as, shown], unset


Compare: Any = dataclasses.make_dataclass(
    "Compare",
    [_field(option) for option in OPTIONS.values() if option.parsed_as is not None],
    namespace={"__doc__": "Compares methods over seeds; see `jfed compare --help`.", "__module__": __name__},
    frozen=True,
)


@dataclasses.dataclass(frozen=True)
class List:
    """Lists what a comparison can name, with its usual values.

    Without a word, it shows the kinds of names. Try `jfed list methods` and `jfed list charging`.
    """

    kinds: Annotated[tyro.conf.Positional[tuple[str, ...]], _option("[WORD ...]")] = ()
    """A kind, such as methods; all; or a word to look for in names and descriptions."""


@dataclasses.dataclass(frozen=True)
class Profile:
    """Shows where a round spends its time: in each layer, forward and backward, and outside the model.

      jfed profile --model resnet20 --batch-size 50
      jfed profile --model mine.py:net --data images/ --methods fedprox --mu 0.1

    It takes the options of `jfed compare` that decide a round, with one value each and the same defaults: --model,
    --data, --methods (by default fedavg), --batch-size, --cohort, --precision and so on.
    """


@dataclasses.dataclass(frozen=True)
class Check:
    """Checks jfed on this machine's GPUs or TPUs, and finds the fastest way to train the clients of your model.

      jfed check
      jfed check --programs none --model resnet20 --batch-size 32 --cohort 10

    It holds a program of each kind against the CPU's result, and times it beside plain JAX. With the options of
    `jfed compare` that decide a round, it also times that round with fewer clients at once. Later runs of that
    model and batch size take the winner.
    """

    programs: Annotated[tuple[str, ...], _option("NAME ...")] = ()
    """Those to check, as the table names them, or none; by default all."""
    out: Annotated[str, _option("FILE")] = "jfed_check.json"
    """The results to send in; by default jfed_check.json."""


@dataclasses.dataclass(frozen=True)
class Report:
    """Writes an HTML page of one or more runs, side by side, as in `jfed report ours=runs/a fedavg=runs/b`."""

    runs: Annotated[tyro.conf.Positional[tuple[str, ...]], _option("[NAME=]RUN ...")]
    """A run folder, and its name on the page."""
    out: Annotated[str, _option("FILE")] = ""
    """The page; by default report.html in the first folder."""
    live: bool = False
    """Keep the page up to date until the runs end, or Ctrl-C."""


def compare(arguments: Sequence[str]) -> None:
    """Runs the comparison that a command line asks for; the last line that it prints is the path of the figure."""
    _help.end_if_asked(arguments)
    own = {field.name for field in dataclasses.fields(Compare)} | {"help"}
    flags = _parser.flags(arguments)
    command = _parser.parsed(Compare, _parser.words(flag for flag in flags if flag.name in own), "jfed compare")

    def main() -> None:
        given = _values_of(flags, command, own)
        is_job = bool(given.keys() & {"job", "seed"})
        with _joining.joined(given.pop("join_cluster", False), "the command has --job or --seed" if is_job else None):
            with _stopwatch.running(in_command=True):
                _compare(given)

    script.as_script(main)


def _values_of(flags: Sequence[_parser.Flag], command: Compare, own: set[str]) -> Values:
    """The words of each option; those that `command` has parsed have its values."""
    given: Values = {}
    for flag in flags:
        if flag.name in own and not isinstance(getattr(command, flag.name), tuple):
            given[flag.name] = getattr(command, flag.name)
            continue
        if flag.name in names(last_counts=True) and given.get(flag.name, flag.values) != flag.values:
            raise ValueError(
                f"--{flag.name} is given twice, with different values. Give it once; to compare several values, list "
                f"them all after a single --{flag.name}."
            )
        earlier = [] if flag.name in names(last_counts=True) else given.get(flag.name, [])
        values = flag.values if flag.values or flag.name in own else ["True"]
        given[flag.name] = earlier + [word for word in values if word not in earlier]
    return given


def list_names(arguments: Sequence[str]) -> None:
    """Prints the kinds of names that a comparison knows, the names of some kinds, or those that have a word."""
    _print(_listing.text, _parser.parsed(List, arguments, "jfed list").kinds)


def profile(arguments: Sequence[str]) -> None:
    """Prints the time that the round of a command line spends in each layer."""
    flags = _parser.flags(arguments)
    _parser.parsed(Profile, _parser.words(flag for flag in flags if flag.name == "help"), "jfed profile")
    script.as_script(lambda: print(run_profile(**_of_one_round("profile", flags))))


def check(arguments: Sequence[str]) -> None:
    """Prints how this machine's devices run jfed's programs; exits with 1 if one fails or differs from the CPU."""
    from jfed.experiment._device import checking  # which loads packages that other commands do not need

    flags, own = _parser.flags(arguments), ("help", "programs", "out")
    command = _parser.parsed(Check, _parser.words(flag for flag in flags if flag.name in own), "jfed check")
    of_round = [flag for flag in flags if flag.name not in own]

    def main() -> None:
        values = _of_one_round("check", of_round) if of_round else {}
        checked = checking.check(programs=command.programs or None, out=command.out, **values)
        print(checked)
        if not checked.passed:
            sys.exit(1)

    script.as_script(main)


def write_report(arguments: Sequence[str]) -> int:
    """Writes the page of some runs; returns the exit code."""
    options, runs, words = [], [], iter(arguments)
    for word in words:  # folders may stand before and after options
        if word.startswith("-"):
            options += [word, next(words, "")] if word == "--out" else [word]
        else:
            runs.append(word)
    command = _parser.parsed(Report, [*runs, *options], "jfed report")
    try:
        if command.live:
            page._watch(list(map(_named, command.runs)), command.out or None)
        else:
            print(page.write_page(list(map(_named, command.runs)), command.out or None))
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


def _print(text_for: Callable[[Sequence[str]], str], words: Sequence[str]) -> None:
    script.as_script(lambda: print(text_for(words)))


def _compare(given: Values) -> None:
    if "job" in given:
        given["job"] = _job(given["job"])
    documents, given, origin = _documents(given)
    out = given.get("out") or documents[0].get("out")
    resumes = origin is not None and bool(out) and str(_files.stored(str(out)).absolute()) == str(origin.absolute())
    is_run = origin is not None and ((origin / "cells.json").exists() or _paper.is_paper(origin))
    repeats = origin if is_run and not resumes and given.keys() <= {*names(saved=False)} else None
    if repeats is not None:
        first = repeats / next(iter(_paper.read_index(repeats)), "")
        _repetition.check_versions(first, [repeats / one[_code.KEY] for one in documents if _code.KEY in one])

    def with_code(document: Values) -> contextlib.AbstractContextManager:
        place, named = document.pop(_code.KEY, None), _code.names_in(given)
        return _repetition.code_of(origin or Path(), place, resumes=resumes, named=named)

    if any(map(_experiments.are_in, documents)):
        if len(documents) > 1:
            raise ValueError(
                "compare(--config): a file that defines `experiments` must be a single YAML document, but this one has "
                "several. Remove the --- separators, and make each document an entry under `experiments`."
            )
        with with_code(documents[0]):
            _experiments.run(documents[0], given, repeats, _compare_one)
        return
    target = Target(None, repeats=repeats)
    for document in documents:
        with with_code(document):
            options = _repeat.under(document, given)
            if target.folder is None and options.get("out"):
                target = target._replace(folder=_files.stored(str(options["out"])))
            result, look = _compare_one(options, target, is_last=document is documents[-1])
        target = target if result is None else target._replace(folder=result.folder, resumes=True)
    _results.conclude(result, look)


def _compare_one(options: Values, target: Target, *, is_last: bool = True) -> tuple[Comparison | None, Look]:
    """Runs the comparison of some options, and returns it with those of the options that shape its table."""
    options = dict(options)
    if not options.get("methods"):
        raise ValueError(
            "compare: no methods are given, so name the methods to compare, as in --methods fedavg fedprox. `jfed list "
            "methods` shows them all."
        )
    look = _taken_look(options, target.folder, checks=is_last)
    columns = tuple(map(str, look.columns or ())) if is_last else ()
    arguments: dict[str, Any] = _repeat.arguments(options) | {"out": target._replace(columns=columns)}
    result = run_comparison(**arguments)
    if target.repeats is not None and is_last and result is not None and result.run.writer:
        _repetition.compare_results(target.repeats, result)
    return result, look


def _taken_look(options: Values, folder: Path | None, *, checks: bool) -> Look:
    """Removes the options of the table from those of a call; the methods that they name may also be in its folder."""
    columns = options.pop("columns") if _repeat.are_columns("columns", options.get("columns")) else None
    columns = None if columns is None else _validate.listed(columns)
    if not options.keys() & {"against", "show", _experiments.KEY}:
        return Look(columns)
    methods = options["methods"]
    methods = methods if isinstance(methods, Mapping) else {registry.method(x)[0]: x for x in _validate.listed(methods)}
    own = {name: options.pop(name) for name in options.keys() & {"against", "show"} - _named_by(methods.values())}
    if _experiments.KEY in options.keys() - _named_by(methods.values()):
        raise ValueError(
            "compare(--experiments): this option selects experiments of a config file, but no such file is given. Give "
            "--config with a file that has an `experiments:` section, or leave out --experiments."
        )
    against, shown = (None if own.get(name) is None else _validate.listed(own[name]) for name in ("against", "show"))
    if against is not None and len(against) != 1:
        raise ValueError(
            f"compare(--against {' '.join(against)}): the table compares all methods with a single baseline. Give the "
            "label of one method."
        )
    labels = [*methods, *(plan.method for plan in (_folder.read_index(folder)[0] if folder else ())), "local_only"]
    for name, label in [*(("show", x) for x in shown or ()), *(("against", x) for x in against or ())] * checks:
        known = shown if name == "against" and shown else labels
        if label not in known:
            hint = _by_name.hint(str(label), {one.lower(): one for one in known if one != "local_only"})
            raise ValueError(f"compare(--{name} {label}): the table has no method with this label; {hint}")
    return Look(columns, against[0] if against else None, shown)


def _of_one_round(where: str, flags: Sequence[Any]) -> Values:
    """The arguments of `profile` or `check`, from those of a command line."""
    given: Values = {}
    for flag in flags:
        given[flag.name] = given.get(flag.name, []) + (flag.values or ["True"])
    if "method" in given:
        raise ValueError(
            f"{where}(--method): the option is called --methods, as in `jfed compare`. Write --methods with the name "
            "of one method."
        )
    values = _repeat.arguments({"methods": ["fedavg"]} | given)
    methods, settings = values.pop("methods"), values.pop("settings")
    if several := [*settings, *["methods"] * (len(methods) > 1)]:
        option = "data" if several[0] == "train" else several[0].replace("_", "-")
        raise ValueError(
            f"{where}(--{option}): this command measures one round of a single configuration, but the option has "
            "several values. Give one value."
        )
    if "rounds" not in given:
        del values["rounds"]
    return values | {"method": methods[0]}


def _documents(given: Values) -> tuple[list[Values], Values, Path | None]:
    """Reads the file that is named, or that `out` has saved.

    Returns:
      The options of each call in that file, those of the command line that replace them, and the file's folder.
    """
    given = dict(given)
    if "config" in given and "config" not in _named_by(given.get("methods", [])):
        paths = given.pop("config")
        if len(paths) != 1:
            raise ValueError(
                f"compare(--config {' '.join(paths)}): this option needs exactly one file. Give the path of one TOML "
                "or YAML file."
            )
        return _config.read(paths[0], _is_option), given, _files.stored(paths[0]).parent
    documents = _saved(given)
    if not documents:
        return [{}], given, None
    if not _experiments.are_in(documents[0]):
        given.pop("methods", None)
    return documents, given, _files.stored(given["out"])


def _is_option(document: Values, name: str) -> bool:
    """Whether a key of a file is an option, or an argument of one of its methods."""
    if name in (*OPTIONS, _experiments.KEY):
        return True
    methods = document.get("methods") or ()
    with contextlib.suppress(ValueError):  # which the comparison reports later
        return name in _named_by(methods.values() if isinstance(methods, Mapping) else _validate.listed(methods))
    return True


def _saved(given: Values) -> list[Values]:
    """The options that `out` has saved, if the command names no methods, or resumes some and lacks their data."""
    path = _files.stored(given.get("out", "")) / _config.FILE
    if "out" not in given or not path.exists():
        return []
    documents = _config.read(path)
    if "methods" not in given or _experiments.are_in(documents[0]):
        return documents
    has_other_data = "data" not in given and all(one["data"] != OPTIONS["data"].default for one in documents)
    saved = {label: method for options in documents for label, method in options["methods"].items()}
    only_continues = given.keys() <= {*names(continues=True)} and {*given["methods"]} <= saved.keys()
    if not given.get("resume"):
        return []
    if not (only_continues or has_other_data):
        if given.keys() <= {*names(continues=True)}:
            messages.note(
                "The options that you have not given have their default values. To use those saved in the folder "
                f"instead, give --config {path}"
            )
        return []
    messages.note(f"the options that you have not given are read from {path}")
    asked = dict(
        (word, saved[word]) if word in saved else (registry.method(word)[0], word) for word in given["methods"]
    )
    found = []
    for options in documents:
        takes_new = options is documents[-1]
        own = {n: x for n, x in asked.items() if n in options["methods"] or (takes_new and n not in saved)}
        found += [_for_methods(options, own)] if own else []
    return found


def _for_methods(options: Values, methods: Values) -> Values:
    """Saved options for other methods, without the values that only the saved ones take."""
    of_all = {*names("cell", "parts", "sgd"), "seeds", "data"}
    only_theirs = _named_by(options["methods"].values()) - _named_by(methods.values()) - of_all
    if only_theirs & options.get("settings", {}).keys():  # the settings exist only together with those methods
        return options | {"methods": options["methods"] | methods}
    lists = {
        kind: {n: x for n, x in options.get(kind, {}).items() if n not in only_theirs} for kind in ("tune", "grid")
    }
    return {name: x for name, x in options.items() if name not in only_theirs} | lists | {"methods": methods}


def _named_by(methods: Iterable[Any]) -> set[str]:
    """The names of the arguments of some methods."""
    return set().union(*(_by_name.named(registry.method(method)[1]["method"]) for method in methods))


def _job(words: list[str]) -> Any:
    if len(words) == 1 and "=" not in words[0]:
        return words[0]
    if not words or not all("=" in word for word in words):
        raise ValueError(
            f"compare(--job {' '.join(words)}): this does not select a job. Give one run number, as in --job 3, or "
            "name=value pairs, as in --job seed=2 method=fedavg."
        )
    return dict(word.split("=", 1) for word in words)


def _is_folder(word: str) -> bool:
    return _files.is_url(word) or os.path.isdir(os.path.expanduser(word))


def _named(word: str) -> str | tuple[str, str]:
    """A folder, or `NAME=FOLDER` as a pair; names and folders may have a "=" of their own."""
    pairs = [(word[:i], word[i + 1 :]) for i, letter in enumerate(word) if letter == "="]
    found = [(name, folder) for name, folder in [("", word), *pairs] if _is_folder(folder)]
    return found[0] if found else word
