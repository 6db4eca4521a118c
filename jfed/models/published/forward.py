"""The forward pass of published transformers: one embedding, block and head for all kinds.

An `Architecture` holds the settings. The parameters say the rest: a layer has a bias, or a block a gate, if the tree
has one. Entries in brackets exist in some models; those of the last three lines are added by `jfed.models.parts`.

    embed      tokens, (positions, types, norm); for images patches, class_token, positions
    block_i    norm_attention, query, key, value, attention_out, norm_mlp, mlp_in, (mlp_gate), mlp_out,
               (norm_query, norm_key, norm_after_attention, norm_after_mlp, scale_attention, scale_mlp)
    (norm)     after the last block
    (head)     (dense, norm), out
    embed      (prompt)
    block_i    (adapter_attention, adapter_mlp)
    any layer  (factors)

Source: Radford et al. 2019 (GPT-2); Devlin et al. 2018 (arXiv:1810.04805); Touvron et al. 2023 (arXiv:2302.13971);
Dosovitskiy et al. 2020 (arXiv:2010.11929).

Notation: B examples of T tokens or patches, H the width, V tokens in the vocabulary, D the size of a head, S places in
a cache.
"""

import dataclasses
import functools
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.export
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jfed._base import _tracing
from jfed._host import _machine
from jfed._jax import programs
from jfed.core import Tree
from jfed.models import layers
from jfed.models._attention.primitives import RESIDUALS
from jfed.models._rewrites._autocast import Narrow, autocast
from jfed.models.published import _attention, _images, _quantised, _sentences
from jfed.models.published._architecture import ACTIVATIONS, Architecture, Tokens
from jfed.tree import nbytes, wide, wide_dtype

_KEPT_BYTES = 2**29  # of the outputs of all dense layers for one batch, up to which gradients keep them by default
_KEPT_SHARE = 1 / 6  # likewise, of what training leaves of an accelerator's memory, if that is more
_OUTPUT = "output of a dense layer"


@functools.partial(jax.tree_util.register_dataclass, data_fields=["a", "b", "added"], meta_fields=["scale", "dropout"])
@dataclasses.dataclass(frozen=True)
class Factors:
    """Adds `scale * ((x a) b + x added)` to a dense layer; training drops a share `dropout` of x before a."""

    a: jax.Array  # [inputs, r]
    b: jax.Array  # [r, outputs]
    added: jax.Array | None  # [inputs, outputs]; apart from the kernel, in whose bfloat16 small changes would vanish
    scale: float
    dropout: float

    def change(self) -> jax.Array:
        """What the factors add to the layer's matrix, [inputs, outputs]."""
        product = jnp.matmul(self.a, self.b, precision="highest")
        return self.scale * (product if self.added is None else product + self.added)


@jax.tree_util.register_static
class Cap(float):
    """The soft cap of the logits in the last layer of a head for tokens; it is no leaf of that tree."""


class Split(NamedTuple):
    """The collectives of a model whose heads, hidden units and vocabulary are split over devices; by default none."""

    copied: Callable = lambda x: x  # before layers that are split by outputs
    summed: Callable = lambda x: x  # after a layer that is split by inputs
    rows: Callable = layers.rows  # (table, tokens) -> embeddings


WHOLE = Split()


def dense(layer: Tree, x: jax.Array, key: jax.Array | None = None, summed: Callable = WHOLE.summed) -> jax.Array:
    """Computes x W + (x A) B + bias in the dtype of x: [..., inputs] -> [..., outputs].

    Args:
      layer: the parameters `"kernel"` and, if the layer has them, `"bias"` and the LoRA matrices `"factors"`.
      x: the input activations.
      key: the random key for LoRA dropout, or None in evaluation.
      summed: sums x W over devices if the layer is split by its inputs; by default the identity.

    Returns:
      The output activations.
    """
    is_alone = summed is WHOLE.summed and layer.keys() == {"kernel"}
    y = summed(_product(x, layer["kernel"], is_rounded=is_alone))
    for i, factors in enumerate(layer.get("factors", ())):
        dropped = layers.dropout(_key(key, str(i)), factors.dropout, x)
        y += factors.scale * _product(_product(dropped, factors.a, is_rounded=True).astype(x.dtype), factors.b)
        y += 0 if factors.added is None else factors.scale * _product(x, factors.added)
    return _biased(layer, y).astype(x.dtype)


