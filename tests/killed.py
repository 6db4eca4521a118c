"""A recorded run in a process of its own, to be killed: python killed.py FOLDER."""

import sys
import time

import jax
import jax.numpy as jnp
import optax
import problem

from jfed import core, experiment, report, sampling
from jfed._training import _keys
from jfed.algorithms import federated
from jfed.clients import lanes

ROUNDS = 40
KEY = jax.random.key(8)


def noisy_mean(shared, client, carry, t):
    """A step that draws, and compiles in no time."""
    noise = jax.random.normal(jax.random.fold_in(_keys.of_client(shared, client), t))
    return jax.tree.map(lambda w: 0.9 * w + 0.1 * noise, carry)


WORK = core.ClientWork(
    steps=lambda size: jnp.ones_like(size),
    start=lambda shared, client: shared.params,
    step=noisy_mean,
    finish=lambda shared, client, carry: (
        jax.tree.map(jnp.subtract, shared.params, carry),
        {"loss": jnp.float32(client.size), "examples": jnp.float32(client.size)},
    ),
)
# State of every kind: server momentum, an uplink memory per client, the round.
METHOD = federated(
    WORK, server=optax.adam(0.01), uplink=optax.trace(0.5), num_clients=problem.CLIENTS, client_map=lanes(3)
)


def record(folder, rounds=ROUNDS):
    """Yields the rows of a run that starts or resumes in a folder."""
    opened = report.open_run(folder, {}, resume=True)
    sampler = sampling.uniform(4, steps=WORK.steps)
    options = {"rounds": rounds, "save_every": 3, "description": "killed"}
    for row, _ in experiment.record(opened, METHOD, sampler, problem.POPULATION, problem.PARAMS, KEY, **options):
        yield row
    report.finish(opened, {"rounds": row["round"]})


if __name__ == "__main__":
    for _ in record(sys.argv[1]):
        time.sleep(0.03)  # so that there are moments to be killed in
