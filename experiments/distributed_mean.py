"""Error of the mean of compressed vectors, for every operator, by dimension and bits.

Claim: at one bit a number, rotation with the right scale (DRIVE) has the same error in every dimension. Rotation with
plain one-bit quantization has ten to forty times that error, growing with the dimension. At two and four bits EDEN has
a smaller error than every quantizer with as many evenly spaced levels.

Source: Vargaftik et al. 2021 (arXiv:2105.08339), table 1, and 2022 (arXiv:2108.08842). The error is |estimate - mean|^2
over the mean of |x_i|^2, for ten clients with log-normal(0, 1) vectors, and is the mean of five draws.

Repeats: table 1 of Vargaftik et al. 2021.

Command: python -m jfed distributed_mean  # five minutes on two CPU cores

Expected: .057 for DRIVE at d = 8192, as in the paper.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import compress, experiment, plot, report

OPERATORS: dict[str, Callable[[], Any]] = {
    "sign_scaled": compress.scaled_sign,
    "terngrad": compress.terngrad,
    "natural": compress.natural,
    "float8_e4m3": lambda: compress.low_precision("float8_e4m3fn"),
    **{f"quantize_{b}": lambda b=b: compress.quantize(b) for b in (1, 2, 4, 8)},
    **{f"quantize_{b}_blocks": lambda b=b: compress.quantize(b, per=128) for b in (2, 4)},
    **{f"qsgd_{b}": lambda b=b: compress.qsgd(2 ** (b - 1) - 1) for b in (2, 4, 8)},
    **{f"hadamard_{b}": lambda b=b: optax.chain(compress.rotate(block=None), compress.quantize(b)) for b in (1, 2, 4)},
    "drive": lambda: compress.drive(block=None),
    "drive_blocks": compress.drive,
    **{f"eden_{b}": lambda b=b: compress.eden(b, block=None) for b in (1, 2, 4)},
    "random_10": lambda: compress.random_k(0.1),
    "top_10": lambda: compress.top_k(0.1),
    "top_10_4_bits": lambda: optax.chain(compress.top_k(0.1), compress.quantize(4)),
    "ternary_10": lambda: compress.ternary(0.1),
}
PAPER = {  # errors for ten clients, by dimension
    "drive": {128: "0.0573", 8192: "0.0570", 524288: "0.0570"},
    "hadamard_1": {128: "0.532", 8192: "1.349", 524288: "2.150"},
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    dimensions: tuple[int, ...] = (128, 8192, 524288)
    num_clients: int = 10
    repeats: int = 5  # draws of all vectors, for each seed
    operators: tuple[str, ...] = tuple(OPERATORS)


SMOKE = {"dimensions": (128, 1000), "repeats": 3, "operators": ("quantize_1", "hadamard_1", "drive", "eden_2")}


def main(config: Config) -> None:
    """Measures every operator, then shows a table and a plot."""
    if odd := sorted(set(config.operators) - set(OPERATORS)):
        raise ValueError(f"distributed_mean(operators={odd}): choose from {', '.join(OPERATORS)}.")
    cells = {name: lambda name=name: measured(config, OPERATORS[name]()) for name in config.operators}
    whole, results = experiment.over_cells("distributed_mean", config, cells, deal=True)
    rows, summary = [], {"seeds": config.seeds}
    for name, found in results.items():
        row = {"": name}
        for i, d in enumerate(config.dimensions):
            row |= {f"d = {d}": f"{found['error'][i]:.4f} ({found['bits'][i]:.2f} bits)"}
            row |= {f"paper, {d}, ten clients": PAPER.get(name, {}).get(d, "")} if d in PAPER["drive"] else {}
            summary |= {f"{name}_{d}": found["error"][i], f"{name}_{d}_bits": found["bits"][i]}
        rows.append(row)
    largest = config.dimensions[-1]
    plot.plot_points(
        whole.folder / "error.png",
        {"": {name: (found["bits"][-1], math.log10(found["error"][-1])) for name, found in results.items()}},
        xlabel="bits a number",
        ylabel="log10 of the error of the mean",
        title=f"The mean of {config.num_clients} vectors of {largest} numbers",
    )
    print(report.table(f"Error of the mean of {config.num_clients} vectors", rows), "\n")
    report.finish(whole, summary)


def measured(config: Config, operator: optax.GradientTransformation) -> dict[str, Any]:
    """Mean error and bits a number of an operator, for each dimension."""
    operator = optax.with_extra_args_support(operator)
    errors, bits = [], []

    def sent(x, key, t):
        return operator.update(x, operator.init(x), key=key, round=t)[0]

    for d in config.dimensions:

        def error(key, t, d=d):
            x_key, own = jax.random.split(key)
            x = jnp.exp(jax.random.normal(x_key, (config.num_clients, d)))
            # Each client draws a rotation of its own.
            times = config.num_clients * t + jnp.arange(config.num_clients)
            keys = jax.random.split(own, config.num_clients)
            estimate = jax.lax.map(lambda args: compress.decode(sent(*args)), (x, keys, times))
            wrong = jnp.sum((jnp.mean(estimate, 0) - jnp.mean(x, 0)) ** 2)
            return wrong / jnp.mean(jnp.sum(x**2, 1))

        program, repeats = jax.jit(error), config.repeats * config.seeds
        errors.append(float(np.mean([program(jax.random.fold_in(jax.random.key(0), t), t) for t in range(repeats)])))
        message = jax.eval_shape(sent, jnp.zeros(d), jax.random.key(0), jnp.int32(0))
        bits.append(8 * compress.nbytes(message) / d)
    return {"error": errors, "bits": bits}


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
