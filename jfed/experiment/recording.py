"""Runs rounds and records them in a run folder: metrics, checkpoints and bytes by client."""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed import checkpoint, ledger, mesh, messages, plot, report
from jfed._base import _sizes, _validate
from jfed._distributed import _processes
from jfed._storage import _files, migrate
from jfed._training import _chacha20, _choices
from jfed.core import Algorithm, Population, Sampler, Traffic, Tree
from jfed.data import Source
from jfed.data._checks import owned_rows
from jfed.experiment.throughput import Throughput
from jfed.experiment.training import _beginning
from jfed.experiment.training._deployment import Deployment
from jfed.experiment.training._divergence import Divergence
from jfed.experiment.training._saver import Saver
from jfed.experiment.training._spending import Spending
from jfed.experiment.training._step_log import StepLog
from jfed.experiment.training._stepwise import Between, Place, Stepwise
from jfed.metrics import NAMED
from jfed.report import _doubts
from jfed.report._cells import OF_CLOCKS, SUMMED
from jfed.run._ahead import Ahead
from jfed.run._together import Together
from jfed.run.rounds import Moment, iterate
from jfed.run.stream import stream

_MOST_CLIENTS, _MOST_CLASSES, _MOST_LABELS = 100_000, 100, 10_000_000  # that `labels_by_client.csv` counts


