"""Attacks: the messages that malicious clients send instead of their own.

An attack is a function `(stack, malicious [C] bool, honest [C] bool, ids [C], key) -> stack` that
replaces the rows of malicious clients. It knows all honest messages, as the strongest attacker in the
literature does. `attacked` puts it before an aggregator, and also takes one with a state. Attacks that need no such
knowledge, as flipped labels and backdoors, change the local training instead: see `jfed.poisoning`.

Notation: n clients in a round, f of them malicious; x_i the message of client i.
"""

from collections.abc import Callable
from statistics import NormalDist
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import _reverse, tree
from jfed._base import _origins, _validate
from jfed._training import _draws
from jfed.aggregate._rows import (
    alike,
    check_number,
    check_stack,
    combine,
    malicious_among,
    slots,
    traits,
    wide,
    with_traits,
)
from jfed.core import Tree

Attack = Callable[[Tree, jax.Array, jax.Array, jax.Array, jax.Array | None], Tree]
"""An attack: `(messages, malicious, honest, ids, key) -> messages`, leaves [C, ...] and flags [C]."""


class _AttackedState(NamedTuple):
    attack: Tree
    aggregator: Tree


@_origins.recorded
def attacked(
    aggregator: optax.GradientTransformation,
    attack: Attack | optax.GradientTransformation,
    is_malicious: Callable[[jax.Array], jax.Array],
) -> optax.GradientTransformationExtraArgs:
    """An aggregator under attack: malicious clients replace their messages before it sees them.

    Guarantees:
      * The rows and weights of honest clients reach the aggregator unchanged.
      * Only clients present attack, and the attack sees only those.
      * Without malicious clients it equals the aggregator itself, except that the key is split.

    Args:
      aggregator: any, such as `median()` or a `bucketing`.
      attack: such as `sign_flip()`. One that keeps a state from round to round is an optax transform, with
        `init(message) -> state` and `update(messages, state, params, *, malicious, honest, ids, key, round)`, which
        returns the messages and the next state; `params` is the global model.
      is_malicious: maps ids [C] to [C] bool, such as `lambda ids: ids < 5`; ids are slots if `update` receives none. If
        it has an argument `round`, it also gets the number of rounds completed; see `poisoning.attackers`.

    Returns:
      The aggregator under attack, whose state is that of `aggregator`, or else the pair of the attack's and that.

    >>> from jfed.aggregate import mean
    >>> agg = attacked(mean(), sign_flip(), lambda ids: ids == 3)
    >>> print(agg.update(jnp.array([1.0, 2.0, 5.0, 4.0]), agg.init(0.0), weights=jnp.ones(4))[0])
    1.0
    """
    inner, has_state = optax.with_extra_args_support(aggregator), isinstance(attack, optax.GradientTransformation)

    def update_fn(stack, state, params=None, *, weights, ids=None, key=None, **extra_args):
        check_stack(stack)
        ids = slots(weights) if ids is None else ids
        attack_key, inner_key = (None, None) if key is None else jax.random.split(_draws.own_key(key, stack))
        present, malicious = weights > 0, malicious_among(is_malicious, ids, extra_args.get("round"))
        if has_state:
            roles = {"malicious": present & malicious, "honest": present & ~malicious, "ids": ids, "key": attack_key}
            sent, own = attack.update(stack, state.attack, params, **roles, round=extra_args.get("round"))
            stack, state = tree.select(present & malicious, sent, stack), state.aggregator
        else:
            stack = attack(stack, present & malicious, present & ~malicious, ids, attack_key)
        stack = tree.select(present & malicious, jax.tree.map(jnp.nan_to_num, stack), stack)  # aggregators get no inf
        aggregate, state = inner.update(stack, state, params, weights=weights, ids=ids, key=inner_key, **extra_args)
        return aggregate, _AttackedState(own, state) if has_state else state

    def init_fn(message: Tree) -> Tree:
        return _AttackedState(attack.init(message), inner.init(message))

    both = optax.GradientTransformationExtraArgs(init_fn if has_state else inner.init, update_fn)
    return with_traits(both, traits(inner))


@_origins.recorded
def sign_flip(scale: float = 1.0) -> Attack:
    """Sign flip: each malicious client sends `-scale` times its own message.

    With `scale >= (n - f) / f` the mean no longer points downhill.
    """
    check_number("sign_flip", "scale", scale, "1 reverses the message")

    def attack(stack, malicious, honest, ids, key):
        return tree.select(malicious, jax.tree.map(lambda x: (-scale * x).astype(x.dtype), stack), stack)

    return attack


