"""Time and memory of every defence, beside its version in numpy with BLAS and in PyTorch.

Claim: with 100 updates of a million parameters most defences are at least about as fast as the faster of the two, and
memory holds the updates at most twice.

Command: python benchmarks/defences.py  # three minutes on two cores

Expected: all versions compute the same aggregate. The ratio is about 1 for norm clipping, and lower for most others.
"""

import argparse
import functools
import os
import statistics
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from measuring import in_turns, median_ratio

from jfed import aggregate, local, report
from jfed.core import Tree

sys.path.insert(0, str(Path(__file__).parent / "peers"))
import plain_defences as plain

SHAPES = ((5, 5, 3, 32), (32,), (3, 3, 64, 128), (128,), (1024, 512), (512,), (512, 768), (768,), (768, 10), (10,))
REST = 0.15  # seconds between two versions, in which the threads of the first stop spinning
TOLERANCE = 1e-4  # of the norm of the aggregate
SCRATCH = 4 * 1040  # bytes for each slot that a thread of a kernel allocates: a page and a vector


class Defence(NamedTuple):
    """A defence in jfed, and the same rule on one matrix of updates."""

    aggregator: optax.GradientTransformationExtraArgs
    rule: Callable[..., np.ndarray]  # of a library, the updates and, if it keeps one, the history
    is_random: bool = False
    keeps_history: bool = False


def flat(message: Tree) -> np.ndarray:
    """The numbers of a message, [D]."""
    return np.concatenate([np.ravel(x) for x in jax.tree.leaves(message)])


def updates(clients: int, byzantine: int, shapes: tuple[tuple[int, ...], ...]) -> tuple[list[jax.Array], np.ndarray]:
    """Normal updates of unequal length, of which the first `byzantine` share a shift; as leaves and as one matrix."""
    rng, sizes = np.random.default_rng(0), [int(np.prod(shape)) for shape in shapes]
    matrix = rng.standard_normal((clients, sum(sizes)), np.float32)
    matrix[:byzantine] += rng.standard_normal(sum(sizes), np.float32)
    matrix *= 0.01 * rng.permutation(np.linspace(1, 2, clients, dtype=np.float32))[:, None]
    parts = np.split(matrix, np.cumsum(sizes)[:-1], axis=1)
    return [jnp.asarray(x.reshape(clients, *shape)) for x, shape in zip(parts, shapes, strict=True)], matrix


def defences(clients: int, f: int, model: Tree) -> dict[str, Defence]:
    """The defences to measure, by name."""
    rule, w = functools.partial, flat(model)
    work = local.gradient(lambda params, x, key: x * optax.tree.norm(params, squared=True) / 2)  # its gradient is w
    median = aggregate.median()
    return {
        "median": Defence(median, plain.median),
        "trimmed_mean": Defence(aggregate.trimmed_mean(f / clients), rule(plain.trimmed_mean, dropped=f)),
        "krum": Defence(aggregate.krum(f), rule(plain.multi_krum, f=f, keep=1)),
        "multi_krum": Defence(aggregate.multi_krum(f, clients - f), rule(plain.multi_krum, f=f, keep=clients - f)),
        "geometric_median": Defence(aggregate.geometric_median(), rule(plain.geometric_median, iterations=8)),
        "centred_clipping": Defence(aggregate.centred_clipping(1.0), rule(plain.centred_clipping, centre=0 * w)),
        "bulyan": Defence(aggregate.bulyan(f), rule(plain.bulyan, f=f)),
        "dnc": Defence(aggregate.dnc(f), rule(plain.dnc, f=f), is_random=True),
        "flame": Defence(aggregate.flame(), rule(plain.flame, model=w, noise=0.001), is_random=True),
        "flame, no noise": Defence(aggregate.flame(noise=0.0), rule(plain.flame, model=w, noise=0.0)),
        "fltrust": Defence(aggregate.fltrust(work, jnp.ones(1)), rule(plain.fltrust, own=w)),
        "foolsgold": Defence(aggregate.foolsgold(clients), plain.foolsgold, keeps_history=True),
        "rlr": Defence(aggregate.rlr(f), rule(plain.rlr, threshold=f)),
        "norm_clipping": Defence(aggregate.norm_clipping(), plain.norm_clipping),
        "nnm": Defence(aggregate.nnm(median, f), rule(plain.nnm, f=f)),
        "bucketing": Defence(aggregate.bucketing(median, 2), plain.bucketing, is_random=True),
    }


