"""Times a grid of step sizes on a problem of a9a's size, by `run.compare` and by hand in numpy.

    python benchmarks/optimisation.py [--method diana] [--rounds 10000]

The problem is logistic regression in float64 on 32,500 rows, each with 14 ones among 123 features, at 100 clients. EF21
sends Top-1 and DIANA Rand-1, with 16 multiples of the theorem's step size. jfed runs all rounds, and its time includes
the solution of the problem, compilation, 100 evaluations and the folder. The others run `--share` of the rounds
without any evaluation, and their time is divided by that share.
"""

import argparse
import tempfile
import time
from collections.abc import Callable

import numpy as np
from scipy import sparse

from jfed import data, report, run

FEATURES, GROUPS, PENALTY = 123, 14, 1e-3
MULTIPLES = 2 ** np.linspace(-2, 5.5, 16)
STEPS = 0.002 * MULTIPLES


def drawn(clients: int, rows: int) -> tuple[np.ndarray, np.ndarray]:
    """One-hot features [clients, rows, 123], and labels of -1 and 1 from a logistic model."""
    random = np.random.default_rng(0)
    sizes = map(len, np.array_split(range(FEATURES), GROUPS))
    x = np.concatenate([np.eye(size)[random.integers(size, size=(clients, rows))] for size in sizes], -1)
    return x, np.sign(x @ random.normal(size=FEATURES) / 2 + random.logistic(size=(clients, rows)))


def with_loop(signed: np.ndarray, method: str, rounds: int) -> np.ndarray:
    """Loops over step sizes, rounds and clients; `signed` are the features times their labels."""
    random, models = np.random.default_rng(0), np.zeros((len(STEPS), FEATURES))
    for x, step in zip(models, STEPS, strict=True):
        shifts = np.zeros((len(signed), FEATURES))
        for _ in range(rounds):
            total, draws = shifts.sum(0), random.integers(FEATURES, size=len(signed))
            for a, shift, draw in zip(signed, shifts, draws, strict=True):
                change = PENALTY * x - (1 / (1 + np.exp(a @ x))) @ a / len(a) - shift
                j = np.abs(change).argmax() if method == "ef21" else draw
                total[j] += change[j] * (1 if method == "ef21" else FEATURES)
                shift[j] += change[j]
            x -= step * total / len(signed)
    return models


def vectorised(signed: np.ndarray, method: str, rounds: int, *, is_sparse: bool = False) -> np.ndarray:
    """Two matrix products a round for all clients and step sizes, dense or by scipy.sparse."""
    random, (clients, rows, _) = np.random.default_rng(0), signed.shape
    forward, backward = signed.reshape(-1, FEATURES), signed.mT
    if is_sparse:
        forward, backward = sparse.csr_array(forward), sparse.block_diag([*map(sparse.csr_array, backward)], "csr")
    x, shifts = np.zeros((FEATURES, len(STEPS))), np.zeros((clients, FEATURES, len(STEPS)))
    for _ in range(rounds):
        z = forward @ x
        np.divide(1 / rows, np.add(np.exp(z, out=z), 1, out=z), out=z)
        fit = backward @ (z if is_sparse else z.reshape(clients, rows, -1))
        change, before = PENALTY * x - fit.reshape(shifts.shape) - shifts, shifts.mean(0)
        j = np.abs(change).argmax(1) if method == "ef21" else random.integers(FEATURES, size=(clients, 1))
        sent = np.arange(clients)[:, None], j, np.arange(len(STEPS))
        shifts[sent] += change[sent]
        x -= STEPS * (before + (shifts.mean(0) - before) * (1 if method == "ef21" else FEATURES))
    return x.T


def with_jfed(x: np.ndarray, y: np.ndarray, method: str, rounds: int) -> None:
    """One call of `compare`."""
    clients = data.population({"x": x.reshape(-1, FEATURES), "y": y.ravel()}, [y.shape[1]] * len(y))
    with tempfile.TemporaryDirectory() as folder:
        run.compare(
            [method],
            train=clients,
            problem=f"logistic:{PENALTY}",
            uplink="top_k:1" if method == "ef21" else "rand_k:1",
            grid={"step_multiple": MULTIPLES.tolist()},
            rounds=rounds,
            seeds=1,
            out=folder,
        )


def seconds(function: Callable[[], object]) -> float:
    """The wall time of one call."""
    began = time.perf_counter()
    function()
    return time.perf_counter() - began


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--method", choices=("ef21", "diana"), default="ef21")
    parser.add_argument("--rounds", type=int, default=10_000)
    parser.add_argument("--share", type=float, default=0.02)
    parser.add_argument("--smoke", action="store_true", help="4 small clients and 2 rounds")
    options = parser.parse_args()
    (x, y), rounds = (drawn(4, 10), 2) if options.smoke else (drawn(100, 325), options.rounds)
    signed, method, few = x * y[..., None], options.method, max(1, round(options.share * rounds))
    np.testing.assert_allclose(
        vectorised(signed, "diana", 2), vectorised(signed, "diana", 2, is_sparse=True), atol=1e-12
    )
    times = {
        "jfed": seconds(lambda: with_jfed(x, y, method, rounds)),
        "numpy, a loop over clients": rounds / few * seconds(lambda: with_loop(signed, method, few)),
        "numpy, vectorised": rounds / few * seconds(lambda: vectorised(signed, method, few)),
        "scipy.sparse, vectorised": rounds / few * seconds(lambda: vectorised(signed, method, few, is_sparse=True)),
    }
    rows: list = [{"by": name, "seconds": took, "over jfed": took / times["jfed"]} for name, took in times.items()]
    print(report.table(f"{method}, {rounds} rounds, 16 step sizes", rows))


if __name__ == "__main__":
    main()
