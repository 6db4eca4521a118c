"""The other files that a release stores: checkpoints, memory-mapped examples, a table's rules, warnings, caches.

`python tests/released/stored.py FOLDER`, with a released commit and its tests on the path, wrote what `archive.py`
packed. It starts itself again as two processes, since a single one writes no checkpoint in shards.
"""

import collections
import os
import sys
import warnings
from pathlib import Path
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
from jax.sharding import NamedSharding, PartitionSpec

from jfed import algorithms, checkpoint, data, experiment, launch, local, mesh, messages, report, run, sampling

ARRAYS = {"matrix": np.arange(24, dtype=np.float32).reshape(8, 3) / 7, "half": np.arange(8).astype(jnp.bfloat16)}
CLIENTS = [{"x": np.full((n, 2), n / 4, np.float32), "y": np.arange(n, dtype=np.int32)} for n in (2, 3)]
ROWS = [
    {"dose": 0.5, "town": "Rome", "outcome": "well"},
    {"dose": None, "town": "Oslo", "outcome": "ill"},
    {"dose": 2.5, "town": "Rome", "outcome": "ill"},
]
TEXTS = [{"text": "abba", "author": "Ann"}, {"text": "cab", "author": "Bo"}, {"text": "bc", "author": "Ann"}]
CHOICE = {"device": "NVIDIA A100", "job": "0123456789ab", "width": 8, "convolutions": "patches", "in_place_of": 32}
DOUBT = "The test examples are few."
WORK = local.sgd(problem.loss, optax.sgd(0.1), batch_size=4)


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

    given = algorithms.fedavg(WORK), sampling.full(steps=WORK.steps), problem.POPULATION, problem.PARAMS
    opened = report.open_run(folder, {"rounds": 1})
    with warnings.catch_warnings(action="ignore"):
        list(experiment.record(opened, *given, jax.random.key(0), rounds=1, evaluate=judge))
    report.save(opened, rules=data.read_table(ROWS, label="outcome").rules)


def history():
    """A value of each type that the state of a round in Python may hold without PyTorch."""
    return {
        "arrays": [ARRAYS["matrix"], ARRAYS["half"], jnp.arange(3), np.float32(0.5)],
        "plain": (None, True, 3, 0.25, "text", {1, 2}, frozenset({3})),
        "recent": collections.deque([1.5, 2.5], maxlen=2),
        "by_client": collections.defaultdict(list, {4: [1]}),
        "counts": collections.Counter("aab"),
        "ordered": collections.OrderedDict(b=1, a=2),
        "record": optax.TraceState(trace=np.ones(2, np.float32)),
    }


def in_python(states):
    """A method whose round adds the state that it gets to the list `states`, and leaves `history()` as the next."""

    def round(params, state, server):
        states.append(state)
        return params, history()

    return algorithms.in_python(round, WORK)


def after_a_round(method, state):
    """The next state of a method."""
    sampler = sampling.full(steps=WORK.steps)
    return run.scan_rounds(method, sampler, problem.POPULATION, state, jax.random.key(0), rounds=1)[0]


def cached_corpus(cache):
    """Reads `TEXTS` as if they were large, so that their tokens are kept in this folder."""
    from jfed.data import _corpus

    with mock.patch.dict(os.environ, JFED_CACHE=str(cache)), mock.patch.object(_corpus._token_files, "SMALL", 0):
        return _corpus.read(TEXTS, client="author")


if __name__ == "__main__":
    out = Path(sys.argv[1])
    if jax.process_count() > 1:
        checkpoint.save(out / "shards", 2, state())
    else:
        doubtful_run(out / "run")
        data.save_memory_mapped(out / "examples", CLIENTS)
        if hasattr(algorithms, "in_python"):  # since 0.6
            method = in_python([])
            checkpoint.save(out / "python", 1, after_a_round(method, method.init(problem.PARAMS)))
        if hasattr(experiment, "replay"):  # since 0.7
            from jfed._training import _choices

            choice = _choices.Choice(**{name: CHOICE[name] for name in _choices.Choice._fields if name in CHOICE})
            _choices.record(out / "run", (choice,))
            cached_corpus(out / "cache")
        sys.exit(launch.run(__file__, [str(out)], processes=2, devices_per_process=2))
