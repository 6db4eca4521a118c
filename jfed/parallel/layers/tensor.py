"""Tensor-parallel layers: dense layers split by columns or rows, embedding and cross-entropy by the vocabulary.

A column layer has some of its outputs on each device, a row layer some of its inputs. A row layer takes the outputs of
a column layer, so a pair of them communicates once forward and once backward; in attention, columns are whole heads.
Activations between such pairs have one of three layouts:

    WHOLE       every device holds all tokens: one all-reduce after a pair, and one in its backward pass
    SPLIT       each device holds some tokens (sequence parallelism): as many bytes, and norms and residuals are split
    OVERLAPPED  as SPLIT, with a ring of permutes, each in flight during the product of the chunk before

Every function takes this device's part and the axis's name; with `axis_name=None` there is one device. If all devices
compute the same loss, the gradient of a split array is that of this device's part, and other gradients are whole.

Source: Shoeybi et al. 2019 (arXiv:1909.08053), section 3; Korthikanti et al. 2022 (arXiv:2205.05198), section 4.2;
Wang et al. 2023 (doi:10.1145/3567955.3567959), products that overlap with their communication.

Notation: T tokens, K inputs, N outputs, H the width, V tokens in the vocabulary, n devices.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jfed import _reverse
from jfed._base import _axis
from jfed._programs import _nan
from jfed._training import _labels
from jfed.core import Tree
from jfed.parallel.layers import conjugate
from jfed.parallel.layers._gradients import with_gradient
from jfed.parallel.layers._sizes import check_split


def product(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """`x @ kernel` in the dtype of x, accumulated in float32: [..., K] and [K, N] to [..., N] float32.

    The kernel is rounded to x's dtype. Both gradients are such products, too, of an incoming gradient rounded to x's
    dtype, so with x in bfloat16 all three run at that dtype's speed. The kernel's gradient itself is not rounded, and
    can be added to others in full precision.

    >>> print(product(jnp.ones((2, 3), jnp.bfloat16), jnp.ones((3, 1))).dtype)
    float32
    """
    if not jnp.issubdtype(x.dtype, jnp.floating):
        raise ValueError(
            f"product(x of dtype {x.dtype}): x must have a floating-point dtype. Convert it, for example with "
            "x.astype(jnp.float32)."
        )
    return _reverse.in_both_modes(lambda: _product(*_axis.vary_alike(x, kernel)))


@jax.custom_vjp
def _product(x: jax.Array, kernel: jax.Array) -> jax.Array:
    rows = x.reshape(-1, x.shape[-1])
    y = jnp.matmul(rows, kernel.astype(x.dtype), preferred_element_type=jnp.float32)
    return y.reshape(*x.shape[:-1], kernel.shape[-1])


def _kernel_gradient(x: jax.Array, g: jax.Array, kernel: jax.Array) -> jax.Array:
    x, g = x.reshape(-1, x.shape[-1]), g.reshape(-1, g.shape[-1])
    return _matmul(x.T, g, like=kernel).astype(kernel.dtype)


def _product_backward(given: tuple, g: jax.Array) -> tuple[jax.Array, jax.Array]:
    x, kernel = given
    g = g.astype(x.dtype)
    rows = _matmul(g.reshape(-1, g.shape[-1]), kernel.T.astype(x.dtype), like=x.reshape(-1, x.shape[-1]))
    return rows.reshape(x.shape).astype(x.dtype), _kernel_gradient(x, g, kernel)


def _matmul(a: jax.Array, b: jax.Array, *, like: jax.Array) -> jax.Array:
    """A product of matrices in float32; on explicit axes it is split like the array whose gradient it is."""
    sharding = jax.typeof(like).sharding if _axis.is_sharded_explicitly(a, b) else None
    return jnp.matmul(a, b, preferred_element_type=jnp.float32, out_sharding=sharding)


def _product_forward(x: jax.Array, kernel: jax.Array) -> tuple[jax.Array, tuple]:
    @_reverse.calling  # so that a step which takes this gradient has a forward mode
    def result() -> jax.Array:
        with _reverse.for_optimizers():
            return _product(x, kernel)

    return result(), (x, kernel)


_product.defvjp(_product_forward, _product_backward)


def gather_matmul(x: jax.Array, kernel: jax.Array, axis_name: str | None) -> jax.Array:
    """Matrix product overlapped with the all-gather of its tokens, whose chunks pass around a ring.

    The next device's chunk is in flight while the chunk at hand is multiplied. The backward pass is `matmul_scatter`
    for x's gradient; the kernel's needs no messages, since received tokens are kept.

    Args:
      x: this device's tokens, [..., T / n, K].
      kernel: this device's columns of the weight matrix, [K, N / n].
      axis_name: the axis of the n devices; None for one device.

    Returns:
      The product of all devices' tokens with this device's kernel, [..., T, N / n] float32.

    >>> x, kernel = jnp.arange(2.0).reshape(2, 1, 1), jnp.ones((1, 1))
    >>> y = jax.jit(jax.vmap(lambda x: gather_matmul(x, kernel, "tensor"), axis_name="tensor"))(x)
    >>> print(y[0].T, y[1].T)
    [[0. 1.]] [[0. 1.]]
    """
    if axis_name is None:
        return product(x, kernel)
    return with_gradient(_ring_gather, _gather_matmul_backward, x, kernel, axis_name=axis_name)


def matmul_scatter(x: jax.Array, kernel: jax.Array, axis_name: str | None) -> jax.Array:
    """Matrix product overlapped with the reduce-scatter of its result, whose partial sums pass around a ring.

    A partial sum is in flight while the next chunk of tokens is multiplied. The backward pass is `gather_matmul`.

    Args:
      x: this device's input features of all tokens, [..., T, K / n].
      kernel: this device's rows of the weight matrix, [K / n, N].
      axis_name: the axis of the n devices; None for one device.

    Returns:
      The sum of all devices' products for this device's tokens, [..., T / n, N]. It has the dtype of `x`, in which
      partial sums are sent.

    >>> x, kernel = jnp.arange(4.0).reshape(2, 2, 1), jnp.ones((1, 1))
    >>> y = jax.jit(jax.vmap(lambda x: matmul_scatter(x, kernel, "tensor"), axis_name="tensor"))(x)
    >>> print(y[0].T, y[1].T)
    [[2.]] [[4.]]
    """
    if axis_name is None:
        return product(x, kernel).astype(x.dtype)
    n = lax.axis_size(axis_name)
    fix = f"Pad the second-to-last dimension of x to a multiple of {n}"
    check_split(f"matmul_scatter(x of shape {x.shape})", x.shape[-2], "tokens of x", axis=axis_name, devices=n, fix=fix)
    return with_gradient(_ring_scatter, _matmul_scatter_backward, x, kernel, axis_name=axis_name)


def _ring_gather(x: jax.Array, kernel: jax.Array, axis_name: str) -> tuple[jax.Array, tuple]:
    """The product of all devices' tokens, and its factors."""
    n, here, length = lax.axis_size(axis_name), lax.axis_index(axis_name), x.shape[-2]
    x_all = jnp.zeros((*x.shape[:-2], n * length, x.shape[-1]), x.dtype)
    y = jnp.zeros((*x_all.shape[:-1], kernel.shape[-1]), jnp.float32)
    for i in range(n):
        coming = _axis.shifted(x, axis_name, -1) if i < n - 1 else x
        at = (here + i) % n * length
        x_all = lax.dynamic_update_slice_in_dim(x_all, x, at, x.ndim - 2)
        y = lax.dynamic_update_slice_in_dim(y, product(x, kernel), at, x.ndim - 2)
        x = coming
    return y, (x_all, kernel)


