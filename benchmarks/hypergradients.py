"""Tunes four numbers of FedProx with server momentum by their gradient, and by a grid of about the same cost.

Claim: for so few numbers a grid reaches as high an accuracy. Logistic regression, 20 rounds, 10 of 100 non-IID clients.

Command: python benchmarks/hypergradients.py  # a minute on two cores

Expected: both reach about 82 % from 55 %.
"""

import argparse
import itertools
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, data, local, models, report, run, sampling

NAMES = ("client rate", "server rate", "1 - momentum", "mu")
FIRST = (0.003, 1.0, 0.9, 0.01)
GRID = ((0.003, 0.01, 0.03, 0.1, 0.3), (0.3, 1.0, 3.0), (0.1, 0.9), (0.001, 0.1))


def objective(rounds: int) -> Callable[[jax.Array], tuple[jax.Array, jax.Array]]:
    """The validation loss and the test accuracy, as a function of the logarithms of the four numbers."""
    train, test = data.fashion_small()
    validation, test = ({name: x[half::2] for name, x in test.items()} for half in (0, 1))
    key, model = jax.random.key(0), models.logistic_regression(784, 10)
    owner = data.partition.dirichlet(key, train["y"], num_clients=100, alpha=0.3)
    population = data.by_owner(train, owner, num_classes=10)

    def after(logarithms: jax.Array) -> tuple[jax.Array, jax.Array]:
        numbers: Any = jnp.exp(logarithms)  # traced, where the signatures name floats
        client_rate, server_rate, damping, mu = numbers
        optimizer = optax.chain(local.proximal(mu), optax.sgd(client_rate))
        work = local.sgd(models.cross_entropy(model), optimizer, batch_size=20)
        method = algorithms.federated(work, server=optax.sgd(server_rate, momentum=1 - damping))
        sampler, first = sampling.uniform(10, steps=work.steps), method.init(model.init(jax.random.key(1)))
        state, _ = run.scan_rounds(method, sampler, population, first, jax.random.key(2), rounds=rounds)
        found = [run.evaluate(models.metrics(model), method.params(state), one) for one in (validation, test)]
        return found[0]["loss"], found[1]["accuracy"]

    return after


def descended(gradient: Callable, steps: int) -> jax.Array:
    """The point of the lowest loss among some steps of Adam."""
    adam, point, seen = optax.adam(0.3), jnp.log(jnp.array(FIRST)), []
    state = adam.init(point)
    for _ in range(steps):
        (loss, _), slopes = gradient(point)
        seen.append((float(loss), point))
        updates, state = adam.update(slopes, state)
        point = point + updates
    return min(seen, key=lambda one: one[0])[1]


def main() -> None:
    """Tunes in both ways, and prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--smoke", action="store_true", help="two rounds")
    options = parser.parse_args()
    after, first = objective(2 if options.smoke else 20), jnp.log(jnp.array(FIRST))
    value = jax.jit(after).lower(first).compile()
    gradient = jax.jit(jax.value_and_grad(after, has_aux=True)).lower(first).compile()
    points = list(jnp.log(jnp.array(list(itertools.product(*GRID)))))
    ways = {
        "not tuned": lambda: first,
        f"a grid of {len(points)}": lambda: points[int(np.nanargmin([value(point)[0] for point in points]))],
        f"{options.steps} steps along the gradient": lambda: descended(gradient, options.steps),
    }
    rows: list = []
    for name, tuned in ways.items():
        began = time.perf_counter()
        best = tuned()
        seconds, (loss, accuracy) = time.perf_counter() - began, value(best)
        results = {"seconds": f"{seconds:.1f}", "loss": f"{loss:.3f}", "accuracy, %": f"{100 * accuracy:.1f}"}
        rows.append({"": name} | results | {one: f"{x:.2g}" for one, x in zip(NAMES, np.exp(best), strict=True)})
    print(report.table("Tuning four numbers", rows))


if __name__ == "__main__":
    main()
