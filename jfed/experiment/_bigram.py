"""The baseline of next-word prediction: a bigram model with interpolated absolute discounting.

With c the counts in the training examples of all clients, d the discount, and n(v) the distinct words that follow v:

    p(w | v) = (max(c(v, w) - d, 0) + d n(v) p(w)) / c(v)

p(w) is the unigram with one added to each count, which also serves after a word that training lacks.
"""

import numpy as np

from jfed import declare
from jfed._base import _validate
from jfed.core import Algorithm, Population, Tree
from jfed.data._parts import rows_of
from jfed.models.next_words import _SPECIAL, _SUGGESTIONS


def bigram_counts(population: Population, examples: Tree, vocabulary_size: int, discount: float) -> dict[str, float]:
    """Counts pairs of words, and tests their model by the rules of `models.next_word_metrics`.

    Args:
      population: the training examples.
      examples: those to test on.
      vocabulary_size: with the unknown word and the start.
      discount: d.

    Returns:
      Loss, perplexity, and top-1 and top-3 accuracy.
    """
    trained, tested = (_followers(part, vocabulary_size) for part in (population, examples))
    unigram = np.bincount(np.concatenate(trained), minlength=vocabulary_size) + 1.0
    unigram /= unigram.sum()
    loss = first = suggested = 0.0
    for seen, words in zip(trained, tested, strict=True):
        if not len(words):
            continue
        chance = unigram
        if len(seen):
            counts = np.bincount(seen, minlength=vocabulary_size)
            chance = (np.maximum(counts - discount, 0) + discount * np.count_nonzero(counts) * unigram) / len(seen)
        rising = np.sort(chance[_SPECIAL:])
        rank = len(rising) - np.searchsorted(rising, chance[words[words >= _SPECIAL]])  # from 1; a tie is a miss
        loss -= np.log(chance[words]).sum()
        first += np.sum(rank <= 1)
        suggested += np.sum(rank <= _SUGGESTIONS)
    count = sum(map(len, tested))
    means = {"loss": loss / count, "accuracy": first / count, "top3_accuracy": suggested / count}
    return means | {"perplexity": np.exp(means["loss"])}


def _followers(part: Tree, vocabulary_size: int) -> list[np.ndarray]:
    """For each word, all that follow it."""
    examples = rows_of(part).examples
    before, after = (examples[name][examples["y"] >= 0] for name in "xy")
    return np.split(after[np.argsort(before)], np.cumsum(np.bincount(before, minlength=vocabulary_size))[:-1])


@declare.method("Bigram", clients="pooled", usual={"discount": 0.75, "evaluate": bigram_counts}, global_model=False)
def bigram(*, discount: float = 0.75, vocabulary_size: int | None = None) -> Algorithm:
    """A bigram model of all clients' texts, as a row beside models that predict the next word.

    Its evaluation counts, and its rounds train nothing, so its curve is a level line.
    """
    if vocabulary_size is None:
        raise ValueError(
            "compare(bigram): it predicts words, so it needs text data. As `train` (--data), give "
            "'shakespeare_words', or a table together with the name of its text column as `text`."
        )
    _validate.within("bigram", "discount", discount, 1e-9, 1.0, "0.75 is usual")
    return Algorithm(
        init=lambda params: params, round=lambda state, cohort, key: (state, {}), params=lambda state: state
    )