def compiled(defence: Defence, stack: Tree, model: Tree) -> tuple[Callable[[], Tree], int]:
    """Returns `run() -> aggregate`, and the bytes that it needs beside the stack, the model and the state."""

    def update(state: Tree, stack: Tree, model: Tree, weights: jax.Array, key: jax.Array) -> tuple[Tree, Tree]:
        return defence.aggregator.update(stack, state, model, weights=weights, key=key)

    state, given = defence.aggregator.init(model), (stack, model, jnp.ones(len(stack[0])), jax.random.key(0))
    program = jax.jit(update, donate_argnums=(0,) if defence.keeps_history else ()).lower(state, *given).compile()

    def run() -> Tree:
        nonlocal state
        found, after = program(state, *given)
        if defence.keeps_history:
            state = after
        return jax.block_until_ready((found, after))[0]

    memory: Any = program.memory_analysis()
    of_kernels = SCRATCH * len(stack[0]) * (os.cpu_count() or 1)
    return run, memory.temp_size_in_bytes + memory.output_size_in_bytes - memory.alias_size_in_bytes + of_kernels


def measured(name: str, defence: Defence, stack: Tree, matrix: np.ndarray, model: Tree, turns: int) -> dict[str, str]:
    """The table row of a defence; stops if its versions disagree."""
    run, nbytes = compiled(defence, stack, model)
    versions, libraries = {"jfed": run}, plain.libraries()
    for label, library in libraries.items():
        state = [np.zeros_like(matrix)] if defence.keeps_history else []
        versions[label] = functools.partial(defence.rule, library, matrix, *state)
    found: dict[str, Any] = {}
    runs: dict[str, Callable[[], Any]] = {}
    for label, version in versions.items():
        runs[f"before {label}"] = functools.partial(time.sleep, REST)
        runs[label] = lambda label=label, version=version: found.update({label: version()})  # type: ignore[misc]
    seconds = in_turns(runs, turns)
    error = max(np.linalg.norm(flat(found["jfed"]) - found[x]) / np.linalg.norm(found[x]) for x in libraries)
    if not defence.is_random and not error < TOLERANCE:
        sys.exit(f"{name}: the aggregates differ by {error:.1e} of their norm, more than {TOLERANCE}.")
    fastest = min(libraries, key=lambda label: statistics.median(seconds[label]))
    return {
        "defence": name,
        **{label: f"{1e3 * statistics.median(seconds[label]):,.0f} ms" for label in versions},
        "jfed / faster": f"{median_ratio(seconds['jfed'], seconds[fastest]):.2f}",
        "memory / updates": f"{1 + nbytes / matrix.nbytes:.2f}",
        "difference": "random" if defence.is_random else f"{error:.0e}",
    }


def main() -> None:
    """Prints a row for each defence."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--clients", "--num-clients", type=int, default=100, help="updates of a round, of which a fifth are malicious"
    )
    parser.add_argument("--turns", type=int, default=5, help="timed repeats of all versions")
    parser.add_argument("--only", nargs="+", default=[], metavar="DEFENCE", help="defences to measure, by name")
    parser.add_argument("--smoke", action="store_true", help="small updates, and one turn")
    options = parser.parse_args()
    shapes, turns = (SHAPES[:2], 1) if options.smoke else (SHAPES, options.turns)
    rng, byzantine = np.random.default_rng(1), options.clients // 5
    model = [jnp.asarray(0.05 * rng.standard_normal(shape, np.float32)) for shape in shapes]
    table = defences(options.clients, byzantine, model)
    if unknown := set(options.only) - set(table):
        parser.error(f"--only {' '.join(sorted(unknown))}: choose among {'; '.join(table)}")
    stack, matrix = updates(options.clients, byzantine, shapes)
    rows, names = list[Mapping[str, Any]](), options.only or list(table)
    with report.progress(len(names), "defences", unit="defences") as advance:
        for name in names:
            rows.append(measured(name, table[name], stack, matrix, model, turns))
            advance(1)
    print(report.table(f"{options.clients} updates of {matrix.shape[1]:,} parameters, median of {turns}", rows))
    versions = ", ".join(f"{label} {library.version}" for label, library in plain.libraries().items())
    print(f"jax {jax.__version__}, {versions}, {os.cpu_count()} cores")


if __name__ == "__main__":
    main()