def record(
    run: report.Run,
    algorithm: Algorithm,
    sampler: Sampler,
    population: Population | Source,
    params: Tree,
    key: jax.Array,
    *,
    rounds: int,
    every: int = 1,
    evaluate: Callable[[Tree], dict[str, Any]] | None = None,
    description: str | None = "training",
    streaming: dict[str, Any] | Stepwise | None = None,
    save_every: int | None = None,
    track: Callable[[dict[str, Any]], None] | None = None,
    of_state: bool = False,
    client_state: str = "device",
    donate: bool | None = None,
    throughput: Throughput | None = None,
    sent_once: Traffic | None = None,
    save_first: bool = True,
    save_last: bool = True,
    ahead: bool | Together = False,
    may_diverge: bool = False,
) -> Iterator[tuple[dict, Tree]]:
    """Runs rounds and records metrics, checkpoints and bytes by client in a run folder, with a progress bar.

    The rounds are those of `run.iterate` or, for a `Source`, of `run.stream`.

    If a run was killed, a call with the same arguments resumes from its last checkpoint and ends in the same bits. Rows
    after that checkpoint are dropped and computed again. The first yield of a resumed run repeats the row of its
    checkpoint.

    Checkpoints are written while the next rounds train: one for the first row, one for the last row, and between them
    one about every ten seconds, or every `save_every` rounds. A run that is interrupted, or left before its end, saves
    its last row. Several processes write together; they save nothing more if one of them is interrupted.

    A run with nodes, by `deploy.over`, saves each row before the next round begins, unless `save_every` is given, and
    also saves its last round if it ends in an error. It resumes with all its nodes, also if some are down.

    If a client is dropped or the model is not finite, a note or the error says where the first NaN arose. For a small
    model, that repeats the rounds of the last two rows.

    At SIGTERM, which a cluster sends before it ends a job, all processes save the same row and exit with code 143. A
    program that has its own Python handler for this signal keeps it.

    A row of the metrics has these columns:

    | column | value |
    |---|---|
    | `round` | rounds completed |
    | those of `evaluate` | its results, also if another column has the name |
    | `train_loss` | the algorithm's last `loss` |
    | `train_NAME` | the last mean of each term that the loss logs |
    | `server_NAME` | the last value of each metric that the `update` of `algorithms.build` returns |
    | `reports`, `dropped`, `steps` | sums since the previous row, if the algorithm has these metrics |
    | `saturated`, `beyond_grid`, `widened`, `too_few` | the same, for secure sums and noise at the clients |
    | `sampled`, `late`, `interrupted`, `partial` | the same, under `systems.clocked` |
    | `epsilon` | so far, of a budget; or beside its `delta`, with `privacy.gaussian` and a Poisson sampler |
    | `clipping_norm`, `clipped` | under a budget for sums, the last round's norm and share of clipped clients |
    | `bytes_up`, `bytes_down` | bytes sent by and to all clients since the run began |
    | `seconds` | time spent, over all parts of a resumed run |
    | `tokens_per_second`, `mfu` | with `throughput`: since the previous row, without the time of evaluation |
    | `simulated_seconds` | since the run began, of methods with a clock, such as `systems.clocked` and `fedbuff` |
    | `joules`, `joules_computing`, ... | simulated energy since the run began, in all and by cause, under `clocked` |
    | `paid` | to clients since the run began, of `incentives.paying` |
    | `gradient_calls` | of a client since the run began, in a comparison on a problem |
    | `trained_tokens` | since the run began, in a comparison on a corpus, which also has `tokens_per_second` |
    | `learning_rate` | of the last step, for a strategy on a corpus |

    With a `privacy.secret_key`, the folder has no `train_` columns, no `clipped` and no `labels_by_client.csv`, since
    no noise covers them.

    `report.costs_to` reads from these what it took to reach a target.

    At the end, `bytes_by_client.csv` lists the bytes sent by and to each client. For up to 100,000 clients,
    `labels_by_client.csv` lists their examples, and those of each class if a `Population` has integer labels [E] of at
    most 100 classes under "y".

    Rounds continue beside a checkpoint only if a copy of the state takes at most a quarter of the host's memory. On
    a CPU, rounds wait for client states of 64 MB or more that are on the device, and a round with a cohort of one
    client copies its state in spite of `donate`.

    Slurm sends SIGTERM to the steps of `srun`; a command that a batch script starts by `exec` needs
    `#SBATCH --signal=B:TERM@300`.

    Args:
      run: the run folder, from `report.open_run(..., resume=...)`.
      algorithm: the method.
      sampler: `(population, key, t) -> Cohort`.
      population: the data of all clients, on the device or, as a `Source`, on the host.
      params: the initial model.
      key: the run's key. With a `privacy.secret_key`, a resumed run takes that of its checkpoint.
      rounds: T.
      every: rounds between rows.
      evaluate: `params -> {name: number}`, such as test accuracy; by default nothing is evaluated. A result with the
        name of a column that adds up over the run, such as `seconds`, gets the column `evaluate_seconds`.
      description: a word or two for the progress bar; None shows none.
      streaming: for a `Source`, the arguments `capacity`, `mesh` and `axis` of `run.stream`, if they are set.
        A comparison passes the steps of a strategy, between any two of which the run then saves and stops.
      save_every: rounds between checkpoints; by default they are saved by time.
      track: is given each new row, by one process; for example `report.tensorboard(folder)`, or
        `lambda row: wandb.log(row, step=row["round"])`.
      of_state: whether `evaluate` gets the algorithm's whole state, and that is yielded, instead of its model.
      client_state: where the states of clients are: "device", "sharded", "host", "disk" or "auto", as in `run.init`.
        Files go to the run folder, unless it names another. A run may resume with another value.
      donate: whether rounds reuse the memory of the state, so that the run holds it once. By default they do for a
        state of 64 MB or more, unless `of_state` shows it: a state that was shown is then deleted by the next round.
        `params` and the models that were yielded stay valid. Ctrl-C may then wait for the next row, so that no row
        is lost, and rounds wait for a checkpoint if the host has no room for a copy.
      throughput: the work of a round, from `throughput_of`, for tokens a second and MFU in rows and progress line.
      sent_once: bytes outside the rounds, such as those of a stage before the test; every row includes them once.
      save_first: False saves the first row, like any other, only if the run has taken ten seconds by then, or up
        to a minute if its state is large.
      save_last: the same for the last row, from which more rounds would continue.
      ahead: whether the next rounds train on another thread while a row is yielded, so that runs on several devices
        train at once if you take their rows in turns. The first yield then comes before any round, with the row of
        round 0 or of the checkpoint. It never donates. A comparison passes the program that its seeds share.
      may_diverge: whether NaN in the model, or a client that is dropped whenever it trains, is a result; else it ends
        in an error.

    Yields:
      `(row, params)` after every `every` rounds.

    Raises:
      ValueError: if the run's last checkpoint is damaged or belongs to another run.
      ConnectionError: if another process of the run has ended.

    >>> import tempfile
    >>> from jfed import algorithms, data, local, sampling
    >>> work = local.gradient(lambda w, x, key: (w - x) ** 2)
    >>> fedsgd, sampler = algorithms.fedsgd(work, learning_rate=0.1), sampling.full(steps=work.steps)
    >>> clients = data.population(np.arange(6.0, dtype=np.float32), [1, 2, 3])
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     for rounds in (2, 4):  # the second run resumes the first
    ...         run = report.open_run(folder, {}, resume=True)
    ...         rows = record(run, fedsgd, sampler, clients, jax.numpy.zeros(()), jax.random.key(0), rounds=rounds)
    ...         print([row["round"] for row, params in rows])
    [1, 2]
    [2, 3, 4]
    """
    if streaming and not isinstance(population, Source):
        raise ValueError(
            f"record(streaming={streaming}): the population is on the device already, so there is nothing to stream. "
            "Leave out `streaming`, or pass a data.Source as the population."
        )
    if save_every is not None:
        _validate.at_least_one(
            "record",
            "save_every",
            save_every,
            "it is the number of rounds between checkpoints, so leave it out to save at intervals of time",
        )
    if ahead and donate:
        raise ValueError(
            "record(ahead=True, donate=True): with `ahead`, the next rounds run while the state is evaluated and "
            "saved, but `donate` lets them delete that state. Leave out `donate`."
        )
    evaluate = evaluate or (lambda params: {})
    _processes.by_first("rules", lambda: migrate.refuse_former_rules(run.folder))
    older = jax.live_arrays()
    if run.writer:
        _doubts.keep(run.folder, messages.doubts_of((population, params)))
    nodes = Deployment(run, algorithm)
    population = nodes.with_all_clients(population)
    spending = Spending(algorithm, sampler, population, params)
    counts: dict[str, Any] = {"ledger": ledger.empty(population.size.shape[0]), **spending.saved}
    counts |= nodes.like(population)
    with _doubts.kept(run.folder, writer=run.writer):
        within = streaming.within_round if isinstance(streaming, Stepwise) else None
        beginning = _beginning.begun(run, algorithm, params, key, counts, client_state, within)
        start, state, counts, key, between = beginning
        population = nodes.resumed(population, counts.pop("nodes", None))
    if nodes.has_nodes:
        spending = Spending(algorithm, sampler, population, params)  # with the sizes of nodes that are down
        if every > 1 or (save_every or 1) > 1:
            donate = False  # a round that fails must leave the state of the one before
    sent, spending.saved = counts.pop("ledger"), counts
    if sent_once is not None and not (start or between):
        sent = ledger.add(sent, sent_once)
    donate = not (of_state or ahead) and _beginning.is_large(state) if donate is None else donate
    if donate and not (start or between):
        state = _beginning.with_own_memory(state, older)
    del older

    def shown_of(state: Tree) -> Tree:
        if of_state:
            return state
        return jax.tree.map(_beginning.copied, algorithm.params(state)) if donate else algorithm.params(state)

    report.rewind(run, start)
    row = {"round": 0, "bytes_up": 0, "bytes_down": 0, "seconds": 0.0}
    if start:
        row = _processes.by_first("rows", lambda: report.rows(run.folder)[-1])
    if start and not between and (start == rounds or not ahead):
        yield row, shown_of(state)
    if start == rounds and not between:
        return
    is_secret = _chacha20.is_secret(key)
    if run.writer and not (start or is_secret):
        _write_labels(run.folder, population)

    options: dict[str, Any] = {"rounds": rounds, "start": start, "every": every, "donate": donate}
    on_device = ahead.iterate if isinstance(ahead, Together) else iterate
    runs: Any = functools.partial(stream if isinstance(population, Source) else on_device, algorithm)
    if nodes.has_nodes:
        runs = functools.partial(nodes.moments, runs)
    write_log = None
    if isinstance(streaming, Stepwise):
        place = Place(between["round"], between["call"], between["loss"]) if between else Place(start)
        place = streaming.resumed(place, state)
        log = StepLog(run, streaming.steps_at(place))
        runs = functools.partial(streaming.moments, log=log, place=place)
        write_log = log.write
    else:
        options |= streaming or {}
    choices = _choices.of_folder(run.folder) if start else _choices.current()
    spread = (_choices.spread_of_folder(run.folder) if start else None) or _sizes.of_run(population)
    if run.writer and not start:
        in_program = ahead.size if isinstance(ahead, Together) else 1
        own_device = bool(ahead) and not isinstance(ahead, Together)
        _choices.record(run.folder, choices, spread, seeds=in_program, own_device=own_device)
    with _sizes.using(spread):
        moments = _choices.throughout(choices, runs(sampler, population, state, key, **options))
    moments = Ahead(moments) if ahead and not (isinstance(ahead, Together) or nodes.has_nodes) else moments
    model = shown_of(state) if ahead else None
    divergence = Divergence(algorithm, sampler, population, key, may_diverge=may_diverge)
    divergence.keep(start, state, params, donated=donate)
    del state  # which the first round may then free
    began, counted = time.monotonic() - (between or row)["seconds"], start
    bar = report.progress(rounds, description or "", start=start, writer=run.writer and description is not None)
    doubts = _doubts.kept(run.folder, writer=run.writer)
    saving: dict[str, Any] = {"donated": donate, "saves_first": save_first, "before_saving": write_log}
    if nodes.has_nodes:
        save_every, saving["after_saving"] = save_every or 1, nodes.is_saved
    with (
        _validate.Briefly(),
        contextlib.closing(moments) if isinstance(moments, Ahead) else contextlib.nullcontext(),
        doubts as paused,
        divergence.to_the_end(),
        _named_lost_process(run),
        Saver(run.checkpoints, save_every, **saving) as saver,
        bar as advance,
    ):

        def handed_over(row: dict, model: Tree) -> Iterator[tuple[dict, Tree]]:
            if isinstance(moments, Ahead):
                moments.start()
            saver.pauses()
            with paused():  # the caller may train other runs meanwhile
                yield row, model
            saver.goes_on()

        if ahead:
            yield from handed_over(row, model)
        for moment, rates in _timed(moments, start, throughput):
            if isinstance(moment, Between):
                at = moment.place._asdict() | {"row": row["round"], "seconds": time.monotonic() - began}
                now = {"state": moment.state, "key": key, "ledger": sent, "between": at} | spending.saved
                saver.show(moment.place.round, now, between=moment.steps)
                if moment.place.round > counted:
                    advance(moment.place.round - counted, **moment.shown)
                counted = moment.place.round
                saver.goes_on()
                continue
            done, before, counted = moment.round - counted, row, moment.round
            if "traffic" in moment.metrics:
                traffic = moment.metrics["traffic"]
                if "answered" in moment.metrics and nodes.counts_unanswered:
                    traffic = traffic._replace(up=np.where(moment.metrics["answered"], traffic.up, 0))
                sent = ledger.add(sent, traffic)
            model = shown_of(moment.state)
            with _choices.using(choices):
                results = {name: float(value) for name, value in evaluate(model).items()}
            added_up = _accounts(moment, before, sent, began)
            for name in sorted(results.keys() & added_up.keys()):  # resuming reads these columns
                messages.warn(
                    messages.Notice,
                    f"record(evaluate): your metric {name!r} is in the column 'evaluate_{name}', since jfed records "
                    f"its own {name!r} for every run",
                    "Rename the metric in your `evaluate` function",
                )
                results[f"evaluate_{name}"] = results.pop(name)
            row = {"round": moment.round} | results | _totals(moment.metrics) | added_up | rates
            row |= spending.after(moment) | results
            divergence.see(moment, row, is_last=moment.round == rounds)
            if is_secret:
                row = {name: x for name, x in row.items() if name in results or not _is_of_examples(name)}
            divergence.keep(moment.round, moment.state, params, donated=donate)
            report.log(run, row)
            if write_log is not None:
                write_log()
            if track is not None and run.writer:
                track(row)
            if moment.round == rounds and run.writer:
                ledger.write(sent, run.folder)
                spending.write(run.folder, rounds)
            now = {"state": moment.state, "key": key, "ledger": sent} | spending.saved | nodes.to_save()
            saver.show(moment.round, now, must=save_last and moment.round == rounds)
            shown: dict[str, Any] = {name: row[name] for name in ("loss", "accuracy", *NAMED) if name in row}
            shown |= {"dropped": row["dropped"]} if row.get("dropped") else {}
            shown |= {"tokens/s": rates["tokens_per_second"]} if rates else {}
            shown |= {"MFU": f"{100 * rates['mfu']:.1f} %"} if "mfu" in rates else {}
            advance(done, **shown)
            yield from handed_over(row, model)


