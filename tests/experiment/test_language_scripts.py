"""`train_lm`, `diloco` and `fine_tune_lm` keep the results and the folders that they had before they called `compare`.

The archive holds what `released/language_scripts.py` wrote at 369394c, packed by `released/archive.py`.
"""

import dataclasses
import json
import os
import shutil
import zipfile
from pathlib import Path
from unittest import mock

import jax
import pytest
import tensorstore
from released import language_scripts as scripts

from jfed import experiment, report
from jfed._storage import _buckets, _files
from jfed.experiment.folder import _user_code

ARCHIVE = Path(scripts.__file__).with_name("language_scripts_369394c.zip")
ROWS_LEFT = {"one_seed": 1, "two_seeds": 1, "lora": 3, "lora_seeds": 1, "lora_alone": 1, "islands": 1}
slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_the_archive(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("XLA_FLAGS", os.environ["XLA_FLAGS"])
    with zipfile.ZipFile(ARCHIVE) as archive:
        archive.extractall()
    scripts.with_model()
    jax.devices()
    cache = jax.config.jax_compilation_cache_dir
    with jax.numpy_rank_promotion("allow"):
        yield
    jax.config.update("jax_compilation_cache_dir", cache)


def rows_written(name, *more):
    with mock.patch.object(report, "log", wraps=report.log) as log:
        scripts.run(name, "--resume", *more)
    return log.call_count


def assert_as_released(name, *but):
    released, summary = (json.loads(Path(path).read_text()) for path in (f"{name}.json", f"{name}/summary.json"))
    assert released.keys() - {"tokens_per_second_std"} <= summary.keys() and "jfed_warnings" not in summary
    for key, value in released.items():
        if not any(word in key for word in ("second", "mfu", *but)):
            expected = pytest.approx(value, rel=2e-4, abs=2e-4) if isinstance(value, float) else value
            assert summary[key] == expected, key
    if name != "cells":
        assert [path for path in Path(f"{name}.txt").read_text().splitlines() if not Path(name, path).exists()] == []


@slow
@pytest.mark.parametrize("name", scripts.COMMANDS)
def test_a_new_run_has_the_released_results_and_files_and_resumes(name):
    shutil.rmtree(name)
    with scripts.stopped("log", scripts.COMMANDS[name][1]):
        scripts.run(name)
    assert rows_written(name) == ROWS_LEFT.get(name, mock.ANY)
    assert_as_released(name)
    assert not Path(name, "flora", "adapter").exists()
    report.write_page(name)


@pytest.mark.parametrize("name", [x if x == "one_seed" else pytest.param(x, marks=slow) for x in scripts.COMMANDS])
def test_a_released_run_goes_on_where_it_was_stopped(name):
    for path in Path(f"{name}.txt").read_text().splitlines():  # the archive has no plots
        if path.endswith(".png") and Path(name, path).with_name("summary.json").exists():
            Path(name, path).touch()
    assert rows_written(name) == ROWS_LEFT.get(name, mock.ANY)
    assert_as_released(name)


@slow
def test_a_resumed_run_leaves_the_users_files_and_times_no_compilation():
    notes = Path("one_seed/notes.txt")
    notes.write_text("before")
    with scripts.stopped("log", 0):
        scripts.run("one_seed", "--resume")
    notes.write_text("after")
    assert rows_written("one_seed") == 1 and notes.read_text() == "after"
    assert json.loads(Path("one_seed/summary.json").read_text())["tokens_per_second"] is None


@slow
def test_a_run_changes_its_mesh_and_gets_more_seeds():
    with scripts.stopped("log", 0):
        scripts.run("one_seed", "--resume")
    assert rows_written("one_seed", "--mesh", "pipe=2,tensor=2", "--seeds", "2") == 3
    for suffix in ("json", "txt"):
        shutil.copy(f"two_seeds.{suffix}", f"one_seed.{suffix}")
    assert_as_released("one_seed", "mesh", "bytes_held", "bubble")
    assert [folder.name for folder in report.seed_folders("one_seed")] == ["seed_0", "seed_1"]
    assert not Path("one_seed/metrics.jsonl").exists() and not Path("one_seed/checkpoints").exists()


def test_a_run_that_a_release_has_finished_stays_as_it_is(capsys):
    shutil.copy("two_seeds.json", "two_seeds/summary.json")
    assert rows_written("two_seeds") == 0 and not Path("two_seeds/cells.json").exists()
    assert capsys.readouterr().out.endswith(Path("two_seeds.json").read_text())


@slow
@pytest.mark.parametrize("name", ["one_seed", "lora_seeds"])
def test_a_released_run_in_a_bucket_goes_on(name, monkeypatch):
    store = tensorstore.KvStore.open("memory://").result()
    monkeypatch.setattr(_buckets, "_store", lambda path: store)
    monkeypatch.setattr(_buckets, "_appended", _buckets._Appended())
    folder = _files.stored("gs://bucket/run")
    _files.copy_files(Path(name), folder)
    assert rows_written(name, "--out", str(folder)) == 1
    _files.copy_files(folder, Path(name))
    assert_as_released(name)


def test_how_a_script_is_started_is_no_part_of_the_code_that_reads_its_options():
    @dataclasses.dataclass(frozen=True)
    class Config(experiment.Options):
        rate: float = 0.1

    def described(options):
        return _user_code.reached([lambda: options.rate]).source

    assert described(Config(resume=True, out=Path("elsewhere"), seeds=2)) == described(Config())
    assert described(Config(rate=0.2)) != described(Config())
