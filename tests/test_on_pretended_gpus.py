"""The main commands take jfed's paths for GPUs to their end."""

import csv
import os
import re
import subprocess

import pytest
from helpers import manual

COMMANDS = {
    "federated": "--methods fedavg scaffold --tune learning_rate=0.000001,0.1 --model mlp:8 --seeds 1",
    "seeds": "--methods fedavg scaffold --model mlp:8 --seeds 3",
    "strategies": "--methods ring pipeline --devices 2 --model mlp:8 --seeds 1",
}


@pytest.mark.parametrize("name", COMMANDS)
def test_a_comparison_learns_on_two_gpus(name, tmp_path):
    flags = re.sub(r"--xla_force_host_platform_device_count=\d+", "", os.environ["XLA_FLAGS"]).strip()
    words = f"compare {COMMANDS[name]} --data heart --rounds 10 --out {tmp_path / 'out'}".split()
    command = [*manual.python("2xT4"), "-m", "jfed", *words]
    ran = subprocess.run(command, capture_output=True, text=True, env=os.environ | {"XLA_FLAGS": flags}, timeout=600)
    assert ran.returncode == 0, ran.stderr[-3000:]
    with open(tmp_path / "out" / "table.csv", encoding="utf-8") as file:
        accuracies = [float(row["test accuracy, %"]) for row in csv.DictReader(file)]
    assert len(accuracies) == 2 and min(accuracies) > 65
    assert ("Tesla T4" in ran.stdout) == (name == "strategies")
    assert ("each seed takes one" in ran.stderr) == (name == "seeds") and "1 of 2 accelerators" not in ran.stderr
