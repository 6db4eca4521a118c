"""Files and folders as users name and keep them, for every function that takes a path."""

import gzip
import io
import json
import os
import tarfile
import zipfile

import numpy as np
import pytest

from jfed import checkpoint, data, ledger, report
from jfed._storage import _files
from jfed.systems import traces


def test_a_path_below_the_home_folder_means_that_folder_wherever_one_is_taken(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    report.log(report.open_run("~/run", {}), {"round": 1})
    checkpoint.save("~/run/checkpoints", 1, {"w": np.zeros(2)})
    ledger.write(ledger.empty(2), "~/run")

    report.write_page("~/run", "~/page.html")
    data.save_memory_mapped("~/clients", [{"y": np.arange(2)}])
    (tmp_path / "home/leaf.json").write_text(
        '{"users": [1], "num_samples": [1], "user_data": {"1": {"x": [5], "y": [0]}}}'
    )
    assert os.listdir(tmp_path) == ["home"]
    assert report.rows("~/run") == [{"round": 1}] and checkpoint.latest("~/run/checkpoints") == 1
    assert data.memory_mapped("~/clients").size.tolist() == [2] and data.read_leaf("~/leaf.json")[1] == ["1"]


@pytest.mark.parametrize("depth", [2000, 100_000])
def test_json_that_is_nested_too_deeply_is_refused_by_name(tmp_path, depth):
    deep = '{"config": ' + '{"a": ' * depth + "1" + "}" * depth + "}"
    run = report.open_run(tmp_path / "run", {})
    checkpoint.save(run.checkpoints, 1, {"w": np.zeros(2)})
    for path in (tmp_path / "trace", tmp_path / "manifest.json", run.folder / "config.json"):
        path.write_text(deep)
    (run.checkpoints / "step_00000001/jfed.json").write_text(deep)
    for told, read in {
        "trace": lambda: traces.read_flash(tmp_path / "trace"),
        r"memory_mapped\(": lambda: data.memory_mapped(tmp_path),
        "config.json or summary.json is damaged": lambda: report.write_page([run.folder]),
        "config.json is damaged": lambda: report.open_run(run.folder, {}, resume=True),
        "damaged manifest jfed.json": lambda: checkpoint.restore(run.checkpoints, {"w": np.zeros(2)}),
    }.items():
        with pytest.raises(ValueError, match=told):
            read()


def archive(kind):
    """An archive of one file."""
    held = io.BytesIO()
    if kind == "zip":
        with zipfile.ZipFile(held, "w") as file:
            file.writestr("data.json", "{}")
    else:
        with tarfile.open(fileobj=held, mode=kind) as file:
            file.addfile(tarfile.TarInfo("data.json"))
    return held.getvalue()


@pytest.mark.parametrize(
    ("kind", "told"), [("zip", "a ZIP archive"), ("w", "a tar archive"), ("w:bz2", "a tar archive")]
)
def test_an_archive_is_called_one_and_not_a_damaged_file(tmp_path, kind, told):
    (tmp_path / "femnist").write_bytes(archive(kind))
    with pytest.raises(ValueError, match=f"femnist: this file is {told}. Unpack it, and give the path"):
        data.read_leaf(tmp_path / "femnist")


def test_a_compressed_file_is_read_up_to_a_limit(tmp_path, monkeypatch):
    (tmp_path / "a").write_bytes(gzip.compress(json.dumps([1, 2, 3]).encode()))
    assert _files.read_json(tmp_path / "a") == [1, 2, 3]
    monkeypatch.setattr(_files, "MOST_UNPACKED", 8)
    with pytest.raises(ValueError, match="a: it unpacks to more than 8 bytes, .*; unpack it yourself"):
        _files.read_json(tmp_path / "a")
