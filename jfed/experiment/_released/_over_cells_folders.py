"""Resumes the folder of an experiment that was written on `over_cells` and is now written on `compare`.

Such a folder has `seeds` among its settings, and no `cells.json`. If its run has finished, it stays as it is.
Otherwise its cells move to `out/over_cells/`, and each finished one is written again as a cell of `compare`, if it
stored all that the script shows. `cells.json` is written last, so a migration that was killed starts again.

Notation: S settings of a grid, K seeds, P evaluations.
"""

import contextlib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import messages, report, tree
from jfed._distributed import _processes
from jfed._storage import _files
from jfed.experiment.folder._stored_options import stored_settings

_KEPT = "over_cells"  # the subfolder for the cells as they were
_Values = dict[str, Any]


class Finished(SystemExit):
    """Ends a script, without an error, after the summary of its finished run has been printed."""


class _Script(NamedTuple):
    """The options of a script, and what it gives to `compare`."""

    options: Any
    methods: Any  # values by label
    model: Any
    values: _Values

    def method(self, names: Iterable[str], name: str) -> str:
        """The label of the method that has this name among the `names` of an option."""
        return dict(zip(dict.fromkeys(names), self.methods, strict=True))[name]

    def setting(self, names: Iterable[str], name: str) -> str:
        """The label of the setting that has this name among the `names` of an option."""
        return dict(zip(dict.fromkeys(names), self.values["settings"], strict=True))[name]


class _Cell(NamedTuple):
    """The results of a method in a setting."""

    method: str
    setting: str
    every: int  # rounds between evaluations
    curves: _Values  # by column; each broadcasts to [S, K, P]
    grid: list[_Values] | None = None  # S; mostly only the setting that was chosen has been stored
    picked: int = 0
    seconds: float | None = None  # wall time of all seeds


def holds(folder: Path | None) -> bool:
    """Whether `over_cells` has started the run in a folder, which must then keep its number of seeds."""
    return "seeds" in stored_settings(folder)


def migrate(whole: report.Run, name: str, options: Any, arguments: tuple[Any, ...], values: _Values) -> None:
    """Prepares a folder of `over_cells` for `compare`, and leaves any other as it is.

    Args:
      whole: the experiment's folder.
      name: of the experiment.
      options: of the experiment.
      arguments: those for `compare` without names.
      values: those for `compare` with names.

    Raises:
      Finished: if the run has finished.
    """
    is_former = whole.writer and holds(whole.folder) and not (whole.folder / "cells.json").exists()
    summary = _processes.of_first(whole.summary if is_former else None)
    if summary is not None:
        end(whole, name, summary)
    _processes.by_first("folders", lambda: _migrate(whole, name, options, arguments, values) if is_former else None)


def end(whole: report.Run, name: str, summary: _Values) -> None:
    """Ends a script with the summary of a run that an earlier release has finished."""
    if whole.writer:
        messages.note(
            f"{name}: this run has finished already, so nothing is trained. Its results and plots are in "
            f"{whole.folder}."
        )
    report.finish(whole, summary)
    raise Finished


def _migrate(whole: report.Run, name: str, options: Any, arguments: tuple[Any, ...], values: _Values) -> None:
    given = dict(zip(("methods", "model"), arguments, strict=False)) | values
    script = _Script(options, given.get("methods"), given.get("model"), values)
    index: list[_Values] = []
    again = []
    for old, result in _set_aside(whole.folder).items():
        if name == "sync_vs_async" and old.startswith("real "):  # the script opens these beside its comparison
            report.finish(report.open_run(whole.folder / old, whole.config, resume=True), result, show=False)
            continue
        cells = []
        with contextlib.suppress(*_files.MISFIT):  # another script of this name, or a cell that it no longer has
            cells = _READERS[name](old, result, script)
        for number, cell in enumerate(cells):
            folder = f"{old}-{number}" if len(cells) > 1 else old
            index.append(_written(whole.folder / folder, cell, options.seeds))
        if not cells:
            again.append(old)
    if again:
        messages.note(
            f"{name}: the script cannot reuse the results {again} of an earlier jfed, and computes them again. The "
            f"earlier results are kept in {whole.folder / _KEPT}."
        )
    about = {"metric": values.get("metric", "accuracy"), "last": values.get("last", 1), "seeds": options.seeds}
    report.save(whole, cells=about | {"caption": "", "cells": index})


