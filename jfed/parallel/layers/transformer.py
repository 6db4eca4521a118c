"""The decoder-only transformer of `jfed.models`, written for one device of any mesh.

Pre-norm blocks of causal attention and an MLP, learned positions, cross-entropy over the vocabulary. Parameters are the
tree of `jfed.models.transformer`, and loss and gradients those of its `cross_entropy`, on every mesh. A tensor axis
splits heads, hidden units and the vocabulary; a sequence axis splits tokens, and attention then runs over a ring. A
mixture of experts can replace the MLP.

Source: Radford et al. 2019 ("Language models are unsupervised multitask learners"), the blocks; Shoeybi et al. 2019
(arXiv:1909.08053), how they are split.

Notation: V tokens in the vocabulary, H the width, L blocks, b examples of T tokens on a device, t devices along tensor.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import PartitionSpec

from jfed._base import _validate
from jfed._training import _labels
from jfed.core import Tree
from jfed.models._attention import of_jax
from jfed.parallel.layers import conjugate, tensor
from jfed.parallel.layers.attention import ring_attention
from jfed.parallel.layers.experts import FeedForward
from jfed.parallel.layers.layered import Axes, Functions, Layered, Parts, divides

_EVERYWHERE = PartitionSpec()
_NORM = {"scale": _EVERYWHERE, "bias": _EVERYWHERE}
_COLUMN = {"kernel": PartitionSpec(None, "tensor"), "bias": PartitionSpec("tensor")}
_ROW = {"kernel": PartitionSpec("tensor", None), "bias": _EVERYWHERE}
# [H, 3, H] and [3, H], so that each device has queries, keys and values of its own heads.
_QKV = {"kernel": PartitionSpec(None, None, "tensor"), "bias": PartitionSpec(None, "tensor")}


def transformer(
    vocabulary_size: int,
    *,
    width: int,
    layers: int,
    heads: int,
    context: int,
    sequence_parallel: bool = False,
    overlap: bool = False,
    attention: Callable | None = None,
    sequence_attention: Callable = ring_attention,
    compute_dtype: Any = jnp.float32,
    feed_forward: FeedForward | None = None,
) -> Layered:
    """A decoder-only transformer that can be trained over any mesh: `jfed.models.transformer` without dropout.

    A batch is `{"x": [b, T], "y": [b, T]}`, tokens and labels, -1 or -100 for padding; where the mesh splits the
    sequence, x, y and T are a device's own, and consecutive devices have consecutive tokens. The loss of an example is
    the mean over its labels, 0 if it has none, float32; any other label or token outside [0, V) makes it NaN.

    Sent by a device in a step, over t devices of a tensor axis: a block all-reduces b T H numbers 4 times, and once
    more where it is computed again for the gradient; embedding and head together all-reduce b T H numbers twice, and
    b T three times. With `sequence_parallel` each all-reduce is a gather and a scatter, computing again is two gathers
    and a scatter, and the gradients of norms and biases, 6 H a block and 2 H in the head, and of T H positions are
    summed as well.

    Args:
      vocabulary_size: V.
      width: H, a multiple of `heads`.
      layers: L.
      heads: attention heads of a block.
      context: the longest sequence.
      sequence_parallel: each device of the tensor axis holds T / t tokens between a row layer and the next column
        layer, not all T. It sends as many bytes, and activations take less memory.
      overlap: send the messages of `sequence_parallel` around rings of permutes, during matrix products.
      attention: `(q, k, v) -> out`, [b, T, heads, H / heads] each, causal; by default `jax.nn.dot_product_attention`.
        Where the mesh splits the sequence, `sequence_attention` is used instead.
      sequence_attention: `(q, k, v, axis_name) -> out`, such as those of `jfed.parallel.layers.attention`.
      compute_dtype: of activations, messages and the factors of matrix products. Parameters keep their dtype, and
        norms, sums and the loss are float32.
      feed_forward: such as `mixture_of_experts(...)`; by default an MLP of 4 H hidden units with GELU. Its balance loss
        is added to each example's. Blocks then have parameters "experts" instead of "mlp_in" and "mlp_out".

    Returns:
      A `Layered`; between blocks `h` is [b, T, H], or {"h", "balance" [b]} with a `feed_forward`.

    >>> model = transformer(65, width=32, layers=2, heads=4, context=64)
    >>> one = model.functions(Axes())
    >>> def losses(key, batch):
    ...     parts = model.split(model.init(key))
    ...     h = one.enter(parts.enter, batch)
    ...     h, _ = jax.lax.scan(lambda h, params: (one.block(params, h), None), h, parts.blocks)
    ...     return one.leave(parts.leave, h, batch)
    >>> batch = {"x": jnp.zeros((3, 16), int), "y": jnp.ones((3, 16), int)}
    >>> print(jax.eval_shape(losses, jax.random.key(0), batch).shape)  # only traced
    (3,)
    """
    where = "transformer"
    sizes = {"vocabulary_size": vocabulary_size, "width": width, "layers": layers, "heads": heads, "context": context}
    for name, value in sizes.items():
        _validate.at_least_one(
            where, name, value, "write for example transformer(256, width=128, layers=4, heads=4, context=128)"
        )
    if width % heads:
        raise ValueError(
            f"{where}(width={width}): width must be a multiple of heads={heads}; "
            f"use width={-(-width // heads) * heads}."
        )
    _validate.flags(where, sequence_parallel=sequence_parallel, overlap=overlap)
    if overlap and not sequence_parallel:
        raise ValueError(
            f"{where}(overlap=True): this option overlaps the communication of sequence parallelism with computation, "
            "but sequence parallelism is off. Give sequence_parallel=True too, or leave out overlap."
        )
    attention = functools.partial(jax.nn.dot_product_attention, is_causal=True) if attention is None else attention
    for name, f in {"attention": attention, "sequence_attention": sequence_attention}.items():
        if not callable(f):
            raise ValueError(
                f"{where}({name}={f!r}): it must be an attention function. Pass the function itself, or leave out "
                f"{name}= to use the default."
            )
    if feed_forward is not None and not isinstance(feed_forward, FeedForward):
        raise ValueError(
            f"{where}(feed_forward={feed_forward!r}): it must be a feed-forward layer of jfed.parallel. Give "
            "mixture_of_experts(...), or leave out feed_forward= to get a dense MLP."
        )
    if not _is_float(compute_dtype):
        raise ValueError(
            f"{where}(compute_dtype={compute_dtype!r}): it must be a floating-point dtype. Use jnp.bfloat16 or "
            "jnp.float32."
        )
    layout = tensor.OVERLAPPED if overlap else tensor.SPLIT if sequence_parallel else tensor.WHOLE
    names = [f"block_{i}" for i in range(layers)]

    def init_fn(key: jax.Array) -> Tree:
        embed_key, positions_key, out_key, *keys = jax.random.split(key, 3 + layers)
        drawn = jax.nn.initializers.variance_scaling(1.0, "fan_in", "normal", out_axis=0)
        return {
            "embed": {"embedding": drawn(embed_key, (vocabulary_size, width), jnp.float32)},
            "positions": 0.02 * jax.random.normal(positions_key, (context, width), jnp.float32),
            "norm": _norm(width),
            "out": _dense(out_key, width, vocabulary_size),
        } | {name: _block(one, width, feed_forward) for name, one in zip(names, keys, strict=True)}

    def split_fn(params: Tree) -> Parts:
        blocks = jax.tree.map(lambda *leaves: jnp.stack(leaves), *(params[name] for name in names))
        blocks["qkv"] = jax.tree.map(lambda x: x.reshape(*x.shape[:-1], 3, width), blocks["qkv"])
        enter, leave = ({name: params[name] for name in part} for part in (("embed", "positions"), ("norm", "out")))
        return Parts(enter, blocks, leave)

    def join_fn(parts: Parts) -> Tree:
        qkv = jax.tree.map(lambda x: x.reshape(*x.shape[:-2], 3 * width), parts.blocks["qkv"])
        blocks = parts.blocks | {"qkv": qkv}
        each = {name: jax.tree.map(lambda x, i=i: x[i], blocks) for i, name in enumerate(names)}
        return {**parts.enter, **each, **parts.leave}

    def functions_fn(axes: Axes) -> Functions:
        one = _Decoder(axes, width, heads, context, layout, attention, sequence_attention, compute_dtype, feed_forward)
        return Functions(one.embedding, one.block, one.head)

    def check_fn(sizes: dict[str, int]) -> None:
        divides(where, sizes, "tensor", heads=heads)
        divides(where, sizes, "tensor", vocabulary_size=vocabulary_size)
        if feed_forward is not None:
            feed_forward.check(sizes)

    return Layered(init_fn, split_fn, join_fn, _specs(feed_forward), functions_fn, check_fn, layers, Axes._fields)


def _specs(feed_forward: FeedForward | None) -> Parts:
    """How a tensor axis splits the parameters."""
    blocks = {"norm_attention": _NORM, "norm_mlp": _NORM, "qkv": _QKV, "attention_out": _ROW}
    if feed_forward is None:
        blocks |= {"mlp_in": _COLUMN, "mlp_out": _ROW}
    else:
        blocks |= {"experts": feed_forward.specs}
    return Parts(
        enter={"embed": {"embedding": PartitionSpec("tensor", None)}, "positions": _EVERYWHERE},
        blocks=blocks,
        leave={"norm": _NORM, "out": _COLUMN},
    )


def _is_float(dtype: Any) -> bool:
    try:
        return jnp.issubdtype(dtype, jnp.floating)
    except TypeError:  # no dtype at all
        return False


def _block(key: jax.Array, width: int, feed_forward: FeedForward | None) -> Tree:
    """Initial parameters of one block."""
    qkv_key, attention_key, in_key, out_key = jax.random.split(key, 4)
    params = {
        "norm_attention": _norm(width),
        "norm_mlp": _norm(width),
        "qkv": _dense(qkv_key, width, 3 * width),
        "attention_out": _dense(attention_key, width, width),
    }
    if feed_forward is not None:
        return params | {"experts": feed_forward.init(in_key, width)}
    return params | {
        "mlp_in": _dense(in_key, width, 4 * width),
        "mlp_out": _dense(out_key, 4 * width, width),
    }


def _norm(width: int) -> Tree:
    return {"scale": jnp.ones(width, jnp.float32), "bias": jnp.zeros(width, jnp.float32)}


def _dense(key: jax.Array, inputs: int, outputs: int) -> Tree:
    kernel = jax.nn.initializers.lecun_normal()(key, (inputs, outputs), jnp.float32)
    return {"kernel": kernel, "bias": jnp.zeros(outputs, jnp.float32)}


class _Decoder(NamedTuple):
    """The forward pass on a device of a mesh."""

    axes: Axes
    width: int  # H
    heads: int
    context: int
    layout: tensor.Layout
    attention: Callable  # (q, k, v) -> out, each [b, T, heads, H / heads]
    sequence_attention: Callable  # (q, k, v, axis_name) -> out, where the mesh splits the sequence
    compute_dtype: Any
    feed_forward: FeedForward | None  # None: an MLP

    def embedding(self, params: Tree, batch: Tree) -> Tree:
        x, table, axis = batch["x"], params["embed"]["embedding"], self.axes.tensor
        _check_tokens(x, self.context, self.axes, self.layout)
        first = conjugate.index(self.axes.sequence) * x.shape[1]
        positions = lax.dynamic_slice_in_dim(params["positions"], first, x.shape[1]).astype(self.compute_dtype)
        h = tensor.embedding(x, table, axis, layout=self.layout, dtype=self.compute_dtype)
        h = h + self.layout.part(positions, axis)[None]
        return h if self.feed_forward is None else {"h": h, "balance": jnp.zeros(len(x), jnp.float32)}

    def block(self, params: Tree, given: Tree) -> Tree:
        axis, layout = self.axes.tensor, self.layout
        h = self.attended(params, given if self.feed_forward is None else given["h"])
        x = tensor.layer_norm(h, params["norm_mlp"], axis, layout=layout)
        if self.feed_forward is None:
            x = tensor.column_dense(x, **params["mlp_in"], axis_name=axis, layout=layout)
            return h + tensor.row_dense(jax.nn.gelu(x), **params["mlp_out"], axis_name=axis, layout=layout)
        out, balance = self.feed_forward.apply(params["experts"], layout.whole(x, axis), self.axes)
        return {"h": h + layout.part(out, axis).astype(h.dtype), "balance": given["balance"] + balance}

    def attended(self, params: Tree, h: jax.Array) -> jax.Array:
        x = tensor.layer_norm(h, params["norm_attention"], self.axes.tensor, layout=self.layout)
        kernel, bias = params["qkv"]["kernel"].reshape(self.width, -1), params["qkv"]["bias"].reshape(-1)
        qkv = tensor.column_dense(x, kernel, bias, self.axes.tensor, layout=self.layout)
        q, k, v = jnp.moveaxis(qkv.reshape(*qkv.shape[:2], 3, -1, self.width // self.heads), 2, 0)
        if self.axes.sequence is None:
            out = of_jax.recognising(self.attention, q, k, v)
        else:
            out = self.sequence_attention(q, k, v, self.axes.sequence)
        out = out.reshape(*qkv.shape[:2], -1)
        return h + tensor.row_dense(out, **params["attention_out"], axis_name=self.axes.tensor, layout=self.layout)

    def head(self, params: Tree, h: Tree, batch: Tree) -> jax.Array:
        """The mean cross-entropy over each example's labels plus the blocks' balance losses, [b] float32."""
        h, balance = (h, 0.0) if self.feed_forward is None else (h["h"], h["balance"])
        x = tensor.layer_norm(h, params["norm"], self.axes.tensor, layout=self.layout)
        logits = tensor.column_dense(
            x, **params["out"], axis_name=self.axes.tensor, layout=self.layout, dtype=jnp.float32
        )
        _, left_out, _ = _labels.read("transformer", batch["y"], logits.shape[-1] * conjugate.size(self.axes.tensor))
        nll = tensor.cross_entropy(logits, batch["y"], self.axes.tensor)
        valid = (~left_out).astype(jnp.float32)
        total, count = (conjugate.summed(jnp.sum(z, axis=1), self.axes.sequence) for z in (nll, valid))
        return total / jnp.maximum(count, 1.0) + balance


def _check_tokens(x: jax.Array, context: int, axes: Axes, layout: tensor.Layout) -> None:
    if x.ndim != 2 or not jnp.issubdtype(x.dtype, jnp.integer):
        raise ValueError(
            f"transformer(x of shape {x.shape} and dtype {x.dtype}): the model expects token ids. Give an integer "
            "array of shape [batch, tokens]."
        )
    s, t = conjugate.size(axes.sequence), conjugate.size(axes.tensor)
    if x.shape[1] * s > context:
        raise ValueError(
            f"transformer(context={context}): the sequence has {x.shape[1] * s} tokens, but the model has position "
            f"embeddings for only {context}. Shorten the sequence, or build the model with a longer context."
        )
    if layout is not tensor.WHOLE and x.shape[1] % t:
        raise ValueError(
            f"transformer(sequence_parallel=True): the mesh's axis {axes.tensor!r} has {t} devices, and the "
            f"{x.shape[1]} tokens cannot be split evenly over them. Use a total sequence length that is a multiple of "
            f"{s * t}."
        )
