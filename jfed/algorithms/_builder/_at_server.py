"""Carries the message of a method of `build` through uplink and aggregation to the method's `update`.

Notation: C clients in the cohort.
"""

import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import compress, tree
from jfed._training import _optimizer
from jfed._training._influence import OwnNoise
from jfed._training._needs import check_mean
from jfed._training._summands import is_private
from jfed.algorithms._builder import _server_training, _shares
from jfed.algorithms._builder._at_client import Result, running, shapes
from jfed.algorithms._builder._forward import Forward
from jfed.algorithms._builder._phases import Phase, Trains
from jfed.algorithms._builder._returned import like_before, own_containers
from jfed.algorithms._round.round import WithMetrics
from jfed.algorithms._work import SENDS_MORE, by_part
from jfed.compress import _rounding
from jfed.core import ClientWork, Shared, Tree
from jfed.local import _terms
from jfed.statistics import is_running

_TRAINING = 2**31 - 2  # the stream of the server's key from which its training draws


class Stack(NamedTuple):
    """The messages of a round, one for each slot of the cohort.

    Attributes:
      messages: leaves [C, ...]; zeros where the weight is 0.
      ids: [C] int32, the clients. A slot without a message has an id past the last, so `tree.put` writes nothing for
        it.
      weights: [C] float; 0 for a slot that is empty, or whose client is absent or dropped.
    """

    messages: Tree
    ids: jax.Array
    weights: jax.Array

    def mean(self, entry: str | None = None, weights: jax.Array | None = None) -> Tree:
        """The weighted mean of the messages, or of one `entry` of them; `weights` [C] replace the stack's."""
        weights = self.weights if weights is None else weights
        fractions = tree.ratio(weights, jnp.sum(weights))
        parts = tree.wide(self.messages if entry is None else self.messages[entry])
        return jax.tree.map(lambda x: jnp.tensordot(fractions, x, 1, precision="highest"), parts)


class Server:
    """The server in one round, as `select` and `update` see it.

    Attributes:
      round: [] int32, rounds completed before this one.
      key: for whatever the method draws.
    """

    def __init__(self, method: "AtServer", given: dict[str, Any], params: Tree = None):
        """Is called by `build`.

        Args:
          method: its arguments that concern the server.
          given: the extra arguments of a server optimizer.
          params: the global model.
        """
        self._method, self._given, self._params, self._phases = method, given, params, 0
        self.round, self.key = given["round"], given["key"]
        self._log = _terms.Log()

    @property
    def reports(self) -> jax.Array:
        """The number of clients whose messages count, [] int32. User-level DP hides it, or gives the expected one."""
        options = self._method.options
        check_mean(self._method.where, options.get("summed_as"), options.get("normalise_by"))
        if "reports" not in self._given:
            raise ValueError(
                f"{self._method.where}(select): it reads server.reports, but `select` runs before any client has "
                "reported. Read server.reports in `update` instead."
            )
        return self._given["reports"]

    def train(
        self,
        params: Tree,
        examples: Tree = None,
        context: Tree = (),
        *,
        steps: jax.Array | int | None = None,
        epochs: int | None = None,
        loss: Callable[[Forward, Tree], Any] | None = None,
        optimizer: optax.GradientTransformation | None = None,
        trains: Trains | None = None,
        batch_size: int | None = None,
    ) -> Tree:
        """Trains at the server, with a new state of the optimizer, and without the clients' augmentation and noise.

        Args:
          params: the parameters to start from; with a `loss` they may be any tree.
          examples: leaves [E, ...], with or without labels. None suits a `loss` that makes inputs from `batch.key`.
          context: what `loss` gets.
          steps: the number of batches.
          epochs: passes over the examples, in place of `steps`; by default one.
          loss: `(batch, context) -> [B]`, as for a client; by default `batch.loss`, the loss of the work. The terms
            that it logs join the server's metrics.
          optimizer: by default that of the work.
          trains: `path -> bool`, whether a parameter is trained, such as `model.is_head`.
          batch_size: B; by default that of the work.

        Returns:
          The trained parameters.
        """
        self._phases += 1
        key = jax.random.fold_in(jax.random.fold_in(self.key, _TRAINING), self._phases)
        shared = Shared(self._params, examples, key, self.round, context)
        length = _server_training.Length(steps, epochs, batch_size)
        trained, terms = self._trained(shared, params, Phase(loss, optimizer, trains), length)
        self._log.add(terms)
        return trained

    def _trained(
        self, shared: Shared, params: Tree, phase: Phase, length: _server_training.Length
    ) -> tuple[Tree, _terms.Terms]:
        method = self._method
        return _server_training.trained(method.where, method.work, method.model, shared, params, phase, length)


class Updated(NamedTuple):
    """The state of the server within a round; it holds the model, since `params + (new - params)` would be rounded."""

    params: Tree
    state: Tree


