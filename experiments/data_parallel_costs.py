"""Bytes, rounds and time of a data-parallel step for every all-reduce, counted and predicted.

Claim: all exact all-reduces train the same model, up to the order of additions, and differ only in bytes, rounds and
time. For a gradient of k bytes, n workers together send k n (n - 1) in one shot; a dedicated parameter server receives
and sends k n, each of s servers k n / s; each worker of a ring sends 2 k (n - 1) / n. The programs send exactly that.

Source: Patarasuk and Yuan 2009 (J. Parallel Distrib. Comput. 69, pp. 117-124), Thakur et al. 2005 (Int. J. High
Perform. Comput. Appl. 19(1), pp. 49-66) and Li et al. 2014 (OSDI), for the volumes. Here 8 simulated workers train the
2NN of 199,210 parameters on 10,000 images of Fashion-MNIST for 400 steps of 128 images.

Command: python -m jfed data_parallel_costs --seeds 3  # six minutes on two CPU cores

Expected: 82 % by every exact all-reduce.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import collectives, compress, core, experiment, models, parallel, plot, report, run
from jfed.analysis import count, network
from jfed.collectives import compressed, cost

EXACT: dict[str, Callable] = {
    "everyone_to_everyone": collectives.one_shot_all_reduce,
    "parameter_server": collectives.parameter_server_all_reduce,
    "two_servers": collectives.sharded_servers_all_reduce,
    "as_many_servers_as_workers": collectives.two_shot_all_reduce,
    "ring": collectives.ring_all_reduce,
    "bidirectional_ring": collectives.bidirectional_ring_all_reduce,
    "halving_doubling": collectives.halving_doubling_all_reduce,
    "doubling": collectives.doubling_all_reduce,
    "tree": collectives.tree_all_reduce,
    "hierarchical": collectives.hierarchical_all_reduce,
    "torus": collectives.torus_all_reduce,
}
APART = {
    "server_apart": functools.partial(collectives.dedicated_servers_all_reduce, servers=1),
    "four_servers_apart": functools.partial(collectives.dedicated_servers_all_reduce, servers=4),
}
TOP = optax.chain(compress.top_k(0.01), compress.quantize(4, rounding="nearest"))
COMPRESSED = {
    "ring_8_bits": {"all_reduce": compressed.ring(compress.quantize(8))},
    "ring_4_bits": {"all_reduce": compressed.ring(compress.quantize(4))},
    "top_1_percent_feedback": {"uplink": compress.error_feedback(TOP)},
}
# Links of the alpha-beta model, in seconds a message and seconds a byte: a switch with 10 Gbit/s and 50 us to each
# device, and two hosts with 300 GB/s and 2 us inside, and 10 Gbit/s and 50 us between them.
SWITCH = {"alpha": 50e-6, "beta": 8 / 10e9}
INSIDE, ACROSS = (2e-6, 1 / 300e9), (50e-6, 8 / 10e9)


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    workers: int = 8
    steps: int = 400
    batch_size: int = 128
    learning_rate: float = 0.1
    ways: tuple[str, ...] = ("one_worker", *EXACT, *APART, *COMPRESSED)  # to average gradients
    model: str = "two_nn"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {"steps": 8, "batch_size": 32, "ways": ("ring", "four_servers_apart", "top_1_percent_feedback")}


def main(config: Config) -> None:
    """Counts the messages of every all-reduce and trains with it, then shows a table and a plot."""
    known = ("one_worker", *EXACT, *APART, *COMPRESSED)
    if odd := [way for way in config.ways if way not in known]:
        raise ValueError(f"data_parallel_costs(ways={odd}): choose from {', '.join(known)}.")
    if not config.ways:
        raise ValueError("data_parallel_costs(ways=()): name one at least, such as ring.")
    if config.workers % 2:
        raise ValueError(f"data_parallel_costs(workers={config.workers}): two hosts share them; take an even number.")
    dataset = config.dataset("fashion_small")
    model = dataset.model(config.model)
    cells = {way: functools.partial(found, config, dataset, model, way) for way in config.ways}
    whole, results = experiment.over_cells("data_parallel_costs", config, cells, deal=True)
    k = results[config.ways[0]]["k"]
    rows = [
        {
            "": titled(way),
            "sent by the busiest device / k": f"{result['sent'] / k:.4g}",
            "sent by all / k": f"{result['total'] / k:.4g}",
            "rounds": result["rounds"],
            "bytes and rounds in theory": result["theory"],
            "on a switch": _milliseconds(result["on_a_switch"]),
            "in two hosts": _milliseconds(result["in_two_hosts"]),
            "accuracy": "" if result["accuracy"] is None else f"{100 * result['accuracy']:.1f} %",
        }
        for way, result in results.items()
    ]
    numbers = k // 4
    plot.plot_curves(
        whole.folder / "time.png",
        {
            titled(way): ([n.bit_length() - 1 for n in (2, 4, 8, 16, 32, 64, 128, 256)], times)
            for way, f in EXACT.items()
            if (times := [1e3 * _on_a_switch(f, 2**i, numbers) for i in range(1, 9)])[-1] < 3e3
        },
        xlabel="log2 of the workers",
        ylabel="milliseconds for an all-reduce",
        title=f"An all-reduce of {report.human_bytes(k)} on a switch with 10 Gbit/s",
    )
    title = f"A step of {config.workers} workers, k = {report.human_bytes(k)}; time by the alpha-beta model"
    print(report.table(title, rows), "\n")
    summary = {
        f"{way}_{name}": r[name] for way, r in results.items() for name in ("sent", "total", "rounds", "accuracy")
    }
    report.finish(whole, summary | {"k": k, "seeds": config.seeds})


def found(config: Config, dataset: experiment.ClassificationData, model: models.Model, way: str) -> dict[str, Any]:
    """Costs of one way to average gradients, in theory and in its program, and the accuracy of the model it trains."""
    gradient = jax.eval_shape(model.init, jax.random.key(0))
    k = sum(4 * x.size for x in jax.tree.leaves(gradient))
    result = {"k": k, "sent": 0, "total": 0, "rounds": 0, "theory": "", "on_a_switch": 0.0, "in_two_hosts": 0.0}
    if way != "one_worker":
        result |= counted(config, way, gradient)
    trained = None
    if way not in APART:
        workers = 1 if way == "one_worker" else config.workers
        options = COMPRESSED.get(way) or {"all_reduce": EXACT.get(way)}
        trained = accuracy(config, dataset, model, workers, options)
    return result | {"accuracy": trained}


def counted(config: Config, way: str, gradient: Any) -> dict[str, Any]:
    """Bytes, rounds and seconds for averaging a gradient; `sent` is by the busiest device, which may be a server."""
    n = config.workers + (0 if way not in APART else APART[way].keywords["servers"])
    exact = EXACT.get(way) or APART.get(way)
    if exact is None:
        options = COMPRESSED[way]

        def average(x, axis_name):
            if "uplink" in options:
                link = optax.chain(options["uplink"], compressed.averaged(axis_name))
                return link.update(x, link.init(x), key=jax.random.key(0), round=0)[0]
            return options["all_reduce"](x, axis_name, key=jax.random.key(0), round=0)

        sends = count.all_reduce(average, n, gradient)
    else:
        sends = count.all_reduce(exact, n, gradient)
    times = {"on_a_switch": None, "in_two_hosts": None}
    if not sends.opaque:
        times["on_a_switch"] = network.seconds(sends, network.switch(n, **SWITCH))
        if n % 2 == 0:
            hosts = network.hosts(2, n // 2, inside=INSIDE, across=ACROSS)
            times["in_two_hosts"] = network.seconds(sends, hosts)
    compared = ""
    if exact is not None:
        theory = cost.of(exact, n, sum(x.size for x in jax.tree.leaves(gradient)))
        same = (sends.sent.max(), sends.received.max(), count.total(sends), sends.rounds) == theory[:4]
        compared = "equal" if same else f"differs: {theory}"
    return {
        "sent": int(sends.sent.max()),
        "total": count.total(sends),
        "rounds": sends.rounds,
        "theory": compared,
    } | times


def accuracy(
    config: Config, dataset: experiment.ClassificationData, model: models.Model, workers: int, options: dict[str, Any]
) -> float:
    """Test accuracy of the model that `workers` train together, mean over seeds."""
    train, test = dataset.train, dataset.test
    population = core.Population(train, jnp.array([0]), jnp.array([train["y"].shape[0]]))
    method = parallel.data_parallel(
        models.cross_entropy(model), optax.sgd(config.learning_rate), workers=workers, **options
    )

    def one_seed(key):
        order, start, drawn = jax.random.split(key, 3)
        sampler, state = parallel.batches(config.batch_size, key=order), method.init(model.init(start))
        state, _ = run.scan_rounds(method, sampler, population, state, drawn, rounds=config.steps)
        return run.evaluate(models.metrics(model), method.params(state), test)["accuracy"]

    # Seeds one after another, in one program.
    keys = jax.vmap(jax.random.key)(jnp.arange(config.seeds))
    return float(jnp.mean(jax.jit(lambda keys: jax.lax.map(one_seed, keys))(keys)))


def titled(way: str) -> str:
    """The name of a way in the table and the plot."""
    return "one shot" if way == "everyone_to_everyone" else way.replace("_", " ")


def _on_a_switch(f: Callable, n: int, numbers: int) -> float:
    return cost.on_a_switch(cost.of(f, n, numbers), **SWITCH)


def _milliseconds(seconds: float | None) -> str:
    return "" if seconds is None else f"{1e3 * seconds:.2f} ms"


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="workers")
