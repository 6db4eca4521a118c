"""A comparison that version 0.7 left after two rounds on Python 3.11, of functions that Python 3.14 shows otherwise.

`python tests/released/closures.py FOLDER`, with that commit on the path, wrote what `archive.py` packed. The folder
holds checksums of the source of these functions, so none of them may change.
"""

import copy
import enum
import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple, Optional

import numpy as np

from jfed import algorithms, clients, run

X = np.cos(np.arange(240.0) ** 2).round(2).astype(np.float32).reshape(60, 4)
ROWS = {"x": X, "y": (X[:, 0] > X[:, 1]).astype(np.int32)}

Number = int | float
Strength = Optional[float]  # noqa: UP045


class Mode(enum.Enum):
    PULLED = 1


def with_unions(work, **options):
    def halved(strength: Strength) -> Number:
        return strength / 2

    return algorithms.fedprox(work, mu=halved(0.2), **options)


def with_closure(mu=0.1, duplicate=copy.deepcopy, modes=Mode):
    class Settings(NamedTuple):
        mu: float

    def method(work, **options):
        unused: Settings = modes.PULLED  # noqa: F841
        return algorithms.fedprox(work, mu=duplicate(mu), **options)

    return method


def with_options(chosen, numbers=np):
    def method(work, **options):
        return algorithms.fedprox(work, mu=float(numbers.sqrt(chosen.get("mu", 0.01))), **options)

    return method


def around_unions(work, **options):
    return with_unions(work, **options)


METHODS = {"unions": around_unions, "closure": with_closure(), "options": with_options({})}


def losses(methods, out, rounds, **options):
    """The last loss of each method."""
    given = {"test": 0.25, "num_clients": 3, "cohort": 2, "every": 1, "seeds": 1, "client_map": clients.lanes(1)}
    result = run.compare(methods, "mlp:4", ROWS, rounds=rounds, out=out, resume=True, **given, **options)
    return {label: float(result[label]["loss"][0, -1]) for label in methods}


def read_later(folder):
    """The losses that version 0.7 had after a third round."""
    return json.loads((folder / "later.json").read_text())


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    losses(METHODS, folder / "stored", 2)
    losses({"closure": with_closure()}, folder / "private", 2, privacy="central:8")
    with tempfile.TemporaryDirectory() as other:
        later = losses(METHODS, shutil.copytree(folder / "stored", Path(other, "later")), 3)
    (folder / "later.json").write_text(json.dumps(later))
