"""Offloading, distributed, federated and collaborative learning on one task: accuracy by bytes, time and energy.

Claim: without a server no node carries more than another, and the busiest node carries least. In return each device
carries far more than in federated learning and has a model of its own, the worst of which lags behind. If the data are
small, a server that receives them all needs few bytes, and on phones the least time.

Source: distributed: Patarasuk and Yuan 2009 (J. Parallel Distrib. Comput. 69, pp. 117-124); federated: McMahan et al.
2017 (arXiv:1602.05629); collaborative: Lian et al. 2017 (arXiv:1705.09056), here with adapt-then-combine, and Ying et
al. 2021 (arXiv:2110.13363) for exponential graphs. All ways train a network 784-50-10 on MNIST, split by Dirichlet(.5)
over 64 devices, in batches of 10 with one epoch a round. Learning rates were chosen by hand: .3 for federated and
collaborative learning (better than .1), .5 for distributed learning (about as good as 1.0), .1 on the server. Time and
energy are simulated with the fleets of `jfed.systems`.

Command: python -m jfed four_types  # four minutes on two CPU cores; needs the MNIST files

Expected: the busiest node carries 22 MB until 95 %, if each peer exchanges models with one other a round.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import (
    algorithms,
    clients,
    data,
    experiment,
    gossip,
    ledger,
    local,
    models,
    parallel,
    plot,
    report,
    run,
    sampling,
    systems,
)
from jfed.analysis import count
from jfed.collectives import dedicated_servers_all_reduce, ring_all_reduce
from jfed.core import Population
from jfed.gossip import topology


class Setting(NamedTuple):
    """Devices of one kind, and a server, which is a machine of `systems.servers`."""

    devices: Callable[[int, float], systems.Fleet]  # (number, work of an example) -> fleet
    latency: float  # seconds from end to end, assumed


SETTINGS = {
    "phones": Setting(lambda n, work: systems.phones(jax.random.key(0), n, work=work), latency=0.05),
    "cluster": Setting(lambda n, work: systems.servers(n, work=work), latency=50e-6),
}
MEASURED = 1.8e9  # FLOP to train on an example of the model whose speeds fleets have: as MobileNetV2, assumed
GRAPHS = {
    "collaborative_ring": topology.ring,
    "collaborative_exponential": topology.exponential,
    "collaborative_one_peer": topology.one_peer_exponential,
}
WAYS = ("offloading", "distributed", "federated", *GRAPHS)
# Who receives data of a device, and which.
SEEN = {
    "offloading": "server: all data",
    "distributed_server": "server: every device's gradient, each step",
    "distributed_ring": "one neighbour: sums of gradients, each step",
    "federated": "server: models of the round's devices",
    "collaborative_ring": "2 neighbours: its model, each round",
    "collaborative_exponential": "{slots} neighbours: its model, each round",
    "collaborative_one_peer": "one of {period} neighbours in turn: its model, each round",
}


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    devices: int = 64
    alpha: float = 0.5  # Dirichlet concentration over labels; smaller is more skewed
    hidden: int = 50  # units of the hidden layer
    batch_size: int = 10  # on every device, and on the server in offloading
    target: float = 0.95  # mean test accuracy of devices' models
    central_rate: float = 0.1  # learning rate of the server in offloading
    central_steps: int = 600  # between evaluations in offloading
    central_rounds: int = 30  # evaluations in offloading, at most
    distributed_rate: float = 0.5  # learning rate of distributed learning
    steps: int = 1000  # of distributed learning, at most
    steps_every: int = 25  # steps of distributed learning between evaluations
    cohort: int = 8  # devices of a federated round
    rate: float = 0.3  # learning rate of federated and collaborative learning
    epochs: int = 1  # over a device's data, a federated or collaborative round
    federated_rounds: int = 200  # at most
    rounds: int = 100  # of collaborative learning, at most
    every: int = 5  # federated or collaborative rounds between evaluations
    ways: tuple[str, ...] = WAYS
    model: str | None = None  # in place of the network of `hidden` units: a name as in `jfed compare`, or net.py:Net


SMOKE = {
    "seeds": 1,
    "devices": 8,
    "hidden": 10,
    "target": 0.5,
    "central_rounds": 2,
    "central_steps": 50,
    "steps": 20,
    "steps_every": 10,
    "cohort": 2,
    "federated_rounds": 4,
    "rounds": 4,
    "every": 2,
    "ways": ("offloading", "distributed", "federated", "collaborative_one_peer"),
}


class Round(NamedTuple):
    """Messages and training examples of a round, for n devices and the server, which is the last node."""

    sends: count.Counted
    examples: np.ndarray  # [n + 1]


class Point(NamedTuple):
    """Test accuracy of devices' models after some rounds."""

    rounds: int
    mean: float
    worst: float
    since: list[tuple[Round, int]]  # rounds since the point before, and how many times each occurred