def _gather_matmul_backward(given: tuple, g: jax.Array, axis_name: str) -> tuple[jax.Array, jax.Array]:
    x_all, kernel = given
    g = g.astype(x_all.dtype)
    return matmul_scatter(g, kernel.T, axis_name), _kernel_gradient(x_all, g, kernel)


def _ring_scatter(x: jax.Array, kernel: jax.Array, axis_name: str) -> tuple[jax.Array, tuple]:
    """The sum of all devices' products for this device's tokens, and the factors of its own."""
    n, here, length = lax.axis_size(axis_name), lax.axis_index(axis_name), x.shape[-2] // lax.axis_size(axis_name)
    total: Any = None
    for i in range(n):
        came = None if i == 0 else _axis.shifted(total, axis_name)
        at = (here + n - 1 - i) % n * length  # n - 1 - i devices away from its destination
        y = product(lax.dynamic_slice_in_dim(x, at, length, x.ndim - 2), kernel)
        total = (y if came is None else y + came).astype(x.dtype)
    return total, (x, kernel)


def _matmul_scatter_backward(given: tuple, g: jax.Array, axis_name: str) -> tuple[jax.Array, jax.Array]:
    x, kernel = given
    dx, (g_all, _) = _ring_gather(g, kernel.T, axis_name)
    return dx.astype(x.dtype), _kernel_gradient(x, g_all, kernel)


class Layout(NamedTuple):
    """Layout of activations between a row layer and the next column layer.

    They are [..., T, H] or [..., T / n, H]. Each function takes the axis's name last; "held" stands for activations in
    this layout.
    """

    column: Callable  # (held, kernel [K, N / n]) -> [..., T, N / n] float32
    row: Callable  # (x [..., T, K / n], kernel [K / n, N]) -> held, of x's dtype
    total: Callable  # (x [..., T, H] to be added up over devices) -> held
    part: Callable  # (x [..., T, H], the same on all devices) -> held
    whole: Callable  # (held) -> [..., T, H], the same on all devices
    shared: Callable  # (a parameter that all devices hold and apply to held activations) -> the same