@_origins.recorded
def ipm(epsilon: float) -> Attack:
    """Inner product manipulation: sends `-epsilon` times the honest mean (Xie et al. 2019, arXiv:1903.03936).

    A small epsilon, such as 0.1, hides among the honest messages and misleads median and Krum; one above (n - f) / f
    misleads the mean. Without an honest client it sends zeros.

    >>> ids = jnp.arange(3)
    >>> print(ipm(0.5)(jnp.array([1.0, 3.0, 9.0]), ids == 2, ids != 2, ids, None))
    [ 1.  3. -1.]
    """
    check_number("ipm", "epsilon", epsilon, "0.1 is usual")

    def attack(stack, malicious, honest, ids, key):
        mean = combine(stack, alike(honest))
        return sent_by_all(stack, malicious, jax.tree.map(lambda x: -epsilon * x, mean))

    return attack


@_origins.recorded
def alie(z: float) -> Attack:
    """A little is enough: sends the honest mean minus z standard deviations (Baruch et al. 2019, arXiv:1902.06156).

    In each coordinate, all malicious clients send `mean - z * std` of the honest messages; std is that of the
    population (divided by their number). This lies within the spread of honest messages, so it is hard to
    detect, yet biases the aggregate. Without an honest client it sends zeros. The paper takes `z = alie_z(n, f)`.

    >>> ids = jnp.arange(3)
    >>> print(alie(1.5)(jnp.array([1.0, 3.0, 9.0]), ids == 2, ids != 2, ids, None))
    [1.  3.  0.5]
    """
    check_number("alie", "z", z, "aggregate.alie_z(clients, byzantine) computes the paper's value")

    def attack(stack, malicious, honest, ids, key):
        mean = combine(stack, alike(honest))
        sent = jax.tree.map(lambda mu, std: mu - z * std, mean, deviation(stack, honest, mean))
        return sent_by_all(stack, malicious, sent)

    return attack


def alie_z(clients: int, byzantine: int) -> float:
    """The z that the paper of `alie` takes, z_max: the largest that makes malicious clients look like a majority.

    They need `s = floor(n / 2 + 1) - f` honest clients farther from the mean than themselves, so the
    normal distribution function at z_max is `(n - f - s) / (n - f)`. The n `clients` include the f `byzantine` ones.

    >>> print(round(alie_z(25, 5), 3), round(alie_z(50, 24), 2))
    0.253 1.43
    """
    _validate.at_least_one("alie_z", "byzantine", byzantine, "at least one client must attack")
    _validate.at_least_one(
        "alie_z", "clients", clients, "it is the number of all clients in a round, attackers included"
    )
    if 2 * byzantine >= clients:
        raise ValueError(
            f"alie_z(clients={clients}, byzantine={byzantine}): the formula for z needs byzantine below half of "
            "clients. Lower byzantine, or pass a z of your choice to aggregate.alie."
        )
    s = clients // 2 + 1 - byzantine
    return NormalDist().inv_cdf((clients - byzantine - s) / (clients - byzantine))


@_origins.recorded
def mimic(target: int | None = None) -> Attack:
    """Mimic: all malicious clients copy one honest client (Karimireddy et al. 2022, arXiv:2006.09365).

    No rule can tell the copies from honest messages. If clients' data differ, the copied client gets too much
    influence and the others too little. The paper searches for the most harmful client; here you name it.

    `target` is the id of the client to copy. By default, and if it is absent or malicious, they copy the honest client
    present with the lowest id. Without an honest client all malicious ones send zeros.

    >>> ids = jnp.arange(3)
    >>> print(mimic()(jnp.array([1.0, 3.0, 9.0]), ids == 2, ids != 2, ids, None))
    [1. 3. 1.]
    """

    def attack(stack, malicious, honest, ids, key):
        first = jnp.lexsort((ids, ~honest if target is None else ids != target, ~honest))[0]
        copied = combine(stack, jnp.zeros(honest.shape).at[first].set(honest[first].astype(float)))
        return sent_by_all(stack, malicious, copied)

    return attack


@_reverse.calling
def deviation(stack: Tree, honest: jax.Array, mean: Tree) -> Tree:
    """The standard deviation of the honest rows in each coordinate, around their `mean`."""
    # An absent row may hold a number whose square overflows.
    off = tree.select(honest, jax.tree.map(lambda x, mu: x - mu[None], wide(stack), mean), tree.zeros(wide(stack)))
    return jax.tree.map(jnp.sqrt, combine(jax.tree.map(jnp.square, off), alike(honest)))


def sent_by_all(stack: Tree, malicious: jax.Array, message: Tree) -> Tree:
    """The stack with one message in all malicious rows."""
    return tree.select(malicious, jax.tree.map(lambda x, m: m[None].astype(x.dtype), stack, message), stack)
