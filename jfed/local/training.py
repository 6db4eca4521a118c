"""Local training: epochs of mini-batches, full batches, or a gradient and no training.

Local training is McMahan et al. 2017 (arXiv:1602.05629), Algorithm 1, ClientUpdate, except that the
paper splits a client's examples into batches once, and here every epoch splits them anew.

Notation: n examples of the client, B batch size.
"""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import shuffle, tree
from jfed._base import _marks, _origins, _running, _validate
from jfed._host._xla_cpu import after
from jfed._programs._probe import influence_each_other
from jfed._training import _keys, _linked, _optimizer, _whole_batches
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.local import _terms, poisson
from jfed.local._batching import Batching, table_of
from jfed.local._keeping import keeping
from jfed.local.gradients import Batch, Gradient, Loss, Sums, client_rows, num_batches, of_loss, places, whole
from jfed.local.links import accumulates, client_optimizer

_AUGMENT = 2**31 - 2  # the stream of a batch's key that augments it; losses and methods fold in other numbers
_POISSON = 2**31 - 3  # the one that draws its examples


class Carry(NamedTuple):
    """A client in the middle of its round.

    Attributes:
      params: the client's model.
      optimizer: state of the client optimizer.
      order: words of the order of its examples, see `jfed.shuffle`; () where they come as stored.
      so_far: over the current pass, in float32 or better; () where every step ends with an update.
      loss: [] float, sum of the per-example losses in training; with the sums of their terms, if they log any.
      examples: [] float, how many there were, or the sum of the counts that the loss returned.
    """

    params: Tree
    optimizer: Tree
    order: Tree
    so_far: Sums | tuple
    loss: jax.Array
    examples: jax.Array


@_origins.recorded
def sgd(
    loss: Loss,
    optimizer: optax.GradientTransformation,
    *,
    batch_size: int,
    epochs: int = 1,
    augment: Callable[[jax.Array, jax.Array], jax.Array] | None = None,
    keep_optimizer: bool = False,
    drop_last: bool = False,
    shuffle: bool = True,
    batches: Any = None,
) -> ClientWork:
    """Local SGD: epochs of mini-batch training with any optax optimizer.

    Each epoch visits every example once in a new random order; the last batch of an epoch holds
    what is left over and its gradient is the mean over just those. A client does
    `epochs * ceil(n / B)` local steps.

    Args:
      loss: `(params, batch, key) -> [B]`; `jfed.local` lists other forms.
      optimizer: the client optimizer; by default its state starts anew each round. Its random keys are the client's.
        `jfed.local.links` lists the extra arguments it may take. `optax.MultiSteps` adds up batches; what is left over
        makes a client's last step.
      batch_size: examples a local step, B.
      epochs: passes over the client's examples.
      augment: `(key, x) -> x`, such as `data.augment.crop_flip()`. It replaces the `"x"` of each batch, or a batch that
        is one array, before the gradient, so all terms of a loss and of a method see the same view. Each step, client
        and round draws a new view, by another key than the loss's. `work.whole`, the training loss over all examples
        that Mime, q-FedAvg and others read, draws a view of its own in each round. Evaluation is never augmented.
        Segmentation masks under `"y"` move with their pixels.
      keep_optimizer: whether each client continues with the optimizer state of its last round, such as its momentum and
        the count of a schedule. The method then needs `num_clients`; one that cannot keep the state raises an error.
        Training outside rounds, such as `local.train` or fine-tuning before a test, starts anew.
      drop_last: whether an epoch leaves out its short last batch, as in PyTorch's `DataLoader`. A client then takes
        `epochs * floor(n / B)` steps, and one of fewer than B examples none; it still has its weight in the mean.
      shuffle: False reads the examples of each epoch as they are stored.
      batches: those of another run, to repeat it: `batches[round][client][step]` lists the places of a batch among
        the client's examples, all counted from 0. They decide what a step reads, and not the number of steps. A client
        begins them again if it takes more steps, and draws as usual in a round in which it has none.

    Returns:
      The work of a client, for any method of `jfed.algorithms` or `jfed.gossip`.

    Raises:
      ValueError: when traced, if the loss cannot be trained with short batches, or if `augment` mixes examples.

    >>> work = sgd(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1), batch_size=2, epochs=3)
    >>> print(work.steps(jnp.array([4, 5])))
    [6 9]
    """
    _validate.at_least_one(
        "sgd",
        "batch_size",
        batch_size,
        "the FedAvg paper uses 10, and local.full_batch trains on all of a client's examples at once",
    )
    _validate.at_least_one(
        "sgd",
        "epochs",
        epochs,
        "to let some clients train less, give the sampler a `steps` function that returns fewer steps",
    )
    if augment is not None and not callable(augment):
        raise ValueError(
            f"sgd(augment={_validate.shown(augment)}): augment must be a function, such as data.augment.crop_flip()."
        )
    _validate.flags("sgd", keep_optimizer=keep_optimizer, drop_last=drop_last, shuffle=shuffle)
    given = None if batches is None else table_of("sgd", batches, batch_size)
    batching = Batching(batch_size, drop_last=drop_last, shuffle=shuffle, given=given)
    plain = _sgd(of_loss(loss), client_optimizer("sgd", optimizer), batching, epochs)
    if keep_optimizer:
        plain = keeping("sgd", plain)
    if augment is None:
        return plain

    def view(batch: Batch) -> Batch:
        examples, key = batch.examples, jax.random.fold_in(batch.key, _AUGMENT)
        has_x = isinstance(examples, Mapping) and "x" in examples
        if not has_x and not hasattr(examples, "shape"):
            raise ValueError(
                "sgd(augment=...): jfed cannot find the inputs to augment, since the examples are not an array and "
                'have no "x" key. Store the inputs under the key "x".'
            )
        _linked.check_changeable("augment", examples)
        x = examples["x"] if has_x else examples
        # Padding rows would count, and DP-SGD would not bound the influence of an example.
        if influence_each_other(lambda params, x, key: augment(key, x), (), x, key):
            raise ValueError(
                "sgd(augment=...): this augmentation mixes the examples of a batch, so padding rows would affect real "
                "ones. Mix examples inside your loss instead, and give the loss an argument `real` that marks the "
                "rows which are not padding."
            )
        if has_x and getattr(examples.get("y"), "ndim", 0) > 2:
            from jfed.local import _masks

            examples = {**examples, "y": _masks.moved(augment, key, x, examples["y"])}
        augmented = augment(key, x)
        return batch._replace(examples={**examples, "x": augmented} if has_x else augmented)

    def on_views(gradient_of: Gradient) -> Gradient:
        def sums_of(shared: Shared, client: Cohort, params: Tree, batch: Callable[[int], Batch]) -> Sums:
            return gradient_of(shared, client, params, lambda ahead: view(batch(ahead)))

        return sums_of

    def augmenting(work: Any) -> ClientWork:
        # Around all that `remake` adds, so that a method that reads a batch sees what the loss sees.
        viewing = work.remake(lambda gradient_of, optimizer: (on_views(gradient_of), optimizer))
        return viewing._replace(remake=lambda change: augmenting(work.remake(change)))

    return augmenting(plain)