def norm(architecture: Architecture, layer: Tree, x: jax.Array) -> jax.Array:
    """Normalises over the last axis, in float32 or better.

    Args:
      architecture: chooses between LayerNorm and RMSNorm, and gives their epsilon.
      layer: the parameters `"scale"` and, if the layer has one, `"bias"`, [H] each.
      x: the activations, [..., H].

    Returns:
      An array of the shape and dtype of `x`.
    """
    y = wide(x)
    y = y if architecture.rms else y - y.mean(-1, keepdims=True)
    y *= jax.lax.rsqrt(jnp.square(y).mean(-1, keepdims=True) + architecture.epsilon)
    scale = wide(layer["scale"]) + architecture.norm_offset if architecture.norm_offset else layer["scale"]
    return _biased(layer, y * jax.lax.broadcast_to_rank(scale, y.ndim)).astype(x.dtype)


def embed(architecture: Architecture, params: Tree, x: Tree, split: Split = WHOLE) -> Tokens:
    """Embeds texts or images; the vectors of a soft prompt come first.

    Args:
      architecture: the sizes and settings of the model.
      params: the entry `"embed"` of the model's parameters.
      x: tokens [B, T], `{"tokens", "types"}` for pairs of texts, or images [B, height, width, channels].
      split: the collectives of a tensor-parallel model; by default there are none.

    Returns:
      The input of the first block, a `Tokens` with hidden states [B, T, H], padding mask and positions.
    """
    if architecture.side:
        h = _prompted(params, _patches(architecture, params, x))
        return Tokens(h, jnp.ones(h.shape[:2], bool), jnp.zeros(h.shape[:2], jnp.int32))
    tokens, types = (x["tokens"], x["types"]) if isinstance(x, dict) else (x, None)
    prompt = len(params.get("prompt", ()))
    if tokens.ndim != 2 or not jnp.issubdtype(tokens.dtype, jnp.integer):
        raise ValueError(
            f"x of {tokens.dtype}{list(tokens.shape)}: this model reads tokens, and tokens are integers of shape "
            "[batch, length]. Tokenise the texts first, with data.read_texts or tokenizer.batch(texts, length)."
        )
    check_length(architecture, prompt + tokens.shape[1])
    before = ((0, 0), (prompt, 0))
    present = jnp.pad(tokens != architecture.pad, before, constant_values=True)
    positions = jnp.broadcast_to(jnp.arange(present.shape[1]), present.shape)
    if architecture.counts_from_pad:
        pad = architecture.pad if architecture.position_pad is None else architecture.position_pad
        is_counted = jnp.pad(tokens != pad, before, constant_values=True)
        positions = pad + jnp.where(is_counted, jnp.cumsum(is_counted, 1), 0)
    h = _prompted(params, split.rows(params["tokens"]["embedding"], tokens))
    h = placed(params, h * architecture.embedding_scale, positions)
    if "types" in params:
        types = jnp.zeros_like(positions) if types is None else jnp.pad(types, before)
        h += layers.rows(params["types"]["embedding"], types)
    return Tokens(norm(architecture, params["norm"], h) if "norm" in params else h, present, positions)


def placed(params: Tree, h: jax.Array, positions: jax.Array) -> jax.Array:
    """Adds the embeddings of positions [B, T], if the model has learned ones.

    Args:
      params: the entry `"embed"` of the model's parameters.
      h: the token embeddings, [B, T, H].
      positions: the integer position of each token.

    Returns:
      An array of the shape and dtype of `h`.
    """
    return h + params["positions"]["embedding"][positions].astype(h.dtype) if "positions" in params else h


def check_length(architecture: Architecture, length: int) -> None:
    """Raises a `ValueError` for more tokens than the model has positions."""
    if length > architecture.context:
        raise ValueError(
            f"a text of {length} tokens: this model takes at most {architecture.context} tokens, including any soft "
            "prompt and generated tokens. Shorten the text or, when generating, ask for fewer new tokens."
        )


