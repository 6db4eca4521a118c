"""Downlink compression with error feedback: the server sends compressed changes of the model.

Notation: N clients, C clients in a cohort; t the round.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import compress, tree
from jfed._base import _tangents, _validate
from jfed._programs import _nan
from jfed._training import _declaration, _exchanges, _keys, _needs, _traffic
from jfed.algorithms._declaring import declared
from jfed.algorithms.federated import FederatedState
from jfed.compress._scheduled import has_empty_slots
from jfed.compress.drawn import sender_for
from jfed.compress.feedback import EF21State
from jfed.compress.words import link_of
from jfed.core import Algorithm, Cohort, Tree


class DownlinkState(NamedTuple):
    """State of a method whose server sends compressed changes."""

    model: FederatedState  # of the method; its params are the server's
    sender: EF21State  # its `known` is the model as clients have it
    held: jax.Array  # [N] int32, rounds whose changes a client has been sent; -1 before its first


def compressed_downlink(
    algorithm: Algorithm,
    compressor: optax.GradientTransformation | str,
    *,
    num_clients: int,
    whole: optax.GradientTransformation | None = None,
    refuse: bool = True,
) -> Algorithm:
    """Compresses what the server sends: C(w - known), the change since the model that clients know.

    What was left out of a change is part of the next: `known` follows the server's model as `compress.ef21` follows
    a gradient. Clients train from `known`, and the server applies what comes back to its own model. With `ternary` both
    ways this is Sattler et al. 2019 (arXiv:1903.02891, Algorithm 2). Changes are those of the whole model, except
    the frozen arrays of the LoRA methods and of `fine_tune`. A round of `in_python` sends the `params` of each exchange
    in this way, and its context as it is; a trained model comes back as the server's model plus the client's change.

    A client that stayed away for some rounds is sent all the changes it missed or, where that is less, and the first
    time, the model; that is what `"traffic"` counts (their section V-D).

    Guarantees:
      * With a compressor that leaves nothing out it is the method itself, up to rounding.
      * A client whose id is not below `num_clients` is dropped.

    A method without a server, such as `local_only`, is sent nothing and trains as it does alone, with a warning.

    Any other state of `algorithm` must be a `FederatedState`. `compressor` is a contraction of `jfed.compress`, such
    as `quantize(8, rounding="nearest")`; others are refused unless `refuse=False`. The whole model is sent
    uncompressed, or by `whole`, which must leave nothing out, such as `compress.nonzeros` for a pruned model.
    """
    _validate.at_least_one("compressed_downlink", "num_clients", num_clients, "it is the number of clients")
    follow = compress.ef21(link_of("compressed_downlink", "compressor", compressor, contraction=True), refuse=refuse)
    declaration = _declaration.of(algorithm)
    if declaration.in_python:
        return _by_exchange(algorithm, follow, whole)

    def init_fn(params: Tree) -> DownlinkState:
        model = algorithm.init(params)
        if not isinstance(model, FederatedState):
            raise ValueError(
                f"compressed_downlink(algorithm): this method has its own type of state, {type(model).__name__}, but a "
                "compressed downlink needs the FederatedState that methods such as fedavg have. Leave the downlink out."
            )
        _needs.warn_of_downlink(declaration)
        sender = follow.init(model.params)._replace(known=jax.tree.map(jnp.copy, model.params))
        return DownlinkState(model, sender, jnp.full(num_clients, -1, jnp.int32))

    def changing(w: Tree, like: Tree = None) -> Tree:
        """The model, or a tree like it, with None for the arrays that the method never has to send."""
        if declaration.changing is None:
            return w if like is None else like
        sent = {id(x) for x in jax.tree.leaves(declaration.changing(w))}
        return jax.tree.map(lambda x, own: own if id(x) in sent else None, w, w if like is None else like)

    def followed(w: Tree, sender: EF21State, t: jax.Array, key: jax.Array) -> EF21State:
        if declaration.changing is None or jax.tree.leaves(sender.compressor):  # whose state is one for each array
            return _changes(follow, w, sender, t, key)[1]
        part = changing(w)
        _, after = _changes(follow, part, follow.init(part)._replace(known=changing(w, sender.known)), t, key)
        exact = jax.tree.map(lambda x, known: x.astype(known.dtype), w, sender.known)
        return sender._replace(known=tree.merged(after.known, exact))

    def round_fn(state: DownlinkState, cohort: Cohort, key: jax.Array) -> tuple[DownlinkState, dict]:
        if not declaration.has_server:
            model, metrics = algorithm.round(state.model, cohort, key)
            return state._replace(model=model), metrics
        w, t = state.model.params, state.model.round
        sender = followed(w, state.sender, t, key)
        sender = sender._replace(known=tree.with_running(sender.known, w))
        in_range = cohort.ids < num_clients
        cohort = cohort._replace(weight=_nan.where(in_range | (cohort.weight == 0), cohort.weight, jnp.nan))
        model, metrics = algorithm.round(state.model._replace(known=sender.known), cohort, key)
        _validate.no_auction("compressed_downlink", metrics)
        row = jnp.where(cohort.size > 0, cohort.ids, num_clients)
        after = DownlinkState(model._replace(known=()), sender, tree.put(state.held, row, jnp.full_like(row, t + 1)))
        return after, metrics

    def bytes_down(now: _traffic.Round) -> jax.Array:
        state, cohort = now.before, now.cohort
        change, model_bytes = _nbytes(follow, whole, changing(state.model.params))
        t, model_bytes = state.model.round, tree.number_of_bytes(model_bytes)
        held = jnp.where(cohort.ids < num_clients, tree.take(state.held, cohort.ids), -1)
        missed = tree.bytes_of_changes(t + 1 - held, change, model_bytes)
        if declaration.changing is None and (latest := _nbytes_of_kept(follow, state)) is not None:
            earlier = tree.bytes_of_changes(t - held, change, model_bytes)
            missed = jnp.minimum(missed, earlier + latest.astype(earlier.dtype))
        return jnp.where(cohort.size > 0, jnp.where(held >= 0, missed, model_bytes), 0)

    personal = algorithm.personal
    method = _declaration.wrapped(
        algorithm,
        init=init_fn,
        round=round_fn,
        params=lambda state: algorithm.params(state.model),
        # A client merges what is its own with what it knows.
        personal=personal and (lambda state, i: personal(state.model._replace(params=state.sender.known), i)),
    )
    if not declaration.has_server:
        return method
    return declared(method, _traffic.Message("the changes of the model", down=bytes_down))


def _changes(
    follow: optax.GradientTransformationExtraArgs, w: Tree, sender: EF21State, t: jax.Array, key: jax.Array
) -> tuple[Tree, EF21State]:
    """The message of a round, and the sender's state after it."""
    drawn = jax.random.fold_in(key, _keys.DOWNLINK)
    return follow.update(w, sender, w, key=drawn, round=t, **sender_for(sender, 0, drawn))