def _sgd(sums_of: Gradient, optimizer: optax.GradientTransformation, batching: Batching, epochs: int) -> ClientWork:
    optimizer = _running.beside_statistics(optimizer)

    def start_fn(shared: Shared, client: Cohort) -> Carry:
        # Drawn once a client: drawing in every step would cost a small model more than its training.
        return _start(optimizer, shared, client)._replace(order=shuffle.draw(_keys.of_client(shared, client)))

    def step_fn(shared: Shared, client: Cohort, carry: Carry, t: jax.Array) -> Carry:
        batches = batching.in_epoch(client.size)
        epoch = t // batches

        def batch(ahead: int) -> Batch:
            if isinstance(carry.order, poisson.Poisson):
                key = jax.random.fold_in(jax.random.fold_in(_keys.of_client(shared, client), t + ahead), _POISSON)
                place, real = poisson.places(key, carry.order, client.size, batching.size)
                return _batch(shared, client, client.start + place, real, t, ahead)
            place, real = batching.places(shared, client, carry.order, t + ahead, batches, epoch)
            return _batch(shared, client, client.start + place, real, t, ahead)

        with _whole_batches.of(lambda: batching.size) if batching.drop_last else contextlib.nullcontext():
            sums = _running.as_step(sums_of)(shared._replace(epoch=epoch), client, carry.params, batch)
        carry = carry._replace(loss=_terms.with_batch(carry.loss, sums), examples=carry.examples + sums.examples)
        return _descend(optimizer, shared, client, carry, sums, epoch, t, last=t + 1 >= client.steps)

    local_steps = _marks.LocalSteps(
        batch_size=batching.size, shuffles=batching.is_plain, batching=None if batching.is_plain else batching
    )
    return ClientWork(
        steps=_marks.add(lambda size: batching.steps(size, epochs), local_steps=local_steps),
        start=start_fn,
        step=step_fn,
        finish=_finish,
        remake=lambda change: _sgd(*change(sums_of, optimizer), batching, epochs),
        whole=whole(sums_of, batching.size),
    )


