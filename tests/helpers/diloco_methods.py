"""DiLoCo and its variants on a small network. A new one joins the common tests by one row of METHODS.

As a script, one of two processes: python diloco_methods.py FOLDER NAME [round at which the second is killed].
"""

import functools
import os
import signal
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax

from helpers.cluster_processes import until
from jfed import checkpoint, compress, core, experiment, mesh, parallel, report

N, H, KEY = 8, 4, jax.random.key(0)
_draw = np.random.default_rng(0)
PARAMS = {f"block_{i}": {"kernel": np.float32(_draw.normal(size=(4, 4)) / 2)} for i in range(2)}
PARAMS |= {"out": np.float32(_draw.normal(size=4))}
ROWS = {"x": np.float32(_draw.normal(size=(256, 4))), "y": np.float32(_draw.normal(size=256))}
SGD = optax.sgd(0.1, momentum=0.5)


def loss(params, batch, key):
    h = jnp.tanh(jnp.tanh(batch["x"] @ params["block_0"]["kernel"]) @ params["block_1"]["kernel"])
    return (h @ params["out"] - batch["y"]) ** 2 / 2


def rough(t):
    """One worker is slow, and one is absent in rounds 1 and 2."""
    return jnp.full(N, H).at[1].set(2).at[2].set(jnp.where((t == 1) | (t == 2), 0, H))


METHODS = {
    "diloco": functools.partial(parallel.diloco, inner=SGD, completed=rough),
    "streaming": functools.partial(
        parallel.streaming_diloco, inner=SGD, fragments=2, delay=1, uplink=compress.e3m0(), completed=rough
    ),
    "eager": functools.partial(parallel.eager_diloco, inner=SGD),
    "sparse": functools.partial(parallel.sparseloco, inner=SGD, fraction=0.5, completed=rough),
    "muon": functools.partial(parallel.muloco, learning_rate=0.02),
    "gossip": functools.partial(parallel.gossip_diloco, inner=SGD, completed=rough),
}


def recorded(folder, name, workers, killed_at=None):
    """The model after five rounds of a run that starts or resumes in a folder."""
    method = METHODS[name](loss, workers=workers, steps=H)
    given = core.Population(ROWS, np.array([0]), np.array([256])), PARAMS, KEY
    given = (
        mesh.replicate(given, workers) if isinstance(workers, jax.sharding.Mesh) else jax.tree.map(jnp.asarray, given)
    )
    run, sampler = report.open_run(folder, {}, resume=True), parallel.batches(N * H * 2, key=KEY)
    for row, params in experiment.record(run, method, sampler, *given, rounds=5, save_every=2):
        if row["round"] == killed_at and jax.process_index() == 1:
            until(lambda: checkpoint.is_intact(run.checkpoints, 2))  # which is written while training goes on
            os.kill(os.getpid(), signal.SIGKILL)
    return jax.tree.map(lambda x: np.asarray(x.addressable_data(0)), params)


if __name__ == "__main__":
    found = recorded(sys.argv[1], sys.argv[2], mesh.make(), *map(int, sys.argv[3:]))
    np.savez(f"{sys.argv[1]}/found_{jax.process_index()}.npz", *jax.tree.leaves(found))
