"""Starts processes as a cluster does. As a script, the run that they train: cluster_processes.py FOLDER [ROUNDS]."""

import hashlib
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

HOUSE = Path(__file__).parents[2]
ENV = os.environ | {"PYTHONPATH": str(HOUSE), "XLA_FLAGS": "--xla_backend_optimization_level=0"}
COMPARE = "-m jfed compare --methods fedavg scaffold --data heart --model logistic_regression --num-clients 4".split()
COMPARE += "--rounds 4 --seeds 2".split()


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def process(*arguments, cwd=None, **variables):
    command, pipes = [sys.executable, *map(str, arguments)], dict.fromkeys(("stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen(command, env=ENV | variables, cwd=cwd, text=True, **pipes)


def tasks(*arguments, count=2, **options):
    """Processes with the variables of `srun`; "RANK" in an argument becomes the task's number."""
    step = {"SLURM_STEP_NODELIST": "localhost", "SLURM_NTASKS": str(count), "JAX_COORDINATOR_PORT": str(free_port())}
    return [
        process(*(str(word).replace("RANK", rank) for word in arguments), SLURM_PROCID=rank, **step, **options)
        for rank in map(str, range(count))
    ]


def ended(*processes, code=0):
    """The standard output and error of each process, once all have ended with this code."""
    try:
        said = [one.communicate(timeout=300) for one in processes]
    finally:
        for one in processes:
            one.kill()
    assert [one.returncode for one in processes] == [code] * len(processes), "".join(err[-2500:] for _, err in said)
    return said


def until(condition, seconds=120):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def has_rows(folder, count):
    return (folder / "metrics.jsonl").exists() and (folder / "metrics.jsonl").read_text().count("\n") >= count


def results(folder):
    """The rows of all runs below a folder, without their times."""
    paths = sorted(folder.rglob("metrics.jsonl"))
    assert paths
    return {
        str(path.relative_to(folder)): [json.loads(line) | {"seconds": 0} for line in path.read_text().splitlines()]
        for path in paths
    }


def train(folder, rounds=60, save_every=25):
    """SCAFFOLD with its client states split over all processes; the summary has a checksum of the last state."""
    import jax
    import numpy as np
    import optax

    from jfed import algorithms, checkpoint, clients, cluster, data, experiment, local, mesh, report, sampling

    cluster.join()
    devices, x = mesh.make(), np.random.default_rng(0).normal(size=(16, 4)).astype(np.float32)
    work = local.full_batch(lambda w, x, key: (x @ w - jax.random.normal(key)) ** 2, optax.sgd(0.01))
    method = algorithms.scaffold(work, num_clients=4, client_map=clients.sharded(devices, clients.lanes(1)))
    given = mesh.replicate((data.population(x, [4] * 4), x[0], jax.random.key(0)), devices)
    options = {"rounds": rounds, "save_every": save_every, "client_state": "sharded", "of_state": True}
    opened = report.open_run(folder, {}, resume=True)
    for row, state in experiment.record(opened, method, sampling.uniform(2, steps=work.steps), *given, **options):
        if row["round"] == 25 and "OWN_CHECKPOINT" in os.environ:  # while the run writes its own
            checkpoint.save(f"{folder}/best", 25, state.params)
        time.sleep(0.05)  # so that there are moments for a signal
    leaves = jax.tree.leaves(jax.jit(lambda x: x, out_shardings=jax.NamedSharding(devices, jax.P()))(state))
    report.finish(opened, {"state": hashlib.sha256(b"".join(np.asarray(x).tobytes() for x in leaves)).hexdigest()})


if __name__ == "__main__":
    train(sys.argv[1], *map(int, sys.argv[2:]))
