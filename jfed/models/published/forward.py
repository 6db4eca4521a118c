"""The forward pass of published transformers: one embedding, block and head for all kinds.

An `Architecture` holds the settings. The parameters say the rest: a layer has a bias, or a block a gate, if the tree
has one. Entries in brackets exist in some models; those of the last three lines are added by `jfed.models.parts`.

    embed      tokens, (positions, types, norm); for images patches, class_token, positions
    block_i    norm_attention, query, key, value, attention_out, norm_mlp, mlp_in, (mlp_gate), mlp_out, (scale_...)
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
import math
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed.core import Tree
from jfed.models import layers
from jfed.tree import wide, wide_dtype

ACTIVATIONS: dict[str, Callable] = {
    "gelu": functools.partial(jax.nn.gelu, approximate=False),
    "gelu_new": jax.nn.gelu,
    "gelu_pytorch_tanh": jax.nn.gelu,
    "relu": jax.nn.relu,
    "silu": jax.nn.silu,
    "tanh": jnp.tanh,
}


class Architecture(NamedTuple):
    """The settings of a transformer."""

    layers: int
    width: int  # H
    heads: int
    key_heads: int  # of keys and values
    head_size: int  # D
    activation: str
    epsilon: float  # of norms
    norm_first: bool  # before each branch; else after each sum
    causal: bool = False
    rms: bool = False  # norms subtract no mean
    window: int | None = None  # tokens that a token attends to, itself included
    rotary: tuple[float, ...] = ()  # [D / 2] angles per position
    context: int = 0  # the most tokens
    pad: int = 0  # the token that fills short texts
    counts_from_pad: bool = False  # positions start after `pad` and skip padding, as in RoBERTa
    side: int = 0  # of images in pixels; 0 for text
    patch: int = 0  # side of a patch
    mean: tuple[float, ...] = ()  # of each colour
    deviation: tuple[float, ...] = ()
    pooled: str = "first"  # what stands for an example: "first", "last" or "first and mean" of its hidden states
    pooler: str = "tanh"  # activation after a classifier's dense layer
    head: str = "none"  # what is predicted: "tokens", "classes" or "none"
    dropout: float = 0.0


@functools.partial(jax.tree_util.register_dataclass, data_fields=["a", "b", "added"], meta_fields=["scale", "dropout"])
@dataclasses.dataclass(frozen=True)
class Factors:
    """Adds `scale * ((x a) b + x added)` to a dense layer; training drops a share `dropout` of x before a."""

    a: jax.Array  # [inputs, r]
    b: jax.Array  # [r, outputs]
    added: jax.Array | None  # [inputs, outputs]; apart from the kernel, in whose bfloat16 small changes would vanish
    scale: float
    dropout: float


class Tokens(NamedTuple):
    """Hidden states between blocks."""

    h: jax.Array  # [B, T, H]
    present: jax.Array  # [B, T] bool, False for padding
    positions: jax.Array  # [B, T] int32


class Split(NamedTuple):
    """The collectives of a model whose heads, hidden units and vocabulary are split over devices; by default none."""

    copied: Callable = lambda x: x  # before layers that are split by outputs
    summed: Callable = lambda x: x  # after a layer that is split by inputs
    rows: Callable = layers.rows  # (table, tokens) -> embeddings


WHOLE = Split()


def dense(layer: Tree, x: jax.Array, key: jax.Array | None = None, summed: Callable = WHOLE.summed) -> jax.Array:
    """Computes x W + (x A) B + bias in the dtype of x: [..., inputs] -> [..., outputs]."""
    y = summed(_product(x, layer["kernel"]))
    for i, factors in enumerate(layer.get("factors", ())):
        dropped = layers.dropout(_key(key, str(i)), factors.dropout, x)
        y += factors.scale * _product(_product(dropped, factors.a).astype(x.dtype), factors.b)
        y += 0 if factors.added is None else factors.scale * _product(x, factors.added)
    return _biased(layer, y).astype(x.dtype)


def norm(architecture: Architecture, layer: Tree, x: jax.Array) -> jax.Array:
    """Normalises over the last axis, in float32 or better."""
    y = wide(x)
    y = y if architecture.rms else y - y.mean(-1, keepdims=True)
    y *= jax.lax.rsqrt(jnp.square(y).mean(-1, keepdims=True) + architecture.epsilon)
    return _biased(layer, y * jax.lax.broadcast_to_rank(layer["scale"], y.ndim)).astype(x.dtype)


def embed(architecture: Architecture, params: Tree, x: Tree, split: Split = WHOLE) -> Tokens:
    """Embeds texts or images; the vectors of a soft prompt come first."""
    if architecture.side:
        h = _prompted(params, _patches(architecture, params, x))
        return Tokens(h, jnp.ones(h.shape[:2], bool), jnp.zeros(h.shape[:2], jnp.int32))
    tokens, types = (x["tokens"], x["types"]) if isinstance(x, dict) else (x, None)
    prompt = len(params.get("prompt", ()))
    if tokens.ndim != 2 or not jnp.issubdtype(tokens.dtype, jnp.integer):
        raise ValueError(f"x of {tokens.dtype}{list(tokens.shape)}: tokens are integers [B, T]; see data.read_texts.")
    check_length(architecture, prompt + tokens.shape[1])
    before = ((0, 0), (prompt, 0))
    present = jnp.pad(tokens != architecture.pad, before, constant_values=True)
    positions = jnp.broadcast_to(jnp.arange(present.shape[1]), present.shape)
    if architecture.counts_from_pad:
        positions = architecture.pad + jnp.where(present, jnp.cumsum(present, 1), 0)
    h = placed(params, _prompted(params, split.rows(params["tokens"]["embedding"], tokens)), positions)
    if "types" in params:
        types = jnp.zeros_like(positions) if types is None else jnp.pad(types, before)
        h += layers.rows(params["types"]["embedding"], types)
    return Tokens(norm(architecture, params["norm"], h) if "norm" in params else h, present, positions)


def placed(params: Tree, h: jax.Array, positions: jax.Array) -> jax.Array:
    """Adds the embeddings of positions [B, T], if the model has learned ones."""
    return h + params["positions"]["embedding"][positions].astype(h.dtype) if "positions" in params else h


def check_length(architecture: Architecture, length: int) -> None:
    """Raises a `ValueError` for more tokens than the model has positions."""
    if length > architecture.context:
        raise ValueError(f"a text of {length} tokens: this model takes at most {architecture.context}; cut the text.")


def block(
    architecture: Architecture,
    params: Tree,
    given: Tokens,
    key: jax.Array | None = None,
    cache: Tree = None,
    split: Split = WHOLE,
) -> tuple[Tokens, Tree]:
    """Applies attention, then an MLP, each added to its input.

    A `cache` holds keys and values, [B, S, heads, D] each, by position. Those of the given tokens are written to it,
    and it is returned.
    """

    def layer(name: str, x: jax.Array, **options: Any) -> jax.Array:
        return dense(params[name], x, _key(key, name), **options)

    def before(name: str, h: jax.Array) -> jax.Array:
        return split.copied(norm(architecture, params[f"norm_{name}"], h) if architecture.norm_first else h)

    def added(name: str, h: jax.Array, x: jax.Array) -> jax.Array:
        y = layers.dropout(_key(key, name), architecture.dropout, layer(f"{name}_out", x, summed=split.summed))
        if adapter := params.get(f"adapter_{name}"):
            y += dense(adapter["up"], jax.nn.gelu(dense(adapter["down"], y)))
        if f"scale_{name}" in params:
            y *= params[f"scale_{name}"][None, None].astype(y.dtype)
        return h + y if architecture.norm_first else norm(architecture, params[f"norm_{name}"], h + y)

    x = before("attention", given.h)
    q, k, v = (layer(name, x).reshape(*x.shape[:2], -1, architecture.head_size) for name in ("query", "key", "value"))
    attended, cache = _attention(architecture, q, k, v, given, cache)
    h = added("attention", given.h, attended)

    x, activation = before("mlp", h), ACTIVATIONS[architecture.activation]
    x = (
        activation(layer("mlp_gate", x)) * layer("mlp_in", x)
        if "mlp_gate" in params
        else activation(layer("mlp_in", x))
    )
    return given._replace(h=added("mlp", h, x)), cache


def blocks(architecture: Architecture, params: Tree, x: Tree, key: jax.Array | None, recompute: bool) -> Tokens:
    """Applies the embedding and all blocks; the result has no positions of a soft prompt."""
    state = embed(architecture, params["embed"], x)
    state = state._replace(h=layers.dropout(_key(key, "embed"), architecture.dropout, state.h))
    for name in block_names(architecture):
        state, _ = (_recomputed if recompute else _kept)(architecture, params[name], state, _key(key, name))
    return jax.tree.map(lambda x: x[:, len(params["embed"].get("prompt", ())) :], state)


_kept = jax.jit(block, static_argnums=0)  # traced once for all blocks
_recomputed = jax.jit(jax.checkpoint(block, static_argnums=(0,)), static_argnums=0)


def block_names(architecture: Architecture) -> list[str]:
    """The names of the blocks in the parameters, in order."""
    return [f"block_{i}" for i in range(architecture.layers)]


def hidden(architecture: Architecture, params: Tree, h: jax.Array) -> jax.Array:
    """The last hidden states, of the last block's output."""
    return norm(architecture, params["norm"], h) if "norm" in params else h


