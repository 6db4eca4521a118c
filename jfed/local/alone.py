"""Training outside a cohort, for a server that has data of its own.

Notation: E examples.
"""

import jax
import jax.numpy as jnp

from jfed import _reverse
from jfed._base import _validate
from jfed._distributed import _varying
from jfed._host import _machine
from jfed._jax import transfers
from jfed._training import _whole_batches
from jfed.core import ClientWork, Cohort, Shared, Tree


@transfers.only_of_arguments
@_varying.named_on_any_types
def train(
    work: ClientWork,
    params: Tree,
    examples: Tree,
    key: jax.Array,
    *,
    size: jax.Array | int | None = None,
    round: jax.Array | int = 0,
) -> Tree:
    """Trains a model on some examples, as a client that holds them would; it may be called in a compiled round.

    Args:
      work: the training, such as `local.sgd(loss, optax.sgd(0.1), batch_size=32, epochs=5)`.
      params: the model to start from.
      examples: leaves [E, ...].
      key: draws the batches, and whatever the loss draws.
      size: trains on the first `size` examples only; it may be traced. By default all count.
      round: the number that `local.scale_by_round` sees.

    Returns:
      The trained parameters.

    >>> import optax
    >>> from jfed import local
    >>> work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5))
    >>> print(train(work, 0.0, jnp.array([2.0, 6.0]), jax.random.key(0)))
    2.0
    """
    _validate.parts("train", work=work, params=params, key=key)
    if work.remake is None:
        raise ValueError(
            "train(work): this work has no local optimizer steps, so it cannot train a model. Build the work with "
            "local.sgd or local.full_batch."
        )
    params, examples = jax.tree.map(lambda x: jnp.asarray(x, jnp.result_type(x)), (params, examples))
    change = pseudo_gradient(work, Shared(params, examples, key, jnp.asarray(round, jnp.int32)), size)
    return jax.tree.map(jnp.subtract, params, change)


@_varying.named_on_any_types
@_reverse.calling
def pseudo_gradient(work: ClientWork, shared: Shared, size: jax.Array | int | None = None) -> Tree:
    """Runs a work for a single client outside a cohort.

    Args:
      work: the local training.
      shared: the model to start from, the examples, the key and the round.
      size: trains on the first `size` examples only; by default on all.

    Returns:
      What the work keeps, which for local training is the first model minus the trained one.
    """
    shared = shared._replace(at_server=True)
    rows = jax.tree.leaves(shared.examples)[0].shape[0]
    held = jnp.int32(rows) if size is None else jnp.minimum(jnp.asarray(size, jnp.int32), rows)
    steps = jnp.where(held > 0, work.steps(held), 0).astype(jnp.int32)
    if size is None and rows and _machine.host_runs_loops():  # a loop of known length, for which the host does not wait
        with jax.ensure_compile_time_eval():
            steps = jnp.asarray(work.steps(jnp.int32(rows)), jnp.int32)
    itself = Cohort(jnp.int32(0), jnp.int32(0), held, steps, jnp.ones(()))
    with _whole_batches.of(lambda: rows if size is None else 1):
        carry = jax.lax.fori_loop(
            0, steps, lambda t, carry: work.step(shared, itself, carry, t), work.start(shared, itself)
        )
    return work.finish(shared, itself, carry)[0]
