"""The round that all methods without a server share; a method adds one function, `step`.

Every peer has its own model. In each round all peers compute a pseudo-gradient on their own data, in any client map.
Then `step` combines the pseudo-gradients, the methods' memory and the messages of neighbours into new models. No peer
sees all models.

Notation of the papers: n peers, x_i the model of peer i, g_i its gradient, W the mixing matrix; C slots of a cohort.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import _reverse, declare, tree
from jfed._base import _running, _validate
from jfed._cpu import _cores
from jfed._distributed import _explicit
from jfed._programs import _nan
from jfed._training import _declaration, _keys, _optimizer, _stepping, _traffic
from jfed._training._influence import as_arrived, as_trained, outside_steps
from jfed.clients.cores import by_default
from jfed.compress import _rounding
from jfed.core import Algorithm, ClientMap, ClientWork, Cohort, Shared, Traffic, Tree
from jfed.gossip import mix
from jfed.gossip.mix.weights import decoded, senders
from jfed.gossip.topology import graph
from jfed.local import _keeping


class PeersState(NamedTuple):
    """State of a method without a server between rounds."""

    params: Tree  # leaves [n, ...], the models of all peers, x
    optimizer: Tree  # leaves [n, ...], the optimizer state of each peer
    memory: Tree  # leaves [n, ...], what a method remembers of each peer
    round: jax.Array  # [] int32, rounds completed


class Net(NamedTuple):
    """One round as a method's `step` sees it: functions to communicate and descend, and the peers that trained.

    Attributes:
      mix: (x, sent=x, speaks=all) -> own_i x_i + sum_j w_ij sent_j; `sent` may be compressed messages, `speaks` [n]
        bool selects the peers whose messages count.
      hear: (sent, slot) -> the message that each peer receives in the slot, leaves [n, ...]; also `receive`.
      descend: direction -> (updates, optimizer state); zero updates for peers that did not train.
      weights: the round's mixing weights.
      trained: [n] bool, whether a peer was present and its pseudo-gradient finite.
      key: the round's key.
      round: [] int32, rounds completed before this one.
    """

    mix: Callable
    hear: Callable
    descend: Callable
    weights: mix.Weights
    trained: jax.Array
    key: jax.Array
    round: jax.Array

    @property
    def receive(self) -> Callable:
        """`(sent, slot) -> messages`: the message that each peer receives in a slot, leaves [n, ...]."""
        return self.hear


@declare.method("The decentralised round", clients="all", tested="peers", global_model=False)
def decentralised(
    where: str,
    work: ClientWork | None,
    topology: graph.Topology,
    *,
    step: Callable,
    before: Callable | None = None,
    memory: Callable[[Tree], Tree] | None = None,
    model: Callable[[Tree, Tree], Tree] | None = None,
    optimizer: optax.GradientTransformation | None = None,
    client_map: ClientMap | None = None,
    mixing: mix.Mixing | None = None,
    lost: mix.Lost = mix.own_instead,
    links: Callable[[jax.Array], jax.Array] | None = None,
    by_edge: bool = False,
) -> Algorithm:
    """Builds a method without a server from one function that combines gradients with neighbours' messages.

    The clients of the cohort are the peers: the population has n clients, and client i is peer i. An absent client
    neither trains, sends nor receives, and keeps its state. `steps` are the local steps of each peer; any `weight`
    above 0 means present. Samplers give a client without examples a weight of 0; give it another where it should pass
    on models, as the hub of a star. `cohort.state`, if given, is an array [C, n] of bool that tells which messages
    arrive: row k is False for each peer whose message to the client in slot k is lost (`gossip.conditions`).

    Guarantees:
      * A peer whose pseudo-gradient is not finite does not train in that round, but communicates; it is counted under
        `"dropped"`.
      * An absent peer keeps its model, its optimizer state and its memory.
      * The result does not depend on the client map, the mixing, the order of clients or empty slots.

    Metrics: `"loss"`, the mean over examples trained on; `"reports"`, the number of peers present; `"dropped"`;
    `"steps"`; `"consensus"`, see `consensus_distance`; `"traffic"`, the bytes that each peer sent and received, a
    `core.Traffic`.

    `algorithm.params(state)` is the average of all models, `algorithm.personal(state, i)` the model of peer i.

    Args:
      where: name of the method, for error messages.
      work: keeps the pseudo-gradient and adds `{"loss", "examples"}`; see `jfed.local`. None for methods that do not
        train.
      topology: the graph of peers and its mixing matrix.
      step: `(net, x, g, optimizer state, memory) -> (x, optimizer state, memory)`, leaves [n, ...]; `net` is a `Net`.
      before: `(net, x, memory) -> (x, z)`, called before local training; gradients are taken at z. By default both
        are x.
      memory: `params [n, ...] -> tree [n, ...]`, the method's memory before the first round; by default empty.
      model: `(x, memory) -> params`, the model of a peer, leaves [n, ...] or [...]; by default x.
      optimizer: descends the pseudo-gradient of each peer and keeps its state from round to round; any of optax, by
        default `optax.sgd(1.0)`. It also receives `round`, and `value`, the peer's mean loss in the round.
      client_map: runs the local training; by default a map that suits the model and the machine.
        On a mesh `clients.stationary`.
      mixing: computes the weighted sums of models; by default `mix.automatic()`.
      lost: replaces the weight of a message that did not arrive.
      links: `key -> [n, n] bool`, the links used in a round: entry [i, j] lets j send to i. By default all links of the
        topology.
      by_edge: whether `"traffic"` counts each link, for `ledger.by_edge`: S n numbers a round.
    """
    graph.check(where, topology)
    _validate.flags(where, by_edge=by_edge)
    for name, given in (("optimizer", optimizer), ("client_map", client_map)):
        if work is None and given is not None:
            raise ValueError(
                f"{where}({name}=...): without work the peers only average and do not train, so this argument has no "
                f"effect. Leave out {name}=."
            )
    n = graph.peers(topology)
    optimizer = optimizer_of(where, optimizer)
    client_map = by_default() if client_map is None else client_map
    mixer = (mix.automatic() if mixing is None else mixing)(topology)
    before = (lambda net, x, memory: (x, x)) if before is None else before
    model = (lambda x, memory: x) if model is None else model

    def init_fn(params: Tree) -> PeersState:
        models, inner = of_each_peer(params, optimizer, n)
        state = PeersState(models, inner, () if memory is None else memory(models), jnp.zeros((), jnp.int32))
        return mixer.place(state)

    def round_fn(state: PeersState, cohort: Cohort, key: jax.Array) -> tuple[PeersState, dict]:
        key = _keys.portable(key)
        clients, arrives = mixer.alike(by_peer(where, as_arrived(cohort), n))
        present = mixer.alike(clients.weight != 0)
        server_key = jax.random.fold_in(key, _keys.SERVER)
        used = None if links is None else links(jax.random.fold_in(server_key, _keys.NO_CLIENT))
        weights = mix.weights_of(topology, state.round, present=present, arrives=arrives, links=used, lost=lost)
        weights = mixer.alike(weights)
        mix_fn, receive_fn, sent_bytes = _messages(topology, mixer, weights, state.round, server_key)
        net = Net(mix_fn, receive_fn, None, weights, present, server_key, state.round)

        # Local training: pseudo-gradients g at the models z.
        x, z = before(net, state.params, state.memory)
        if work is None:
            g, trained, losses = tree.zeros(z), present, jnp.zeros(n)
            added = {"loss": jnp.zeros(()), "examples": jnp.zeros(()), "dropped": jnp.zeros((), jnp.int32)}
        else:
            shared = Shared((), cohort.examples, key, state.round)
            (g, trained, losses), added = _stepping.client_map(client_map)(
                of_peers(work), shared, clients._replace(state=z)
            )
            g = as_trained(g, key)

        # Mixing, by the method's own step; absent peers keep their state.
        descend = _descent(optimizer, state, z, losses, trained, server_key)
        after = step(net._replace(descend=descend, trained=trained), x, g, state.optimizer, state.memory)
        after = mixer.apart(tree.select(present, after, (state.params, state.optimizer, state.memory)))
        new = PeersState(*after, round=state.round + 1)

        traffic = traffic_of(topology, weights, sent_bytes())
        metrics = training_metrics(clients, present, added)
        if work is not None and work.by_example:
            metrics["private_steps"] = {"ids": clients.ids, "steps": clients.steps}
        metrics["consensus"] = consensus_distance(model(new.params, new.memory), average=mixer.average)
        metrics["traffic"] = traffic if by_edge else traffic._replace(edges=())
        return new, metrics

    method = Algorithm(
        init=init_fn,
        round=_cores.jit_round(round_fn),  # compiled also where a user's own loop calls it
        params=lambda state: mixer.average(model(evaluated(state.params, state.optimizer), state.memory)),
        personal=_explicit.on_given_mesh(
            lambda state, i: model(
                _optimizer.evaluated(*tree.take((state.params, state.optimizer), i)), tree.take(state.memory, i)
            )
        ),
    )
    models = _traffic.Message("their models", up=_traffic.UPDATE.up, down=_traffic.MODEL.down)
    parts = _declaration.Parts(work)
    return _declaration.marked(method, _declaration.Declaration(where, (models,), has_server=False, parts=parts))


def _messages(
    topology: graph.Topology, mixer: mix.Mixer, weights: mix.Weights, round: jax.Array, key: jax.Array
) -> tuple[Callable, Callable, Callable[[], int]]:
    """`mix` and `hear` of a `Net`, and the bytes that each peer has sent by them so far, known when traced."""
    to_all, by_slot = [], {}  # bytes of a peer's messages: the same to all neighbours, and one for each slot

    def mix_fn(x: Tree, sent: Tree = None, speaks: jax.Array | None = None) -> Tree:
        sent = x if sent is None else sent
        to_all.append(mixer.nbytes(sent) // graph.peers(topology))
        now = weights if speaks is None else mixer.alike(mix.only_of(topology, weights, mixer.alike(speaks)))
        own_key = jax.random.fold_in(key, len(to_all))
        return _rounding.delivered(lambda sent, x, *rest: mixer.combine(x, sent, *rest), decoded, sent, x, now, own_key)

    def receive_fn(sent: Tree, slot: int) -> Tree:
        by_slot[slot] = mixer.nbytes(sent) // graph.peers(topology)
        return mixer.hear(sent, slot, round)

    return mix_fn, receive_fn, lambda: sum(to_all) + max(by_slot.values(), default=0)


def _descent(
    optimizer: optax.GradientTransformationExtraArgs,
    state: PeersState,
    z: Tree,
    losses: jax.Array,
    trained: jax.Array,
    key: jax.Array,
) -> Callable:
    """`descend` of a `Net`: one step of each peer's optimizer from z; peers that did not train keep its state."""

    def one(i: jax.Array, g: Tree, s: Tree, p: Tree, value: jax.Array) -> tuple[Tree, Tree]:
        s = _keys.with_own_keys(s, jax.random.fold_in(key, i))
        own_key = _keys.for_seeded(s, lambda: jax.random.fold_in(key, i))
        return optimizer.update(g, s, p, round=state.round, value=value, **own_key)

    def descend(direction: Tree) -> tuple[Tree, Tree]:
        updates, after = jax.vmap(one)(jnp.arange(losses.shape[0]), direction, state.optimizer, z, losses)
        return tree.select(trained, updates, tree.zeros(updates)), tree.select(trained, after, state.optimizer)

    return descend


