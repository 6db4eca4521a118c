"""`train_lm`, `diloco` and `fine_tune_lm` keep the results that they had before they called `compare`.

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
from released import language_scripts as scripts

from jfed import experiment, report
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
    assert released.keys() - {"tokens_per_second_std"} <= summary.keys()
    for key, value in released.items():
        if not any(word in key for word in ("second", "mfu", *but)):
            expected = pytest.approx(value, rel=2e-4, abs=2e-4) if isinstance(value, float) else value
            assert summary[key] == expected, key


@slow
@pytest.mark.parametrize("name", scripts.COMMANDS)
def test_a_new_run_has_the_released_results_and_resumes(name):
    shutil.rmtree(name)
    with scripts.stopped("log", scripts.COMMANDS[name][1]):
        scripts.run(name)
    assert rows_written(name) == ROWS_LEFT.get(name, mock.ANY)
    assert_as_released(name)
    assert not Path(name, "flora", "adapter").exists()
    report.write_page(name)


@slow
def test_a_run_changes_its_mesh_and_gets_more_seeds():
    shutil.rmtree("one_seed")
    with scripts.stopped("log", scripts.COMMANDS["one_seed"][1]):
        scripts.run("one_seed")
    assert rows_written("one_seed", "--mesh", "pipe=2,tensor=2", "--seeds", "2", "--accept-changes") == 3
    shutil.copy("two_seeds.json", "one_seed.json")
    assert_as_released("one_seed", "mesh", "bytes_held", "bubble")
    assert [folder.name for folder in report.seed_folders("one_seed/transformer")] == ["seed_0", "seed_1"]


def test_how_a_script_is_started_is_no_part_of_the_code_that_reads_its_options():
    @dataclasses.dataclass(frozen=True)
    class Config(experiment.Options):
        rate: float = 0.1

    def described(options):
        return _user_code.reached([lambda: options.rate]).source

    assert described(Config(resume=True, out=Path("elsewhere"), seeds=2)) == described(Config())
    assert described(Config(rate=0.2)) != described(Config())