def _set_aside(folder: Path) -> dict[str, _Values]:
    """Moves cells and plots out of the way of those of `compare`; returns the result of each finished cell."""
    kept = folder / _KEPT
    kept.mkdir(exist_ok=True)
    for path in sorted(folder.iterdir()):
        if "cell" in stored_settings(path):
            path.rename(kept / path.name)
    for path in sorted(folder.rglob("*.png")):
        if kept not in path.parents:
            target = kept / path.relative_to(folder)
            target.parent.mkdir(parents=True, exist_ok=True)
            path.rename(target)
    return {path.parent.name: _files.read_json(path) for path in sorted(kept.glob("*/summary.json"))}


def _written(folder: Path, cell: _Cell, seeds: int) -> _Values:
    """Writes the folder of a cell as `compare` would have; returns its entry of `cells.json`."""
    run = report.open_run(folder, {"migrated": True}, resume=True)
    columns = np.broadcast_arrays(np.zeros((len(cell.grid or [{}]), seeds, 1)), *map(_floats, cell.curves.values()))
    curves = dict(zip(cell.curves, columns[1:], strict=True))
    rounds = cell.every * np.arange(1, columns[0].shape[2] + 1)
    seconds = np.full(seeds, np.nan if cell.seconds is None else cell.seconds / seeds)
    if cell.grid:
        report.save(run, grid=report.Grid(cell.grid, rounds, curves, seconds))
    for seed in range(seeds):
        one = report.open_run(folder / f"seed_{seed}", run.config | {"seed": seed}, resume=True)
        report.rewind(one, 0)  # a migration that was killed may have written rows
        for point, t in enumerate(rounds):
            row = {"round": t} | {name: x[cell.picked, seed, point] for name, x in curves.items()}
            row["round"] = int(row["round"])  # a column of the cell, if each seed stops at its own round
            report.log(one, row)
        picked = {"picked": cell.grid[cell.picked]} if cell.grid else {}
        report.finish(one, row | {"seconds": seconds[seed]} | picked, show=False)
    return {"method": cell.method, "setting": cell.setting, "folder": folder.name, "target": None, "tuned": {}}


def _floats(numbers: Any) -> np.ndarray:
    """NaN for None, which stands for it in JSON."""
    return np.array(numbers, float)


def _ends(by_seed: Any) -> np.ndarray:
    """A curve of one point for each seed, [K, 1]."""
    return _floats(by_seed)[:, None]


def _async_vs_sync(name: str, old: _Values, script: _Script) -> list[_Cell]:
    curves = {"accuracy": old["accuracy"], "simulated_seconds": old["seconds"]}
    return [_Cell(name, "", script.methods[name]["every"], curves, [old["setting"]])]


def _carbon(name: str, old: _Values, script: _Script) -> list[_Cell]:
    """One row, at the target; the script interpolates from nothing to that row."""
    causes = {f"joules_{cause}": _ends(old[cause]) for cause in ("computing", "radio", "network", "server")}
    rounds = _ends(old["rounds"])
    curves = causes | {"joules": sum(causes.values()), "accuracy": np.where(rounds > 0, script.options.target, np.nan)}
    return [_Cell(name, "", 0, curves | {"round": np.round(np.nan_to_num(rounds, nan=script.options.rounds))})]


def _choco(name: str, old: _Values, script: _Script) -> list[_Cell]:
    options = script.options
    if not name.startswith("sgd_"):  # the script stores no results of averaging alone
        return []
    curves = {"loss": old["above"], "consensus": old["consensus"], "bytes_up": options.peers * _floats(old["sent"])}
    return [_Cell(script.method(options.ways, name.removeprefix("sgd_")), "", options.every, curves, [old["setting"]])]


def _compression_frontier(name: str, old: _Values, script: _Script) -> list[_Cell]:
    """Sizes are means over seeds, which is all that the script shows; every round sends as many bytes."""
    model, points = script.methods[name].get("model", script.model), len(old["accuracy"][0])
    curves = {size: old[size] for size in ("accuracy", "message", "coded", "estimated")}
    curves["dense"] = tree.nbytes(jax.eval_shape(model.init, jax.random.key(0)))
    for way in ("bytes_up", "bytes_down"):
        curves[way] = old[way] * np.arange(1, points + 1) / (points * script.options.seeds)
    return [_Cell(name, "", script.options.every, curves)]


