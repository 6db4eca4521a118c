"""SemiFL: the server has a few labels, the clients have examples without any.

In each round a client gives its examples pseudo-labels by the global model, keeps those that the model is sure of, and
trains on augmentations of them. The server averages, and then trains on its own labels (Diao et al. 2022,
arXiv:2106.01432, Algorithm 1). Without the last step the model gets worse instead of better.

Differences from the paper: clients train without Mixup; a client is weighted by all its examples, so one without any
confident pseudo-label counts as an unchanged model; the server's training does not change running statistics.
The authors' code also makes its batches of confident examples alone, where here the others are masked in each batch,
and it keeps the momentum of the server's training from round to round.

Notation: K classes; tau the threshold.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training import _keys
from jfed._training._traffic import UPDATE
from jfed.algorithms._declaring import declared
from jfed.algorithms._work import remade, server_of, specialised
from jfed.core import Algorithm, ClientWork, Cohort, Shared, Tree
from jfed.local.alone import pseudo_gradient
from jfed.local.gradients import Batch, Gradient, Sums, client_rows, num_batches

_CHUNK = 64


@declare.method("SemiFL", paper="Diao et al. 2022, arXiv:2106.01432")
def semifl(
    work: ClientWork,
    *,
    logits: Callable[[Tree, jax.Array], jax.Array],
    augment: Callable[[jax.Array, jax.Array], jax.Array],
    labelled: Tree,
    at_server: ClientWork,
    threshold: float | None = 0.95,
    server: optax.GradientTransformation | None = None,
    **options: Any,
) -> Algorithm:
    """SemiFL. Begin with a model that was trained on the labels.

    Args:
      work: `local.sgd(...)` with a loss over `{"x", "y"}`, such as `models.cross_entropy(model)`. The clients' `y` is
        not looked at.
      logits: `(params, x [B, ...]) -> [B, K]`, such as `model.apply`.
      augment: `(key, x) -> x`, such as one of `jfed.data.augment`, which clients apply to the examples that they train
        on.
      labelled: `{"x", "y"}`, leaves [E, ...], the rows of the server.
      at_server: the server's work on them in each round, such as `local.sgd(...)`.
      threshold: tau, the least probability of a label that is kept; 0 keeps all. With None, each client computes a
        threshold for each class, as in (FL)^2 (Lee et al. 2024, arXiv:2410.23227): the mean over its examples of
        the highest predicted probability, lowered for classes that it rarely predicts. The other parts of (FL)^2 are
        left out.
      server: the server optimizer, which descends the clients' mean first; by default `optax.sgd(1.0)`.
      **options: those of `fedavg`.

    Returns:
      The method, in which clients train on pseudo-labels and the server on its labelled examples.
    """
    if threshold is not None:
        _validate.within(
            "semifl", "threshold", threshold, 0.0, 1.0, "the paper uses 0.95, and 0 keeps all pseudo-labels"
        )

    def gradient_fn(gradient: Gradient, shared: Shared, client: Cohort, params: Tree, batch: Callable) -> Sums:
        def guessed(ahead: int) -> Batch:
            examples, real, key = batch(ahead)
            guesses = jax.nn.softmax(logits(shared.params, examples["x"]))
            if guesses.ndim != 2:
                raise ValueError(
                    f"semifl(logits of shape {guesses.shape}): the logits must have the shape [batch, classes]. Use a "
                    "classifier that predicts one label for each example."
                )
            y = jnp.argmax(guesses, -1).astype(jnp.int32)
            sure = jnp.max(guesses, -1) >= (client.state[y] if threshold is None else threshold)
            x = augment(jax.random.fold_in(key, 1), examples["x"])
            return Batch(examples | {"x": x, "y": y}, real & sure, key)

        return gradient(shared, client, params, guessed)

    work = remade("semifl", work, gradient=gradient_fn)
    if threshold is None:
        work = _with_thresholds(work, logits)
    method = specialised("semifl", work, options, server=trained_on(labelled, at_server, server_of("semifl", server)))
    why = "all examples of a client decide which labels are kept" if threshold is None else ""
    return declared(method, UPDATE._replace(further_gradients=why))


def trained_on(
    labelled: Tree, work: ClientWork, server: optax.GradientTransformationExtraArgs
) -> optax.GradientTransformationExtraArgs:
    """A server optimizer that also trains on rows of its own, after the clients' mean.

    Args:
      labelled: the server's examples, leaves [E, ...].
      work: the training routine that the server runs on them in each round.
      server: the server optimizer, which applies the clients' mean update first.

    Returns:
      An optax transform with the state of `server`. Its `update` needs `params`, `key` and `round`.
    """
    rows = jax.tree.map(jnp.asarray, labelled)

    def update_fn(updates: Tree, state: Tree, params: Tree = None, *, key: jax.Array, round: Any, **extra: Any) -> Any:
        moved, state = server.update(updates, state, params, key=key, round=round, **extra)
        after = optax.apply_updates(params, moved)
        learnt = pseudo_gradient(work, Shared(after, rows, jax.random.fold_in(key, _keys.TEACH), round))
        return optax.tree.sub(moved, learnt), state

    return optax.GradientTransformationExtraArgs(server.init, update_fn)


class _Carry(NamedTuple):
    inner: Tree
    least: jax.Array  # [K]


def _with_thresholds(work: ClientWork, logits: Callable) -> ClientWork:
    """The same work, whose client first measures how sure the global model is of each class on all its examples."""

    def start_fn(shared: Shared, client: Cohort) -> _Carry:
        def chunk(t: jax.Array) -> tuple[jax.Array, jax.Array]:
            row, real = client_rows(client, t, _CHUNK)
            guesses = jax.nn.softmax(logits(shared.params, tree.take(shared.examples["x"], row))) * real[:, None]
            return jnp.sum(jnp.max(guesses, -1)), jnp.sum(guesses, 0)

        nothing = tree.zeros(jax.eval_shape(chunk, jnp.int32(0)))
        chunks = num_batches(client.size, _CHUNK)
        sure, often = jax.lax.fori_loop(0, chunks, lambda t, sums: jax.tree.map(jnp.add, sums, chunk(t)), nothing)
        mean = sure / jnp.maximum(client.size, 1)
        least = mean * (often / jnp.maximum(jnp.max(often), 1e-9))
        return _Carry(work.start(shared, client._replace(state=least)), least)

    def step_fn(shared: Shared, client: Cohort, carry: _Carry, t: jax.Array) -> _Carry:
        return carry._replace(inner=work.step(shared, client._replace(state=carry.least), carry.inner, t))

    def finish_fn(shared: Shared, client: Cohort, carry: _Carry) -> tuple[Tree, Tree]:
        return work.finish(shared, client, carry.inner)

    return ClientWork(work.steps, start_fn, step_fn, finish_fn, by_example=work.by_example)
