"""The other files that a release stores: a checkpoint in shards, memory-mapped examples, a table's rules, warnings.

`python tests/released/stored.py FOLDER`, with a released commit and its tests on the path, wrote what `archive.py`
packed. It starts itself again as two processes, since a single one writes no checkpoint in shards.
"""

import sys
import warnings
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
from jax.sharding import NamedSharding, PartitionSpec

from jfed import algorithms, checkpoint, data, experiment, launch, local, mesh, messages, report, sampling

ARRAYS = {"matrix": np.arange(24, dtype=np.float32).reshape(8, 3) / 7, "half": np.arange(8).astype(jnp.bfloat16)}
CLIENTS = [{"x": np.full((n, 2), n / 4, np.float32), "y": np.arange(n, dtype=np.int32)} for n in (2, 3)]
ROWS = [
    {"dose": 0.5, "town": "Rome", "outcome": "well"},
    {"dose": None, "town": "Oslo", "outcome": "ill"},
    {"dose": 2.5, "town": "Rome", "outcome": "ill"},
]
DOUBT = "The test examples are few."


def state():
    """Arrays that are cut over all devices, a key and a number."""
    devices = mesh.make()
    by_rows = NamedSharding(devices, PartitionSpec(devices.axis_names[0]))
    cut = {name: jax.make_array_from_callback(x.shape, by_rows, x.__getitem__) for name, x in ARRAYS.items()}
    return cut | {"key": jax.random.key(3), "round": 2}


def doubtful_run(folder):
    """Writes a run folder with a warning, and with the rules of a table."""

    def judge(params):
        messages.warn(messages.DoubtfulComparison, DOUBT)
        return {}

    work = local.sgd(problem.loss, optax.sgd(0.1), batch_size=4)
    given = algorithms.fedavg(work), sampling.full(steps=work.steps), problem.POPULATION, problem.PARAMS
    opened = report.open_run(folder, {"rounds": 1})
    with warnings.catch_warnings(action="ignore"):
        list(experiment.record(opened, *given, jax.random.key(0), rounds=1, judge=judge))
    report.save(opened, rules=data.read_table(ROWS, label="outcome").rules)


if __name__ == "__main__":
    out = Path(sys.argv[1])
    if jax.process_count() > 1:
        checkpoint.save(out / "shards", 2, state())
    else:
        doubtful_run(out / "run")
        data.save_memory_mapped(out / "examples", CLIENTS)
        sys.exit(launch.run(__file__, [str(out)], processes=2, devices_per_process=2))