class AtServer(NamedTuple):
    """The arguments of `build` that concern the message and the server, with the options of `federated`."""

    where: str
    state: Callable | None
    update: Callable | None
    stacked: bool
    compressed: tuple[str, ...] | None
    options: dict[str, Any]
    has_down: bool
    work: ClientWork
    model: Any


def packed(method: AtServer, result: Result, params: Tree) -> Tree:
    """The message as `federated` gets it; `params` has the shapes of the global model."""
    message = result.message
    if _shares.has_shares(message):
        _check_shares(method)
    if method.update is None:
        if compress.nodes(message):
            raise ValueError(
                f"{method.where}(update=None): `up` returns a compressed message, which the default server step cannot "
                "apply. Add a function `update`, which receives the mean message and returns the new model and state."
            )
        if result.sends_model and all(method.options.get(name) is None for name in ("server", "decode")):
            raise ValueError(
                f"{method.where}(up): it sends the trained model, but without `update` the server treats the mean "
                "message as an update and subtracts it from the global model. Send optax.tree.sub(first, last), or "
                "give an `update` that returns the mean as the new model."
            )
        message = like_before(method.where, "up", "model", message, params)
        if method.has_down or shapes(result.statistics) != shapes(running(params)):
            return message  # only `up` knows how the client's statistics relate to the global ones
        return _with_statistics(method.where, message, result.statistics, params)
    check_compressed(method.where, method.compressed, message)
    if not method.stacked:
        message = _with_statistics(method.where, message, result.statistics, params)
    return _shares.apart(message)


def decoded(method: AtServer, message: Tree, shared: Shared) -> Tree:
    """What the server adds up or stacks."""
    message = _shares.joined(message)
    if method.options.get("decode") is None:
        message = compress.decode(message)
    if (decode := method.options.get("decode")) is not None:
        message = decode(message, shared)
    if method.stacked:
        return message
    return jax.tree.map(
        lambda x: x if jnp.issubdtype(x.dtype, jnp.inexact) else tree.wide(x), _shares.weighted(message)
    )


def nbytes(message: Tree) -> jax.Array | None:
    """The bytes of a message with shares that is sent as it is."""
    return _shares.nbytes(_shares.joined(message)) if isinstance(message, _shares.Apart) else None


