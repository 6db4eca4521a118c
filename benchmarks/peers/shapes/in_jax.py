"""The layers in plain `jax.lax`, `jax.nn` and flax Linen, and a loop of forward and backward passes."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn
from jax import lax

from shapes import layer_of
from shapes.kinds import VOCABULARY, Conv, Layer, Operation, Pool, each_axis, padding_of


class Call(NamedTuple):
    """A layer as `apply(params, x, integers)`, and its arguments; one that the layer does not have is None."""

    apply: Callable[[Any, Any, Any], jax.Array]
    params: Any
    x: jax.Array | None
    integers: jax.Array | None = None  # tokens or labels, which have no gradient


def _normal(shape: tuple[int, ...], scale: float = 1.0) -> jax.Array:
    return jnp.asarray(scale * np.random.default_rng(shape).standard_normal(shape, np.float32))


def _integers(shape: tuple[int, ...], bound: int) -> jax.Array:
    return jnp.asarray(np.random.default_rng(shape).integers(0, bound, shape, np.int32))


def _function(layer: Layer, function: Callable[[jax.Array], jax.Array]) -> Call:
    """A layer without parameters."""
    return Call(lambda params, x, integers: function(x), None, _normal(layer.shape))


def _module(layer: Layer, module: nn.Module, activation: Callable = lambda y: y) -> Call:
    """A Linen module and the activation after it."""
    x = _normal(layer.shape)
    variables = jax.jit(module.init)(jax.random.key(0), x)

    def apply(params: Any, x: jax.Array, integers: None) -> jax.Array:
        y, _ = module.apply({**variables, "params": params}, x, mutable=["batch_stats"])
        return activation(y)

    return Call(apply, variables["params"], x)


def _conv(conv: Conv) -> Call:
    batch, *space, inputs = conv.shape
    window = each_axis(conv, conv.window)
    stride = each_axis(conv, conv.stride)
    axes = "DHW"[-len(space) :]
    if conv.channels_first:
        layout = (f"NC{axes}", f"OI{axes}", f"NC{axes}")
        x = _normal((batch, inputs, *space))
        kernel = _normal((conv.outputs, inputs // conv.groups, *window), 0.05)
    else:
        layout = (f"N{axes}C", f"{axes}IO", f"N{axes}C")
        x = _normal(conv.shape)
        kernel = _normal((*window, inputs // conv.groups, conv.outputs), 0.05)

    def apply(kernel: jax.Array, x: jax.Array, integers: None) -> jax.Array:
        if conv.transposed:
            padding = [(side - 1 - cut,) * 2 for side, cut in zip(window, padding_of(conv), strict=True)]
            return lax.conv_transpose(x, kernel, stride, padding, dimension_numbers=layout)
        padding = [(2 * side, 0) if conv.causal else (side, side) for side in padding_of(conv)]
        dilation = each_axis(conv, conv.dilation)
        return lax.conv_general_dilated(
            x, kernel, stride, padding, rhs_dilation=dilation, dimension_numbers=layout, feature_group_count=conv.groups
        )

    return Call(apply, kernel, x)


def _pool(pool: Pool) -> Call:
    function = nn.max_pool if pool.kind == "max" else nn.avg_pool
    padding = [(side, side) for side in each_axis(pool, pool.padding)]
    return _function(pool, lambda x: function(x, each_axis(pool, pool.window), each_axis(pool, pool.stride), padding))


def _resize(layer: Operation) -> Call:
    batch, height, width, channels = layer.shape
    shape = (batch, layer.size * height, layer.size * width, channels)
    return _function(layer, lambda x: jax.image.resize(x, shape, layer.kind))


def _causal_attention(layer: Operation) -> Call:
    def attend(x: jax.Array) -> jax.Array:
        query, key, value = (part.reshape(*x.shape[:2], layer.size, -1) for part in jnp.split(x, 3, -1))
        return jax.nn.dot_product_attention(query, key, value, is_causal=True)

    return _function(layer, attend)


def _embedding(layer: Operation) -> Call:
    module = nn.Embed(VOCABULARY, layer.size)
    params = {"embedding": _normal((VOCABULARY, layer.size))}
    tokens = _integers(layer.shape, VOCABULARY)
    return Call(lambda params, x, tokens: jnp.asarray(module.apply({"params": params}, tokens)), params, None, tokens)


def _cross_entropy(layer: Operation) -> Call:
    def apply(params: None, logits: jax.Array, labels: jax.Array) -> jax.Array:
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    return Call(apply, None, _normal(layer.shape), _integers(layer.shape[:-1], layer.shape[-1]))


OPERATIONS: dict[str, Callable[[Operation], Call]] = {
    "nearest": _resize,
    "bilinear": _resize,
    "batch_norm_relu": lambda layer: _module(layer, nn.BatchNorm(use_running_average=False), nn.relu),
    "group_norm_silu": lambda layer: _module(layer, nn.GroupNorm(layer.size), nn.silu),
    "layer_norm": lambda layer: _module(layer, nn.LayerNorm()),
    "rms_norm": lambda layer: _module(layer, nn.RMSNorm()),
    "gelu": lambda layer: _function(layer, functools.partial(jax.nn.gelu, approximate=False)),
    "gelu_tanh": lambda layer: _function(layer, jax.nn.gelu),
    "self_attention": lambda layer: _module(layer, nn.MultiHeadDotProductAttention(layer.size)),
    "causal_attention": _causal_attention,
    "lstm": lambda layer: _module(layer, nn.RNN(nn.OptimizedLSTMCell(layer.size))),
    "gru": lambda layer: _module(layer, nn.RNN(nn.GRUCell(layer.size))),
    "embedding": _embedding,
    "cross_entropy": _cross_entropy,
    "dense": lambda layer: _module(layer, nn.Dense(layer.size)),
}


def call_of(layer: Layer) -> Call:
    """Builds a layer, with random arguments."""
    if isinstance(layer, Conv):
        return _conv(layer)
    if isinstance(layer, Pool):
        return _pool(layer)
    return OPERATIONS[layer.kind](layer)


class Operands(NamedTuple):
    """What a forward and backward pass reads."""

    params: Any
    x: jax.Array | None
    integers: jax.Array | None
    cotangent: jax.Array


def looped(name: str, batch_size: int | None = None) -> tuple[Callable[[Operands, int], jax.Array], Operands]:
    """`(function, operands)`, where `function(operands, passes)` runs a layer forward and backward in a loop.

    The first entries of the output and the gradients change the first entry of every operand of the next pass, so no
    work can move out of the loop. `passes` may be traced.

    This relies on a barrier that XLA keeps during fusion, as it does in jax 0.12.1. In jax 0.7.2 it does not, and the
    times of elementwise layers mean little.
    """
    call = call_of(layer_of(name, batch_size))
    output = jax.eval_shape(call.apply, call.params, call.x, call.integers)

    def one_pass(_: jax.Array, operands: Operands) -> Operands:
        y, backward = jax.vjp(lambda params, x: call.apply(params, x, operands.integers), operands.params, operands.x)
        # Without the barrier, XLA would compute only the entries that are read, and copy an operand to change it.
        results = y, backward(operands.cotangent)
        results, firsts = lax.optimization_barrier((results, jax.tree.map(_first_entry, operands)))
        change = 1e-12 * _sum_of_first_entries(results)
        return jax.tree.map(lambda x, first: _with_first_entry(x, first + change.astype(x.dtype)), operands, firsts)

    def function(operands: Operands, passes: int) -> jax.Array:
        return _sum_of_first_entries(lax.fori_loop(0, passes, one_pass, operands))

    return function, Operands(call.params, call.x, call.integers, _normal(output.shape))


def _first_entry(array: jax.Array) -> jax.Array:
    return lax.slice(array, (0,) * array.ndim, (1,) * array.ndim)


def _sum_of_first_entries(arrays: Any) -> jax.Array:
    return functools.reduce(jnp.add, [_first_entry(array).reshape(()) for array in jax.tree.leaves(arrays)])


def _with_first_entry(array: jax.Array, entry: jax.Array) -> jax.Array:
    return lax.dynamic_update_slice(array, entry, (0,) * array.ndim)
