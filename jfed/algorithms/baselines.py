"""Baselines: every client trains alone, or all data are in one place."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import declare, tree
from jfed._training import _linked
from jfed._training._traffic import MODEL, UPDATE
from jfed.algorithms._declaring import declared
from jfed.algorithms._work import NO_MESSAGE, optimizer_of, personalised, remade, seen_as, specialised
from jfed.core import Algorithm, ClientWork, Population


@declare.method("Local training", tested="personal", global_model=False)
def local_only(work: ClientWork, *, num_clients: int, **options) -> Algorithm:
    """Local training only: every client trains its own model, and none is sent.

    `params` of its state is the mean of the clients' models; `personal` is a client's own.

    `work` is usually `local.sgd(...)`; its carry must have a field `params`. `num_clients` is the size of the
    population. The only option is `client_map` of `federated`.
    """
    alone = seen_as(work, lambda shared, client: shared._replace(params=client.state))

    def finish_fn(shared, client, carry):
        return ((), carry.params), alone.finish(shared, client, carry)[1]

    server = optax.stateless(lambda mean, params: optax.tree.zeros_like(params))
    training = alone._replace(finish=finish_fn)
    given = {name: value for name, value in options.items() if value is not None}
    inner = personalised("local_only", training, given, server=server, num_clients=num_clients, **NO_MESSAGE)
    return _without_server(inner)._replace(params=lambda state: jax.tree.map(lambda x: x.mean(0), state.memory))


@declare.method("Centralised training", clients="pooled")
def centralised(work: ClientWork, **options) -> Algorithm:
    """Centralised training on a population of one client (`pooled`), whose optimizer state persists.

    Its rounds send nothing; `data.upload_bytes` counts the cost of pooling the data.

    `work` is usually `local.sgd(...)`, whose epochs make a round; its carry must have a field `optimizer`. Options
    of `federated`, such as `uplink`, apply to its one client.
    """
    lasting = remade("centralised", work, optimizer=_lasting)

    def finish_fn(shared, client, carry):
        change, added = lasting.finish(shared, client, carry)
        return (change, carry.optimizer), added

    def start_fn(shared, client):
        return lasting.start(shared, client)._replace(optimizer=client.state)

    training, memory = lasting._replace(start=start_fn, finish=finish_fn), optimizer_of("centralised", work).init
    return _without_server(specialised("centralised", training, options, num_clients=1, memory=memory))


def _lasting(optimizer: optax.GradientTransformationExtraArgs) -> optax.GradientTransformationExtraArgs:
    """An optimizer that does not know a round's last step: the sums of `optax.MultiSteps` wait for the next round."""

    def update_fn(updates, state, params=None, *, last=None, **extra_args):
        del last
        return optimizer.update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(optimizer.init, update_fn)


def _without_server(algorithm: Algorithm) -> Algorithm:
    return declared(algorithm, MODEL._replace(down=None), UPDATE._replace(up=None), has_server=False)


def pooled(population: Population) -> Population:
    """Pools all clients' examples into a population of one client.

    Rows that belong to no client are left out. Not for traced populations.

    >>> print(pooled(Population(jnp.arange(5.0), jnp.array([0, 2]), jnp.array([2, 3]))).size)
    [5]
    """
    start, size = np.asarray(population.start), np.asarray(population.size)
    rows = np.concatenate([np.arange(first, first + count) for first, count in zip(start, size, strict=True)])
    examples = population.examples
    if any(not np.array_equal(rows, np.arange(leaf.shape[0])) for leaf in jax.tree.leaves(examples)):
        examples = tree.take(examples, jnp.asarray(rows))
    return Population(_linked.as_pooled(examples), jnp.zeros(1, jnp.int32), jnp.array([rows.size], jnp.int32))
