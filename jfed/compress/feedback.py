"""Error feedback: keeps the compression error and sends it with later updates.

Notation of the papers: e the residual, C the compressor, g a gradient or update.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _origins, _running, _validate
from jfed._distributed import _explicit
from jfed._training import _optimizer
from jfed._training._influence import OwnNoise
from jfed.compress import _rounding
from jfed.compress.message import decode, nodes
from jfed.core import Tree

_LARGE = 4096  # rows and columns of a matrix that every compressor makes smaller
_AS_CONTRACTION = {
    "rand_k": "Give rand_k scale='none'",
    "random_k": "Give random_k scale='none'",
    "top_k": "Use method='exact' instead of 'sampled'",
    "quantize": "Give quantize rounding='nearest' and at least 2 bits",
    "qsgd": "Use more levels and smaller blocks, as in qsgd(15, per=128)",
    "sign": "Use scaled_sign() instead",
    "scaled_sign": "Use scaled_sign(scale='mean') in place of scale='unbiased' or drive",
}


class FeedbackState(NamedTuple):
    """A sender's state of error feedback."""

    residual: Tree  # e, shaped as params, at least float32: the error that has not been sent yet
    compressor: Tree  # state of the compressor


@_origins.recorded
def error_feedback(
    compressor: optax.GradientTransformation, *, refuse: bool = True, decay: float = 1.0
) -> optax.GradientTransformationExtraArgs:
    """Adds each compression error to the next input: sends C(g + e) and keeps e' = g + e - C(g + e).

    Source: Seide et al. 2014; Karimireddy et al. 2019 (arXiv:1901.09847). The paper's inputs are steps, which include
    the learning rate. If the rate changes, put `optax.scale_by_learning_rate` before this link and nothing after
    `decoded()`. With a constant rate the order does not matter.

    With a `decay` below 1, e is multiplied by it first, so old errors fade (SparseLoCo, arXiv:2508.15706).

    Guarantees:
      * Telescoping: without decay, the sum of all decoded messages plus the residual is the sum of all inputs.
      * An input that is not finite is sent, and does not change the residual.

    The compressor, which may be an `optax.chain` of several, must be a contraction, or `update` raises a `ValueError`.
    `refuse=False` allows others; the residual may then grow without bound.

    >>> from jfed import compress
    >>> half = error_feedback(compress.top_k(0.5))
    >>> message, state = half.update(jnp.array([2.0, -3.0]), half.init(jnp.zeros(2)))
    >>> print(decode(message), state.residual)
    [ 0. -3.] [2. 0.]
    """
    _validate.within("error_feedback", "decay", decay, 0.0, 1.0, "use 1.0 to keep the whole error for the next round")
    compressor = _optimizer.transform_of("error_feedback", "compressor", compressor)

    def init_fn(params: Tree) -> FeedbackState:
        return FeedbackState(_zeros(params), compressor.init(params))

    def update_fn(updates, state, params=None, **extra_args):
        updates = decode(updates)
        whole = _corrected(
            lambda g, e: g + (decay * e if jnp.issubdtype(e.dtype, jnp.floating) else e), updates, state.residual
        )
        message, inner = compressor.update(optax.tree.cast_like(whole, updates), state.compressor, params, **extra_args)
        _check("error_feedback", compressor, message, inner, refuse)
        residual = _left(whole, decode(message), state.residual)
        return _rounding.unread(message), FeedbackState(residual, inner)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


class EF21State(NamedTuple):
    """A sender's state of EF21."""

    known: Tree  # shaped as params, at least float32: the server's estimate of this sender's gradient
    compressor: Tree  # state of the compressor


_optimizer.SummedByServer.register(EF21State)


@_origins.recorded
def ef21(compressor: optax.GradientTransformation, *, refuse: bool = True) -> optax.GradientTransformationExtraArgs:
    """Compresses the difference between the gradient and the server's estimate of it (EF21).

    Source: Richtarik et al. 2021 (arXiv:2106.05203). It sends C(g - known), which both sides add to `known`. The server
    needs the sum of all messages so far: put `ef21_server` before its optimizer. Arguments and errors are those of
    `error_feedback`. In `federated`, a client drawn twice in a round takes part once.

    `federated` drops an update that is not finite. In `parallel` and in `collectives.all_reduced` such a step changes
    no worker's estimate, unless the model is split over a second axis. Put `optax.apply_if_finite` around the optimizer
    and its `ef21_server`, so that the server's stays too.

    The server's sum must be that of the messages, so a robust aggregator or `privacy.gaussian` is refused.
    """
    compressor = _optimizer.transform_of("ef21", "compressor", compressor)

    def init_fn(params: Tree) -> EF21State:
        return EF21State(_zeros(params), compressor.init(params))

    def update_fn(updates, state, params=None, **extra_args):
        updates = decode(updates)
        change = optax.tree.cast_like(_corrected(jnp.subtract, updates, state.known), updates)
        message, inner = compressor.update(change, state.compressor, params, **extra_args)
        _check("ef21", compressor, message, inner, refuse)
        known = jax.tree.map(lambda k, m: (k + m).astype(k.dtype), state.known, decode(message))
        # Running statistics are sent uncompressed, and the server does not add them up.
        return _rounding.unread(message), EF21State(tree.without_running(known), inner)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


