"""Rounds in Python as a user's file has them, for studies."""

import jax
import optax

from jfed import algorithms

sub = optax.tree.sub


def averaging(work, **options):
    def round(params, state, server):
        return server.mean(server.train_clients(params)), state

    return algorithms.in_python(round, work, **options)


def scaffold(work, num_clients, **options):
    def up(first, last, c, client):
        control = jax.tree.map(lambda d, length, c: d / length - c, sub(first, last), client.path_length, c[0])
        return {"model": last, "control": control}, optax.tree.add(client.memory, control)

    def round(params, c, server):
        functions = {
            "begin": lambda got, client: (got[0], (got[1], client.memory)),
            "gradient_term": lambda gradient, params, context: sub(*context),
        }
        replies = server.train_clients(params, c, **functions, up=up, path_length=True)
        mean = server.mean(replies, [1] * len(replies))
        return mean["model"], optax.tree.add_scale(c, len(replies) / num_clients, mean["control"])

    return algorithms.in_python(round, work, state=optax.tree.zeros_like, memory=optax.tree.zeros_like, **options)


def last_replies(work, **options):
    """The server's state has the personal models of all clients."""

    def round(params, state, server):
        replies = server.train_clients(params)
        return server.mean(replies), state | {reply.id: reply.message for reply in replies}

    return algorithms.in_python(round, work, personal=lambda params, state, _, i: state.get(i, params), **options)


def mixed(work, **options):
    """A personal model needs the global one, the server's state and the client's memory."""

    def round(params, state, server):
        replies = server.train_clients(params, up=lambda first, last, context, client: (last, last))
        return server.mean(replies), {"share": 1 / (server.round + 2)}

    def personal(params, state, memory, i):
        share = state.get("share", 1.0)
        return jax.tree.map(lambda common, own: share * common + (1 - share) * own, params, memory)

    return algorithms.in_python(round, work, memory=lambda params: params, personal=personal, **options)
