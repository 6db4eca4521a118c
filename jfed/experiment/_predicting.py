"""Predicts the rows of a table with a kept model and its encoding, for `jfed predict`.

Notation: E rows, F features, K classes.
"""

import csv
import io
import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from scipy import special

from jfed import data
from jfed._gpu import compiler
from jfed._storage import _files
from jfed.core import Tree
from jfed.data._tables import _cells, _frames, _names, _parties, _site_files
from jfed.data.table import Rules
from jfed.experiment import _spelling, kept
from jfed.experiment._workloads.blueprints import Blueprint
from jfed.experiment._workloads.data import encoding, frames, tables
from jfed.experiment.folder import _folder
from jfed.report._cells import seed_folder
from jfed.report._tables import as_text

_BATCH = 4096  # rows


def predictions(
    folder: str | os.PathLike,
    rows: Any,
    *,
    method: str | None = None,
    setting: str | None = None,
    seed: int = 0,
    client: int | None = None,
    model: str | None = None,
    id: str | None = None,
    **form: Any,
) -> dict[str, list[Any]]:
    """Predicts each row of a table.

    Args:
      folder: of a comparison that has kept its models, of one of its methods or seeds, or of a single model.
      rows: a table as `data.read_table` takes it. It needs all the model's columns, in any order, and no labels.
      method: the label of the method, if the comparison has several.
      setting: that of the setting, likewise.
      seed: the number of the run.
      client: the one whose personal model predicts; by default the global model does.
      model: "file.py:name" of the user's own model, since no file is run that only the folder names.
      id: a column that is copied, to join the result with the rows. It also joins a table for each party.
      **form: the options of `read_table` that describe the file.

    Returns:
      The columns by name: the ids; the class or the amount, under the name of the label; each class's probability.
    """
    held = _folder_of_model(_files.stored(folder), method, setting, seed)
    meaning, blueprint = encoding.read(held), kept.read_blueprint(held)
    if meaning.rules is None or blueprint is None or len(blueprint.shape) > 1:
        raise ValueError(
            f"predict({folder}): the saved model does not take the rows of a table as input, and `predict` works only "
            "on tables. Load the model in Python with experiment.load_model."
        )
    rules, classes = meaning.rules._replace(client=None), meaning.classes
    cells = _cells_of(rows, rules, id, form)
    x = data.read_table(cells._replace(frame=cells.frame[rules.parties["x"]]), like=rules, **form).examples["x"]
    blueprint = _with_model(blueprint, model, x.shape[1], max(len(classes), 1))
    outputs = _outputs(*kept._loaded(held, blueprint, None, client, f"predict({folder})"), x)
    columns: dict[str, list[Any]] = {} if id is None else {id: _names.words(cells, id)}
    if blueprint.targets is not None or (not classes and outputs.shape[1] == 1):
        return columns | {rules.label: list(outputs[:, 0])}
    return columns | _of_classes(rules.label, outputs, classes)


def write(path: Path, columns: dict[str, list[Any]]) -> None:
    """Writes predictions as CSV, in which no name or id becomes a formula."""
    text = io.StringIO()
    for row in (list(columns), *zip(*columns.values(), strict=True)):
        cells = (as_text(x) if isinstance(x, str) and not _cells.is_number(x) else x for x in row)
        csv.writer(text, lineterminator="\n").writerow(cells)
    path.parent.mkdir(parents=True, exist_ok=True)
    _files.write(path, text.getvalue())


def _folder_of_model(folder: Path, method: str | None, setting: str | None, seed: int) -> Path:
    """The folder with the `models.npz` of one run."""
    where, plans = f"predict({folder})", _folder.read_index(folder)[0]
    chosen = [plan for plan in plans if method in (None, plan.method) and setting in (None, plan.setting)]
    if (plans or method is not None or setting is not None) and len(chosen) != 1:
        options = [f"--method {plan.method!r}" + f" --setting {plan.setting!r}" * bool(plan.setting) for plan in plans]
        more = f", or likewise any other of the {len(options)} runs" * (len(options) > 6)
        fix = f"Give {' or '.join(options[:6])}{more}" if plans else "Leave out --method and --setting"
        if not plans:
            fault = "this folder is not that of a whole comparison, so it has no methods or settings to choose from"
        elif chosen:
            fault = f"this folder has {len(chosen)} runs that differ in method or setting, and `predict` needs one"
        else:
            fault = "no run in this folder has the method and setting that you give"
        raise ValueError(f"{where}: {fault}. {fix}.")
    held = seed_folder(chosen[0].folder if chosen else folder, seed)
    if chosen:
        kept.check(where, folder, chosen[0], seed)
    elif not (held / kept.FILE).exists():
        raise ValueError(f"{where}: it has kept no model of seed {seed}. Give the --out folder of a comparison.")
    return held