def block(
    architecture: Architecture,
    params: Tree,
    given: Tokens,
    key: jax.Array | None = None,
    cache: Tree = None,
    split: Split = WHOLE,
    index: jax.Array | int = 0,
) -> tuple[Tokens, Tree]:
    """Applies attention, then an MLP, each added to its input.

    Args:
      architecture: the model's settings.
      params: the block's parameters.
      given: the states before the block.
      key: for dropout; None means evaluation.
      cache: keys and values by position, [B, S, heads, D] each, or None.
      split: the collectives of a model on several devices.
      index: the block's number, on which its window may depend.

    Returns:
      The states after the block, and the cache with the keys and values of the given tokens.
    """

    def layer(name: str, x: jax.Array, **options: Any) -> jax.Array:
        return checkpoint_name(dense(params[name], x, _key(key, name), **options), _OUTPUT)

    def heads(name: str, x: jax.Array) -> jax.Array:
        y = layer(name, x).reshape(*x.shape[:2], -1, architecture.head_size)
        if f"norm_{name}" not in params:
            return y
        return norm(architecture, jax.tree.map(split.copied, params[f"norm_{name}"]), y)  # all heads share it

    def before(name: str, h: jax.Array) -> jax.Array:
        return split.copied(norm(architecture, params[f"norm_{name}"], h) if architecture.norm_first else h)

    def added(name: str, h: jax.Array, x: jax.Array) -> jax.Array:
        y = layers.dropout(_key(key, name), architecture.dropout, layer(f"{name}_out", x, summed=split.summed))
        if f"norm_after_{name}" in params:
            y = norm(architecture, params[f"norm_after_{name}"], y)
        if adapter := params.get(f"adapter_{name}"):
            y += dense(adapter["up"], jax.nn.gelu(dense(adapter["down"], y)))
        if f"scale_{name}" in params:
            y *= params[f"scale_{name}"][None, None].astype(y.dtype)
        return h + y if architecture.norm_first else norm(architecture, params[f"norm_{name}"], h + y)

    x = before("attention", given.h)
    q, k, v = (heads(name, x) for name in ("query", "key", "value"))
    attended, cache = _attention.attend(architecture, index, q, k, v, given, cache)
    h = added("attention", given.h, attended)

    x, activation = before("mlp", h), ACTIVATIONS[architecture.activation]
    x = (
        activation(layer("mlp_gate", x)) * layer("mlp_in", x)
        if "mlp_gate" in params
        else activation(layer("mlp_in", x))
    )
    return given._replace(h=added("mlp", h, x)), cache


def blocks(architecture: Architecture, params: Tree, x: Tree, key: jax.Array | None, recompute: bool | None) -> Tokens:
    """Applies the embedding and all blocks.

    Args:
      architecture: the model's settings.
      params: all its parameters.
      x: tokens or images.
      key: for dropout; None means evaluation.
      recompute: as in `pretrained`.

    Returns:
      The states after the last block, without the positions of a soft prompt.
    """
    state = embed(architecture, params["embed"], x)
    state = state._replace(h=layers.dropout(_key(key, "embed"), architecture.dropout, state.h))
    outputs = _bytes_of_outputs(architecture, params["block_0"], state.h)
    if recompute is None and _tracing.now().keeps_activations:
        apply: Callable = _kept
    elif recompute is None and not jax.export.is_symbolic_dim(outputs) and outputs <= _room_for_outputs(params):
        apply = _with_outputs_kept
    else:
        apply = _recomputed if recompute or recompute is None else _kept
    for index, name in enumerate(block_names(architecture)):
        own, state = _in_step(params[name], state)
        state, _ = apply(architecture, own, state, _key(key, name), index=index)
    return jax.tree.map(lambda x: x[:, len(params["embed"].get("prompt", ())) :], state)