class Task(NamedTuple):
    """The data, the model and its costs."""

    population: Population
    test: Any
    model: models.Model
    loss: Callable
    metrics: Callable
    nbytes: int  # of the model
    flops: float  # for the gradient of an example, counted by XLA in the compiled program
    fleets: dict[str, systems.Fleet]  # in each setting the devices and, last, the server
    has_images: bool


def main(config: Config) -> None:
    """Trains in each way up to the target accuracy, then shows bytes, seconds and joules."""
    if odd := [way for way in config.ways if way not in WAYS]:
        raise ValueError(f"four_types(ways={odd}): choose from {', '.join(WAYS)}.")
    if not config.ways:
        raise ValueError("four_types(ways=()): name one at least, such as federated.")
    task = the_task(config)
    ways = {"offloading": offloading, "distributed": distributed, "federated": federated}
    ways |= {name: collaborative(name, graph(config.devices)) for name, graph in GRAPHS.items()}
    cells = {name: functools.partial(each_seed, config, task, ways[name]) for name in config.ways}
    whole, results = experiment.over_cells("four_types", config, cells, deal=True)
    found = {name: seeds for result in results.values() for name, seeds in result.items()}
    at_target = {name: at(seeds, config.target) for name, seeds in found.items()}

    summary: dict[str, Any] = {"seeds": config.seeds, "target": config.target, "model_bytes": task.nbytes}
    summary["flops_an_example"] = task.flops
    for name, one in at_target.items():
        summary |= {f"{name}_{what}": value for what, value in one.items()}
    until = f"until devices' models reach {100 * config.target:g} %"
    rows = [learned(name, one, config.devices) for name, one in at_target.items()]
    print(report.table(f"{config.devices} devices, {until} on average", rows), "\n")
    points: dict[str, dict[str, tuple[float, float]]] = {}
    for setting in SETTINGS:
        rows = [simulated(name, one, setting) for name, one in at_target.items()]
        print(report.table(f"{setting}, simulated, {until}", rows), "\n")
        points[setting] = {
            short(name, one): (one["busiest_bytes"] / 1e6, float(np.log10(one[f"{setting}_seconds"])))
            for name, one in at_target.items()
        }
    percent = f"{100 * config.target:g} %"
    plot.plot_points(
        whole.folder / "seconds.png",
        points,
        xlabel="MB sent and received by the busiest node",
        ylabel="log10 of the simulated seconds",
        title=f"Cost of {percent} test accuracy (* not reached)",
        log_x=True,
    )
    curves = {
        f"{short(name)}, {kind}": (seeds[0]["rounds"], [100 * value for value in seeds[0][kind]])
        for name, seeds in found.items()
        if name in GRAPHS
        for kind in ("mean", "worst")
    }
    if curves:
        plot.plot_curves(
            whole.folder / "peers.png",
            curves,
            xlabel="round",
            ylabel="test accuracy, %",
            title="Models of peers without a server",
            reference={f"target {percent}": 100 * config.target},
        )
    report.finish(whole, summary)


