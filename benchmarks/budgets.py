"""Holds programs that are compiled for an A100 against their budgets, and fails if one is exceeded. Nothing runs.

    python benchmarks/budgets.py            # all; gpus.py says how to install the compiler
    python benchmarks/budgets.py sgd top_k

`launches.py` says what is counted, and what a modelled time assumes.
"""

import argparse
import functools
import importlib.util
import sys
from collections.abc import Callable, Iterator
from typing import Any

import gpus
import jax
import mesh_budgets
import numpy as np
import optax
from flax import linen as nn
from launches import Counts, Figure, counted, of_calls
from roofline import pfl_cnn

from jfed import algorithms, compress, core, data, local, models, report, sampling, tree

STEPS, BATCH, POPULATION = 5, 10, 1000
PARTITIONS = {"equal": None, "Dirichlet(0.5)": 0.5, "Dirichlet(0.1)": 0.1}
KEY, Shape = jax.random.key(0), jax.ShapeDtypeStruct


def counts_of(function: Callable, *arguments: Any) -> Counts:
    """Those of one call of a function without loops of unknown length."""
    return counted(gpus.compiled(function, *arguments, target="a100", quickly=True))


def population_of(shape: tuple[int, ...], alpha: float | None) -> core.Population:
    """Clients of random images: equal ones, or those of a Dirichlet partition."""
    rows = np.arange(POPULATION * STEPS * BATCH, dtype=np.int32)
    examples = {"x": np.random.default_rng(0).random((len(rows), *shape), np.float32), "y": rows % 10}
    if alpha is None:
        return data.by_owner(examples, rows % POPULATION)
    return data.by_owner(examples, data.partition.dirichlet(KEY, examples["y"], num_clients=POPULATION, alpha=alpha))


def of_fedavg(model: models.Model, optimizer: Any, population: core.Population, cohort: int) -> Counts:
    """A round with the default client map."""
    work = local.sgd(models.cross_entropy(model), optimizer, batch_size=BATCH)
    method, sampler = algorithms.fedavg(work), sampling.uniform(cohort, steps=work.steps)
    with gpus.tracing_for("a100"):
        drawn = sampler(population, KEY, jax.numpy.int32(0))
    return of_calls(method.round, (method.init(model.init(KEY)), drawn, KEY), quickly=True)


def bare_vmap(model: models.Model, optimizer: Any, params: core.Tree, examples: core.Tree, rows: jax.Array) -> Any:
    """FedAvg for equal clients, on `rows` [clients, steps, batch] that were shuffled beforehand."""

    def step(carry: tuple, rows: jax.Array) -> tuple[tuple, None]:
        own, state = carry
        gradient = jax.grad(lambda w: models.cross_entropy(model)(w, tree.take(examples, rows), KEY).mean())(own)
        updates, state = optimizer.update(gradient, state)
        return (optax.apply_updates(own, updates), state), None

    (trained, _), _ = jax.vmap(lambda rows: jax.lax.scan(step, (params, optimizer.init(params)), rows))(rows)
    return jax.tree.map(lambda x: x.mean(0), trained)


def in_flax() -> models.Model:
    """The 2NN."""
    module = nn.Sequential([nn.Dense(200), nn.relu, nn.Dense(200), nn.relu, nn.Dense(10)])
    return models.from_linen(module, np.ones((2, 784), np.float32))


def in_pytorch() -> models.Model:
    """The same."""
    from torch.nn import Linear, ReLU, Sequential

    module = Sequential(Linear(784, 200), ReLU(), Linear(200, 200), ReLU(), Linear(200, 10))
    return models.from_torch(module, np.ones((2, 784), np.float32), pretrained=True)


def two_nn(optimizer: Any, budgets: tuple[float, ...], make: Callable = in_flax) -> Iterator[Figure]:
    """A round of 1000 clients of the 2NN, with a budget for each of `PARTITIONS`; the `vmap` has equal clients."""
    model, rows = make(), Shape((POPULATION, STEPS, BATCH), np.int32)
    given = jax.eval_shape(model.init, KEY), population_of((784,), None).examples, rows
    bare = counts_of(functools.partial(bare_vmap, model, optimizer), *given)
    for (name, alpha), budget in zip(PARTITIONS.items(), budgets, strict=True):
        own = of_fedavg(model, optimizer, population_of((784,), alpha), POPULATION)
        yield Figure(f"{name}: GB moved", own.bytes / 1e9)
        yield Figure(f"{name}: bytes over a bare vmap's", own.bytes / bare.bytes, budget)
        yield Figure(f"{name}: modelled time over its", own.modelled_seconds / bare.modelled_seconds)
        yield Figure(f"{name}: waits", own.waits, 20 if alpha is None else 250)


def cnn() -> Iterator[Figure]:
    """A round of 50 clients of pfl-research's CNN."""
    for (name, alpha), budget in zip(PARTITIONS.items(), (18, 27, 34), strict=True):
        own = of_fedavg(pfl_cnn(), optax.sgd(0.05), population_of((32, 32, 3), alpha), 50)
        yield Figure(f"{name}: GB moved", own.bytes / 1e9, budget)


def top_k() -> Iterator[Figure]:
    """Encoding and decoding one update of ResNet-18."""

    def there_and_back(compressor: Any, update: core.Tree, key: jax.Array) -> core.Tree:
        message, _ = compressor.update(update, compressor.init(update), key=key)
        return compress.decode(jax.lax.optimization_barrier(message))

    update = jax.eval_shape(models.resnet(18).init, KEY)
    sparse = counts_of(functools.partial(there_and_back, compress.top_k(0.01)), update, KEY)
    rounded = counts_of(functools.partial(there_and_back, compress.quantize(8)), update, KEY)
    yield Figure("waits", sparse.waits, 2)
    yield Figure("modelled time over quantize(8)'s", sparse.modelled_seconds / rounded.modelled_seconds, 5)


PROGRAMS: dict[str, Callable[[], Iterator[Figure]]] = {
    "sgd": functools.partial(two_nn, optax.sgd(0.05), (0.4, 0.6, 0.8)),
    "adam": functools.partial(two_nn, optax.adam(1e-3), (1.15, 1.35, 1.3)),
    "cnn": cnn,
    "top_k": top_k,
    "ring": functools.partial(mesh_budgets.ring, None, 1.15),
    "ring8": functools.partial(mesh_budgets.ring, 8, 1),
    "fsdp": mesh_budgets.fsdp,
    "tensor": mesh_budgets.tensor,
    "pipeline": mesh_budgets.pipeline,
    "scanned": mesh_budgets.scanned,
    "cast": mesh_budgets.cast,
}
if importlib.util.find_spec("torch"):
    PROGRAMS["pytorch"] = functools.partial(two_nn, optax.sgd(0.05), (0.4, 0.6, 0.8), in_pytorch)


def main() -> None:
    """Prints a row for each figure."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("programs", nargs="*", help=f"some of {', '.join(PROGRAMS)}")
    names, rows = parser.parse_args().programs or list(PROGRAMS), list[Any]()
    if unknown := set(names) - set(PROGRAMS):
        parser.error(f"there is no program {min(unknown)}. Give some of {', '.join(PROGRAMS)}.")
    for name in names:
        print(f"compiling {name}", file=sys.stderr)
        rows += [{"program": name, **figure._asdict()} for figure in PROGRAMS[name]()]
    print(report.table("Compiled for an A100, and not run", rows))
    if exceeded := [f"{row['program']}: {row['name']}" for row in rows if row["value"] > row["budget"]]:
        sys.exit(f"Over budget: {'; '.join(exceeded)}")


if __name__ == "__main__":
    main()
