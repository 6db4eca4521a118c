"""Compressors, on four updates [8, 16] with heavy tails, one after another. The decoded messages are compared.

Where a compressor is random, the source got jfed's draws: its uniform numbers, its signs or PowerSGD's first Q.
"""

import jax
import numpy as np

from authors.checks import Check, Source, stored, with_stored_seeds
from jfed import compress

GRACE = Source("sands-lab/grace", "fd3a7f4", is_authors=False)
EF_SGD = Source("epfml/error-feedback-SGD", "0f92041", is_authors=True)


def compressed(name, run, compressor_of, senders="one"):
    """The run of `compressor_of(factor)` with its state, on one sender or on "several" along the axis "senders"."""

    @with_stored_seeds
    def gap(factor=1.0):
        updates, compressor = stored("compress.inputs")[senders], compressor_of(factor)

        def send(update, state, key):
            message, state = compressor.update(update, state, key=key)
            return compress.decode(message), state

        init = compressor.init
        if senders == "several":
            init, send = jax.vmap(init), jax.vmap(send, (0, 0, None), axis_name="senders")
        state, send, results = init(updates[0]), jax.jit(send), []
        for t, update in enumerate(updates):
            result, state = send(update, state, jax.random.key(t))
            results.append(result)
        return float(np.abs(np.stack(results) - stored(f"compress.{name}")[run]).max())

    return gap


def check(name, source, compressors, **notes):
    """A row whose compressors, by the name of their run, are functions of the factor."""
    runs = {run: compressed(name, run, compressor_of) for run, compressor_of in compressors.items()}
    return Check(name=f"compress.{name}", source=source, runs=runs, **notes)


def power_sgd(axis_name):
    return lambda factor: compress.error_feedback(compress.power_sgd(2, axis_name=axis_name))


def eden(bits):
    return lambda factor: compress.eden(bits)


CHECKS = [
    check(
        "top_k",
        GRACE,
        {"quarter": lambda factor: compress.top_k(0.25 * factor), "four": lambda factor: compress.top_k(k=4)},
        differs="It rounds the number of kept entries down, and jfed rounds it up; `k` gives the number itself.",
    ),
    check("sign", GRACE, {"plain": lambda factor: compress.sign()}, planted="authors: signs are scaled"),
    check(
        "scaled_sign",
        EF_SGD,
        {"plain": lambda factor: compress.scaled_sign()},
        differs="An entry that is exactly 0 stays 0 there. jfed sends one bit an entry, and counts 0 as positive.",
        planted="authors: the mean magnitude of signs is scaled",
    ),
    check(
        "error_feedback",
        EF_SGD,
        {"scaled_sign": lambda factor: compress.error_feedback(compress.scaled_sign())},
        planted="authors: the residual of error feedback is scaled",
    ),
    Check(
        name="compress.power_sgd",
        source=Source("epfml/powersgd", "f07be92", is_authors=True),
        runs={
            "one": compressed("power_sgd", "one", power_sgd(None)),
            "several": compressed("power_sgd", "several", power_sgd("senders"), senders="several"),
        },
        differs="It also factorises matrices that get no smaller, and its rows are the first axis (`outputs_first`).",
        planted="authors: PowerSGD's second factor is scaled",
    ),
    check(
        "momentum_correction",
        Source("synxlin/deep-gradient-compression", "24673d4", is_authors=True),
        {"top_k": lambda factor: compress.momentum_correction(compress.top_k(0.2), momentum=0.9 * factor)},
        differs="By default it estimates the threshold from a sample of the entries; it ran with all of them.",
    ),
    check(
        "ternary",
        Source("felisat/federated-learning", "add7dd8", is_authors=True),
        {"plain": lambda factor: compress.ternary(0.1 * factor)},
    ),
    check(
        "qsgd",
        GRACE,
        {"whole": lambda factor: compress.qsgd(round(10 * factor)), "buckets": lambda factor: compress.qsgd(3, per=32)},
        differs="By default it takes a norm for each bucket of 128 entries, as `per=128` does.",
    ),
    check(
        "terngrad",
        GRACE,
        {"clipped": lambda factor: compress.terngrad(clip=2.5 * factor)},
        differs="It always clips at 2.5 standard deviations, as `clip=2.5` does.",
    ),
    check(
        "natural",
        Source("burlachenkok/flpytorch", "23a201b", is_authors=False),
        {"plain": lambda factor: compress.natural()},
        planted="authors: natural compression's chance to round up is scaled",
    ),
    check(
        "drive",
        Source("amitport/DRIVE-One-bit-Distributed-Mean-Estimation", "f87a915", is_authors=True),
        {"plain": lambda factor: compress.drive()},
        differs="It rotates the whole vector, whose length must be a power of two, as `block=None` then does.",
        planted="authors: DRIVE's unbiased scale is scaled",
    ),
    check(
        "eden",
        Source("amitport/EDEN-Distributed-Mean-Estimation", "5c7639a", is_authors=True),
        {f"{bits} bits": eden(bits) for bits in (2, 3, 4)},
        differs="It pads a vector to a power of two and rotates it whole; jfed cuts it into such blocks. From 5 "
        "bits on, the two sets of levels differ by up to 0.012, and jfed's squared error is up to 0.012 % larger.",
        planted="authors: EDEN's unbiased scale is scaled",
    ),
]

UNCHECKED: dict[str, str] = {}
