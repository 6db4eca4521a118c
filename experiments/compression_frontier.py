"""Test accuracy by bytes sent for every compressor, with and without error feedback.

Claim: with error feedback it is enough to send the largest twentieth of an update: accuracy is within a point of that
with the whole update. Without error feedback a network can fail altogether.

Source: the set-up is that of the tutorial of FedLab (Zeng et al. 2021, arXiv:2107.11621); `jfed.compress` cites the
operators. Differences: FedLab trains on batches of 128, this script on all data of a client at once. FedLab's clients
send the largest weights of the model instead of the largest changes; the script measures both.

Repeats: a published table on top-k and QSGD for MNIST.

Command: python -m jfed compression_frontier  # half an hour on two CPU cores; needs the MNIST files

Expected: the top 5 % at 4 bits with error feedback reach 91.6 % with 1/32 of the bytes.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, compress, core, data, experiment, local, plot, report, tree
from jfed.compress import lossless

NEAREST = {"rounding": "nearest"}
# Without error feedback.
PLAIN: dict[str, Callable[[], Any]] = {
    "none": optax.identity,
    "bfloat16": lambda: compress.low_precision("bfloat16"),
    "float8_e4m3": lambda: compress.low_precision("float8_e4m3fn"),
    "float8_e5m2": lambda: compress.low_precision("float8_e5m2"),
    "natural": compress.natural,
    "quantize_8": lambda: compress.quantize(8),
    "quantize_4": lambda: compress.quantize(4),
    "quantize_2": lambda: compress.quantize(2),
    "quantize_4_blocks": lambda: compress.quantize(4, per=256),
    "qsgd_4_bits": lambda: compress.qsgd(7),
    "terngrad": lambda: compress.terngrad(clip=2.5),
    "scaled_sign": compress.scaled_sign,
    "drive": compress.drive,
    "eden_2": lambda: compress.eden(2),
    "eden_4": lambda: compress.eden(4),
    "rotate_quantize_2": lambda: optax.chain(compress.rotate(), compress.quantize(2)),
    "top_20": lambda: compress.top_k(0.2),
    "top_10": lambda: compress.top_k(0.1),
    "top_5": lambda: compress.top_k(0.05),
    "top_1": lambda: compress.top_k(0.01),
    "top_5_of_model": lambda: compress.over_tree(compress.top_k(0.05)),
    "top_5_4_bits": lambda: optax.chain(compress.top_k(0.05), compress.quantize(4, **NEAREST)),
    "random_5": lambda: compress.random_k(0.05),
    "ternary_5": lambda: compress.ternary(0.05),
    "power_sgd_1": lambda: compress.power_sgd(1),
    "power_sgd_4": lambda: compress.power_sgd(4),
    "sketch": lambda: compress.over_tree(compress.count_sketch(5, 800)),
}
# With error feedback, which needs contractions: these replace the unbiased random operators by ones of the same size.
FED_BACK: dict[str, Callable[[], Any]] = {
    "float8_e4m3": PLAIN["float8_e4m3"],
    "natural": PLAIN["natural"],
    "quantize_8": lambda: compress.quantize(8, **NEAREST),
    "quantize_4": lambda: compress.quantize(4, **NEAREST),
    "quantize_2": lambda: compress.quantize(2, **NEAREST),
    "scaled_sign": compress.scaled_sign,
    "top_20": PLAIN["top_20"],
    "top_10": PLAIN["top_10"],
    "top_5": PLAIN["top_5"],
    "top_1": PLAIN["top_1"],
    "top_5_of_model": PLAIN["top_5_of_model"],
    "top_5_4_bits": PLAIN["top_5_4_bits"],
    "random_5": lambda: compress.random_k(0.05, scale="none"),
    "ternary_5": PLAIN["ternary_5"],
    "power_sgd_1": PLAIN["power_sgd_1"],
    "power_sgd_4": PLAIN["power_sgd_4"],
}
OTHERS = ("ef21_top_5", "dgc_top_5", "weights_top_20", "weights_top_10", "weights_top_5")
# A deeper network whose clients send the largest weights of the whole model instead of its largest changes.
DEEP = ("deep_weights_top_20", "deep_weights_top_10", "deep_weights_top_5")
CELLS = (*PLAIN, *(f"ef_{name}" for name in FED_BACK), *OTHERS, *DEEP)
SIZES = ("dense", "message", "coded", "estimated")
PUBLISHED = {"none": 93.14, "qsgd_4_bits": 93.03} | dict(zip(DEEP, (89.96, 61.25, 11.35), strict=True))  # accuracy, %


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    rounds: int = 200
    every: int = 10  # rounds between evaluations
    num_clients: int = 100
    cohort: int = 10  # clients a round
    epochs: int = 5  # over a client's data, a round
    learning_rate: float = 0.1
    alpha: float = 0.5  # Dirichlet concentration over labels
    hidden: int = 50  # units of the hidden layer
    deep: tuple[int, ...] = (200, 200)  # units of the hidden layers of the deeper network
    cells: tuple[str, ...] = CELLS  # compressors to measure
    small: bool = False  # use the images that come with jfed instead of MNIST
    model: str | None = None  # in place of the network of `hidden` units: a name as in `jfed compare`, or net.py:Net


SMOKE = {"num_clients": 30, "cohort": 3, "rounds": 4, "every": 2, "cells": ("none", "ef_top_5_4_bits"), "small": True}


def main(config: Config) -> None:
    """Trains with every compressor, then shows a table and plots."""
    if odd := sorted(set(config.cells) - set(CELLS)):
        raise ValueError(f"compression_frontier(cells={odd}): choose from {', '.join(CELLS)}.")
    config.refuse_beside("data", "small")
    config.refuse_beside("model", "hidden")
    dataset = config.dataset("fashion_small" if config.small else "mnist")
    train, test = dataset.train, dataset.test
    owner = data.partition.dirichlet(
        jax.random.key(0), train["y"], num_clients=config.num_clients, alpha=config.alpha, min_size=10
    )
    deep = {"model": dataset.model(f"mlp:{','.join(map(str, config.deep))}")}
    result = experiment.compare(
        "compression_frontier",
        config,
        {name: {"method": method, "name": name} | (deep if name in DEEP else {}) for name in config.cells},
        dataset.model(config.model or f"mlp:{config.hidden}"),
        data.by_owner(train, owner, num_classes=dataset.num_classes),
        test,
        work=lambda loss, learning_rate, epochs: local.full_batch(loss, optax.sgd(learning_rate), epochs=epochs),
        summarise=sizes,
        **config.named("rounds", "every", "cohort", "epochs", "learning_rate"),
        may_diverge=True,
    )
    rows, summary, points = [], {"seeds": config.seeds}, {}
    for name in config.cells:
        accuracy = 100 * result[name]["accuracy"]  # [seeds, points]
        dense, message, coded, estimated = (result.final(name, metric=size).mean() for size in SIZES)
        summary |= report.spread(name, accuracy[:, -1])
        summary |= {f"{name}_{way}": int(result.final(name, metric=way).sum()) for way in ("bytes_up", "bytes_down")}
        rows.append(
            {
                "": name,
                "accuracy, %": report.mean_and_std(accuracy[:, -1]),
                "published, on MNIST": PUBLISHED.get(name, ""),
                "accuracy after half": report.mean_and_std(accuracy[:, accuracy.shape[1] // 2 - 1]),
                "a message": f"{report.human_bytes(message)}, 1/{dense / message:.1f}",
                "losslessly coded": f"{report.human_bytes(coded)}, 1/{dense / coded:.1f}",
                "error of the estimate": f"{100 * (estimated / coded - 1):+.1f} %",
            }
        )
        if "weights_top_" not in name:
            kind = "error feedback" if name.startswith(("ef", "dgc")) else "plain"
            points.setdefault(kind, {})[name.removeprefix("ef_")] = (message / 1e3, accuracy[:, -1].mean())
    plot.plot_points(
        result.folder / "frontier.png",
        points,
        xlabel="a client's message, kB",
        ylabel=f"test accuracy after {config.rounds} rounds, %",
        title=f"Compressed updates, {config.data or 'MNIST'}, Dirichlet(.5)",
        log_x=True,
    )
    if of_models := [name for name in config.cells if "weights_top_" in name]:
        result.figure(result.folder / "collapse.png", methods=of_models)
    print(report.table(f"After {config.rounds} rounds", rows), "\n")
    report.finish(result.run, summary)


def sizes(state: algorithms.FederatedState) -> dict[str, float]:
    """Bytes of the model, and mean bytes of the clients' last messages: sent, losslessly coded, and so estimated."""
    last, found = jax.device_get(state.uplink["last"]), []
    for client in np.flatnonzero(state.uplink["sent"]):
        message = jax.tree.map(lambda x, client=client: np.asarray(x[client]), last)
        found.append((compress.nbytes(message), len(lossless.encode(message)), float(estimate(message))))
    return dict(zip(SIZES, (tree.nbytes(state.params), *np.mean(found, 0)), strict=True))


