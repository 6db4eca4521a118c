"""Shared parts of experiment scripts: command line, seeds, run folders and summaries.

out/config.json  out/summary.json            the experiment: means over seeds
out/seed_0/ ...                              one run folder per seed (`jfed.report`); that of a single seed is `out`
"""

import collections
import contextlib
import dataclasses
import io
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax

from jfed import clients, mesh, messages, report
from jfed._base import _validate
from jfed._distributed import _processes
from jfed._host import _machine
from jfed._storage import _cache, _files, migrate
from jfed.clients.cores import by_default
from jfed.core import ClientMap
from jfed.experiment import _joining, _parser
from jfed.experiment.comparing import compare as _compare
from jfed.experiment.folder import _config, _single_seed, _stored_options
from jfed.experiment.training import _registering
from jfed.report import _doubts, _trackers
from jfed.report._config import plain as plain_json
from jfed.report._folder import of_seeds

_FOLDERS: list[Path] = []  # of the experiments that this process writes, for the last line of `cli`


class _Command(NamedTuple):
    """The experiment that `cli` runs."""

    options: Any = None
    doubts: Sequence[messages.Doubt] = ()  # that it has raised so far
    written: Set[str] = frozenset()  # the options on its command line
    flags: Set[str] = frozenset()  # those of `_COMMON_FLAGS` that it was given


_COMMAND: ContextVar[_Command] = ContextVar("command", default=_Command())  # noqa: B039
_COMMON_FLAGS = {"--join-cluster": "join_cluster", "--strict": "strict", "--accept-changes": "accept_changes"}
_COMMON_FLAGS |= {"--may-diverge": "may_diverge"}
_PLOTS = (".png", ".pdf", ".svg")
_ROWS: dict[str, tuple[str, Callable[[Any], str]]] = {  # a name in a summary: its row in the table, and its format
    "clients_mean": ("mean of clients", "{:.1f} %".format),
    "clients_worst_tenth": ("worst 10 % of clients", "{:.1f} %".format),
    "clients_best_tenth": ("best 10 % of clients", "{:.1f} %".format),
    "clients_variance": ("variance over clients", "{:.1f}".format),
    "epsilon": ("epsilon, for each client", "{:.2f}".format),
    "bytes_up_to_target": ("sent by clients until the target", report.human_bytes),
    "simulated_seconds_to_target": ("simulated time until then", report.human_seconds),
    "joules_to_target": ("simulated energy until then", lambda joules: f"{joules / 1000:.1f} kJ"),
    "paid_to_target": ("paid until then", "{:.3g}".format),
    "bytes_up": ("sent by clients", report.human_bytes),
    "bytes_down": ("sent to clients", report.human_bytes),
    "seconds": ("training time, with compilation", report.human_seconds),
}


@dataclasses.dataclass(frozen=True)
class Options:
    """Options of every experiment; a subclass adds the experiment's own settings as fields."""

    out: Path | None = None
    """Run folder, also gs://... or s3://...; by default a new one under runs/."""
    resume: bool = False
    """Resume the run in the folder `out`."""
    seeds: int = 1
    """Repeat with this many seeds and report means."""
    smoke: bool = False
    """A quick test on embedded data, which takes a few seconds."""
    track: Literal["tensorboard", "wandb", "mlflow"] | None = dataclasses.field(default=None, kw_only=True)
    """Also send settings, metrics and results to this tracker."""

    _change_no_run = "out", "resume", "seeds", "track"  # so they are no part of the code that a folder describes

    def named(self, *names: str) -> dict[str, Any]:
        """Some options by their names, to pass them on: `compare(..., **options.named("rounds", "cohort"))`."""
        return {name: getattr(self, name) for name in names}

    def is_on_command_line(self, name: str) -> bool:
        """Whether the command line that `cli` runs gives an option, even with its default value."""
        return name in _COMMAND.get().written

    def _checksums(self) -> dict[str, str]:
        """Of the files that options name; a resumed run must agree in them too."""
        return {}


