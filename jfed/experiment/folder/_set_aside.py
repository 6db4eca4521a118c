"""Moves the runs of methods that have changed out of a comparison, into one that can still be read and repeated.

out/set_aside/1/    cells.json, the folders of these cells, and the config.yaml and the code that have made them
"""

from collections.abc import Mapping
from pathlib import Path

from jfed import messages, report
from jfed._storage import _files, migrate
from jfed.experiment.folder import _caption, _config, _folder
from jfed.report._cells import Plan, key_of
from jfed.report._label_words import read_words


def comparisons(out: Path) -> list[Path]:
    """Those that a comparison has set aside, the earliest first."""
    folders = [path.parent for path in (out / _folder.SET_ASIDE).glob("*/cells.json")]
    return sorted((folder for folder in folders if folder.name.isdecimal()), key=lambda folder: int(folder.name))


def move(out: Path, folders: Mapping[tuple[str, str], Path]) -> None:
    """Sets the folders of some methods and settings aside; they keep their places in the index.

    The caller holds the lock of the index. A process that is killed meanwhile loses nothing: the next one moves what
    is left into a further folder.
    """
    index, about = _folder.read_index(out)
    known = {key_of(plan): plan for plan in index}
    plans = [known.get(key, Plan(*key, folder, seeds=1)) for key, folder in folders.items()]
    if not plans:
        return
    for plan in plans:
        _folder.require_idle(plan)
    target = out / _folder.SET_ASIDE / str(1 + max((int(folder.name) for folder in comparisons(out)), default=0))
    target.mkdir(parents=True, exist_ok=True)
    _files.write(target / "config.json", (out / "config.json").read_bytes())
    _keep_config(out, target, {plan.method for plan in plans})
    kind, words = about.get("result", "last"), read_words(about)
    caption = _caption.caption(plans, about["last"], kind=kind, words=words, metric=about["metric"])
    _folder.write_index(report.Run(target, {}, writer=True), plans, about | {"caption": caption})
    for plan in plans:
        _files.move_folder(plan.folder, target / plan.folder.name)
    methods = ", ".join(dict.fromkeys(plan.method for plan in plans))
    messages.note(f"{methods} changed, and will be trained anew. The earlier runs have been moved to {target}")


def _former(out: Path) -> list[Path]:
    return list(filter(migrate.has_former_rules, [out, *(plan.folder for plan in _folder.read_index(out)[0])]))


def has_former_runs(out: Path) -> bool:
    """Whether a comparison began under rules that have since been corrected."""
    return bool(_former(out))


def check_rules(out: Path, *, retrains: bool) -> None:
    """Refuses to continue such a comparison."""
    for folder in [] if retrains else _former(out):
        migrate.refuse_former_rules(folder, "Give --retrain-changed or retrain_changed=True, which sets its runs aside")


def move_all(out: Path) -> None:
    """Sets all runs of such a comparison aside, since no new one could stand beside them."""
    with _folder.locked(out):
        if has_former_runs(out):  # unless another job has been quicker
            index, _ = _folder.read_index(out)
            move(out, {key_of(plan): plan.folder for plan in index if plan.folder.exists()})
            (out / _config.FILE).unlink(missing_ok=True)
            (out / "cells.json").unlink(missing_ok=True)
            migrate.renew(out)


def _keep_config(out: Path, target: Path, labels: set[str]) -> None:
    """Writes the part of a comparison's config.yaml that has made some methods, with the code that it names."""
    documents = []
    for held in _config.read(out / _config.FILE) if (out / _config.FILE).exists() else []:
        methods = {label: one for label, one in held["methods"].items() if label in labels}
        if held.get("against") in held["methods"]:
            del held["against"]
        documents += [held | {"methods": methods}] if methods else []
    if documents:
        _config.write(target, documents)
    for name in (_folder.for_code(out), _folder.CODE_BESIDE_A_CELL):
        if (out / name).exists() and not (target / name).exists():
            _files.copy_files(out / name, target / name)
