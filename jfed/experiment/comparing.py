"""The comparison of a paper: methods in several settings over several seeds, tuned, recorded and resumable.

A call goes through these steps in turn: `plan/` makes a `Cell` of each method in each setting, on a workload from
`_workloads/`; `training/_checks` traces them; `folder/` holds them against the runs that it has; and `training/` tunes
and trains by `record`.
"""

import collections
import contextlib
import dataclasses
import inspect
import os
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from jfed import messages, report
from jfed._base import _tracing, _validate
from jfed._distributed import _processes
from jfed._host import _interrupts, _machine, _stopwatch
from jfed._programs import _executables
from jfed._storage import _files
from jfed._training import _choices
from jfed.core import Tree
from jfed.experiment import _by_name, _words, kept, protocols
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.choice import Workloads
from jfed.experiment._workloads.data import encoding
from jfed.experiment._workloads.text import reading as corpora
from jfed.experiment.cell import Cell
from jfed.experiment.folder import (
    _code,
    _config,
    _folder,
    _identity,
    _repeat,
    _repetition,
    _set_aside,
    _stamped,
    _target,
)
from jfed.experiment.options import names, table
from jfed.experiment.plan import _accumulation, _goal, _local_only, _planning, _routing
from jfed.experiment.plan._design import Design
from jfed.experiment.training import _checks, _debugging, _dry_run, _jobs, _registering, _running, _tasks, _verdict
from jfed.experiment.training._beginning import in_folder
from jfed.experiment.training._resuming import Goal
from jfed.report import _doubts
from jfed.run.client_state import parsed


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
    trains it on its own devices. With `together=True`, all train each run of a strategy.

    A value that you give to one method reaches its argument of that name. If a function has an argument with the name
    of an option such as `decay`, `attack` or `protocol`, only such functions get a shared value of that name, which is
    refused if other methods would then run without the option. So give it to each method that needs it, as in
    `"fedavg:decay=0.998"`. Options such as `rounds`, `epochs`, `model` and `uplink` go to all functions that name them.

    A `problem`, a name or a `problems.Problem`, replaces model and test set by an objective in float64. Methods may
    take its `constants`. The metric is f(x) - f*, and all seeds have the partition of the first.

    A `protocol` replaces the defaults above. The usual values of a method come before it, so FedRep keeps its epoch for
    the head, and all that you give comes before both.

    `standardise` computes its mean and deviation once for all seeds, so they include the rows of `train` that a share
    such as `test=0.2` holds out later. Test examples that you give, and those of images and tables, never count. Nor
    do the rows of the clients that seed 0 holds out or forgets.

    A process locks a run while it trains it, so the same call with `resume` can start on several nodes, which then
    share the runs. With a `grid`, the job of the last seed picks the setting, and a killed job repeats its seed. A job
    of one seed without `seeds` assumes at least 3. If a method has an argument `seed`, as FetchSGD does, the option
    `seed` is that argument; give `job={"seed": 2}` instead.

    While versions and machine stay the same, `resume` also compares the traced program of your own code, and so notices
    a change in a file that it reads. For a list of floats in `tune` or `grid`, it traces only the first value.
    `accept_changes` keeps the finished runs. It cannot accept fewer rounds, other lists to tune, other shapes of the
    model or the state, or any change of a run with a privacy budget.

    If `train` is a function of the seed, the examples of seed 0 decide the classes.

    A method that names `uplink`, `downlink`, `compressor`, `aggregator` or `server` gets a string such as "quantize:4"
    as it is or, if the call then fails, the object that the string names. `standardise`, `precision` and `remat` wrap
    the model, so they are refused beside a `loss` of your own, and are varied by `settings` and not by `tune`.

    Rounds reuse the memory of a state of 64 MB or more. With an `evaluate` of your own, which may keep states, they
    reuse only that of a state of more than a quarter of the memory.

    Args:
      methods: a list, or a dict by label. Each is a name of `algorithms` or `gossip`, such as `"fedprox:mu=0.1"`;
        `"file.py:function"`; a function that returns an `Algorithm`; or a dict of its own values, such as
        `{"method": "fedadam", "tune": {"server_rate": [0.01, 0.1]}}`. Under `"settings"` it may have dicts of
        values that hold in one setting only, by the setting's label; None leaves a setting out.
      model: a `models.Model`, or the name of one, such as `"mlp:64"` or `"resnet18:norm=batch"`, sized for the data.
        A PyTorch module or class is converted, as are a `Dataset` for `train` or `test` and a criterion for `loss`.
        The result of `experiment.load_model` is a model with `start_from`.
        None is the model of the protocol if it has one for the data, or else a small one for vectors or for text.
      train: examples, which are partitioned anew for each seed, a `Population`, which stays fixed, or a function from
        the number of a seed to its `Population`. Or the name of a data set, the path of a table or of images, or the
        result of `data.read_table` or `data.read_images`; the arguments of these readers are then values too, and
        `task` is "classification" or "regression". A model by name sees the bytes of images as [0, 1], and a
        `models.Model` gets the bytes. `partition` or `num_clients` pools the clients of a file, and draws new ones.
        A folder of tables, or a dict of them by name, has a client for each file; with `id`, a party for each.
        A graph, as `graphs.read` takes it, has the defaults `protocols.FOR_GRAPHS`, and adds `local_only`.
      test: examples; a `Population` of the same clients; a share of each client's examples to hold out, such as 0.2;
        or a second table, or one for each site. With a `Population`, a share, or a table that names the clients,
        methods are tested with their personal or adapted models. None takes the test part of the data, or else holds
        out a fifth, the same for all methods and seeds.
      rounds: of each run; by default those of the protocol, or else 100.
      seeds: runs of each method in each setting; by default 3, or as many as the seed of a `job` needs.
      settings: lists of values, run in all combinations, such as `{"epochs": [1, 5]}`; dicts of values by label;
        or both, which runs each of the latter with all combinations. They may also replace `model`, `train` with the
        options of its reader, `test`, `rounds`, `tune` and `grid`. Cells that differ only in a value that their method
        does not take are trained once.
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
        result also has the finished methods of earlier calls. A method whose values, data or source differ from
        those of its runs is refused; `retrain_changed=True` sets these runs aside, and trains it anew.
      track: `"tensorboard"`, `"wandb"` or `"mlflow"`, which is sent the rows of each run.
      job: trains only some runs, in a folder that other jobs may use at the same time: one by its number, which counts
        the seeds first, or those with `{"seed": 2}`, `{"method": "fedavg"}`, `{"setting": ...}` or `{"cell": 0}`, by
        label or number. `seed=2` is short for the first. It implies `resume`.
      order: `min` if less of the metric is better, `max` if more is, or a dict of these by metric. By default it is
        what `declare.metrics` has declared, or what the name of a common metric tells.
      keep_models: by default a run keeps its global model, those of its clients up to 1 GB, and a checkpoint of at most
        64 MB, from which more rounds continue. True keeps all of any size, and under differential privacy implies
        `secret`; False keeps none.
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
      With `debug` or `dry_run` it is None.

    >>> import tempfile
    >>> from jfed import data
    >>> train, test, _ = data.heart()
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     result = compare(["fedavg"], "logistic_regression", train, test, rounds=2, seeds=1, out=folder)
    >>> result["fedavg"]["accuracy"].shape  # seeds, evaluations
    (1, 2)
    """
    rounds, seeds, last = (_by_name.meant("", number) for number in (rounds, seeds, last))
    _check_arguments(seeds, last, resume)
    if isinstance(model, kept._Loaded) and hasattr(model, "start"):
        model, values = model.model, {"start_from": model.start} | values
    elif isinstance(model, tuple) and not hasattr(model, "init") and len(model) == 2 and hasattr(model[0], "init"):
        model, values = model[0], {"start_from": model[1]} | values
    train, test = corpora.listed(train), corpora.listed(test)
    shared = {"model": model, "test": test, "rounds": rounds, "tune": tune or {}, "grid": grid or {}} | values
    options: Values = {"job": job, "order": order, "keep_models": keep_models, "data_name": data_name}
    options |= {"protocol": protocol, "result": result, "client_state": client_state}
    options |= {name: values[name] for name in names("call") if name in values}
    with messages.collected() as doubts:
        design, options = _planning.designed(methods, settings, shared, train, options)
        corpora.refuse_shards(design.sources(None))
    options |= {"settings": settings, "seeds": seeds, "metric": metric, "last": last}
    options |= {"out": out, "resume": resume, "track": track}
    design, options = _for_sites(design, options)
    doubts += messages.doubts_of((train, test))
    with _validate.Briefly(), _strictly(doubts) if _is_on(options, "strict") else contextlib.nullcontext():
        job = _jobs.of_options(options.get("job"), options.get("seed"))
        target = _target.target(options, job, retrains=_is_on(options, "retrain_changed"))
        options = _with_patience(design, options)
        is_dry = _dry_run.is_asked(options.get("dry_run"))
        if target.resumes and target.folder is not None:
            _set_aside.check_rules(target.folder, retrains=_is_on(options, "retrain_changed"))
        followed = protocols.named(options["protocol"]) if "protocol" in options else None
        validates = _goal.kind_of_result(options.get("result"), last, followed) == "validation"
        resumed = target.folder if target.resumes and not _is_on(options, "retrain_changed") else None
        with _serving(design, options, target) as sites:
            workloads = _planning.workloads_of(
                design, options, resumed, validates=validates, is_dry=is_dry, sites=sites
            )
            absent = _tracing.changed(absent=_dry_run.accelerator_of(options.get("dry_run")))
            with workloads.context(), _stopwatch.running(), _executables.reused(), _machine.old_garbage_kept():
                with _choices.using(target.choices()), absent:
                    return _compared(design, options, workloads, target, doubts)


compare.__doc__ = f"{inspect.cleandoc(compare.__doc__ or '')}\n\n{table()}"


def _compared(
    design: Design, options: Values, workloads: Workloads, target: _target.Target, doubts: list[messages.Doubt]
) -> report.Comparison:
    """Plans, checks, opens, trains and gathers; `options` are those of the call and of its reader."""
    (folder, resumes, job), out = target[:3], options["out"]
    with messages.collected() as of_cells, _stopwatch.doing("reading"):
        design, cells = _planning.planned(design, options, workloads)
        goal, orders = _goal.of(cells, options, workloads.protocol)
    _verdict.check_planned(of_cells, may_diverge=_is_on(options, "may_diverge"))
    cells = [dataclasses.replace(cell, orders=orders) for cell in cells]
    seeds = _jobs.number_of_seeds(job, options["seeds"])
    if workloads.sites is not None:
        workloads.sites.planned(cells, seeds)
    if target.only_plans:
        return cast(report.Comparison, None)
    if _dry_run.is_asked(options.get("dry_run")):
        _dry_run.show(cells)
        return cast(report.Comparison, None)
    if _is_on(options, "debug"):
        _debugging.debug(cells)
        return cast(report.Comparison, None)
    shared = collections.ChainMap(*design.settings.values(), design.shared)
    chosen = _jobs.chosen(job, cells, seeds)
    with _processes.apart():
        _check_storage(folder, job, goal)
        is_former = resumes and folder is not None and _set_aside.has_former_runs(folder)
        tasks = _tasks.tasks(folder if resumes and not is_former else None, cells, chosen, goal, shared)
        if folder is not None and not is_former and _is_on(options, "retrain_changed"):
            changed = _registering.set_aside(folder, tasks, goal)
            tasks |= _tasks.tasks(folder, cells, {place: chosen[place] for place in changed}, goal, shared)
    for task in tasks.values():
        _verdict.check_options(task.cell, task.events)
    if folder is None or is_former or not (folder / "cells.json").exists():  # else it may have earlier methods
        _checks.check_columns(target.columns, cells, [task.traced for task in tasks.values()])
    if target.repeats is not None:
        _repetition.check_cells(target.repeats, [task.description for task in tasks.values()])
    with messages.collected() as of_goal:
        _goal.show_guessed_order(cells, goal, orders)
    if folder is not None and is_former:
        _processes.by_first("former rules", lambda: _set_aside.move_all(folder))

    call = _tasks.Call(
        cells=cells,
        tasks=tasks,
        seeds=seeds,
        goal=goal,
        orders={name: order.__name__ for name, order in orders.items()},
        is_job=job is not None,
        doubts=doubts + of_cells + of_goal,
        accepts_changes=_is_on(options, "accept_changes"),
        words=_words.of_labels(design),
        settings=design.settings,
        reuses=target.reuses,
        lists_only_own=target.is_experiment,
        shared=shared.keys(),
    )
    if isinstance(out, report.Run):
        whole = out
    else:
        plain = {name: x for name, x in design.shared.items() if isinstance(x, str | int | float) and name != "target"}
        plain |= {} if workloads.protocol is None else {"protocol": workloads.protocol.name}
        whole = _registering.opened(folder, plain, resume=resumes, track=options["track"])
    whole, is_first = _registering.shared(whole), _processes.index() == 0
    if is_first:
        _choices.record(whole.folder, _choices.current())
    with _processes.apart():
        plans, runs, relabelled = _registering.registered(whole, call)
    if is_first and not isinstance(out, report.Run):
        saved = {name: x for name, x in options.items() if name not in (*names(saved=False), "test")}
        arguments = _accumulation.to_repeat(design) | saved
        arguments |= {"seeds": seeds, "metric": options["metric"] or goal.metric}
        arguments |= {"order": dict(call.orders)} if "order" in options else {}
        with _folder.locked(whole.folder):
            _folder.set_config(whole.folder, whole.config | {"rounds": design.shared["rounds"]})
            if target.is_experiment:
                (whole.folder / _config.FILE).unlink(missing_ok=True)  # the call has all its methods
            code = _code.keep(whole.folder, [arguments, design.as_given], _source_files(cells))
            _repeat.save(whole.folder, arguments, design.as_given, relabelled, is_job=call.is_job, code=code)
            _save_data(whole, runs, call, design, workloads)
    if is_first and any(cell.threat for cell in cells):
        with _folder.locked(whole.folder, "+files"):
            _stamped.draw(cells, whole.folder)
    if is_first:
        _local_only.hint(design, cells, [task.traced.tested for task in tasks.values()], whole.folder)
    advice = "" if isinstance(out, report.Run) else f"To continue, give out={str(whole.folder)!r} and resume=True."
    with _interrupts.in_one_line(advice):
        _running.run(whole, call, plans, runs)
    for place, run in runs.items() if workloads.sites is not None else ():
        with _doubts.kept(run.folder, writer=run.writer):
            workloads.sites.deliver(cells[place], run.folder, seeds)
    with _stopwatch.doing("saving"):
        result = _running.gathered(whole, call)
    _verdict.check_trained(result, call, runs, may_diverge=_is_on(options, "may_diverge"))
    return result


def _for_sites(design: Design, options: Values) -> tuple[Design, Values]:
    """Lets a deployed study test at each site, keep its models for them, and resume whenever its server starts."""
    if "listen" not in options:
        if odd := options.keys() & {"credentials", "timeout"}:
            raise ValueError(
                f"compare({min(odd)}=...): this option applies only to a deployed study, which trains with remote "
                f"sites. Give listen=HOST:PORT too, or leave {min(odd)} out."
            )
        return design, options
    has_folder = (options["out"].folder if isinstance(options["out"], _target.Target) else options["out"]) is not None
    design = design._replace(shared={"tests": "clients"} | design.shared)
    return design, {"keep_models": True} | options | {"resume": has_folder}


def _serving(design: Design, options: Values, target: _target.Target) -> contextlib.AbstractContextManager:
    """The sites of a deployed study, or None."""
    if "listen" not in options:
        return contextlib.nullcontext()
    from jfed.experiment._study import connection  # which loads modules that a simulation does not need

    return connection.serving(design, options, target)


def _with_patience(design: Design, options: Values) -> Values:
    """Lets validation data choose the round of a result if they end any run."""
    if not _routing.has_option(design, "patience"):
        return options
    if options.get("result", "validation") != "validation" or options["last"] != 1:
        raise ValueError(
            "compare(patience=...): with early stopping, a run's result is always that of its best round on validation "
            "data. Leave out `result` and `last`."
        )
    return options | {"result": "validation"}


def _source_files(cells: Sequence[Cell]) -> set[str]:
    """Those of the user's functions that a call is given, and the script that makes it."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    return {script or ""}.union(*map(_identity.source_files, cells))


