"""The round most federated methods share.

A round: every client of the cohort works from the global model and returns a pseudo-gradient; the
uplink turns it into a message; messages are averaged by weight; a server optimizer descends the
average. With plain SGD of rate 1 on the server this is FedAvg (McMahan et al. 2017,
arXiv:1602.05629, Algorithm 1); with any other optimizer, FedOpt (Reddi et al. 2021,
arXiv:2003.00295, Algorithm 1).

Notation of the papers: K clients, n_k examples of client k, w global model, Delta pseudo-gradient.
"""

import dataclasses
import functools
from collections.abc import Callable

import jax
import optax

from jfed import declare
from jfed._base import _marks, _running, _validate
from jfed._cpu import _cores
from jfed._training import _declaration, _optimizer, _traffic
from jfed.aggregate._rows import traits
from jfed.algorithms._round import encoded
from jfed.algorithms._round.client import ClientSide, ReadByServer
from jfed.algorithms._round.combination import Combination, Mean
from jfed.algorithms._round.round import FederatedState, Parts, first_state, one_round
from jfed.algorithms._round.stacked import Aggregated
from jfed.clients.cores import by_default
from jfed.core import Algorithm, ClientMap, ClientWork, Cohort, Shared, Summation, Tree

__all__ = ["FederatedState", "federated"]


@declare.method("The federated round")
def federated(
    work: ClientWork,
    *,
    server: optax.GradientTransformation | None = None,
    uplink: optax.GradientTransformation | None = None,
    aggregator: optax.GradientTransformation | None = None,
    client_map: ClientMap | None = None,
    num_clients: int | None = None,
    memory: Callable[[Tree], Tree] | None = None,
    message: Callable[[Tree], Tree] | None = None,
    broadcast: Callable[[Tree, Shared, Cohort], Tree] | None = None,
    decode: Callable[[Tree, Shared], Tree] | None = None,
    summed_as: Summation | None = None,
    normalise_by: float | None = None,
    nbytes: Callable[[Tree], jax.Array | None] | None = None,
) -> Algorithm:
    """Builds a federated method from the work of a client, its message and the server's update.

    To write a new method, take `build`, which is shorter and rests on this function.

    Guarantees:
      * A client is dropped whole if its update, message, weighted message, uplink state or memory is
        not finite, its weight is not a finite number of at least 0, or its id is not below the
        `num_clients` given: it weighs nothing and is counted under `"dropped"`.
      * A client that is absent (weight 0) or dropped keeps its uplink state and memory.
      * A round in which no client reports leaves the model and the server's state as they were, unless `summed_as` adds
        noise.
      * The result does not depend on the client map, client order or empty slots.

    The metrics of a round: `"loss"`, the mean over the examples that reporting clients trained on
    (NaN if there were none; clients whose own loss was not finite are left out); `"reports"`, the number of clients
    averaged; `"dropped"`; `"steps"`, local steps of all clients; `"traffic"`, bytes sent to and by each client, a
    `core.Traffic`: a client that holds data is sent the model, one of weight 0 sends nothing; `"terms"`, the means
    of the terms that the loss logs, if it has any; under DP-SGD `"private_steps"`, the `"ids"` and `"steps"` of the
    clients, by which a comparison accounts.

    Transforms may take the extra arguments `key` and `round` (rounds completed before this one); the
    uplink's key is the client's own. The server is also given `value`, the round's loss, as
    `optax.contrib.reduce_on_plateau` asks for; `reports`; `weight`, the sum of their weights; and `extra`, the tree
    that was broadcast. The aggregator is given `weights` and `ids` [C].

    Running statistics (`jfed.statistics`) become the clients' weighted mean, whatever the server optimizer.

    Args:
      work: keeps the pseudo-gradient and adds `{"loss", "examples"}`; see `jfed.local`.
      server: any optax optimizer; sees the aggregated pseudo-gradient; by default `optax.sgd(1.0)`. Without `message`,
        both that and its state are in float32 or better.
      uplink: sees each client's pseudo-gradient once a round, and as its params the global model, or what `message`
        makes of it; its state is per client and persists. Its messages, see `jfed.compress`, are decoded before they
        are averaged. By default the pseudo-gradient is sent unchanged. Methods that send more than one tree of the
        model's size pass each through the uplink by itself.
      aggregator: maps stacked messages [C, ...] to their aggregate, see `jfed.aggregate`. By default the
        weighted mean, formed as clients finish, without a stack.
      client_map: how clients run; by default a map that suits the model and the machine.
      num_clients: clients in the population, N; needed when something is remembered of each.
      memory: `params -> tree`, what is remembered of a client before its first round. The work finds it in
        `client.state`, and keeps `(pseudo-gradient, new memory)`.
      message: `params -> tree`, the shapes of what a work keeps instead of a pseudo-gradient, if they are
        not those of `params`; the server makes updates of the model out of their aggregate.
      broadcast: `(state of the server, shared, clients) -> tree`, what every client is sent besides the model;
        the work finds it in `shared.extra`.
      decode: `(message, shared) -> tree`, applied to each client's message before it is averaged.
      summed_as: how messages are summed, for example with differential privacy or masks, see `jfed.privacy`. By
        default they are added as floats.
      normalise_by: divides the sum of weighted messages by this number, such as the expected sum of weights, instead
        of the weights that reported. One client then changes the result by its weighted message over this number, at
        most: the sensitivity that differential privacy needs. Running statistics stay the clients' weighted mean.
      nbytes: `message -> []`, the bytes of one client's message if they depend on its values; else None.

    Returns:
      The method, whose state is a `FederatedState`.

    >>> import jax.numpy as jnp
    >>> from jfed import core, local
    >>> work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5))
    >>> fedavg = federated(work)
    >>> population = core.Population(jnp.array([1.0, 3.0, 5.0]), jnp.array([0, 1]), jnp.array([1, 2]))
    >>> cohort = core.make_cohort(population, jnp.arange(2), steps=work.steps)
    >>> state, metrics = fedavg.round(fedavg.init(jnp.array(0.0)), cohort, jax.random.key(0))
    >>> print(state.params, metrics["reports"])
    1.5 2
    """
    _validate.parts("federated", work=work)
    has_default_map = client_map is None
    client_map = by_default() if client_map is None else client_map
    server = _optimizer.transform_of("federated", "server", optax.sgd(1.0) if server is None else server)
    if num_clients is not None:
        _validate.at_least_one("federated", "num_clients", num_clients, "it is the number of clients in the population")
    nodes = _marks.of(client_map).nodes
    combination = _combination(aggregator, summed_as, normalise_by, reaches_nodes=nodes is not None)
    if nodes is not None:
        made = _declaration.Made(work, uplink, summed_as, server_reads_memory=isinstance(memory, ReadByServer))
        nodes = nodes._replace(made=made)
    if uplink is not None:
        uplink = _optimizer.transform_of("federated", "uplink", uplink)
        uplink = uplink if summed_as is None else encoded.uplink_for(summed_as, uplink)
    side = ClientSide(work, uplink, num_clients, memory, nbytes=nbytes, has_default_map=has_default_map, nodes=nodes)
    side = side if message is None else dataclasses.replace(side, message=message)
    side = side if decode is None else dataclasses.replace(side, decode=decode)
    server = _optimizer.widened(_running.beside_statistics(server)) if message is None else server
    parts = Parts(side, combination, server, client_map, broadcast)
    # Compiled also where a loop of one's own calls it; inside another program it is inlined.
    method = Algorithm(
        init=lambda params: first_state(parts, params),
        round=_cores.jit_round(functools.partial(one_round, parts)),
        params=lambda state: _optimizer.evaluated(state.params, state.server),
    )
    sent = _traffic.MODEL, _traffic.UPDATE._replace(summed=aggregator is None)
    options = _declaration.Parts(work, aggregator, summed_as, normalise_by, server)
    secret = nodes.secret if nodes is not None and summed_as is not None and summed_as.apart else None
    declaration = _declaration.Declaration("federated", sent, parts=options, secret=secret, nodes=nodes)
    return _declaration.marked(method, declaration)


