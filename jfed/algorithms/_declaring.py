"""How a method says in what its messages, its work and its needs differ from those of the round that it builds on."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax

from jfed import tree
from jfed._training import _declaration, _influence, _needs, _traffic
from jfed._training._traffic import MODEL, UPDATE, Message, Round, Test
from jfed.algorithms._round.round import knows_model
from jfed.core import Algorithm, Cohort, Population, Tree


def declared(algorithm: Algorithm, *messages: Message, **changes: Any) -> Algorithm:
    """Adds to the declaration of a method that the caller has just made, and checks that its options fit.

    Args:
      algorithm: the method.
      *messages: further ones. Variants of `MODEL` and `UPDATE` replace these, and must be declared before any other.
      **changes: other fields of `Declaration`.

    Returns:
      The method, whose metric `"traffic"` has the bytes of its messages.
    """
    before = _declaration.of(algorithm)
    if before.parts.aggregator is not None:
        messages = tuple(message._replace(summed=False) for message in messages)
    declaration = dataclasses.replace(before, messages=_merged(before.messages, messages), **changes)
    if changes.keys() & {"needs_mean", "tracks_clients"}:
        _needs.check_parts(declaration)
    _influence.check_messages(declaration, messages)

    if any(map(_influence.bypasses_uplink, messages)):
        algorithm = algorithm._replace(init=_checking(algorithm.init, declaration, messages))
    if any(message.when != "test" and (message.up, message.down) not in _MEASURED for message in messages):
        algorithm = algorithm._replace(round=_counting(algorithm.round, declaration, messages))
    return _declaration.marked(algorithm, declaration)


def model_of(nbytes: Callable[[Round], jax.Array]) -> Message:
    """`MODEL` with other bytes [C], unless clients know the model from `compressed_downlink`, which counts it."""
    return MODEL._replace(down=lambda now: now.measured.down if knows_model(now.before) else nbytes(now))


def after_training(name: str, sums: Callable[[Test], Tree], **fields: Any) -> Message:
    """The exchange of a stage after training: each client with data gets the model, and returns the arrays `sums`."""
    return Message(
        name,
        when="test",
        up=lambda test: to_clients(sums(test), test.population),
        down=lambda test: to_clients(test.params, test.population),
        **fields,
    )


def to_clients(arrays: Tree, clients: Cohort | Population) -> jax.Array:
    """The bytes [C] of arrays that each client with data is sent."""
    return tree.count_bytes(tree.nbytes(arrays), clients.size > 0)


def from_clients(arrays: Tree, cohort: Cohort) -> jax.Array:
    """The bytes [C] of arrays that each client with a weight sends."""
    return tree.count_bytes(tree.nbytes(arrays), cohort.weight != 0)


_MEASURED = [(message.up, message.down) for message in (MODEL, UPDATE)]


def _merged(old: tuple[Message, ...], new: tuple[Message, ...]) -> tuple[Message, ...]:
    return tuple({message.name: message for message in (*old, *new)}.values())


def _counting(one_round: Callable, declaration: _declaration.Declaration, messages: tuple[Message, ...]) -> Callable:
    """The round with the bytes of further messages."""
    counted = _merged((MODEL, UPDATE), messages)

    def round_fn(before: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        after, metrics = one_round(before, cohort, key)
        now = Round(before, after, cohort, key, metrics.get("traffic"))
        return after, metrics | {"traffic": _traffic.traffic(counted, now)}

    return round_fn


def _checking(init: Callable, declaration: _declaration.Declaration, messages: tuple[Message, ...]) -> Callable:
    """The `init` that refuses messages which stay unprotected; only it knows the model and the uplink's state."""

    def init_fn(params: Tree) -> Tree:
        state = init(params)
        _influence.check_bypasses(declaration, [one for one in messages if one.is_sent(params)], state)
        return state

    return init_fn
