"""The tables of `accelerator.py --parts gpu memory`: kernels, waits of the host and memory, by XLA's GPU compiler."""

import functools
from collections.abc import Callable, Iterator
from typing import Any

import gpus
import jax
import numpy as np
import optax
from launches import counted

from jfed import algorithms, clients, core, data, experiment, local, models, privacy, report, run, sampling, tree
from jfed.experiments import quickstart  # type: ignore[attr-defined]

MODELS: dict[str, tuple[Callable, tuple[int, ...], int]] = {  # the model, the shape of an image, the batch size
    "2NN": (models.two_nn, (28, 28, 1), 10),
    "CNN": (models.fedavg_cnn, (28, 28, 1), 32),
    "ResNet-18": (functools.partial(models.resnet, 18), (32, 32, 3), 32),
}
ROUNDS = (  # the model, the method, the clients of a round
    ("2NN", "FedAvg", 5000),
    ("2NN", "DP-SGD", 100),
    ("CNN", "FedAvg", 100),
    ("ResNet-18", "FedAvg", 100),
    ("ResNet-18", "SCAFFOLD", 10),
)
IMAGES = 50_000


def plain_steps(model: models.Model, params: core.Tree, examples: core.Tree, rows: jax.Array, steps: jax.Array) -> Any:
    """Local steps of L clients as a plain `vmap`, on `rows` [steps, L, B] that were shuffled beforehand."""

    def step(params: core.Tree, rows: jax.Array) -> core.Tree:
        gradient = jax.grad(lambda p: models.cross_entropy(model)(p, tree.take(examples, rows)).mean())(params)
        return jax.tree.map(lambda p, g: p - 0.05 * g, params, gradient)

    each = jax.tree.map(lambda x: jax.lax.broadcast(x, rows.shape[1:2]), params)
    each = jax.lax.fori_loop(0, steps, lambda t, each: jax.vmap(step)(each, rows[t]), each)
    return jax.tree.map(lambda x: x.mean(0), each)


def _task(name: str, count: int) -> tuple[models.Model, core.ClientWork, core.Population]:
    """A model, an epoch of SGD, and the shapes of a population of `count` clients."""
    make, shape, batch_size = MODELS[name]
    model, sizes = make(), jax.ShapeDtypeStruct((count,), np.int32)
    examples = {"x": jax.ShapeDtypeStruct((IMAGES, *shape), np.float32), "y": jax.ShapeDtypeStruct((IMAGES,), np.int32)}
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.05), batch_size=batch_size)
    return model, work, core.Population(examples, sizes, sizes)  # type: ignore[arg-type]


def _rounds(
    target: str, model: models.Model, method: core.Algorithm, sampler: core.Sampler, population: Any, rounds: int
) -> Any:
    """Compiles some rounds, with the state donated."""
    key = jax.random.key(0)
    state = jax.eval_shape(lambda: method.init(model.init(key)))
    some_rounds = functools.partial(run.scan_rounds, method, sampler, rounds=rounds)
    return gpus.compiled(some_rounds, population, state, key, target=target, donate=(1,))