def optimizer_of(where: str, optimizer: Any) -> optax.GradientTransformationExtraArgs:
    """The optimizer of a peer, by default `optax.sgd(1.0)`; running statistics are not descended."""
    optimizer = optax.sgd(1.0) if optimizer is None else optimizer
    return _running.beside_statistics(_optimizer.transform_of(where, "optimizer", optimizer))


def of_each_peer(params: Tree, optimizer: optax.GradientTransformation, n: int) -> tuple[Tree, Tree]:
    """The first models and optimizer states of n peers, leaves [n, ...]."""
    _optimizer.check_precision(params)
    models = jax.tree.map(lambda x: jnp.broadcast_to(jnp.asarray(x, jnp.result_type(x)), (n, *jnp.shape(x))), params)
    return models, _optimizer.strongly_typed(jax.vmap(optimizer.init)(models))


evaluated = jax.vmap(_optimizer.evaluated)
"""The parameters at which each peer's model is evaluated, of leaves [n, ...]."""


def adapt_then_mix(net: Net, x: Tree, g: Tree, optimizer: Tree, memory: Tree) -> tuple[Tree, Tree, Tree]:
    """The `step` of methods that descend, then average, and remember nothing."""
    updates, optimizer = net.descend(g)
    return net.mix(plus(x, updates)), optimizer, memory


