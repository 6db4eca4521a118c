"""Keys of rounds, streams and clients.

Client i of a round draws from `fold_in(round's key, i)`. The round's other streams are folded from the same key by
numbers above any client's id. `NO_CLIENT` is the id of an empty slot where the number of clients is not known.
"""

import abc
import itertools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed._training import _chacha20
from jfed.core import Cohort, Shared, Tree

SERVER, UPLINK, NO_CLIENT, CLOCK, STOPWATCH, PUBLIC, TEACH, DOWNLINK, NOISE, ADAPTERS, EXCHANGES, INVITATIONS, GRID = (
    2**31 - i for i in range(1, 14)
)
OWN_NOISE, LINKS, SENT = GRID - 1, GRID - 2, GRID - 3


def of_round(key: jax.Array, t: jax.Array | int) -> jax.Array:
    """The keys of round `t` of a run: `(sample_key, round_key)`, for its sampler and for its algorithm."""
    return jax.random.split(jax.random.fold_in(portable(key), t))


def of_client(shared: Shared, client: Cohort) -> jax.Array:
    """The key of one client in this round."""
    return jax.random.fold_in(portable(shared.key), client.ids)


def common(key: jax.Array) -> jax.Array:
    """The server's key in a round, which clients know too."""
    return jax.random.fold_in(portable(key), SERVER)


def of_each(draw: Callable[[jax.Array], Tree], key: jax.Array, ids: jax.Array) -> Tree:
    """Calls `draw(key)` for each client, whatever the others: leaves [C, ...].

    >>> first, second, again = of_each(jax.random.uniform, jax.random.key(0, impl="rbg"), jnp.array([1, 0, 1]))
    >>> bool(first == again), bool(first == second)
    (True, False)
    """
    key = portable(key)
    return jax.vmap(lambda i: draw(jax.random.fold_in(key, i)))(ids)


def portable(key: jax.Array) -> jax.Array:
    """A key that draws the same numbers however many clients run at once.

    JAX draws from keys made for accelerators, `impl="rbg"` and `"unsafe_rbg"`, differently under `vmap`. Such a key is
    converted to a threefry key; a threefry key and a secret one are returned unchanged.

    >>> key = jax.random.key(0)
    >>> portable(key) is key, jax.random.key_impl(portable(jax.random.key(0, impl="rbg")))
    (True, 'threefry2x32')
    """
    portable_impl = "threefry2x32"
    if jnp.issubdtype(key.dtype, jax.dtypes.prng_key):
        if jax.random.key_impl(key) == portable_impl or _chacha20.is_secret(key):
            return key
        if key.ndim:
            return jax.vmap(portable)(key)
        words = jax.random.key_data(key)
    elif key.shape[-1] == 2:  # as `jax.random.PRNGKey` makes them
        return key
    else:
        words = key
    made = jax.random.wrap_key_data(words[:2], impl=portable_impl)
    for word in words[2:]:
        made = jax.random.fold_in(made, word)
    return made


def is_key(x: Any) -> bool:
    """Whether a leaf is a random key, or an array of keys; one like `jax.random.PRNGKey(0)` counts too."""
    if jnp.issubdtype(dtype := jnp.result_type(x), jax.dtypes.prng_key):
        return True
    return dtype == jnp.uint32 and x.shape == jax.eval_shape(jax.random.PRNGKey, 0).shape


def with_own_keys(state: Tree, key: jax.Array) -> Tree:
    """The state of one client's optimizer or uplink, with its keys replaced by the client's own.

    Links such as `optax.add_noise` keep a key in their state. All clients start from one state, so they would draw the
    same noise, which does not average out. `key` is that of the client and the round.

    >>> held = {"a": jax.random.key(0), "b": jax.random.key(0), "count": 3, "many": jax.random.split(jax.random.key(0))}
    >>> own = with_own_keys(held, jax.random.key(1))
    >>> print(own["count"], own["a"] == own["b"], own["a"] == held["a"], own["many"] == held["many"])
    3 False False [False False]
    """
    number = itertools.count()

    def one(held: Any) -> Any:
        if not is_key(held):
            return held
        if jnp.issubdtype(held.dtype, jax.dtypes.prng_key):
            if held.ndim:
                return jax.vmap(one)(held)
            held = portable(held)
        for word in jax.random.key_data(jax.random.fold_in(portable(key), next(number))):
            held = jax.random.fold_in(held, word)
        return held

    return jax.tree.map(one, state)


class Seeded(metaclass=abc.ABCMeta):  # noqa: B024
    """States whose link draws from a fixed seed unless it is passed a `key`; their classes `register` here."""


def for_seeded(state: Tree, key: Callable[[], jax.Array]) -> dict[str, jax.Array]:
    """The extra argument by which such links in a client's or worker's optimizer draw from its `key()` of this step.

    It is empty for other optimizers, whose programs then gain no operation.
    """
    nodes = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, Seeded))
    return {"key": jax.random.fold_in(portable(key()), LINKS)} if any(isinstance(x, Seeded) for x in nodes) else {}