def _in_step(params: Tree, state: Tokens) -> tuple[Tree, Tokens]:
    """Makes the backward pass finish the gradients of a block's LoRA matrices before it goes on to the earlier block.

    Else XLA's GPU compiler computes these gradients last, and keeps what they need of all blocks.
    """
    factors = {
        name: layer["factors"] for name, layer in params.items() if isinstance(layer, dict) and "factors" in layer
    }
    if not factors:
        return params, state
    pairs = {name: [(one.a, one.b) for one in some] for name, some in factors.items()}
    pairs, h = jax.lax.optimization_barrier((pairs, state.h))
    for name, some in factors.items():
        waiting = (dataclasses.replace(one, a=a, b=b) for one, (a, b) in zip(some, pairs[name], strict=True))
        params = params | {name: params[name] | {"factors": tuple(waiting)}}
    return params, state._replace(h=h)


def _checkpointed(*kept: str) -> Callable:
    policy = jax.checkpoint_policies.save_only_these_names(*kept)
    return jax.jit(jax.checkpoint(block, static_argnums=(0,), policy=policy), static_argnums=0)


_kept = jax.jit(block, static_argnums=0)  # traced once for all blocks
_with_outputs_kept = _checkpointed(_OUTPUT, RESIDUALS)
_recomputed = _checkpointed()


def _room_for_outputs(params: Tree) -> float:
    """Training may hold the weights, their gradient and two moments."""
    if _tracing.now().keeps_activations is not None or not _machine.on_accelerator():
        return _KEPT_BYTES
    return max(_KEPT_BYTES, _KEPT_SHARE * (_machine.device_memory() - 4 * nbytes(params)))


def _bytes_of_outputs(architecture: Architecture, one_block: Tree, h: jax.Array) -> int:
    kernels = [layer["kernel"] for layer in one_block.values() if isinstance(layer, dict) and "kernel" in layer]
    tokens = h.shape[0] * h.shape[1]
    return architecture.layers * tokens * sum(kernel.shape[1] for kernel in kernels) * h.dtype.itemsize


def block_names(architecture: Architecture) -> list[str]:
    """The names of the blocks in the parameters, in order."""
    return [f"block_{i}" for i in range(architecture.layers)]


def hidden(architecture: Architecture, params: Tree, h: jax.Array) -> jax.Array:
    """The last hidden states, of the last block's output.

    Args:
      architecture: the sizes and settings of the model.
      params: the parameters of the whole model.
      h: the output of the last block, [B, T, H].

    Returns:
      `h` after the final normalisation, or unchanged if the model has none.
    """
    return norm(architecture, params["norm"], h) if "norm" in params else h


def features(architecture: Architecture, params: Tree, state: Tokens) -> jax.Array:
    """The vector that a classifier reads of each example: [B, H], or [B, 2 H] for "first and mean".

    Args:
      architecture: the sizes and settings of the model.
      params: the parameters of the whole model.
      state: the output of the last block, with its padding mask.

    Returns:
      The last hidden states, pooled over positions as the architecture specifies.
    """
    h = hidden(architecture, params, state.h)
    if architecture.sentence:
        return _sentences.pooled(architecture.sentence, state._replace(h=h))
    if architecture.pooled == "last":
        return state._replace(h=h).last()
    return h[:, 0] if architecture.pooled == "first" else jnp.concatenate([h[:, 0], h[:, 1:].mean(1)], 1)


def class_logits(architecture: Architecture, params: Tree, state: Tokens) -> jax.Array:
    """Applies a head for classes: [B, classes], or [B, T, classes] for those of tokens; float32 or better.

    Args:
      architecture: the sizes and settings of the model.
      params: the parameters of the whole model.
      state: the output of the last block, with its padding mask.

    Returns:
      The logits of each example, or of each token.
    """
    if architecture.head != "classes":
        return dense(params["head"]["out"], wide(hidden(architecture, params, state.h)))
    head, x = params["head"], wide(features(architecture, params, state))
    return dense(head["out"], ACTIVATIONS[architecture.pooler](dense(head["dense"], x)) if "dense" in head else x)


