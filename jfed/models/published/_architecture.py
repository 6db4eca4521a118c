"""The settings of a transformer, and the states between its blocks.

Notation: B examples of T tokens or patches, H the width, D the size of a head.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

ACTIVATIONS: dict[str, Callable] = {
    "gelu": functools.partial(jax.nn.gelu, approximate=False),
    "gelu_fast": jax.nn.gelu,
    "gelu_new": jax.nn.gelu,
    "gelu_pytorch_tanh": jax.nn.gelu,
    "relu": jax.nn.relu,
    "silu": jax.nn.silu,
    "swish": jax.nn.silu,
    "tanh": jnp.tanh,
}

CLASSIFIERS = ("classes", "token classes", "answers")
"""The heads that predict the class of an example, the class of each token, or the start and end of an answer."""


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
    rotary: tuple[float, ...] = ()  # angles per position, of the D / 2 or fewer pairs that are rotated
    context: int = 0  # the most tokens
    pad: int = 0  # the token that fills short texts
    counts_from_pad: bool = False  # positions start after `pad` and skip padding, as in RoBERTa
    side: int = 0  # of images in pixels; 0 for text
    patch: int = 0  # side of a patch
    mean: tuple[float, ...] = ()  # of each colour
    deviation: tuple[float, ...] = ()
    pooled: str = "first"  # what stands for an example: "first", "last" or "first and mean" of its hidden states
    pooler: str = "tanh"  # activation after a classifier's dense layer
    head: str = "none"  # what is predicted: "tokens", one of `CLASSIFIERS`, or "none"
    dropout: float = 0.0
    full_blocks: tuple[int, ...] = ()  # those that have no window, if others do
    full_rotary: tuple[float, ...] = ()  # their angles, if these differ
    long_rotary: tuple[float, ...] = ()  # LongRoPE's angles, for more than `short_context` tokens
    short_context: int = 0
    rotary_scale: float = 1.0  # of the rotated entries
    score_scale: float | None = None  # of attention scores; by default 1 / sqrt(D)
    score_cap: float | None = None  # attention scores x become c tanh(x / c)
    logit_cap: float | None = None  # likewise the logits of tokens
    embedding_scale: float = 1.0
    norm_offset: float = 0.0  # is added to the scale of each norm
    position_pad: int | None = None  # replaces `pad` in `counts_from_pad`
    sentence: tuple[str | Callable, ...] = ()  # the steps of a sentence encoder, which replace `pooled`
    head_activation: str | None = None  # in a head for tokens, if it is not that of the blocks

    def for_length(self, length: int) -> "Architecture":
        """The same settings with the one set of rotary angles that so many tokens get."""
        is_long = self.long_rotary and length > self.short_context
        return self._replace(rotary=self.long_rotary if is_long else self.rotary, long_rotary=())


class Tokens(NamedTuple):
    """Hidden states between blocks."""

    h: jax.Array  # [B, T, H]
    present: jax.Array  # [B, T] bool, False for padding
    positions: jax.Array  # [B, T] int32

    def last(self) -> jax.Array:
        """The state of each text's last token before its padding, [B, H]."""
        places = jnp.argmax(self.present * jnp.arange(self.h.shape[1])[None], 1)
        return self.h[jnp.arange(self.h.shape[0]), places]
