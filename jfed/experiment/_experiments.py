"""Runs a file with several `experiments`, such as a main table, an ablation and a sensitivity plot.

Each is one call of `compare` in a subfolder, with the options at the top of the file under its own. It takes the equal
runs of the others.
"""

import contextlib
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from jfed import messages, report
from jfed._base import _validate
from jfed._distributed import _processes
from jfed._host import _stopwatch
from jfed._storage import _cache, _files
from jfed.experiment import _by_name, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import choice
from jfed.experiment.folder import _code, _config, _folder, _repeat, _results
from jfed.experiment.folder._target import Target
from jfed.experiment.options import names
from jfed.experiment.training import _dry_run
from jfed.experiment.training._registering import new_folder
from jfed.report import _paper

KEY = "experiments"

Compare = Callable[[Values, Target], tuple[report.Comparison | None, _results.Look]]
"""Runs the comparison of some options."""

_OF_THE_FILE = ("out", "resume", "config", KEY, _code.KEY)


def are_in(document: Values) -> bool:
    """Whether the options of a file have experiments, and no value of that name for a method."""
    return isinstance(document.get(KEY), Mapping)


def run(document: Values, given: Values, origin: Path | None, compare: Compare) -> None:
    """Runs the experiments of a file, and writes their page and their LaTeX document.

    Args:
      document: the options of the file.
      given: those of the command line, which replace them in all experiments.
      origin: the folder that the file is to repeat, if any.
      compare: runs one.
    """
    document, chosen = _overridden(document, given), given.get(KEY)
    every = {name: _options_of(name, document) for name in document[KEY]}
    chosen = _checked_names(list(every) if chosen is None else chosen, document)
    _reserve_devices([every[name] for name in chosen])
    resumes = any(_is_on(document, name) for name in ("resume", "retrain_changed")) or bool(
        {"job", "seed"} & {*document}
    )
    out = _processes.by_first("folders", lambda: str(_checked_folder(document, resumes)))
    folder = _files.stored(out).absolute()

    def target(name: str) -> Target:
        repeats = origin / name if origin is not None and (origin / name / "cells.json").exists() else None
        return Target(folder / name, resumes=True, reuses=(folder,), repeats=repeats, is_experiment=True)

    for name in chosen[1:]:  # so that a mistake shows before the first trains
        if not (folder / name / "cells.json").exists():
            with _named(name), _silently():
                compare(every[name], target(name)._replace(only_plans=True))
    is_writer = _processes.index() == 0 and not _writes_nothing(document)
    if origin is not None:
        _warn_of_other_code(origin, chosen)
    code = _begin(folder, document, draws_all={*chosen} == {*every}) if is_writer else None
    versions = {name: _cache.key_of(options, code)[:8] for name, options in _deciding(every).items()}
    for place, name in enumerate(chosen, 1):
        messages.note(f"Experiment {place} of {len(chosen)}: {name}")
        with _named(name):
            result, look = compare(every[name], target(name))
            if is_writer and result is not None:
                with _folder.locked(folder):
                    result = _paper.with_colours(folder, result)
            entry = _results.conclude(result, look)
        _stopwatch.start_over()
        if is_writer and entry is not None:
            with _folder.locked(folder):
                _paper.write_index(folder, _paper.read_index(folder) | {name: entry | {"version": versions[name]}})
    if is_writer:
        with _folder.locked(folder):
            _mark_outdated(folder, versions)
            print(f"\nall tables and figures: {_paper.write_latex(folder)}\n{report.write_page([folder])}")


def _reserve_devices(experiments: list[Values]) -> None:
    """Splits a CPU for the experiment with most devices, before anything starts JAX."""
    settings = []
    for options in experiments:
        counts = options.get("devices")
        for count in counts if isinstance(counts, list) else [counts]:
            settings.append({"devices": _by_name.literal(str(count)), "together": _is_on(options, "together")})
    choice.reserve_devices(settings)


