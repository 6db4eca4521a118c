"""The tables of `accelerator.py --parts gpu memory`: kernels, waits of the host and memory, by XLA's GPU compiler."""

import functools
from collections.abc import Callable, Iterator
from typing import Any

import gpus
import jax
import numpy as np
import optax
import turns
from launches import counted, of_calls

from jfed import (
    algorithms,
    clients,
    core,
    data,
    experiment,
    local,
    models,
    privacy,
    report,
    run,
    sampling,
    tree,
)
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
    """The programs that train and evaluate in the quickstart, with the cohorts of its first seed."""
    config, every = quickstart.Config(**(quickstart.SMOKE if smoke else {})), 10
    (train, test), key, model = data.fashion_small(), jax.random.key(0), models.two_nn()
    owner = data.partition.dirichlet(key, train["y"], num_clients=config.num_clients, alpha=config.alpha)
    population, everything = data.by_owner(train, owner), data.population(train, [len(train["y"])])
    params, metrics = model.init(key), models.metrics(model)
    with gpus.tracing_for(target):
        work, epoch = quickstart.works(config, models.cross_entropy(model))
        fedavg = algorithms.fedavg(work, client_map=experiment.client_map(config.lanes))

    def of_run(method: core.Algorithm, sampler: core.Sampler, clients: core.Population, rounds: int, every: int) -> Any:
        def stretch(state: core.Tree, examples: core.Tree, start: jax.Array) -> core.Tree:
            given = clients._replace(examples=examples), state, jax.random.split(key)[1]  # whose sizes can be read
            return run.scan_rounds(method, sampler, *given, rounds=every, start=start)

        calls = [(method.init(params), clients.examples, t) for t in np.arange(0, rounds, every, dtype=np.int32)]
        return np.array(of_calls(stretch, *calls, target=target, donate=[0]))

    def of_evaluation(function: Callable, examples: core.Tree) -> np.ndarray:
        return np.array(of_calls(functools.partial(function, metrics), (params, examples), target=target))

    alone, epochs = algorithms.fedavg(epoch, client_map=clients.lanes(1)), config.centralised_epochs
    evaluations = config.rounds // every + 2  # also round 0, and the baseline
    parts = {
        "FedAvg": of_run(fedavg, sampling.uniform(config.cohort, steps=work.steps), population, config.rounds, every),
        "centralised baseline": of_run(alone, sampling.full(steps=epoch.steps), everything, epochs, epochs),
        "evaluation on the test set": evaluations * of_evaluation(run.evaluate, test),
        "evaluation of clients": of_evaluation(run.evaluate_clients, population),
    }
    for part, (kernels, waits, *_) in (parts | {"all": np.sum(list(parts.values()), 0)}).items():
        yield {"part": part, "kernels": f"{kernels:,.0f}", "waits of the host": f"{waits:,.0f}"}


def of_steps(target: str, smoke: bool) -> Iterator[dict]:
    """A local step of eight clients at once, as the mean of several, beside that of a plain `vmap`."""
    width = 8
    for name in ("2NN",) if smoke else ("2NN", "ResNet-18"):
        (model, work, population), steps = _task(name, 100), 80 if name == "2NN" else 1  # the CPU takes them too
        method = algorithms.fedavg(work, client_map=clients.waves(width))
        state = method.init(model.init(jax.random.key(0)))
        few = data.population(tree.zeros(jax.eval_shape(tree.take, population.examples, np.arange(width))), [1] * width)
        cohort = core.make_cohort(few, jax.numpy.arange(width), steps=work.steps)
        cohorts = [cohort._replace(steps=n * cohort.steps) for n in (steps, 0)]
        with gpus.tracing_for(target):
            program = turns.Program(method.round, state, cohorts[0], jax.random.key(0))
        compiled = gpus.compiled(program.numbered, state, cohorts[0], jax.random.key(0), target=target)
        long, empty = (counted(compiled, program.measured((state, cohort, jax.random.key(0)))) for cohort in cohorts)
        kernels, waits, *_ = np.subtract(long, empty) / steps
        *_, batch_size = MODELS[name]
        rows = np.zeros((steps, width, batch_size), np.int32)
        given = jax.eval_shape(model.init, jax.random.key(0)), population.examples, rows, steps
        plain = gpus.compiled(functools.partial(plain_steps, model), *given, target=target)
        of_plain = counted(plain, all_turns=1).kernels - counted(plain, all_turns=0).kernels - 1  # less its predicate
        yield {"model": name, "kernels": kernels, "plain vmap": of_plain, "ratio": kernels / of_plain, "waits": waits}


def of_memory(target: str, smoke: bool) -> Iterator[dict]:
    """Rounds with the default client map, for 50,000 images of at least 100 clients."""
    widths = []

    def noting_width(*given: Any) -> tuple[core.Tree, core.Tree]:
        widths.append(clients.width.choose(*given))
        return clients.lanes("auto")(*given)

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