@_origins.recorded
def ef21_server(total_weight: float | None = None) -> optax.GradientTransformationExtraArgs:
    """Sums the mean messages of `ef21` to the mean of all senders' gradient estimates, on the server.

    Without `total_weight` all clients report every round. If only some do, give the sum of the weights of all clients,
    present or not. The mean then counts with the share of those that report: pass the sum of their weights as the extra
    argument `weight`.
    """
    if total_weight is not None:
        _validate.positive("ef21_server", "total_weight", total_weight, "give the sum of the weights of all clients")

    def update_fn(updates, state, params=None, *, weight=None, **extra_args):
        del params, extra_args
        if total_weight is not None and weight is None:
            raise ValueError(
                "ef21_server(total_weight=...).update(weight=None): with total_weight, each update needs the weight of "
                "its round. In update, pass weight=, the summed weight of the clients that reported."
            )
        share = 1.0 if total_weight is None else weight / total_weight
        known = jax.tree.map(lambda k, u: (k + share * u).astype(k.dtype), state, decode(updates))
        return known, known

    return optax.GradientTransformationExtraArgs(_zeros, update_fn)


class MomentumState(NamedTuple):
    """A sender's state of momentum correction."""

    velocity: Tree  # u, shaped as params, at least float32
    residual: Tree  # v, shaped as params, at least float32
    compressor: Tree  # state of the compressor


@_origins.recorded
def momentum_correction(
    compressor: optax.GradientTransformation, *, momentum: float = 0.9, refuse: bool = True
) -> optax.GradientTransformationExtraArgs:
    """Applies momentum at the sender before compression, with error feedback (deep gradient compression).

    Source: Lin et al. 2018 (arXiv:1712.01887). u = momentum u + g; v = v + u; sends C(v). Wherever the message is not
    zero, u is set to 0 and v keeps the compression error (momentum factor masking, sections 3.1 and 3.2). With `top_k`
    that error is 0, as in the paper. The receiver then uses plain SGD.

    Clip gradients before: `optax.chain(optax.clip_by_global_norm(...), momentum_correction(...))`. In the paper each of
    n senders clips to n^(-1/2) times the norm for a single one. A compressor without zeros in its messages, such as
    `scaled_sign`, sets u to 0 everywhere, so there is no momentum.

    With a `momentum` of 0 this is `error_feedback`, whose other arguments and errors it has.
    """
    _validate.within("momentum_correction", "momentum", momentum, 0, 1, "0.9 is usual")
    compressor = _optimizer.transform_of("momentum_correction", "compressor", compressor)

    def init_fn(params: Tree) -> MomentumState:
        return MomentumState(_zeros(params), _zeros(params), compressor.init(params))

    def update_fn(updates, state, params=None, **extra_args):
        updates = decode(updates)
        u = _corrected(lambda g, u: momentum * u + g, updates, state.velocity)
        v = _corrected(lambda u, v: v + u, u, state.residual)
        message, inner = compressor.update(optax.tree.cast_like(v, updates), state.compressor, params, **extra_args)
        _check("momentum_correction", compressor, message, inner, refuse)
        sent = decode(message)
        u = jax.tree.map(lambda u, s, old: jnp.where(jnp.isfinite(u), jnp.where(s != 0, 0, u), old), u, sent, state[0])
        return _rounding.unread(message), MomentumState(u, _left(v, sent, state.residual), inner)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _corrected(function: Callable, updates: Tree, state: Tree) -> Tree:
    """Combines updates with a state of what was left out; nothing is left of the updates of running statistics."""
    return _running.carried("feedback", lambda updates: (jax.tree.map(function, updates, state),), updates)[0]


def _zeros(params: Tree) -> Tree:
    """Returns zeros shaped as params, at least float32: in fewer bits a sum of many small numbers stops growing."""

    def one(p):
        floating = jnp.issubdtype(jnp.result_type(p), jnp.floating)
        return _explicit.zeros_like(p, tree.wide_dtype(p) if floating else jnp.result_type(p))

    return jax.tree.map(one, params)


def _left(whole: Tree, sent: Tree, before: Tree) -> Tree:
    """Returns the compression error, or the residual before it where the error is not finite."""

    def one(whole, sent, before):
        left = whole - sent
        return jnp.where(jnp.isfinite(left), left, before)

    return jax.tree.map(one, whole, sent, before)


def _compressed(message: Tree) -> list:
    return [node for node in nodes(message) if node.decoder.name != "over_tree"]


def _may_compress(compressor: optax.GradientTransformationExtraArgs, state: Tree) -> bool:
    """Whether a compressor only passes the present arrays on, as PowerSGD does thin ones, or a mask all."""
    if _optimizer.nodes(state, optax.MaskedState):
        return True
    large = jax.ShapeDtypeStruct((_LARGE, _LARGE), jnp.float32)
    return bool(_compressed(jax.eval_shape(lambda x: compressor.update(x, compressor.init(x), x)[0], large)))


def _check(
    where: str, compressor: optax.GradientTransformationExtraArgs, message: Tree, state: Tree, refuse: bool
) -> None:
    cure = f"Add the noise first, as in optax.chain(local_gaussian(...), {where}(...))"
    OwnNoise.refuse_in(
        state,
        where,
        f"the noise is added inside {where}, where the clients' later messages cancel the noise of earlier ones",
        cure,
    )
    found = _compressed(message)
    if not found and not _may_compress(compressor, state):
        raise ValueError(
            f"{where}(...): its compressor compresses nothing, since it returns plain arrays. Give it a compressor of "
            "jfed.compress, such as top_k(0.01), or make your own with compress.operator."
        )
    for node in found:
        if refuse and not node.decoder.contraction:
            fix = _AS_CONTRACTION.get(node.decoder.name, "Use a contraction instead, such as top_k or scaled_sign")
            raise ValueError(
                f"{where}(...): this {node.decoder.name} compressor is not a contraction, so the accumulated error may "
                f"grow without bound. {fix}. If you call {where} yourself, refuse=False skips this check."
            )
