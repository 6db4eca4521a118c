"""Language models that predict the next token: recurrent networks and a transformer.

They map tokens `x` [B, T] int to logits [B, T, V], where position t depends on tokens 0 to t only. A token past the
vocabulary gives NaN logits, and -1 is read as its last token. Pad sequences at the end, with any token or -1 and the
label -1: no labelled position depends on the padding.

Notation: B sequences of T tokens, V tokens in the vocabulary, H units or width, G gate inputs.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed._base import _origins, _validate
from jfed.core import Tree
from jfed.models import layers as nn
from jfed.models._attention import of_jax
from jfed.models.interface import Model, from_pair, with_head
from jfed.models.recurrent import gru_cell, lstm_cell, recur


@_origins.recorded
def char_lstm(vocabulary_size: int, *, embedding: int = 8, hidden: int = 256, layers: int = 2) -> Model:
    """Builds the character model of McMahan et al. 2017 (arXiv:1602.05629): two LSTM layers of 256 units.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(char_lstm(90).init, jax.random.key(0))))
    820522
    """
    sizes = {"vocabulary_size": vocabulary_size, "embedding": embedding, "hidden": hidden, "layers": layers}
    _check("char_lstm", sizes)
    return char_rnn(**sizes, cell=lstm_cell, gates=4, num_states=2)


@_origins.recorded
def char_gru(vocabulary_size: int, *, embedding: int = 8, hidden: int = 256, layers: int = 1) -> Model:
    """Builds a character model of GRU layers, with three gates instead of the LSTM's four.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(char_gru(90).init, jax.random.key(0))))
    227370
    """
    sizes = {"vocabulary_size": vocabulary_size, "embedding": embedding, "hidden": hidden, "layers": layers}
    _check("char_gru", sizes)
    return char_rnn(**sizes, cell=gru_cell, gates=3, num_states=1)


@_origins.recorded
def transformer(
    vocabulary_size: int, *, width: int, layers: int, heads: int, context: int, dropout: float = 0.0
) -> Model:
    """Builds a small decoder-only transformer: pre-norm, learned positions, GELU MLP of four times the width.

    It has `layers` blocks with `heads` attention heads each; `width`, that of the hidden states, is a multiple of
    `heads`. Sequences have T <= `context` tokens. In training, a share `dropout`, in [0, 1], of the units is dropped in
    the embeddings and in each branch's output.

    >>> model = transformer(65, width=32, layers=2, heads=4, context=64)
    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(model.init, jax.random.key(0))))
    31745
    """
    sizes = {"vocabulary_size": vocabulary_size, "width": width, "layers": layers, "heads": heads, "context": context}
    _check("transformer", sizes)
    _validate.within(
        "transformer", "dropout", dropout, 0.0, 1.0, "use 0.0 for no dropout, or a typical value such as 0.1"
    )
    if width % heads:
        raise ValueError(
            f"transformer(width={width}): width must be a multiple of heads={heads}; "
            f"use width={heads * (width // heads + 1)}."
        )

    def init(keys: nn.Keys) -> Tree:
        embedding = nn.new_embedding(keys, vocabulary_size, width)
        positions = nn.normal(jax.random.normal, next(keys), (context, width), 0.02)
        next(keys)  # flax's dropout takes one as well
        blocks = {f"block_{i}": new_block(keys, width) for i in range(layers)}
        ends = {"norm": nn.new_norm(keys, width), "out": nn.new_dense(keys, width, vocabulary_size)}
        return blocks | {"embed": embedding, "positions": positions} | ends

    def apply(params: Tree, x: jax.Array, key: jax.Array | None = None) -> jax.Array:
        return _transformer(layers, heads, context, dropout, params, x, key)[1]

    features_and_logits = functools.partial(_transformer, layers, heads, context, dropout)
    return with_head(Model(nn.initialiser(init), apply), features_and_logits, "out")


def _transformer(
    layers: int, heads: int, context: int, dropout: float, params: Tree, x: jax.Array, key: jax.Array | None
) -> tuple[jax.Array, jax.Array]:
    """Returns the last hidden states [B, T, H] and the logits."""
    check_length(x, context)
    at_embedding, *at_blocks = _dropout_keys(key, layers)
    h = nn.embed(params["embed"], x) + params["positions"][None, : x.shape[1]]
    h = nn.dropout(at_embedding[0], dropout, h)
    for i, keys in enumerate(at_blocks):
        h = block(params[f"block_{i}"], h, heads, dropout, keys)
    h = nn.layer_norm(params["norm"], h)
    return h, nn.dense(params["out"], h)


def check_length(x: jax.Array, context: int) -> None:
    """Raises a `ValueError` if the sequences [B, T] have more tokens than there are positions."""
    if x.shape[1] > context:
        raise ValueError(
            f"transformer(context={context}): the sequence has {x.shape[1]} tokens, but the model has positions for "
            f"only {context}. Shorten the sequence, or build the model with a longer context."
        )


def new_block(keys: nn.Keys, width: int) -> Tree:
    """Makes the parameters of `block`."""
    params = {"norm_attention": nn.new_norm(keys, width), "norm_mlp": nn.new_norm(keys, width)}
    params |= {"qkv": nn.new_dense(keys, width, 3 * width), "attention_out": nn.new_dense(keys, width, width)}
    params |= {"mlp_in": nn.new_dense(keys, width, 4 * width), "mlp_out": nn.new_dense(keys, 4 * width, width)}
    next(keys)  # as above
    return params


def block(params: Tree, x: jax.Array, heads: int, dropout: float, keys: tuple) -> jax.Array:
    """Applies causal attention, then a GELU MLP, each after a norm and added to its input: [B, T, H] -> [B, T, H]."""
    attended = attention(nn.dense(params["qkv"], nn.layer_norm(params["norm_attention"], x)), heads)
    x = x + nn.dropout(keys[0], dropout, nn.dense(params["attention_out"], attended))
    hidden = jax.nn.gelu(nn.dense(params["mlp_in"], nn.layer_norm(params["norm_mlp"], x)))
    return x + nn.dropout(keys[1], dropout, nn.dense(params["mlp_out"], hidden))


def attention(qkv: jax.Array, heads: int) -> jax.Array:
    """Applies causal attention to queries, keys and values side by side: [B, T, 3 H] -> [B, T, H]."""
    b, t, _ = qkv.shape
    parts = jnp.split(qkv.reshape(b, t, 3 * heads, -1), 3, axis=2)
    return of_jax.dot_product_attention(*parts, is_causal=True).reshape(b, t, -1)


def _dropout_keys(key: jax.Array | None, layers: int) -> list[tuple]:
    """Makes two keys for the embedding, which uses the first, and two for each block."""
    if key is None:
        return [(None, None)] * (1 + layers)
    # Numbered like the leaves of a flax module with the same names, whose masks these are.
    rank = {name: place for place, name in enumerate(sorted(map(str, range(layers))))}
    streams = [14 * layers + 1, *(14 * rank[str(i)] + 3 for i in range(layers))]
    keys = [jax.random.fold_in(key, stream) for stream in streams]
    return [(jax.random.fold_in(k, 0), jax.random.fold_in(k, 1)) for k in keys]


def char_rnn(
    vocabulary_size: int, *, embedding: int, hidden: int, layers: int, cell: Callable, gates: int, num_states: int
) -> Model:
    """Builds an embedding, recurrent layers, and a dense layer to the logits of the next token.

    Embeddings have the width `embedding`, and each recurrent layer has `hidden` units. `cell`, such as
    `jfed.models.recurrent.lstm_cell`, has `gates` gates and a state of `num_states` arrays: 4 and 2 for an LSTM.
    """

    def init(keys: nn.Keys) -> Tree:
        params = {"embed": nn.new_embedding(keys, vocabulary_size, embedding)}
        for i in range(layers):
            params[f"layer_{i}"] = new_recurrent(keys, embedding if i == 0 else hidden, hidden, gates)
        return params | {"out": nn.new_dense(keys, hidden, vocabulary_size)}

    def apply(params: Tree, x: jax.Array) -> jax.Array:
        h = _last_states(cell, gates, num_states, hidden, layers, params, x)
        return _by_sequence(nn.dense(params["out"], h), x, vocabulary_size)

    def features_and_logits(params: Tree, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        h = _last_states(cell, gates, num_states, hidden, layers, params, x)
        return _by_sequence(h, x, hidden), _by_sequence(nn.dense(params["out"], h), x, vocabulary_size)

    return with_head(from_pair(nn.initialiser(init), apply), features_and_logits, "out")


def _last_states(
    cell: Callable, gates: int, num_states: int, hidden: int, layers: int, params: Tree, x: jax.Array
) -> jax.Array:
    """Returns the outputs [T B, H] of the last recurrent layer for tokens [B, T]."""
    # A row for each position: with more axes, XLA:CPU copies the operands of the gradients' products.
    h = nn.embed(params["embed"], x.T.reshape(-1))
    for i in range(layers):
        layer = params[f"layer_{i}"]
        u = (h @ layer["input"]).reshape(*x.T.shape, gates * hidden)
        h = run_recurrent(cell, num_states, layer, u).reshape(-1, hidden)
    return h


def _by_sequence(rows: jax.Array, x: jax.Array, width: int) -> jax.Array:
    """Arranges rows [T B, width] like the tokens `x`: [B, T, width]."""
    return jnp.swapaxes(rows.reshape(*x.T.shape, width), 0, 1)


def new_recurrent(keys: nn.Keys, inputs: int, hidden: int, gates: int) -> Tree:
    """Makes the parameters of `run_recurrent`."""
    # flax's own cells initialise `recurrent` orthogonally, by a QR decomposition, on which XLA:CPU can hang under vmap.
    return {
        "input": nn.kernel(keys, inputs, gates * hidden),
        "recurrent": nn.kernel(keys, hidden, gates * hidden),
        "bias": jnp.zeros(gates * hidden),
    }


def run_recurrent(cell: Callable, num_states: int, layer: Tree, u: jax.Array) -> jax.Array:
    """Runs a layer from a zero state: [T, B, G], the inputs' share of the gates without bias -> [T, B, H]."""
    u = u + layer["bias"].reshape(1, 1, -1)
    zeros = jnp.zeros((u.shape[1], layer["recurrent"].shape[0]), u.dtype)
    return recur(cell, u, jnp.asarray(layer["recurrent"]), (zeros,) * num_states)


def _check(where: str, sizes: dict[str, int]) -> None:
    for name, value in sizes.items():
        _validate.at_least_one(where, name, value, "it sets a size of the model")
