"""Finds the tokens of a text, an answer or a conversation that a language model learns to predict."""

import numpy as np

from jfed._host import _hub
from jfed._training import _labels
from jfed.data._texts import _answers
from jfed.data._texts._templates import Messages, Span, Tools
from jfed.data.tokens import Tokenizer, as_messages, joined, template_of

_FLAGS = ("weight", "loss")  # by which OpenAI and AgentInstruct exclude a message


def learned_tokens(
    tokenizer: Tokenizer,
    text: str | Messages,
    answer: str | Messages | None,
    *,
    tools: Tools = None,
    limit: int | None = None,
) -> np.ndarray:
    """Tokenises a row, and marks what is learned: a whole text, or the answers with their tool calls; and each end.

    Args:
      tokenizer: of the model.
      text: a text, a question, or a conversation. A message with "weight": 0 or "loss": false is not learned.
      answer: None, or what alone is learned: messages, or a text, which is one more message of the assistant.
      tools: for the chat template.
      limit: the most tokens to return.

    Returns:
      [2, n] int32: the tokens, and the same with -100 for those that are not learned.
    """
    if tokenizer.end is None:
        raise ValueError(
            "read_texts: this model does not predict next tokens, so it needs labels; give label= with the column of "
            "classes. To classify texts without labels, pass them as strings to models.classify or tokenizer.batch."
        )
    if isinstance(text, str) and answer is None:
        tokens = tokenizer.encode(text, tools) if tools else tokenizer.prefix(text)  # `encode` refuses the tools
        tokens, spans = _ended(tokenizer, tokens, 0)
    elif isinstance(text, str) and isinstance(answer, str) and tokenizer.template is None and not tools:
        tokens, spans = _ended(tokenizer, *joined(tokenizer, text, answer))
    else:
        given = as_messages(text, "user")
        following = [] if answer is None else as_messages(answer, "assistant")
        first = 0 if answer is None else len(given)
        tokens, spans = _conversation(tokenizer, [*given, *following], first, tools, limit)
    tokens = tokens[:limit]
    found = np.array([tokens, [_labels.NO_LABEL] * len(tokens)], np.int32)
    for start, stop in spans:
        found[1, start:stop] = found[0, start:stop]
    return found


def _ended(tokenizer: Tokenizer, tokens: list[int], start: int) -> tuple[list[int], list[Span]]:
    """The tokens of a plain text with one end, and the span from `start` through that end."""
    end = _hub.all_ends(tokenizer.end)[-1]
    tokens = tokens if tokens[-1:] == [end] else [*tokens, end]
    return tokens, [(min(start, len(tokens) - 1), len(tokens))]


def _conversation(
    tokenizer: Tokenizer, messages: Messages, first: int, tools: Tools, limit: int | None
) -> tuple[list[int], list[Span]]:
    """The tokens of a conversation, and the spans of the answers from message `first` on that start within `limit`."""
    inner, end_tokens = tokenizer.inner, _hub.all_ends(tokenizer.end)
    ends = tuple(filter(None, map(inner.id_to_token, end_tokens)))
    text, answers = _answers.locate(template_of(tokenizer), messages, tools, ends)
    tokens = inner.encode(text, add_special_tokens=False).ids
    places = [i for i, message in enumerate(messages) if message["role"] == "assistant"]
    spans = []
    for i, (start, stop) in zip(places, _answers.token_spans(inner, text, answers), strict=True):
        if limit is not None and start >= limit:
            break
        if i == len(messages) - 1 and set(end_tokens).isdisjoint(tokens[start:stop][-1:]):
            if set(end_tokens).isdisjoint(tokens[stop:]):  # without an end the model would never learn to stop
                of_call = _answers.result_start(template_of(tokenizer), ends) if messages[i].get("tool_calls") else []
                tokens = [*tokens, inner.token_to_id(of_call[0]) if of_call else end_tokens[0]]
            stop = len(tokens)
        if i >= first and all(messages[i].get(flag) != 0 for flag in _FLAGS):
            spans.append((start, stop))
    return tokens, spans