def _save_data(
    whole: report.Run, runs: Mapping[int, report.Run], call: _tasks.Call, design: Design, workloads: Workloads
) -> None:
    """Writes what is known about the data: into the comparison's folder, or that of each cell with data of its own."""
    for place, run in runs.items():
        setting = call.cells[place].setting
        of_setting, _ = workloads.of_setting(setting, design.settings[setting])
        target, files = (
            whole if of_setting is workloads else run,
            workloads.once(("files", of_setting), of_setting.files),
        )
        if not encoding.makes_way(target.folder, files.get("rules")):
            files = {name: x for name, x in files.items() if name != "rules"}
        report.save(target, **files)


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


def _check_arguments(seeds: int | None, last: float, resume: bool) -> None:
    if seeds is not None:
        _validate.at_least_one(
            "compare",
            "seeds",
            seeds,
            "it is the number of seeds to run, so seeds=3 runs the seeds 0, 1 and 2",
        )
    if not (isinstance(last, float) and 0 < last < 1):
        _validate.at_least_one(
            "compare",
            "last",
            last,
            "give the number of final evaluations to average, or their share, such as 0.25",
        )
    if isinstance(resume, str):
        _validate.flags("compare", resume=resume)


def _check_storage(folder: Path | None, job: Any, goal: Goal) -> None:
    parsed("compare", goal.client_state)
    if folder is not None and _files.in_bucket(folder):
        in_folder(goal.client_state, folder)
        if job is not None:
            cure = (
                "runs that are split with `job` or `seed` need file locks, so give a shared file system as `out`, or "
                "leave out these options"
            )
            _files.require_disk(folder, "compare(out=...)", cure)