def _overridden(document: Values, given: Values) -> Values:
    """The options of a file under those of the command line."""
    if "methods" in given:
        raise ValueError(
            "compare(--methods): the config file defines experiments that name their own methods, so --methods cannot "
            "be used. Edit the methods in the file, or give --show to choose which methods the tables show."
        )
    if not document[KEY]:
        raise ValueError(
            f"compare({KEY}): the `{KEY}` section of the config file is empty. Add at least one experiment to it, as "
            f"in main: {{against: FedAvg}}."
        )
    given = {name: x for name, x in given.items() if name != KEY}
    experiments: Values = {}
    for name, own in document[KEY].items():
        if not _paper.NAME.fullmatch(str(name)) or str(name).lower() in (_folder.CODE, *map(str.lower, experiments)):
            if not _paper.NAME.fullmatch(str(name)):
                fault = "is not valid (use up to 60 letters, digits, _ and -, and begin with a letter or digit)"
            elif str(name).lower() == _folder.CODE:
                fault = "is reserved for the saved copy of your code"
            else:
                fault = "differs from the name of another experiment only by case"
            raise ValueError(
                f"compare({KEY}): each experiment gets a folder of its name, but {name!r} {fault}. Rename the "
                f"experiment, for example to table_{len(experiments) + 1}."
            )
        if not isinstance(own, Mapping | None):
            raise ValueError(
                f"compare({KEY}): the experiment {name} in the config file is not a mapping of options. Write its "
                "options by name, such as rounds: 100, or leave the entry empty."
            )
        own = {str(option).lstrip("-").replace("-", "_"): x for option, x in (own or {}).items()}
        if odd := own.keys() & {*_OF_THE_FILE}:
            raise ValueError(
                f"compare({KEY}): the option {min(odd)} is the same for all experiments, so one experiment cannot set "
                f"it. Move it out of the experiment {name}, to the top level of the config file."
            )
        experiments[str(name)] = {n: x for n, x in _under(own, given).items() if n not in given}
    return _under(document, given) | {KEY: experiments}


def _under(options: Values, later: Values) -> Values:
    """Some options under others, which also replace the values of their labelled settings."""
    if isinstance(options.get("settings"), Mapping):
        options = options | {"settings": {label: _without(one, later) for label, one in options["settings"].items()}}
    return _repeat.under(options, later)


def _options_of(name: str, document: Values) -> Values:
    """The options of one experiment. It may choose among the methods and the settings of the file by their labels."""
    shared = {option: x for option, x in document.items() if option not in _OF_THE_FILE}
    own = dict(document[KEY][name])
    with _named(name):
        if own.get("methods"):
            own["methods"] = _methods(own["methods"], shared.get("methods") or {})
        if isinstance(own.get("settings"), str | list):
            shared["settings"] = _settings(own.pop("settings"), shared.get("settings") or {})
    return _under(shared, own)


def _without(setting: Any, options: Values) -> Any:
    """A setting of the file without the values that an experiment or the command line has."""
    if not isinstance(setting, Mapping):
        return setting
    return {name: x for name, x in setting.items() if str(name).replace("-", "_") not in options}


def _methods(own: Any, of_file: Any) -> Values:
    """The methods of an experiment by label; a label of the file stands for its method, with its values."""
    known = dict(of_file) if isinstance(of_file, Mapping) else _by_label(_validate.listed(of_file), {})
    methods = {}
    for label, one in (own if isinstance(own, Mapping) else _by_label(_validate.listed(own), known)).items():
        values = dict(one) if isinstance(one, Mapping) else {"method": label if one is None else one}
        values.setdefault("method", label)
        base = known.get(values["method"], values["method"]) if isinstance(values["method"], str) else values["method"]
        base = base if isinstance(base, Mapping) else {"method": base}
        values = _repeat.under(base, {name: x for name, x in values.items() if name != "method"})
        methods[label] = values["method"] if [*values] == ["method"] else values
    return methods


def _by_label(methods: list[Any], known: Values) -> Values:
    """The methods of a list; `LABEL=METHOD` may name a known one too."""
    labelled = {}
    for one in methods:
        if isinstance(one, str) and one in known:
            labelled[one] = one
        elif isinstance(one, str) and one.partition("=")[2] in known:
            labelled[one.partition("=")[0]] = one.partition("=")[2]
        else:
            labelled[registry.method(one)[0]] = one
    if len(labelled) < len(methods):
        raise ValueError(
            f"compare(methods={methods}): two methods have the same label, but each needs its own label. Write one of "
            "them as LABEL=METHOD, with a new label."
        )
    return labelled


def _settings(labels: Any, of_file: Any) -> Values:
    """The lists of a file's settings, and those of its labelled ones that an experiment names."""
    entries = of_file if isinstance(of_file, Mapping) else {}
    labelled = {label: one for label, one in entries.items() if isinstance(one, Mapping)}
    for label in _validate.listed(labels):
        if not isinstance(label, str) or label not in labelled:
            fix = f"Choose among {list(labelled)}, or define" if labelled else "Define"
            raise ValueError(
                f"compare(settings): the config file has no setting {label!r}. {fix} that setting under `settings` at "
                "the top level of the file."
            )
    lists = {name: one for name, one in entries.items() if name not in labelled}
    return {label: labelled[label] for label in _validate.listed(labels)} | lists