@_origins.recorded
def full_batch(
    loss: Loss,
    optimizer: optax.GradientTransformation,
    *,
    epochs: int = 1,
    chunk_size: int = 64,
    keep_optimizer: bool = False,
) -> ClientWork:
    """Full-batch training (B = infinity): one optimizer step a pass over the client's examples.

    The gradient is summed over chunks, so memory does not grow with the client; a client does
    `epochs * ceil(n / chunk_size)` local steps, and one stopped in the middle of a pass keeps the
    passes it completed.

    Args:
      loss: `(params, batch, key) -> [B]`; `jfed.local` lists other forms.
      optimizer: the client optimizer.
      epochs: passes over the client's examples.
      chunk_size: the examples computed at once. It does not change the result of a loss that draws nothing and treats
        examples one by one.
      keep_optimizer: whether each client continues with the optimizer state of its last round; the method then needs
        `num_clients`. With one epoch, an Adam that starts anew is sign descent.

    Returns:
      The work of a client.
    """
    _validate.at_least_one(
        "full_batch",
        "epochs",
        epochs,
        "to let some clients train less, give the sampler a `steps` function that returns fewer steps",
    )
    _validate.at_least_one("full_batch", "chunk_size", chunk_size, "a good start is 64")
    _validate.flags("full_batch", keep_optimizer=keep_optimizer)
    work = _full_batch(of_loss(loss), client_optimizer("full_batch", optimizer), epochs, chunk_size)
    return keeping("full_batch", work) if keep_optimizer else work