_OPTIONS = {"optimizer", "client_map", "mixing", "lost", "by_edge"}


def allowed(where: str, options: dict, *, without: tuple[str, ...] = ()) -> dict:
    """The options of `decentralised` that a method passes on from its caller, checked."""
    for name in options:
        if name not in _OPTIONS - {*without}:
            choices = ", ".join(sorted(_OPTIONS - {*without}))
            raise ValueError(
                f"{where}({name}=...): this method does not accept that option. Remove {name}=, or correct it to an "
                f"argument in the signature of {where} or to one of {choices}."
            )
    return options


def with_options(where: str, work: ClientWork | None, topology: graph.Topology, options: dict, **own: Any) -> Algorithm:
    """`decentralised` with a method's own arguments, and the options of its caller, which may not replace them."""
    return decentralised(where, work, topology, **own, **allowed(where, options, without=tuple(own)))


def plus(x: Tree, *changes: Tree) -> Tree:
    """The sum, in the dtypes of x."""
    return jax.tree.map(lambda x, *c: sum(c, x).astype(x.dtype), x, *changes)


def minus(x: Tree, y: Tree) -> Tree:
    """The difference, leaf by leaf."""
    return jax.tree.map(jnp.subtract, x, y)


# Local training: the clients of a cohort as peers, and a client's work started from its own model.


