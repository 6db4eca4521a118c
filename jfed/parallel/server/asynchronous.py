"""Asynchronous stochastic gradient descent with a parameter server, simulated inside the compiled program.

Each of n workers fetches the latest model, computes a gradient on a batch, sends it to the server, and fetches again;
the server steps at once. No worker waits, but a gradient is stale by the steps made while it was computed.

The order of arrivals does not depend on the training, so it is an argument: `jfed.parallel.server.arrivals`.

Batches are drawn from the run's seed, the worker and the worker's own count, never from the order of arrival. The seed
is drawn from the key of the run's first round, so runs with different keys differ in batches and speeds.

Corrections of stale gradients are optax transforms that are given `stale` and `age`. Old gradients are scaled down, or
the gradient at the current model is estimated from the change of the model since.

Source: Dean et al. 2012, "Large scale distributed deep networks" (NeurIPS); buffers: Dutta et al. 2018
(arXiv:1803.01113).

Notation: n workers, K gradients to a step of the server, B examples in a batch, E examples.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import _reverse, tree
from jfed._base import _validate
from jfed._distributed import _varying
from jfed._programs import _nan
from jfed._storage._checkpoints.workers import has_rows_for_workers
from jfed._training import _optimizer
from jfed.core import Algorithm, Tree
from jfed.parallel.server import _server
from jfed.parallel.server.arrivals import Arrivals


@has_rows_for_workers("sent")
class State(NamedTuple):
    """State of `asynchronous` between two gradients."""

    server: _server.Server  # the latest model, and leaves [n, ...] with the models of workers
    queue: Tree  # state of the arrivals; `simulated`: [n] each, `recorded`: ()
    sent: jax.Array  # [n] int32, gradients that arrived from each worker
    seed: jax.Array  # [] uint32, from the key of the first round
    round: jax.Array  # [] int32, gradients that arrived


def asynchronous(
    loss: Callable,
    optimizer: optax.GradientTransformation,
    *,
    workers: int,
    arrivals: Arrivals,
    batch: Callable,
    correction: optax.GradientTransformation | None = None,
    buffer: int = 1,
) -> Algorithm:
    """Asynchronous training with a simulated parameter server; each round is the arrival of one gradient.

    A round's cohort is the examples from which `batch` draws: with `jfed.run`, the sampler is
    `lambda population, key, t: population.examples`.

    Guarantees:
      * With one worker it is plain gradient descent. `simulated(..., bound=0)` with `buffer=workers` is synchronous
        data-parallel training on the workers' concatenated batches, for any optimizer and a loss that is a mean over
        examples.
      * The model and every loss are determined by the trace, the run's key, and the arguments.
      * No gradient is dropped: one that is not finite makes the model not finite. An event whose `seconds` are not
        finite, since no worker ever arrives or a recorded trace has ended, makes the model NaN.
      * Memory: n + 1 models and the states of optimizer and correction, and one more model in float32 or better if
        K > 1, beside that of a plain training step. In a scan, or with the state donated, an event copies a few models,
        however large n is.

    Args:
      loss: `(params, batch, key) -> [B]` or their mean, [], or a pair `(total, count)`, [B] or [] each, for the sum of
        totals over that of counts. A gradient is that of one worker's batch, whose examples may influence each other; K
        gradients have equal weight.
      optimizer: of the server; it is also given `value`, the mean of the K losses that workers computed.
      workers: n.
      arrivals: `simulated(...)` or `recorded(...)`.
      batch: `(examples, key, worker) -> batch`, pure; `random_batch(B)` for one.
      correction: an optax transform of each arriving gradient. It is given `params`, the current model, and the
        keywords `stale`, the model at which the gradient was computed, and `age`, the server's steps since:
        `scale_by_age`, `delay_compensation`, or an `optax.chain` of them. The server keeps its state.
      buffer: K; the server steps by the mean of every K gradients. Without a bound this is K-batch-async of Dutta et
        al. 2018.

    Returns:
      An `Algorithm`. Metrics: `loss` of the batch at the worker's model, `worker`, `staleness` (`age`), `seconds` since
      the previous event, and `fetched`, [n] bool.

    >>> from jfed import availability
    >>> from jfed.parallel.server.arrivals import simulated
    >>> arrivals = simulated(availability.per_step([1.0, 1.0]))
    >>> method = asynchronous(
    ...     lambda w, x, key: w**2 / 2,
    ...     optax.sgd(0.5),
    ...     workers=2,
    ...     arrivals=arrivals,
    ...     batch=lambda x, key, worker: x,
    ... )
    >>> state = method.init(jnp.array(1.0))
    >>> for _ in range(3):
    ...     state, metrics = jax.jit(method.round)(state, jnp.zeros(1), jax.random.key(0))
    ...     print(method.params(state), metrics["worker"], metrics["staleness"], metrics["seconds"])
    0.5 0 0 1.0
    0.0 1 1 0.0
    -0.25 0 1 1.0
    """
    _validate.at_least_one("asynchronous", "workers", workers, "give the number of workers to simulate, such as 8")
    parts = _server.parts_of("asynchronous", optimizer, correction, buffer)
    gradient_of = _server.gradient_of("asynchronous", loss, batch)
    arrivals.init(workers)

    def init_fn(params: Tree) -> State:
        return State(
            server=_server.start(parts, params, workers),
            queue=arrivals.init(workers),
            sent=jnp.zeros(workers, jnp.int32),
            seed=jnp.zeros((), jnp.uint32),
            round=jnp.zeros((), jnp.int32),
        )

    @_varying.on_any_types
    @_reverse.calling
    def round_fn(state: State, examples: Tree, key: jax.Array) -> tuple[State, dict]:
        state = jax.tree.map(jnp.asarray, state)  # a state from the host has numpy arrays, without `at`
        seed = jnp.where(state.round == 0, _server.seed_of(key), state.seed)
        queue, event = arrivals.next(state.queue, state.sent, seed, state.round)
        worker = event.worker
        server = _server.stored(state.server)
        stale = _server.held_by(server, worker)
        value, gradient = gradient_of(stale, examples, seed, worker, state.sent[worker])
        happens = _nan.where(jnp.isfinite(event.seconds), 1.0, jnp.nan)
        gradient = jax.tree.map(lambda g: g * happens.astype(g.dtype), gradient)
        # As between processes, so that rounding does not depend on how arrivals are computed.
        gradient = jax.lax.optimization_barrier(gradient)
        server, age = _server.receive(parts, server, worker, gradient, value)
        state = State(_server.fetch(server, event.fetched), queue, state.sent.at[worker].add(1), seed, state.round + 1)
        return state, {"loss": value, "staleness": age} | event._asdict()

    return Algorithm(init_fn, round_fn, lambda state: _optimizer.evaluated(state.server.params, state.server.optimizer))


def random_batch(size: int) -> Callable:
    """`(examples, key, worker) -> batch` of `size` examples, drawn uniformly with replacement for every worker.

    >>> batch = random_batch(4)({"x": jnp.zeros((10, 3)), "y": jnp.arange(10)}, jax.random.key(0), 0)
    >>> print(batch["x"].shape, batch["y"].shape)
    (4, 3) (4,)
    """
    _validate.at_least_one("random_batch", "size", size, "32 is usual")

    def batch_fn(examples: Tree, key: jax.Array, worker: jax.Array) -> Tree:
        del worker
        return tree.take(examples, jax.random.randint(key, (size,), 0, jax.tree.leaves(examples)[0].shape[0]))

    return batch_fn


def per_age(age: jax.Array) -> jax.Array:
    """The staleness-aware rate of Zhang et al. 2016 (arXiv:1511.05950), `1 / max(age, 1)`.

    >>> print(per_age(jnp.array([0, 1, 4])))
    [1.   1.   0.25]
    """
    return 1.0 / jnp.maximum(age, 1)


def scale_by_age(factor: Callable[[jax.Array], jax.Array] = per_age) -> optax.GradientTransformationExtraArgs:
    """Scales each gradient by a function of its age; with SGD, a learning rate that falls with staleness.

    The age is [] int32.

    >>> old = scale_by_age()
    >>> print(old.update(jnp.array(6.0), old.init(()), age=jnp.array(3))[0])
    2.0
    """

    def update_fn(
        gradient: Tree, state: Tree, params: Tree = None, *, age: jax.Array, **extra: Any
    ) -> tuple[Tree, Tree]:
        del params, extra
        scale = factor(age)
        return jax.tree.map(lambda g: g * jnp.asarray(scale, g.dtype), gradient), state

    return optax.GradientTransformationExtraArgs(optax.init_empty_state, update_fn)


def delay_compensation(strength: float) -> optax.GradientTransformationExtraArgs:
    """Delay compensation, `g + lambda g * g * (w - w_stale)` (DC-ASGD-c, Zheng et al. 2017, arXiv:1609.08326).

    A first-order estimate of the gradient at the current `w` from that at `w_stale`, elementwise, with `lambda g * g`
    for the diagonal of the Hessian; for complex g, `g * conj(g)` replaces `g * g`. Strength is lambda.

    >>> correct = delay_compensation(0.5)
    >>> w, w_stale = jnp.array(3.0), jnp.array(2.0)
    >>> print(correct.update(jnp.array(4.0), correct.init(w), w, stale=w_stale)[0])
    12.0
    """
    _validate.at_least_zero("delay_compensation", "strength", strength, "use 0 for no delay compensation")

    def update_fn(gradient: Tree, state: Tree, params: Tree, *, stale: Tree, **extra: Any) -> tuple[Tree, Tree]:
        del extra
        return jax.tree.map(lambda g, w, old: _compensated(g, strength, w - old), gradient, params, stale), state

    return optax.GradientTransformationExtraArgs(optax.init_empty_state, update_fn)


def adaptive_delay_compensation(
    strength: float, *, decay: float = 0.95, eps: float = 1e-7
) -> optax.GradientTransformationExtraArgs:
    """Delay compensation with the adaptive strength `lambda / sqrt(v + eps)` (DC-ASGD-a, Zheng et al. 2017).

    v is a moving mean of `g * g`, `v <- decay v + (1 - decay) g * g` before it is used, from 0; one v for the gradients
    of all workers.

    Args:
      strength: lambda, at least 0; 0 corrects nothing.
      decay: the decay of the moving mean, from 0 to 1.
      eps: a positive number that keeps the denominator away from 0.

    Returns:
      An optax transform to pass as `correction` to `asynchronous` or `run_server`.

    >>> correct = adaptive_delay_compensation(0.5, decay=0.0)
    >>> w, w_stale = jnp.array(3.0), jnp.array(2.0)
    >>> print(correct.update(jnp.array(4.0), correct.init(w), w, stale=w_stale)[0])
    6.0
    """
    _validate.at_least_zero("adaptive_delay_compensation", "strength", strength, "use 0 for no delay compensation")
    _validate.within("adaptive_delay_compensation", "decay", decay, 0.0, 1.0, "a good start is 0.95")
    _validate.positive("adaptive_delay_compensation", "eps", eps, "a good start is 1e-7")

    def update_fn(gradient: Tree, v: Tree, params: Tree, *, stale: Tree, **extra: Any) -> tuple[Tree, Tree]:
        del extra
        v = jax.tree.map(lambda v, g: (decay * v + (1 - decay) * g * jnp.conj(g)).astype(v.dtype), v, gradient)

        def one(g: jax.Array, v: jax.Array, w: jax.Array, old: jax.Array) -> jax.Array:
            return _compensated(g, strength / jnp.sqrt(v + eps), w - old)

        return jax.tree.map(one, gradient, v, params, stale), v

    return optax.GradientTransformationExtraArgs(lambda params: jax.tree.map(jnp.zeros_like, params), update_fn)


def _compensated(g: jax.Array, strength: jax.Array | float, change: jax.Array) -> jax.Array:
    return g + jnp.asarray(strength, g.dtype) * g * jnp.conj(g) * change
