"""The two baselines that only online learning has: a model that stops to learn, and a server that gets all examples."""

from typing import Any

import jax
import jax.numpy as jnp

from jfed import algorithms, declare, tree
from jfed._training._declaration import wrapped
from jfed.availability._timeline import ARRIVAL, Timeline
from jfed.core import Algorithm, ClientWork, Cohort, Tree


@declare.method("Frozen model")
def frozen(work: ClientWork, *, timeline: Timeline | None = None, **options: Any) -> Algorithm:
    """FedAvg on the history of online learning, whose model then stays as it is; later rounds send nothing."""
    history, fedavg = _checked("frozen", timeline).history, algorithms.fedavg(work, **options)
    if not history:
        raise ValueError(
            "compare(frozen): this baseline trains only on the first periods of the data (the history), but `history` "
            "is 0. Give at least one such period, as in --history 5."
        )

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        trains = state.round < history
        cohort = cohort._replace(weight=trains * cohort.weight, steps=trains * cohort.steps)
        after, metrics = fedavg.round(state, cohort, key)
        return after._replace(params=tree.select(trains, after.params, state.params)), metrics  # momentum would go on

    return wrapped(fedavg, round=round_fn)


@declare.method("Offloading", clients="pooled")
def offloading(work: ClientWork, *, timeline: Timeline | None = None, **options: Any) -> Algorithm:
    """Online learning at a server, to which clients send each example as it arrives.

    It trains as `centralised` does. Its bytes are those of the examples as the model gets them, without compression.
    """
    periods, central = _checked("offloading", timeline), algorithms.centralised(work, **options)

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        t, examples = state.round, cohort.examples
        first = jnp.where(t == 0, 0, jnp.maximum(t, periods.history))
        arrived = periods.between(examples, 1, first, jnp.maximum(t + 1, periods.history)).size
        row = {name: x[:1] for name, x in examples.items() if name != ARRIVAL}
        after, metrics = central.round(state, cohort, key)
        traffic = metrics["traffic"]._replace(up=arrived.astype(jnp.float32) * tree.nbytes(row))
        return after, metrics | {"traffic": traffic}

    return wrapped(central, round=round_fn)


def _checked(name: str, timeline: Timeline | None) -> Timeline:
    if timeline is None:
        raise ValueError(
            f"compare({name}): this method is a baseline of online learning, but the option `online` is not given. "
            f"Give the length of a period, such as --online 1d, or remove {name} from the methods."
        )
    return timeline