estimate = jax.jit(lossless.estimated_nbytes)


def method(work: core.ClientWork, name: str, train: core.Population, **options: Any) -> core.Algorithm:
    """The federated method of a cell."""
    server = optax.sgd(1.0)
    if "weights_top_" in name:
        largest = compress.top_k(int(name.split("_")[-1]) / 100)
        uplink = of_weights(compress.over_tree(largest) if name in DEEP else largest)
        options = options | {"decode": lambda sent, shared: jax.tree.map(jnp.subtract, shared.params, sent)}
    elif name == "ef21_top_5":
        uplink = compress.ef21(compress.top_k(0.05))
        server = optax.chain(compress.ef21_server(float(np.sum(train.size))), server)
    elif name == "dgc_top_5":
        uplink = compress.momentum_correction(compress.top_k(0.05), momentum=0.5)
    elif name.startswith("ef_"):
        uplink = compress.error_feedback(FED_BACK[name.removeprefix("ef_")]())
    else:
        uplink = PLAIN[name]()
    return algorithms.federated(work, uplink=remembering(uplink), server=server, **options)


def of_weights(compressor: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """An uplink that compresses the client's model instead of its change."""
    compressor = optax.with_extra_args_support(compressor)

    def update_fn(updates, state, params, **extra_args):
        return compressor.update(jax.tree.map(jnp.subtract, params, updates), state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(compressor.init, update_fn)


def remembering(uplink: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """The same uplink, whose state also holds the client's last message, and whether it has sent one."""
    uplink = optax.with_extra_args_support(uplink)

    def init_fn(params):
        def sent(params):
            return uplink.update(params, uplink.init(params), params, key=jax.random.key(0), round=jnp.int32(0))[0]

        return {
            "uplink": uplink.init(params),
            "last": tree.zeros(jax.eval_shape(sent, params)),
            "sent": jnp.array(False),
        }

    def update_fn(updates, state, params=None, **extra_args):
        message, inner = uplink.update(updates, state["uplink"], params, **extra_args)
        return message, {"uplink": inner, "last": message, "sent": jnp.array(True)}

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
