"""Processes that are killed and start again: a server and three nodes over loopback."""

import json
import multiprocessing
import random
import runpy
import signal
import sys
import time
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import pytest

from jfed import data, run

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE))
import mortal  # noqa: E402
from three_nodes import free_ports  # noqa: E402

sys.path.pop(0)
SERVER = "server"


def simulated(rounds, answered):
    """The model after rounds in which only these clients took part."""
    there = jnp.array([[client in answered[t] for client in range(3)] for t in range(rounds)])

    def sampler(population, key, t):
        cohort = mortal.SAMPLER(population, key, t)
        return cohort._replace(steps=cohort.steps * there[t], weight=cohort.weight * there[t])

    method = mortal.make()
    state = method.init(mortal.PARAMS)
    state, _ = run.scan_rounds(method, sampler, data.from_clients(mortal.ROWS), state, mortal.KEY, rounds=rounds)
    return method.params(state)


@pytest.mark.parametrize(
    ("rounds", "killed"),
    [
        (12, [1, SERVER]),
        pytest.param(100, [*random.Random(0).choices([0, SERVER, 1, 2], k=9), SERVER], marks=pytest.mark.slow),
    ],
)
@pytest.mark.slow
def test_a_run_whose_processes_are_killed_is_the_simulation_with_the_same_absences(rounds, killed, tmp_path):
    processes, (port,), moments = multiprocessing.get_context("forkserver"), free_ports(1), random.Random(1)
    processes.set_forkserver_preload(["jfed.experiment", "jfed.deploy", "jfed.algorithms", "orbax.checkpoint.v1"])

    def start(role):
        names = {"arguments": (tmp_path, role, port, rounds)}
        one = processes.Process(target=runpy.run_path, args=(str(HERE / "mortal.py"), names, "__main__"))
        one.start()
        return one

    def done():
        path = tmp_path / "run" / "metrics.jsonl"
        return path.read_bytes().count(b"\n") if path.exists() else 0

    def wait_for(round_):
        while done() < round_:
            assert started[SERVER].is_alive(), (tmp_path / "server.log").read_text()
            time.sleep(0.01)

    started = {role: start(role) for role in (SERVER, 0, 1, 2)}
    try:
        for i, role in enumerate(killed):
            wait_for((i + 1) * rounds // (len(killed) + 2))
            time.sleep(moments.uniform(0, mortal.PAUSE))
            started[role].kill()
            started[role].join()
            assert started[role].exitcode == -signal.SIGKILL
            if role != SERVER:
                wait_for(done() + 4)  # rounds without it
            started[role] = start(role)
        (tmp_path / "spared").touch()
        for one in started.values():
            one.join(300)
        said = (tmp_path / "server.log").read_text()
        assert [one.exitcode for one in started.values()] == [0, 0, 0, 0], said
    finally:
        for one in started.values():
            one.kill()
            one.join()
    answered = dict(map(json.loads, (tmp_path / "answers.jsonl").read_text().splitlines()))
    missed = sum(len(answered[t]) < 3 for t in range(rounds))
    assert 0 < missed < rounds and "waiting for 3 nodes, " in said and "no answer from node" in said
    with np.load(tmp_path / "model.npz") as found:
        expected = simulated(rounds, answered)
        apart = max(float(np.abs(found[name] - expected[name]).max()) for name in expected)
    print(f"{missed} of {rounds} rounds lacked a node; parameters differ by at most {apart:.1g}")
    assert apart < 1e-5