def _checked_names(chosen: list[str], document: Values) -> list[str]:
    for name in chosen:
        if name not in document[KEY]:
            raise ValueError(
                f"compare(--experiments {name}): the config file has no experiment of this name; "
                f"{_by_name.hint(name, document[KEY])}"
            )
    if (
        "job" in document
        and len(chosen) > 1
        and not (isinstance(document["job"], Mapping) and [*document["job"]] == ["seed"])
    ):
        raise ValueError(
            "compare(--job): a job selects runs of a single experiment, but several experiments would run. Choose "
            f"one, as in --experiments {chosen[0]}, or split the work with --seed instead of --job."
        )
    return chosen


def _is_on(options: Values, name: str) -> bool:
    value = options.get(name)
    return _config.flag(name, value[0] if isinstance(value, list) and len(value) == 1 else value)


def _writes_nothing(document: Values) -> bool:
    values = [own.get("dry_run", document.get("dry_run")) for own in document[KEY].values()]
    is_dry = all(_dry_run.is_asked(value[0] if isinstance(value, list) and value else value) for value in values)
    return is_dry or _is_on(document, "debug")


def _checked_folder(document: Values, resumes: bool) -> Path:
    if not document.get("out"):
        if resumes:
            raise ValueError(
                "compare: there is nothing to resume, because no output folder is given. Give the folder of the "
                "earlier runs as --out."
            )
        return Path("runs") if _writes_nothing(document) else new_folder()
    folder = _files.stored(str(document["out"]))
    if _paper.is_paper(folder) and not resumes and not _writes_nothing(document):
        raise ValueError(
            f"compare({folder}): this folder holds runs already. Continue them with --resume, or choose another --out."
        )
    others = [path.name for path in folder.iterdir() if not path.name.startswith(".")] if folder.is_dir() else []
    others = [name for name in others if name != f"{_paper.INDEX}.tmp"]
    if others and not _paper.is_paper(folder):
        cure = (
            f"choose another --out, and give --reuse {folder} to copy the runs that match"
            if "cells.json" in others
            else "choose another --out"
        )
        raise ValueError(
            f"compare({folder}): this folder is not empty (it contains {min(others)}), and it is not the output of a "
            f"config file with `experiments`. To run the experiments, {cure}."
        )
    return folder


def _deciding(every: Mapping[str, Values]) -> dict[str, Values]:
    """The options of each experiment without those that only one call has."""
    return {name: {n: x for n, x in own.items() if n not in names(saved=False)} for name, own in every.items()}


def _mark_outdated(folder: Path, versions: Mapping[str, str]) -> None:
    """Marks the experiments that have not run since their options or the user's files have changed."""
    index = _paper.read_index(folder)
    outdated = [name for name, entry in index.items() if entry and entry.get("version") != versions.get(name)]
    _paper.write_index(folder, {name: x and x | {"outdated": name in outdated} for name, x in index.items()})
    if outdated:
        messages.warn(
            messages.DoubtfulComparison,
            f"compare: your files or options have changed since {', '.join(outdated)} last ran, so the tables of the "
            "experiments may be inconsistent with each other",
            "Run all experiments with --retrain-changed",
        )


def _warn_of_other_code(origin: Path, chosen: list[str]) -> None:
    for name, entry in _paper.read_index(origin).items():
        if name in chosen and entry.get("outdated"):
            messages.warn(
                messages.DoubtfulComparison,
                f"compare: the results in {origin / name} were made with earlier code or options than those used now, "
                "so this run may not reproduce them",
                f"To repeat that experiment exactly, give --config {origin / name / _config.FILE}",
            )


def _begin(folder: Path, document: Values, *, draws_all: bool) -> str | None:
    """Writes the list of the experiments, and the file and the code that repeat them; returns the code's place."""
    folder.mkdir(parents=True, exist_ok=True)
    with _folder.locked(folder):
        known = _paper.read_index(folder)
        _paper.write_index(folder, {name: known.get(name, {}) for name in document[KEY]}, () if draws_all else None)
        saved = {name: x for name, x in document.items() if name not in (*names(saved=False), _code.KEY)}
        saved[KEY] = document[KEY]
        place = _code.keep(folder, saved)
        _config.write(folder, [saved | ({} if place is None else {_code.KEY: place})])
    return place


@contextlib.contextmanager
def _named(name: str) -> Iterator[None]:
    """Says which experiment a mistake is in."""
    try:
        yield
    except ValueError as error:
        if (
            type(error) is ValueError
            and len(error.args) == 1
            and str(error).startswith(("compare", "table", "comparison", "lr_schedule"))
        ):
            error.args = (f"experiment {name}: {error}",)
        raise


@contextlib.contextmanager
def _silently() -> Iterator[None]:
    """Hides the notes and the warnings that an experiment repeats when it runs."""
    logger = logging.getLogger("jfed")
    level = logger.level
    logger.setLevel(logging.WARNING)
    try:
        with warnings.catch_warnings(record=True):
            yield
    finally:
        logger.setLevel(level)
