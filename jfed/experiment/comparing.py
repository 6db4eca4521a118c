"""The comparison of a paper: methods in several settings over several seeds, tuned, recorded and resumable.

A call goes through these modules in turn: `_data` reads, `_design` makes a `Cell` of each method in each setting,
`_checks` traces them, `_changes` holds them against the folder, `_grids` tunes, and `_training` trains by `record`.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jfed import _files, _processes, _validate, declare, messages, report
from jfed.core import Tree
from jfed.experiment import (
    _alone,
    _by_name,
    _data,
    _design,
    _folder,
    _following,
    _jobs,
    _models,
    _repeat,
    _running,
    _stamped,
    protocols,
)
from jfed.experiment._beginning import in_folder
from jfed.experiment._by_name import Values
from jfed.experiment._training import Goal
from jfed.experiment.cell import Cell
from jfed.report._numbers import known_order
from jfed.report._orders import OF_ATTACKS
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
    metric: str | None = None,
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
    Seed `i` splits `jax.random.key(i)` into the keys of model and rounds, as in `sweep`. Values have these defaults:

    | value | default | meaning |
    |---|---|---|
    | `partition`, `num_clients` | `"iid"`, 100 | a function of `data.partition` by name, such as `"dirichlet:0.1"` |
    | `cohort` | a tenth, at least 10 | clients a round; None takes all, as decentralised methods always do |
    | `learning_rate`, `momentum`, `batch_size`, `epochs` | 0.05, None, 10, 1 | of the clients' SGD |
    | `decay` | None | round t, from 0, has the rate `learning_rate * decay**t`, or `* decay(t)` for a function |
    | `clip` | None | the largest global norm of a local step's gradient, a method's terms included; such as 10.0 |
    | `weight_decay` | None | times the weights, is added to the gradient after `clip`, as in PyTorch's SGD |
    | `augment` | None | of training batches: `"crop_flip"`, `"shift:2"`, `"file.py:function"` or `(key, x) -> x` |
    | `standardise` | False | whether the model standardises inputs by channel, with the mean and deviation of `train` |
    | `precision` | `"float32"` | `"bfloat16"`, or `"float16"` for a T4: the model under `models.mixed_precision` |
    | `remat` | False | whether gradients compute activations again to save memory, by `models.rematerialised` |
    | `server_rate`, `server_momentum` | by method | `learning_rate` and `momentum` of FedAvgM, FedAdam and the like |
    | `topology` | `"ring"` | of decentralised methods |
    | `epsilon` | None | of `"dp_fedavg"`, which is added to the methods if none takes the value |
    | `attack` | None | a name such as `"backdoor:target=2"` or `"none"`, or an attack of `poisoning` or `aggregate` |
    | `attackers` | 0.1 | their share, their number, or a list of their ids; the first two take the first clients |
    | `attack_start`, `attack_end` | 0, None | the rounds that are completed when the attack starts and ends |
    | `aggregator` | None | a name such as `"median"` or `"nnm+krum"`, or an aggregator |
    | `byzantine` | the mean + 2 deviations | attackers in a round, which an aggregator by name is set to tolerate |
    | `every` | a twentieth of `rounds` | rounds between evaluations; by default it divides an `attack_end` |
    | `target` | None | of the metric, such as 0.8, for rounds and bytes until it is reached |
    | `stop` | False | whether a run ends at the target; its curves then repeat their last point |
    | `loss`, `metrics` | cross-entropy, accuracy | for float labels, squared error, and `mse`, `rmse`, `mae` |
    | `validation` | 0.1 | the share of each client's training examples to tune on, or examples |
    | `work`, `sampler` | SGD, uniform | functions that return the local training and the client sampler |
    | `evaluate` | None | a function that replaces the evaluation; each number that it returns becomes a curve |
    | `summarise` | None | like `evaluate`, but once after a run, on the host |
    | `pick` | the best result | a function from a `report.Grid` to the index of the setting to show |

    Any other value, such as `mu=0.1`, goes to the methods that take it. A method has the usual values that it declares
    (`jfed.declare`). All methods must take a shared `uplink`, `aggregator`, `summed_as` or `server`, so let your
    function pass `**options` on to `algorithms.federated`.

    `compare` passes arguments by name: `lambda work, num_clients, mu: ...` for a method, `lambda loss, learning_rate:
    ...` for the work, `lambda work: ...` for the sampler, and `lambda algorithm, state, examples, population: {name:
    number}` to evaluate. The sampler takes its steps from `work`, so change batches and epochs there and not inside a
    method. If a function declares nothing, a `learning_rate` or `momentum` for which it has a default is its server's.

    Processes that `jfed.cluster.join` has joined all call it alike. Each takes the next run that no other has, and
    trains it on its own devices.

    If a function has an argument `decay`, `clip`, `weight_decay`, `augment`, `standardise`, `precision`, `remat`,
    `epsilon`, `seed`, `job`, `order`, `keep_models`, `data_name`, `protocol`, `result` or `attack`, a shared value of
    that name goes only to such functions. To give one of `decay` to `remat` to another method too, write it after that
    method's name: `"fedavg:decay=0.998"`.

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
        None is the model of the protocol if it has one for the data, or else a small one for vectors or for text.
      train: examples, which are partitioned anew for each seed, a `Population`, which stays fixed, or a function from
        the number of a seed to its `Population`. Or the name of a data set, the path of a table or of images, or the
        result of `data.read_table` or `data.read_images`; the arguments of these readers are then values too, and
        `task` is "classification" or "regression". A model by name sees the bytes of images as [0, 1], and a
        `models.Model` gets the bytes. `partition` or `num_clients` pools the clients of a file, and draws new ones.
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
      metric: the one to tune by and to show; by default "accuracy", and "rmse" for a regression.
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
        "fl_simulator", "fedntd", "fedproto", "heterofl", or an `experiment.protocols.Protocol`. `jfed list protocols`
        shows their values, and how they differ from their sources. If personal models are tested on clients' own
        examples, it adds the method `local_only`.
      result: "best" makes each run's best evaluation its result, which is chosen on the test examples; tuning and grids
        still decide by the end of a run. By default it is "last", unless the protocol says otherwise and `last` is 1.
      client_state: where the states of clients are, as in `run.init`: "device", "sharded", "host" or "disk". By default
        it is the first of these that has room. Elsewhere than on the device, the values of `tune` and `grid` run one
        after another.
      **values: see above.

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
    design = _design.design(methods, settings, shared)
    options: Values = {"job": job, "order": order, "keep_models": keep_models, "data_name": data_name}
    options |= {"protocol": protocol, "result": result, "client_state": client_state}
    design, options = _design.with_options(design, options | {"seed": values.get("seed")}, _data.reader_options(train))
    job = _jobs.of_options(options.pop("job", None), options.pop("seed", None))
    if job is not None and out is None:
        raise ValueError(
            f"compare(job={job}): a job trains a part of a comparison; give the folder that all jobs share as `out`, "
            "or give `seeds`, their number, to train them all."
        )

    followed = protocols.named(options["protocol"]) if "protocol" in options else None
    kind_of_result = _kind_of_result(options.get("result"), last, followed)
    if rounds is None:
        rounds = ({} if followed is None else followed.values).get("rounds", _repeat.DEFAULTS["rounds"])
        design = design._replace(shared=design.shared | {"rounds": rounds})

    examples = _following.read(followed, train, test, options)
    cells = _design.cells(design, examples, followed)
    if followed is not None and (with_alone := _alone.added(design, cells)) is not None:
        design, cells = with_alone, _design.cells(with_alone, examples, followed)
    _design.warn_of_schedules(cells)
    _models.note_bytes([(cell.model, cell.clients.train) for cell in cells])
    metric = metric or ("rmse" if cells[0].regression else "accuracy")
    orders = _orders(cells, metric, options.get("order"))
    goal = Goal(metric, last, orders.get(metric, known_order(metric)), options.get("keep_models"), kind_of_result)
    goal = goal._replace(client_state=str(options.pop("client_state", "auto")))  # of the machine, so it is not saved
    seeds = _jobs.number_of_seeds(job, seeds)
    chosen = _jobs.chosen(job, cells, seeds)
    folder = out.folder if isinstance(out, report.Run) else None if out is None else _files.stored(out)
    resumes = resume or job is not None or isinstance(out, report.Run)
    with _processes.apart():
        _check_storage(folder, job, goal)
        tasks = _running.tasks(folder if resumes else None, cells, chosen, goal, examples)
    _warn_of_unknown_order(cells, goal)

    call = _running.Call(cells, tasks, seeds, goal, {name: x.__name__ for name, x in orders.items()}, job is not None)
    if isinstance(out, report.Run):
        whole = out
    else:
        plain = {name: x for name, x in design.shared.items() if isinstance(x, str | int | float) and name != "target"}
        plain |= {} if followed is None else {"protocol": followed.name}
        whole = _running.opened(folder, plain, resume=resumes, track=track)
    whole, is_first = _running.shared(whole), _processes.index() == 0
    with _processes.apart():
        plans, runs, relabelled = _running.registered(whole, call)
    if is_first and not isinstance(out, report.Run):
        arguments = design.shared | options | {"train": train, "settings": settings, "seeds": seeds, "metric": metric}
        arguments |= {"order": dict(call.orders)} if "order" in options else {}
        with _folder.locked(whole.folder):
            _folder.set_config(whole.folder, whole.config | {"rounds": rounds})
            _repeat.save(whole.folder, arguments | {"last": last}, design.as_given, relabelled, is_job=call.is_job)
            report.save(whole, **({"rules": examples.rules} if examples.rules else {}))
    if is_first and any(cell.threat for cell in cells):
        with _folder.locked(whole.folder, "+files"):
            _stamped.draw(cells, whole.folder)
    if is_first:
        _alone.hint(design, cells, [task.tested for task in tasks.values()], whole.folder)
    with _processes.apart():
        _running.run(whole, call, plans, runs)
    return _running.gathered(whole, call)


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
    if given not in ("last", "best"):
        raise ValueError(f"compare(result={given!r}): choose last or best.")
    if given == "best" and last != 1:
        raise ValueError(
            f"compare(result='best', last={last}): the best round is one evaluation; leave one of them out."
        )
    return str(given)


def _orders(cells: Sequence[Cell], metric: str, given: Any) -> dict[str, Callable]:
    """`min` or `max` for each metric whose function declares it, or for which it is given."""
    found: dict[str, Callable] = {}
    for cell in cells:
        found |= {} if cell.threat is None else OF_ATTACKS
        for function in (cell.evaluate or cell.values["metrics"], cell.summarise):
            found |= declare.orders_of(function)
    named: Values = dict(given) if isinstance(given, Mapping) else {} if given is None else {metric: given}
    for name, order in named.items():
        if order not in list(_ORDERS):
            raise ValueError(f"compare(order={order!r}): give min if less of {name} is better, or max if more is.")
        found[name] = _ORDERS[order]
    return found


def _warn_of_unknown_order(cells: Sequence[Cell], goal: Goal) -> None:
    decides = any(cell.tune or cell.target is not None or (cell.grid and not cell.pick) for cell in cells)
    if goal.order is None and decides:
        messages.warn(
            messages.DoubtfulComparison,
            f"compare(metric={goal.metric!r}): more of it is taken to be better",
            "Give order=max if that is right, or order=min",
        )
