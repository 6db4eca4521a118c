"""The messages that a method declares, and the bytes that they add up to.

Notation: N clients in the population, C in a cohort.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp

from jfed.core import Cohort, Population, Traffic, Tree


class Round(NamedTuple):
    """What the bytes of a message in a round may depend on; states are those of the method that declares it."""

    before: Tree
    after: Tree
    cohort: Cohort
    key: jax.Array
    measured: Traffic  # what the round inside has counted


class Test(NamedTuple):
    """What the bytes of a message after training may depend on."""

    model: Any
    params: Tree  # shapes and dtypes
    population: Population


class Message(NamedTuple):
    """Something that travels between the server and each client.

    Attributes:
      name: what it holds, in words that follow "clients send".
      when: "setup" is sent once before training, and is charged in a client's first round. "test" belongs to a stage
        after training.
      up: `Round -> [C]`, or for "test" `Test -> [N]`, the bytes that each client sends; None if it sends nothing.
      down: the same for the bytes that it receives.
      summed: whether the server sees only its sum over clients, which `summed_as` then protects.
      reads_examples: how it depends on examples outside the gradient, if it does; DP-SGD is then refused. `work.whole`
        and the methods of `Client` need no entry, since they refuse DP-SGD when they are used.
      further_gradients: how it depends on more than one gradient a step, if it does; DP-SGD is then refused.
      is_sent: `params -> bool`, for a message that only some models need.
    """

    name: str
    when: Literal["setup", "round", "test"] = "round"
    up: Callable[[Any], jax.Array] | None = None
    down: Callable[[Any], jax.Array] | None = None
    summed: bool = False
    reads_examples: str = ""
    further_gradients: str = ""
    is_sent: Callable[[Tree], bool] = lambda params: True


# Unlike lambdas, these two functions are the same objects after pickling.
def _measured_down(now: Round) -> jax.Array:
    return now.measured.down


def _measured_up(now: Round) -> jax.Array:
    return now.measured.up


MODEL = Message("the model", down=_measured_down)
"""What the server sends in a round; by default the arrays that a client's work is given."""


UPDATE = Message("their updates", up=_measured_up, summed=True)
"""What passes through the uplink; by default the arrays that the uplink or the summation makes."""


def traffic(messages: Sequence[Message], now: Round) -> Traffic:
    """Adds up the bytes of the messages that a round is charged."""
    if now.measured is None and any(one.up is _measured_up or one.down is _measured_down for one in messages):
        raise ValueError(
            "A wrapper around the method's round drops the metric 'traffic', which a compressed downlink needs to "
            "count bytes. Make the wrapper return the metrics of the inner round."
        )
    return added([message for message in messages if message.when != "test"], now, now.cohort.ids)


def added(messages: Sequence[Message], moment: Round | Test, ids: jax.Array) -> Traffic:
    """The bytes of some messages for the clients `ids`."""

    def total(counts: list[Callable | None]) -> jax.Array:
        each = [count(moment) for count in counts if count is not None]
        return functools.reduce(jnp.add, each) if each else jnp.zeros(ids.shape, jnp.uint32)

    return Traffic(ids, total([one.up for one in messages]), total([one.down for one in messages]))
