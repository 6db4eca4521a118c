"""Random numbers for compressors in a loop that passes no key, such as flax's `TrainState` or `nnx.Optimizer`."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jfed import messages
from jfed._base import _noise, _origins
from jfed._training import _keys, _optimizer
from jfed.core import Tree


class SeededState(NamedTuple):
    """The state of `seeded`."""

    step: jax.Array  # [] uint32, updates so far
    inner: Tree  # state of the transform


_keys.Seeded.register(SeededState)


@_origins.recorded
def seeded(
    transform: optax.GradientTransformation, seed: int = 0, *, axis_name: str | None = None
) -> optax.GradientTransformationExtraArgs:
    """Counts steps, and passes a new `key` and `round` to the random compressors in a transform at each.

    Step t has the key `fold_in(key(seed), t)` and the round t. A `key` or `round` that the loop passes comes first. In
    the optimizer of a client, peer or local worker, jfed passes it the key of that one's step.

    Args:
      transform: a compressor, or a chain with some.
      seed: of the keys.
      axis_name: inside `shard_map` or `vmap`, the axis of the senders. Each sender then gets its own key.

    Returns:
      A transform whose state is a `SeededState`.

    >>> from jfed import compress
    >>> optimizer = optax.chain(seeded(compress.quantize(4)), compress.decoded(), optax.sgd(0.1))
    >>> update, state = optimizer.update(jnp.ones(3), optimizer.init(jnp.zeros(3)))
    >>> print(state[0].step)
    1
    """
    inner = _optimizer.transform_of("seeded", "transform", transform)

    def init_fn(params: Tree) -> SeededState:
        return SeededState(jnp.zeros((), jnp.uint32), inner.init(params))

    def update_fn(updates: Tree, state: SeededState, params: Tree = None, **extra_args: Any) -> tuple[Tree, Tree]:
        key = jax.random.fold_in(jax.random.key(seed), state.step)
        if axis_name is not None:
            key = jax.random.fold_in(key, lax.axis_index(axis_name))
        missing = {name: x for name, x in (("key", key), ("round", state.step)) if extra_args.get(name) is None}
        updates, after = inner.update(updates, state.inner, params, **extra_args | missing)
        return updates, SeededState(state.step + 1, after)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def of_inputs(name: str, inputs: Tree, missing: str = "key") -> jax.Array:
    """A seed [2] uint32 for a compressor that lacks an extra argument. It has no state that could count steps.

    Args:
      name: of the compressor.
      inputs: its updates and parameters.
      missing: the name of that argument, for a note.

    Returns:
      A hash of the inputs.
    """
    _say(name, missing)
    return checksum(inputs)


@functools.partial(jax.jit, inline=True)
def checksum(tree: Tree) -> jax.Array:
    """A hash [2] uint32 of a tree's floats. It is a sum of integers, so it does not depend on their sharding."""
    total = jnp.uint32(0)
    for x in jax.tree.leaves(tree):
        if jnp.issubdtype(x.dtype, jnp.floating):
            bits = lax.bitcast_convert_type(x.astype(jnp.float32), jnp.uint32)
            total = _noise.scramble(total) + jnp.sum(_noise.scramble(bits), dtype=jnp.uint32)
    return _noise.scramble(total + jnp.arange(1, 3, dtype=jnp.uint32))


@functools.cache
def _say(name: str, missing: str) -> None:
    messages.note(
        f"{name} was called without {missing}=, so it seeds its random numbers from the update and the parameters, and "
        "repeats them for equal inputs. Wrap it in compress.seeded(...) to get new random numbers at every step."
    )
