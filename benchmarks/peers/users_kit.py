"""jfed: FedAvg with its defaults on an architecture of `users`."""

import jax
import numpy as np
import optax
import users
from protocol import Job, Peer, serve

from jfed import algorithms, data, local, models, run, sampling, statistics
from jfed.core import Tree


def count_parameters(params: Tree) -> int:
    """The number of trained parameters, which running statistics are not."""
    leaves = jax.tree.leaves(params, is_leaf=statistics.is_running)
    return sum(leaf.size for leaf in leaves if not statistics.is_running(leaf))


def build(job: Job) -> Peer:
    """Makes the peer; its loss is the training loss of the last round."""
    model = users.JAX[job.task]()
    work = local.sgd(models.cross_entropy(model), optax.sgd(job.learning_rate), batch_size=job.batch_size)
    fedavg = algorithms.fedavg(work)
    owner = np.repeat(np.arange(len(job.size)), job.size)
    population = data.by_owner({"x": job.x, "y": job.y}, owner)
    sampler = sampling.uniform(len(job.size), steps=work.steps)
    params = model.init(jax.random.key(0))
    parameters = count_parameters(params)
    moments = run.iterate(fedavg, sampler, population, fedavg.init(params), jax.random.key(1), rounds=len(job.cohorts))
    losses = []

    def one_round(ids: np.ndarray) -> None:
        moment = next(moments)
        jax.block_until_ready(moment.state)
        losses.append(np.asarray(moment.metrics["loss"]).item())

    return Peer(one_round, lambda: losses[-1], lambda: {"parameters": parameters})


if __name__ == "__main__":
    serve(build)
