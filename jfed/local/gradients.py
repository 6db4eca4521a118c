"""Batches of a client, and sums of loss and gradient over their examples.

A method that changes what clients descend, rather than how, hands `ClientWork.remake` a function from
one `Gradient` to another.

Notation: n examples of the client, B batch size.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import _reverse, tree
from jfed._base import _marks, _validate
from jfed._base._running import as_step
from jfed._programs import _fixed
from jfed._programs._probe import influence_each_other
from jfed._training import _keys, _stepping, _whole_batches
from jfed.core import Cohort, Shared, Tree
from jfed.local import _terms
from jfed.statistics import is_running
from jfed.tree import wide

Loss = Callable[..., jax.Array | tuple[Any, Any]]
"""`(params, batch, key) -> [B]`, or a pair `(total [B], count [B])`, with an argument `real` [B] if it takes one.

Either may be paired with a dict of terms to log. See `jfed.local`.
"""

_SHORT_BATCH = (
    "loss(params, batch, key): in this loss the examples of a batch influence each other, and a short batch is filled "
    "with copies of one example. Give the loss an argument `real`, one bool per row, and ignore the rows where it is "
    "False; or let local.sgd leave short batches out, by drop_last=True."
)


class Batch(NamedTuple):
    """Examples of one client.

    Attributes:
      examples: leaves [B, ...].
      real: [B] bool; the others fill a short batch and repeat a row that is real.
      key: for whatever the loss draws.
    """

    examples: Tree
    real: jax.Array
    key: jax.Array


class Sums(NamedTuple):
    """Sums over real examples.

    Attributes:
      gradient: of the per-example gradients; float32 where float16 might not hold it.
      loss: [] float, of the per-example losses.
      examples: [] float, what the others are divided by: examples, or the counts that a loss returns.
    """

    gradient: Tree
    loss: jax.Array
    examples: jax.Array


Gradient = Callable[[Shared, Cohort, Tree, Callable[[int], Batch]], Sums]
"""`(shared, client, params, batch) -> Sums`; `batch(0)` are the step's own examples, `batch(k)` those k steps ahead,
the epoch starting over after its last."""


def of_loss(loss: Loss) -> Gradient:
    """The gradient of a loss over the step's own examples."""
    _validate.parts("local training", loss=loss)
    takes_real = _validate.takes(loss, "real")

    def gradient_fn(shared: Shared, client: Cohort, params: Tree, batch: Callable[[int], Batch]) -> Sums:
        del client
        examples, real, key = batch(0)
        objective, loss_once = None if shared is None else shared.objective, _fixed.traced_once(loss)
        for path, leaf in jax.tree.leaves_with_path(params):
            if not jnp.issubdtype(jnp.result_type(leaf), jnp.inexact):
                raise ValueError(
                    f"params{jax.tree_util.keystr(path)} has dtype {jnp.result_type(leaf)} and cannot be trained, "
                    "since gradients need floats. Keep fixed arrays outside params (models.from_nnx does so), and "
                    "store counters as floats. For a quantised model, train models.lora instead."
                )

        def sums_of(params: Tree, examples: Tree, real: jax.Array, key: jax.Array) -> tuple[Sums, _terms.Terms]:
            least_one = real.at[0].set(True) if takes_real or objective else real  # a mean over rows never divides by 0

            def total(params: Tree) -> tuple[jax.Array, jax.Array, _terms.Terms]:
                of_work: dict[str, Any] = {}
                with _validate.leaf_names("local training", "loss", examples):
                    if objective is not None:
                        trained = [params]
                        plain = _without_terms(loss_once, trained, of_work)
                        values = objective(plain, shared, params, Batch(examples, least_one, key))
                        trained.clear()  # the objective may keep the loss beyond this trace
                    elif takes_real:
                        values = loss_once(params, examples, key, real=least_one)
                    else:
                        values = loss_once(params, examples, key)
                values, terms = _terms.split(values)
                values, count = _pair(values, real)
                value = jnp.sum(jnp.where(real, values, 0.0), dtype=float)
                return value, jnp.sum(count, dtype=float), _terms.summed(of_work | terms, real)

            if _stepping.is_on() and _validate.is_concrete((params, examples)):
                total(params)  # which shows the user real values; a gradient has tracers
            _reverse.check_tangents(loss, total, params)
            (value, count, terms), gradient = tree._sum_and_gradient("local.gradients.of_loss", total)(params)
            return Sums(gradient, value, count), terms

        # Without an objective of its own, a method has the gradient that all others have.
        sums, terms = (sums_of if objective else _fixed.traced_once(sums_of, of=loss))(params, examples, real, key)
        # After the trace above, which names plainer mistakes.
        if not takes_real and _counts_filling(without_terms(loss) if terms else loss, params, examples, key):
            factor = _whole_batches.required(real, _SHORT_BATCH)
            sums = jax.tree.map(lambda x: x * factor.astype(x.dtype), sums)
        return _terms.beside(sums, terms, shared)

    return gradient_fn


