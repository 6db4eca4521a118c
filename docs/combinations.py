"""Writes the table of methods and their protections into privacy.md: `python docs/combinations.py`.

Each cell is the verdict of the checks that a comparison makes before it trains, from the method's declarations.
"""

import collections
import logging
import re
import sys
import warnings
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))  # this checkout, whatever is installed

import jax
import numpy as np

from jfed import graphs, models
from jfed.experiment import registry
from jfed.experiment._protections import checks
from jfed.experiment.plan import _planning
from jfed.run.rounds import sampled_round

PAGE = Path(__file__).with_name("privacy.md")
BEGIN, END = "<!-- combinations, written by docs/combinations.py -->", "<!-- end of combinations -->"
COLUMNS = {
    "`secure_sum`": {"secure_sum": 2},
    "`central`": {"privacy": "central:8"},
    "`distributed`": {"privacy": "distributed:8"},
    "`local`": {"privacy": "local:8"},
    "`example`": {"privacy": "example:8,sampling=false"},
}

X = np.random.default_rng(0).normal(size=(96, 6)).astype(np.float32)
Y = np.arange(96, dtype=np.int32) % 3
SIZES = {"rounds": 4, "num_clients": 8, "tune": {}, "grid": {}}
BASE = models.mlp(6, 8, 3)
ADAPTED = models.lora(BASE, BASE.init(jax.random.key(0)), rank=2)
WORKLOADS = (
    ({"x": X, "y": Y}, {"model": "mlp:8", "test": 0.2, "cohort": 4}),
    ({"x": X, "y": Y}, {"model": "mlp:8", "test": 0.2}),
    ({"x": X, "y": Y}, {"model": ADAPTED, "test": 0.2, "cohort": 4}),
    ({"x": X, "y": Y % 2}, {"model": None, "test": None, "problem": "logistic:0.01"}),
    (
        graphs.from_arrays(X, Y, np.stack([np.arange(95), np.arange(1, 96)], 1)),
        {"model": None, "test": None, "partition": "iid", "standardise": False, "cohort": 4},
    ),
)
NEEDED = {"hetlora": ":ranks=2", "flexlora": ":ranks=2", "hierarchical": ":edges=2"}
NEEDED |= {"fedbuff": ":concurrency=4,buffer=2", "fedasync": ":concurrency=4"}


def verdict(method: str, workload: tuple, protection: dict) -> str:
    """Whether a comparison accepts the method with this protection, and whether it may sample its clients."""
    train, values = workload
    try:
        design, options = _planning.designed([method], None, SIZES | values | protection, train, {})
        workloads = _planning.workloads_of(design, options)
        with workloads.context():
            _, cells = _planning.planned(design, options, workloads)
            cell = cells[0].first()
            population = cell.clients.of_seed(0)[0]
            checks.check_program(cell, population)
            if cell.private is None:
                parts, key = cell.made(), jax.random.key(0)
                state = jax.eval_shape(lambda: parts.algorithm.init(cell.model.init(key)))
                jax.eval_shape(lambda x: sampled_round(parts.algorithm, parts.sampler, x, population, key, 0), state)
    except ValueError:
        return "no"
    if protection and cell.private is None and "secure_sum" not in cell.system.values:
        return "not needed"
    if cell.private is None:
        return "yes"
    return "sampled" if getattr(cell.mechanism().sampler, "capacity", None) else "yes"


def row(name: str) -> tuple[str, ...] | None:
    """The verdicts on a method; None if it needs more than examples, a problem or a graph."""
    method = name + NEEDED.get(name, "")
    workload = next((one for one in WORKLOADS if verdict(method, one, {}) != "no"), None)
    return workload and tuple(verdict(method, workload, protection) for protection in COLUMNS.values())


def written() -> dict[str, tuple[str, ...]]:
    """The verdicts that the page has for each method."""
    lines = re.split(f"{BEGIN}|{END}", PAGE.read_text(encoding="utf-8"))[1].strip().splitlines()[2:]
    rows = [line.strip("| ").split(" | ") for line in lines]
    return {name: tuple(verdicts) for names, *verdicts in rows for name in re.findall(r"`(\w+)`", names)}


def table() -> str:
    """A row for all methods with the same verdicts, the most permissive first."""
    groups = collections.defaultdict(list)
    for name in sorted(registry.functions("method")):
        if verdicts := row(name):
            groups[verdicts].append(f"`{name}`")
    order = sorted(groups, key=lambda verdicts: (verdicts.count("no"), verdicts))
    rows = [("methods", *COLUMNS), *((", ".join(groups[verdicts]), *verdicts) for verdicts in order)]
    head, *lines = (f"| {' | '.join(cells)} |" for cells in rows)
    return "\n".join([head, "|---" * len(rows[0]) + "|", *lines])


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    logging.getLogger("jfed").setLevel(logging.ERROR)
    before, _, after = re.split(f"{BEGIN}|{END}", PAGE.read_text(encoding="utf-8"))
    PAGE.write_text(f"{before}{BEGIN}\n\n{table()}\n\n{END}{after}", encoding="utf-8")
