"""Through Flower on loopback: a SuperLink, three SuperNodes, and the runs of `test_processes.py`."""

import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import jax
import numpy as np
import pytest

from jfed import data, sampling

pytest.importorskip("flwr", reason='needs pip install "jfed[flower]"')
HERE = Path(__file__).parent
sys.path.insert(0, str(HERE))
import three_nodes as nodes  # noqa: E402

sys.path.pop(0)


def wait_for(port):
    for _ in range(600):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.1)
    raise TimeoutError(f"nothing listens on port {port}")


class Flower:
    """A SuperLink with SuperNodes on this machine, whose files lie in `home`."""

    def __init__(self, home, count):
        self.home, self.count, self.started = home, count, {}
        (self.port,) = nodes.free_ports(1)
        (home / "config.toml").write_text(
            f'[superlink]\ndefault = "loop"\n\n[superlink.loop]\naddress = "127.0.0.1:{self.port}"\ninsecure = true\n'
        )
        self.tools = Path(sys.executable).parent
        self.env = os.environ | {
            "FLWR_HOME": str(home),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "JFED_TESTS": str(HERE),
            "PYTHONPATH": os.pathsep.join([str(HERE.parents[1]), str(HERE), str(HERE.parent)]),
            "PATH": f"{self.tools}{os.pathsep}{os.environ['PATH']}",
            "JAX_ENABLE_COMPILATION_CACHE": "true",
            "JAX_COMPILATION_CACHE_DIR": str(home / "compiled"),
            "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        }

    def __enter__(self):
        self.start("superlink", self.port, "--disable-runtime-dependency-installation")
        wait_for(self.port)
        for node in range(self.count):
            self.start_node(node)
        return self

    def __exit__(self, *_):
        for one in reversed(self.started.values()):
            one.terminate()
        for one in self.started.values():
            one.wait(20)

    def start(self, role, port, *options, name=None):
        log = open(self.home / f"{name or role}.log", "a")
        command = [self.tools / f"flower-{role}", "--insecure", "--host", "127.0.0.1", "--port", str(port), *options]
        self.started[name or role] = subprocess.Popen(command, env=self.env, cwd=self.home, stdout=log, stderr=log)

    def start_node(self, node):
        (port,) = nodes.free_ports(1)
        config = f"partition-id={node} num-partitions={self.count}"
        self.start(
            "supernode", port, "--superlink", f"127.0.0.1:{self.port}", "--node-config", config, name=f"node{node}"
        )

    def run(self, kind, timeout):
        """Starts a run; returns its process and the file of its results."""
        app, out = self.home / "app", self.home / f"{kind}.npz"
        shutil.copytree(HERE / "flower_app", app, dirs_exist_ok=True)
        settings = f'kind="{kind}" out="{out}" timeout="{timeout}" nodes={self.count}'
        command = [self.tools / "flwr", "run", app, "loop", "--stream", "--run-config", settings]
        return subprocess.Popen(command, env=self.env), out


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with Flower(tmp_path_factory.mktemp("flower"), 3) as grid:
        yield grid


def results(started, out):
    assert started.wait(300) == 0
    with np.load(out) as found:
        return {name: found[name] for name in found}


def equal(found, expected):
    nodes.check_same([found[f"arr_{i}"] for i in range(len(jax.tree.leaves(expected)))], expected)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["fedavg", "scaffold", "compressed"])
def test_flower_trains_the_model_of_the_simulation(three, kind):
    found = results(*three.run(kind, 100))
    expected, _ = nodes.trained(kind)
    equal(found, expected)
    sent, counted = found["bytes"]
    assert abs(sent / counted - 1) < 0.05


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_run_goes_on_without_a_node_that_is_killed_until_it_starts_again(count, tmp_path, capfd):
    """It misses the round in which Flower notices, and that in which its successor is found, unless it is alone."""
    killed, clients = count - 1, range(count)
    with Flower(tmp_path, count) as grid:
        started, out = grid.run("fedavg", 100)
        while not out.with_suffix(".started").exists():
            assert started.poll() is None
            time.sleep(0.1)
        grid.started[f"node{killed}"].kill()
        grid.started[f"node{killed}"].wait()
        grid.start_node(killed)
        found = results(started, out)
    assert found["reports"].tolist() == [max(count - 1, 1)] * 2 + [count]
    others = [*range(killed), -1] if killed else [0]
    there = sampling.schedule(np.array([others, others, clients]), steps=nodes.WORK.steps)
    population = data.from_clients([data.client(nodes.CLIENTS, i) for i in clients])
    equal(found, nodes.trained("fedavg", population=population, sampler=there)[0])
    said = capfd.readouterr().out
    assert said.count(f"no answer from node {killed}") == 2 * (count > 1) and f"node {killed} has started again" in said