def fairness(run: report.Run, accuracies: Any, *, evaluated_on: str | None = None) -> dict[str, float]:
    """Plots how accuracy is distributed over clients, and returns its fairness measures for the summary.

    Args:
      run: the seed's run, whose folder gets the plot `clients.png` and the table `accuracy_by_client.csv`.
      accuracies: [N], between 0 and 1, as from `run.evaluate_clients`; NaN for a client without examples.
      evaluated_on: names the examples in the axis label, such as `"the client's test images"`.

    Returns:
      `{"clients_mean", "clients_worst_tenth", "clients_best_tenth", "clients_variance"}` of the accuracies in per cent;
      see `report.fairness`. `conclude` shows them.
    """
    xlabel = "accuracy, %" if evaluated_on is None else f"accuracy on {evaluated_on}, %"
    percent = 100 * np.asarray(accuracies, float)
    plot.plot_distribution(
        run.folder / "clients.png", percent, xlabel=xlabel, title="Clients", bins=np.linspace(0, 100, 21)
    )
    if run.writer:
        lines = [f"{i},{value:.5g}\n" for i, value in enumerate(percent) if np.isfinite(value)]
        (run.folder / "accuracy_by_client.csv").write_text("client,accuracy\n" + "".join(lines), encoding="utf-8")
    return {f"clients_{name}": value for name, value in report.fairness(percent).items()}