def of_quickstart(target: str, smoke: bool) -> Iterator[dict]:
    """The programs that train and evaluate in the quickstart, with the cohorts of its first seed; each is one wave."""
    config, every = quickstart.Config(**(quickstart.SMOKE if smoke else {})), 10
    (train, test), key, model = data.fashion_small(), jax.random.key(0), models.two_nn()
    owner = data.partition.dirichlet(key, train["y"], num_clients=config.num_clients, alpha=config.alpha)
    population, everything = data.by_owner(train, owner), data.population(train, [len(train["y"])])
    params, metrics = jax.eval_shape(model.init, key), models.metrics(model)
    with gpus.tracing_for(target):
        work, epoch = quickstart.works(config, models.cross_entropy(model))
        fedavg = algorithms.fedavg(work, client_map=experiment.client_map(config.lanes))

    sampler = sampling.uniform(config.cohort, steps=work.steps)
    only_samples = fedavg._replace(round=lambda state, cohort, key: (state, {"steps": cohort.steps}))
    _, drawn = run.scan_rounds(only_samples, sampler, population, (), jax.random.split(key)[1], rounds=config.rounds)
    federated = _rounds(target, model, fedavg, sampler, population, every)
    alone, everyone = algorithms.fedavg(epoch, client_map=clients.lanes(1)), sampling.full(steps=epoch.steps)
    centralised = _rounds(target, model, alone, everyone, everything, config.centralised_epochs)
    on_test = gpus.compiled(functools.partial(run.evaluate, metrics), params, test, target=target)
    on_clients = gpus.compiled(functools.partial(run.evaluate_clients, metrics), params, population, target=target)
    calls = config.rounds // every
    parts = {
        "FedAvg": calls * np.array(counted(federated, drawn["steps"].max(1), common=drawn["steps"].min(1))),
        "centralised baseline": np.array(counted(centralised, epoch.steps(everything.size))),
        "evaluation on the test set": (calls + 2) * np.array(counted(on_test)),  # also round 0, and the baseline
        "evaluation of clients": np.array(counted(on_clients, -(-population.size.max() // 32))),
    }
    for part, (kernels, waits, *_) in (parts | {"all": np.sum(list(parts.values()), 0)}).items():
        yield {"part": part, "kernels": f"{kernels:,.0f}", "waits of the host": f"{waits:,.0f}"}


def of_steps(target: str, smoke: bool) -> Iterator[dict]:
    """A local step of eight clients at once, as the mean of 80, beside that of a plain `vmap`."""
    width, steps = 8, 80
    for name in ("2NN",) if smoke else ("2NN", "ResNet-18"):
        model, work, population = _task(name, 100)
        method = algorithms.fedavg(work, client_map=clients.waves(width))
        program = _rounds(target, model, method, sampling.uniform(width, steps=work.steps), population, 1)
        kernels, waits, *_ = np.subtract(counted(program, steps), counted(program, 0)) / steps
        *_, batch_size = MODELS[name]
        rows = np.zeros((steps, width, batch_size), np.int32)
        given = jax.eval_shape(model.init, jax.random.key(0)), population.examples, rows, steps
        plain = gpus.compiled(functools.partial(plain_steps, model), *given, target=target)
        of_plain = counted(plain, waves=1).kernels - counted(plain, waves=0).kernels - 1  # less the loop's predicate
        yield {"model": name, "kernels": kernels, "plain vmap": of_plain, "ratio": kernels / of_plain, "waits": waits}


def of_memory(target: str, smoke: bool) -> Iterator[dict]:
    """Rounds with the default client map, for 50,000 images of at least 100 clients."""
    widths = []

    def noting_width(*given: Any) -> tuple[core.Tree, core.Tree]:
        widths.append(clients.width.choose(*given))
        return clients.waves(widths[-1])(*given)

    for name, kind, cohort in ROUNDS[:1] if smoke else ROUNDS:
        count = max(cohort, 100)
        model, work, population = _task(name, count)
        if kind == "DP-SGD":
            work = privacy.private_examples(work, clip=1.0, noise=1.0, batch_size=MODELS[name][-1])
        make: Callable = algorithms.scaffold if kind == "SCAFFOLD" else algorithms.fedavg
        method = make(work, num_clients=count, client_map=noting_width)
        program = _rounds(target, model, method, sampling.uniform(cohort, steps=work.steps), population, 2)
        memory = program.memory_analysis()
        yield {
            "model": name,
            "method": kind,
            "cohort": cohort,
            "width": widths[-1],
            "examples and state": report.human_bytes(memory.argument_size_in_bytes),
            "temporaries": report.human_bytes(memory.temp_size_in_bytes),
        }


TABLES = {"gpu": {"The quickstart": of_quickstart, "A local step": of_steps}, "memory": {"Memory": of_memory}}
