"""The side of one client in a federated round: it trains, and makes, compresses and checks its message.

The `state` of a client holds that of its "uplink", the method's "memory", and what the combination has prepared. A node
adds its "secret", from which noise at clients draws.

Notation: N clients in the population, C in the cohort.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import _reverse, compress, tree
from jfed._base import _marks
from jfed._host import _machine
from jfed._host._xla_cpu import computed_once
from jfed._programs import _executables, _nan
from jfed._training import _keys, _optimizer, _secrets, _stepping
from jfed._training._influence import OwnNoise, as_arrived, as_trained, outside_steps
from jfed.algorithms import _kept_optimizer, _summing
from jfed.compress import _rounding
from jfed.compress._scheduled import has_empty_slots
from jfed.compress.drawn import sender_for
from jfed.core import ClientMap, ClientWork, Cohort, Shared, Tree
from jfed.local import _terms

if TYPE_CHECKING:
    from jfed.algorithms._round.combination import Combination


@dataclasses.dataclass(frozen=True, eq=False)
class ClientSide:
    """What every client of a method does; `federated` documents the fields."""

    work: ClientWork
    uplink: optax.GradientTransformationExtraArgs | None = None
    num_clients: int | None = None
    memory: Callable[[Tree], Tree] | None = None
    message: Callable[[Tree], Tree] = lambda params: params
    decode: Callable[[Tree, Shared], Tree] = lambda message, shared: message
    nbytes: Callable[[Tree], jax.Array | None] | None = None
    has_default_map: bool = False  # another may give the steps axes of its own
    nodes: _marks.Nodes | None = None  # if clients are on other machines

    def first_uplink(self, params: Tree) -> Tree:
        """The state of one client's uplink before its first round."""
        return optax.EmptyState() if self.uplink is None else self.uplink.init(self.message(params))

    def decoded(self, message: Tree, shared: Shared) -> Tree:
        """The floating arrays that a message stands for."""
        return self.decode(message if self.uplink is None else compress.decode(message), shared)

    def decoded_model(self, shared: Shared) -> Tree:
        """A tree like those arrays, in the dtypes of the model."""
        return self.decode(self.message(shared.params), shared)

    def nbytes_by_values(self, message: Tree) -> jax.Array | None:
        """The bytes of a message, [], if its shapes do not tell them."""
        declared = None if self.nbytes is None else self.nbytes(message)
        return compress.sent_nbytes(message) if declared is None and has_empty_slots(message) else declared

    def blank(self, shared: Shared) -> Tree:
        """What the uplink makes of an update of zeros, which the server can compute itself."""
        if self.uplink is None:
            return ()
        like, first = self.message(shared.params), self.first_uplink(shared.params)
        sender = sender_for(first, 0, shared.key)
        return self.uplink.update(tree.zeros(like), first, like, key=shared.key, round=shared.round, **sender)[0]


class ReadByServer(NamedTuple):
    """The first memory of a client, in a method whose server reads what is remembered of clients.

    If clients are on machines of their own, their memory then travels, and stays at the server.
    """

    first: Callable[[Tree], Tree]

    def __call__(self, params: Tree) -> Tree:
        """Makes the memory."""
        return self.first(params)


class TrackedByServer(NamedTuple):
    """The first memory of a client, in a method whose server keeps the mean of all memories from their messages.

    If a summation shortens a message, the memory changes by the same share.
    """

    first: Callable[[Tree], Tree]

    def __call__(self, params: Tree) -> Tree:
        """Makes the memory."""
        return self.first(params)


class Sent(NamedTuple):
    """A client's message, and what the server has to know beside it."""

    message: Tree
    trained: dict  # sums over its examples
    finite: jax.Array  # [] bool, whether all that it computed is


class Received(NamedTuple):
    """One client's message, as a combination gets it."""

    message: Tree  # as the uplink has made it
    decoded: Tree  # the arrays that it stands for
    weight: jax.Array  # []
    weighted: Tree  # those arrays times the weight
    reports: jax.Array  # [] bool; False if the client is absent, or dropped because something is not finite

    def if_reported(self, value: Tree) -> Tree:
        """The value if the client reports, and else zeros."""
        return or_zeros(self.reports, value)


