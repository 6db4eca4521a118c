"""The compiled program of one exchange with clients: they get something, train or compute, and send a message.

It is the first half of `federated`'s round, with the same client maps, uplinks and checks. It has a fixed number of
slots, so fewer clients leave some empty, and more take several calls.

Notation: S slots.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import optax

from jfed import compress, tree
from jfed._base import _marks
from jfed._cpu import _cores
from jfed._programs import _dependence
from jfed._training import _exchanges, _influence, _optimizer
from jfed._training._influence import OwnNoise
from jfed._user_code import _purity
from jfed.algorithms import _kept_optimizer
from jfed.algorithms._builder import _at_client, _at_server, _down, _indices, _shares
from jfed.algorithms._builder._at_client import AtClient, Result
from jfed.algorithms._builder._phases import Phase
from jfed.algorithms._builder._returned import like_before, own_containers, pair
from jfed.algorithms._python._arrays import copied
from jfed.algorithms._round.client import ClientSide, mapped, message_shapes, sending, with_a_row
from jfed.algorithms._round.stacked import Stacked
from jfed.clients import lanes
from jfed.core import ClientMap, ClientWork, Cohort, Shared, Tree


class Task(NamedTuple):
    """What clients do in an exchange."""

    at_client: AtClient  # its `memory` is None unless the exchange changes the memory
    optimizer: optax.GradientTransformation | None  # in place of the work's
    question: Callable | None  # `(got, client) -> message`, in place of training
    compressed: bool | tuple[str, ...]
    is_eager: bool = False  # whether the context is the result of a client in plain Python


class Sent(NamedTuple):
    """What the server sends; None stands for nothing."""

    params: Tree
    context: Tree


class Results(NamedTuple):
    """Of the clients in all slots, leaves [S, ...]."""

    message: Tree
    remembered: dict  # the states of "uplink" and "memory"
    sums: dict  # "reports", "dropped", and under "trained" the sums of the loss
    nbytes: jax.Array | None  # if they depend on the values
    answered: jax.Array | None  # bool, if the clients are nodes


class Program:
    """An exchange for one shape of what clients get and remember.

    Attributes:
      task: the caller sets it before each run: JAX may trace again, when an earlier one reads other values.
      first_uplink: a client's state of the uplink, and of its optimizer if it keeps that, before its first exchange.
      trained: for each array of a message, the leaf of the sent model whose trained value it is, or None.
      nbytes: of a message as it travels, at most.
      size: the bytes of a client's results.
      has_noise: whether DP-SGD or the uplink protects the message.
      reveals_examples: under a guarantee of privacy, whether the message would void it.
    """

    def __init__(
        self, task: Task, options: dict[str, Any], shared: Shared, sent: Sent, memory: Tree, nodes: _marks.Nodes | None
    ):
        """Traces a client that gets `sent` and remembers `memory`; `shared` has the examples."""
        self.task, self._client_map, self._nodes = task, options["client_map"], nodes
        self._uplink = options.get("uplink") if task.compressed else None
        self.trained: list[int | None] = []
        zero = jnp.int32(0)
        client = Cohort(zero, zero, zero, zero, jnp.float32(1), state=memory)
        shared = _seen(with_a_row(shared), sent)
        with _purity.tracing(task):
            message, carry = jax.eval_shape(self._untrained, shared, client)
        self._message = _shares.apart(message)
        side = self._side()
        first = side.first_uplink(shared.params)
        if task.at_client.work.keeps_optimizer and task.question is None:
            first = _kept_optimizer.first(first, lambda: tree.zeros(carry))
        self.first_uplink = copied(_optimizer.strongly_typed(first))
        self.has_noise = bool(task.at_client.work.by_example or _optimizer.nodes(first, OwnNoise))
        self.size = tree.nbytes((message, self.first_uplink, memory))
        self.nbytes = tree.nbytes(self._travelling(side, shared, client))
        limits = _exchanges.around().limits
        self.reveals_examples = limits is not None and self._reveals_examples(shared, client, limits.noise)
        if not task.compressed and options.get("uplink") is not None and limits is None:
            state = jax.eval_shape(options["uplink"].init, jnp.zeros(2))
            OwnNoise.refuse_in(state, task.at_client.where, "some messages bypass the uplink", "give compressed=True")
        self.run = _cores.jit_round(functools.partial(_run, self._side, self._client_map))

    def _reveals_examples(self, shared: Shared, client: Cohort, noise: str | None) -> bool:
        """Whether the traced exchange lets a message depend on examples other than through noise of this label.

        Under local DP a memory may depend on them too. Under DP-SGD it must not, since a later message may read it.
        """
        by_example = self.task.at_client.work.by_example

        def exchanged(own: dict, memory: Tree, shared: Shared, client: Cohort) -> tuple[Tree, Tree]:
            side, state = self._side(), {"uplink": self.first_uplink, "memory": memory}
            shared, clients = shared._replace(**own), _stacked(client._replace(state=state))
            kept, _ = mapped(side, sending(side, Stacked()), lanes(1), shared, clients)
            return kept["message"], kept["remembered"]["memory"] if by_example else ()

        own = {name: getattr(shared, name) for name in ("examples", "extra")[: 1 + self.task.is_eager]}
        private, public = (own, client.state), shared._replace(**cast(Any, dict.fromkeys(own)))
        with _influence.labelling():
            traced = jax.make_jaxpr(exchanged)(*private, public, client._replace(state=()))
        examples, memory = (len(jax.tree.leaves(part)) for part in private)
        flags = [True] * examples + [not by_example] * memory + [False] * (len(traced.jaxpr.invars) - examples - memory)
        if any(_dependence.dependent(traced.jaxpr, flags, _influence.private_labels(traced.jaxpr, noise))):
            return True
        unclipped = {_influence.OUTSIDE_STEPS: True}
        return by_example and any(_dependence.dependent(traced.jaxpr, [False] * len(flags), unclipped))

    def _untrained(self, shared: Shared, client: Cohort) -> tuple[Tree, Tree]:
        """The message of a client that takes no step, and its carry."""
        work = self._work()
        carry = work.start(shared, client)
        (message, _), _ = work.finish(shared, client, carry)
        return _shares.joined(message), carry

    def _travelling(self, side: ClientSide, shared: Shared, client: Cohort) -> Tree:
        if self._uplink is None:
            return self._message
        client = client._replace(state={"uplink": self.first_uplink, "memory": client.state})
        return message_shapes(side, sending(side, Stacked()), shared, _stacked(client))

    def _side(self) -> ClientSide:
        """The clients as a round of `federated` has them."""
        where, compressed = self.task.at_client.where, self.task.compressed
        entries = compressed if isinstance(compressed, tuple) else None
        _at_server.check_compressed(where, entries, _shares.joined(self._message))

        def decode(message: Tree, shared: Shared) -> Tree:
            return self._changes(compress.decode(_shares.joined(message)), shared.params)

        side = ClientSide(self._work(), memory=lambda params: (), decode=decode, nodes=self._nodes)
        if self._uplink is None:
            return dataclasses.replace(side, nbytes=_at_server.nbytes)
        uplink = _at_server.uplink_of(where, entries, self._uplink)
        return dataclasses.replace(side, uplink=uplink, message=functools.partial(_at_server.with_model, self._message))

    def _work(self) -> ClientWork:
        """Keeps `(message, memory)`."""
        method = self.task.at_client
        if self.task.question is not None:
            return _answering(method, self.task.question)
        lasts, method = [], _at_client.in_phase(method, Phase(optimizer=self.task.optimizer))

        def up(first: Tree, last: Tree, context: Tree, client: Any) -> Tree:
            lasts.append(last)
            return last if method.up is None else method.up(first, last, context, client)

        def kept(result: Result, params: Tree) -> Tree:
            self.trained = _trained_leaves(result.message, lasts.pop(), params)
            return _shares.apart(self._changes(result.message, params)), result.memory

        return _at_client.client_work(method._replace(up=up), kept)

    def _changes(self, message: Tree, params: Tree) -> Tree:
        """Turns trained parameters into their changes, which an uplink compresses, and such changes back."""
        if self._uplink is None or self.task.question is not None:
            return message
        (leaves, structure), sent = jax.tree.flatten(message), jax.tree.leaves(params)
        changes = [x if i is None else (sent[i] - x).astype(x.dtype) for x, i in zip(leaves, self.trained, strict=True)]
        return jax.tree.unflatten(structure, changes)


def _run(
    side_of: Callable[[], ClientSide], client_map: ClientMap, shared: Shared, common: Sent, clients: Cohort
) -> Results:
    """Runs clients whose `state` has "uplink", "memory", and under "sent" what differs from client to client."""
    side = side_of()
    inner = sending(side, Stacked())

    def with_own(function: Callable) -> Callable:
        def called(shared: Shared, client: Cohort, *rest: Any) -> Tree:
            state = dict(client.state)
            own = zip(state.pop("sent"), (shared.params, shared.extra), strict=True)
            sent = Sent(*(for_all if x is None else x for x, for_all in own))
            return function(_seen(shared, sent), client._replace(state=state), *rest)

        return called

    def keeping_sums(function: Callable) -> Callable:
        def called(shared: Shared, client: Cohort, last: Tree) -> tuple[dict, tuple]:
            kept, added = function(shared, client, last)
            return kept | {"sums": added}, ()

        return with_own(called)

    assert inner.send is not None and inner.receive is not None
    work = inner._replace(start=with_own(inner.start), step=with_own(inner.step), send=with_own(inner.send))
    work = work._replace(finish=keeping_sums(inner.finish), receive=keeping_sums(inner.receive))
    kept, _ = mapped(side, work, client_map, shared._replace(params=common.params, extra=common.context), clients)
    return Results(kept["message"], kept["remembered"], kept["sums"], kept["bytes"], kept.get("answered"))


def as_sent(got: tuple[Tree, Tree], client: Any) -> tuple[Tree, Tree]:
    """The `begin` of clients that get a model and a context."""
    return got


def only(sent: Sent, stays: Sequence[bool]) -> Sent:
    """Some parts of what is sent, with None for the others."""
    return Sent(*(x if yes else None for x, yes in zip(sent, stays, strict=True)))


def _seen(shared: Shared, sent: Sent) -> Shared:
    """The inputs of a work of `build`, whose `got` is the model, or the model and the context."""
    return shared._replace(params=sent.params, extra=() if sent.context is None else _down.Delivered(tuple(sent)))


def _stacked(client: Cohort) -> Cohort:
    return jax.tree.map(lambda x: x[None], client)


def _answering(method: AtClient, question: Callable) -> ClientWork:
    """A work that only calls a function; its empty steps tell client maps how long each client takes."""

    def finish(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, dict]:
        seen = _at_client.client_of(method, shared, client, stream=0)
        memory = own_containers(client.state)
        message = question(shared.params, seen)
        if method.memory is not None:
            message, new = pair(method.where, "ask_clients", message, "(the message, the new memory)")
            memory = like_before(method.where, "ask_clients", "memory", new, memory)
        return (_shares.apart(jax.tree.map(jnp.asarray, message)), memory), {}

    return ClientWork(method.work.steps, lambda *_: (), lambda *_: (), _indices.on_demand(finish))


def _trained_leaves(message: Tree, last: Tree, params: Tree) -> list[int | None]:
    """For each array of a message that is one of `last`, the leaf of `params` with its path and shape."""
    places = {(path, x.shape): i for i, (path, x) in enumerate(tree.by_path(params).items())}
    of_last = {id(x): places.get((path, x.shape)) for path, x in tree.by_path(last).items()}
    return [of_last.get(id(x)) for x in jax.tree.leaves(message)]
