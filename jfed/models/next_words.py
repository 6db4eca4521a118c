"""Next-word prediction: the model of a phone's keyboard, and its metrics.

Notation: B sequences of T words, V words in the vocabulary; its first two are an unknown word and the start.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jfed._base import _origins, _validate
from jfed.core import Tree
from jfed.models import layers as nn
from jfed.models import losses, text
from jfed.models.interface import Model, from_pair
from jfed.models.recurrent import lstm_cell

_SPECIAL = 2
_SUGGESTIONS = 3  # that a keyboard shows


@_origins.recorded
def word_lstm(vocabulary_size: int, *, embedding: int = 96, hidden: int = 256) -> Model:
    """Builds a next-word model after McMahan et al. 2018 (arXiv:1710.06963): an LSTM between tied embeddings.

    Args:
      vocabulary_size: V.
      embedding: the width of a word, to which the LSTM's output is projected.
      hidden: the units of the LSTM.

    Returns:
      The model, from words [B, T] to logits [B, T, V]. Unlike the paper's, its embeddings are not normalised.

    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(word_lstm(10_000).init, jax.random.key(0))))
    1356144
    """
    for name, size in {"vocabulary_size": vocabulary_size, "embedding": embedding, "hidden": hidden}.items():
        _validate.at_least_one(
            "word_lstm", name, size, "the paper uses vocabulary_size=10000, embedding=96 and hidden=256"
        )

    def init(keys: nn.Keys) -> Tree:
        return {
            "embed": nn.new_embedding(keys, vocabulary_size, embedding),
            "layer_0": text.new_recurrent(keys, embedding, hidden, 4),
            "project": nn.new_dense(keys, hidden, embedding),
            "out": {"bias": jnp.zeros(vocabulary_size)},
        }

    def apply(params: Tree, x: jax.Array) -> jax.Array:
        projected = nn.dense(params["project"], text._last_states(lstm_cell, 4, 2, hidden, 1, params, x))
        logits = projected @ params["embed"]["embedding"].T + params["out"]["bias"][None]
        return text._by_sequence(logits, x, vocabulary_size)

    return from_pair(nn.initialiser(init), apply)


@_origins.recorded
def next_word_metrics(model: Model) -> Callable:
    """Makes the metrics `"loss"`, `"accuracy"` and `"top3_accuracy"` for the examples of `data.read_words`.

    Each is a pair of totals [B] and counts of words [B]. Neither an unknown word nor the start is ever suggested, so an
    unknown word is a miss. A tie is a miss too. The perplexity is the exponential of the mean loss.
    """
    _validate.parts("next_word_metrics", model=model)

    def metrics_fn(params: Tree, batch: Tree) -> dict[str, tuple[jax.Array, jax.Array]]:
        logits, y = model.apply(params, batch["x"]), batch["y"]
        nll, _, valid = losses._score("next_word_metrics", logits, y)
        own = jnp.take_along_axis(logits, jnp.maximum(y, 0)[..., None], -1)
        rank = jnp.sum(~(logits[..., _SPECIAL:] < own), -1)  # from 1
        hits = {"accuracy": rank <= 1, "top3_accuracy": rank <= _SUGGESTIONS}
        totals = {"loss": nll} | {name: (hit & (y >= _SPECIAL)).astype(nll.dtype) for name, hit in hits.items()}
        return {name: (jnp.sum(x, 1), jnp.sum(valid, 1)) for name, x in totals.items()}

    return metrics_fn