class Trained(NamedTuple):
    """The clients of a round after their work.

    Attributes:
      shared: what all of them were sent.
      clients: leaves [C, ...], with their states from before the round.
      kept: leaves [C, ...]: "remembered", "bytes", and what the combination keeps of each.
      added: sums over them: "weight", "reports", "dropped", "trained", and what the combination adds.
      message: the shapes of what the uplink makes of one update.
      by_example: whether they have taken steps of DP-SGD.
    """

    shared: Shared
    clients: Cohort
    kept: dict
    added: dict
    message: Tree
    by_example: bool = False

    def of_round(self) -> dict[str, Any]:
        """The extra arguments of every transform at the server."""
        return {"key": jax.random.fold_in(self.shared.key, _keys.SERVER), "round": self.shared.round}

    def totals(self) -> dict[str, jax.Array]:
        """The extra arguments of a server optimizer from which nothing is hidden."""
        return {"value": self._loss(), "reports": self.added["reports"], "weight": self.added["weight"]}

    def metrics(self) -> dict:
        """The metrics of their training."""
        added, ids, steps = self.added, self.clients.ids, self.clients.steps
        metrics = {"loss": self._loss(), "reports": added["reports"], "dropped": added["dropped"]}
        if self.by_example:
            metrics["private_steps"] = {"ids": ids, "steps": steps}
        if "terms" in added["trained"]:
            metrics["terms"] = _terms.means(added["trained"]["terms"])
        if "answered" not in self.kept:
            return metrics | {"steps": jnp.sum(steps)}
        # By nodes. The traffic must not depend on it, since a clock reads that before the round.
        return metrics | {"answered": self.kept["answered"], "steps": jnp.sum(steps * self.kept["answered"])}

    def _loss(self) -> jax.Array:
        total, examples = self.added["trained"]["loss"], self.added["trained"]["examples"]
        return _nan.where(examples > 0, tree.ratio(total, examples), jnp.nan)


def first_states(side: ClientSide, params: Tree, shared_with: Callable[[Cohort], Shared]) -> dict:
    """The "uplink" and "memory" of all clients before the first round, leaves [N, ...].

    Args:
      side: of the clients.
      params: the initial model.
      shared_with: makes what some clients would be sent. It is only traced, for the shapes of kept optimizers.

    Returns:
      Both by name.
    """
    if any(jnp.result_type(x).itemsize < 4 for x in jax.tree.leaves(side.message(params))):  # frozen ones are not sent
        _optimizer.check_precision(params)
    memory = () if side.memory is None else _executables.as_one_program(side.memory, params)
    uplink = side.first_uplink(params)

    def first_carry() -> Tree:
        zero = jnp.int32(0)
        client = Cohort(zero, zero, zero, zero, jnp.ones(()), state=_optimizer.strongly_typed(memory))
        return side.work.start(shared_with(jax.tree.map(lambda x: x[None], client)), client)

    if side.work.keeps_optimizer:
        uplink = _kept_optimizer.first(uplink, first_carry)
    one = {"uplink": uplink, "memory": memory}
    if jax.tree.leaves(one) and side.num_clients is None:
        keeper = "keep_optimizer=True" if side.work.keeps_optimizer else "the uplink"
        keeper = "this method" if jax.tree.leaves(memory) else keeper
        raise ValueError(
            f"federated(num_clients=None): {keeper} keeps a state for each client. To allocate these states, pass "
            "num_clients, the number of clients in the population."
        )
    for_all = functools.partial(jax.tree.map, lambda x: jnp.broadcast_to(x, (side.num_clients, *jnp.shape(x))))
    return _executables.as_one_program(for_all, _optimizer.strongly_typed(one))


def trained(
    side: ClientSide, combination: "Combination", client_map: ClientMap, shared: Shared, clients: Cohort
) -> Trained:
    """Lets the clients of a round train, and gives their messages to a combination."""
    arrived = as_arrived(clients._replace(examples=shared.examples))
    shared, clients = shared._replace(examples=arrived.examples), arrived._replace(examples=())
    work = sending(side, combination)
    kept, added = mapped(side, work, client_map, shared, clients)
    nbytes = kept.get("bytes")  # which a clock also reads of a round that it discards
    kept, added = as_trained((kept, added), shared.key)
    message = message_shapes(side, work, shared, clients)
    return Trained(shared, clients, kept | {"bytes": nbytes}, added, message, work.by_example)