def _combination(
    aggregator: optax.GradientTransformation | Combination | None,
    summed_as: Summation | None,
    normalise_by: float | None,
    *,
    reaches_nodes: bool,
) -> Combination:
    """Checks the options that say how messages are combined, and makes the part that does it."""
    if normalise_by is not None:
        _validate.positive(
            "federated", "normalise_by", normalise_by, "it is the expected sum of the clients' weights in a round"
        )
    if isinstance(aggregator, str):
        raise ValueError(
            f"federated(aggregator={aggregator!r}): it must be an aggregator object, not a name. Pass one from "
            "jfed.aggregate, such as aggregate.median()."
        )
    if aggregator is not None and (summed_as is not None or normalise_by is not None):
        others = {"summed_as": summed_as, "normalise_by": normalise_by}
        given = " and ".join(name for name, value in others.items() if value is not None)
        raise ValueError(
            f"federated(aggregator=...): an aggregator sees every client's message, but with {given} the server uses "
            f"only their sum. Either leave out {given}, or leave out the aggregator."
        )
    if isinstance(aggregator, Combination):
        return aggregator
    if aggregator is not None:
        rule = _optimizer.transform_of("federated", "aggregator", aggregator)
        takes_mean = any(traits(link).is_mean for link in _optimizer.links(aggregator))
        return Aggregated(rule, traits(aggregator).skips_empty_rounds, takes_mean)
    if summed_as is None:
        return Mean(normalise_by)
    if summed_as.normalise_by is not None and normalise_by is not None:
        raise ValueError(
            f"federated(normalise_by={normalise_by}, summed_as=...): summed_as already divides the sum by "
            f"{summed_as.normalise_by:g}, so leave out normalise_by."
        )
    return encoded.Encoded(summed_as, normalise_by, reaches_nodes)