def _nbytes(
    follow: optax.GradientTransformationExtraArgs, whole: optax.GradientTransformation | None, w: Tree
) -> tuple[int, int]:
    """The bytes of one change of a tree, and those of the whole tree."""
    message = jax.eval_shape(lambda w: _changes(follow, w, follow.init(w), jnp.int32(0), jax.random.key(0))[0], w)
    as_whole = w if whole is None else jax.eval_shape(lambda w: whole.update(w, whole.init(w), w)[0], w)
    return compress.nbytes(message), compress.nbytes(as_whole)


def _nbytes_of_kept(follow: optax.GradientTransformationExtraArgs, state: DownlinkState) -> jax.Array | None:
    """The bytes of this round's change if its sparsity varies; earlier changes count with their bound."""

    def message() -> Tree:
        params, sender = _tangents.constant((state.model.params, state.sender))  # bytes have no derivative
        return _changes(follow, params, sender, state.model.round, jax.random.key(0))[0]

    return compress.sent_nbytes(message()) if has_empty_slots(jax.eval_shape(message)) else None


def _by_exchange(
    algorithm: Algorithm, follow: optax.GradientTransformationExtraArgs, whole: optax.GradientTransformation | None
) -> Algorithm:
    """The same for a round in Python, which keeps the senders' states itself."""

    @jax.jit
    def init_fn(w: Tree) -> EF21State:
        sender = follow.init(w)
        return sender._replace(known=jax.tree.map(lambda x, known: x.astype(known.dtype), w, sender.known))

    @jax.jit
    def update_fn(w: Tree, sender: EF21State, t: jax.Array, key: jax.Array) -> EF21State:
        _, after = _changes(follow, w, sender, t, key)
        return after._replace(known=tree.with_running(after.known, w))

    sizes: dict[str, tuple[int, int]] = {}

    def nbytes(w: Tree) -> tuple[int, int]:
        kind = str(tree.described(w))
        if kind not in sizes:
            sizes[kind] = _nbytes(follow, whole, w)
        return sizes[kind]

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        with _exchanges.under(downlink=_exchanges.Downlink(init_fn, update_fn, nbytes)):
            return algorithm.round(state, cohort, key)

    return _declaration.wrapped(algorithm, round=round_fn)
