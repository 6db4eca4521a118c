"""Synchronous and asynchronous updates by a parameter server: time of an epoch, and cost of staleness.

Claim: with workers of heavy-tailed speeds, an epoch by asynchronous updates is much shorter than by synchronous ones,
whose steps all wait for the slowest worker. It also learns as much, since every gradient makes a step of its own.
Staleness still has a cost: if all gradients are equally old, the best learning rate is lower and accuracy falls with
their age. A server and two workers in processes of their own learn the same as the simulation of their trace.

Source: bounded staleness, Ho et al. 2013 (NeurIPS); staleness-aware rate, Zhang et al. 2016 (arXiv:1511.05950);
adaptive delay compensation, Zheng et al. 2017 (arXiv:1609.08326). The 2NN trains on 10,000 images of Fashion-MNIST with
SGD in batches of 32. Epochs count gradients, so that 16 synchronous workers make a sixteenth of the steps. The seconds
of a gradient are log-normal with sigma 1 around the worker's own median, which is log-normal with sigma 0.3; messages
take no time. Seven learning rates are tried, four times as large for synchronous and staleness-aware updates, and two
strengths of compensation. Accuracy has the setting that is best for it, time to 80 % the setting that is fastest, both
on test data.

Command: python -m jfed sync_vs_async  # 16 minutes on two CPU cores

Expected: an asynchronous epoch takes about a fifth of a synchronous one.
"""

import dataclasses
import functools
import multiprocessing
import secrets
import socket
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import availability, core, data, experiment, models, plot, report, run
from jfed.parallel.server.arrivals import recorded, simulated
from jfed.parallel.server.asynchronous import adaptive_delay_compensation, asynchronous, random_batch, scale_by_age
from jfed.parallel.server.parameter_server import run_server, run_worker


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    workers: int = 16
    batch_size: int = 32
    epochs: int = 8  # counted in gradients, the same for all updates
    learning_rates: tuple[float, ...] = (0.00625, 0.0125, 0.025, 0.05, 0.1, 0.2, 0.4)  # to try, for one gradient a step
    strengths: tuple[float, ...] = (2.0, 20.0)  # of the delay compensation, to try
    bounds: tuple[int, ...] = (1, 4)  # gradients by which a worker may be ahead of the slowest before it waits
    sigma: float = 1.0  # of the logarithm of the seconds a gradient takes
    pace: float = 0.3  # sigma of the logarithm of a worker's median seconds
    target: float = 0.8  # test accuracy
    delays: tuple[int, ...] = (0, 1, 2, 4, 8, 16, 32)  # staleness to compare, the same for all gradients
    real_epochs: int = 2  # of the server and two workers in processes of their own
    model: str = "two_nn"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {
    "workers": 3,
    "batch_size": 128,
    "epochs": 1,
    "learning_rates": (0.1,),
    "strengths": (2.0,),
    "bounds": (1,),
    "target": 0.3,
    "delays": (2,),
    "real_epochs": 1,
}
REAL = (("synchronous", 0, 2), ("asynchronous", None, 1))  # updates of real processes: name, bound, buffer
RATE = 0.05  # learning rate of real processes
OF_REAL = {
    "seconds": "seconds an epoch",
    "staleness": "mean staleness",
    "accuracy": "accuracy",
    "replayed": "of the simulation",
    "difference": "largest difference of a loss",
}


