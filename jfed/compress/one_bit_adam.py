"""1-bit Adam: averages Adam's momentum with one bit a number (Tang et al. 2021, arXiv:2102.02888, Algorithm 1).

Adam is not linear in the gradient, so error feedback cannot correct compressed gradients. Its variance, however, hardly
changes after some steps: it is estimated without compression during a warm-up, then frozen. The momentum is linear in
the gradient, and is compressed with error feedback twice: by each worker, and as the mean of all.

There is no server: as in a two-shot all-reduce, every worker is the server of one chunk of the model.

Notation of the paper: m the momentum, v the variance, delta a compression error. n workers, d parameters,
c = ceil(d / n) of a chunk.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.flatten_util import ravel_pytree

from jfed import tree
from jfed._base import _origins, _tangents, _validate
from jfed._base._axis import cut, differing, names_of, typed_like, varying_axes
from jfed._distributed import _explicit
from jfed._training import _draws
from jfed.compress import _scheduled, _sharded
from jfed.compress._wire import own_key, two_shots
from jfed.compress.feedback import FeedbackState, error_feedback
from jfed.compress.message import decode
from jfed.compress.sign import scaled_sign
from jfed.core import Tree


class OneBitAdamState(NamedTuple):
    """A worker's state of 1-bit Adam; all except the compression errors is equal on all workers."""

    count: jax.Array  # [] int32, steps so far
    mu: Tree  # m, shaped as params, at least float32
    nu: Tree  # v, shaped as params, at least float32; frozen after the warm-up
    worker: FeedbackState  # residual [n, c]: compression errors of this worker's momentum, by chunk
    server: FeedbackState  # residual [c]: compression errors of the mean of the chunk that this worker serves


_draws.Apart.register(OneBitAdamState)


