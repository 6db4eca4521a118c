"""Keeps the folders of the scripts for language models, which were written on `over_seeds` and now call `compare`.

    script                    over_seeds            compare
    train_lm                  out/seed_1            out/transformer/seed_1
    fine_tune_lm, diloco      out/seed_1/METHOD     out/METHOD/seed_1

A single seed has neither `seed_` folder, and `over_seeds` also copies it to `out/seed_0`. Runs of an earlier release
are copied to where `compare` continues them. When it ends, all runs are copied back for the programs that read them.
"""

import contextlib
import dataclasses
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from jfed import messages, report
from jfed._distributed import _processes
from jfed._storage import _files
from jfed.experiment._released import _over_cells_folders
from jfed.experiment._workloads.text.task import LanguageTask
from jfed.experiment.folder import _folder, _single_seed
from jfed.report._cells import seed_folder
from jfed.report._folder import files_of_seed

_MIGRATED = {"migrated": True}  # the config of a cell that `compare` takes as it is
_OF_A_RUN = (  # a user's own files stay where they are
    *("metrics.jsonl", "checkpoints", "summary.json", "jfed_warnings.json", "jfed_choices.json", "trackers.json"),
    *("bytes_by_client.csv", "labels_by_client.csv", "loss.png", "accuracy.png", "sample.txt", "adapter"),
)


@contextlib.contextmanager
def kept(whole: report.Run, name: str, options: Any, values: dict[str, Any]) -> Iterator[None]:
    """Surrounds the call of `compare` in one of these scripts, and does nothing for another.

    Args:
      whole: the experiment's folder.
      name: of the experiment.
      options: of the experiment.
      values: those for `compare` with names.

    Raises:
      Finished: if an earlier release has finished the run.
    """
    is_task = isinstance(values.get("train"), LanguageTask) and not values.get("grid")
    if name not in ("train_lm", "fine_tune_lm", "diloco") or not is_task or "methods" not in values:
        yield
        return
    layout = _Layout(whole, list(values["methods"]), has_subfolders=name != "train_lm")
    summary = _processes.by_first("folders", lambda: None if layout.has_index else whole.summary)
    if summary is not None and summary.get("seeds", 1) == options.seeds:
        _over_cells_folders.end(whole, name, summary)
    _processes.by_first("folders", layout.prepare)
    try:
        yield
    finally:
        try:
            if whole.writer and layout.has_index:
                layout.copy_back(options.seeds)
        except OSError as error:  # the runs are whole without their copies
            messages.warn(
                messages.Notice,
                f"{name}({whole.folder}): the copy of a seed in the folder layout of earlier jfed versions is "
                f"incomplete ({error}). The runs themselves are intact, so this matters only to programs that read "
                "that layout",
            )


@dataclasses.dataclass(frozen=True)
class _Layout:
    """The two places of each run."""

    whole: report.Run
    methods: Sequence[str]
    has_subfolders: bool  # whether a seed has one for each method

    @property
    def has_index(self) -> bool:
        """Whether `compare` has taken the folder over; until then, a killed migration starts again."""
        return (self.whole.folder / "cells.json").exists()

    def prepare(self) -> None:
        """Copies earlier runs to their cells. The options alone identify these, so `train_lm` may change its mesh."""
        out = self.whole.folder
        is_identified_by_options = not (self.has_index and self.has_subfolders)
        for method in self.methods:
            for seed in [] if self.has_index else report.seed_folders(out):
                if (self._run_in(seed, method) / "metrics.jsonl").exists():
                    self._take_over(seed, method)
            if (out / method / "config.json").exists() and is_identified_by_options:
                _folder.set_config(out / method, _MIGRATED)

    def copy_back(self, seeds: int) -> None:
        """Copies each run that has rows to where `over_seeds` has it."""
        out = self.whole.folder
        for method in self.methods:
            for number in range(seeds):
                run, seed = seed_folder(out / method, number), out / f"seed_{number}"
                if not (run / "metrics.jsonl").exists():
                    continue
                is_single = run == out / method
                self._write_config(seed, {"seed": number}, **({"copy_of": ".."} if is_single else {}))
                if self.has_subfolders:
                    self._write_config(seed / method, {"seed": number, "method": method})
                files = _single_seed.files_to_copy(dataclasses.replace(self.whole, folder=run))
                at_top = [path for path in files if path.name != "summary.json" and not self.has_subfolders]
                if not is_single:
                    _single_seed.remove_from(out, at_top)
                if (self._run_in(seed, method) / "summary.json").exists():  # the user may have added to it since
                    continue
                if is_single:
                    _single_seed.copy_into(out, at_top)
                _single_seed.copy_into(self._run_in(seed, method), files)

    def _run_in(self, seed: Path, method: str) -> Path:
        return seed / method if self.has_subfolders else seed

    def _take_over(self, seed: Path, method: str) -> None:
        cell, run = self.whole.folder / method, self._run_in(seed, method)
        if run != cell:
            target = cell if seed == self.whole.folder else cell / seed.name
            self._write_config(cell, {})
            self._write_config(target, {})
            _single_seed.copy_into(target, [path for path in files_of_seed(run) if path.name in _OF_A_RUN])

    def _write_config(self, folder: Path, config: dict[str, Any], **more: Any) -> None:
        stored = _files.read_json(self.whole.folder / "config.json") | {"config": self.whole.config | config}
        folder.mkdir(parents=True, exist_ok=True)
        _files.write(folder / "config.json", json.dumps(stored | more, indent=2))