def _cells_of(rows: Any, rules: Rules, id: str | None, form: dict[str, Any]) -> _cells.Cells:
    """The model's columns and the ids, which are read together so that they have the same rows."""
    if id == rules.label:
        raise ValueError(
            f"predict(id={id!r}): this is the column to predict, so it cannot also identify the rows. Give another "
            "column as `id`."
        )
    ids = [] if id is None else [id]
    words = [name for name, learned in rules.columns.items() if isinstance(learned, list)]
    rows = rows if id is None else frames.in_pandas(rows, rules.label)
    if tables.are_several(rows):
        files = _site_files.splits_of(rows)
        if files.keys() != {"train"} or not isinstance(files["train"], dict):
            raise ValueError(
                f"predict({rows}): these files are named as splits (train, validation, test) or as numbered shards. "
                "Give the one file to predict, or a folder with one file for each party, named after that party."
            )
        if id is None:
            raise ValueError(
                f"predict({rows}): there are several tables. If each belongs to one party, add --id with the column "
                "that joins them; otherwise give a single table."
            )
        form = form | {"words": words, "missing": rules.missing, "only": [*rules.columns]}
        rows, form = _parties.joined(files["train"], id=id, label=rules.label, **form).frame, {}
    asked = _cells.Asked("predict", [*rules.parties["x"], *ids], [*words, *ids], _names.in_any_case(rules.missing))
    # With all columns, a row counts also if those of the model are empty in it.
    return _frames.read(
        rows, asked._replace(others=True, leave_out=[""]), _frames.checked("predict", _cells.format_of(form))
    )


def _with_model(blueprint: Blueprint, model: str | None, features: int, outputs: int) -> Blueprint:
    """The blueprint with the name of the user's model, and with the sizes that such a function may ask for."""
    is_own = blueprint.name is None or _spelling.is_own(blueprint.name)
    if is_own and model is None:
        raise ValueError(
            "predict: the run used a model of your own, which jfed cannot rebuild from the folder. Give the file and "
            f"function that define it, as in --model {blueprint.name or 'mine.py:net'}."
        )
    if model is None:
        return blueprint
    if not is_own and model != blueprint.name:
        raise ValueError(
            f"predict(--model {model}): the folder has the model {blueprint.name}, and its saved parameters fit only "
            "that model. Leave out --model."
        )
    return blueprint._replace(name=model, shape=blueprint.shape or (features,), outputs=blueprint.outputs or outputs)


def _outputs(model: Any, params: Tree, x: np.ndarray) -> np.ndarray:
    """The logits [E, K] or the amounts [E, 1] of inputs [E, F]."""
    apply = compiler.jit(model.apply)
    try:
        batches = [
            np.asarray(apply(params, x[first : first + _BATCH]), np.float32) for first in range(0, len(x), _BATCH)
        ]
    except (TypeError, KeyError, IndexError) as error:
        raise ValueError(
            f"predict: the model does not take the kept parameters of this run ({error!s:.200}). Give the model that "
            "was trained as --model."
        ) from error
    return np.concatenate(batches).reshape(len(x), math.prod(batches[0].shape[1:]))


def _of_classes(label: str, logits: np.ndarray, classes: Sequence[str]) -> dict[str, list[Any]]:
    """The likeliest class of each row, and all probabilities. A single logit is that of the second class."""
    logits = np.hstack([np.zeros_like(logits), logits]) if logits.shape[1] == 1 else logits
    names = list(classes[: logits.shape[1]]) or [*map(str, range(logits.shape[1]))]
    shares = special.softmax(logits[:, : len(names)], axis=1)
    if not np.isfinite(shares).all():
        raise ValueError(
            "predict: the model's outputs are not finite (NaN or infinite), probably because training diverged. Use a "
            "run that has not diverged, such as one with a lower learning rate."
        )
    likeliest = {label: [names[i] for i in shares.argmax(1)]}
    return likeliest | {f"probability {name}": list(shares[:, i]) for i, name in enumerate(names)}