def _is_of_examples(column: str) -> bool:
    """Whether a column is computed from the clients' examples without noise."""
    return column.startswith("train_") or column in ("clipped", "mean_norm", "max_norm")


def _write_labels(folder: Path, population: Population | Source) -> None:
    """Writes `labels_by_client.csv`, with the columns `client`, `examples` and one for each class."""
    if population.size.shape[0] > _MOST_CLIENTS or not _processes.is_here(population.size):
        return
    size = np.asarray(population.size, np.int64)
    counts = _label_counts(population, size)
    table = [["client", "examples", *range(counts.shape[1])]]
    table += np.column_stack([np.arange(size.size), size, counts]).tolist()
    _files.write(folder / "labels_by_client.csv", "".join(",".join(map(str, line)) + "\n" for line in table))


def _label_counts(population: Population | Source, size: np.ndarray) -> np.ndarray:
    """Each client's examples of each class, [N, K]; K is 0 if there are no classes, or they are costly to count."""
    none = np.zeros((size.size, 0), np.int64)
    if isinstance(population, Source) or not isinstance(population.examples, Mapping) or size.sum() > _MOST_LABELS:
        return none
    y = population.examples.get("y")
    if (
        not isinstance(y, jax.Array | np.ndarray)
        or y.ndim != 1
        or y.dtype.kind not in "iu"
        or not _processes.is_here(y)
    ):
        return none
    y = np.asarray(y, np.int64)
    classes = int(y.max(initial=0)) + 1
    if classes > _MOST_CLASSES or np.any(np.asarray(population.start) + size > y.size):
        return none
    who, rows = owned_rows("record", Population(y, population.start, population.size))
    cells = (who * classes + y[rows])[y[rows] >= 0]  # a negative label is none
    return np.bincount(cells, minlength=size.size * classes).reshape(size.size, classes)


