"""Quantized updates: accuracy and bytes of a federated run by the bits of a number.

Claim: the bytes of an update are linear in the bits of a number, and two bits keep the accuracy, if they are rounded at
random, or to the nearest level with error feedback.

Source: lecture notes on decentralised learning, for the claim that cost is linear in bit width; operators as in
`jfed.compress.quantize`. The 2NN trains on the images that come with jfed: 100 clients, Dirichlet(.5), ten a round, 100
rounds. Accuracy is the mean of the last three evaluations on test data.

Command: python -m jfed quantization_bits --bits 1 2 3 4 8 32  # four minutes on two CPU cores

Expected: 83 % with two bits, rounded at random.
"""

import dataclasses

import jax
import numpy as np
import optax

from jfed import compress, data, experiment, plot, report

BITS = (1, 2, 3, 4, 5, 6, 7, 8, 16, 32)
KINDS = ("stochastic", "nearest", "error_feedback")


@dataclasses.dataclass(frozen=True)
class Config(experiment.DataOptions):
    """Settings."""

    seeds: int = 3
    rounds: int = 100
    every: int = 10  # rounds between evaluations
    num_clients: int = 100
    cohort: int = 10
    epochs: int = 2
    batch_size: int = 20
    learning_rate: float = 0.1
    alpha: float = 0.5  # Dirichlet concentration over labels
    bits: tuple[int, ...] = BITS  # of a number; one bit to the nearest has the levels 0 and one other
    model: str = "two_nn"  # a name as in `jfed compare`, or net.py:Net


SMOKE = {"num_clients": 50, "cohort": 5, "rounds": 4, "every": 2, "epochs": 1, "bits": (1, 32)}


def main(config: Config) -> None:
    """Trains with every number of bits, then shows a table and two plots."""
    if odd := sorted(set(config.bits) - set(BITS)):
        raise ValueError(f"quantization_bits(bits={odd}): choose from {', '.join(map(str, BITS))}.")
    if len(set(config.bits)) < 2:
        raise ValueError(f"quantization_bits(bits={list(config.bits)}): a line needs two widths; add another.")
    dataset = config.dataset("fashion_small")
    train, test = dataset.train, dataset.test
    owner = data.partition.dirichlet(
        jax.random.key(0), train["y"], num_clients=config.num_clients, alpha=config.alpha, min_size=10
    )
    widths = {kind: [bits for bits in config.bits if bits <= 8 or kind == "stochastic"] for kind in KINDS}
    uplinks = {f"{kind}_{bits}": uplink_of(kind, bits) for kind in KINDS for bits in widths[kind]}
    result = experiment.compare(
        "quantization_bits",
        config,
        {name: {"method": "fedavg", "uplink": uplink} for name, uplink in uplinks.items()},
        config.model,
        data.by_owner(train, owner, num_classes=dataset.num_classes),
        test,
        rounds=config.rounds,
        every=config.every,
        last=3,  # single evaluations vary
        cohort=config.cohort,
        epochs=config.epochs,
        batch_size=config.batch_size,
        learning_rate=config.learning_rate,
        may_diverge=True,
    )
    summary: dict[str, float] = {"seeds": config.seeds}
    for name in uplinks:
        summary |= report.spread(name, 100 * result.final(name))
    sent = np.array([result[f"stochastic_{bits}"]["bytes_up"][0, -1] for bits in config.bits])
    message = sent / (config.rounds * config.cohort)
    rows = [
        {"bits": bits, "a message": report.human_bytes(nbytes)}
        | {
            f"{kind.replace('_', ' ')}, %": report.mean_and_std(100 * result.final(f"{kind}_{bits}"))
            for kind in KINDS
            if bits in widths[kind]
        }
        for bits, nbytes in zip(config.bits, message, strict=True)
    ]
    print(report.table(f"After {config.rounds} rounds", rows), "\n")
    slope, base = np.polyfit(config.bits, message, 1)
    deviation = np.abs(message - (slope * np.array(config.bits) + base)) / message
    summary |= {
        "bytes_a_bit": float(slope),
        "bytes_at_0_bits": float(base),
        "largest_deviation": float(deviation.max()),
    }
    print(
        f"A message takes {slope:.1f} bytes for each bit of a number, plus {base:.0f}; all widths are within "
        f"{100 * deviation.max():.2f} % of that line.\n"
    )
    plot.plot_curves(
        result.folder / "bytes.png",
        {"a client's message": (config.bits, message / 1e3)},
        xlabel="bits a number",
        ylabel="a client's message, kB",
        title="Bytes are linear in the bits",
    )
    plot.plot_curves(
        result.folder / "accuracy.png",
        {
            kind.replace("_", " "): (some, np.transpose([100 * result.final(f"{kind}_{bits}") for bits in some]))
            for kind, some in widths.items()
            if some
        },
        xlabel="bits a number",
        ylabel=f"test accuracy after {config.rounds} rounds, %",
        title="Accuracy by the bits of an update",
    )
    report.finish(result.run, summary)


def uplink_of(kind: str, bits: int) -> optax.GradientTransformation | None:
    """The compressor for `bits` bits a number: floating-point numbers from 16 on, evenly spaced levels below."""
    if bits == 32:
        return None
    if bits == 16:
        return compress.low_precision("bfloat16")
    if kind == "stochastic":
        return compress.quantize(bits)
    nearest = compress.quantize(bits, rounding="nearest")
    return nearest if kind == "nearest" else compress.error_feedback(nearest, refuse=bits > 1)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True)
