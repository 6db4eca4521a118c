"""The comparison of a paper: methods in several settings over several seeds, tuned, recorded and resumable.

A call goes through these modules in turn: `_data` reads, `_cells` makes a `Cell` of each method in each setting,
`_checks` traces them, `_changes` holds them against the folder, `_grids` tunes, and `_training` trains by `record`.
"""

import collections
import contextlib
import dataclasses
import inspect
import os
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from jfed import _validate, declare, messages, report
from jfed._distributed import _processes
from jfed._storage import _files
from jfed.core import Tree
from jfed.experiment import _released, protocols
from jfed.experiment.cell import Cell
from jfed.experiment.folder import _folder, _repeat, _stamped
from jfed.experiment.options import OPTIONS, names, table
from jfed.experiment.plan import (
    _alone,
    _by_name,
    _cells,
    _contents,
    _data,
    _design,
    _following,
    _metrics,
    _models,
    _problem,
)
from jfed.experiment.plan._by_name import Values
from jfed.experiment.training import _jobs, _running
from jfed.experiment.training._beginning import in_folder
from jfed.experiment.training._training import Goal
from jfed.report._numbers import known_order
from jfed.report._orders import OF_ATTACKS, base_of
from jfed.run.client_state import parsed

_ORDERS = {min: min, max: max, "min": min, "max": max}