def _timed(moments: Iterator[Any], start: int, throughput: Throughput | None) -> Iterator[tuple[Any, dict]]:
    """Adds to each moment the rates of its rounds, if their work is known."""
    began = time.perf_counter()
    for moment in moments:
        if isinstance(moment, Between):
            yield moment, {}
            continue
        rates = {}
        if "rates" in moment.metrics:  # steps time themselves, without the checkpoints between them
            rates = dict(moment.metrics["rates"])
            if throughput is not None:
                rates |= throughput.rates(1, throughput.tokens / rates["tokens_per_second"]) if rates else {}
        elif throughput is not None:
            jax.block_until_ready((moment.state, moment.metrics))
            rates = throughput.rates(moment.round - start, time.perf_counter() - began)
        elif "trained_tokens" in moment.metrics:
            tokens = np.sum(np.asarray(jax.block_until_ready(moment).metrics["trained_tokens"]), dtype=float)
            rates = {"tokens_per_second": float(tokens) / (time.perf_counter() - began)}
        yield moment, rates
        start, began = moment.round, time.perf_counter()


def _accounts(moment: Moment, before: dict[str, Any], sent: ledger.Ledger, began: float) -> dict[str, Any]:
    """The columns that add up over a run; `began` is when it would have begun without a break."""
    return {
        "round": moment.round,
        "bytes_up": int(sent.up.sum()),
        "bytes_down": int(sent.down.sum()),
        "seconds": round(time.monotonic() - began, 3),
    } | _simulated(moment.metrics, before)