@_origins.recorded
def one_bit_adam(
    learning_rate: optax.ScalarOrSchedule,
    *,
    warmup: int,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    axis_name: str | None = None,
    compressor: optax.GradientTransformation | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Runs Adam for `warmup` steps, then freezes its variance and sends only compressed momentum (1-bit Adam).

    Every worker calls `init` and `update`, inside `jfed.mesh.shard_map` or `vmap(axis_name=)`. Each passes its own
    gradient, and all get the same update. The model must have no running statistics.

    Guarantees:
      * The first `warmup` steps are those of `optax.adam` with the mean gradient.
      * Moments have Adam's bias correction, which the paper and DeepSpeed omit. Without it, a variance frozen after a
        few hundred steps would stay too small, and steps too long. After the warm-up, v keeps its last correction.
      * Both compression errors telescope: the sum of all messages plus the residual is the sum of all inputs.
      * A parameter whose gradient was 0 throughout the warm-up does not change: one bit cannot represent 0, and with
        v = 0 its step would have no bound. DeepSpeed asks for a mask of such parameters.

    On the wire: during the warm-up an all-reduce of 32 d bits a step; then the messages of `two_shot`, with signs
    2 (n - 1) (c + 32) bits a worker.

    Args:
      learning_rate: a number, or a schedule of optax.
      warmup: steps without compression, until the variance hardly changes.
      b1: decay of the momentum, in [0, 1).
      b2: decay of the variance, in [0, 1).
      eps: added to sqrt(v).
      axis_name: axis of the workers; None is a single worker, which compresses all the same.
      compressor: a contraction, by default `scaled_sign()`. One that draws random numbers reads `key=` at `update`,
        equal on all workers and new in each step. The scale of `scaled_sign` is |m|_1 / d; the paper's,
        |m|_2 / sqrt(d), is no contraction.

    >>> adam = one_bit_adam(0.1, warmup=1, axis_name="workers")
    >>> def step(gradient):
    ...     return adam.update(gradient, adam.init(jnp.zeros(2)))[0]
    >>> jax.jit(jax.vmap(step, axis_name="workers"))(jnp.array([[1.0, -3.0], [3.0, 1.0]])).round(3)
    Array([[-0.1,  0.1],
           [-0.1,  0.1]], dtype=float32)
    """
    _validate.at_least_one("one_bit_adam", "warmup", warmup, "a good start is a fifth of all training steps")
    for name, decay in (("b1", b1), ("b2", b2)):
        if _validate.is_concrete(decay) and not 0 <= decay < 1:
            raise ValueError(
                f"one_bit_adam({name}={decay!r}): {name} must lie in [0, 1). The usual values are b1=0.9 and b2=0.999."
            )
    _validate.at_least_zero("one_bit_adam", "eps", eps, "1e-8 is usual")
    feedback = error_feedback(scaled_sign() if compressor is None else compressor)

    def init_fn(params: Tree) -> OneBitAdamState:
        if tree.has_running(params):
            raise ValueError(
                "one_bit_adam: this model keeps running statistics (as batch normalisation does), which cannot be "
                "compressed to one bit. Use a model with group or layer normalisation."
            )
        mu, nu = (jax.tree.map(lambda x: _explicit.zeros_like(x, tree.wide_dtype(x)), params) for _ in range(2))
        chunks = cut(ravel_pytree(mu)[0], _workers(axis_name))
        errors = jax.vmap(feedback.init)(chunks), feedback.init(chunks[0])
        _scheduled.check_no_schedule("one_bit_adam", errors, "Give the compressor a constant fraction")
        return OneBitAdamState(jnp.zeros((), jnp.int32), mu, nu, *errors)

    def warm_up(g: Tree, state: OneBitAdamState, key):
        """Updates both moments with the mean gradient, as Adam."""
        del key
        g = g if axis_name is None else lax.pmean(g, axis_name)
        mu = jax.tree.map(lambda m, g: b1 * m + (1 - b1) * g, state.mu, g)
        nu = jax.tree.map(lambda v, g: b2 * v + (1 - b2) * g**2, state.nu, g)
        return mu, nu, state.worker, state.server

    def compress(g: Tree, state: OneBitAdamState, key):
        """Updates the momentum alone, and averages it compressed."""
        m, tree_of = ravel_pytree(jax.tree.map(lambda m, g: b1 * m + (1 - b1) * g, state.mu, g))
        errors, n = (state.worker, state.server), _workers(axis_name)
        m, worker, server = two_shots(m, axis_name, feedback.update, key, state.count, states=errors, divisor=n)
        return jax.tree.map(lambda m, v: jnp.where(v > 0, m, 0), tree_of(m), state.nu), state.nu, worker, server

    def update_fn(updates, state, params=None, *, key=None, **extra_args):
        del params, extra_args
        updates = decode(updates)
        g = jax.tree.map(lambda g, m: g.astype(m.dtype), updates, state.mu)
        key = key if axis_name is None else own_key(key, axis_name)
        stages = _varying(warm_up, axis_name), _varying(compress, axis_name)
        mu, nu, worker, server = lax.cond(state.count < warmup, *stages, *_alike(g, state, axis_name), key)
        count = optax.safe_increment(state.count)
        m_scale, v_scale = 1 - b1**count, 1 - b2 ** jnp.minimum(count, warmup)
        step = jax.tree.map(
            lambda m, v, u: (m / m_scale / (_tangents.root(v / v_scale) + eps)).astype(u.dtype), mu, nu, updates
        )
        return step, OneBitAdamState(count, mu, nu, worker, server)

    return optax.chain(
        _sharded.on_any_axes(optax.GradientTransformationExtraArgs(init_fn, update_fn)),
        optax.scale_by_learning_rate(learning_rate),
    )


def _varying(stage: Callable, axis_name: str | None) -> Callable:
    """Gives a stage's results a varying type, since `lax.cond` needs equal types and the stages' would differ."""
    return stage if axis_name is None else lambda *args: differing(stage(*args), axis_name)


def _alike(g: Tree, state: OneBitAdamState, axis_name: str | None) -> tuple[Tree, OneBitAdamState]:
    """Gives both one varying type. Leaves share a message, which would make the copies of a whole leaf differ."""
    own = () if axis_name is None else names_of(axis_name)
    pairs = zip(jax.tree.leaves(g), jax.tree.leaves(state.mu), strict=True)
    if len({varying_axes(pair).difference(own) for pair in pairs}) > 1:
        raise ValueError(
            "one_bit_adam: it compresses all parameters as one vector, but they are sharded over different mesh axes. "
            "Use optax.partition to give sharded and replicated parameters a separate one_bit_adam each."
        )
    return typed_like((g, state), (g, state))


def _workers(axis_name: str | None) -> int:
    try:
        return 1 if axis_name is None else lax.axis_size(axis_name)
    except NameError:
        raise ValueError(
            f"one_bit_adam(axis_name={axis_name!r}): there is no such axis here. Call init and update inside a "
            f"shard_map or vmap over the axis {axis_name!r}, or leave out axis_name for a single worker."
        ) from None