def _decentralised(name: str, old: _Values, script: _Script) -> list[_Cell]:
    options = script.options
    method, _, value = name.rpartition("_")
    varied = options.alphas if hasattr(options, "alphas") else options.losses
    labels = script.method(options.methods, method), script.setting((f"{x:g}" for x in varied), value)
    curves = {"accuracy": old["mean"], "worst_peer's_accuracy": old["lowest"]}
    curves |= {"deviation_of_accuracy": old["spread"], "averaged_model's_accuracy": old["averaged"]}
    grid = [{"learning_rate": old["rate"]}] if len(old["rates"]) > 1 else None
    return [_Cell(*labels, script.values["every"], curves, grid, seconds=old["seconds"])]


def _diloco(name: str, old: _Values, script: _Script) -> list[_Cell]:
    """The first point of each curve is that of the initial model."""
    loss, accuracy = (_floats(old[metric])[:, :, 1:] for metric in ("loss", "accuracy"))
    grid = [{"learning_rate": rate} for rate in script.options.learning_rates]
    best = int(np.argmin(np.nan_to_num(loss[:, :, -1], nan=np.inf).mean(1)))
    curves = {"loss": loss, "accuracy": accuracy, "perplexity": np.exp(loss)}
    return [_Cell(name, "", script.methods[name]["every"], curves, grid, best)]


def _dp_fedavg(name: str, old: _Values, script: _Script) -> list[_Cell]:
    curves = {"accuracy": _ends(old["accuracy"]) / 100, "clip": _ends(old["clip"])}
    curves |= {"epsilon": old["epsilon"], "noise": old["noise"]}
    return [_Cell(name, "", script.options.rounds, curves, seconds=old["seconds"])]


def _fedprox_stragglers(name: str, old: _Values, script: _Script) -> list[_Cell]:
    options = script.options
    if options.seeds > 1:  # curves are means over seeds
        return []
    names = (f"{data}_{100 * share:g}" for data in options.settings for share in options.stragglers)
    setting = script.setting(names, name)
    mus = [mu for mu in options.mus if mu > 0]
    best = mus[np.argmin(np.nan_to_num(_floats([old[f"mu_{mu}"]["end_loss"] for mu in mus]), nan=np.inf))]
    cells = []
    for method, key, mu in (("FedAvg", "fedavg", 0.0), ("mu = 0", "mu_0.0", 0.0), ("FedProx", f"mu_{best}", best)):
        curves = {"accuracy": old[key]["accuracy"], "train_loss": old[key]["loss"]}
        if method == "FedProx":
            curves |= {
                way: old[way] * _floats(old[key]["rounds"]) / old["rounds"] for way in ("bytes_up", "bytes_down")
            }
        cells.append(_Cell(method, setting, 1, curves, [{"mu": mu}], seconds=old["seconds"] / 3))
    return cells


def _few_in_common(name: str, old: _Values, script: _Script) -> list[_Cell]:
    """One row, with the best evaluation, which is the one that the script shows."""
    return [_Cell(name, "", script.methods[name]["rounds"], {"auc": _ends(old["auc"])})]


def _fewer_exchanges(name: str, old: _Values, script: _Script) -> list[_Cell]:
    if script.options.seeds > 1:  # curves are means over seeds
        return []
    return [_Cell(name, "", script.values["every"], {"AUC": old["auc"], "simulated_seconds": old["seconds"]})]


def _niid_bench(name: str, old: _Values, script: _Script) -> list[_Cell]:
    split, method = name.split("_")
    setting = script.setting(script.options.splits, split)
    return [_Cell(method, setting, script.options.every, {"accuracy": old["accuracy"]}, [old["setting"]])]


def _personalisation(name: str, old: _Values, script: _Script) -> list[_Cell]:
    data, method = name.split("_")
    curves = {f"{kind}_accuracy": old[kind] for kind in ("global", "adapted")}
    curves["accuracy"] = old[script.methods[method]["decides"]]
    chosen = {key.replace("personal_rate", "personal_learning_rate"): x for key, x in old["setting"].items()}
    return [_Cell(method, script.setting(script.options.sets, data), script.options.every, curves, [chosen])]