def compare(
    methods: Sequence[Any] | Mapping[str, Any],
    model: Any = None,
    train: Tree = None,
    test: Tree = None,
    *,
    rounds: int | None = None,
    seeds: int | None = None,
    settings: Mapping[str, Any] | None = None,
    tune: Mapping[str, Sequence[Any]] | None = None,
    grid: Mapping[str, Sequence[Any]] | None = None,
    metric: str | Callable | None = None,
    last: float = 1,
    out: str | os.PathLike | report.Run | None = None,
    resume: bool = False,
    track: str | None = None,
    job: int | Mapping[str, int | str] | None = None,
    order: Callable | Mapping[str, Callable] | None = None,
    keep_models: bool | None = None,
    data_name: str | None = None,
    protocol: str | protocols.Protocol | None = None,
    result: protocols.Result | None = None,
    client_state: str | None = None,
    **values: Any,
) -> report.Comparison:
    """Trains methods in several settings over several seeds, and returns their curves, figure and table.

    All methods of a seed have the same clients, initial model and keys, so that they draw the same cohorts and batches.
    Seed `i` splits `jax.random.key(i)` into the keys of model and rounds, as in `sweep`.

    The options are listed below. Any other value, such as `mu=0.1`, goes to the methods that take it. A method has the
    usual values that it declares (`jfed.declare`). All methods must take a shared `uplink`, `aggregator`, `summed_as`
    or `server`, so let your function pass `**options` on to `algorithms.federated`.

    `compare` passes arguments by name: `lambda work, num_clients, mu: ...` for a method, `lambda loss, learning_rate:
    ...` for the work, `lambda work: ...` for the sampler, and `lambda algorithm, state, examples, population: {name:
    number}` to evaluate. The sampler takes its steps from `work`, so change batches and epochs there and not inside a
    method. If a function declares nothing, a `learning_rate` or `momentum` for which it has a default is its server's.

    Processes that `jfed.cluster.join` has joined all call it alike. Each takes the next run that no other has, and
    trains it on its own devices.

    If a function has an argument with the name of an option of the recipe, such as `decay` or `precision`, or with the
    name `epsilon`, `attack`, `seed`, `strict`, that of an argument from `job` on, or of an option from `split` to
    `horizon` or from `clock` to `stage_rounds`, only such functions get a shared value of that name.
    To give it to another method too, write it after that method's name: `"fedavg:decay=0.998"`.

    A `problem`, a name or a `problems.Problem`, replaces model and test set by an objective in float64. Methods may
    take its `constants`. The metric is f(x) - f*, and all seeds have the partition of the first.

    A `protocol` replaces the defaults above. The usual values of a method come before it, so FedRep keeps its epoch for
    the head, and all that you give comes before both.

    `standardise` computes its mean and deviation once for all seeds, so they include the rows of `train` that a share
    such as `test=0.2` holds out later. Test examples that you give, and those of images and tables, never count.

    Args:
      methods: a list, or a dict by label. Each is a name of `algorithms` or `gossip`, such as `"fedprox:mu=0.1"`;
        `"file.py:function"`; a function that returns an `Algorithm`; or a dict of its own values, such as
        `{"method": "fedadam", "tune": {"server_rate": [0.01, 0.1]}}`. Under `"settings"` it may have dicts of
        values that hold in one setting only, by the setting's label; None leaves a setting out.
      model: a `models.Model`, or the name of one, such as `"mlp:64"` or `"resnet18:norm=batch"`, sized for the data.
        A PyTorch module or class is converted, as are a `Dataset` for `train` or `test` and a criterion for `loss`.
        None is the model of the protocol if it has one for the data, or else a small one for vectors or for text.
      train: examples, which are partitioned anew for each seed, a `Population`, which stays fixed, or a function from
        the number of a seed to its `Population`. Or the name of a data set, the path of a table or of images, or the
        result of `data.read_table` or `data.read_images`; the arguments of these readers are then values too, and
        `task` is "classification" or "regression". A model by name sees the bytes of images as [0, 1], and a
        `models.Model` gets the bytes. `partition` or `num_clients` pools the clients of a file, and draws new ones.
        A graph, as `graphs.read` takes it, has the defaults `protocols.FOR_GRAPHS`, and adds `local_only`.
      test: examples; a `Population` of the same clients; a share of each client's examples to hold out, such as 0.2;
        or the path of a second table. With a `Population` or a share, methods are tested with their personal or adapted
        models. None takes the test part of the data, or else holds out a fifth, the same for all methods and seeds.
      rounds: of each run; by default those of the protocol, or else 100.
      seeds: runs of each method in each setting; by default 3, or as many as the seed of a `job` needs.
      settings: lists of values, run in all combinations, such as `{"epochs": [1, 5]}`; or dicts of values by
        label. They may also replace `model`, `train`, `test`, `rounds`, `tune` and `grid`.
      tune: lists of values. In each setting a method tries all combinations of those that it takes, with the clients
        of seed 0, and keeps the one that ends best on validation data. It never sees the test examples. For that, all
        seeds hold out the same examples if `test` is a share. Floats run side by side in one program.
      grid: lists of values, for papers that show a whole grid or choose on the test set. After tuning, which takes
        the first of each list, all combinations run with all seeds, floats side by side. `result.grid(method)` has
        their evaluations, bytes and simulated seconds. Figure and table show one of them, and the caption says so.
      metric: the one to tune by and to show; by default "accuracy", and "rmse" for a regression. It may be a name of
        `metrics.NAMED`, such as "auc"; a function of labels and predictions, as in `metrics.of`; or a result over
        named test sets, such as "worst_accuracy".
      last: the number, or the share, of evaluations whose mean is the result of a run.
      out: the folder; by default a new one under `runs/`.
      resume: continues the comparison in `out` to the same bits, and adds methods, settings, seeds and rounds. The
        result also has the finished methods of earlier calls. A method that computes something else than its runs did
        is refused.
      track: `"tensorboard"`, `"wandb"` or `"mlflow"`, which is sent the rows of each run.
      job: trains only some runs, in a folder that other jobs may use at the same time: one by its number, which counts
        the seeds first, or those with `{"seed": 2}`, `{"method": "fedavg"}`, `{"setting": ...}` or `{"cell": 0}`, by
        label or number. `seed=2` is short for the first. It implies `resume`.
      order: `min` if less of the metric is better, `max` if more is, or a dict of these by metric. By default it is
        what `declare.metrics` has declared, or what the name of a common metric tells.
      keep_models: True keeps the final models, for `experiment.load_model`, and the last checkpoint, from which more
        rounds continue. By default a checkpoint of at most 64 MB is kept; False keeps none.
      data_name: of the data set, for the caption.
      protocol: the clients, test examples, recipe, model and kind of result of a paper: "pfllib", "moon",
        "fl_simulator", "fedntd", "fedproto", "heterofl"; for graphs "openfgl", "fedpub", "fedgcn"; or an
        `experiment.protocols.Protocol`. `jfed list protocols` shows their values, and how they differ from their
        sources. If personal models are tested on clients' own examples, it adds the method `local_only`.
      result: "best" makes each run's best evaluation its result, which is chosen on the test examples; tuning and grids
        still decide by the end of a run. By default it is "last", unless the protocol says otherwise and `last` is 1.
        "validation" takes the evaluation that is best on validation data, on which no client trains.
      client_state: where the states of clients are, as in `run.init`: "device", "sharded", "host" or "disk". By default
        it is the first of these that has room. Elsewhere than on the device, the values of `tune` and `grid` run one
        after another.
      **values: the other options, and the arguments of methods. `strict=True` makes a warning that puts a result in
        doubt an error; otherwise the folder keeps it, and its tables show it. `accept_changes=True` continues runs
        whose values, data or functions have changed, and records that in the folder and the caption.

    Returns:
      The results of all methods in the folder. After a job, `result.finished` tells whether all runs are done.

    >>> import tempfile
    >>> from jfed import data
    >>> train, test, _ = data.heart()
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     result = compare(["fedavg"], "logistic_regression", train, test, rounds=2, seeds=1, out=folder)
    >>> result["fedavg"]["accuracy"].shape  # seeds, evaluations
    (1, 2)
    """
    rounds, seeds, last = (_by_name.meant("", number) for number in (rounds, seeds, last))
    _check_arguments(seeds, last, resume, out)
    shared = {"model": model, "test": test, "rounds": rounds, "tune": tune or {}, "grid": grid or {}} | values
    with messages.collected() as doubts:
        design = _design.design(methods, settings, shared)
    options: Values = {"job": job, "order": order, "keep_models": keep_models, "data_name": data_name}
    options |= {"protocol": protocol, "result": result, "client_state": client_state}
    options |= {name: values[name] for name in names("call") if name in values}
    design, options = _design.with_options(design, options, _data.reader_options(train))
    options |= {"train": train, "settings": settings, "seeds": seeds, "metric": metric, "last": last}
    doubts += messages.doubts_of((train, test))
    precision = _problem.in_float64() if design.has_problem else contextlib.nullcontext()
    with precision, _strictly(doubts) if _is_on(options, "strict") else contextlib.nullcontext():
        return _compared(design, options | {"out": out, "resume": resume, "track": track}, doubts)


