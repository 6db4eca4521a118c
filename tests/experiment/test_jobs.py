"""Jobs that share a folder, also at the same time and after a kill, give the table of one call."""

import subprocess
import sys
import time

import numpy as np
import pytest
from helpers.small_comparisons import cells_of, compared

from jfed import report
from jfed.experiment.folder import _folder
from jfed.experiment.training import _jobs


@pytest.mark.parametrize(
    ("job", "runs"),
    [
        (4, {1: [1]}),
        ({"seed": 7}, {0: [7], 1: [7], 2: [7], 3: [7]}),
        ({"method": "fedprox"}, {1: [0, 1, 2], 3: [0, 1, 2]}),
        ({"method": 0, "setting": "epochs 2", "seed": 1}, {2: [1]}),
        ({"cell": 3}, {3: [0, 1, 2]}),
    ],
)
def test_a_job_is_a_run_a_seed_a_method_or_a_cell(job, runs):
    assert _jobs.chosen(job, cells_of(["fedavg", "fedprox"], {"epochs": [1, 2]}), 3) == runs


@pytest.mark.parametrize("how", [{}, pytest.param({"grid": {"learning_rate": [0.1, 0.5]}}, marks=pytest.mark.slow)])
def test_seeds_in_any_order_give_the_bits_of_one_call(how, tmp_path):
    whole = compared(["fedavg"], tmp_path / "whole", seeds=2, **how)
    late = compared(["fedavg"], tmp_path / "jobs", seeds=2, seed=1, **how)
    assert not late.finished and not (tmp_path / "jobs/summary.json").exists()
    assert not (tmp_path / "jobs/fedavg/seed_0/metrics.jsonl").exists()
    gathered = compared(["fedavg"], tmp_path / "jobs", seeds=2, seed=0, **how)
    np.testing.assert_array_equal(gathered["fedavg"]["loss"], whole["fedavg"]["loss"])
    assert report.read_comparison(tmp_path / "jobs").table() == whole.table()


def test_a_lock_is_held_until_its_block_ends(tmp_path):
    with _folder.locked(tmp_path, "a") as first, _folder.locked(tmp_path, "a", wait=False) as second:
        assert first and not second
    with _folder.locked(tmp_path, "a", wait=False) as third:
        assert third


@pytest.mark.slow
def test_four_jobs_at_once_of_which_two_are_killed_give_the_table_of_one_call(tmp_path):
    words = "-m jfed compare --methods fedavg scaffold --data heart --model mlp:8 --cohort 2 --rounds 600 --every 2"
    command = [sys.executable, *words.split(), "--seeds", "2", "--tune", "learning_rate=0.01,0.1"]

    def start(*more):
        return subprocess.Popen([*command, *more], cwd=tmp_path, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    jobs = [start("--out", "jobs", "--job", str(i)) for i in range(4)]
    for i, run in ((1, "fedavg/seed_1"), (2, "scaffold/seed_0")):
        rows = tmp_path / "jobs" / run / "metrics.jsonl"
        while not rows.exists() or rows.read_text().count("\n") < 5:
            assert jobs[i].poll() is None
            time.sleep(0.02)
        jobs[i].kill()
        jobs[i].wait()
        was_midway = not rows.with_name("summary.json").exists()
        jobs[i] = start("--out", "jobs", "--job", str(i))
        assert was_midway
    assert [job.wait() for job in (*jobs, start("--out", "whole"))] == [0] * 5
    parts, whole = (report.read_comparison(tmp_path / name) for name in ("jobs", "whole"))
    for method in ("fedavg", "scaffold"):
        np.testing.assert_array_equal(parts[method]["loss"], whole[method]["loss"])
    for name in ("table.tex", "table.csv", "config.yaml"):
        assert (tmp_path / "jobs" / name).read_bytes() == (tmp_path / "whole" / name).read_bytes()
