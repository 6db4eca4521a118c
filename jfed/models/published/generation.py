"""Continues texts token by token, with a cache of keys and values, in one compiled program.

Notation: B prompts of at most T tokens, N new tokens, V tokens in the vocabulary, S places in the cache.
"""

import functools
import itertools
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed._distributed import _explicit
from jfed._gpu import compiler
from jfed._host import _hub
from jfed.core import Tree
from jfed.models import layers
from jfed.models.parts import Part, published
from jfed.models.published import _sharding, forward
from jfed.models.published.loading import Pretrained

_STEP = 64  # prompts are padded to a multiple, so that other lengths need no new program


def generate(
    model: Pretrained | Part,
    params: Tree,
    prompts: Sequence[Sequence[int]],
    *,
    tokens: int = 32,
    end: int | Sequence[int] | None = None,
    key: jax.Array | None = None,
    temperature: float | None = None,
    top_k: int | None = None,
    top_p: float = 1.0,
    repetition_penalty: float = 1.0,
) -> list[list[int]]:
    """Continues each prompt, and returns the new tokens.

    A program is compiled once for a number of prompts and of `tokens`; other params, keys, temperatures and prompts
    reuse it, as long as the longest prompt stays within the same multiple of 64 tokens.

    Args:
      model: a language model from `pretrained`, such as GPT-2 or Llama, or a PEFT module of one.
      params: of `model`.
      prompts: lists of tokens of any lengths, as `tokenizer.encode` returns them.
      tokens: the most new tokens of a prompt.
      end: a token that ends a text and is not returned, such as `tokenizer.end`; or several, as in `tokenizer.ends`.
      key: draws the tokens; without one, each is the most likely.
      temperature: divides the logits before drawing; by default 1.
      top_k: draws among so many of the most likely tokens.
      top_p: draws among the fewest tokens that together have this probability (nucleus sampling).
      repetition_penalty: divides the positive logits of tokens that the text has already, and multiplies negative ones.

    Returns:
      A list of tokens for each prompt. `complete` takes and returns strings, and follows the model's own settings.
    """
    base, whole = published("generate", model)
    architecture, params = base.architecture, whole(params)
    if not architecture.causal or architecture.head != "tokens":
        raise ValueError(
            f"generate({base}): this model does not predict the next token, so it cannot generate text. Use a causal "
            "language model, such as GPT-2 or Llama, loaded without classes=."
        )
    _validate.at_least_one(
        "generate", "tokens", tokens, "it is the number of new tokens, and 32 make a sentence or two"
    )
    if key is None and temperature == 1.0:
        raise ValueError(
            "generate(temperature=1.0): without a key, decoding is greedy and has no temperature. Pass "
            "key=jax.random.key(0) to sample tokens, or leave the temperature out."
        )
    temperature = 1.0 if temperature is None else temperature
    _validate.positive(
        "generate", "temperature", temperature, "for greedy decoding, leave out both temperature and key"
    )
    if top_k is not None:
        _validate.at_least_one("generate", "top_k", top_k, "50 is usual")
    _validate.within("generate", "top_p", top_p, 1e-9, 1.0, "0.9 is usual, and 1.0 samples from all tokens")
    _validate.positive(
        "generate", "repetition_penalty", repetition_penalty, "use 1.0 for no penalty, or a typical value such as 1.1"
    )
    if key is None and (top_k is not None or temperature != 1.0 or top_p != 1.0):
        raise ValueError(
            "generate(key=None): temperature, top_k and top_p apply only to sampling, which needs a random key. "
            "Remove them for greedy decoding, or give key=jax.random.key(0)."
        )
    rows, size = [np.asarray(prompt) for prompt in prompts], len(params["embed"]["tokens"]["embedding"])
    if not rows or any(x.ndim != 1 or x.dtype.kind not in "iu" or np.any((x < 0) | (x >= size)) for x in rows):
        raise ValueError(
            f"generate(prompts={_validate.shown(prompts)}): each prompt must be a non-empty list of token ids in [0, "
            f"{size}). Pass [tokenizer.encode(text)], and avoid tokens that were added to the tokenizer but not to "
            "the model."
        )
    longest, room = max(map(len, rows)), architecture.context - len(params["embed"].get("prompt", ()))
    architecture = _for_lengths(architecture, architecture.context - room + longest, tokens)
    x = np.stack([np.pad(row, (0, min(-(-longest // _STEP) * _STEP, room) - len(row))) for row in rows])
    lengths = np.array([len(row) for row in rows], np.int32)
    ends = np.array(_hub.all_ends(end) or [-1], np.int32)
    choice = _Choice(top_k, float(top_p), float(repetition_penalty))
    continued = _explicit.on_given_mesh(_continued)
    found = continued(architecture, tokens, choice, params, x.astype(np.int32), lengths, ends, key, float(temperature))
    return [
        list(itertools.takewhile(lambda token: token not in ends, row)) for row in _sharding.on_host(found).tolist()
    ]


def _for_lengths(architecture: forward.Architecture, prompt: int, new: int) -> forward.Architecture:
    """The settings for a prompt and its new tokens, whose cached keys need the same rotary angles."""
    forward.check_length(architecture, prompt + new - 1)
    if architecture.for_length(prompt) != architecture.for_length(prompt + new - 1):
        raise ValueError(
            f"generate(tokens={new}): this model's LongRoPE position encoding changes after "
            f"{architecture.short_context} tokens, and one call cannot cross that length. Use "
            f"tokens={architecture.short_context - prompt + 1}, and continue the resulting text in a second call."
        )
    return architecture.for_length(prompt)


class _Choice(NamedTuple):
    """How the next token is chosen; the settings apply in the order of transformers."""

    top_k: int | None
    top_p: float
    penalty: float

    def token(self, logits: jax.Array, seen: jax.Array, key: jax.Array | None, temperature: jax.Array) -> jax.Array:
        """Chooses tokens [B] by logits [B, V]; `seen` [B, n] has the tokens so far, and V in its other places."""
        if self.penalty != 1:
            is_seen = jnp.zeros(logits.shape, bool).at[jnp.arange(len(seen))[:, None], seen].set(True, mode="drop")
            penalised = jnp.where(logits > 0, logits / self.penalty, logits * self.penalty)
            logits = jnp.where(is_seen, penalised, logits)
        if key is None:
            return jnp.argmax(logits, -1).astype(jnp.int32)
        logits /= temperature
        if self.top_k is not None or self.top_p < 1:
            size = logits.shape[-1]
            largest = jax.lax.top_k(logits, min(self.top_k or size, size))[0]
            if self.top_p < 1:
                shares = jax.nn.softmax(largest)
                largest = jnp.where(jnp.cumsum(shares, 1) - shares < self.top_p, largest, jnp.inf)
            logits = jnp.where(logits >= largest.min(1, keepdims=True), logits, -jnp.inf)
        return jax.random.categorical(key, logits).astype(jnp.int32)


class _State(NamedTuple):
    t: jax.Array  # [] int32, new tokens so far
    tokens: jax.Array  # [B, N] int32, V for those to come
    caches: list[Tree]  # for each block keys and values, [B, S, heads, size of a head]


@functools.partial(compiler.jit, static_argnums=(0, 1, 2))
def _continued(
    architecture: forward.Architecture,
    count: int,
    choice: _Choice,
    params: Tree,
    x: jax.Array,
    lengths: jax.Array,
    ends: jax.Array,
    key: jax.Array | None,
    temperature: jax.Array,
) -> jax.Array:
    """The `count` tokens after prompts [B, T] of `lengths` [B]; those after one of `ends` mean nothing."""
    size = len(params["embed"]["tokens"]["embedding"])
    in_prompts = jnp.where(jnp.arange(x.shape[1])[None] < lengths[:, None], x, size)

    def through_blocks(given: forward.Tokens, caches: list[Tree]) -> tuple[jax.Array, list[Tree]]:
        after = []
        for index, name in enumerate(forward.block_names(architecture)):
            given, cache = forward.block(architecture, params[name], given, cache=caches[index], index=index)
            after.append(cache)
        return given.h, after

    def with_next(tokens: jax.Array, h: jax.Array, t: jax.Array | int) -> jax.Array:
        logits = forward.token_logits(*forward.before_logits(architecture, params, h))
        seen, own_key = jnp.concatenate([in_prompts, tokens], 1), None if key is None else jax.random.fold_in(key, t)
        return tokens.at[:, t].set(choice.token(logits, seen, own_key, temperature))

    def step(state: _State) -> _State:
        positions = (lengths + state.t - 1)[:, None]  # keys of the padding are overwritten before a token sees them
        h = layers.rows(params["embed"]["tokens"]["embedding"], state.tokens[:, state.t - 1, None])
        h = forward.placed(params["embed"], h * architecture.embedding_scale, positions)
        given = forward.Tokens(h, positions >= 0, positions)
        h, caches = through_blocks(given, state.caches)
        return _State(state.t + 1, with_next(state.tokens, h[:, 0], state.t), caches)

    def goes_on(state: _State) -> jax.Array:
        ended = jnp.isin(state.tokens, ends) & (jnp.arange(count) < state.t)[None]
        return (state.t < count) & ~ended.any(1).all()

    prompts = forward.embed(architecture, params["embed"], x)
    b, t = prompts.present.shape
    lengths += t - x.shape[1]  # with a soft prompt
    empty = jnp.zeros((b, t + count, architecture.key_heads, architecture.head_size), prompts.h.dtype)
    h, caches = through_blocks(prompts, [(empty, empty)] * architecture.layers)
    tokens = with_next(jnp.full((b, count), size, jnp.int32), h[jnp.arange(b), lengths - 1], 0)
    return jax.lax.while_loop(goes_on, step, _State(jnp.int32(1), tokens, caches)).tokens
