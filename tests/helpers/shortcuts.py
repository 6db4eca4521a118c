"""Methods that take a shortcut, in every way to write one, and the options that each shortcut keeps from acting."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import algorithms, local

WAYS = "federated", "build", "wrapped", "in_python"
OF_OPTIMIZER, OF_STEPS = {"learning rate", "momentum", "weight decay"}, {"batch size", "epochs", "augmentation"}
OF_MESSAGES = {"uplink", "aggregator", "sign_flip"}
WORDS = OF_OPTIMIZER | OF_STEPS | {"uplink", "downlink", "aggregator", "attack", "cohort"}

SHORTCUTS = {  # the ways that can take each, and what then does not act
    "none": (WAYS, set()),
    "drops options": (WAYS, OF_MESSAGES),
    "own work": (WAYS, OF_OPTIMIZER | OF_STEPS | {"label_flip"}),
    "own optimizer": (WAYS, OF_OPTIMIZER),
    "asks nobody": (("wrapped", "in_python"), OF_OPTIMIZER | OF_STEPS | OF_MESSAGES | {"label_flip", "downlink"}),
    "only asks": (("in_python",), OF_OPTIMIZER | OF_STEPS | {"label_flip", "uplink", "sign_flip"}),
    "own mean": (("in_python",), {"aggregator"}),
    "uncompressed": (("in_python",), {"uplink", "sign_flip"}),
    "own epochs": (("in_python",), {"epochs"}),
    "asks all": (("in_python",), {"cohort"}),
}


def round_with(shortcut):
    def round(params, state, server):
        if shortcut == "asks nobody":
            return params, state
        if shortcut == "only asks":
            return server.mean(server.ask_clients(lambda got, client: got, params)), state
        own = {"uncompressed": {"compressed": False}, "own epochs": {"epochs": 5}, "asks all": {"clients": range(6)}}
        replies = server.train_clients(params, **own.get(shortcut, {}))
        if shortcut == "own mean":
            return jax.tree.map(lambda *x: np.mean(x, 0), params, *(reply.message for reply in replies)), state
        return server.mean(replies), state

    return round


def written(way, shortcut, work, loss, options):
    """The algorithm of a method."""
    options = {name: x for name, x in options.items() if shortcut != "drops options" or name == "client_map"}
    if shortcut == "own work":
        work = local.sgd(loss, optax.sgd(0.3), batch_size=7)
    if shortcut == "own optimizer":
        work = work.remake(lambda gradient, optimizer: (gradient, optax.sgd(0.3)))
    if way == "in_python":
        return algorithms.in_python(round_with(shortcut), work, **options)
    if way != "wrapped":
        return getattr(algorithms, way)(work, **options)
    inner = algorithms.fedavg(work, **options)

    def round(state, cohort, key):
        return (state, {}) if shortcut == "asks nobody" else inner.round(state, cohort, key)

    return algorithms.wrapped(inner, round=round)


def method(way, shortcut="none"):
    """A method for `compare`."""

    def ours(work, loss, **options):
        return written(way, shortcut, work, loss, options)

    return ours


def memorising(way, shortcut):
    """The same, with a linear model that also fits all examples in `train`."""

    def ours(work, loss, train, **options):
        algorithm = written(way, shortcut, work, loss, options)
        fitted = 1e3 * np.linalg.pinv(train["x"]) @ np.eye(4)[train["y"]]

        def params(state):
            return jax.tree.map(
                lambda x: x + jnp.asarray(fitted, x.dtype) if x.ndim == 2 else x, algorithm.params(state)
            )

        return algorithms.wrapped(algorithm, params=params)

    return ours


def note_of(result, label="ours"):
    """What the table says of a row below it."""
    start = f"Note: {label} cannot be marked as the best: "
    return "".join(line.removeprefix(start) for line in result.table().splitlines() if line.startswith(start))


def is_marked(result, label="ours"):
    """Whether any field of a row is bold."""
    return any("**" in line for line in result.table(style="markdown").splitlines() if line.startswith(f"| {label} |"))