def features(architecture: Architecture, params: Tree, state: Tokens) -> jax.Array:
    """The vector that a classifier reads of each example: [B, H], or [B, 2 H] for "first and mean"."""
    h = hidden(architecture, params, state.h)
    if architecture.pooled == "last":
        return h[jnp.arange(len(h)), jnp.argmax(state.present * jnp.arange(h.shape[1])[None], 1)]
    return h[:, 0] if architecture.pooled == "first" else jnp.concatenate([h[:, 0], h[:, 1:].mean(1)], 1)


def class_logits(architecture: Architecture, params: Tree, state: Tokens) -> jax.Array:
    """Applies a head for classes: [B, classes], float32 or better."""
    head, x = params["head"], wide(features(architecture, params, state))
    return dense(head["out"], ACTIVATIONS[architecture.pooler](dense(head["dense"], x)) if "dense" in head else x)


def before_logits(architecture: Architecture, params: Tree, h: jax.Array) -> tuple[jax.Array, Tree]:
    """Applies a head for tokens up to its last layer; returns its input [B, T, H] and `{"embedding", ("bias")}`."""
    head, h = params.get("head", {}), hidden(architecture, params, h)
    if "dense" in head:
        h = norm(architecture, head["norm"], ACTIVATIONS[architecture.activation](dense(head["dense"], h)))
    return h, params["embed"]["tokens"] | head.get("out", {})  # a tied head has no table of its own