def sending(side: ClientSide, combination: "Combination") -> ClientWork:
    """The work of a side, whose `finish` also compresses and checks the client's message, and gives it to `add`.

    Make it in each trace of a round, whose values `side.work` may close over.
    """
    work = side.work

    def start(shared: Shared, client: Cohort) -> Tree:
        carry = work.start(*_inputs(work, outside_steps(work, shared), client))
        return _kept_optimizer.resumed(carry, client.state["uplink"])

    def finish(shared: Shared, client: Cohort, carry: Tree) -> tuple[dict, dict]:
        sent, memory = _send(side, shared, client, carry)
        client, memory = _following_message(side, combination, sent.message, shared, client, memory)
        kept, added = _receive(side, combination, shared, client, sent)
        return kept | {"remembered": tree.select(added["reports"] > 0, memory, kept["remembered"])}, added

    def step(shared: Shared, client: Cohort, carry: Tree, t: jax.Array) -> Tree:
        return work.step(*_inputs(work, shared, client), carry, t)

    apart = not isinstance(side.memory, ReadByServer)
    return ClientWork(
        work.steps,
        # Client maps trace these several times; behind `jit` the work itself is traced once.
        start=jax.jit(start, inline=jax.Inline.JAX_EARLY),
        step=jax.jit(step, inline=jax.Inline.JAX_EARLY),
        finish=jax.jit(finish, inline=jax.Inline.JAX_EARLY),
        send=(lambda shared, client, carry: _send(side, shared, client, carry)[0]) if apart else None,
        receive=functools.partial(_receive, side, combination) if apart else None,
        by_example=work.by_example,
        nodes=side.nodes,
    )


def mapped(
    side: ClientSide, work: ClientWork, client_map: ClientMap, shared: Shared, clients: Cohort
) -> tuple[dict, dict]:
    """Runs a work of `sending`, with the terms that its loss logs; DP-SGD's noise would not cover those."""
    client_map = _stepping.client_map(client_map)

    def train(shared: Shared) -> tuple[dict, dict]:
        if side.has_default_map and _is_traced_first():
            client = first_of(clients)
            jax.eval_shape(work.step, shared, client, jax.eval_shape(work.start, shared, client), 0)
        return _reverse.call(lambda: client_map(work, shared, clients))

    if side.work.by_example:
        return train(shared)
    return _terms.logged(train, shared)


def message_shapes(side: ClientSide, work: ClientWork, shared: Shared, clients: Cohort) -> Tree:
    """The shapes of the message that a client sends; `work` is that of `sending`."""
    shared = with_a_row(shared)
    return jax.eval_shape(lambda s, c: _send(side, s, c, work.start(s, c))[0].message, shared, first_of(clients))


def with_a_row(shared: Shared) -> Shared:
    """To trace a work by: a server of nodes has no examples, and some works read them as they start or finish."""
    rows = jax.tree.map(lambda x: x if len(x) else jnp.zeros((1, *x.shape[1:]), x.dtype), shared.examples)
    return shared._replace(examples=rows)


def first_of(clients: Cohort) -> Cohort:
    """The shapes of one client."""
    return jax.eval_shape(lambda clients: tree.take(clients, jnp.int32(0)), clients)


def for_work(client: Cohort) -> Cohort:
    """Clients as their work sees them: with the method's memory alone."""
    return client._replace(state=client.state["memory"])


def or_zeros(condition: jax.Array, value: Any) -> Any:
    """A tree if a condition holds, and else zeros like it."""
    return tree.select(condition, value, jax.tree.map(jnp.zeros_like, value))


def check_not_cut(where: str, name: str, new: Tree, old: Tree) -> None:
    """Refuses floats that replace the integers of a state, whose dtypes never change.

    Args:
      where: the method and its function.
      name: of the state.
      new: what the function has returned.
      old: the state before.

    Returns:
      Nothing.
    """
    before = tree.by_path(old)
    for path, x in tree.by_path(new).items():
        is_whole = path in before and jnp.issubdtype(jax.typeof(before[path]).dtype, jnp.integer)
        if is_whole and jnp.issubdtype(jax.typeof(x).dtype, jnp.floating):
            raise ValueError(
                f"{where}: the {name} has an integer dtype{f' at {path!r}' if path else ''} but is updated with "
                "floats, whose fractions would be cut off. Initialise the value as a float, such as 0.0, or return "
                "integers."
            )


def _is_traced_first() -> bool:
    """Whether to trace a step before the default client map does, so that a mistake in the loss has a short traceback.

    On one CPU device that map reuses the trace, unless it has several lanes.
    """
    is_eager = _stepping.is_on() or jax.config.jax_disable_jit
    return jax.device_count() == 1 and not _machine.on_accelerator() and not is_eager


def _inputs(work: ClientWork, shared: Shared, client: Cohort) -> tuple[Shared, Cohort]:
    """What a work is given. At a node, DP-SGD draws its batches and its noise from the node's secret."""
    if work.by_example and "secret" in client.state:
        shared = _secrets.deployed(shared, client.state["secret"])
    return shared, for_work(client)


