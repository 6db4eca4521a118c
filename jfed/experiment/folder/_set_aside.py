"""Moves the runs of methods that have changed out of a comparison, into one that can still be read and repeated.

out/set_aside/1/    cells.json, the folders of these cells, and the config.yaml and the code that have made them
"""

from collections.abc import Mapping
from pathlib import Path

from jfed import messages, report
from jfed._storage import _files, migrate
from jfed.experiment._workloads.data import encoding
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
    target = _next_folder(out)
    for name in "config", *encoding.OF_DATA:  # kept models may have no other encoding
        _files.copy_files(out / f"{name}.json", target / f"{name}.json")
    _keep_config(out, target, {plan.method for plan in plans})
    kind, words = about.get("result", "last"), read_words(about)
    caption = _caption.caption(plans, about["last"], kind=kind, words=words, metric=about["metric"])
    _folder.write_index(report.Run(target, {}, writer=True), plans, about | {"caption": caption})
    for plan in plans:
        _files.move_folder(plan.folder, target / plan.folder.name)
    methods = ", ".join(dict.fromkeys(plan.method for plan in plans))
    messages.note(f"{methods} changed, and will be trained anew. The earlier runs have been moved to {target}")


def _former(out: Path) -> list[Path]:
    """The folder of a comparison and those of its cells, also of unlisted ones, if they began under former rules."""
    return list(filter(migrate.has_former_rules, [out, *_cells(out)]))


def _cells(out: Path) -> list[Path]:
    return sorted(path.parent for path in out.glob("*/config.json"))


def has_former_runs(out: Path) -> bool:
    """Whether a comparison began under rules that have since been corrected."""
    return bool(_former(out))


def check_rules(out: Path, *, retrains: bool) -> None:
    """Refuses to continue such a comparison, and to set aside what is no comparison."""
    for folder in _former(out):
        if not (out / "cells.json").exists():
            migrate.refuse_former_rules(folder)
        if not retrains:
            migrate.refuse_former_rules(folder, "Give --retrain-changed or retrain_changed=True, which sets it aside")


def move_all(out: Path) -> None:
    """Sets such a comparison aside whole, since no new run could stand beside its runs.

    Its files are copied first, so a process that is killed loses nothing; the next one moves what is left.
    """
    with _folder.locked(out):
        if not has_former_runs(out):  # another job has been quicker
            return
        for plan in _folder.read_index(out)[0]:
            _folder.require_idle(plan)
        target, cells, code = _next_folder(out), _cells(out), {_folder.for_code(out), _folder.CODE_BESIDE_A_CELL}
        for path in out.iterdir():
            if path.is_file() or path.name in code:
                _files.copy_files(path, target / path.name)
        for cell in cells:
            _files.move_folder(cell, target / cell.name)
        migrate.renew(out)
        for name in _config.FILE, "jfed_warnings.json", "cells.json":
            (out / name).unlink(missing_ok=True)
    messages.note(f"All methods will be trained anew. The earlier comparison has been moved to {target}")


def _next_folder(out: Path) -> Path:
    target = out / _folder.SET_ASIDE / str(1 + max((int(folder.name) for folder in comparisons(out)), default=0))
    target.mkdir(parents=True, exist_ok=True)
    return target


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