def uplink_of(
    where: str, compressed: tuple[str, ...] | None, given: optax.GradientTransformation
) -> optax.GradientTransformationExtraArgs:
    """The caller's uplink, which sees neither the weights of shares nor entries that are not `compressed`."""
    given = given if compressed is None else by_part(where, {"uplink": given}, *compressed)["uplink"]
    uplink = _optimizer.transform_of(where, "uplink", given)

    def init_fn(message: Tree) -> Tree:
        if not isinstance(message, _shares.Apart):
            return uplink.init(message)
        state = uplink.init(message.values)
        if compressed is None:
            OwnNoise.refuse_in(state, where, *SENDS_MORE)
        return state

    def update_fn(message: Tree, state: Tree, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        if not isinstance(message, _shares.Apart):
            return uplink.update(message, state, params, **extra_args)
        values, state = uplink.update(message.values, state, params.values, **extra_args)
        return message._replace(values=values), state

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def stacking() -> optax.GradientTransformationExtraArgs:
    """An aggregator that hands on all messages."""

    def update_fn(stack: Tree, state: Tree, params: Tree = None, **given: Any) -> tuple[Stack, Tree]:
        ids = jnp.where(given["weights"] > 0, given["ids"], jnp.iinfo(jnp.int32).max)
        return Stack(stack, ids, given["weights"]), state

    return optax.GradientTransformationExtraArgs(lambda message: (), update_fn)


def server_of(method: AtServer) -> optax.GradientTransformationExtraArgs:
    """The method's `update` as a server optimizer, which returns the new model in its state."""

    def update_fn(mean: Tree, held: Updated, params: Tree = None, **given: Any) -> tuple[Tree, Tree]:
        assert method.update is not None
        change = []
        if not method.stacked:
            change = _statistics_in(mean, params)
            mean = _shares.averaged(_map_statistics(tree.zeros, mean, params))
        server = Server(method, given, params)
        returned = method.update(mean, *own_containers((params, held.state)), server)
        if type(returned) is not tuple or len(returned) not in (2, 3):
            raise ValueError(
                f"{method.where}(update): it must return a pair (the new model, the new state), or a triple (the new "
                "model, the new state, a dict of metrics)."
            )
        after = like_before(method.where, "update", "model", returned[0], params)
        state = like_before(method.where, "update", "state", returned[1], held.state)
        if change:
            changes = iter(change)
            moved = _map_statistics(lambda old: optax.tree.sub(old, next(changes)), params, params)
            after = optax.tree.cast_like(tree.with_running(after, moved), params)
        metrics = server._log.means() | (_numbers(method.where, returned[2]) if len(returned) == 3 else {})
        if len(returned) == 3 or metrics:
            return tree.zeros(params), WithMetrics(Updated(after, state), metrics)
        return tree.zeros(params), Updated(after, state)

    return optax.GradientTransformationExtraArgs(lambda params: first_state(method, params), update_fn)


def _numbers(where: str, metrics: Any) -> dict[str, jax.Array]:
    """The metrics of `update` as floats."""
    if not isinstance(metrics, dict) or not all(isinstance(n, str) and jnp.isscalar(x) for n, x in metrics.items()):
        raise ValueError(
            f"{where}(update): its third result, the metrics, has the shapes {shapes(metrics)}. Return a dict with one "
            f"number for each name, such as {{'rate': rate}}."
        )
    return {name: jnp.asarray(x, float) for name, x in metrics.items()}


def first_state(method: AtServer, params: Tree) -> Tree:
    """The state of a method's server before the first round."""
    return () if method.state is None else method.state(params)


def state_in(method: AtServer, held: Tree) -> Tree:
    """The method's own state in that of the server optimizer, within a round or before the first."""
    if method.update is None:
        return ()
    return held.state if isinstance(held, Updated) else held


def with_model(message: Tree, params: Tree) -> Tree:
    """Makes the `params` of an uplink from a message's shapes: the global model in each part like it, else zeros."""

    def is_like_model(node: Tree) -> bool:
        has_structure = jax.tree.structure(node) == jax.tree.structure(params)  # type: ignore[operator]
        return has_structure and tree.described(node) == tree.described(params)

    return jax.tree.map(lambda x: params if is_like_model(x) else tree.zeros(x), message, is_leaf=is_like_model)


def check_compressed(where: str, compressed: tuple[str, ...] | None, message: Tree) -> None:
    """Refuses entries to compress that a message does not have."""
    entries = list(message) if isinstance(message, dict) else []
    if missing := [name for name in compressed or () if name not in entries]:
        raise ValueError(
            f"{where}(compressed={list(compressed or ())}): the message has no entry {missing[0]!r}. Make clients "
            "send a dict, and list only keys of that dict in `compressed`."
        )


def _check_shares(method: AtServer) -> None:
    where, options = method.where, method.options
    if method.update is None:
        raise ValueError(
            f"{where}(update=None): the message of `up` contains a Share, which the default server step cannot apply. "
            "Add a function `update`, which receives the mean message and returns the new model and state."
        )
    if options.get("aggregator") is not None:
        raise ValueError(
            f"{where}(aggregator=...): clients send different subsets of the values, but a robust aggregator compares "
            "whole messages, and so does an attack on messages. Leave out the aggregator or the attack."
        )
    if getattr(options.get("summed_as"), "normalise_by", None) is not None and not is_private(options["summed_as"]):
        raise ValueError(
            f"{where}(summed_as=...): the server divides each value by the total weight of the clients that sent it, a "
            "divisor that noise can make 0 or negative. Use another method, such as fedavg."
        )


# Running statistics are averaged, whatever a method does to weights: extrapolated variances could be negative.


def _is_part(node: Any) -> bool:
    return is_running(node) or _shares.is_share(node)


def _are_statistics(node: Any, params: Tree) -> bool:
    return is_running(node) and shapes(node) in shapes(running(params))


def _map_statistics(function: Callable[[Tree], Tree], message: Tree, params: Tree) -> Tree:
    """Changes the nodes of a message, outside its shares, that are like running statistics of the model."""
    return _rounding.mapped(lambda x: function(x) if _are_statistics(x, params) else x, message, is_leaf=_is_part)


def _statistics_in(message: Tree, params: Tree) -> list:
    return [node for node in jax.tree.leaves(message, is_leaf=_is_part) if _are_statistics(node, params)]


def _with_statistics(where: str, message: Tree, change: list, params: Tree) -> Tree:
    """Writes the change of the client's statistics into each tree of the model's shape that a message holds."""
    held, wanted = shapes(_statistics_in(message, params)), shapes(running(params))
    if not held:
        return message
    if shapes(change) != wanted:
        raise ValueError(
            f"{where}(begin): the parameters that it returns do not have the running statistics (BatchNorm) of exactly "
            "one model, so `build` cannot tell which to average. Send the statistics in a Share, or leave out `update`."
        )
    if held != wanted * (len(held) // len(wanted)):
        raise ValueError(
            f"{where}(up): the message contains only some of the model's running statistics (BatchNorm). Send all of "
            "the statistics, or wrap those that you send in a Share."
        )
    changes = itertools.cycle(change)
    return _map_statistics(lambda node: optax.tree.cast_like(next(changes), node), message, params)
