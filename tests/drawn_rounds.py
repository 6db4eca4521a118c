"""Draws rounds from the names of `compare`, compiles them for an A100, and lists the costliest first.

    python tests/drawn_rounds.py --seed 0
    python tests/drawn_rounds.py --seed 0 --only 3 7 --hlo programs/

50 of 200 clients take five steps of ten images. Counts are over those of FedAvg as a bare `vmap` of the same model,
which never waits. A draw that is refused loses its aggregator, privacy and uplink, one after another.
benchmarks/gpus.py says how to install the compiler.
"""

import argparse
import functools
import os
import sys
import warnings
from pathlib import Path

os.environ |= {"JAX_PLATFORMS": "cpu", "JAX_SKIP_CUDA_CONSTRAINTS_CHECK": "1"}
sys.path.append(str(Path(__file__).parents[1] / "benchmarks"))

# ruff: noqa: E402
import budgets
import gpus
import jax
import numpy as np
import optax
import turns
from launches import counted

from jfed import report
from jfed._base import _sizes
from jfed.compress import words
from jfed.experiment import _by_name, profiling, registry
from jfed.run.rounds import sampled_round

KEY, COHORT = jax.random.key(0), 50
CLIENTS = {"partition": "iid", "num_clients": 200, "cohort": COHORT, "batch_size": budgets.BATCH}
MODELS = "logistic_regression", "two_nn", "two_nn", "lenet5", "fedavg_cnn"
PARTS = {
    "uplink": [row.example + end for row in words.LINKS.values() for end in ("", "+error_feedback")],
    "privacy": [f"{name}:8" for name in registry.functions("privacy")],
    "aggregator": [name for name in registry.functions("aggregator") if name not in ("nnm", "bucketing")],
}
CHANCES = {"uplink": 0.6, "privacy": 0.3, "aggregator": 0.5}


def compiled(function, *arguments, donate=()):
    return gpus.compiled(function, *arguments, target="a100", donate=donate, quickly=True, overlap=True)


def round_of(method, model, **parts):
    """The program of a round, and its turns; a `ValueError` if `compare` would refuse it."""
    with gpus.tracing_for("a100"):
        cell = profiling._cell(model, "fashion_small", method, CLIENTS | parts)
        made = cell.made()
        arguments = made.algorithm.init(cell.model.init(KEY)), cell.clients.of_seed(0)[0], KEY, np.int32(0)
        with _sizes.using(_sizes.of_run(arguments[1])):
            program = turns.Program(functools.partial(sampled_round, made.algorithm, made.sampler), *arguments)
    return compiled(program.numbered, *arguments, donate=[0]), program.measured(arguments)


@functools.cache
def plain(model):
    cell = profiling._cell(model, "fashion_small", "fedavg", CLIENTS)
    rows = np.zeros((COHORT, budgets.STEPS, budgets.BATCH), np.int32)
    given = jax.eval_shape(cell.model.init, KEY), cell.clients.of_seed(0)[0].examples, rows
    return counted(compiled(functools.partial(budgets.bare_vmap, cell.model, optax.sgd(0.05)), *given))


def drawn(seed, number):
    """The words of a round, and its program."""
    draw = np.random.default_rng([seed, number])
    methods = [name for name, method in registry.functions("method").items() if "client_map" in _by_name.takes(method)]
    while True:
        given = {"method": str(draw.choice(methods)), "model": str(draw.choice(MODELS))}
        given |= {part: str(draw.choice(names)) for part, names in PARTS.items() if draw.random() < CHANCES[part]}
        while "model" in given:
            try:
                return given, round_of(**given)
            except ValueError:
                given.popitem()


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", type=int, nargs="+", default=range(30), help="the numbers of some rounds")
    parser.add_argument("--hlo", type=Path, help="a folder for the optimised programs")
    options, rows = parser.parse_args(), []
    warnings.simplefilter("ignore")
    for number in options.only:
        given, (program, measured) = drawn(options.seed, number)
        own, bare = counted(program, measured), plain(given["model"])
        row = {"number": number, "round": " ".join(given.values()), "bytes": own.bytes / bare.bytes, "waits": own.waits}
        rows.append(row | {"kernels": own.kernels, "modelled time": own.modelled_seconds / bare.modelled_seconds})
        print(*(round(x, 2) if isinstance(x, float) else x for x in rows[-1].values()), file=sys.stderr)
        if options.hlo:
            options.hlo.mkdir(exist_ok=True)
            (options.hlo / f"{number}.txt").write_text(program.as_text())
    print(report.table("Bytes and modelled time over a bare vmap's", sorted(rows, key=lambda row: -row["bytes"])))


if __name__ == "__main__":
    main()