def _send(side: ClientSide, shared: Shared, client: Cohort, carry: Tree) -> tuple[Sent, dict]:
    """Makes a client's message, and its states after the round."""
    before = {name: client.state[name] for name in ("uplink", "memory")}
    update, trained = side.work.finish(*_inputs(side.work, outside_steps(side.work, shared), client), carry)
    update, memory = (update, before["memory"]) if side.memory is None else update
    message, uplink = _compressed(side, update, _kept_optimizer.uplink_of(before["uplink"]), shared, client)
    if "secret" in client.state:  # no noise covers the loss, so the node keeps it
        trained = tree.zeros(trained)
    after = {"uplink": _kept_optimizer.stored(before["uplink"], uplink, carry), "memory": memory}
    check_not_cut("federated", "client state", after, before)
    if _optimizer.nodes(uplink, OwnNoise):  # its message is always finite, and a missing one would tell of the examples
        memory = tree.select(tree.all_finite(memory), memory, before["memory"])
        return Sent(message, trained, jnp.asarray(True)), after | {"memory": memory}
    # A message that is not finite is not finite weighted either; without an uplink the update is the message.
    finite = tree.all_finite(after if side.uplink is None else (update, after))
    return Sent(message, trained, finite), after


def _compressed(side: ClientSide, update: Tree, state: Tree, shared: Shared, client: Cohort) -> tuple[Tree, Tree]:
    """Passes an update through the uplink, which draws from the client's own key; returns its message and state."""
    # Also without an uplink, since nodes and their server compare the operations of a client, across releases.
    key = jax.random.fold_in(jax.random.fold_in(shared.key, _keys.UPLINK), client.ids)
    state, like = _keys.with_own_keys(state, key), side.message(shared.params)
    has_secret = "secret" in client.state
    extra_args = {"key": key, "round": shared.round} | sender_for(state, client.ids, shared.key)
    if has_secret:
        state = _secrets.lent(state, jax.random.fold_in(client.state["secret"], _keys.OWN_NOISE))
    message = update
    if side.uplink is not None:
        structure = jax.tree.structure(state)
        message, state = side.uplink.update(update, state, like, **extra_args)
        message = _rounding.refusing_if_lost(message, update)
        if jax.tree.structure(state) != structure:  # type: ignore[operator]
            raise ValueError(
                "federated(uplink=...): a transform in the uplink changes the structure of its state, which happens if "
                "it comes after a compressor. Put the compressor last in the chain."
            )
    return message, _secrets.taken_back(state) if has_secret else state


def _following_message(
    side: ClientSide, combination: "Combination", message: Tree, shared: Shared, client: Cohort, after: dict
) -> tuple[Cohort, dict]:
    """Lets the states whose sum the server keeps follow a message that the combination shortens."""
    tracked = ["memory"] * isinstance(side.memory, TrackedByServer)
    tracked += ["uplink"] * bool(_optimizer.nodes(after["uplink"], _optimizer.SummedByServer))
    if not tracked:
        return client, after
    factor, client = combination.shortened(side, message, shared, client)
    if factor is None:
        return client, after
    return client, after | {name: _summing.following(factor, client.state[name], after[name]) for name in tracked}


def _receive(
    side: ClientSide, combination: "Combination", shared: Shared, client: Cohort, sent: Sent
) -> tuple[dict, dict]:
    """Returns what the server keeps of a message, and what it adds to the round's sums.

    Both are zeros if the client is absent, or dropped because something is not finite. The client's memory is that from
    before the round.
    """
    before = {name: client.state[name] for name in ("uplink", "memory")}
    decoded = side.decoded(sent.message, shared)
    weighted = jax.tree.map(lambda m: client.weight * m, decoded)
    sound = sent.finite & tree.all_finite(weighted) & jnp.isfinite(client.weight) & (client.weight >= 0)
    if jax.tree.leaves(before) and side.num_clients is not None:
        sound &= client.ids < side.num_clients
    # Else XLA repeats the checks of all leaves in the kernel of each, which takes long to compile for deep models.
    reports = computed_once((sound & (client.weight > 0)).astype(jnp.uint8)) > 0

    received = Received(sent.message, decoded, client.weight, weighted, reports)
    kept, added = combination.add(side, received, shared, client)
    kept |= {"remembered": before, "bytes": side.nbytes_by_values(sent.message)}
    added |= {
        "weight": or_zeros(reports, client.weight),
        "trained": or_zeros(reports & tree.all_finite({**sent.trained, "terms": None}), sent.trained),
        "reports": reports.astype(jnp.int32),
        "dropped": (~sound & (client.weight != 0)).astype(jnp.int32),
    }
    return kept, added
