"""The sequence models as flax NNX modules, as parts of larger models; `from_nnx` gives them the same parameters.

Notation: B sequences of T tokens, V tokens in the vocabulary, H units or width, G gate inputs.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed.models import layers, text
from jfed.models.model import Model
from jfed.models.modules import Assembled, nnx


class RecurrentLayer(Assembled):
    """One LSTM or GRU layer, with all gates in one product."""

    @staticmethod
    def build(in_features: int, hidden: int, *, cell: Callable, gates: int, num_states: int) -> Model:
        """Builds the layer as a `Model`."""

        def apply(params: dict, u: jax.Array, key: None) -> jax.Array:
            return text.run_recurrent(cell, num_states, params, u)

        return Model(layers.initialiser(lambda keys: text.new_recurrent(keys, in_features, hidden, gates)), apply)

    def __init__(self, in_features: int, hidden: int, *, cell: Callable, gates: int, num_states: int, rngs: Any):
        """Makes `input` [in, G] and `recurrent` [H, G] (LeCun normal) and `bias` [G] (zero)."""
        super().__init__(in_features, hidden, cell=cell, gates=gates, num_states=num_states)
        self.cell, self.hidden, self.num_states = cell, hidden, num_states
        keys = iter([rngs.params(), rngs.params()])
        for name, value in text.new_recurrent(keys, in_features, hidden, gates).items():
            setattr(self, name, nnx.Param(value))

    def project(self, x: jax.Array) -> jax.Array:
        """Computes the inputs' share of the gates, without bias: [..., in] -> [..., G]."""
        return x @ self.input[...]

    def __call__(self, u: jax.Array) -> jax.Array:
        """Runs the layer from a zero state: [T, B, G] from `project` -> [T, B, H]."""
        layer = {"recurrent": self.recurrent[...], "bias": self.bias[...]}
        return text.run_recurrent(self.cell, self.num_states, layer, u)


class CharRNN(Assembled):
    """A character model, `jfed.models.text.char_rnn`, of the layers `embed`, `layer_0` and so on, and `out`."""

    build = staticmethod(text.char_rnn)

    def __init__(self, vocabulary_size: int, *, embedding: int, hidden: int, layers: int, rngs: Any, **kind: Any):
        """`kind` are the cell, gates and num_states of `RecurrentLayer`."""
        super().__init__(vocabulary_size, embedding=embedding, hidden=hidden, layers=layers, **kind)
        self.layers = layers
        self.embed = nnx.Embed(vocabulary_size, embedding, rngs=rngs)
        for i in range(layers):
            setattr(self, f"layer_{i}", RecurrentLayer(embedding if i == 0 else hidden, hidden, rngs=rngs, **kind))
        self.out = nnx.Linear(hidden, vocabulary_size, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Computes the logits of the next tokens: [B, T] int -> [B, T, V]."""
        h = self.embed(x.T)
        for i in range(self.layers):
            layer = getattr(self, f"layer_{i}")
            h = layer(layer.project(h))
        return jnp.swapaxes(self.out(h), 0, 1)


class Block(Assembled):
    """A pre-norm transformer block: causal attention, then a GELU MLP of four times the width."""

    drops = True

    @staticmethod
    def build(width: int, heads: int, dropout: float) -> Model:
        """Builds the block as a `Model`."""

        def apply(params: dict, x: jax.Array, key: jax.Array | None) -> jax.Array:
            keys = (None, None) if key is None else tuple(jax.random.split(key))
            return text.block(params, x, heads, dropout, keys)

        return Model(layers.initialiser(lambda keys: text.new_block(keys, width)), apply)

    def __init__(self, width: int, heads: int, dropout: float, *, rngs: Any):
        """`width` must be a multiple of `heads`."""
        super().__init__(width, heads, dropout)
        self.heads = heads
        self.norm_attention, self.norm_mlp = nnx.LayerNorm(width, rngs=rngs), nnx.LayerNorm(width, rngs=rngs)
        self.qkv, self.attention_out = nnx.Linear(width, 3 * width, rngs=rngs), nnx.Linear(width, width, rngs=rngs)
        self.mlp_in, self.mlp_out = nnx.Linear(width, 4 * width, rngs=rngs), nnx.Linear(4 * width, width, rngs=rngs)
        self.dropout = nnx.Dropout(dropout, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Applies the block: [B, T, H] -> [B, T, H]."""
        attended = text.attention(self.qkv(self.norm_attention(x)), self.heads)
        x = x + self.dropout(self.attention_out(attended))
        return x + self.dropout(self.mlp_out(nnx.gelu(self.mlp_in(self.norm_mlp(x)))))


class Transformer(Assembled):
    """A decoder-only transformer, `jfed.models.transformer`: `embed`, `positions`, `block_i`, `norm` and `out`."""

    build = staticmethod(text.transformer)
    drops = True

    def __init__(
        self,
        vocabulary_size: int,
        *,
        width: int,
        layers: int,
        heads: int,
        context: int,
        dropout: float = 0.0,
        rngs: Any,
    ):
        """`context` is the number of positions, the longest sequence."""
        super().__init__(vocabulary_size, width=width, layers=layers, heads=heads, context=context, dropout=dropout)
        self.layers, self.context = layers, context
        self.embed = nnx.Embed(vocabulary_size, width, rngs=rngs)
        self.positions = nnx.Param(0.02 * jax.random.normal(rngs.params(), (context, width)))
        self.dropout = nnx.Dropout(dropout, rngs=rngs)
        for i in range(layers):
            setattr(self, f"block_{i}", Block(width, heads, dropout, rngs=rngs))
        self.norm = nnx.LayerNorm(width, rngs=rngs)
        self.out = nnx.Linear(width, vocabulary_size, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Computes the logits of the next tokens: [B, T] int -> [B, T, V]."""
        text.check_length(x, self.context)
        h = self.dropout(self.embed(x) + self.positions[...][None, : x.shape[1]])
        for i in range(self.layers):
            h = getattr(self, f"block_{i}")(h)
        return self.out(self.norm(h))