def _scattered(x: jax.Array, axis_name: str | None) -> jax.Array:
    return conjugate.scattered(x, axis_name, x.ndim - 2)


WHOLE = Layout(
    column=lambda x, kernel, axis_name: product(conjugate.copied(x, axis_name), kernel),
    row=lambda x, kernel, axis_name: conjugate.summed(product(x, kernel).astype(x.dtype), axis_name),
    total=conjugate.summed,
    part=lambda x, axis_name: x,
    whole=lambda x, axis_name: x,
    shared=lambda parameter, axis_name: parameter,
)
"""Every device holds all tokens."""

SPLIT = Layout(
    column=lambda x, kernel, axis_name: product(conjugate.gathered(x, axis_name, x.ndim - 2), kernel),
    row=lambda x, kernel, axis_name: _scattered(product(x, kernel).astype(x.dtype), axis_name),
    total=_scattered,
    part=lambda x, axis_name: conjugate.sliced(x, axis_name, x.ndim - 2),
    whole=lambda x, axis_name: conjugate.assembled(x, axis_name, x.ndim - 2),
    shared=conjugate.copied,
)
"""Every device holds T / n tokens, gathered before column layers and scattered after row layers.

Gathered tokens are kept for the kernel's gradient, unless the block is computed again for it.
"""

OVERLAPPED = SPLIT._replace(column=gather_matmul, row=matmul_scatter)
"""SPLIT whose dense layers communicate during their matrix products."""


def column_dense(
    x: jax.Array,
    kernel: jax.Array,
    bias: jax.Array | None = None,
    axis_name: str | None = None,
    *,
    layout: Layout = WHOLE,
    dtype: Any = None,
) -> jax.Array:
    """A dense layer split by columns: each device computes some of the outputs.

    Args:
      x: the inputs, [..., T, K], or [..., T / n, K] if the layout splits tokens.
      kernel: this device's columns of the weight matrix, [K, N / n].
      bias: this device's shard of the bias, [N / n], or None.
      axis_name: the axis of the n devices; None for one device.
      layout: the layout of `x`, which is `WHOLE`, `SPLIT` or `OVERLAPPED`.
      dtype: the dtype of the result, by default that of `x`. The bias is added before rounding.

    Returns:
      This device's output features, [..., T, N / n].

    >>> print(column_dense(jnp.ones((2, 3)), jnp.ones((3, 1)), jnp.ones(1)))
    [[4.]
     [4.]]
    """
    y = layout.column(x, kernel, axis_name)
    return (y if bias is None else y + lax.broadcast_to_rank(bias, y.ndim)).astype(x.dtype if dtype is None else dtype)


def row_dense(
    x: jax.Array,
    kernel: jax.Array,
    bias: jax.Array | None = None,
    axis_name: str | None = None,
    *,
    layout: Layout = WHOLE,
) -> jax.Array:
    """A dense layer split by rows: each device takes some of the inputs, and partial products are summed.

    Args:
      x: this device's input features of all tokens, [..., T, K / n].
      kernel: this device's rows of the weight matrix, [K / n, N].
      bias: [N], the same on all devices, or None.
      axis_name: the axis of the n devices; None for one device.
      layout: the layout of the result, which is `WHOLE`, `SPLIT` or `OVERLAPPED`.

    Returns:
      The outputs, [..., T, N], or [..., T / n, N] if the layout splits tokens. They have the dtype of `x`, in which
      partial products are summed.

    >>> print(row_dense(jnp.ones((2, 3)), jnp.ones((3, 1)), jnp.ones(1)))
    [[4.]
     [4.]]
    """
    y = layout.row(x, kernel, axis_name)
    return y if bias is None else (y + lax.broadcast_to_rank(layout.shared(bias, axis_name), y.ndim)).astype(x.dtype)