compare.__doc__ = f"{inspect.cleandoc(compare.__doc__ or '')}\n\n{table()}"


def _compared(design: _design.Design, options: Values, doubts: list[messages.Doubt]) -> report.Comparison:
    """Resolves, checks, opens, trains and gathers; `options` are those of the call and of its reader."""
    job, out = _jobs.of_options(options.get("job"), options.get("seed")), options["out"]
    if job is not None and out is None:
        raise ValueError(
            f"compare(job={job}): a job trains a part of a comparison; give the folder that all jobs share as `out`, "
            "or give `seeds`, their number, to train them all."
        )

    folder = out.folder if isinstance(out, report.Run) else None if out is None else _files.stored(out)
    resumes = options["resume"] or job is not None or isinstance(out, report.Run)
    if resumes and folder is not None and "words" in _data.reader_options(options["train"]):
        options = _released.with_categories(options, folder)
    followed = protocols.named(options["protocol"]) if "protocol" in options else None
    with messages.collected() as of_cells:
        design, cells, examples = _resolved(design, options, followed)
        goal, orders = _goal(cells, options, followed)
    cells = [dataclasses.replace(cell, orders=orders) for cell in cells]
    seeds = _jobs.number_of_seeds(job, options["seeds"])
    shared = collections.ChainMap(*design.settings.values(), design.shared)
    chosen = _jobs.chosen(job, cells, seeds)
    with _processes.apart():
        _check_storage(folder, job, goal)
        tasks = _running.tasks(folder if resumes else None, cells, chosen, goal, examples, shared)
    with messages.collected() as of_goal:
        _show_guessed_order(cells, goal, orders)

    call = _running.Call(
        cells=cells,
        tasks=tasks,
        seeds=seeds,
        goal=goal,
        orders={name: order.__name__ for name, order in orders.items()},
        is_job=job is not None,
        doubts=doubts + of_cells + of_goal,
        accepts_changes=_is_on(options, "accept_changes"),
    )
    if isinstance(out, report.Run):
        whole = out
    else:
        plain = {name: x for name, x in design.shared.items() if isinstance(x, str | int | float) and name != "target"}
        plain |= {} if followed is None else {"protocol": followed.name}
        whole = _running.opened(folder, plain, resume=resumes, track=options["track"])
    whole, is_first = _running.shared(whole), _processes.index() == 0
    with _processes.apart():
        plans, runs, relabelled = _running.registered(whole, call)
    if is_first and not isinstance(out, report.Run):
        saved = {name: x for name, x in options.items() if name not in names(saved=False)}
        arguments = design.shared | saved | {"seeds": seeds, "metric": options["metric"] or goal.metric}
        arguments |= {"order": dict(call.orders)} if "order" in options else {}
        with _folder.locked(whole.folder):
            _folder.set_config(whole.folder, whole.config | {"rounds": design.shared["rounds"]})
            _repeat.save(whole.folder, arguments, design.as_given, relabelled, is_job=call.is_job)
            report.save(whole, **({"rules": examples.rules} if examples.rules else {}))
            report.save(whole, **({"data": _contents.contents(examples)} if examples.kind != "arrays" else {}))
    if is_first and any(cell.threat for cell in cells):
        with _folder.locked(whole.folder, "+files"):
            _stamped.draw(cells, whole.folder)
    if is_first:
        _alone.hint(design, cells, [task.tested for task in tasks.values()], whole.folder)
    with _processes.apart():
        _running.run(whole, call, plans, runs)
    return _running.gathered(whole, call)