def token_logits(h: jax.Array, out: Tree) -> jax.Array:
    """Applies the last layer of a head for tokens: [..., H] -> [..., V], float32 or better."""
    table = out["embedding"].astype(h.dtype)
    rows = jnp.einsum("nh,vh->nv", h.reshape(-1, h.shape[-1]), table, preferred_element_type=wide_dtype(h))
    return _biased(out, rows).reshape(*h.shape[:-1], -1)


def _attention(
    architecture: Architecture, q: jax.Array, k: jax.Array, v: jax.Array, given: Tokens, cache: Tree
) -> tuple[jax.Array, Tree]:
    """Attends with [B, T, heads, D] each, and returns [B, T, heads D] and the cache."""
    if architecture.rotary:
        q, k = (_rotated(architecture, x, given.positions) for x in (q, k))
    if cache is not None:
        rows = jnp.arange(len(q))[:, None]
        k, v = cache = tuple(old.at[rows, given.positions].set(new) for old, new in zip(cache, (k, v), strict=True))
    if architecture.causal:  # padding comes last, where no token sees it
        back = given.positions[:, None, :, None] - jnp.arange(k.shape[1])[None, None, None]
        mask = (back >= 0) & (back < (architecture.window or k.shape[1]))
    else:
        mask = given.present[:, None, None]
    return jax.nn.dot_product_attention(q, k, v, mask=mask).reshape(*q.shape[:2], -1), cache