def by_peer(where: str, cohort: Cohort, n: int) -> tuple[Cohort, jax.Array | None]:
    """The clients of a cohort in the order of peers, [n], and which messages arrive, [n, n] bool.

    Peers that the cohort does not have are absent. Entry [i, j] tells whether the message from j arrives at i; None if
    all do.
    """
    fields = cohort._replace(ids=(), examples=(), state=())  # type: ignore[arg-type]
    one = tree.take(fields, 0)  # type: ignore[arg-type]
    clients = tree.put(tree.zeros(one, (n,)), cohort.ids, fields)
    clients = clients._replace(
        ids=jnp.arange(n, dtype=jnp.int32), steps=jnp.where(clients.weight != 0, clients.steps, 0)
    )
    if not jax.tree.leaves(cohort.state):
        return clients, None
    shapes = [(x.shape, x.dtype) for x in jax.tree.leaves(cohort.state)]
    if shapes != [((cohort.ids.shape[0], n), jnp.bool_)]:
        raise ValueError(
            f"{where}: cohort.state contains {shapes}, but a gossip method expects there one array [C, {n}] of bool "
            "that says which messages reach each of the cohort's C peers. Make the sampler with gossip.conditions, or "
            "leave cohort.state empty."
        )
    (arrives,) = jax.tree.leaves(cohort.state)
    return clients, tree.put(jnp.ones((n, n), bool), cohort.ids, arrives)