def _resolved(
    design: _design.Design, options: Values, protocol: protocols.Protocol | None
) -> tuple[_design.Design, list[Cell], _data.Data]:
    """Reads the data and makes the cells; the design gains its rounds, and the baseline that a protocol adds."""
    if design.shared["rounds"] is None:
        rounds = ({} if protocol is None else protocol.values).get("rounds", OPTIONS["rounds"].default)
        design = design._replace(shared=design.shared | {"rounds": rounds})
    if design.has_problem:
        _problem.check_call(options)
        options = options | {"for_problem": True}
    examples = _following.read(protocol, options["train"], design.shared["test"], options)
    if examples.kind != "arrays":
        messages.note(_contents.text(examples.name, _contents.contents(examples)))
    validates = _kind_of_result(options.get("result"), options["last"], protocol) == "validation"
    design = _design.with_each_held_out(design, examples)._replace(metric=options["metric"], validates=validates)
    posed: dict = {}
    cells = _cells.cells(design, examples, protocol, posed)
    if any(cell.following for cell in cells) and (with_alone := _alone.added(design, cells)) is not None:
        design, cells = with_alone, _cells.cells(with_alone, examples, protocol, posed)
    _models.note_bytes([(cell.model, cell.clients.train) for cell in cells])
    return design, cells, examples


def _goal(
    cells: Sequence[Cell], options: Values, protocol: protocols.Protocol | None
) -> tuple[Goal, dict[str, Callable]]:
    """What the comparison is decided by, and the orders of metrics that are declared or given."""
    usual = _problem.metric_of(cells[0].problem) if cells[0].problem else "rmse" if cells[0].regression else "accuracy"
    metric = _metrics.name_of(options["metric"]) or usual
    orders = _orders(cells, metric, options.get("order"))
    if any(cell.clients.stages for cell in cells):
        if options.get("result", "last") != "last" or options["last"] != 1:
            raise ValueError("compare: the result of stages is that of their end. Leave out `result` and `last`.")
        protocol = None
    goal = Goal(
        metric=metric,
        last=options["last"],
        order=orders.get(metric, known_order(base_of(metric) if cells[0].clients.scenario else metric)),
        keep_models=options.get("keep_models"),
        result=_kind_of_result(options.get("result"), options["last"], protocol),
        client_state=str(options.get("client_state", "auto")),
    )
    return goal, orders


