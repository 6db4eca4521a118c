"""Data-parallel training: every worker has the whole model and a share of the batch; gradients are averaged.

A step of n workers equals a step of one on the whole batch. Only the average is communicated, by any all-reduce of
`jfed.collectives`, or by compressed messages.

It is an `Algorithm` whose round is one step and whose cohort is a batch, so `jfed.run` drives it; `batches` makes the
sampler.

Notation: n workers, B examples in a batch, m microbatches.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.extend.core import ClosedJaxpr
from jax.sharding import Mesh

from jfed import shuffle, tree
from jfed._base import _marks, _running, _validate
from jfed._distributed import _explicit
from jfed._jax import passes
from jfed._storage._checkpoints.workers import has_rows_for_workers
from jfed._training import _optimizer
from jfed.collectives import _buckets
from jfed.core import Algorithm, Population, Tree
from jfed.parallel.replicated import _losses, _workers


@has_rows_for_workers("uplink")
class DataParallelState(NamedTuple):
    """State of `data_parallel` between two steps."""

    params: Tree
    optimizer: Tree  # its state
    uplink: Tree  # leaves [n, ...], each worker's state of its uplink
    step: jax.Array  # [] int32, steps completed


@_explicit.takes_mesh
def data_parallel(
    loss: Callable,
    optimizer: optax.GradientTransformation,
    *,
    workers: Mesh | int,
    all_reduce: Callable | None = None,
    uplink: optax.GradientTransformation | None = None,
    accumulate: int = 1,
    separate: bool = False,
    gradient_norm: bool = False,
) -> Algorithm:
    """Data-parallel training whose gradients are averaged by any all-reduce.

    `round(state, batch, key)`: leaves of the batch are [B, ...], worker 0's examples first. Metrics: `"loss"`, the
    mean over the batch.

    On accelerators, the ring and the bidirectional ring send a gradient of 64 MB or more in up to eight buckets, in the
    order of the backward pass, if there are one microbatch and at most 16 devices. An `uplink` compresses as it does
    without buckets, and its messages travel in them. `compressed.ring` takes up to four buckets with `quantize`,
    `natural`, `low_precision` or `e3m0`. Each has its own scales and random rounding, so results differ from a CPU's by
    the noise of the compression. Other compressors, such as `top_k`, would select other numbers, and keep one bucket;
    give them as an `uplink`.

    An `all_reduce` of your own gets the tree if it can take one, and otherwise all arrays of one dtype as one vector,
    of any length. Without an uplink, it also gets `key` and `round` if it names them, as in DiLoCo. When the step is
    traced, jfed tries it on a tiny input. It refuses an exact one that returns the mean, or different results on
    different workers, and other wrong sums, also at a length that the workers do not divide. One that takes
    `key` may be as lossy as it likes. There is no trial above 128 workers. One that spans several axes, or leaves
    workers out of a `ppermute`, is tried only if a single process has all devices.

    Guarantees:
      * With an exact all-reduce it equals one worker on the whole batch, up to the order of additions.
      * Workers send gradients and the loss only, so an all-reduce must give all of them the same bits, as those of
        `jax.lax` and `jfed.collectives` do.

    Args:
      loss: `(params, batch, key) -> [B]`, or their mean; or a pair `(total, count)`, [B] or [] each, for a loss that
        is the sum of totals over the sum of counts, as a mean over tokens is. Each worker and microbatch has a key of
        its own, and so has the all-reduce or uplink.
      optimizer: any optax optimizer; it is also given `value`, the loss.
      workers: a mesh, all of whose devices take part, or a number of workers to simulate on one device.
      all_reduce: `(x, axis_name) -> sum over workers`, by default `jax.lax.psum`; any of `jfed.collectives`, also
        compressed, which are given `key` and `round`.
      uplink: compresses each worker's gradient, such as `compress.error_feedback(compress.top_k(0.01))`. It is given
        the params, the worker's own `key`, and `round`. With an `all_reduce`, messages travel as in
        `collectives.all_reduced`. Without one all workers gather them, so bytes grow with n.
      accumulate: m; each worker splits its share into m microbatches, and averages their gradients before it sends.
      separate: treat each microbatch as a batch of its own, whose examples may influence each other, as in batch
        normalisation per worker. The result then depends on n and m; running statistics are the workers' mean.
        Without it, such a loss is refused.
      gradient_norm: adds the metric `"gradient_norm"`, the Euclidean norm of what the optimizer is given.

    Returns:
      An `Algorithm` whose round is one optimizer step, and whose state is a `DataParallelState`.

    Raises:
      ValueError: when traced, if n m does not divide the batch or, unless `separate`, the loss is a sum over examples.

    >>> sgd = data_parallel(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5), workers=2)
    >>> state, metrics = jax.jit(sgd.round)(sgd.init(0.0), jnp.array([1.0, 3.0, 5.0, 7.0]), jax.random.key(0))
    >>> print(state.params, metrics["loss"])
    2.0 10.5
    """
    where = "data_parallel"
    team = _workers.of(where, workers)
    optimizer = _running.beside_statistics(_optimizer.transform_of(where, "optimizer", optimizer))
    mean = _workers.mean(where, team, all_reduce, uplink)
    one = _losses.total_and_gradient(where, loss)
    _validate.flags(where, gradient_norm=gradient_norm)

    def init_fn(params: Tree) -> DataParallelState:
        params = _workers.placed(team, params)
        links = _workers.each(team, mean.init)(params)
        state = DataParallelState(params, optimizer.init(params), links, jnp.zeros((), jnp.int32))
        return _workers.placed(team, state)

    def step(state: DataParallelState, parts: Tree, key: jax.Array) -> tuple[DataParallelState, dict]:
        params, inner, link, count = state
        loss_key, wire_key = jax.random.split(key)
        own_key = jax.random.fold_in(loss_key, lax.axis_index(team.axis_name))
        total, gradient = accumulated(one, params)(params, parts, own_key)
        total = total._replace(count=lax.pmean(total.count, team.axis_name))
        value, gradient = _losses.over_count(total, gradient, params)

        def program() -> ClosedJaxpr:
            return passes.flat(lambda: accumulated(one, params)(params, parts, own_key)[1])

        # A loop over microbatches returns all gradients at once.
        buckets = _buckets.planned(all_reduce, gradient, team.axis_name, program) if accumulate == 1 else None
        gradient, value, link = mean.update(gradient, value, link, params, key=wire_key, round=count, buckets=buckets)
        updates, inner = optimizer.update(gradient, inner, params, value=value)
        metrics = {"loss": value} | ({"gradient_norm": jnp.sqrt(squared_length(gradient))} if gradient_norm else {})
        return DataParallelState(_optimizer.stepped(params, updates), inner, link, count + 1), metrics

    spread = _workers.stepping(team, step, DataParallelState, "uplink")
    round_fn = _workers.in_microbatches(where, team, loss, spread, accumulate, separate)
    return Algorithm(init_fn, round_fn, lambda state: _optimizer.evaluated(state.params, state.optimizer))


def squared_length(gradient: Tree) -> jax.Array:
    """The sum of the squares of a gradient, without running statistics. It is a report, and has no derivative."""
    arrays = jax.tree.leaves(tree.wide(tree.without_running(lax.stop_gradient(gradient))))
    return sum((jnp.sum(jnp.square(jnp.abs(x))) for x in arrays), jnp.zeros((), jnp.float32))


def accumulated(loss_and_gradient: Callable, like: Tree) -> Callable:
    """Accumulates gradients, shaped `like`, over microbatches: `(params, parts [m, b, ...], key) -> (loss, gradient)`.

    The activations of one microbatch are in memory at a time. Gradients are added up in float32 or better, and
    averaged; those of a loss with a count stay sums in float32, as are loss and count.
    """

    def gradient_fn(params: Tree, parts: Tree, key: jax.Array) -> tuple[_losses.Total, Tree]:
        (m,) = {x.shape[0] for x in jax.tree.leaves(parts)}
        value, gradient = _workers.added_up(
            lambda part: loss_and_gradient(params, part[0], jax.random.fold_in(key, part[1])), (parts, jnp.arange(m))
        )
        if m == 1 or (isinstance(value, _losses.Total) and value.count is not None):
            return value, gradient
        return jax.tree.map(lambda x: x / m, value), jax.tree.map(lambda g, p: (g / m).astype(p.dtype), gradient, like)

    return gradient_fn


def batches(batch_size: int, *, key: jax.Array) -> Callable:
    """A sampler of batches for `jfed.run`, in epochs without replacement over all examples of a population.

    If B does not divide the number of examples, some batches end one epoch and begin the next.

    `key` determines the order; the run's own key does not change it. The sampler is `(population, key, t) -> batch`,
    with leaves [B, ...]. `run.stream` and `experiment.record` read the same batches from a `data.Source`.

    >>> sampler = jax.jit(batches(3, key=jax.random.key(0)))
    >>> population = Population(jnp.arange(4), jnp.array([0]), jnp.array([4]))
    >>> drawn = jnp.concatenate([sampler(population, None, t) for t in range(4)])
    >>> print(jnp.sort(drawn.reshape(3, 4)))
    [[0 1 2 3]
     [0 1 2 3]
     [0 1 2 3]]
    """
    _validate.at_least_one("batches", "batch_size", batch_size, "128 is usual")
    words = shuffle.draw(key)

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Tree:
        del key
        size = jax.tree.leaves(population.examples)[0].shape[0]
        return tree.take(population.examples, _rows(words, batch_size, size, t))

    return _marks.add(sample, reads=_marks.Reading(functools.partial(_rows, words, batch_size)))


def _rows(words: jax.Array, batch_size: int, size: Any, t: jax.Array) -> jax.Array:
    """The numbers of the examples in batch t, among `size` of them."""
    if size < batch_size:
        raise ValueError(
            f"batches(batch_size={batch_size}): there are {size} examples in the data, too few for one batch. Use a "
            f"batch_size of at most {size}."
        )
    first = jnp.asarray(t, jnp.uint32) * batch_size  # wraps after 2^32 examples
    epoch = first // size
    place = (first - epoch * size).astype(jnp.int32) + jnp.arange(batch_size)
    now, later = (shuffle.position(words, place % size, size, epoch=epoch + i) for i in range(2))
    return jnp.where(place < size, now, later)
