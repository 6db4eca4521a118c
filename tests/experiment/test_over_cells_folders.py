"""Folders that scripts wrote with `over_cells` resume, although the scripts are now written on `compare`.

The archive holds what `python -m jfed NAME --smoke --out NAME` wrote at 32eecbb, packed by `released/archive.py`.
"""

import json
import os
import sys
import zipfile
from pathlib import Path

import pytest
from test_experiments import fails_here, run_here

from jfed import report

ARCHIVE = Path(__file__).parents[1] / "released" / "over_cells_32eecbb.zip"
SCRIPTS = sorted({name.partition("/")[0] for name in zipfile.ZipFile(ARCHIVE).namelist()})
COMPUTED_AGAIN = {  # how the names of these cells begin
    "adaptive_servers": ("",),
    "choco": ("gossip",),
    "fedprox_stragglers": ("",),
    "scaffold_similarity": ("",),
    "sync_vs_async": ("synchronous", "bound", "asynchronous", "staleness-aware", "delay"),
    "vertical_adult": ("trees",),
}
FORMER_CLASSES = "began with the partition.classes of jfed 0.7"
pytestmark = pytest.mark.filterwarnings(f"ignore:.*{FORMER_CLASSES}")


def left(name, tmp_path, *, killed=True):
    """The folder of a script's run, by default as if killed after its last cell, and its summary without wall time."""
    with zipfile.ZipFile(ARCHIVE) as archive:
        archive.extractall(tmp_path, [file for file in archive.namelist() if file.startswith(f"{name}/")])
    summary = json.loads((tmp_path / name / "summary.json").read_text())
    if killed:
        (tmp_path / name / "summary.json").unlink()
        summary.pop("seconds", None)
    return tmp_path / name, summary


def resumed(folder):
    """The summary, without the warning that a partition is that of the release."""
    summary = json.loads(run_here(folder.name, "--smoke", "--resume", "--out", str(folder)).splitlines()[-1])
    if all(FORMER_CLASSES in line for line in summary.get("jfed_warnings", ())):
        summary.pop("jfed_warnings", None)
    return summary


def files_of(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def migrated(folder):
    """Whether each cell of the comparison has been taken over."""
    cells = report.read_comparison(folder).cells
    return [json.loads((cell.folder / "config.json").read_text())["cell"]["begun_in"] == 1 for cell in cells]


def test_a_finished_run_ends_with_its_summary_and_only_gains_a_warning(tmp_path):
    folder, summary = left("niid_bench", tmp_path, killed=False)
    before = files_of(folder)
    assert resumed(folder) == summary
    changed = {path.name: text for path, text in files_of(folder).items() if before.get(path) != text}
    assert changed.keys() == {"summary.json", "jfed_warnings.json"}
    assert all(FORMER_CLASSES in text.decode() for text in changed.values())


@pytest.mark.parametrize(
    "name", [name if name == "niid_bench" else pytest.param(name, marks=pytest.mark.slow) for name in SCRIPTS]
)
def test_a_killed_run_keeps_its_cells_and_ends_in_the_results_that_they_had(name, tmp_path, capsys):
    folder, summary = left(name, tmp_path)
    before = {path: text for path, text in files_of(folder).items() if len(path.parts) > 1}
    again = sorted({p.parent.name for p in before if p.parent.name.startswith(COMPUTED_AGAIN.get(name, ()))})
    found, notes = resumed(folder), [line for line in capsys.readouterr().err.splitlines() if "over_cells" in line]
    assert files_of(folder / "over_cells") == before
    assert [str(again) in line for line in notes] == [True] * bool(again)
    assert again or all(migrated(folder))
    assert summary.keys() <= found.keys()
    for key, value in summary.items():
        if not key.startswith(COMPUTED_AGAIN.get(name, ())):  # other compilers train to other bits
            assert found[key] == (value if value is None else pytest.approx(value, rel=1e-5)), key
    report.write_page(folder)


@pytest.mark.slow
def test_only_the_cell_that_had_not_finished_is_trained(tmp_path):
    folder, summary = left("niid_bench", tmp_path)
    (folder / "two_SCAFFOLD" / "summary.json").unlink()
    found = resumed(folder)
    assert found == pytest.approx(summary, abs=0.01) and migrated(folder) == [True, False]
    assert resumed(folder) == found


@pytest.mark.slow
def test_a_migration_that_is_killed_again_and_again_ends_like_one_that_is_not(tmp_path, monkeypatch):
    (whole, _), (folder, _) = left("niid_bench", tmp_path / "whole"), left("niid_bench", tmp_path / "killed")
    for name, steps in (("rename", 1), ("replace", 3), ("replace", 9)):
        left_over, move = iter(range(steps)), getattr(os, name)
        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(os, name, lambda *p, n=left_over, f=move: f(*p) if next(n, -1) >= 0 else sys.exit())
            resumed(folder)
        assert not (folder / "cells.json").exists()
    assert resumed(folder) == resumed(whole)
    assert files_of(folder) == files_of(whole)


@pytest.mark.parametrize("flags", [("--seeds", "4"), ("--batch-size", "8")])
def test_other_seeds_or_settings_are_refused_as_they_were_and_change_nothing(tmp_path, flags):
    folder, _ = left("niid_bench", tmp_path)
    before = files_of(folder)
    assert "another config" in fails_here("niid_bench", "--smoke", "--resume", "--out", str(folder), *flags)
    assert files_of(folder) == before
