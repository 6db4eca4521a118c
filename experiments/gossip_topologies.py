"""Eighteen topologies: how fast peers reach consensus, predicted and measured, and how well D-PSGD learns on them.

Claim: 64 averaging peers, started from the worst models for their graph, reach consensus exactly as fast as its
spectral gap predicts: the consensus distance shrinks by 1 - gap a round. The gap does not predict how well the same
peers learn: of graphs with equal gaps some do well and some fail. Their accuracy follows from how far the peers'
differing gradients pull models apart: the norm of the sum of all W^t - 11^T / n.

Source: Xiao and Boyd 2004 (Systems and Control Letters 53, pp. 65-78) for the rate; Lian et al. 2017 (arXiv:1705.09056)
for D-PSGD; Vogels, Hendrikx and Jaggi 2023 (arXiv:2301.02151), who find for equal data that the gap does not predict
learning. The task is softmax regression on MNIST, two shards sorted by label for each peer, 500 rounds of D-PSGD with
batches of 16 and a learning rate of .1.

Command: python -m jfed gossip_topologies  # three and a half minutes on two CPU cores; needs the MNIST files

Expected: the ring reaches a thousandth of its consensus distance in round 2149, as predicted.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import core, data, experiment, gossip, local, models, plot, report, run, sampling
from jfed.gossip import topology

EPSILON = 1e-3  # consensus: this share of the first consensus distance
DRAWN_ROUNDS = 60  # of averaging, in the plot

# Undirected graphs have Metropolis weights. Random ones are drawn once, with seed 0.
MAKE = {
    "chain": lambda n: topology.chain(n),
    "directed_ring": lambda n: topology.directed_ring(n),
    "ring": lambda n: topology.ring(n),
    "binary_tree": lambda n: topology.binary_tree(n),
    "star": lambda n: topology.star(n),
    "geometric": lambda n: topology.geometric(n, radius(n), seed=0),
    "grid": lambda n: topology.grid(*sides(n)),
    "small_world": lambda n: topology.small_world(n, 4, 0.1, seed=0),
    "torus": lambda n: topology.torus(*sides(n)),
    "erdos_renyi": lambda n: topology.erdos_renyi(n, 2 * math.log(n) / n, seed=0),
    "random_regular": lambda n: topology.random_regular(n, 4, seed=0),
    "hypercube": lambda n: topology.hypercube(n),
    "exponential": lambda n: topology.exponential(n),
    "complete": lambda n: topology.complete(n),
    "random_matchings": lambda n: topology.random_matchings(n, 16, seed=0),
    "one_peer_exponential": lambda n: topology.one_peer_exponential(n),
    "base_2": lambda n: topology.base_graph(n, 1),
    "base_4": lambda n: topology.base_graph(n, 3),
}
KEPT = ("gap", "diameter", "until", "until_measured", "sent", "busiest")
DECAYS = ("ring", "star", "grid", "torus", "exponential", "one_peer_exponential")  # in the plot


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3  # splits of the images, and random initial models
    peers: int = 64
    topologies: tuple[str, ...] = tuple(MAKE)
    numbers: int = 100  # in each peer's vector when peers only average
    longest: int = 20_000  # rounds of averaging at most
    rounds: int = 500  # of training
    batch_size: int = 16
    learning_rate: float = 0.1
    drawn: int = 16  # peers in the plots of the graphs
    small: bool = False  # use the images that come with jfed instead of MNIST
    model: str = "logistic_regression"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {
    "peers": 8,
    "topologies": ("ring", "one_peer_exponential"),
    "numbers": 3,
    "rounds": 20,
    "drawn": 8,
    "small": True,
}


class Task(NamedTuple):
    """The task that peers learn on all topologies."""

    populations: list[core.Population]  # a split of the images over peers for each seed
    test: core.Tree
    model: models.Model
    work: core.ClientWork
    metrics: Callable
    reader: core.Algorithm  # reads the peers' models from a state, whatever the topology


def the_task(config: Config) -> Task:
    """Images split into two shards a peer, sorted by label, so that most peers have two classes."""
    config.refuse_beside("data", "small")
    dataset = config.dataset("fashion_small" if config.small else "mnist")
    train, test, model = dataset.train, dataset.test, dataset.model(config.model)
    work = local.stochastic_gradient(models.cross_entropy(model), batch_size=config.batch_size)
    owners = [
        data.partition.shards(jax.random.key(seed), train["y"], num_clients=config.peers)
        for seed in range(config.seeds)
    ]
    populations = [data.by_owner(train, owner, num_classes=dataset.num_classes) for owner in owners]
    reader = gossip.dpsgd(work, topology.ring(config.peers), optimizer=optax.sgd(config.learning_rate))
    return Task(populations, test, model, work, models.metrics(model), reader)


def main(config: Config) -> None:
    """Averages and trains on every topology, then shows tables and plots."""
    if odd := sorted(set(config.topologies) - set(MAKE)):
        raise ValueError(f"gossip_topologies(topologies={odd}): choose from {', '.join(MAKE)}.")
    if min(config.peers, config.drawn) < 6:
        few = f"peers={config.peers}, drawn={config.drawn}"
        raise ValueError(f"gossip_topologies({few}): some graphs need 6 peers or more; a good start is 16.")
    graphs = {name: MAKE[name](config.peers) for name in config.topologies if exists(name, config.peers)}
    task = the_task(config)
    cells = {name: lambda g=graph: consensus(config, g) | training(config, task, g) for name, graph in graphs.items()}
    whole, results = experiment.over_cells("gossip_topologies", config, cells, deal=True)

    agreed, learned, summary = [], [], {"seeds": config.seeds}
    points: dict[str, list[tuple[float, float, float]]] = {}  # gap, pulled apart, accuracy
    for name, found in results.items():
        exact = found["shrinks"] == 0
        title, pulled = graphs[name].name, pulled_apart(graphs[name], config.rounds)
        agreed.append(
            {
                "": title,
                "gap": f"{found['gap']:.4f}",
                "gap measured": f"{found['left']:.1g} left after {found['period']}"
                if exact
                else f"{1 - found['shrinks_measured']:.4f}",
                "from random models": "" if not found["late"] else f"{1 - np.mean(found['late']):.4f}",
                "diameter": f"{found['diameter']:g}",
                f"rounds to {EPSILON:g}": found["until"],
                "rounds measured": found["until_measured"],
                "rounds from random models": worded(found["until_at_random"]),
            }
        )
        accuracy = {kind: 100 * np.array(found[kind]) for kind in ("mean", "lowest", "averaged")}
        learned.append(
            {
                "": title,
                "gap": f"{found['gap']:.4f}",
                "pulled apart": f"{pulled:.2f}",
                "sent by a peer a round": report.human_bytes(found["sent"]),
                "by the busiest": report.human_bytes(found["busiest"]),
                "peers' accuracy": report.mean_and_std(accuracy["mean"]),
                "worst peer": report.mean_and_std(accuracy["lowest"]),
                "averaged model": report.mean_and_std(accuracy["averaged"]),
                "consensus distance": report.mean_and_std(found["consensus"], digits=3),
            }
        )
        points[title] = found["gap"], pulled, accuracy["mean"].mean()
        summary |= {f"{name}_{what}": found[what] for what in KEPT}
        summary |= {f"{name}_gap_measured": 1 - found["shrinks_measured"], f"{name}_pulled_apart": pulled}
        summary |= {f"{name}_{what}": np.mean(found[what]) for what in ("mean", "lowest", "averaged", "consensus")}
    print(report.table(f"{config.peers} peers average", agreed), "\n")
    print(report.table(f"They train by D-PSGD for {config.rounds} rounds; test accuracy, %", learned), "\n")
    gap, pulled, accuracy = (ranks(column) for column in np.array(list(points.values())).T)
    summary["ranks_gap"] = np.corrcoef(gap, accuracy)[0, 1]
    summary["ranks_pulled_apart"] = np.corrcoef(-pulled, accuracy)[0, 1]
    correlations = f"gap {summary['ranks_gap']:.2f}, pulled apart {-summary['ranks_pulled_apart']:.2f}"
    print(f"rank correlation with the peers' accuracy: {correlations}\n")
    plots(config, whole, graphs, results, points)
    report.finish(whole, summary)


def training(config: Config, task: Task, graph: topology.Topology) -> dict[str, Any]:
    """Trains by D-PSGD; returns the accuracy of the peers' own models and the bytes that they sent."""
    algorithm = gossip.dpsgd(task.work, graph, optimizer=optax.sgd(config.learning_rate))
    sampler = sampling.full(steps=task.work.steps)
    found: dict[str, Any] = {"mean": [], "lowest": [], "averaged": [], "consensus": []}
    for seed, population in enumerate(task.populations):
        start, key = jax.random.split(jax.random.key(seed))
        state = algorithm.init(task.model.init(start))
        state, metrics = run.scan_rounds(algorithm, sampler, population, state, key, rounds=config.rounds)
        scores = run.evaluate_peers(task.metrics, task.reader, state, task.test)["accuracy"]
        found["consensus"].append(float(metrics["consensus"][-1]))
        for kind in ("mean", "lowest", "averaged"):
            found[kind].append(float(getattr(scores, kind)))
    sent = np.asarray(metrics["traffic"].up, float).mean(0)
    return found | {"sent": sent.mean(), "busiest": sent.max()}