def cli(
    main: Callable[[Any], None],
    options: type[Options],
    *,
    smoke: dict[str, Any],
    join: bool = False,
    participants: str | None = None,
) -> None:
    """Reads the command line of an experiment into `options` and calls `main` with them.

    Compiled programs are kept in the cache folder, or in the folder that JAX is configured with, so that a second run
    starts sooner. They are not kept if JAX could not read them back (Intel CPUs with AVX-512 before jax 0.12.1). Each
    CPU core becomes a device (`jfed.mesh.use_cores`).

    A `ValueError`, a missing file or a failed download ends the script with a message of one line;
    JFED_TRACEBACK=1 shows where the error was raised.

    `--config FILE` reads options from TOML or YAML, unless the experiment has an option of that name; the run saves its
    own as `config.yaml`.

    `--join-cluster` calls `jfed.cluster.join(required=True)` first, and `--strict` calls `jfed.messages.strict`.
    `--accept-changes` and `--may-diverge` are passed on to `compare`. An experiment's own options of these names come
    first.

    The last line is the path of the experiment's plot. It goes to stderr, so that stdout ends with the summary.

    A run still resumes after its script has gained or lost an option.

    Args:
      main: runs the experiment, given its options.
      options: a frozen dataclass derived from `Options`.
      smoke: with `--smoke`, these settings replace those that the command line does not give.
      join: whether the tasks of `srun` or `mpirun` join into one program without that flag, if they have the same
        command line. All must then compute the same, and only the first writes and prints.
      participants: the option that counts the clients, workers, peers or devices, if it is not called `num_clients`.
        `--num-clients` is then another name for it.
    """
    aliases, description = _parser.aliases_and_help(options, participants)
    common = {flag for flag, field in _COMMON_FLAGS.items() if field not in options.__dataclass_fields__}
    flags = common.intersection(sys.argv[1:])
    arguments = _parser.unaliased([word for word in sys.argv[1:] if word not in flags], aliases)
    with_config = _parser.with_config(options, arguments, aliases)
    chosen = _parser.parsed(options, with_config, None, description=description)
    typed = _parser.names_in(arguments)
    if chosen.smoke:
        untouched = [name for name in smoke.keys() - typed if getattr(chosen, name) == getattr(options, name)]
        chosen = dataclasses.replace(chosen, **{name: smoke[name] for name in untouched})

    @_joining.joined("--join-cluster" in flags, None if join else "the script does not ask to join them")
    def script() -> None:
        if "--strict" in flags:
            messages.strict()
        mesh.use_cores()
        if chosen.out is not None:
            _files.stored(chosen.out)  # which refuses other URLs than those of buckets
        if track := _tracked(chosen).get("track"):
            _trackers.package(track)  # before data are loaded
        _FOLDERS.clear()
        before = _COMMAND.set(_Command(chosen))
        try:
            with messages.collected(_keep) as doubts:
                _COMMAND.set(_Command(chosen, doubts, _parser.names_in(arguments), flags))
                main(chosen)
        finally:
            _COMMAND.reset(before)
        if _FOLDERS and (path := _main_plot(_FOLDERS[-1])):
            sys.stdout.flush()
            print(path, file=sys.stderr, flush=True)

    as_script(script)