def layer_norm(x: jax.Array, params: Tree, axis_name: str | None = None, *, layout: Layout = WHOLE) -> jax.Array:
    """Layer normalisation over the last axis (Ba et al. 2016, arXiv:1607.06450).

    1e-6 is added to the variance, as in flax.

    Args:
      x: the activations, [..., H].
      params: `"scale"` and `"bias"`, [H] each, the same on all devices.
      axis_name: the axis of the n devices; None for one device.
      layout: the layout of `x`, which is `WHOLE`, `SPLIT` or `OVERLAPPED`.

    Returns:
      An array of the shape and dtype of `x`, computed in float32.

    >>> print(layer_norm(jnp.array([1.0, 3.0]), {"scale": jnp.ones(2), "bias": jnp.zeros(2)}).round(3))
    [-1.  1.]
    """
    wide = x.astype(jnp.float32)
    wide = wide - jnp.mean(wide, axis=-1, keepdims=True)
    wide = wide * lax.rsqrt(jnp.mean(jnp.square(wide), axis=-1, keepdims=True) + 1e-6)
    scale, bias = (lax.broadcast_to_rank(layout.shared(params[name], axis_name), x.ndim) for name in ("scale", "bias"))
    return (wide * scale + bias).astype(x.dtype)


def embedding(
    tokens: jax.Array,
    table: jax.Array,
    axis_name: str | None = None,
    *,
    layout: Layout = WHOLE,
    dtype: Any = None,
) -> jax.Array:
    """Looks up tokens in an embedding table that is split by the vocabulary.

    Args:
      tokens: [..., T] int, the same on all devices. A token outside [0, V) gives a row of NaN.
      table: this device's rows of the table, [V / n, H]. Its gradient is summed in its own dtype.
      axis_name: the axis of the n devices; None for one device.
      layout: the layout of the result, which is `WHOLE`, `SPLIT` or `OVERLAPPED`.
      dtype: the dtype of the result and of the messages, by default that of the table.

    Returns:
      The embeddings, [..., T, H], or [..., T / n, H] if the layout splits tokens.

    >>> print(embedding(jnp.array([1, 0, 2]), jnp.array([[5.0], [7.0]])).T)
    [[ 7.  5. nan]]
    """
    if not jnp.issubdtype(tokens.dtype, jnp.integer):
        raise ValueError(
            f"embedding(tokens of dtype {tokens.dtype}): tokens must be integers. Convert them, for example with "
            "tokens.astype(jnp.int32)."
        )
    tokens = tokens.astype(jnp.int32)  # small integers may not hold the vocabulary's size
    rows, n = table.shape[0], conjugate.size(axis_name)
    here = tokens - conjugate.index(axis_name) * rows
    # Tokens of other devices go past the end, where lookups give 0 and gradients are dropped; below 0 would wrap.
    found = table.at[jnp.where(here < 0, rows, here)].get(mode="fill", fill_value=0)
    known = (tokens >= 0) & (tokens < n * rows)
    found = _nan.where(known[..., None], found, jnp.nan)
    return layout.total(found.astype(table.dtype if dtype is None else dtype), axis_name)


def cross_entropy(logits: jax.Array, labels: jax.Array, axis_name: str | None = None) -> jax.Array:
    """Softmax cross-entropy of logits that are split by the vocabulary, without gathering them; in nats.

    Devices reduce three numbers a position: the largest logit, the sum of exponentials, and the label's logit.

    Args:
      logits: this device's shard of the logits, [..., V / n].
      labels: [...] int, the same on all devices. -1 and -100 are padding, with loss 0. In a compiled program, any other
        label outside [0, V) makes the loss and its gradient NaN.
      axis_name: the axis of the n devices; None for one device.

    Returns:
      The loss at each position, [...] float32, the same on all devices.

    >>> print(jax.jit(cross_entropy)(jnp.zeros((3, 4)), jnp.array([2, -1, 4])).round(3))
    [1.386 0.      nan]
    """
    if labels.shape != logits.shape[:-1]:
        raise ValueError(
            f"cross_entropy(labels of shape {labels.shape}): the labels must have shape {logits.shape[:-1]}, that of "
            "the logits without their last axis. Give one label for each position, and -100 for positions to ignore."
        )
    columns, n = logits.shape[-1], conjugate.size(axis_name)
    labels, left_out, wrong = _labels.read("cross_entropy", labels, n * columns)
    logits = logits.astype(jnp.float32)
    greatest = lax.stop_gradient(jnp.max(logits, axis=-1))
    greatest = greatest if axis_name is None else lax.pmax(greatest, axis_name)
    logits = logits - greatest[..., None]
    here = labels - conjugate.index(axis_name) * columns
    classes = lax.broadcasted_iota(jnp.int32, logits.shape, logits.ndim - 1)
    # A comparison and a sum, not a gather, whose gradient is a scatter: slow on CPU, and of no fixed order on GPU.
    at_label = jnp.sum(jnp.where(classes == here[..., None], logits, 0.0), axis=-1)
    exponentials = conjugate.summed(jnp.sum(jnp.exp(logits), axis=-1), axis_name)
    nll = jnp.log(exponentials) - conjugate.summed(at_label, axis_name)
    return jnp.where(left_out, 0.0, nll * _nan.where(wrong, jnp.nan, 1.0))  # a factor, so that gradients are NaN too