def _quantization_bits(name: str, old: _Values, script: _Script) -> list[_Cell]:
    """One row, with the mean of the last three evaluations."""
    rounds = script.options.rounds
    curves = {"accuracy": _ends(old["accuracy"]), "bytes_up": old["message"] * rounds * script.options.cohort}
    return [_Cell(name, "", rounds, curves)]


def _robust_aggregation(name: str, old: _Values, script: _Script) -> list[_Cell]:
    setting, _, rule = name.rpartition(", ")
    accuracy = _floats(list(old["accuracy"].values())) / 100
    grid = [{"attack": float(number)} for number in range(len(accuracy))]
    worst = int(np.argmin(accuracy[:, :, -1].mean(1)))
    return [_Cell(rule, setting, script.options.every, {"accuracy": accuracy}, grid, worst)]


def _scaffold_similarity(name: str, old: _Values, script: _Script) -> list[_Cell]:
    options = script.options
    if options.seeds > 1:  # curves are means over seeds
        return []
    method, _, share = name.rpartition("_")
    names = ["sgd_1", *(f"{one}_{e}" for one in ("scaffold", "fedavg", "fedprox") for e in options.epochs)]
    labels = script.method(names, method), script.setting((f"{100 * x:g}" for x in options.similarities), share)
    grid = [{"learning_rate": old["learning_rate"]}]
    return [_Cell(*labels, options.every, {"accuracy": old["curve"]}, grid, seconds=old["seconds"])]


def _sync_vs_async(name: str, old: _Values, script: _Script) -> list[_Cell]:
    if not name.startswith("staleness "):  # the others lack the curves of their quickest setting
        return []
    ends = _floats(old["accuracy"])  # [S, K]
    grid = [{"learning_rate": rate} for rate in script.options.learning_rates]
    best = int(np.argmax(np.nan_to_num(ends.mean(1))))
    return [_Cell(name, "", script.values["rounds"], {"accuracy": ends[:, :, None]}, grid, best)]


def _time_to_accuracy(name: str, old: _Values, script: _Script) -> list[_Cell]:
    curves = {"accuracy": old["accuracy"], "simulated_seconds": old["seconds"], "joules": old["joules"]}
    ends = {key: _ends(old[key]) / 100 for key in ("slow_accuracy", "others_accuracy", "never", "never_accuracy")}
    ends["slow_share"] = _ends(old["slow_share"])
    is_last = np.arange(len(old["accuracy"][0]))[::-1] == 0
    curves |= {key: np.where(is_last, end, np.nan) for key, end in ends.items()}
    return [_Cell(name, "", script.options.every, curves)]


def _vertical_adult(name: str, old: _Values, script: _Script) -> list[_Cell]:
    way, parties = name.split(", ")
    if way != "network":  # the script stores no results of trees
        return []
    return [_Cell(parties, "", script.options.epochs, {"auc": _ends(old["auc"])})]


# By experiment: from the name and the result of an old cell to its new cells; none if it stored too little.
# `adaptive_servers` needs the curves of all settings, and stored those of the best.
_READERS: Mapping[str, Callable[[str, _Values, _Script], list[_Cell]]] = {
    "async_vs_sync": _async_vs_sync,
    "carbon": _carbon,
    "choco": _choco,
    "compression_frontier": _compression_frontier,
    "decentralised_noniid": _decentralised,
    "diloco": _diloco,
    "dp_fedavg": _dp_fedavg,
    "dropped_messages": _decentralised,
    "fedprox_stragglers": _fedprox_stragglers,
    "few_in_common": _few_in_common,
    "fewer_exchanges": _fewer_exchanges,
    "niid_bench": _niid_bench,
    "personalisation": _personalisation,
    "quantization_bits": _quantization_bits,
    "robust_aggregation": _robust_aggregation,
    "scaffold_similarity": _scaffold_similarity,
    "sync_vs_async": _sync_vs_async,
    "time_to_accuracy": _time_to_accuracy,
    "vertical_adult": _vertical_adult,
}
