"""State and steps of a parameter server, shared by the simulation and the real server.

The server keeps one copy of every version of the model that some worker uses, in a table of n rows. A worker that has
just sent a gradient uses none, so at most n - 1 rows are in use, and one, `row`, is free for the latest model. To
fetch, a worker only notes that row. `stored` writes the latest model to it at the start of the next event, before the
table is read: a program that writes first and then only reads can write in place, while another order makes XLA copy
all n models at every gradient.

Notation: n workers, K gradients to a step of the server.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import mesh, tree
from jfed._base import _running, _validate
from jfed._training import _keys, _optimizer
from jfed.core import Tree
from jfed.parallel.pipeline.weights import read, written
from jfed.parallel.replicated import _losses


class Server(NamedTuple):
    """State of a parameter server with n workers."""

    params: Tree  # the latest model
    copies: Tree  # leaves [n, ...], the models that workers use
    row: jax.Array  # [] int32, the row of `copies` for the latest model
    held: jax.Array  # [n] int32, the row of each worker's model; n while it waits
    fetched_at: jax.Array  # [n] int32, steps of the server before each worker fetched
    steps: jax.Array  # [] int32
    optimizer: Tree  # its state, of the params
    correction: Tree  # its state
    waiting: Tree  # (gradients, losses), sums since the last step; () if K = 1
    count: jax.Array  # [] int32, the number of gradients in them


class Parts(NamedTuple):
    """The transforms by which a server steps."""

    optimizer: optax.GradientTransformationExtraArgs
    correction: optax.GradientTransformationExtraArgs
    buffer: int  # K


def parts_of(
    where: str,
    optimizer: optax.GradientTransformation,
    correction: optax.GradientTransformation | None,
    buffer: int,
) -> Parts:
    """Checks the transforms of a server."""
    _validate.at_least_one(where, "buffer", buffer, "use 1 to update the model after every gradient")
    correction = optax.identity() if correction is None else correction
    if not isinstance(correction, optax.GradientTransformation):
        raise ValueError(
            f"{where}(correction={correction!r}): it must be an optax transform that corrects stale gradients. Give "
            "one such as scale_by_age(), or None for no correction."
        )
    return Parts(
        _running.beside_statistics(_optimizer.transform_of(where, "optimizer", optimizer)),
        optax.with_extra_args_support(correction),
        buffer,
    )


def check_bound(where: str, bound: int | None) -> None:
    """Raises a `ValueError` unless `bound` is None or a whole number of at least 0."""
    if bound is not None:
        _validate.whole_number(where, "bound", bound, "use 0 for synchronous training, or None for unbounded staleness")


def start(parts: Parts, params: Tree, workers: int) -> Server:
    """A server whose workers all hold `params`."""
    params = mesh.onto(params, None)  # no weak types, so that the first round has the types of later ones

    def zeros(*shape):
        return jnp.zeros(shape, jnp.int32)  # each of its own, so that a state can be donated

    return Server(
        params=jax.tree.map(jnp.copy, params),
        copies=jax.tree.map(lambda x: jnp.broadcast_to(x, (workers, *x.shape)), params),
        row=zeros(),
        held=zeros(workers),
        fetched_at=zeros(workers),
        steps=zeros(),
        optimizer=mesh.onto(parts.optimizer.init(params), None),
        correction=mesh.onto(parts.correction.init(params), None),
        waiting=() if parts.buffer == 1 else (tree.wide(tree.zeros(params)), jnp.zeros(())),
        count=zeros(),
    )


def stored(server: Server) -> Server:
    """Writes the latest model to its row, from which workers read it; must come first in a program."""
    return server._replace(copies=written(server.copies, server.row, server.params))


def held_by(server: Server, worker: jax.Array) -> Tree:
    """The model of a worker, after `stored`."""
    return read(server.copies, server.held[worker])


def receive(
    parts: Parts, server: Server, worker: jax.Array, gradient: Tree, value: jax.Array
) -> tuple[Server, jax.Array]:
    """Receives a worker's gradient and loss; the server steps if they are the K-th. The worker then has no model.

    Also returns the gradient's age, the steps of the server since the worker fetched, [] int32.
    """
    now, stale, value = server.params, held_by(server, worker), jnp.asarray(value, float)
    age = server.steps - server.fetched_at[worker]
    gradient, correction = parts.correction.update(gradient, server.correction, now, stale=stale, age=age)

    def step(mean, value):
        updates, state = parts.optimizer.update(mean, server.optimizer, now, value=value)
        return _optimizer.stepped(now, updates), state

    if parts.buffer == 1:
        (params, state), full = step(gradient, value), jnp.array(True)
        waiting, count = (), server.count
    else:
        waiting = jax.tree.map(jnp.add, server.waiting, (gradient, value))
        count = server.count + 1
        full = count == parts.buffer
        mean = jax.tree.map(lambda x, like: (x / parts.buffer).astype(like.dtype), waiting, (now, value))
        params, state = jax.lax.cond(full, step, lambda *_: (now, server.optimizer), *mean)
        waiting = jax.tree.map(lambda x: jnp.where(full, 0, x), waiting)
        count = jnp.where(full, 0, count)
    held = server.held.at[worker].set(server.held.shape[0])
    holders = jnp.zeros_like(held).at[held].add(1, mode="drop")
    return server._replace(
        params=params,
        row=jnp.argmin(holders).astype(jnp.int32),
        held=held,
        steps=server.steps + full.astype(jnp.int32),
        optimizer=state,
        correction=correction,
        waiting=waiting,
        count=count,
    ), age


def fetch(server: Server, who: jax.Array) -> Server:
    """Gives the latest model to the workers `who`, [n] bool."""
    return server._replace(
        held=jnp.where(who, server.row, server.held),
        fetched_at=jnp.where(who, server.steps, server.fetched_at),
    )


def gradient_of(where, loss, batch):
    """A worker's gradient: `(params, examples, seed, worker, iteration) -> (loss, gradient)`.

    A worker's i-th batch is drawn from the run's seed, its number and i, so it depends neither on the order of arrivals
    nor on the process. Compiled alone, the function gives the same bits everywhere.
    """
    value_and_gradient = _losses.loss_and_gradient(where, loss)

    def gradient_fn(params, examples, seed, worker, iteration):
        key = jax.random.fold_in(jax.random.fold_in(jax.random.key(seed), worker), iteration)
        batch_key, loss_key = jax.random.split(key)
        return value_and_gradient(params, batch(examples, batch_key, worker), loss_key)

    return gradient_fn


def seed_of(key: jax.Array) -> jax.Array:
    """The seed of a run's batches and durations, from the key of its first round, [] uint32."""
    return jax.random.bits(key, (), jnp.uint32)


def first_key(key: jax.Array) -> jax.Array:
    """The key that `jfed.run` gives the first round of a run with this key."""
    return _keys.of_round(key, 0)[1]