def before_logits(architecture: Architecture, params: Tree, h: jax.Array) -> tuple[jax.Array, Tree]:
    """Applies a head for tokens up to its last layer; returns its input [B, T, H] and that layer.

    Args:
      architecture: the sizes and settings of the model.
      params: the parameters of the whole model.
      h: the output of the last block, [B, T, H].

    Returns:
      `(h, layer)`, the arguments of `token_logits`. The layer of a tied head holds the token embeddings.
    """
    head, h = params.get("head", {}), hidden(architecture, params, h)
    if "dense" in head:
        activation = ACTIVATIONS[architecture.head_activation or architecture.activation]
        h = norm(architecture, head["norm"], activation(dense(head["dense"], h)))
    out = params["embed"]["tokens"] | head.get("out", {})  # a tied head has no table of its own
    return h, out | {"cap": Cap(architecture.logit_cap)} if architecture.logit_cap else out


def token_logits(h: jax.Array, out: Tree) -> jax.Array:
    """Applies the last layer of a head for tokens: [..., H] -> [..., V], float32 or better."""
    table = out["embedding"].astype(h.dtype)
    product = functools.partial(jnp.einsum, "nh,vh->nv", preferred_element_type=wide_dtype(h))
    rows = _in_bfloat16(product, h, table)(h.reshape(-1, h.shape[-1]), table)
    return _attention.capped(_biased(out, rows), out.get("cap")).reshape(*h.shape[:-1], -1)


def _patches(architecture: Architecture, params: Tree, images: jax.Array) -> jax.Array:
    """Embeds images [B, height, width, 1 or 3] as the class token and one vector for each patch."""
    x = _images.normalised_images(images, architecture.side, architecture.mean, architecture.deviation)
    b, side, s = x.shape[0], architecture.side, architecture.patch
    x = x.reshape(b, side // s, s, side // s, s, 3).swapaxes(2, 3).reshape(b, -1, s * s * 3)
    h = dense(params["patches"], x.astype(params["positions"].dtype))
    h = jnp.concatenate([jnp.broadcast_to(params["class_token"], (b, 1, h.shape[-1])).astype(h.dtype), h], 1)
    return h + _images.resized_positions(params["positions"], side // s).astype(h.dtype)


def _prompted(params: Tree, h: jax.Array) -> jax.Array:
    if "prompt" not in params:
        return h
    return jnp.concatenate(
        [jnp.broadcast_to(params["prompt"], (h.shape[0], *params["prompt"].shape)).astype(h.dtype), h], 1
    )


def _product(x: jax.Array, kernel: jax.Array | _quantised.Quantised, *, is_rounded: bool = False) -> jax.Array:
    """Computes x W in float32 or better; `is_rounded` says that the caller casts it to the dtype of x at once."""
    rows = x.reshape(-1, x.shape[-1])
    if isinstance(kernel, _quantised.Quantised):
        rows = _quantised.product(rows, kernel)
    else:
        product = functools.partial(jnp.matmul, preferred_element_type=wide_dtype(x))
        rows = _in_bfloat16(product, x, kernel, is_rounded=is_rounded)(rows, kernel.astype(x.dtype))
    return rows.reshape(*x.shape[:-1], -1)


def _in_bfloat16(product: Callable, x: jax.Array, weights: jax.Array, *, is_rounded: bool = False) -> Callable:
    """If an operand is bfloat16, an accelerator takes the product and its gradients from bfloat16 operands.

    The cotangent of a float32 result is float32, so JAX would cast the weights to float32 and multiply those.
    """
    is_half = x.dtype == jnp.bfloat16
    if not ((is_half or weights.dtype == jnp.bfloat16) and _machine.on_accelerator() and programs.is_compiling()):
        return product
    return autocast(product, "bfloat16", Narrow(result=is_half and is_rounded, gradients=(is_half, True)))


def _biased(layer: Tree, y: jax.Array) -> jax.Array:
    return y + jax.lax.broadcast_to_rank(layer["bias"], y.ndim) if "bias" in layer else y


def _key(key: jax.Array | None, name: str) -> jax.Array | None:
    return None if key is None else jax.random.fold_in(key, zlib.crc32(name.encode()) >> 1)
