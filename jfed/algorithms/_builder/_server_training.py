"""Training at the server, with the losses and phases that a client has.

Notation: E examples, B of them in a batch.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import local
from jfed._base import _marks
from jfed.algorithms._builder import _at_client, _phases
from jfed.algorithms._builder._client import loss_in
from jfed.algorithms._work import optimizer_of
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.local import _terms


class Length(NamedTuple):
    """How much the server trains; `steps` may be traced."""

    steps: Any
    epochs: int | None
    batch_size: int | None


def trained(
    where: str,
    work: ClientWork,
    model: Any,
    shared: Shared,
    first: Tree,
    phase: _phases.Phase,
    length: Length,
    size: jax.Array | None = None,
) -> tuple[Tree, _terms.Terms]:
    """Trains by plain mini-batches: the clients' augmentation, noise and attacks do not apply.

    Args:
      where: the method's name.
      work: that of the clients, which gives `batch.loss`, and the optimizer and batch size unless others are given.
      model: of that loss, or None.
      shared: the global model, the server's examples or None, a key, the round, and the context as `extra`.
      first: the parameters to start from.
      phase: the loss, the optimizer and the trained parameters.
      length: by default one epoch.
      size: the examples that count, if the others only fill their arrays.

    Returns:
      The trained parameters, and the terms that the loss has logged.
    """
    where = f"{where}: server.train"
    batch_size = _marks.of(work.steps).local_steps.batch_size if length.batch_size is None else length.batch_size
    if batch_size is None:
        raise ValueError(
            f"{where}(batch_size=None): the clients' work has no batch size to use as the default. Pass batch_size to "
            "server.train."
        )
    if shared.examples is None:
        if phase.loss is None or length.steps is None:
            raise ValueError(
                f"{where}(examples=None): the server has no examples to train on. Pass examples, or pass both `steps` "
                "and a `loss` that makes inputs from batch.key."
            )
        shared = shared._replace(examples=jnp.zeros(batch_size))
    first, examples = jax.tree.map(lambda x: jnp.asarray(x, jnp.result_type(x)), (first, shared.examples))
    shared = shared._replace(examples=examples, at_server=True)
    size = jnp.int32(rows_of(where, examples)) if size is None else size
    itself = Cohort(jnp.int32(0), jnp.int32(0), size, jnp.int32(1), jnp.ones(()))
    optimizer = optimizer_of(where, work) if phase.optimizer is None else phase.optimizer
    plain = local.sgd(loss_in(where, work, shared, itself), optimizer, batch_size=batch_size)
    epochs = 1 if length.steps is None and length.epochs is None else length.epochs
    steps = _phases.steps_of(where, plain, size, length.steps, epochs)
    assert steps is not None
    method = _at_client.AtClient(
        where, plain, model, None, None, phase.loss, None, None, False, None, trains=phase.trains
    )
    itself = itself._replace(steps=jnp.where(size > 0, steps, 0))
    last, sums = _terms.logged(lambda shared: _at_client.trained(method, shared, itself, first, shared.extra), shared)
    return last, sums.get("terms", {})


def rows_of(where: str, examples: Tree) -> int:
    """The number of examples, E."""
    lengths = {jnp.shape(x)[:1] for x in jax.tree.leaves(examples)}
    if len(lengths) != 1 or lengths == {()}:
        raise ValueError(
            f"{where}(examples): the arrays have the shapes {jax.tree.map(jnp.shape, examples)}, but all need the same "
            f"number of rows. Pass arrays with one row for each example, as in {{'x': x, 'y': y}}, and pass other "
            "values as the context."
        )
    return lengths.pop()[0]
