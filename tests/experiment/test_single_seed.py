"""A script finds its single seed both in the experiment's folder and in `seed_0`."""

import contextlib
import json
import os
import shutil
import sys

import pytest

from jfed import experiment, report


def one_seed(run, key):
    report.rewind(run, 0)
    report.log(run, {"round": 1, "accuracy": 0.5})
    (run.checkpoints / "step").write_text("weights")
    (run.folder / "accuracy.png").write_text("of the seed")
    return {"accuracy": 0.5}


def interrupted(run, key):
    report.log(run, {"round": 1, "accuracy": 0.1})
    (run.checkpoints / "older step").write_text("weights")
    raise KeyboardInterrupt


def not_again(run, key):
    assert run.config["seed"] > 0
    return one_seed(run, key)


def script(out, train=one_seed, seeds=1):
    """An experiment that writes a plot and a summary of its own; returns the mean of its seeds."""
    whole, summary = experiment.over_seeds("test", experiment.Options(out, resume=True, seeds=seeds), train)
    (out / "accuracy.png").write_text("of the experiment")
    report.finish(whole, {"per cent": 100 * summary["accuracy"]}, show=False)
    return summary


def files_of(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def no_links(*paths):
    raise PermissionError


@pytest.mark.parametrize("link", [os.link, no_links])
def test_seed_0_has_the_files_of_a_first_seed_whatever_the_experiment_writes_later(tmp_path, monkeypatch, link):
    monkeypatch.setattr(os, "link", link)
    script(tmp_path / "one")
    script(tmp_path / "two", seeds=2)
    single, first = (files_of(tmp_path / name / "seed_0") for name in ("one", "two"))
    configs = [json.loads(files.pop(min(p for p in files if p.name == "config.json"))) for files in (single, first)]
    assert single == first and configs[0]["config"] == configs[1]["config"]
    assert report.rows(tmp_path / "one") == report.rows(tmp_path / "one" / "seed_0") != []


def test_a_resumed_experiment_gets_the_summary_of_its_seed_and_not_its_own(tmp_path):
    assert script(tmp_path) == script(tmp_path, not_again) == {"accuracy": 0.5}


def test_the_page_shows_a_single_seed_once(tmp_path):
    script(tmp_path)
    page = report.write_page(tmp_path).read_text(encoding="utf-8")
    shutil.rmtree(tmp_path / "seed_0")
    assert page == report.write_page(tmp_path).read_text(encoding="utf-8")


def test_an_unpacked_archive_takes_more_seeds_and_ends_as_a_run_that_had_them_from_the_start(tmp_path):
    script(tmp_path / "one")
    shutil.unpack_archive(shutil.make_archive(str(tmp_path / "one"), "zip", tmp_path / "one"), tmp_path / "copy")
    script(tmp_path / "copy", not_again, seeds=2)
    script(tmp_path / "two", seeds=2)
    assert files_of(tmp_path / "copy") == files_of(tmp_path / "two")


def test_an_interrupted_seed_is_copied_and_the_copy_follows_its_resumed_run(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        script(tmp_path, interrupted)
    assert report.rows(tmp_path / "seed_0") == [{"round": 1, "accuracy": 0.1}]
    (tmp_path / "checkpoints" / "older step").unlink()
    (tmp_path / "seed_0" / "notes.txt").write_text("mine")
    script(tmp_path)
    assert report.rows(tmp_path / "seed_0") == [{"round": 1, "accuracy": 0.5}]
    assert os.listdir(tmp_path / "seed_0" / "checkpoints") == ["step"] and (tmp_path / "seed_0" / "notes.txt").exists()


@pytest.mark.parametrize("seeds", [1, 2])
def test_a_run_that_was_killed_while_it_copied_resumes(tmp_path, monkeypatch, seeds):
    script(tmp_path / "whole", seeds=seeds)
    for steps in range(8):
        left, replace, out = iter(range(steps)), os.replace, tmp_path / str(steps)
        with monkeypatch.context() as patch, contextlib.suppress(SystemExit):
            patch.setattr(os, "replace", lambda *p, left=left, f=replace: f(*p) if next(left, -1) >= 0 else sys.exit())
            experiment.over_seeds("test", experiment.Options(out), one_seed)
        script(out, seeds=seeds)
        found = {path: text for path, text in files_of(out).items() if not str(path).startswith(".")}
        assert {path: text for path, text in found.items() if path.suffix != ".tmp"} == files_of(tmp_path / "whole")


def test_a_run_that_was_killed_while_its_copy_became_the_first_of_several_seeds_resumes(tmp_path, monkeypatch):
    script(tmp_path / "whole", seeds=2)
    for steps in range(4):
        left, unlink, out = iter(range(steps)), os.unlink, tmp_path / str(steps)
        script(out)
        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(os, "unlink", lambda *p, left=left, f=unlink: f(*p) if next(left, -1) >= 0 else sys.exit())
            script(out, not_again, seeds=2)
        script(out, not_again)
        script(out, not_again, seeds=2)
        assert files_of(out) == files_of(tmp_path / "whole")
