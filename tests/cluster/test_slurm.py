"""A real Slurm, which slurm.sh starts, and a real mpirun give the results of one process."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from helpers import cluster_processes, manual
from helpers.cluster_processes import COMPARE, ended, process, results

pytestmark = [pytest.mark.slow, pytest.mark.skipif("JFED_TEST_SLURM" not in os.environ, reason="run it by slurm.sh")]
SRUN = "srun", "-n", "2", sys.executable
# Open MPI listens on all interfaces, so it gets a network that has only the loopback.
MPIRUN = (
    "unshare",
    "--net",
    "sh",
    "-c",
    'ip link set lo up && mpirun --allow-run-as-root --oversubscribe -n 2 "$@"',
    "sh",
)


def called(*command, cwd=None):
    env = cluster_processes.ENV | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(list(map(str, command)), env=env, cwd=cwd, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_quickstart_of_two_tasks_is_that_of_one_process_with_two_devices(tmp_path):
    said = called(*SRUN, "-m", "jfed", "quickstart", "--smoke", cwd=tmp_path)
    (folder,) = (tmp_path / "runs").iterdir()
    devices = json.loads((folder / "config.json").read_text())["environment"]["devices"]
    flags = f"{cluster_processes.ENV['XLA_FLAGS']} --xla_force_host_platform_device_count={devices}"
    ended(process("-m", "jfed", "quickstart", "--smoke", "--out", tmp_path / "one", XLA_FLAGS=flags))
    assert said.count("test accuracy") == 1 and '"processes": 2' in (folder / "config.json").read_text()
    for found, wanted in zip(*(results(one)["metrics.jsonl"] for one in (folder, tmp_path / "one")), strict=True):
        assert found == pytest.approx(wanted, rel=1e-5)


@pytest.mark.parametrize("launcher", [SRUN, (*MPIRUN, sys.executable)], ids=["srun", "mpirun"])
def test_a_comparison_of_two_tasks_is_that_of_one_process(launcher, tmp_path):
    if launcher != SRUN and not shutil.which("mpirun"):
        pytest.skip("needs Open MPI")
    said = called(*launcher, *COMPARE, "--out", tmp_path / "two")
    ended(process(*COMPARE, "--out", tmp_path / "one"))
    assert results(tmp_path / "two") == results(tmp_path / "one") and said.count("table.tex") == 1


def test_the_array_of_the_manual_gives_the_results_of_one_call(tmp_path):
    (options,) = manual.blocks(manual.DOCS / "runs.md", "toml")
    script, _ = manual.blocks(manual.DOCS / "scale_out.md", "bash")
    smaller = 'rounds = 2\nmodel = "logistic_regression"'
    (tmp_path / "table1.toml").write_text(options.replace("rounds = 200", smaller))
    (tmp_path / "array.sh").write_text(script)
    called("sbatch", "--wait", "array.sh", cwd=tmp_path)
    called("jfed", "compare", "--config", "table1.toml", "--out", "one", cwd=tmp_path)
    found = results(tmp_path / "runs" / "table1")
    assert len(found) == 18 and found == results(tmp_path / "one")
    assert (tmp_path / "runs" / "table1" / "table.tex").exists()


@pytest.mark.parametrize("tasks", [1, 2])
def test_a_requeued_job_saves_its_round_and_ends_in_the_same_bits(tasks, tmp_path):
    command = "srun", "-n", str(tasks), sys.executable, cluster_processes.__file__
    options = "--parsable", "--requeue", "--open-mode=append", "--output=log", f"--ntasks={tasks}"
    job = called("sbatch", *options, "--wrap", shlex.join([*command, "cut", "120", "1000"]), cwd=tmp_path).strip()
    cluster_processes.until(lambda: cluster_processes.has_rows(tmp_path / "cut", 5))
    called("scontrol", "requeue", job)
    cluster_processes.until((tmp_path / "cut" / "summary.json").exists, 240)
    saved, last = sorted(int(path.name[5:]) for path in (tmp_path / "cut" / "checkpoints").iterdir())
    assert 5 <= saved < last == 120
    assert called(*command, tmp_path / "whole", 120).endswith((tmp_path / "cut" / "summary.json").read_text())
    assert results(tmp_path / "cut") == results(tmp_path / "whole")