def _rotated(architecture: Architecture, x: jax.Array, positions: jax.Array) -> jax.Array:
    """Turns entries i and i + D / 2 of each head by the angle of their position (Su et al. 2021, arXiv:2104.09864)."""
    angles = positions[:, :, None, None] * jnp.asarray(architecture.rotary, jnp.float32)[None, None, None]
    (first, second), cos, sin = jnp.split(x, 2, -1), jnp.cos(angles), jnp.sin(angles)
    return jnp.concatenate([first * cos - second * sin, second * cos + first * sin], -1).astype(x.dtype)


def normalised_images(images: jax.Array, side: int, mean: tuple, deviation: tuple) -> jax.Array:
    """Prepares images as a pretrained model expects them.

    Args:
      images: [B, height, width, 1 or 3], bytes or numbers in [0, 1].
      side: to which they are resized.
      mean: of each of the three channels, which is subtracted.
      deviation: of each, which divides it.

    Returns:
      Images [B, side, side, 3].
    """
    if images.ndim != 4 or images.shape[-1] not in (1, 3):
        raise ValueError(
            f"x of shape {images.shape}: images are [B, height, width, 1 or 3]; move or add the last axis."
        )
    x = images / 255 if jnp.issubdtype(images.dtype, jnp.integer) else wide(images)
    x = jax.image.resize(x, (len(x), side, side, x.shape[-1]), "linear")
    return (x - np.reshape(mean, (1, 1, 1, 3))) / np.reshape(deviation, (1, 1, 1, 3))


def _patches(architecture: Architecture, params: Tree, images: jax.Array) -> jax.Array:
    """Embeds images [B, height, width, 1 or 3] as the class token and one vector for each patch."""
    x = normalised_images(images, architecture.side, architecture.mean, architecture.deviation)
    b, side, s = len(x), architecture.side, architecture.patch
    x = x.reshape(b, side // s, s, side // s, s, 3).swapaxes(2, 3).reshape(b, -1, s * s * 3)
    h = dense(params["patches"], x.astype(params["positions"].dtype))
    h = jnp.concatenate([jnp.broadcast_to(params["class_token"], (b, 1, h.shape[-1])).astype(h.dtype), h], 1)
    first, grid = params["positions"][:, :1], params["positions"][0, 1:]
    stored = math.isqrt(len(grid))
    if stored != side // s:
        weights = _bicubic(stored, side // s)
        grid = jnp.einsum("yi,xj,ijh->yxh", weights, weights, wide(grid).reshape(stored, stored, -1))
    return h + jnp.concatenate([first, grid.reshape(1, -1, h.shape[-1]).astype(h.dtype)], 1)


def _bicubic(old: int, new: int) -> np.ndarray:
    """Weights [new, old] of PyTorch's bicubic resizing, whose a is -0.75; that of `jax.image.resize` is -0.5."""
    centres = (np.arange(new)[:, None] + 0.5) * old / new - 0.5
    taps = np.floor(centres) + np.arange(-1, 3)
    d = np.abs(taps - centres)
    cubic = np.where(d <= 1, (1.25 * d - 2.25) * d**2 + 1, -0.75 * (((d - 5) * d + 8) * d - 4))
    return np.sum(cubic[..., None] * (taps.clip(0, old - 1)[..., None] == np.arange(old)), 1, np.float32)


def _prompted(params: Tree, h: jax.Array) -> jax.Array:
    if "prompt" not in params:
        return h
    return jnp.concatenate(
        [jnp.broadcast_to(params["prompt"], (len(h), *params["prompt"].shape)).astype(h.dtype), h], 1
    )


def _product(x: jax.Array, kernel: jax.Array) -> jax.Array:
    rows = jnp.matmul(x.reshape(-1, x.shape[-1]), kernel.astype(x.dtype), preferred_element_type=wide_dtype(x))
    return rows.reshape(*x.shape[:-1], -1)


def _biased(layer: Tree, y: jax.Array) -> jax.Array:
    return y + jax.lax.broadcast_to_rank(layer["bias"], y.ndim) if "bias" in layer else y


def _key(key: jax.Array | None, name: str) -> jax.Array | None:
    return None if key is None else jax.random.fold_in(key, zlib.crc32(name.encode()) >> 1)