def _full_batch(sums_of: Gradient, optimizer: optax.GradientTransformation, epochs: int, chunk_size: int) -> ClientWork:
    optimizer = _running.beside_statistics(optimizer)

    def step_fn(shared: Shared, client: Cohort, carry: Carry, t: jax.Array) -> Carry:
        chunks = num_batches(client.size, chunk_size)
        # Only DP-SGD needs it here, and `deploy` compares these operations with those of nodes of other versions.
        epoch = t // chunks if _marks.of(sums_of).private is not None else None
        carry = _add_chunk(sums_of, chunk_size, shared._replace(epoch=epoch), client, carry, t)

        def end_of_pass(carry):
            last = t + chunks >= client.steps  # no further pass is completed
            carry = _descend(optimizer, shared, client, carry, carry.so_far, t // chunks, t, last=last)
            return carry._replace(so_far=_nothing(shared))

        return jax.lax.cond((t + 1) % chunks == 0, end_of_pass, lambda c: c, carry)

    return ClientWork(
        steps=_marks.add(
            lambda size: epochs * num_batches(size, chunk_size), local_steps=_marks.LocalSteps(batch_size=chunk_size)
        ),
        start=lambda shared, client: _start(optimizer, shared, client)._replace(so_far=_nothing(shared)),
        step=step_fn,
        finish=_finish,
        remake=lambda change: _full_batch(*change(sums_of, optimizer), epochs, chunk_size),
        whole=whole(sums_of, chunk_size),
    )


@_origins.recorded
def gradient(loss: Loss, *, chunk_size: int = 64) -> ClientWork:
    """The mean gradient over all the client's examples at the global model, and no training.

    It keeps the gradient itself (FederatedSGD). A client stopped early averages the examples it saw. Arguments are
    those of `full_batch`.
    """
    _validate.at_least_one("gradient", "chunk_size", chunk_size, "a good start is 64")
    sums_of = of_loss(loss)

    def step_fn(shared: Shared, client: Cohort, carry: Carry, t: jax.Array) -> Carry:
        # A cohort built with another work's steps may ask for more than one pass.
        once = client._replace(size=jnp.where(t < num_batches(client.size, chunk_size), client.size, 0))
        return _add_chunk(sums_of, chunk_size, shared, once, carry, t)

    return ClientWork(
        steps=lambda size: num_batches(size, chunk_size),
        start=lambda shared, client: _without_training(shared, ()),
        step=step_fn,
        finish=_finish_gradient,
        whole=whole(sums_of, chunk_size),
    )


@_origins.recorded
def stochastic_gradient(loss: Loss, *, batch_size: int) -> ClientWork:
    """The mean gradient at the model over examples drawn without replacement, and no training: one step a round.

    It keeps the gradient itself, for a server to descend, or for a peer whose optimizer state persists from round to
    round. A client of fewer than B examples takes all. Asked for more steps, it averages over as many batches, which
    are an epoch's. Arguments are those of `sgd`.

    >>> work = stochastic_gradient(lambda w, x, key: (w - x) ** 2, batch_size=2)
    >>> print(work.steps(jnp.array([4, 5, 0])))
    [1 1 1]
    """
    _validate.at_least_one(
        "stochastic_gradient",
        "batch_size",
        batch_size,
        "32 is usual, and local.gradient uses all of a client's examples",
    )
    sums_of = of_loss(loss)

    def start_fn(shared: Shared, client: Cohort) -> Carry:
        return _without_training(shared, shuffle.draw(_keys.of_client(shared, client)))

    def step_fn(shared: Shared, client: Cohort, carry: Carry, t: jax.Array) -> Carry:
        batches = num_batches(client.size, batch_size)
        place, real = places(client.size, t % batches, batch_size)
        row = client.start + shuffle.position(carry.order, place, client.size, epoch=t // batches)
        batch = _batch(shared, client, row, real, t)
        with _whole_batches.of_first_batches(batch_size):
            return _added(carry, _running.as_step(sums_of)(shared, client, carry.params, lambda ahead: batch))

    return ClientWork(
        steps=lambda size: jnp.ones_like(jnp.asarray(size)),
        start=start_fn,
        step=step_fn,
        finish=_finish_gradient,
        whole=whole(sums_of, batch_size),
    )


def _batch(shared: Shared, client: Cohort, row: jax.Array, real: jax.Array, t: jax.Array, ahead: int = 0) -> Batch:
    """Reads the batch of step t; one that a step looks at `ahead` has another key than in its own step."""
    key = jax.random.fold_in(_keys.of_client(shared, client), t)
    batch = Batch(tree.take(shared.examples, row), real, jax.random.fold_in(key, ahead) if ahead else key)
    return batch if shared.tampering is None else shared.tampering.batch(batch)


def _add_chunk(sums_of: Gradient, chunk_size: int, shared: Shared, client: Cohort, carry: Carry, t: jax.Array) -> Carry:
    def chunk(ahead: int) -> Batch:
        row, real = client_rows(client, (t + ahead) % num_batches(client.size, chunk_size), chunk_size)
        return _batch(shared, client, row, real, t, ahead)

    return _added(carry, _running.as_step(sums_of)(shared, client, carry.params, chunk))


def _added(carry: Carry, sums: Sums) -> Carry:
    """Adds the sums of a batch to those of the current pass, and of the round."""
    return carry._replace(
        so_far=jax.tree.map(jnp.add, carry.so_far, Sums(*sums[:3])),
        loss=_terms.with_batch(carry.loss, sums),
        examples=carry.examples + sums.examples,
    )


def _without_training(shared: Shared, order: Tree) -> Carry:
    return Carry(shared.params, (), order, _nothing(shared), _terms.no_loss(shared), jnp.zeros(()))


def _nothing(shared: Shared) -> Sums:
    """An empty sum. In half precision a long one would stall: sums are kept in float32 or better."""
    wide = jax.tree.map(lambda p: jnp.zeros(p.shape, tree.wide_dtype(p)), shared.params)
    return Sums(wide, jnp.zeros(()), jnp.zeros(()))


def _mean(shared: Shared, summed: Sums, params: Tree) -> Tree:
    """Mean gradient in the dtypes of `params`; 0 over no example."""
    share = tree.ratio(1.0, summed.examples)  # a division for each parameter would take as long as its update
    share = after(share, summed.gradient)  # by then all have read the params, which the update may overwrite
    mean = jax.tree.map(lambda g, p: (g * share).astype(p.dtype), summed.gradient, params)
    return mean if shared.tampering is None else shared.tampering.gradient(mean)


def _start(optimizer: optax.GradientTransformationExtraArgs, shared: Shared, client: Cohort) -> Carry:
    state = _keys.with_own_keys(optimizer.init(shared.params), _keys.of_client(shared, client))
    return Carry(shared.params, state, (), (), _terms.no_loss(shared), jnp.zeros(()))


def _descend(
    optimizer: optax.GradientTransformationExtraArgs,
    shared: Shared,
    client: Cohort,
    carry: Carry,
    sums: Sums,
    epoch: jax.Array,
    t: jax.Array,
    *,
    last: jax.Array,
) -> Carry:
    """One step of the client optimizer along the mean gradient of a batch or a pass."""
    _optimizer.check_precision(carry.params)
    further = {"last": last} if accumulates(carry.optimizer) else {}
    further |= _keys.for_seeded(carry.optimizer, lambda: jax.random.fold_in(_keys.of_client(shared, client), t))
    updates, state = optimizer.update(
        _mean(shared, sums, carry.params),
        carry.optimizer,
        carry.params,
        anchor=shared.params,
        round=shared.round,
        epoch=epoch,
        value=tree.ratio(sums.loss, sums.examples),
        extra=shared.extra,
        memory=client.state,
        **further,
    )
    return carry._replace(params=optax.apply_updates(carry.params, updates), optimizer=state)


def _finish(shared: Shared, client: Cohort, carry: Carry) -> tuple[Tree, Tree]:
    pseudo_gradient = jax.tree.map(jnp.subtract, shared.params, carry.params)
    return pseudo_gradient, _terms.reported(carry.loss) | {"examples": carry.examples}


def _finish_gradient(shared: Shared, client: Cohort, carry: Carry) -> tuple[Tree, Tree]:
    return _mean(shared, carry.so_far, shared.params), _terms.reported(carry.loss) | {"examples": carry.examples}
