"""Opens, writes and reads run folders.

`config.json` records the versions of jfed, JAX and Python, the devices, and a format number that stands for all files
of its folder. Checkpoints and adapters state their format too. The tests open folders that earlier releases wrote.

`experiment.over_cells` makes a folder for each cell. If several processes share a run, the first writes all files
except checkpoints, to which each process writes its part.
"""

import dataclasses
import errno
import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from jfed._distributed import _processes
from jfed._storage import _files, _formats
from jfed.report import _config, _doubts, _trackers

STAGE = ".copying"  # the folder in which the copies of files are made
_OF_ALL_SEEDS = (  # files and folders
    r"seed_\d+|(config|tuned|tuning|tuning_curves|grid|grid_\d+|jfed_effects)\.json|config\.yaml|\..*"
)


@dataclasses.dataclass(frozen=True)
class Run:
    """A run folder that is open for writing, from `open_run`."""

    folder: Path
    config: dict[str, Any]
    writer: bool  # whether this process writes the files
    track: str | None = None  # the tracker that also gets rows and summary

    @property
    def checkpoints(self) -> Path:
        """The folder of the run's checkpoints, for `jfed.checkpoint`; it is made when it is first asked for."""
        if self.writer and not (self.folder / "summary.json").exists():
            (self.folder / "checkpoints").mkdir(exist_ok=True)
        return self.folder / "checkpoints"

    @property
    def summary(self) -> dict[str, Any] | None:
        """The summary that `finish` wrote, or None while the run is not finished."""
        path = self.folder / "summary.json"
        return _doubts.without(_files.read_json(path)) if path.exists() else None

    @property
    def finished(self) -> bool:
        """Whether the run has finished."""
        return self.summary is not None


def open_run(
    folder: str | os.PathLike,
    config: Any,
    *,
    resume: bool = False,
    writer: bool | None = None,
    track: str | None = None,
) -> Run:
    """Starts a run in a new folder, or resumes the run in an existing one.

    With `track`, `log` and `finish` also send rows and summary to a tracker, in which the folder is one run with its
    config. A resumed run continues that run, and sends the rows after its checkpoint again.

    | `track` | sends to |
    |---|---|
    | `"tensorboard"` | `folder/tensorboard/`; see it with `tensorboard --logdir runs` |
    | `"wandb"` | the project `WANDB_PROJECT`, by default "jfed" |
    | `"mlflow"` | the experiment `MLFLOW_EXPERIMENT_NAME`, by default "jfed", at `MLFLOW_TRACKING_URI` |

    A folder in a bucket is reached by TensorStore, which comes with Orbax and finds the usual credentials of Google and
    Amazon. They need the rights to list, read, write and delete objects. `AWS_ENDPOINT_URL` names another S3 server,
    and other URLs than `gs://` and `s3://` are refused. Rows of metrics are sent at most every five seconds, and before
    each checkpoint. You can copy a run folder between a bucket and a disk, and resume it there. `run.folder / "name"`
    has the common methods of a `Path`, such as `write_text` and `open`. It is no local file name, so write
    `with (run.folder / "x.npy").open("wb") as file: np.save(file, x)`.

    Args:
      folder: the run's folder, which is created if it does not exist; it may be in `gs://` or `s3://`.
      config: a dict or dataclass of numbers, strings, lists and dicts.
      resume: whether to resume the run in the folder; if it holds none, a new run starts.
      writer: whether this process writes the files; by default only process 0 of `jax.distributed` does.
      track: one of the experiment trackers in the table, or None.

    Returns:
      A `Run`; check `run.finished` before you train.

    Raises:
      ValueError: if `folder` holds a run and `resume` is False, a run with another config, or other files;
        if it cannot be written; or if the tracker is not installed. Files in the folder are not changed.
    """
    folder = _files.stored(folder).absolute()
    config = _config.plain(config, "config", nonfinite=str)
    writer = _processes.index() == 0 if writer is None else writer
    run = Run(folder, config, writer, track)
    if track == "tensorboard":
        _files.require_disk(
            folder, "track='tensorboard'", "choose a local folder, or use track='wandb' or track='mlflow'"
        )
    if track:
        _trackers.package(track)
    if not writer:
        return run
    _trackers.close(folder)  # an interrupted run in a notebook leaves it open
    try:
        if (folder / "config.json").exists():
            _config.check_same_run(folder, config, resume)
        else:
            start(folder, config)
        if not run.finished:  # the folder of a finished run may be read-only
            if not _files.is_writable(folder):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
            rewind(run, sys.maxsize)  # so that the next row starts on a line of its own
    except OSError as error:
        cure = "choose another folder, or change this one's permissions."
        raise ValueError(f"{folder}: this folder cannot be written ({error.strerror}); {cure}") from error
    return run