def learned(name: str, one: dict[str, Any], devices: int) -> dict[str, str]:
    """A table row of the measured bytes and rounds, which do not depend on the setting."""
    slots = topology.exponential(devices).source.shape[1]
    period = topology.period(topology.one_peer_exponential(devices))
    rounds = f"{one['rounds']:.0f}" + (f" ± {one['rounds_std']:.0f}" if "rounds_std" in one else "")
    rounds = rounds if one["reached"] else f"not in {one['rounds']:.0f}"
    peers, worst = name in GRAPHS, one["rounds_until_the_worst"]
    return {
        "": worded(name),
        "rounds": "1" if name == "offloading" else rounds,
        "accuracy, %": f"{100 * one['mean']:.1f}",
        "worst peer, %": f"{100 * one['worst']:.1f}" if peers else "",
        "rounds until the worst reaches it": ("-" if worst is None else f"{worst:.0f}") if peers else "",
        "sent and received by a device": report.human_bytes(one["device_bytes"]),
        "by the busiest node": report.human_bytes(one["busiest_bytes"]),
        "by it in a round": report.human_bytes(one["busiest_bytes_of_a_round"]),
        "receivers of a device's data": SEEN[name].format(slots=slots, period=period),
    }


def simulated(name: str, one: dict[str, Any], setting: str) -> dict[str, str]:
    """A table row of simulated seconds and joules in a setting."""
    return {
        "": worded(name, one),
        "seconds": f"{one[f'{setting}_seconds']:.4g}",
        "seconds of computing": f"{one[f'{setting}_computing']:.3g}",
        "joules of a device": f"{one[f'{setting}_joules']:.3g}",
        "joules of the server": f"{one[f'{setting}_server_joules']:.3g}",
    }


def worded(name: str, one: dict[str, Any] | None = None) -> str:
    """The name of a way in tables."""
    words = name.replace("_", ", ", 1).replace("_", " ")
    return words if one is None or one["reached"] else f"{words} (not reached)"


def short(name: str, one: dict[str, Any] | None = None) -> str:
    """The name of a way in plots."""
    words = name.removeprefix("collaborative_").replace("distributed_", "gradients, ").replace("_", " ")
    return words if one is None or one["reached"] else f"{words}*"


def the_task(config: Config) -> Task:
    """The data split unevenly over devices, and the model; by default MNIST and a network with one hidden layer."""
    config.refuse_beside("model", "hidden")
    dataset = config.dataset("fashion_small" if config.smoke else "mnist")
    train, test = dataset.train, dataset.test
    if config.smoke and config.data is None:
        train, test = jax.tree.map(lambda x: x[:1000], (train, test))
    owner = data.partition.dirichlet(jax.random.key(0), train["y"], num_clients=config.devices, alpha=config.alpha)
    model = dataset.model(config.model or f"mlp:{config.hidden}")
    loss, params = models.cross_entropy(model), jax.eval_shape(model.init, jax.random.key(0))
    batch = {name: leaf[: config.batch_size] for name, leaf in train.items()}
    gradient = jax.jit(jax.grad(lambda params, batch: jnp.mean(loss(params, batch))))
    flops = gradient.lower(params, batch).cost_analysis()["flops"] / config.batch_size
    population = data.by_owner(train, owner, num_classes=dataset.num_classes)
    nbytes = sum(4 * x.size for x in jax.tree.leaves(params))
    work = flops / MEASURED
    fleets = {
        name: systems.join_fleets(setting.devices(config.devices, work), systems.servers(1, work=work))
        for name, setting in SETTINGS.items()
    }
    return Task(population, test, model, loss, models.metrics(model), nbytes, flops, fleets, dataset.has_images)


def each_seed(config: Config, task: Task, way: Callable) -> dict[str, list[dict[str, Any]]]:
    """Trains a way with each seed; returns curves and costs by title, since distributed learning has two."""
    found: dict[str, list[dict[str, Any]]] = {}
    for seed in range(config.seeds):
        for title, (points, last) in way(config, task, jax.random.key(seed)).items():
            found.setdefault(title, []).append(costs(task, points, last))
    return found