def main(config: Config) -> None:
    """Trains by each kind of update, with each fixed staleness and by real processes, and shows tables and plots."""
    dataset = config.dataset("fashion_small")
    train, test = dataset.train, dataset.test
    half_epoch = max(len(train["y"]) // config.batch_size // 2, 1)  # in gradients
    median = jnp.exp(config.pace * jax.random.normal(jax.random.key(0), (config.workers,)))
    arrivals = functools.partial(simulated, availability.lognormal(median, sigma=config.sigma))
    larger = {"grid": {"learning_rate": [4 * rate for rate in config.learning_rates]}}
    updates = {
        "synchronous": {"arrivals": arrivals(bound=0), "buffer": config.workers} | larger,
        **{f"bound {s}": {"arrivals": arrivals(bound=s)} for s in config.bounds},
        "asynchronous": {"arrivals": arrivals()},
        "staleness-aware": {"arrivals": arrivals(), "correction": scale_by_age()} | larger,
        "delay-compensated": {"arrivals": arrivals(), "grid": {"strength": config.strengths}},
    }
    # With d + 1 workers of equal speed, all gradients are d steps old.
    alike = simulated(availability.lognormal(1.0, sigma=0.0))
    delayed = {f"staleness {d}": {"arrivals": alike, "workers": d + 1} for d in config.delays}
    result = experiment.compare(
        "sync_vs_async",
        config,
        {name: {"method": method} | values for name, values in (updates | delayed).items()},
        config.model,
        data.population(train, [len(train["y"])]),
        test,
        rounds=2 * half_epoch * config.epochs,
        every=half_epoch,
        grid={"learning_rate": config.learning_rates},
        sampler=lambda: all_examples,
        evaluate=evaluate,
        **config.named("workers", "batch_size", "target"),
    )
    summary = {"seeds": config.seeds, "target": config.target} | show_updates(config, result, list(updates))
    summary |= show_staleness(config, result)
    found = {}
    for name, bound, buffer in REAL:
        own = report.open_run(result.folder / f"real {name}", result.run.config, resume=True)
        found[name] = own.summary or report.finish(own, real(config, dataset, bound, buffer), show=False)
    rows = [{"updates": name} | {words: one[key] for key, words in OF_REAL.items()} for name, one in found.items()]
    print(report.table("Two workers in processes on this machine, and the simulation of their trace", rows), "\n")
    summary |= {f"real {name}_{key}": one[key] for name, one in found.items() for key in OF_REAL}
    report.finish(result.run, summary)


def method(loss, learning_rate, batch_size, workers, arrivals, buffer=1, correction=None, strength=None):
    """A parameter server, which has the number, sum and maximum of all staleness beside its state."""
    correction = correction if strength is None else adaptive_delay_compensation(strength)
    options = {"workers": workers, "arrivals": arrivals, "buffer": buffer, "correction": correction}
    server = asynchronous(loss, optax.sgd(learning_rate), batch=random_batch(batch_size), **options)

    def round_fn(state, cohort, key):
        inner, metrics = server.round(state[0], cohort, key)
        (rounds, ages, oldest), age = state[1], metrics["staleness"].astype(jnp.float32)
        return (inner, jnp.stack([rounds + 1, ages + age, jnp.maximum(oldest, age)])), metrics

    return core.Algorithm(lambda params: (server.init(params), jnp.zeros(3)), round_fn, lambda s: server.params(s[0]))


def evaluate(algorithm, state, examples, metrics):
    """Test accuracy, and mean and largest staleness so far."""
    accuracy, (rounds, ages, oldest) = run.evaluate(metrics, algorithm.params(state), examples)["accuracy"], state[1]
    return {"accuracy": accuracy, "staleness": ages / rounds, "oldest": oldest}


def show_updates(config: Config, result: report.Comparison, names: list[str]) -> dict[str, Any]:
    """Shows accuracy and time of each kind of update in a table and two plots; returns its part of the summary."""
    summary: dict[str, Any] = {}
    rows = []
    for name in names:
        grid, of_epoch = result.grid(name), result.final(name, metric="simulated_seconds") / config.epochs
        quickest = run.quickest_setting(grid, "accuracy", config.target, at="simulated_seconds")
        reached = np.array(quickest.reached, float)
        rows.append(
            {
                "updates": name,
                "seconds an epoch": report.mean_and_std(of_epoch),
                "mean staleness": report.mean_and_std(result.final(name, metric="staleness")),
                "largest": f"{result.final(name, metric='oldest').max():.0f}",
                f"accuracy after {config.epochs} epochs, %": report.mean_and_std(100 * result.final(name)),
                "at learning rate": worded(grid, result.cell(name).tuned),
                f"seconds to {100 * config.target:.0f} %": report.mean_and_std(reached),
                "at learning rate ": worded(grid, quickest.setting),
            }
        )
        for what, values in (("seconds_an_epoch", of_epoch), ("accuracy", result.final(name))):
            summary |= report.spread(f"{name}_{what}", values)
        summary |= report.spread(f"{name}_seconds_to_target", reached)
    print(report.table(f"{config.workers} workers with heavy-tailed speeds; * is an end of the grid", rows), "\n")
    result.figure(result.folder / "on_the_clock.png", x="simulated_seconds", methods=names)
    result.figure(result.folder / "on_epochs.png", methods=names, xlabel="gradients")
    return summary


def show_staleness(config: Config, result: report.Comparison) -> dict[str, Any]:
    """Shows accuracy by staleness in a table and a plot; returns its part of the summary."""
    ends = np.array([100 * result.grid(f"staleness {d}").curves["accuracy"][:, :, -1] for d in config.delays])
    best = ends.mean(2).argmax(1)
    fresh = best[np.argmin(config.delays)]
    curves = {
        "its best learning rate": ends[range(len(best)), best],
        f"{config.learning_rates[fresh]:g}": ends[:, fresh],
    }
    summary: dict[str, Any] = {}
    rows = []
    for i, delay in enumerate(config.delays):
        row = {f"accuracy at {rate}, %": report.mean_and_std(values[i]) for rate, values in curves.items()}
        rows.append({"staleness": delay, "best learning rate": config.learning_rates[best[i]]} | row)
        summary |= report.spread(f"staleness {delay}_accuracy", result.final(f"staleness {delay}"))
    print(report.table(f"All gradients equally old; after {config.epochs} epochs", rows), "\n")
    plot.plot_curves(
        result.folder / "staleness.png",
        {f"at {rate}": (config.delays, values.T) for rate, values in curves.items()},
        xlabel="staleness of all gradients",
        ylabel="test accuracy, %",
        title=f"Accuracy after {config.epochs} epochs",
    )
    return summary


def worded(grid: report.Grid, setting: dict[str, float]) -> str:
    """A setting for a table; `*` marks the lowest or highest value tried."""
    return ", ".join(f"{value:g}{'*' * (name in run.at_grid_edge(grid, setting))}" for name, value in setting.items())


def real(config: Config, dataset: experiment.ClassificationData, bound: int | None, buffer: int) -> dict[str, Any]:
    """Trains with a server in this process and two workers in their own, on CPUs, then simulates their trace."""
    train, test = dataset.train, dataset.test
    model, key = dataset.model(config.model), jax.random.key(0)
    batch, optimizer = random_batch(config.batch_size), optax.sgd(RATE)
    epoch = len(train["y"]) // config.batch_size
    rounds = epoch * config.real_epochs // buffer * buffer
    authkey = secrets.token_bytes(16)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = probe.getsockname()
    spawn = multiprocessing.get_context("spawn")
    task = (dataclasses.replace(dataset, clients=None), config.model, config.batch_size)  # no arrays of a device
    workers = [spawn.Process(target=worker_process, args=(address, authkey, w, *task)) for w in range(2)]
    with jax.default_device(jax.local_devices(backend="cpu")[0]):
        params = model.init(jax.random.key(1))
        for worker in workers:
            worker.start()
        try:
            together = {"workers": 2, "rounds": rounds, "key": key, "bound": bound, "buffer": buffer}
            served = run_server(optimizer, params, address=address, authkey=authkey, **together)
        finally:
            for worker in workers:
                worker.join(30)
                worker.kill()
        loss = models.cross_entropy(model)
        arrivals = recorded(served.trace)
        method = asynchronous(loss, optimizer, workers=2, arrivals=arrivals, batch=batch, buffer=buffer)
        population = core.Population(train, jnp.array([0]), jnp.array([len(train["y"])]))
        state, replayed = run.scan_rounds(method, all_examples, population, method.init(params), key, rounds=rounds)
        metrics = models.metrics(model)
        difference = np.abs(served.losses - replayed["loss"]) / replayed["loss"]
        return {
            "accuracy": float(run.evaluate(metrics, served.params, test)["accuracy"]),
            "replayed": float(run.evaluate(metrics, method.params(state), test)["accuracy"]),
            "difference": float(difference.max()),
            "staleness": float(replayed["staleness"].mean()),
            "seconds": float(served.trace.seconds.sum() / config.real_epochs),
        }


def worker_process(
    address: tuple[str, int],
    authkey: bytes,
    worker: int,
    dataset: experiment.ClassificationData,
    name: str,
    batch_size: int,
) -> None:
    """The main function of a worker process."""
    jax.config.update("jax_platforms", "cpu")
    train, model = dataset.train, dataset.model(name)
    params = model.init(jax.random.key(1))
    join = {"address": address, "authkey": authkey, "worker": worker}
    run_worker(models.cross_entropy(model), params, train, batch=random_batch(batch_size), **join)


def all_examples(population: core.Population, key: jax.Array, t: jax.Array) -> core.Tree:
    """A sampler of all examples, from which each worker draws its batches."""
    return population.examples


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="workers")