def start(folder: Path, config: dict[str, Any], **more: Any) -> None:
    """Makes a new run folder by writing its `config.json` in one step, with `more` keys beside the config."""
    # A kill may have left a start that did not get as far as config.json.
    found = [path.name for path in folder.iterdir()] if folder.exists() else []
    others = {name for name in found if name != "config.json.tmp" and not name.startswith(".")}
    if others:
        raise ValueError(
            f"{folder}: this folder holds {min(others)} but no run, and a new run needs an empty folder. "
            "Choose another folder (--out on the command line)."
        )
    folder.mkdir(parents=True, exist_ok=True)
    content: dict[str, Any] = {"config": config, "environment": _config.environment(), "format": _formats.RUN}
    content |= {"partitions": _formats.PARTITIONS, "defaults": _formats.DEFAULTS}
    _files.write(folder / "config.json", json.dumps(content | more, indent=2))


def of_seeds(whole: Run, seeds: int) -> Iterator[Run]:
    """Opens the run of each seed in turn: `whole` itself for a single one, else its folders `seed_0`, `seed_1`, ...

    If more seeds follow a single one, its files move to `seed_0` first.
    """
    first = whole.folder / "seed_0"
    single = seeds == 1 and (not first.exists() or is_copy(first))
    if whole.writer and not single and (not (first / "config.json").exists() or is_copy(first)):
        _move_into(whole, first)
    single = _processes.of_first(single)  # the others wait for the move, and may not see the folder
    if single:
        yield dataclasses.replace(whole, config=whole.config | {"seed": 0})
        return
    for seed in range(seeds):
        config = whole.config | {"seed": seed}
        yield open_run(whole.folder / f"seed_{seed}", config, resume=True, writer=whole.writer, track=whole.track)


def _move_into(whole: Run, first: Path) -> None:
    """Makes the run of a single seed the first of several."""
    first.mkdir(exist_ok=True)
    (first / "config.json").unlink(missing_ok=True)  # that of a copy
    _files.remove_folder(first / STAGE)
    for path in files_of_seed(whole.folder):
        _merge(path, first / path.name)
    held = _files.read_json(whole.folder / "config.json") | {"config": whole.config | {"seed": 0}}
    _files.write(first / "config.json", json.dumps(held, indent=2))  # last, so that a killed move goes on at a resume


def _merge(path: Path, target: Path) -> None:
    """Moves a file or folder. A file that differs from its copy is the experiment's own, and stays."""
    if path.is_symlink() or not target.exists():
        path.replace(target)
    elif path.is_dir():
        for inner in sorted(path.iterdir()):
            _merge(inner, target / inner.name)
        if not any(path.iterdir()):
            path.rmdir()
    elif target.is_file() and _files.sha256(path) == _files.sha256(target):
        path.unlink()


def files_of_seed(folder: Path) -> list[Path]:
    """The files and folders that belong to the single seed of an experiment."""
    paths = sorted(folder.iterdir())
    return [path for path in paths if not re.fullmatch(_OF_ALL_SEEDS, path.name)]


def is_copy(folder: Path) -> bool:
    """Whether a folder only repeats the run of its parent, as `seed_0` does for the single seed of an experiment."""
    try:
        return _files.read_json(folder / "config.json")["copy_of"] == ".."
    except (OSError, *_files.MISFIT):
        return False


def seed_folders(folder: str | os.PathLike) -> list[Path]:
    """The run folders of an experiment's seeds, in order: `seed_0`, `seed_1`, ..., or `folder` for a single seed."""
    folder = _files.stored(folder)
    found = {path.parent for path in folder.glob("seed_*/config.json") if path.parent.name[5:].isdecimal()}
    return sorted((path for path in found if not is_copy(path)), key=lambda path: int(path.name[5:])) or [folder]


def log(run: Run, row: Mapping[str, Any]) -> None:
    """Appends a row to the metrics, and returns when it is on disk.

    The row needs the rounds completed under "round". In a bucket, rows are sent every few seconds, and before any
    checkpoint.
    """
    row = _config.plain(row, "row")
    if isinstance(row.get("round"), bool) or not isinstance(row.get("round"), int):
        raise ValueError(
            f"log(row={row}): each row needs a whole number under 'round'. Add the number of completed rounds to the "
            f"row, as in {{'round': 10, ...}}."
        )
    if run.writer:
        if run.track:
            _tracker(run, run.track).log(row)
        _files.append(run.folder / "metrics.jsonl", json.dumps(row, allow_nan=False) + "\n")


