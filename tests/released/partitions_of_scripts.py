"""Scripts with their own loops on `partition.classes`, as version 0.7 left them after two rounds, and how it went on.

`python tests/released/partitions_of_scripts.py FOLDER`, with that commit on the path, wrote what `archive.py` packed.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

import jax
import numpy as np
import optax

from jfed import algorithms, data, experiment, local, models, report, run, sampling

X = np.sin(np.arange(480.0) ** 2).round(2).astype(np.float32).reshape(120, 4)
ROWS = {"x": X, "y": np.argmax(X, 1).astype(np.int32)}


def two_classes(key, **options):
    return data.partition.classes(key, ROWS["y"], num_clients=6, classes_per_client=2, **options)


def last_loss(folder, clients, rounds):
    model = models.logistic_regression(4, 4)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.5), batch_size=5)
    sampler, key = sampling.uniform(2, steps=work.steps), jax.random.key(1)
    rows = experiment.record(folder, algorithms.fedavg(work), sampler, clients, model.init(key), key, rounds=rounds)
    return float(run.evaluate(models.metrics(model), list(rows)[-1][1], ROWS)["loss"])


def recorded(out, rounds, owner=None):
    clients = data.by_owner(ROWS, two_classes(jax.random.key(0)) if owner is None else owner)
    return last_loss(report.open_run(out, {}, resume=True), clients, rounds)


def recorded_iid(out, rounds):
    two_classes(jax.random.key(0))  # for another run of the script
    return recorded(out, rounds, np.arange(120) % 6)


def halved(out, rounds, **options):
    return recorded(out, rounds, np.where(np.arange(120) % 2, two_classes(jax.random.key(0), **options), -1))


def of_seeds(out, rounds, clients_of):
    """The mean over one seed of two rounds, to which four rounds add a second seed."""
    options = experiment.Options(out=out, resume=out.exists(), seeds=rounds // 2)
    return experiment.over_seeds("script", options, lambda one, key: {"loss": last_loss(one, clients_of(key), 2)})[1]


def over_seeds(out, rounds):
    return of_seeds(out, rounds, lambda key: data.by_owner(ROWS, two_classes(key)))["loss"]


def drawn_before_over_seeds(out, rounds):
    clients = data.by_owner(ROWS, two_classes(jax.random.key(0)))
    return of_seeds(out, rounds, lambda key: clients)["loss"]


if __name__ == "__main__":
    folder, later = Path(sys.argv[1]), {}
    for script in (recorded, recorded_iid, halved, over_seeds, drawn_before_over_seeds):
        script(folder / script.__name__, rounds=2)
        with tempfile.TemporaryDirectory() as other:
            later[script.__name__] = script(shutil.copytree(folder / script.__name__, Path(other, "copy")), rounds=4)
    (folder / "later_of_scripts.json").write_text(json.dumps(later))
