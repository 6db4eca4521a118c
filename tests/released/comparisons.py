"""Folders of `run.compare` as the released kit left them, finished or killed, and the results that it ended with.

`python tests/released/comparisons.py FOLDER [NAME ...]`, with a released commit on the path and eight CPU devices,
wrote what `archive.py` packed. The folders hold checksums of the data and of the source of `halved`, `damped`,
`in_turns`, `FlaxNet` and what these read, so none of them may change.
"""

import contextlib
import json
import shutil
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import optax
from flax import linen

from jfed import algorithms, compress, local, models, report, run

try:
    from jfed import graphs
except ImportError:  # before 0.5
    graphs = None

X = np.sin(np.arange(480.0) ** 2).round(2).astype(np.float32).reshape(120, 4)
Y = np.argmax(X[:, :3] + X[:, 1:] / 2, 1).astype(np.int32)
TRAIN, TEST = {"x": X[:80], "y": Y[:80]}, {"x": X[80:], "y": Y[80:]}
RATES = {"learning_rate": [0.03, 0.3]}
PIXELS = (np.arange(36 * 16 * 16) ** 2 % 251 / 250).astype(np.float32).reshape(36, 16, 16, 1)
IMAGES = {"train": {"x": PIXELS[:24], "y": Y[:24]}, "test": {"x": PIXELS[24:], "y": Y[24:36]}}
NODES = np.arange(48)
GRAPH = graphs and graphs.from_arrays(X[:48], Y[:48], np.stack([NODES, (5 * NODES + 1) % 48], 1), owner=NODES // 12)
TABLE = "dose,town,site,outcome\n" + "".join(
    f"{X[i, 0]:.2f},{('Rome', 'Oslo')[int(X[i, 1] > 0)]},site {i % 4},{'abc'[Y[i]]}\n" for i in range(60)
)
DAMPING = 0.25


def halved(work, share=0.5, **options):
    return algorithms.federated(work, **{"server": optax.sgd(share)} | options)


def damped_rate(share):
    return share * (1 - DAMPING)


def damped(work, share=0.8, **options):
    return algorithms.federated(work, **{"server": optax.sgd(damped_rate(share))} | options)


def in_turns(work, **options):
    """A round in Python, whose result depends on a state that grows."""

    def round(params, state, server):
        replies = server.train_clients(params)
        worst = max(replies, key=lambda reply: reply.loss)
        state.setdefault("worst", []).append(worst.id)
        weights = [1 + state["worst"].count(reply.id) for reply in replies]
        return server.mean(replies, weights), state, {"remembered": len(state["worst"])}

    return algorithms.in_python(round, work, **options)


class Classifier(linen.Module):
    @linen.compact
    def __call__(self, x):
        return linen.Dense(3, name="out")(linen.relu(linen.Dense(4, name="hidden")(x)))


class FlaxNet(linen.Module):
    """It declares no head. With `remat`, 0.6 takes both layers of the classifier for the head."""

    remat: bool

    @linen.compact
    def __call__(self, x):
        classifier = linen.remat(Classifier) if self.remat else Classifier
        return classifier(name="classifier")(linen.relu(linen.Dense(4, name="body")(x)))


COMPARISONS = {
    "one_seed": {"methods": ["fedavg"], "seeds": 1},
    "two_seeds": {"methods": ["fedprox:mu=0.1", halved], "seeds": 2, "target": 0.5},
    "servers": {"methods": ["fedsgd", "fedadam"], "seeds": 1, "partition": "dirichlet:5.0", "cohort": 2},
    "personal": {"methods": ["fedper", "fedrep", "perfedavg"], "seeds": 1, "model": "mlp:4", "test": 0.25},
    "peers_and_buffer": {"methods": ["dpsgd", "d2", "fedbuff:concurrency=2,buffer=2"], "seeds": 1},
    "tuned": {"methods": ["fedavg"], "seeds": 1, "tune": RATES, "metric": "loss", "settings": {"epochs": [1, 2]}},
    "grid": {"methods": ["fedavg", "fedprox"], "seeds": 2, "grid": RATES},
}
KILLED = {"one_seed": 2, "two_seeds": 5, "tuned": 5, "grid": 2}  # at this row of all, of which a run has three
FOLDERS = [*COMPARISONS, *(f"{name}_killed" for name in KILLED)]
NET = models.mlp(4, 4, 3)
SINCE_A63D3AA = {
    "objects": {
        "methods": ["scaffold"],
        "seeds": 1,
        "model": NET,
        "work": local.sgd(models.cross_entropy(NET), optax.sgd(0.1), batch_size=8),
        "uplink": compress.error_feedback(compress.top_k(0.5)),
    },
    "rows": {"methods": ["scaffold"], "seeds": 1, "client_state": "host", "keep_models": True, "decay": 0.9},
    "cnn": {"methods": ["fedavg"], "seeds": 1, "model": "lenet5", **IMAGES},
    "cnn_object": {
        "methods": ["fedavg"],
        "seeds": 1,
        "model": models.lenet5((16, 16, 1), 3),
        "keep_models": False,
        **IMAGES,
    },
}
SINCE_60C406B = {
    "convex": {"methods": ["fedavg", "diana:uplink=rand_k:2"], "seeds": 1, "problem": "least_squares"}
    | {"model": None, "test": None},
    "graph": {"methods": ["fedavg"], "seeds": 1, "model": "gcn:4", "train": GRAPH, "test": None, "keep_models": True},
    "tasks": {"methods": ["fedavg", "fedlwf"], "seeds": 1, "model": "mlp:4", "tasks": [[0, 1], [2]], "rounds": 4},
    "forget": {"methods": ["fedavg", "retrain"], "seeds": 1, "forget": [0], "standardise": True, "rounds": 5},
    "attack": {"methods": ["fedavg"], "seeds": 1, "attack": "sign_flip", "attackers": 1, "aggregator": "median"},
    "links": {"methods": ["fedavg"], "seeds": 1, "uplink": "top_k:0.5+error_feedback", "downlink": "top_k:0.5"}
    | {"clock": "lognormal:1,0.5"},
    "protocol": {"methods": ["fedavg", "fedper"], "seeds": 1, "model": "mlp:4", "protocol": "pfllib"}
    | {"partition": "iid"},
    "subroutine": {"methods": [damped], "seeds": 1},
    "table": {"methods": ["fedavg"], "seeds": 1, "train": "table.csv", "test": 0.25, "label": "outcome"}
    | {"client": "site"},
}
_UNEQUAL = {"partition": "dirichlet:0.5"}
_BUDGETS = {kind: f"fedavg:privacy={kind}:2" for kind in ("example", "local", "distributed")}
SINCE_369394C = {
    "python": {"methods": [in_turns], "seeds": 1},
    "private_fleet": {"methods": ["fedavg"], "seeds": 1, "privacy": "central:8", "fleet": "phones", "secure_sum": 2}
    | {"num_clients": 8, "cohort": 4},
    "dp_sgd": {"methods": ["fedavg"], "seeds": 1, "privacy": "example:8"},
    "secure_grid": {"methods": ["fedavg", "scaffold"], "seeds": 1, "secure_sum": 2, "uplink": "quantize:4"} | _UNEQUAL,
    "budgets": {"methods": _BUDGETS, "seeds": 1, "batch_size": 4} | _UNEQUAL,
    "dp_fedavg": {"methods": ["dp_fedavg:epsilon=8"], "seeds": 1},
    "strategy": {"methods": ["ring", "fsdp"], "seeds": 1, "model": "mlp:4", "devices": 2, "num_clients": None}
    | {"local_steps": 2, "batch_size": 8},
    "flax_head": {"methods": ["fedper"], "seeds": 1, "model": FlaxNet(remat=False), "test": 0.25},
    "flax_remat": {"methods": ["fedper"], "seeds": 1, "model": FlaxNet(remat=True), "test": 0.25},
}
SINCE_522A9E8 = {
    "untrained": {"methods": ["ditto"], "seeds": 1, "test": 0.25, "cohort": 1},
    "last_stage": {"methods": ["fedbabu"], "seeds": 1, "model": "mlp:4", "test": 0.25},
    "named_server": {"methods": ["fedbuff:concurrency=2,buffer=2"], "seeds": 1, "server": "adam", "server_rate": 0.1},
}
SECRET = {"secret": {"methods": ["fedavg"], "seeds": 1, "privacy": "local:8", "secret": True}}  # no run is like another
EVERY = COMPARISONS | SINCE_A63D3AA | SINCE_60C406B | SINCE_369394C | SINCE_522A9E8 | SECRET
KILLED_SINCE_A63D3AA = {"rows": 2, "cnn": 2}
KILLED_SINCE_60C406B = {"convex": 5, "graph": 2, "tasks": 7, "links": 2, "subroutine": 2}
KILLED_SINCE_369394C = {"python": 3, "private_fleet": 2, "strategy": 2, "flax_head": 2, "secure_grid": 2, "budgets": 2}
KILLED_SINCE_522A9E8 = {"untrained": 3, "named_server": 3}
EVERY_KILLED = KILLED | KILLED_SINCE_A63D3AA | KILLED_SINCE_60C406B | KILLED_SINCE_369394C | KILLED_SINCE_522A9E8
FOLDERS_SINCE_A63D3AA = [*SINCE_A63D3AA, *(f"{name}_killed" for name in KILLED_SINCE_A63D3AA)]
FOLDERS_SINCE_60C406B = [*SINCE_60C406B, *(f"{name}_killed" for name in KILLED_SINCE_60C406B)]
FOLDERS_SINCE_369394C = [*SINCE_369394C, *(f"{name}_killed" for name in KILLED_SINCE_369394C)]
FOLDERS_SINCE_522A9E8 = [*SINCE_522A9E8, *(f"{name}_killed" for name in KILLED_SINCE_522A9E8)]
# The earlier comparisons that a release has written again, in its format and with its defaults.
REPEATED_BY_369394C = "two_seeds two_seeds_killed tuned tuned_killed objects rows rows_killed table".split()
_AGAIN = "two_seeds objects rows table attack links python private_fleet secure_grid budgets dp_fedavg strategy".split()
REPEATED_BY_522A9E8 = [*_AGAIN, *(f"{name}_killed" for name in _AGAIN if name in EVERY_KILLED)]
_IN_0_8 = [*_AGAIN[:-2], *"strategy tuned subroutine flax_head convex graph tasks untrained".split()]
REPEATED_BY_E13EE5FA = [*_IN_0_8, *(f"{name}_killed" for name in _IN_0_8 if name in EVERY_KILLED)]


def compare(folder, more_seeds=0, **changes):
    """Starts or resumes the comparison after which a folder is named."""
    given = {"model": "logistic_regression", "train": TRAIN, "test": TEST, "rounds": 3, "num_clients": 4}
    given |= EVERY[folder.name.removesuffix("_killed")] | changes
    folder.parent.mkdir(parents=True, exist_ok=True)
    (folder.parent / "table.csv").write_text(TABLE)
    with contextlib.chdir(folder.parent):  # so that no stored file has a path of the machine
        return run.compare(**given | {"seeds": given["seeds"] + more_seeds}, out=folder, resume=True)


def results(comparison):
    """The tuned values and curves of each cell, without wall time."""
    return {
        f"{cell.method}, {cell.setting}": {
            "tuned": cell.tuned,
            "curves": {name: curve.tolist() for name, curve in cell.curves.items() if name != "seconds"},
        }
        for cell in comparison.cells
    }


def kill(folder, row):
    """Interrupts a comparison when it is about to log this row."""
    log, count = report.log, iter(range(1, row))

    def log_or_stop(*arguments):
        if next(count, None) is None:
            raise KeyboardInterrupt
        log(*arguments)

    with mock.patch.object(report, "log", log_or_stop), contextlib.suppress(KeyboardInterrupt):
        compare(folder)


if __name__ == "__main__":
    out, names = Path(sys.argv[1]).absolute(), sys.argv[2:] or list(EVERY)
    ends = json.loads((out / "ends.json").read_text()) if (out / "ends.json").exists() else {}
    for name in names:
        if name in SECRET:
            kill(out / f"{name}_killed", 3)
            ends[name] = [results(compare(shutil.copytree(out / f"{name}_killed", out.parent / "resumed" / name)))]
            continue
        finished = results(compare(out / name))
        copy = shutil.copytree(out / name, out.parent / "more_seeds" / name)
        ends[name] = [finished, results(compare(copy, more_seeds=1))]
        if row := EVERY_KILLED.get(name):
            kill(out / f"{name}_killed", row)
    (out / "ends.json").write_text(json.dumps(ends))