def of_peers(work: ClientWork) -> ClientWork:
    """The same work, started from the client's own model, `client.state`, instead of the global one.

    It keeps the pseudo-gradient, whether that is finite, and the client's mean loss.
    """
    _keeping.refuse("a decentralised method", work)

    def of(shared: Shared, client: Cohort) -> tuple[Shared, Cohort]:
        return shared._replace(params=client.state), client._replace(state=())

    def finish_fn(shared: Shared, client: Cohort, carry: Tree) -> tuple[tuple, dict]:
        g, trained = work.finish(*of(outside_steps(work, shared), client), carry)
        trains = (client.weight != 0) & (client.steps > 0)
        sound = tree.all_finite(g) & trains
        g = tree.select(sound, g, tree.zeros(g))
        trained = tree.select(sound & tree.all_finite(trained), trained, tree.zeros(trained))
        dropped = (trains & ~sound).astype(jnp.int32)
        loss = tree.ratio(trained["loss"], trained["examples"])
        return (g, sound, loss), {"loss": trained["loss"], "examples": trained["examples"], "dropped": dropped}

    return ClientWork(
        work.steps,
        start=lambda shared, client: work.start(*of(outside_steps(work, shared), client)),
        step=lambda shared, client, carry, t: work.step(*of(shared, client), carry, t),
        finish=finish_fn,
    )


# Metrics: loss, consensus distance, and the bytes that peers sent and received.


def consensus_distance(params: Tree, *, average: Callable[[Tree], Tree] | None = None) -> jax.Array:
    """How far apart the models of peers are: the root mean square distance to their average, [] float32.

    `params` has leaves [n, ...]; `average` computes their mean over peers, by default with `tree.total`.

    >>> print(consensus_distance(jnp.array([[1.0, 0.0], [3.0, 0.0]])))
    1.0
    """
    n = jax.tree.leaves(params)[0].shape[0]
    means = jax.tree.map(lambda s: s / n, tree.total(params)) if average is None else average(params)

    def squared(x: jax.Array, mean: jax.Array) -> jax.Array:
        return jnp.sum(jnp.square(x - mean[None]), dtype=tree.wide_dtype(x))

    mean_square = sum(jax.tree.leaves(jax.tree.map(squared, params, means))) / n
    return _reverse.calling(jnp.sqrt)(mean_square)  # whose derivative is 0 if all peers agree


def training_metrics(clients: Cohort, present: jax.Array, added: dict[str, jax.Array]) -> dict:
    """`"loss"`, `"reports"`, `"dropped"` and `"steps"` of a round, from sums over peers and the peers present [n]."""
    return {
        "loss": _nan.where(added["examples"] > 0, tree.ratio(added["loss"], added["examples"]), jnp.nan),
        "reports": jnp.sum(present, dtype=jnp.int32),
        "dropped": added["dropped"],
        "steps": jnp.sum(jnp.where(present, clients.steps, 0)),
    }


def traffic_of(topology: graph.Topology, weights: mix.Weights, nbytes: int) -> Traffic:
    """Bytes sent and received in a round, if each message has `nbytes`; a lost message was sent but not received."""
    source = senders(topology, weights.round)
    me = jnp.arange(graph.peers(topology), dtype=jnp.int32)
    one: Any = tree.number_of_bytes(nbytes) if nbytes * source.shape[0] < 2**31 else np.float32(nbytes)
    nothing = jnp.zeros((), one.dtype)
    edges = jnp.where(weights.came, one, nothing)
    up = jnp.zeros(me.shape, one.dtype).at[source].add(jnp.where(weights.sent, one, nothing))
    return Traffic(me, up, jnp.sum(edges, 0, dtype=one.dtype), edges)