def _is_on(options: Values, name: str) -> bool:
    value = _by_name.meant(name, options.get(name, False), False)
    _validate.flags("compare", **{name: value})
    return bool(value)


@contextlib.contextmanager
def _strictly(earlier: Sequence[messages.Doubt]) -> Iterator[None]:
    """Raises the first of some doubts, and any that a block has."""
    if earlier:
        raise getattr(messages, earlier[0].category)(earlier[0].text)
    with warnings.catch_warnings():
        messages.strict()
        yield


def _check_arguments(seeds: int | None, last: float, resume: bool, out: Any) -> None:
    if seeds is not None:
        _validate.at_least_one("compare", "seeds", seeds, "it is their number, and they count from 0")
    if not (isinstance(last, float) and 0 < last < 1):
        _validate.at_least_one("compare", "last", last, "give a number of evaluations, or a share such as 0.25")
    if isinstance(resume, str):
        _validate.flags("compare", resume=resume)
    if resume and out is None:
        raise ValueError("compare(resume=True, out=None): there is nothing to resume; give the folder as `out`.")


def _check_storage(folder: Path | None, job: Any, goal: Goal) -> None:
    parsed("compare", goal.client_state)
    if folder is not None and _files.in_bucket(folder):
        in_folder(goal.client_state, folder)
        if job is not None:
            cure = "jobs lock files, so give a folder that they share, or start the tasks of one job without `job`"
            _files.require_disk(folder, f"compare(job={job})", cure)


def _kind_of_result(given: Any, last: float, protocol: protocols.Protocol | None) -> str:
    if given is None:
        return protocol.result if protocol is not None and last == 1 else "last"
    if given not in ("last", "best", "validation"):
        raise ValueError(f"compare(result={given!r}): choose last or best, or validation.")
    if given != "last" and last != 1:
        raise ValueError(
            f"compare(result={given!r}, last={last}): the best round is one evaluation; leave one of them out."
        )
    return str(given)


def _orders(cells: Sequence[Cell], metric: str, given: Any) -> dict[str, Callable]:
    """`min` or `max` for each metric whose function declares it, or for which it is given."""
    found: dict[str, Callable] = {}
    for cell in cells:
        found |= {} if cell.threat is None else OF_ATTACKS
        found |= {name: one.order for name, one in cell.scored.metrics.items() if one.order is not None}
        for function in (cell.evaluate or cell.values["metrics"], cell.summarise):
            found |= declare.orders_of(function)
    named: Values = dict(given) if isinstance(given, Mapping) else {} if given is None else {metric: given}
    for name, order in named.items():
        if order not in list(_ORDERS):
            raise ValueError(f"compare(order={order!r}): give min if less of {name} is better, or max if more is.")
        found[name] = _ORDERS[order]
    stated = found.get(metric, found.get(base_of(metric)))
    if stated is not None and any(cell.clients.scenario for cell in cells):
        found = {metric: stated, base_of(metric): stated} | found
    return found


def _show_guessed_order(cells: Sequence[Cell], goal: Goal, stated: Mapping[str, Callable]) -> None:
    decides = any(cell.tune or cell.target is not None or (cell.grid and not cell.pick) for cell in cells)
    decides = decides or goal.result == "validation"
    has_own_metrics = any(cell.given & {"metrics", "evaluate"} or cell.scored.metrics for cell in cells)
    if decides and has_own_metrics and goal.order is not None and goal.metric not in (*stated, "accuracy", "loss"):
        messages.note(f"By its name, {goal.metric} has order={goal.order.__name__}. Give `order` if that is wrong.")
    if goal.order is None and decides:
        messages.warn(
            messages.DoubtfulComparison,
            f"compare(metric={goal.metric!r}): more of it is taken to be better",
            "Give order=max if that is right, or order=min",
        )
