"""Recurrent layers with their large matrix products outside the loop over time.

A step of an LSTM or GRU is `cell(u_t, h @ w, state)`, elementwise except for the product `h @ w`. The
products with the inputs, `u`, do not depend on the state and are one matmul before the loop. The backward
pass is similar. Automatic differentiation would add an [H, G] matrix to the loop's carry at every step;
here the loop only emits the cotangents of `h @ w`, and the gradient of `w` is one matmul after it.

Notation: B sequences of T steps, V tokens in the vocabulary, H units, G = 4 H (LSTM) or 3 H (GRU) gate inputs.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed import _reverse
from jfed.tree import wide

# The backward pass stores the results of tanh; computing the rest again is quicker than storing it.
_keep_tanh = functools.partial(jax.checkpoint, prevent_cse=False, policy=lambda op, *_, **__: op is jax.lax.tanh_p)


def lstm_cell(u: jax.Array, hw: jax.Array, state: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
    """Computes the next `(h, c)`, each [B, H], of an LSTM.

    `u` is the inputs' share of the gates, with bias, and `hw` the state's, `h @ w`. Both are [B, 4 H] in the order
    input, forget, cell, output.
    """
    return _lstm(u + hw, state[1])


@_keep_tanh
def _lstm(gates: jax.Array, c: jax.Array) -> tuple[jax.Array, jax.Array]:
    # sigmoid(x) = (1 + tanh(x / 2)) / 2: all four gates are one tanh, which is one kernel instead of five.
    column, units = jax.lax.broadcasted_iota(jnp.int32, gates.shape, gates.ndim - 1), c.shape[-1]
    is_sigmoid = (column < 2 * units) | (column >= 3 * units)
    i, f, g, o = jnp.split(jnp.tanh(jnp.where(is_sigmoid, 0.5 * gates, gates)), 4, axis=-1)
    c = (0.5 * f + 0.5) * c + (0.5 * i + 0.5) * g
    return (0.5 * o + 0.5) * jnp.tanh(c), c


def gru_cell(u: jax.Array, hw: jax.Array, state: tuple[jax.Array]) -> tuple[jax.Array]:
    """Computes the next `(h,)` of a GRU; `u` and `hw` are as in `lstm_cell`, in the order reset, update, candidate.

    The reset gate acts on `h @ w`, not on `h` (cuDNN's form), so that a step is one product.
    """
    (u_rz, u_n), (hw_rz, hw_n) = (jnp.split(x, [2 * state[0].shape[-1]], axis=-1) for x in (u, hw))
    return (_gru(u_rz + hw_rz, u_n, hw_n, *state),)


@_keep_tanh
def _gru(gates: jax.Array, u_n: jax.Array, hw_n: jax.Array, h: jax.Array) -> jax.Array:
    r, z = jnp.split(0.5 * jnp.tanh(0.5 * gates) + 0.5, 2, axis=-1)
    return (1.0 - z) * jnp.tanh(u_n + r * hw_n) + z * h


def recur(cell: Callable, u: jax.Array, w: jax.Array, state: tuple[jax.Array, ...]) -> jax.Array:
    """Runs a recurrent cell over all steps of a sequence.

    `u` is [T, B, G], time first, `w` is [H, G], and the initial `state` has leaves [B, H]. `cell` is
    `(u_t [B, G], h @ w [B, G], state) -> state`, with `state[0]` the output h. Returns h after every step, [T, B, H].

    >>> u, w, zeros = jnp.ones((7, 2, 12)), jnp.ones((3, 12)), jnp.zeros((2, 3))
    >>> recur(lstm_cell, u, w, (zeros, zeros)).shape
    (7, 2, 3)
    """
    return _reverse.in_both_modes(lambda: _recur(cell, u, w, state))


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _recur(cell: Callable, u: jax.Array, w: jax.Array, state: tuple) -> jax.Array:
    return _recur_fwd(cell, u, w, state)[0]


def _recur_fwd(cell: Callable, u: jax.Array, w: jax.Array, state: tuple) -> tuple[jax.Array, tuple]:
    def step(state: tuple, u_t: jax.Array) -> tuple[tuple, tuple]:
        after, pull = jax.vjp(cell, u_t, state[0] @ w, state)
        return after, (after[0], state[0], pull)

    with jax.disable_jit(False):  # the pullbacks of separate calls could not be stacked
        h, before, pulls = jax.lax.scan(step, state, u)[1]
    return h, (w, state, before, pulls)


def _recur_bwd(cell: Callable, residuals: tuple, d_h: jax.Array) -> tuple:
    w, state, before, pulls = residuals
    w_t = jax.lax.optimization_barrier(w.T)  # otherwise a product in the loop may read w against its layout

    def step(d_after: tuple, stored: tuple) -> tuple[tuple, tuple]:
        pull, d_h_t = jax.lax.optimization_barrier(stored)  # XLA:CPU does not vectorise kernels that slice these
        d_u, d_hw, d_before = pull((d_after[0] + d_h_t, *d_after[1:]))
        # In an LSTM both are the same array, which is written once.
        return (d_before[0] + d_hw @ w_t, *d_before[1:]), (d_u, None if d_hw is d_u else d_hw)

    d_state, (d_u, d_hw) = jax.lax.scan(step, jax.tree.map(jnp.zeros_like, state), (pulls, d_h), reverse=True)
    before, d_hw = (jax.lax.collapse(x, 0, 2) for x in (before, d_u if d_hw is None else d_hw))
    return d_u, before.T @ d_hw, d_state


_recur.defvjp(_recur_fwd, _recur_bwd)


def lookup(table: jax.Array, token: jax.Array) -> jax.Array:
    """Looks up `table[token]`, [..., D], in a table [V, D]. A token past the end gives NaN; -1 is the last."""
    return jnp.take(wide(table), token, axis=0).astype(table.dtype)
