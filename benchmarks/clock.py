"""What the simulated clock and meter add to a round: logistic regression, 10,000 of a million clients.

Claim: `systems.clocked` adds less than a tenth to the time of a round.

Command: python benchmarks/clock.py

Expected: best times differ by a few per cent.
"""

import argparse
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
from measuring import in_turns

from jfed import algorithms, data, local, models, report, sampling, systems


def main() -> None:
    """Times rounds with and without the clock in turn, and prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", "--num-clients", type=int, default=1_000_000)
    parser.add_argument("--cohort", type=int, default=10_000)
    parser.add_argument("--repeats", type=int, default=15)
    parser.add_argument("--smoke", action="store_true", help="few clients and repeats")
    options = parser.parse_args()
    if options.smoke:
        options.clients, options.cohort, options.repeats = 1000, 100, 2

    key = jax.random.key(0)
    examples = {
        "x": jax.random.normal(key, (4 * options.clients, 20)),
        "y": jax.random.randint(key, (4 * options.clients,), 0, 2),
    }
    population = data.population(examples, [4] * options.clients)
    model = models.logistic_regression(20, 2)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=2, epochs=5)
    cohort = sampling.uniform(options.cohort, steps=work.steps)(population, key, jnp.int32(0))
    plain = algorithms.fedavg(work)
    clocked = systems.clocked(plain, systems.phones(key, options.clients), batch_size=2)
    runs = {}
    for name, method in {"without a clock": plain, "clocked": clocked}.items():
        runs[name] = functools.partial(jax.jit(method.round), method.init(model.init(key)), cohort, key)
    print(
        report.table(
            f"A round of {options.cohort} of {options.clients} clients",
            [
                {"": name, "best, ms": f"{1000 * min(taken):.1f}", "median, ms": f"{1000 * np.median(taken):.1f}"}
                for name, taken in in_turns(runs, options.repeats).items()
            ],
        )
    )


if __name__ == "__main__":
    main()
