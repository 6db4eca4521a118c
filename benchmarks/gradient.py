"""A gradient through training: 100 rounds of the 2NN with 10 of 100 unequal clients, by the clients' learning rate.

Claim: it takes at most 6 forward runs and 300 MB of temporaries, and less time and memory than the same job in DrJAX,
which runs if it is installed. Plain JAX with `jax.checkpoint` stands beside them.

Command: python benchmarks/gradient.py  # five minutes on two cores

Expected: DrJAX trains all clients of a round for as long as the longest, and keeps all their steps.
"""

import argparse
import functools
import importlib.util
import statistics
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from measuring import in_turns, median_ratio

from jfed import algorithms, core, data, local, models, report, run

CLIENTS, COHORT, BATCH, RATE = 100, 10, 50, 0.02
FORWARD = "jfed, forward"


class Job(NamedTuple):
    """The arrays of a run, which are arguments of each program."""

    population: core.Population
    cohorts: jax.Array  # [rounds, COHORT]
    first: Any
    test: dict


def make_job(rounds: int) -> Job:
    """Clients of lognormal sizes, which hold the training images of Fashion-MNIST's small version five times."""
    train, test = ({"x": one["x"].reshape(-1, 784), "y": one["y"]} for one in data.fashion_small())
    rng = np.random.default_rng(0)
    sizes = np.clip(rng.lognormal(np.log(520), 0.45, CLIENTS), BATCH, 26 * BATCH).astype(int)
    rows = rng.integers(0, len(train["y"]), sizes.sum())
    population = data.population({name: x[rows] for name, x in train.items()}, sizes)
    cohorts = np.stack([rng.choice(CLIENTS, COHORT, replace=False) for _ in range(rounds)])
    return jax.device_put(Job(population, jnp.asarray(cohorts), models.two_nn().init(jax.random.key(0)), test))


def losses(params: Any, batch: dict, key: Any = None) -> jax.Array:
    """The cross-entropy of the 2NN for each example, in plain JAX for all contenders."""
    h = batch["x"]
    for name in ("dense_0", "dense_1"):
        h = jax.nn.relu(h @ params[name]["kernel"] + params[name]["bias"])
    logits = h @ params["dense_2"]["kernel"] + params["dense_2"]["bias"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["y"])


def in_jfed(rate: jax.Array, job: Job) -> jax.Array:
    """The test loss after training, with the default client map."""
    work = local.sgd(losses, optax.sgd(rate), batch_size=BATCH, shuffle=False)
    method = algorithms.fedavg(work)

    def sampler(population: core.Population, key: jax.Array, t: jax.Array) -> core.Cohort:
        return core.make_cohort(population, job.cohorts[t], steps=work.steps)

    first, key = method.init(job.first), jax.random.key(0)
    state, _ = run.scan_rounds(method, sampler, job.population, first, key, rounds=len(job.cohorts))
    return losses(method.params(state), job.test).mean()


def trained(rate: jax.Array, job: Job, longest: int, params: Any, client: jax.Array) -> Any:
    """One client's model after an epoch. A scan needs a bound, and without `vmap` it skips the steps past the end."""
    start, size = job.population.start[client], job.population.size[client]

    def descended(params: Any, t: jax.Array) -> Any:
        place = t * BATCH + jnp.arange(BATCH)
        batch = jax.tree.map(lambda x: x[start + jnp.minimum(place, size - 1)], job.population.examples)
        share = (place < size) / jnp.clip(size - t * BATCH, 1, BATCH)
        return optax.tree.add_scale(params, -rate, jax.grad(lambda w: share @ losses(w, batch))(params))

    @jax.checkpoint
    def step(params: Any, t: jax.Array) -> tuple[Any, None]:
        return jax.lax.cond(t * BATCH < size, descended, lambda params, t: params, params, t), None

    return jax.lax.scan(step, params, jnp.arange(longest))[0]


def one_by_one(train: Callable, params: Any, clients: jax.Array, weights: jax.Array) -> Any:
    """The weighted mean of the trained models, by a scan with a checkpoint for each client."""

    @jax.checkpoint
    def add(mean: Any, client: tuple) -> tuple[Any, None]:
        return optax.tree.add_scale(mean, client[1] / weights.sum(), train(params, client[0])), None

    return jax.lax.scan(add, optax.tree.zeros_like(params), (clients, weights))[0]


def by_drjax(train: Callable, params: Any, clients: jax.Array, weights: jax.Array) -> Any:
    """The same by DrJAX's broadcast, map and reduction, with a checkpoint for the round."""
    drjax = importlib.import_module("drjax")

    @drjax.program(placements={"clients": COHORT})
    def mean(params: Any) -> Any:
        each = drjax.map_fn(train, (drjax.broadcast(params), clients))
        return drjax.reduce_weighted_mean(each, jax.tree.map(lambda _: weights, each))

    return jax.checkpoint(mean)(params)


def by_hand(one_round: Callable, longest: int, rate: jax.Array, job: Job) -> jax.Array:
    """The test loss after training without jfed."""

    def step(params: Any, clients: jax.Array) -> tuple[Any, None]:
        weights = job.population.size[clients].astype(float)
        return one_round(functools.partial(trained, rate, job, longest), params, clients, weights), None

    return losses(jax.lax.scan(step, job.first, job.cohorts)[0], job.test).mean()


def main() -> None:
    """Compiles all programs, times them in turns, and prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--only-jfed", action="store_true")
    parser.add_argument("--smoke", action="store_true", help="two rounds, once")
    options = parser.parse_args()
    if options.smoke:
        options.rounds, options.turns = 2, 1

    job = make_job(options.rounds)
    longest = -(-int(job.population.size.max()) // BATCH)
    functions = {FORWARD: in_jfed, "jfed, grad": jax.grad(in_jfed), "jfed, jacfwd": jax.jacfwd(in_jfed)}
    if not options.only_jfed:
        functions["plain JAX, grad"] = jax.grad(functools.partial(by_hand, one_by_one, longest))
    if not options.only_jfed and importlib.util.find_spec("drjax"):
        functions["DrJAX, grad"] = jax.grad(functools.partial(by_hand, by_drjax, longest))
    compiled = {name: jax.jit(function).lower(RATE, job).compile() for name, function in functions.items()}
    results = {}

    def timed(name: str) -> None:
        results[name] = float(compiled[name](RATE, job))

    seconds = in_turns({name: functools.partial(timed, name) for name in compiled}, options.turns)
    rows: list = [
        {
            "": name,
            "seconds": f"{statistics.median(seconds[name]):.2f}",
            "forward runs": f"{median_ratio(seconds[name], seconds[FORWARD]):.2f}",
            "temporaries, MB": f"{program.memory_analysis().temp_size_in_bytes / 1e6:.0f}",  # type: ignore[union-attr]
            "result": f"{results[name]:.5f}",
        }
        for name, program in compiled.items()
    ]
    print(report.table(f"{options.rounds} rounds, up to {longest} local steps", rows))


if __name__ == "__main__":
    main()