def rows(folder: str | os.PathLike) -> list[dict[str, Any]]:
    """Reads the metrics of a run folder, without a last line that breaks off; `[]` if nothing was logged.

    Raises:
      ValueError: if the folder holds no run, or a line that is not the last is not JSON.
    """
    _formats.check_file(_files.stored(folder) / "config.json", _formats.RUN)
    return [row for _, row in _lines(_files.stored(folder))]


def rewind(run: Run, round: int) -> None:
    """Drops the rows after `round`, as if the run had stopped there.

    A resumed run calls this with the step of the checkpoint that it restored, or 0 if there is none. Its
    metrics then become equal, byte for byte, to those of a run without a break. A last line that breaks off is dropped
    too.
    """
    if run.writer:
        kept = [line for line, row in _lines(run.folder) if row["round"] <= round]
        if kept:
            _files.write(run.folder / "metrics.jsonl", "".join(kept))
        else:
            (run.folder / "metrics.jsonl").unlink(missing_ok=True)


def finish(run: Run, summary: Mapping[str, Any], *, show: bool = True) -> dict[str, Any]:
    """Writes the summary of a run and prints it as one line of JSON, the last line of an experiment's output.

    For a run that has finished before, `finish(run, run.summary)` prints the same line again and writes nothing.
    If the folder has warnings (`warnings_of`), the file and the line list them under "jfed_warnings".

    Args:
      run: the run, from `open_run`.
      summary: a dict of numbers, strings, lists and dicts.
      show: whether to print the summary; False suits a run that is part of a larger one.

    Returns:
      The summary in the types of JSON, in every process.
    """
    plain: dict[str, Any] = _config.plain(summary, "summary")
    if run.writer:
        doubts = _doubts.lines(_doubts.warnings_of(run.folder))
        stored = plain | ({_doubts.IN_SUMMARY: doubts} if doubts else {})
        text, path = json.dumps(stored, allow_nan=False) + "\n", run.folder / "summary.json"
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            if run.track:  # first, so that a run whose tracker fails can be resumed
                _tracker(run, run.track).summarise(plain)
            _files.write(path, text)
        _trackers.close(run.folder)
        if show:
            print(text, end="", flush=True)
    return plain


def save(run: Run, **values: Any) -> None:
    """Writes each value to a JSON file beside the settings: `save(run, rules=table.rules)` writes `rules.json`."""
    if taken := values.keys() & {"config", "summary"}:
        raise ValueError(
            f"save({min(taken)}=...): {min(taken)}.json is the run's own file, which this call would overwrite. Save "
            "the value under another name."
        )
    for name, value in values.items() if run.writer else ():
        _files.write(run.folder / f"{name}.json", json.dumps(_config.plain(value, name), allow_nan=False))


def tensorboard(folder: str | os.PathLike) -> Callable[[Mapping[str, Any]], None]:
    """A tracker that writes TensorBoard's files to a folder; needs `pip install "jfed[tensorboard]"`.

    A tracker is a function of a row. Pass it to `experiment.record(track=...)`, or give it the rows of a run that has
    ended:

        track = report.tensorboard("boards/first")
        for row in report.rows("runs/first"):
            track(row)
    """
    return _trackers.board(_files.located(folder)).log


def _tracker(run: Run, name: str) -> _trackers.Tracker:
    return _trackers.of_folder(name, run.folder, run.config, lambda: rows(run.folder))


def _lines(folder: Path) -> list[tuple[str, dict[str, Any]]]:
    """Reads the lines of the metrics, each with its row, without empty lines and a last one that breaks off."""
    path = folder / "metrics.jsonl"
    if not path.is_file():
        if (folder / "config.json").is_file():
            return []
        raise ValueError(f"rows({folder}): this folder holds no metrics.jsonl; give the folder of a run.")
    content = _files.content(path)
    lines = re.split("\r\n?|\n", content.decode(json.detect_encoding(content), "replace"))
    found: list[tuple[str, dict[str, Any]]] = []
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        row: Any = None
        reason = "each line must be a JSON object in UTF-8 with a whole number under 'round'"
        try:
            row = json.loads(line)
        except (ValueError, RecursionError) as error:
            reason = str(error)
            if number == len(lines) and "Extra data" not in reason:  # which would follow a whole row
                break  # a kill may have cut the last line off
        completed = row.get("round") if isinstance(row, dict) else None
        if not isinstance(completed, int | float) or completed % 1 != 0 or "\ufffd" in line:
            raise ValueError(
                f"rows({folder}): line {number} of metrics.jsonl is damaged ({reason}); correct or remove that line."
            )
        found.append((line + "\n", row))
    return found
