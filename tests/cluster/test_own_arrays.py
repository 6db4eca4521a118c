"""Processes get their own arrays back from a checkpoint, share the host's memory, and run a pipeline together."""

import json
import subprocess
import sys

import numpy as np
import pytest

from jfed import checkpoint
from jfed._host import _machine

SCRIPT = """
import json, pathlib, jax, jax.numpy as jnp, numpy as np, optax
from jfed import checkpoint, mesh, models, parallel
from jfed._distributed import _processes

here, me = pathlib.Path(__file__).parent, jax.process_index()
own = {"residual": jnp.full(2, me + 1.0), "position": 100 * (me + 1), "common": np.arange(3)}
checkpoint.save(here / "own", 1, own)
back = checkpoint.restore(here / "own", jax.tree.map(np.zeros_like, own))[1]

model, key = models.mlp(4, 8, 2), jax.random.key(0)
batch = {"x": np.random.default_rng(0).normal(size=(8, 4)).astype("float32"), "y": np.arange(8) % 2}
method = parallel.on_mesh(model, optax.adam(0.1), mesh=mesh.make((2,), ("pipe",)), batch=batch, microbatches=2)
step = jax.jit(method.round)
state = step(method.init(model.init(key)), batch, key)[0]
checkpoint.save(here / "pipeline", 1, state)
losses = [float(step(one, batch, key)[1]["loss"]) for one in (state, checkpoint.restore(here / "pipeline", state)[1])]

results = {"own": jax.tree.map(lambda x: x.tolist(), back), "memory": _processes.memory(), "losses": losses}
(here / f"{me}.json").write_text(json.dumps(results))
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("own")
    (folder / "script.py").write_text(SCRIPT)
    subprocess.run([sys.executable, "-m", "jfed.launch", "-n", "2", folder / "script.py"], check=True, timeout=300)
    return folder


def results_of(folder, name):
    return [json.loads((folder / f"{process}.json").read_text())[name] for process in range(2)]


def test_each_process_restores_its_own_arrays(folder):
    assert results_of(folder, "own") == [{"residual": [n, n], "position": 100 * n, "common": [0, 1, 2]} for n in (1, 2)]


def test_another_number_of_processes_is_refused(folder):
    like = {"residual": np.zeros(2, "float32"), "position": 0, "common": np.arange(3)}
    with pytest.raises(ValueError, match="position.*differed between the 2 processes"):
        checkpoint.restore(folder / "own", like)


def test_the_processes_of_a_host_share_its_memory(folder):
    assert results_of(folder, "memory") == [_machine.host_memory() / 2] * 2


def test_a_pipeline_over_processes_resumes_to_the_same_bits(folder):
    (first, resumed), other = results_of(folder, "losses")
    assert 0 < first < np.log(2) and [first, resumed] == other == [first, first]
