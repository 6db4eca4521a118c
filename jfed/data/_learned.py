"""Finds the tokens of a text, an answer or a conversation that a language model learns to predict."""

import os
from collections.abc import Iterator
from typing import Any

import numpy as np

from jfed import _labels
from jfed.data.tokens import Messages, Tokenizer


def learned_tokens(
    tokenizer: Tokenizer, text: Any, answer: Any, *, tools: Any = None, limit: int | None = None
) -> np.ndarray:
    """Returns [2, n]: the tokens of a row, and the same with -100 for those that are not learned."""
    if answer is not None and isinstance(text, str) and tokenizer.template is not None:
        text = [{"role": "user", "content": text}]
    if isinstance(text, str):
        if tokenizer.end is None:
            raise ValueError("read_texts: this model does not continue texts; give label=, the column of classes.")
        tokens = tokenizer.encode(text if answer is None or text[-1].isspace() else text + "\n")
        spans: list[tuple[int, int | None]] = [(0 if answer is None else len(tokens), None)]
        if answer is not None:
            tokens = tokens + tokenizer.inner.encode(answer, add_special_tokens=False).ids
        tokens = tokens + [tokenizer.end] * (tokens[-1:] != [tokenizer.end])
    else:
        messages = [*text, *([{"role": "assistant", "content": answer}] if isinstance(answer, str) else answer or ())]
        first = len(text) if isinstance(answer, list) else 0
        tokens = tokenizer.encode(messages, tools)
        spans = list(_answers(tokenizer, messages, tokens, tools, first))
    found = np.array([tokens, [_labels.NO_LABEL] * len(tokens)], np.int32)
    for start, stop in spans:
        found[1, start:stop] = found[0, start:stop]
    return found[:, :limit]


def _answers(
    tokenizer: Tokenizer, messages: Messages, tokens: list[int], tools: Any, first: int
) -> Iterator[tuple[int, int | None]]:
    """Where each message of the assistant starts and ends among the tokens, with the token that ends it.

    They are those that change with its content. A shorter conversation would not tell, since some templates write the
    last question otherwise than earlier ones.
    """
    for i, message in enumerate(messages):
        if message["role"] == "assistant" and i >= first:
            other = tokenizer.encode([*messages[:i], {**message, "content": "\ue000"}, *messages[i + 1 :]], tools)
            start, after = (len(os.path.commonprefix([tokens[::by], other[::by]])) for by in (1, -1))
            following = tokens[len(tokens) - after :][:3]
            yield start, len(tokens) - after + 1 + (following.index(tokenizer.end) if tokenizer.end in following else 0)