def without_terms(loss: Loss, trained: Tree = None, terms: dict[str, Any] | None = None) -> Loss:
    """The same loss without the terms that it logs; those of its first call with `trained` are put into `terms`."""
    return _without_terms(loss, [trained], terms)


def _without_terms(loss: Loss, trained: list[Tree], terms: dict[str, Any] | None) -> Loss:
    @functools.wraps(loss, updated=())
    def loss_fn(params: Tree, *args: Any, **kwargs: Any) -> Any:
        values, own = _terms.split(loss(params, *args, **kwargs))
        if terms == {} and any(params is one for one in trained):
            terms.update(own)
        return values

    return _marks.in_place_of(loss, loss_fn)


def _pair(returned: Any, real: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Totals [B], and counts [B] that are 0 where no example is real."""
    two = isinstance(returned, tuple) and len(returned) == 2
    values, count = returned if two else (returned, real)
    shapes: list[Any] = [getattr(x, "shape", type(x).__name__) for x in (values, count)]
    if shapes != [real.shape] * 2:
        first, second = (f"an array of shape {one}" if isinstance(one, tuple) else f"a {one}" for one in shapes)
        found = f"a pair ({first}, {second})" if two else first
        cure = {(): "leave out the mean over the batch", (*real.shape, 1): "drop the last axis with [:, 0]"}.get(
            shapes[0],
            "average over all axes but the batch, reshape labels that broadcast against the predictions, and return "
            "nothing else",
        )
        if isinstance(shapes[0], str):
            cure = "return the losses as one array"
        elif shapes[0] == real.shape:
            cure = "return only the losses, or a pair (total, count) in which both arrays have that shape"
        raise ValueError(
            f"loss returned {found} for a batch of {real.shape[0]}, but it must return one value per example, shape "
            f"{real.shape}. In the loss function, {cure}."
            + (f" {_terms.TO_LOG}." if isinstance(returned, tuple) else "")
        )
    if two and count.dtype == bool:
        raise ValueError(
            "loss returned a pair whose second value is boolean, but apart from a count or a dict of terms to log, a "
            "loss returns nothing else. Return only the losses, or return (loss, {'name': term}) to log the value, or "
            "convert it with .astype(int) if it is a count."
        )
    return values, jnp.where(real, _terms.as_count(count), 0) if two else real


def _counts_filling(loss: Loss, params: Tree, examples: Tree, key: jax.Array) -> bool:
    """Whether rows that fill a short batch would change the gradient of others.

    They do if examples influence each other in the loss, or if it measures running statistics of a batch.
    """

    @as_step
    def measured(params: Tree, examples: Tree, key: jax.Array) -> list[jax.Array]:
        """The gradients of running statistics, again for every row: each must be independent of all."""
        gradient = jax.grad(lambda params: jnp.sum(jax.tree.leaves(loss(params, examples, key))[0]))(params)
        found = [node for node in jax.tree.leaves(gradient, is_leaf=is_running) if is_running(node)]
        rows = jax.tree.leaves(examples)[0].shape[0]
        return [jnp.broadcast_to(x, (rows, *x.shape)) for x in jax.tree.leaves(found)]

    return influence_each_other(loss, params, examples, key) or (
        tree.has_running(params) and influence_each_other(measured, params, examples, key)
    )


def training_only(shared: Shared, params: Tree, trained: Tree) -> Shared:
    """Tells a gradient which of its entries will be used, so that DP-SGD spends its clipping norm on those alone.

    Args:
      shared: what the gradient would be given.
      params: at which it is taken.
      trained: a tree with some paths of `params`, whose leaves are bools or masks; all other paths are frozen. It must
        not depend on examples.

    Returns:
      What to give the gradient instead. Entries that `shared` has frozen stay so.
    """
    before, now = shared.trains or {}, tree.by_path(trained)
    both = {path: before.get(path, True) & (now.get(path, False) != 0) for path in tree.by_path(params)}
    return shared._replace(trains=both)


def inside_clipping(gradient_fn: Callable) -> Callable:
    """Marks and returns a change of a gradient to other parameters, whose gradient DP-SGD then clips and perturbs."""
    return _marks.add(gradient_fn, under_dp="inside clipping")


def mean_of(sums: Sums) -> Tree:
    """The mean gradient; 0 over no example."""
    share = 1.0 / divisor(sums)
    return jax.tree.map(lambda g: (g * share).astype(g.dtype), sums.gradient)


def divisor(sums: Sums) -> jax.Array:
    """What makes a mean of a sum: 1 where nothing was counted, so that a mean is finite even if unused."""
    return jnp.where(sums.examples > 0, sums.examples, 1.0)


def whole(gradient: Gradient, batch_size: int) -> Callable[[Shared, Cohort, Tree], Sums]:
    """`(shared, client, params) -> Sums` over all of a client's examples, a batch at a time, in float32 or better."""

    @as_step
    def sums_fn(shared: Shared, client: Cohort, params: Tree) -> Sums:
        key = jax.random.fold_in(_keys.of_client(shared, client), 2**31 - 1)  # past any local step

        def chunk(t: jax.Array) -> Sums:
            row, real = client_rows(client, t, batch_size)
            batch = Batch(tree.take(shared.examples, row), real, jax.random.fold_in(key, t))
            batch = batch if shared.tampering is None else shared.tampering.batch(batch)
            sums = gradient(_terms.naming(shared, ()), client, params, lambda ahead: batch)
            return sums._replace(gradient=wide(sums.gradient))

        nothing = tree.zeros(jax.eval_shape(chunk, jnp.int32(0)))
        chunks = num_batches(client.size, batch_size)
        return jax.lax.fori_loop(0, chunks, lambda t, sums: jax.tree.map(jnp.add, sums, chunk(t)), nothing)

    return sums_fn


def client_rows(client: Cohort, batch: jax.Array, batch_size: int) -> tuple[jax.Array, jax.Array]:
    """Rows of a client's `batch`-th run of examples in stored order.

    Returns `(row, real)`: [B] int32 rows of the cohort's examples, and [B] bool, False past the client's end, where
    `row` repeats a row of the client.
    """
    place, real = places(client.size, batch, batch_size)
    return client.start + place, real


def num_batches(size: jax.Array, batch_size: int) -> jax.Array:
    """ceil(size / batch_size), and 1 for a client without examples: it divides."""
    return jnp.maximum(-(-size // batch_size), 1)


def places(size: jax.Array, batch: jax.Array, batch_size: int) -> tuple[jax.Array, jax.Array]:
    """Places [B] of a batch in an order of `size` examples, and which of them there are."""
    place = batch * batch_size + jnp.arange(batch_size)
    return jnp.minimum(place, jnp.maximum(size, 1) - 1), place < size