def offloading(config: Config, task: Task, key: jax.Array) -> dict[str, tuple]:
    """All devices send their data, images coded as PNG, to the server, which trains and sends the model to all."""
    n = config.devices
    if task.has_images:
        sizes = data.upload_bytes(data.image_codec("png"), task.population)
    else:
        sizes = np.asarray(task.population.size) * sum(x[0].nbytes for x in task.population.examples.values())
    upload = Round(messages(n + 1, (np.arange(n), n, sizes)), np.zeros(n + 1))
    work = local.sgd(task.loss, optax.sgd(config.central_rate), batch_size=config.batch_size)
    method = algorithms.centralised(work, client_map=clients.lanes(1))
    sampler = sampling.full(steps=lambda size: jnp.full(size.shape, config.central_steps))
    init_key, train_key = jax.random.split(key)
    params = task.model.init(init_key)
    on_server = np.zeros(n + 1)
    on_server[n] = config.central_steps * config.batch_size
    trained = Round(messages(n + 1), on_server)
    points = [initial_point(task, params)._replace(since=[(upload, 1)])]
    state, pooled = method.init(params), algorithms.pooled(task.population)
    for moment in run.iterate(method, sampler, pooled, state, train_key, rounds=config.central_rounds):
        points.append(evaluated(task, moment.round, method.params(moment.state), [(trained, 1)]))
        if points[-1].mean >= config.target:
            break
    return {"offloading": (points, to_all(config, task))}


def distributed(config: Config, task: Task, key: jax.Array) -> dict[str, tuple]:
    """All devices' gradients are averaged in each step, by a dedicated server or on a ring, with one result."""
    n, b = config.devices, config.batch_size
    method = parallel.data_parallel(task.loss, optax.sgd(config.distributed_rate), workers=n)

    def shares(population: Population, key: jax.Array, t: jax.Array) -> Any:
        place = jax.random.uniform(key, (n, b)) * population.size[:, None]
        rows = population.start[:, None] + jnp.minimum(place.astype(jnp.int32), population.size[:, None] - 1)
        return jax.tree.map(lambda x: x[rows.reshape(-1)], population.examples)

    init_key, train_key = jax.random.split(key)
    params = task.model.init(init_key)
    examples = np.append(np.full(n, float(b)), 0.0)
    by_server = count.all_reduce(dedicated_servers_all_reduce, n + 1, params)
    by_ring = count.all_reduce(ring_all_reduce, n, params)
    by_ring = by_ring._replace(sent=np.append(by_ring.sent, [0]), received=np.append(by_ring.received, [0]))
    points = [initial_point(task, params)]
    state, every = method.init(params), config.steps_every
    for moment in run.iterate(method, shares, task.population, state, train_key, rounds=config.steps, every=every):
        points.append(evaluated(task, moment.round, method.params(moment.state), []))
        if points[-1].mean >= config.target:
            break

    def by(sends: count.Counted) -> list[Point]:
        step, pairs = Round(sends, examples), itertools.pairwise(points)
        return [points[0], *(now._replace(since=[(step, now.rounds - before.rounds)]) for before, now in pairs)]

    return {"distributed_server": (by(by_server), None), "distributed_ring": (by(by_ring), None)}


