"""The comparison of a paper: methods in several settings over several seeds, tuned, recorded and resumable.

out/cells.json             the methods and settings, in order, with their folders and tuned values
out/fedavg/seed_0/ ...     a run folder for each method, setting and seed (`jfed.report`)
"""

import contextlib
import itertools
import os
import re
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import _files, _validate, clients, data, report
from jfed.clients.sharded import over_devices
from jfed.core import Population, Tree
from jfed.experiment import _by_name, _cell, _grids, _images, _recipe
from jfed.experiment._by_name import Values
from jfed.experiment.recording import fairness, record
from jfed.report._folder import of_seeds
from jfed.report._numbers import order_of

_FOR_ALL = ("uplink", "aggregator", "summed_as", "server")  # a method without them would have an unfair advantage


class _Cell(NamedTuple):
    method: str
    setting: str  # "" if there is only one
    folder: str
    values: Values


def compare(
    methods: Sequence[Any] | Mapping[str, Any],
    model: Any,
    train: Tree,
    test: Tree,
    *,
    rounds: int,
    seeds: int = 3,
    settings: Mapping[str, Any] | None = None,
    tune: Mapping[str, Sequence[Any]] | None = None,
    grid: Mapping[str, Sequence[Any]] | None = None,
    metric: str = "accuracy",
    last: float = 1,
    out: str | os.PathLike | report.Run | None = None,
    resume: bool = False,
    track: str | None = None,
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
    | `decay` | None | round t, from 0, has the rate `learning_rate * decay**t`; such as 0.998 |
    | `clip` | None | the largest global norm of a local step's gradient, a method's terms included; such as 10.0 |
    | `weight_decay` | None | times the weights, is added to the gradient after `clip`, as in PyTorch's SGD |
    | `augment` | None | of training batches: `"crop_flip"`, `"shift:2"`, `"file.py:function"` or `(key, x) -> x` |
    | `standardise` | False | whether the model standardises inputs by channel, with the mean and deviation of `train` |
    | `server_rate`, `server_momentum` | by method | `learning_rate` and `momentum` of FedAvgM, FedAdam and the like |
    | `topology` | `"ring"` | of decentralised methods |
    | `every` | a twentieth of `rounds` | rounds between evaluations |
    | `target` | None | of the metric, such as 0.8, for rounds and bytes until it is reached |
    | `stop` | False | whether a run ends at the target; its curves then repeat their last point |
    | `loss`, `metrics` | cross-entropy, accuracy | as from `models.cross_entropy` and `models.metrics` |
    | `validation` | 0.1 | the share of each client's training examples to tune on, or examples |
    | `work`, `sampler`, `evaluate` | SGD, uniform, `metrics` | functions that replace these parts |
    | `summarise` | None | like `evaluate`, but once after a run, on the host; it may also take `population` |
    | `pick` | the best result | a function from a `report.Grid` to the index of the setting to show |

    Any other value, such as `mu=0.1`, goes to the methods that take it. All methods must take a shared `uplink`,
    `aggregator`, `summed_as` or `server`, so let your function pass `**options` on to `algorithms.federated`.

    A function is given the values that it names: `lambda work, num_clients, mu: ...` for a method, `lambda loss,
    learning_rate: ...` for the work, `lambda work: ...` for the sampler, and `lambda algorithm, state, examples:
    {name: number}` to evaluate. The sampler takes its steps from `work`, so change batches and epochs there and not
    inside a method. If a method has a default for `learning_rate` or `momentum`, they are its server's.

    If a function has an argument `decay`, `clip`, `weight_decay`, `augment` or `standardise`, a shared value of that
    name goes only to such functions. Other methods then take it as their own value: `"fedavg:decay=0.998"`.

    `standardise` computes its mean and deviation once for all seeds, so they include the rows of `train` that a share
    such as `test=0.2` holds out later. Test examples that you give, and those of `data.read_images`, never count.

    Args:
      methods: a list, or a dict by label. Each is a name of `algorithms` or `gossip`, such as `"fedprox:mu=0.1"`;
        `"file.py:function"`; a function that returns an `Algorithm`; or a dict of its own values, such as
        `{"method": "fedadam", "tune": {"server_rate": [0.01, 0.1]}}`. Under `"settings"` it may have dicts of
        values that hold in one setting only, by the setting's label; None leaves a setting out.
      model: a `models.Model`, or the name of one, such as `"mlp:64"` or `"resnet18:norm=batch"`, sized for the data.
      train: examples, which are partitioned anew for each seed, a `Population`, which stays fixed, or a function from
        the number of a seed to its `Population`. Or the result of `data.read_images`: a model given by name then sees
        its bytes as [0, 1], and a `models.Model` gets the bytes, which `models.standardised` scales. `partition` or
        `num_clients` pools the clients that the images have, and partitions them anew.
      test: examples; a `Population` of the same clients; or a share of each client's examples to hold out, such as
        0.2. With the last two, methods that have personal models are evaluated with these. With `data.read_images`,
        None takes its test part, or else holds out a fifth of each class, the same for all methods and seeds.
      rounds: of each run.
      seeds: runs of each method in each setting.
      settings: lists of values, run in all combinations, such as `{"epochs": [1, 5]}`; or dicts of values by
        label. They may also replace `model`, `train`, `test`, `rounds`, `tune` and `grid`.
      tune: lists of values. In each setting a method tries all combinations of those that it takes, with the clients
        of seed 0, and keeps the one that ends best on validation data. It never sees the test examples. Fractions run
        side by side in one program, as far as memory allows.
      grid: lists of values, for papers that show a whole grid or choose on the test set. After tuning, which takes
        the first of each list, all combinations run with all seeds, fractions side by side. `result.grid(method)` has
        their evaluations, bytes and simulated seconds. Figure and table show one of them, and the caption says so.
      metric: the one to tune by and to show.
      last: the number, or the share, of evaluations whose mean is the result of a run.
      out: the folder; by default a new one under `runs/`.
      resume: continues the comparison in `out` to the same bits, and adds new methods, settings and seeds. It refuses
        a method whose values, data or source have changed; it cannot see a change of the functions and variables that
        a function finds in its module.
      track: `"tensorboard"`, `"wandb"` or `"mlflow"`, which is sent the rows of each run.
      **values: see above.

    >>> import tempfile
    >>> from jfed import data
    >>> train, test, _ = data.heart()
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     result = compare(["fedavg"], "logistic_regression", train, test, rounds=2, seeds=1, out=folder)
    >>> result["fedavg"]["accuracy"].shape  # seeds, evaluations
    (1, 2)
    """
    _validate.at_least_one("compare", "seeds", seeds, "1 is the least there is")
    if not (isinstance(last, float) and 0 < last < 1):
        _validate.at_least_one("compare", "last", last, "give a number of evaluations, or a share such as 0.25")
    if resume and out is None:
        raise ValueError("compare(resume=True, out=None): there is nothing to resume; give the folder as `out`.")
    if jax.process_count() > 1:
        raise ValueError("compare: it runs in one process; give each process its own methods and folder.")
    of_images, held_out = isinstance(train, data.Images), ""
    if of_images:
        train, test, held_out = _images.parts(train, test)
    common = {"model": model, "train": train, "test": test, "rounds": rounds, "tune": tune or {}, "grid": grid or {}}
    common |= values
    cells = _cells(methods, _settings(settings), common, of_images=of_images)
    for cell in cells:
        _check(cell.values, metric, last)
    if not (of_images and isinstance(model, str)):
        _images.note_bytes([cell.values for cell in cells])
    if not isinstance(out, report.Run):
        plain = {name: value for name, value in common.items() if isinstance(value, str | int | float)}
        plain.pop("target", None)  # which changes no run
        if resume and (held := _files.located(out or "") / "config.json").exists():
            plain = _files.read_json(held)["config"]  # each cell compares its own values
        out = report.open_run(
            out or f"runs/compare-{time.strftime('%Y%m%d-%H%M%S')}", plain, resume=resume, track=track
        )
    runs = [_opened(out, cell, metric, last) for cell in cells]
    index: list[Values] = [
        {"method": method, "setting": setting, "folder": folder, "target": own.get("target"), "tuned": {}}
        for method, setting, folder, own in cells
    ]
    caption = _caption(cells, seeds, last) + held_out
    about = {"metric": metric, "last": last, "seeds": seeds, "caption": caption, "cells": index}
    report.save(out, cells=about)
    for number, (cell, run, entry) in enumerate(zip(cells, runs, index, strict=True), 1):
        name = f"{number}/{len(cells)} {_label(cell.method, cell.setting)}"
        best = _tuned(run, cell.values, name, metric, last)
        cell.values.update(best)
        if cell.values["grid"]:
            best |= _grids.picked(run, cell.values, name, seeds, metric, last)
            cell.values.update(best)
        else:
            _train(run, cell.values, name, seeds, metric)
        entry |= {"tuned": best, "at_grid_edge": _at_edge(best, cell.values["tune"] | cell.values["grid"])}
    report.save(out, cells=about | {"caption": _caption(cells, seeds, last) + held_out})
    result = report.read_comparison(out.folder)
    report.finish(out, result.summary, show=False)
    return result


def _settings(settings: Mapping[str, Any] | None) -> dict[str, Values]:
    """The values of each setting, by label."""
    if not settings:
        return {"": {}}
    if "method" in settings or any(isinstance(one, Mapping) and "method" in one for one in settings.values()):
        raise ValueError("compare(settings): every method runs in every setting; list them in `methods`.")
    if all(isinstance(one, Mapping) for one in settings.values()):
        return {str(label): dict(one) for label, one in settings.items()}
    _check_lists("settings", settings)
    found = [dict(zip(settings, one, strict=True)) for one in itertools.product(*settings.values())]
    labels = [", ".join(x if isinstance(x, str) else f"{name} {x}" for name, x in one.items()) for one in found]
    return dict(zip(labels, found, strict=True))


def _check_lists(where: str, grid: Mapping[str, Any]) -> None:
    for name, given in grid.items():
        if isinstance(given, str | Mapping) or not hasattr(given, "__len__") or not len(given):
            raise ValueError(f"compare({where}[{name!r}]={_validate.shown(given)}): give a list of values to try.")
        if not all(x is None or isinstance(x, str | int | float | np.number) for x in given):
            raise ValueError(
                f"compare({where}[{name!r}]): a list takes numbers and names; give other values a label each, as in "
                f"settings={{'label': {{{name!r}: ...}}}}."
            )


def _cells(methods: Any, settings: dict[str, Values], common: Values, *, of_images: bool = False) -> list[_Cell]:
    """Every method in every setting; a method's own values come before the setting's, and these before the rest."""
    if isinstance(methods, Mapping):
        named = [(str(label), _by_name.method(one)[1]) for label, one in methods.items()]
    else:
        named = [_by_name.method(one) for one in ([methods] if callable(methods) else _validate.listed(methods))]
    if not named or len(dict(named)) < len(named):
        raise ValueError(f"compare(methods={[n for n, _ in named]}): each needs its own label; give a dict by label.")
    cells: list[_Cell] = []
    claimed = _named_by_functions(common, settings, [own for _, own in named])
    for (setting, of_setting), (label, own) in itertools.product(settings.items(), named):
        own = dict(own)
        by_setting = own.pop("settings", {})
        if odd := by_setting.keys() - settings.keys():
            raise ValueError(f"compare({label}'s settings[{min(odd)!r}]): name one of the settings {list(settings)}.")
        if (here := by_setting.get(setting, {})) is None:
            continue
        given = common | of_setting | own | here
        _validate.at_least_one("compare", "rounds", given["rounds"], "100 is a good start")
        given |= _lists(common, of_setting, own, here)
        for_others = claimed - _recipe.set_in(own) - _recipe.set_in(here)
        recipe = _recipe.set_in(given) - _recipe.named_by(given) - for_others
        given = _images.pooled_for_partition(given) if of_images else given
        values = _cell.completed(given, recipe, of_images=of_images)
        if left_out := recipe - values[_recipe.TAKEN]:
            raise ValueError(
                f"compare({min(left_out)}=...): {label} has its own work, which does not take it; give the value to "
                f"single methods, as in fedavg:{min(left_out)}=..., or build it into that work."
            )
        for level in (own, here):
            _check_read(level, [values], label)
        shared = {name for name in _FOR_ALL if (common | of_setting).get(name) is not None}
        if left_out := shared - _cell.tunable(values) - getattr(own["method"], "keywords", {}).keys():
            raise ValueError(
                f"compare({min(left_out)}=...): {label} does not take it, and others would; let it pass **options on "
                "to algorithms.federated, or give the value to single methods."
            )
        folder = re.sub(r"[^\w.]+", "-", _label(label, setting).lower()).strip("-.")[:60] or "cell"
        while folder in (cell.folder for cell in cells):
            folder += "-"
        cells.append(_Cell(label, setting, folder, values))
    if not cells:
        raise ValueError("compare(methods): each is left out of every setting; give values for one at least.")
    for level in (common, *(settings[cell.setting] for cell in cells)):
        _check_read(level, [cell.values for cell in cells], "any method")
    return cells


def _named_by_functions(common: Values, settings: dict[str, Values], methods: list[Values]) -> set[str]:
    """The names of the values that any function of a comparison takes itself."""
    by_setting = [here for own in methods for here in own.get("settings", {}).values() if here]
    return set().union(*map(_recipe.named_by, (common, *settings.values(), *methods, *by_setting)))


def _lists(*levels: Values) -> Values:
    """The lists of `tune` and `grid`; a later level replaces a list by its own value or list of that name."""
    found: Values = {kind: {} for kind in _cell.GRIDS}
    for level in levels:
        named = [name for kind in found for name in level.get(kind, {})]
        if twice := {name for name in named if named.count(name) > 1}:
            raise ValueError(f"compare(tune[{min(twice)!r}]): it is in `grid` too; leave out one of them.")
        for kind, lists in found.items():
            _check_lists(kind, level.get(kind, {}))
            found[kind] = {n: x for n, x in lists.items() if n not in (*level, *named)} | dict(level.get(kind, {}))
    return found


def _check_read(given: Values, cells: list[Values], whom: str) -> None:
    read, tunable = (set().union(*map(names, cells)) for names in (_cell.read_by, _cell.tunable))
    for kind in _cell.GRIDS:
        if odd := given.get(kind, {}).keys() - tunable:
            hint = _by_name.hint(min(odd), tunable)
            raise ValueError(f"compare({kind}[{min(odd)!r}]): this is no value of {whom} to tune; {hint}")
    if given.get("pick") and not any(values["grid"] for values in cells):
        raise ValueError(f"compare(pick=...): there is no grid of {whom} to pick from; give `grid`, or leave it out.")
    if odd := {name for name, value in given.items() if value is not None} - read:
        hint = _by_name.hint(min(odd), {*read, *_recipe.OF_WORK, "standardise"})
        raise ValueError(f"compare({min(odd)}=...): this is no value of {whom}; {hint}")


def _check(values: Values, metric: str, last: float) -> None:
    """Makes a cell's clients and method and traces its evaluation, so that mistakes show before anything trains."""
    validation = values.get("validation", 0.1)
    if not isinstance(validation, float) and _cell.described(validation) == _cell.described(values["test"]):
        raise ValueError("compare(validation=test): tuning on the test examples flatters methods; leave it out.")
    if metric == "accuracy" and (values.get("target") or 0) > 1:
        raise ValueError(f"compare(target={values['target']}): accuracy is a share; write {values['target'] / 100:g}.")
    _validate.at_least_one("compare", "every", values["every"], "leave it out for twenty evaluations")
    if values["grid"] and values["rounds"] % values["every"]:
        raise ValueError(f"compare(every={values['every']}): with a grid it must divide the {values['rounds']} rounds.")
    if values["grid"] and values.get("summarise"):
        raise ValueError("compare(summarise=...): runs of a grid keep no state; compute the results in `evaluate`.")
    if values.get("stop") and (values["grid"] or values.get("target") is None or last != 1):
        raise ValueError("compare(stop=True): runs stop only with a target, last=1 and no grid; leave it out.")
    made = _cell.made(_cell.first(values))
    population, test = _cell.clients_of(values, 0)
    _recipe.check_augment(values, population)
    key = jax.random.key(0)
    jax.eval_shape(made.sampler, population, key, 0)
    means = jax.eval_shape(
        lambda key, test: made.evaluate(made.algorithm.init(values["model"].init(key)), test), key, test
    )
    if metric not in means:
        raise ValueError(f"compare(metric={metric!r}): no such metric is evaluated; {_by_name.hint(metric, means)}")


def _opened(whole: report.Run, cell: _Cell, metric: str, last: float) -> report.Run:
    read = _cell.read_by(cell.values) - {"target", "pick", *cell.values["tune"], *cell.values["grid"]}
    read -= set() if cell.values["grid"] else {"grid"}
    read |= {"target"} if cell.values.get("stop") else set()
    config = {name: _cell.described(value) for name, value in cell.values.items() if name in read}
    config |= {"tuned_by": [metric, last]} if cell.values["tune"] else {}
    folder = whole.folder / cell.folder
    try:
        return report.open_run(folder, config, resume=True, track=whole.track)
    except ValueError as error:
        if "another config" not in str(error):
            raise
        changes = str(error).partition("another config ")[2].rpartition(";")[0]
        raise ValueError(f"compare: {cell.method} has changed {changes}; remove {folder} to train it anew.") from None


def _tuned(run: report.Run, values: Values, name: str, metric: str, last: float) -> Values:
    """The best values of a cell's grid, which are found once."""
    path = run.folder / "tuned.json"
    if values["tune"] and not path.exists():
        with report.progress(1, f"{name}, tuning", unit="grids") as advance:
            report.save(run, tuned=_grids.tuned(values, metric, last))
            advance(1)
    return _files.read_json(path) if values["tune"] else {}


def _at_edge(best: Values, tune: Values) -> list[str]:
    numbers = {name: grid for name, grid in tune.items() if len(grid) > 1 and np.asarray(grid).dtype.kind in "iuf"}
    return [name for name, grid in numbers.items() if best[name] in (min(grid), max(grid))]


def _train(whole: report.Run, values: Values, name: str, seeds: int, metric: str) -> None:
    """Trains the seeds of a cell that have not finished, all with one program, and on all devices."""
    place: Callable[[Tree], Tree] = lambda tree: tree  # noqa: E731
    if jax.device_count() > 1 and not {"client_map", "topology"} & values.keys():
        if "client_map" in _by_name.takes(values["method"]):
            client_map, place = over_devices(clients.lanes("auto"))
            values = values | {"client_map": client_map}
    made = _cell.made(values)
    for seed, run in enumerate(of_seeds(whole, seeds)):
        if run.finished:
            continue
        population, test = place(_cell.clients_of(values, seed))
        init_key, run_key = jax.random.split(jax.random.key(seed))
        rows = record(
            run,
            made.algorithm,
            made.sampler,
            population,
            place(values["model"].init(init_key)),
            place(run_key),
            rounds=values["rounds"],
            every=values["every"],
            evaluate=lambda state, test=test: made.evaluate(state, test),  # type: ignore[misc]
            description=f"{name}, seed {seed}",
        )
        with contextlib.closing(rows):  # type: ignore[type-var]
            for row, state in rows:
                if values.get("stop") and _reaches(row[metric], values["target"], metric):
                    break
        if _cell.has_accuracy_by_client(values):
            row = row | fairness(run, _cell.accuracy_by_client(values, made, state, population, test))
        report.finish(run, row | made.summarise(state, test, population), show=False)
        shutil.rmtree(run.checkpoints)  # the states of many runs would fill a disk


def _reaches(value: float | None, target: float, metric: str) -> bool:
    return value is not None and np.isfinite(value) and order_of("compare", metric)(value, target) == value


def _label(method: str, setting: str) -> str:
    return f"{method}, {setting}" if setting else method


def _caption(cells: list[_Cell], seeds: int, last: float) -> str:
    """How the results came about, in a few sentences."""

    def each(describe: Callable[[Values], Any]) -> str:
        return " or ".join(dict.fromkeys(str(describe(cell.values)) for cell in cells))

    def partition(values: Values) -> str:
        return "the same for all seeds" if isinstance(values["train"], Population) else "drawn anew for each seed"

    text = f"Mean and standard deviation over {seeds} seeds. " if seeds > 1 else "One seed. "
    text += f"{each(lambda v: v['rounds'])} rounds with {each(lambda v: v['num_clients'])} clients"
    taken = [_by_name.takes(cell.values["sampler"]) | _by_name.takes(cell.values["method"]) for cell in cells]
    if all("cohort" in names and "concurrency" not in names for names in taken):
        text += f", {each(lambda v: v['cohort'] or 'all')} a round"
    drawn = (cell.values["partition"] for cell in cells if cell.values["partition"] is not None)
    rules = ", ".join(dict.fromkeys(getattr(rule, "__name__", str(rule)) for rule in drawn))
    text += f". The partition is {each(partition)}{f' ({rules})' if rules else ''}."
    text += _recipe.caption([cell.method for cell in cells], [cell.values for cell in cells])
    text += " Runs end at the target." if any(cell.values.get("stop") for cell in cells) else ""
    if last != 1:
        text += f" A result is the mean of a run's last {last if last > 1 else f'{100 * last:g} % of'} evaluations."
    if any(isinstance(cell.values["test"], float | Population) for cell in cells):
        text += " Clients are tested on examples of their own, with personal models where a method has them."
    by_rule = any(cell.values.get("pick") or cell.values["evaluate"] is not _cell.evaluate_model for cell in cells)
    chosen = "Chosen among all runs, without validation data" if by_rule else "Chosen on the test data"
    for kind, how in (("tune", "Tuned on validation data"), ("grid", chosen)):
        lists = (name for cell in cells for name, x in cell.values[kind].items() if kind == "tune" or len(x) > 1)
        if names := dict.fromkeys(name.replace("_", " ") for name in lists):
            text += f" {how}, for each method that takes it: {', '.join(names)}."
    return text
