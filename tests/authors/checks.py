"""What is known of one method beside foreign code, and the replay of a stored run.

A stored run of a network is a file of numpy with `x`, `y` and `owner` of the examples; `cohorts` [rounds, clients];
`recipe`, options of `compare` as JSON; maybe `batches`, as JSON; the first weights as `init/NAME`; and those after the
last round as `global/NAME` and `CLIENT/NAME`.
"""

import dataclasses
import functools
import importlib
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from unittest import mock

import numpy as np

from authors import network
from jfed import data, experiment

HERE = Path(__file__).parent
TOLERANCE = 1e-5  # of the largest difference of a number
FACTOR = 1.1  # by which a scaled term must miss


@dataclasses.dataclass(frozen=True)
class Source:
    """Code that was executed."""

    name: str  # "owner/repository" on GitHub, or a package
    version: str  # a commit, or a release
    is_authors: bool  # else it is a library's version of the method


@dataclasses.dataclass(frozen=True, kw_only=True)
class Check:
    """One method, compressor or aggregator of jfed beside one source.

    Attributes:
      name: as `jfed list` has it, or as "compress.top_k" and "aggregate.krum".
      source: what was executed.
      runs: by a name, `(factor) -> gap`, the largest difference from the stored numbers if the method's own term is
        multiplied by the factor. The first run is also tried with 1.1.
      changed: how the source's arithmetic was changed for these runs; "" if only its data, model and draws were ours.
      differs: what the source, as it is, does otherwise than jfed by default, and the option that follows it.
      planted: if no argument scales the term, the name of a fault in tests/planted that does.
    """

    name: str
    source: Source
    runs: Mapping[str, Callable[[float], float]]
    changed: str = ""
    differs: str = ""
    planted: str = ""


def with_stored_seeds(run):
    """Lets Rand-k and rotations take their seeds directly from the key, as in the draws that the sources were given."""
    return mock.patch("jfed.compress.message._for_a_seed", lambda key: key)(run)


def stored(name):
    with np.load(HERE / "stored" / f"{name}.npz") as arrays:
        return dict(arrays)


def part(arrays, owner):
    """The weights of one owner, such as "init", "global" or a client, with matrices as in JAX."""
    return network.in_jax({name.split("/", 1)[1]: x for name, x in arrays.items() if name.startswith(f"{owner}/")})


def replayed(name, method, term="", *, against="global", statistics=True, model_of=network.model_of, **options):
    """The run that replays a stored one by `experiment.replay`.

    Args:
      name: of its file.
      method: as `compare` takes it.
      term: the option, here or in the stored recipe, that scales the method's own term.
      against: the owner of the weights to which jfed's global model is compared.
      statistics: whether running statistics are compared too.
      model_of: makes the model of the first weights.
      **options: of `compare`, besides the stored ones.
    """

    def gap(factor=1.0):
        arrays = stored(name)
        values = {key: x for key, x in json.loads(str(arrays["recipe"])).items() if x is not None}
        values |= {"cohorts": arrays["cohorts"]} if "cohorts" in arrays else {}
        values |= {"batches": json.loads(str(arrays["batches"]))} if "batches" in arrays else {}
        values |= options
        if factor != 1:
            values[term] = factor * values[term]

        def theirs(owner):
            return {key: x for key, x in part(arrays, owner).items() if statistics or "running" not in key}

        rounds, first = values.pop("rounds", None) or len(arrays["cohorts"]), part(arrays, "init")
        clients = data.by_owner({"x": arrays["x"], "y": arrays["y"]}, arrays["owner"])
        personal = {client: theirs(client) for client in range(len(clients.size)) if theirs(client)}
        weights = {0: first} | ({rounds: theirs(against)} if theirs(against) else {})
        replay = experiment.replay(method, model_of(first), clients, weights, personal={rounds: personal}, **values)
        assert max(one.moved for one in replay.differences) > 100 * TOLERANCE
        return replay.gap

    return gap


@functools.cache
def families():
    """The modules of `rows` by name. Each has `CHECKS`, and `UNCHECKED` with a reason by the name of a method."""
    names = sorted(path.stem for path in (HERE / "rows").glob("[!_]*.py"))
    return {name: importlib.import_module(f"authors.rows.{name}") for name in names}


def key_of(check, run):
    return f"{check.name}, {check.source.name}, {run}"


def gaps_of(family):
    """The gaps that `measure.py` has written, by `key_of`."""
    return json.loads((HERE / "rows" / f"{family}.json").read_text(encoding="utf-8"))