def federated(config: Config, task: Task, key: jax.Array) -> dict[str, tuple]:
    """A few devices a round train the server's model; at the end the server sends it to all devices."""
    n, sizes = config.devices, np.asarray(task.population.size)
    client_map, place = experiment.over_devices(experiment.client_map())
    work = local.sgd(task.loss, optax.sgd(config.rate), batch_size=config.batch_size, epochs=config.epochs)
    method, sampler = algorithms.fedavg(work, client_map=client_map), sampling.uniform(config.cohort, steps=work.steps)
    init_key, train_key = jax.random.split(key)
    params = task.model.init(init_key)
    points = [initial_point(task, params)]
    start = place((method.init(params), train_key))
    for moment in run.iterate(
        method, sampler, place(task.population), *start, rounds=config.federated_rounds, every=config.every
    ):
        rounds = []
        for ids, up, down in zip(*map(np.asarray, moment.metrics["traffic"][:3]), strict=True):
            examples = np.zeros(n + 1)
            examples[ids] = config.epochs * sizes[ids]
            rounds.append((Round(messages(n + 1, (n, ids, down), (ids, n, up)), examples), 1))
        points.append(evaluated(task, moment.round, method.params(moment.state), rounds))
        if points[-1].mean >= config.target:
            break
    return {"federated": (points, to_all(config, task))}


def collaborative(name: str, graph: topology.Topology) -> Callable:
    """Peers train their own models and average them with those of their neighbours in each round."""

    def way(config: Config, task: Task, key: jax.Array) -> dict[str, tuple]:
        n, sizes = config.devices, np.asarray(task.population.size)
        client_map, place = experiment.over_devices(experiment.client_map())
        work = local.sgd(task.loss, optax.sgd(config.rate), batch_size=config.batch_size, epochs=config.epochs)
        method = gossip.adapt_then_combine(work, graph, client_map=client_map, by_edge=True)
        sampler = sampling.full(steps=work.steps)
        init_key, train_key = jax.random.split(key)
        params = task.model.init(init_key)
        examples = np.append(config.epochs * sizes, [0.0])
        test = place(task.test)
        points = [initial_point(task, params)]
        start = place((method.init(params), train_key))
        for moment in run.iterate(
            method, sampler, place(task.population), *start, rounds=config.rounds, every=config.every
        ):
            traffic = jax.tree.map(np.asarray, moment.metrics["traffic"])
            rounds = []
            for i, t in enumerate(range(points[-1].rounds, moment.round)):
                one = jax.tree.map(lambda x, i=i: x[i], traffic)
                links = ledger.by_edge(graph, one, start=t)
                source, target = np.array(list(links)).T
                sends = messages(n + 1, (source, target, np.array(list(links.values()))))
                if not (np.array_equal(sends.sent[:n], one.up) and np.array_equal(sends.received[:n], one.down)):
                    raise RuntimeError(f"round {t}: bytes over links differ from bytes sent by peers")
                rounds.append((Round(sends, examples), 1))
            scores = run.evaluate_peers(task.metrics, method, moment.state, test, client_map=client_map)["accuracy"]
            points.append(Point(moment.round, float(scores.mean), float(scores.lowest), rounds))
            if points[-1].worst >= config.target:
                break
        return {name: (points, None)}

    return way


def initial_point(task: Task, params: Any) -> Point:
    """The point of the initial model, which all devices make from its seed."""
    return evaluated(task, 0, params, [])


def evaluated(task: Task, rounds: int, params: Any, since: list[tuple[Round, int]]) -> Point:
    """Evaluates a model that all devices share."""
    accuracy = float(run.evaluate(task.metrics, params, task.test)["accuracy"])
    return Point(rounds, accuracy, accuracy, since)


def to_all(config: Config, task: Task) -> Round:
    """A round in which the server sends the model to all devices."""
    n = config.devices
    return Round(messages(n + 1, (n, np.arange(n), task.nbytes)), np.zeros(n + 1))


def messages(nodes: int, *rounds: tuple[Any, Any, Any]) -> count.Counted:
    """Messages in the form of `count`; each of `rounds` is (senders, receivers, bytes), and they follow one another."""
    sent, received, steps = np.zeros(nodes, np.int64), np.zeros(nodes, np.int64), []
    for one in rounds:
        source, target, nbytes = (x.astype(np.int64) for x in np.broadcast_arrays(*one))
        np.add.at(sent, source, nbytes)
        np.add.at(received, target, nbytes)
        steps.append(count.Step(np.stack([source, target], 1), nbytes, 1))
    return count.Counted(sent, received, len(steps), tuple(steps), 0, 0, None)