def as_script(main: Callable[[], None]) -> None:
    """Calls `main` as `cli` does: compiled programs are kept, and a mistake ends the script with one line."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # a name that a terminal cannot show must not end the run
        sys.stdout.reconfigure(errors="backslashreplace")
    if jax.config.values["jax_compilation_cache_dir"] is None and _machine.cache_reads_back():
        folder = _machine.cache_folder() / "compiled"
        with contextlib.suppress(OSError, ValueError):  # JAX would run what other users have put there
            folder = _machine.private_folder(folder) if os.name == "posix" else folder
            _cache.trim(folder)
            if _cache.limit():
                jax.config.update("jax_compilation_cache_dir", str(folder))
    _machine.avoid_hanging_cache()
    try:
        main()
    except KeyboardInterrupt:
        if os.environ.get("JFED_TRACEBACK"):
            raise
        print("interrupted", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)
    except Exception as error:
        alone = not jax.distributed.is_initialized()
        if os.environ.get("JFED_TRACEBACK") or not isinstance(error, ValueError | OSError):
            if alone:
                raise
            traceback.print_exc()
        elif alone:
            sys.exit(f"error: {error}")
        print(f"error: {error}", file=sys.stderr)
        sys.stdout.flush()
        sys.stderr.flush()
        if not isinstance(error, ConnectionError) and _processes.others_end_too():
            sys.exit(1)
        os._exit(1)  # a normal exit would wait for the other processes, which may have ended


def client_map(lanes: int | None = None, *, on_cpu: ClientMap | None = None) -> ClientMap:
    """The client map of an experiment: `clients.lanes(lanes)` if the user gives a number, else one for the machine.

    An accelerator takes the default client map, which goes by its memory. A CPU takes `on_cpu`, by default
    `clients.lanes(1)`, since `cli` makes each core a device.
    """
    if lanes is not None:
        return clients.lanes(lanes)
    return by_default() if _machine.on_accelerator() else on_cpu or clients.lanes(1)


def over_seeds(
    name: str, options: Options, one_seed: Callable[[report.Run, jax.Array], dict[str, Any]]
) -> tuple[report.Run, dict[str, Any]]:
    """Runs an experiment for every seed, each in its own folder, and skips finished seeds.

    A single seed runs in the experiment's own folder, and its files are copied to `seed_0` when it ends. A run that is
    resumed with more seeds adds them, and moves a single one to `seed_0`; `report.seed_folders` finds each seed once.
    An experiment that fails before it records anything leaves no folder.

    Args:
      name: the name of the experiment, with which the name of its default folder starts.
      options: the experiment's options. A resumed run must agree in all of them except `out`, `resume`, `seeds` and
        `track`.
      one_seed: `(run, key) -> summary`, which runs one seed in the folder of `run`.

    Returns:
      `(run, summary)`, the experiment's own folder and the mean over seeds of every number. With several seeds,
      `<name>_std` is its sample standard deviation. Pass both to `conclude` or `report.finish` at the end.
    """
    summaries = []
    with _opened(name, options, ("out", "resume", "seeds")) as (whole, _):
        for seed, run in enumerate(of_seeds(whole, options.seeds)):
            with _single_seed.copied(run, whole) as stored:
                # With several processes, only the first one is sure to find the file.
                stored = _processes.of_first(stored)
                summary = stored or report.finish(run, one_seed(run, jax.random.key(seed)), show=False)
            summaries.append(summary)
    return whole, mean_of_seeds(summaries)


def over_cells(
    name: str, options: Options, cells: Mapping[str, Callable[[], Mapping[str, Any]]], *, deal: bool = False
) -> tuple[report.Run, dict[str, dict[str, Any]]]:
    """Computes the cells of a comparison one after another, each in its own folder, and skips finished cells.

    A cell is, for example, a method in a setting, over all its seeds (`run.sweep`). Its result is saved, so that a run
    that was killed resumes with the next cell.

    Args:
      name: the name of the experiment, with which the name of its default folder starts.
      options: the experiment's options. A resumed run must agree in all of them except `out`, `resume` and `track`.
      cells: `{folder name: function}`. Each function computes one cell, and returns a dict of numbers, strings and
        lists of them.
      deal: whether each of several processes computes some of the cells, alone on its own devices; meshes must then be
        made inside the functions. By default all processes compute each cell together.

    Returns:
      `(run, results)`, the experiment's own folder and the result of each cell by its name.
    """
    if odd := [cell for cell in cells if Path(cell).name != cell or cell in (".", "..")]:
        raise ValueError(
            f"over_cells(cells={odd}): each entry of `cells` names a folder, so it cannot contain a slash or be '.' or "
            "'..'. Rename these entries."
        )
    with (
        _opened(name, options, ("out", "resume")) as (whole, settings),
        report.progress(len(cells), name, unit="cells", writer=whole.writer) as advance,
    ):

        def computed(cell: str) -> dict[str, Any]:
            run = report.open_run(whole.folder / cell, settings | {"cell": cell}, resume=True, track=whole.track)
            stored = _processes.of_first(run.summary)
            result = stored or report.finish(run, cells[cell](), show=False)
            advance(1)
            return result

        if not deal:
            return whole, {cell: computed(cell) for cell in cells}
        _registering.shared(whole)
        with _processes.apart():
            own = {cell: computed(cell) for cell in cells if _processes.claims(cell)}
        results = collections.ChainMap(*_processes.by_each("cells", lambda: own))
        if len(own) < len(cells):
            advance(len(cells) - len(own))
    return whole, {cell: results[cell] for cell in cells}


def compare(name: str, options: Options, *arguments: Any, **values: Any) -> report.Comparison:
    """Calls `run.compare` with the folder and the seeds of an experiment's options, which are those of `over_seeds`.

    Args:
      name: the name of the experiment, with which the name of its default folder starts.
      options: the experiment's options. A resumed run must agree in all of them except `out`, `resume`, `seeds` and
        `track`.
      *arguments: the positional arguments of `run.compare`.
      **values: its keyword arguments, except `seeds` and `out`.

    Returns:
      The `report.Comparison`. Pass its `run` to `conclude` or `report.finish` at the end.
    """
    with _opened(name, options, ("out", "resume", "seeds")) as (whole, _):
        values |= {_COMMON_FLAGS[flag]: True for flag in _COMMAND.get().flags & {"--accept-changes", "--may-diverge"}}
        return _compare(*arguments, seeds=options.seeds, out=whole, **values)


def conclude(run: report.Run, title: str, shown: dict[str, str], summary: dict[str, Any]) -> None:
    """Ends an experiment: prints a table of its results and its summary as one line of JSON.

    Args:
      run: the experiment's folder, from `over_seeds`.
      title: the title of the table.
      shown: `{row name: formatted value}`, the first rows of the table. Rows for fairness, privacy, costs until a
        target (`report.costs_to`), bytes and time follow if the summary has them, and then the folder.
      summary: the summary from `over_seeds`, which is written to `summary.json`.
    """
    own = {row: formatted(summary[name]) for name, (row, formatted) in _ROWS.items() if summary.get(name) is not None}
    rows = shown | own | {"plots and metrics": str(run.folder)} | shown  # the experiment's values, if both have a name
    print(report.table(title, [{"": name, "result": value} for name, value in rows.items()]), "\n")
    for line in _doubts.lines(report.warnings_of(run.folder)):
        print(line)
    report.finish(run, summary)


@contextlib.contextmanager
def _opened(name: str, options: Options, left_out: tuple[str, ...]) -> Iterator[tuple[report.Run, dict[str, Any]]]:
    """Opens the experiment's folder, and yields it and the settings without `track` and those `left_out`.

    A new folder is removed if the experiment fails before it has a row or a result.
    """
    _validate.at_least_one(name, "seeds", options.seeds, "it is the number of runs, so give 1 to run once")
    if options.resume and options.out is None:
        raise ValueError(
            f"{name}(resume=True, out=None): there is nothing to resume without a folder, so give the run's folder as "
            "--out."
        )
    out = _files.stored(options.out or _processes.of_first(f"runs/{name}-{time.strftime('%Y%m%d-%H%M%S')}"))
    settings = {k: v for k, v in dataclasses.asdict(options).items() if k not in (*left_out, *_tracked(options))}
    if options.resume:
        migrate.refuse_former_rules(out)
        settings = _stored_options.with_stored_fields(settings, options)
    settings |= options._checksums() if isinstance(options, Options) else {}  # any dataclass with its fields serves
    new = not out.exists()
    with _processes.in_step("folders"):
        whole = report.open_run(out, settings, resume=options.resume, **_tracked(options))
    if whole.writer:
        _FOLDERS.append(whole.folder)
        _doubts.keep(whole.folder, _COMMAND.get().doubts)
        _save_options(whole, options.out)
    try:
        with _doubts.kept(whole.folder, writer=whole.writer):
            yield whole, settings
    except (ValueError, OSError):
        results = ("**/metrics.jsonl", "*/summary.json", "*/grid.json", "*/tuned.json")
        if new and whole.writer and not any(any(whole.folder.glob(pattern)) for pattern in results):
            _files.remove_folder(whole.folder)
        raise


def _keep(doubt: messages.Doubt) -> None:
    if _FOLDERS and _FOLDERS[-1].exists():
        _doubts.keep(_FOLDERS[-1], [doubt])


def _save_options(whole: report.Run, out: Path | None) -> None:
    """Writes the file that repeats a run of `cli`, unless the experiment has an option `config` of its own."""
    options = _COMMAND.get().options
    if options is None or options.out != out or (whole.finished and not (whole.folder / _config.FILE).exists()):
        return
    values = {k: v for k, v in dataclasses.asdict(options).items() if k not in ("out", "resume", *_tracked(options))}
    if "config" not in values:
        with contextlib.suppress(OSError):  # the folder of a finished run may be read-only
            _config.write(whole.folder, [plain_json(values, "options", nonfinite=str)])


def _tracked(options: Options) -> dict[str, Any]:
    """The option `track` by its name, unless the experiment has a setting of its own that is called so."""
    is_common = options.__dataclass_fields__.get("track") is Options.__dataclass_fields__["track"]
    return {"track": options.track} if is_common else {}


def _main_plot(folder: Path) -> Path | None:
    """The folder's plot of accuracy, else another of its own, else one of its first seed or cell."""
    for pattern in ("*", "*/*"):
        if plots := [path for path in folder.glob(pattern) if path.suffix in _PLOTS]:
            return min(plots, key=lambda p: (p.stem != "accuracy", p.stem == "clients", _PLOTS.index(p.suffix), p))
    return None


def mean_of_seeds(summaries: list[dict[str, Any]]) -> dict[str, Any]:
    """The mean of every number in the summaries of some seeds, with `<name>_std`, as `over_seeds` returns it.

    >>> mean_of_seeds([{"loss": 1.0}, {"loss": 2.0}, {"loss": 3.0}])
    {'seeds': 3, 'loss': 2.0, 'loss_std': 1.0}
    """
    if len(summaries) == 1:
        return summaries[0]
    mean: dict[str, Any] = {"seeds": len(summaries)}
    names = dict.fromkeys(name for summary in summaries for name in summary)
    for name in names:
        values = [summary.get(name) for summary in summaries]
        if all(isinstance(v, int | float) and not isinstance(v, bool) for v in values):
            found = report.spread(name, values)
            mean |= {key: value for key, value in found.items() if key == name or key not in names}
        else:  # a word, or a number that is missing for some seed
            mean[name] = values[0] if all(v == values[0] for v in values) else None
    return mean
