"""DP-SGD at the client: no single example changes the distribution of what a client sends much.

Every example's gradient is clipped, and each local step adds Gaussian noise to their sum (Abadi et al. 2016,
arXiv:1607.00133, Algorithm 1). The server need not be trusted.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _marks, _origins, _validate
from jfed._programs._probe import influence_each_other
from jfed._training import _linked, _whole_batches
from jfed._training._influence import with_noise
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.local.gradients import Batch, Gradient, Sums, mean_of
from jfed.privacy import _clipping, _frozen, _remade
from jfed.privacy.users import clip_to, normal


@_origins.recorded
def private_examples(
    work: ClientWork, *, clip: float, noise: float | Callable[[jax.Array], jax.Array], batch_size: int
) -> ClientWork:
    """The same local training with clipped gradients of single examples and noise in each step.

    An example is in one batch of an epoch. If a client trains E epochs in each of R rounds, its examples have the
    guarantee `privacy.epsilon(noise=noise, rounds=E * R, delta=...)`; two data sets are neighbours if one example is
    replaced by an empty one. `local.poisson_batches` amplifies this. The loss that a round reports, the mean of its
    batches' losses, is not private, so a client optimizer that needs it is refused.

    Methods that use examples in another way than by one gradient a step have no such guarantee. Mime, MimeLite,
    q-FedAvg, AFL, IFCA, FedKSeed, Per-FedAvg, FedMatch, pFedMe with several inner steps, and SemiFL with thresholds by
    client refuse this work.

    The norm that is clipped is that of the trained parameters. It leaves out what a method freezes, as `fine_tune`,
    LoRA and FedRep do, and arrays that the optimizer freezes, as with `optax.freeze`.

    The norms follow from the inputs and output gradients of products, convolutions and embeddings, so most gradients
    of single examples are never formed. An example whose gradient or norm is not finite counts as an empty one.

    A later `remake` of this work stays private. A change of the gradient that reads the batch or its loss, mixes
    examples or replaces the batch's key is applied to each example alone and clipped with it, and so are all changes
    before it. Other changes, such as a proximal term or an augmentation, are applied to the noisy gradient of the
    batch. A change is refused if it takes several gradients in a step, or reads other batches or `shared.examples`.
    Terms in the client optimizer see only the noisy gradient.

    The guarantee is void with a `step` that takes several of these, with a `start` or `finish` that reads examples,
    and with examples that a function closes over, or that a method keeps in `client.state` or `shared.extra`. A
    comparison refuses these under `privacy=example`; your own loop is not checked, and gets no epsilon from jfed.
    Whether examples influence each other is read from the program, or else tried on random numbers.

    For epsilon = 4 without amplification, take `noise=privacy.noise_for(4.0, rounds=E * R, delta=1e-5)`. With
    `local.poisson_batches(work)`, you may also give the `rate` of its batches to the accountant; `rounds` must then be
    the number of all local steps of a client, not of its epochs.

    The clipped norm covers:

      * in `fine_tune` the selected layers, and in FedBABU the body;
      * in LoRA, also of a whole model, A and B and a head or biases beside them; in FFA-LoRA not A; and a client's own
        columns if ranks differ;
      * in FedRep the head in its epochs, and then the body;
      * in HeteroFL and FedRolex the client's sub-model;
      * with `optax.freeze` or `optax.set_to_zero` in the client optimizer, the arrays that it updates;
      * in a `work.remake` of your own, what it declares by `local.gradients.training_only`; by default everything.

    Tied weights, checkpoints and mixed precision need no gradients of single examples. For a weight that is used
    outside products, convolutions and embeddings, or within `lax.scan` or `lax.cond`, each example's gradient is
    formed; a note says so if a loop or a branch hides many. On an accelerator, the examples of a batch are vectorised
    within a quarter of the memory.

    Args:
      work: the local training, such as `local.sgd(...)`.
      clip: the largest norm of an example's gradient.
      noise: times `clip`, the standard deviation of the noise; or a function that gives it for the size of a client.
      batch_size: that of `work`; the sum is divided by it, also in an epoch's last, shorter batch. With
        `local.full_batch` it is the `chunk_size`: with one far above the number of examples, steps are small.

    Returns:
      The private work.

    Raises:
      ValueError: when traced, if examples of a batch influence each other in the loss, as in `unlabelled.simclr`.

    >>> from jfed import local
    >>> work = local.sgd(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1), batch_size=10)
    >>> private = private_examples(work, clip=1.0, noise=1.0, batch_size=10)
    """
    _validate.positive("private_examples", "clip", clip, "the median norm of an example's gradient is usual")
    if not callable(noise):
        _validate.at_least_zero(
            "private_examples", "noise", noise, "privacy.noise_for computes the noise for a target epsilon"
        )
    _validate.at_least_one("private_examples", "batch_size", batch_size, "use the same batch size as the work")
    if getattr(_marks.of(work.steps).local_steps.batching, "given", None) is not None:
        raise ValueError(
            "private_examples(work): the work has custom `batches`, which may repeat an example and so break the DP "
            "guarantee. Leave out `batches` when you make the work."
        )
    if work.remake is None:
        raise ValueError(
            "private_examples(work): DP-SGD must replace the work's gradient, but the work has no `remake` function. "
            "Make the work with local.sgd, or give yours a `remake`."
        )

    def change(gradient: Gradient) -> Gradient:
        def together(shared: Shared, params: Tree, examples: Tree, key: jax.Array) -> Sums:
            batch = Batch(examples, jnp.ones(jax.tree.leaves(examples)[0].shape[0], bool), key)
            given = shared if shared is not None and shared.objective is not None else None
            with _whole_batches.of(lambda: len(batch.real)):
                sums = gradient(given, None, params, lambda ahead: batch)  # type: ignore[arg-type]
            return jax.tree.map(lambda x: x[None], sums)  # no row of it is an example's

        def gradient_fn(shared: Shared, client: Cohort, params: Tree, batch: Callable[[int], Batch]) -> Sums:
            own = batch(0)
            _linked.check_apart("private_examples", own.examples)
            if not _remade.is_whole_batch(own, batch_size):
                declared = _marks.of(work.steps).local_steps.batch_size  # a Poisson batch has more rows than this
                of_work = declared if declared and _remade.is_whole_batch(own, declared) else own.real.shape[0]
                raise ValueError(
                    f"private_examples(batch_size={batch_size}): the work's batches have {of_work} examples. "
                    f"Pass batch_size={of_work}."
                )
            is_probed = not tree.has_running(params) and not _remade.is_for_single_examples(gradient)
            if is_probed and influence_each_other(functools.partial(together, shared), params, own.examples, own.key):
                raise ValueError(
                    "private_examples(work): examples of a batch influence each other in the loss, so DP-SGD cannot "
                    "clip each example's gradient. Use a loss and a model that treat examples independently, or "
                    "user-level DP with privacy.gaussian."
                )

            def one(example: Tree, i: jax.Array) -> tuple[Tree, Tree]:
                def alone(ahead: int) -> Batch:
                    other = own if ahead == 0 else batch(ahead)
                    row = example if ahead == 0 else tree.take(other.examples, i)
                    return Batch(
                        jax.tree.map(lambda x: x[None], row), other.real[i][None], jax.random.fold_in(other.key, i)
                    )

                sums = gradient(shared, client, params, alone)
                return _frozen.zeroed(shared, mean_of(sums)), sums._replace(gradient=())

            jax.eval_shape(lambda: clip_to("private_examples", params, clip))  # refuses running statistics
            at_once = 1 if client is None else max(client.drawn.at_once, 1)
            summed, total = _clipping.clipped_sum(
                one, own.examples, own.real, clip, batch_size=batch_size, clients=at_once
            )
            size = jnp.int32(1) if client is None else client.size  # a probe has no client
            multiplier = noise(size) if callable(noise) else noise
            drawn = normal(jax.random.fold_in(own.key, 2**31 - 1), summed, multiplier * clip)
            # What counts may depend on the examples, so the mean divides by the batch size.
            loss = tree.ratio(batch_size * total.loss, total.examples)
            noisy = with_noise(jax.tree.map(jnp.add, summed, drawn), "examples", noise)
            return Sums(noisy, loss, jnp.full_like(total.examples, batch_size))

        return _remade.noted(gradient_fn, _remade.Private(gradient, change, batch_size, noise))

    return _guarded(work.remake, lambda gradient, optimizer: (change(gradient), _without_loss(optimizer)))


def _guarded(remake: Callable, change: Callable) -> ClientWork:
    """The work remade, which methods know as private however often they remake it again."""

    def within_guarantee(gradient: Gradient, optimizer: optax.GradientTransformation) -> tuple:
        changed, descends = change(gradient, optimizer)
        if not _remade.is_private(gradient):  # this change adds the noise
            return _frozen.for_optimizer(changed, descends), descends
        if changed is not gradient:
            changed = _remade.kept_private(gradient, changed, lambda other: change(other, optimizer)[0])
        if descends is not optimizer:
            plain = optax.with_extra_args_support(descends)
            descends = _without_loss(plain)
            _marks.add(descends.update, computes_as=plain.update)
        return _frozen.for_optimizer(changed, descends), descends

    work = remake(within_guarantee)
    return work._replace(remake=functools.partial(_guarded, work.remake), whole=None, by_example=True)


def _without_loss(optimizer: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """The same client optimizer, which does not receive the loss, since that has no noise."""

    def update_fn(updates: Tree, state: Tree, params: Tree = None, *, value: Any = None, **extra: Any) -> tuple:
        try:
            return optimizer.update(updates, state, params, **extra)
        except (TypeError, ValueError, KeyError):
            optimizer.update(updates, state, params, value=value, **extra)  # raises an error with another cause
        raise ValueError(
            "private_examples(work): its optimizer reads the loss, which has no noise, so no epsilon would hold. Use "
            "another optimizer, such as optax.sgd(0.1)."
        )

    return optax.GradientTransformationExtraArgs(optimizer.init, update_fn)