def _simulated(metrics: dict, before: dict[str, Any]) -> dict[str, float]:
    """Simulated time and energy, payments, and bytes between edges and cloud, since the run began."""
    new = {}
    if "seconds" in metrics:
        new["simulated_seconds"] = float(np.sum(metrics["seconds"], dtype=float))
    if hasattr(metrics.get("joules"), "_asdict"):  # of `clocked`
        causes = {
            name: float(np.sum(x, dtype=float)) for name, x in metrics["joules"]._asdict().items() if name != "ids"
        }
        new |= {"joules": sum(causes.values())} | {f"joules_{name}": value for name, value in causes.items()}
    for name in ("paid", "gradient_calls", "trained_tokens", "cloud_bytes_up", "cloud_bytes_down"):
        if name in metrics:
            new[name] = float(np.sum(metrics[name], dtype=float))
    if before["round"] == 0:
        return new
    # The rows of an older run folder may lack a column; it then stays out.
    return {name: before[name] + value for name, value in new.items() if before.get(name) is not None}


@contextlib.contextmanager
def _named_lost_process(run: report.Run) -> Iterator[None]:
    """Turns errors caused by the end of another process into one that names the cause and the cure."""
    try:
        yield
    except (RuntimeError, ValueError, OSError) as error:
        if _processes.count() == 1 or not mesh.lost_process(error):
            raise
        done = checkpoint.latest(run.checkpoints)
        raise ConnectionError(
            f"record({run.folder}): process {_processes.index()} has lost contact with another process of this run "
            f"({str(error).splitlines()[0]}). Start all processes again with --resume or resume=True, and the run will "
            f"continue from round {done or 0}."
        ) from error


def _totals(metrics: dict) -> dict[str, Any]:
    """Sums the metrics of the rounds since the previous row, on the host."""
    last = {"train_loss": float(np.asarray(metrics["loss"])[-1])} if "loss" in metrics else {}
    for name in ("clusters", "mean_norm", "max_norm", "clipping_norm", "clipped"):  # of CFL, and of a budget
        if name in metrics and np.ndim(metrics[name]) == 1:
            last[name] = float(np.asarray(metrics[name])[-1])
    for group, prefix in {"terms": "train", "server": "server"}.items():
        if isinstance(metrics.get(group), dict):
            last |= {
                f"{prefix}_{name}": float(x[-1])
                for name, x in jax.device_get(metrics[group]).items()
                if np.ndim(x) == 1
            }
    is_clocked = hasattr(metrics.get("joules"), "_asdict")  # else these names are a method's own
    summed = [name for name in SUMMED if name in metrics and (is_clocked or name not in OF_CLOCKS)]
    return last | {name: int(np.asarray(metrics[name]).sum()) for name in summed}