def pulled_apart(graph: topology.Topology, rounds: int) -> float:
    """The predicted consensus distance of D-PSGD after `rounds`, over the learning rate and the gradients' deviation.

    The prediction assumes that each peer's gradient stays the same and that gradients differ at random between peers:
    x <- W x - g then ends in the sum of g, W g, W W g, ..., and this is the root mean square of that sum.
    """
    w, n = topology.matrices(graph), topology.peers(graph)
    once = np.eye(n) - 1 / n
    total = once
    for t in reversed(range(1, rounds)):
        once = once @ w[t % len(w)]
        total = total + once
    return float(np.linalg.norm(total) / math.sqrt(n))


def exists(name: str, n: int) -> bool:
    """Whether the topology exists for n peers; hypercubes need a power of 2."""
    return name != "hypercube" or not n & (n - 1)


def radius(n: int) -> float:
    """The radius at which most geometric graphs of n peers are connected."""
    return math.sqrt(2 * math.log(n) / (math.pi * n))


def sides(n: int) -> tuple[int, int]:
    """Rows and columns of the rectangle of n peers that is nearest to a square."""
    rows = max(r for r in range(1, math.isqrt(n) + 1) if n % r == 0)
    return rows, n // rows


def consensus(config: Config, graph: topology.Topology) -> dict[str, Any]:
    """Predicts how fast averaging on a graph reaches consensus, and measures it.

    The gap of a topology that changes is that of a whole period. It is 1 if the period makes the exact mean.
    """
    n, period = topology.peers(graph), topology.period(graph)
    shrinks, until = topology.contraction(graph), topology.mixing_time(graph, EPSILON)
    rounds = int(min(-(-max(until, period) // period) * period, config.longest // period * period))
    algorithm, sampler = gossip.averaging(graph), sampling.full(steps=lambda size: size)
    peers = core.Population((), jnp.arange(n), jnp.ones(n, jnp.int32))

    def distances(start: np.ndarray) -> np.ndarray:
        """Consensus distances [rounds] relative to that of the start [n, numbers]."""
        start = jnp.asarray(start - start.mean(0), jnp.float32)
        state = algorithm.init(jnp.zeros(config.numbers))._replace(params=start)
        _, metrics = run.scan_rounds(algorithm, sampler, peers, state, jax.random.key(0), rounds=rounds)
        return np.asarray(metrics["consensus"]) / float(gossip.consensus_distance(start))

    def worst(of: int) -> np.ndarray:
        """The initial models that `of` rounds of averaging bring together least."""
        direction = np.linalg.svd(after(graph, of))[2][0]
        return np.outer(direction, np.ones(config.numbers))

    found: dict[str, Any] = {
        "gap": topology.spectral_gap(graph),
        "shrinks": shrinks,
        "period": period,
        "diameter": topology.diameter(graph),
        "until": until if math.isfinite(until) else None,
    }
    ends = distances(worst(period))[period - 1]
    found |= {"left": float(ends), "shrinks_measured": float(ends ** (1 / period))}
    slowest = distances(worst(until - 1)) if until <= rounds else np.ones(1)
    found["until_measured"] = reached(slowest)
    at_random = [
        distances(jax.random.normal(jax.random.key(seed), (n, config.numbers))) for seed in range(config.seeds)
    ]
    found["until_at_random"] = [reached(one) for one in at_random]
    half = rounds // period // 2 * period
    late = [(one[-1] / one[half - 1]) ** (1 / (rounds - half)) for one in at_random if half and shrinks]
    return found | {"late": late, "decay": at_random[0][:DRAWN_ROUNDS]}


def after(graph: topology.Topology, rounds: int) -> np.ndarray:
    """The matrix [n, n] that maps the first differences between peers to those after `rounds`."""
    n = topology.peers(graph)
    w = topology.matrices(graph)
    apart = np.eye(n) - 1 / n
    whole, rest = divmod(rounds, len(w))
    once, some = np.eye(n), np.eye(n)
    for t, matrix in enumerate(w):
        once = matrix @ once
        some = once if t < rest else some
    return apart @ some @ np.linalg.matrix_power(once, whole) @ apart


def reached(distances: np.ndarray) -> int | None:
    """Rounds until the distance is at most `EPSILON` of the first; None if it never is."""
    there = np.flatnonzero(distances <= EPSILON)
    return int(there[0]) + 1 if there.size else None


def ranks(values: np.ndarray) -> np.ndarray:
    """Ranks [N]; values that are equal to nine digits share a rank."""
    values = np.round(values, 9)
    return (values[:, None] > values).sum(1) + (values[:, None] == values).sum(1) / 2


def worded(rounds: list[int | None]) -> str:
    """Mean and deviation of the rounds from several starts; "-" if one of them never reached consensus."""
    return "-" if None in rounds else report.mean_and_std(rounds, digits=0)


def plots(config: Config, whole: report.Run, graphs: dict, results: dict, points: dict) -> None:
    """Plots the graphs, the consensus distance by round, and accuracy by gap and by how far models are pulled apart."""
    drawn = {}
    for name in config.topologies:
        if not exists(name, config.drawn):
            continue
        graph = MAKE[name](config.drawn)
        rounds: list[list[tuple[int, int]]] = [[] for _ in range(min(topology.period(graph), 5))]
        for t, i, j, _ in topology.edges(graph):
            if t < len(rounds):
                rounds[t].append((i, j))
        few = "" if len(rounds) == topology.period(graph) else f", {len(rounds)} of {topology.period(graph)} rounds"
        note = f"gap {topology.spectral_gap(graph):.3f}{few}"
        drawn[graph.name] = plot.Graph(rounds, places(name, config.drawn), note)
    plot.plot_graphs(whole.folder / "graphs.png", drawn, title=f"Topologies of {config.drawn} peers")
    t = 1 + np.arange(DRAWN_ROUNDS)
    decay = {graphs[name].name: results[name] for name in results if name in DECAYS}
    seen = {title: np.clip(found["decay"][:DRAWN_ROUNDS], 1e-7, None) for title, found in decay.items()}
    predicted = {title: found["shrinks"] ** t for title, found in decay.items()}
    if decay:
        plot.plot_curves(
            whole.folder / "decay.png",
            {title: (t[: len(y)], y) for title, y in seen.items()},
            expected={title: (t, np.where(y > 1e-7, y, np.nan)) for title, y in predicted.items() if y[0]},
            xlabel="round",
            ylabel="consensus distance / first",
            title=f"{config.peers} peers average random models; dashed: (1 - gap)^t",
            log_y=True,
        )
    for i, what, words in (
        (0, "gap", "spectral gap"),
        (1, "pulled_apart", "distance that differing gradients pull models apart"),
    ):
        groups: dict[str, dict[str, tuple[float, float]]] = {"fixed graph": {}, "graph changes each round": {}}
        for title, name in zip(points, results, strict=True):
            kind = "fixed graph" if results[name]["period"] == 1 else "graph changes each round"
            groups[kind][title] = points[title][i], points[title][2]
        plot.plot_points(
            whole.folder / f"accuracy_by_{what}.png",
            groups,
            xlabel=words,
            ylabel=f"peers' mean test accuracy after {config.rounds} rounds, %",
            title=f"D-PSGD with {config.peers} peers, one or two digits each",
            log_x=True,
        )


def places(name: str, n: int) -> np.ndarray:
    """Positions [n, 2] of the peers in the plot of a graph."""
    if name in ("grid", "torus"):
        row, column = np.divmod(np.arange(n), sides(n)[1])
        return np.stack([column, -row], axis=1)
    if name == "binary_tree":
        depth = np.floor(np.log2(np.arange(n) + 1))
        along = (np.arange(n) + 1 - 2**depth + 0.5) / 2**depth
        return np.stack([along, -0.22 * depth], axis=1)
    if name == "star":
        return np.concatenate([np.zeros((1, 2)), plot.circle(n - 1)])
    if name == "geometric":
        return topology.geometric_positions(n, radius(n), seed=0)
    if name == "hypercube":  # its Petrie projection
        bits = np.arange(n)[:, None] >> np.arange(n.bit_length() - 1) & 1
        angle = np.pi * (np.arange(bits.shape[1]) + 0.5) / bits.shape[1]
        return bits @ np.stack([np.cos(angle), np.sin(angle)], axis=1)
    return plot.circle(n)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="peers")