def costs(task: Task, points: list[Point], last: Round | None) -> dict[str, Any]:
    """Costs of all rounds up to each point, and of the round `last` that delivers the model.

    Bytes are sent and received, and measured in the rounds that ran. For a model of k bytes, n devices and C of them in
    a federated round, the busiest node of a round has in theory

        2 k n              gradients to a server
        4 k (n - 1) / n    gradients on a ring
        2 k C              models to a server
        4 k                models to both neighbours of a ring
        2 k                models to one peer
    """
    total, of_a_round, table = None, 0, []
    for point in points:
        for one, times in point.since:
            of_a_round = max(of_a_round, int((one.sends.sent + one.sends.received).max()))
            total = added(total, costs_of(task, one), times)
        table.append(total if last is None else added(total, costs_of(task, last), 1))
    n = task.population.size.shape[0]
    nothing = jax.tree.map(np.zeros_like, total)
    found: dict[str, list[float]] = {}
    for spent in (nothing if one is None else one for one in table):
        row = {"device_bytes": spent["through"][:n].mean(), "busiest_bytes": spent["through"].max()}
        for name in SETTINGS:
            row |= {f"{name}_{what}": spent[name][what] for what in ("seconds", "computing")}
            row |= {
                f"{name}_joules": spent[name]["joules"][:n].mean(),
                f"{name}_server_joules": spent[name]["joules"][n],
            }
        for name, value in row.items():
            found.setdefault(name, []).append(float(value))
    curves = {name: [getattr(point, name) for point in points] for name in ("rounds", "mean", "worst")}
    return curves | found | {"busiest_bytes_of_a_round": of_a_round}


def costs_of(task: Task, one: Round) -> dict[str, Any]:
    """Costs of a round: bytes sent and received by each node, and seconds and joules in each setting.

    A round lasts as long as the slowest node computes, plus the time of the busiest link, plus a latency for each
    message that waits for another. Energy is spent on computing and on each byte; waiting costs nothing.
    """
    spent: dict[str, Any] = {"through": (one.sends.sent + one.sends.received).astype(float)}
    for name, setting in SETTINGS.items():
        step = systems.step(task.fleets[name], one.sends, one.examples, latency=setting.latency)
        spent[name] = {
            "seconds": step.seconds,
            "computing": step.computing,
            "joules": np.asarray(step.joules.computing + step.joules.radio, float),
        }
    return spent


def added(total: Any, more: Any, times: int) -> Any:
    """`total` plus `times` times `more`, leaf by leaf."""
    more = jax.tree.map(lambda x: x * times, more)
    return more if total is None else jax.tree.map(np.add, total, more)


def at(seeds: list[dict[str, Any]], target: float) -> dict[str, Any]:
    """Means over seeds of the costs until the devices' mean accuracy reaches the target, or else until the end.

    Costs are interpolated between points; `mean` is the best accuracy so far, as in `report.reached`.
    """
    seeds = [one | {"mean": np.maximum.accumulate(one["mean"]).tolist()} for one in seeds]
    places = [report.reached(one["rounds"], one["mean"], target) for one in seeds]
    ends = [one["rounds"][-1] if place is None else place for one, place in zip(seeds, places, strict=True)]
    worst = [report.reached(one["rounds"], one["worst"], target) for one in seeds]
    columns = [name for name, values in seeds[0].items() if isinstance(values, list)]
    return {
        name: float(np.mean([np.interp(end, one["rounds"], one[name]) for one, end in zip(seeds, ends, strict=True)]))
        for name in columns
    } | {
        **report.spread("rounds", ends),
        "reached": None not in places,
        "rounds_until_the_worst": None if None in worst else float(np.mean(worst)),
        "busiest_bytes_of_a_round": float(np.mean([one["busiest_bytes_of_a_round"] for one in seeds])),
    }


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="devices")
