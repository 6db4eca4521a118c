"""Finds the assistant's answers in the text of a conversation, and among its tokens.

A turn of the assistant is a header, the answer with its reasoning and tool calls, and an end token. A template's
headers and ends are read off a sample conversation. The whole conversation is rendered a fixed number of times. Its
beginnings would not tell where answers are, since templates write the last question or answer unlike earlier ones.
"""

import contextlib
import functools
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jfed.data._texts._templates import ChatTemplate, Messages, Span, Tools

_QUESTION, _ANSWER = "\ufdd2", "\ufdd3"  # noncharacters, which no template writes
_SAMPLE = [{"role": "user", "content": _QUESTION}, {"role": "assistant", "content": _ANSWER}] * 2
_CALL = {"id": "123456789", "type": "function", "function": {"name": _ANSWER, "arguments": {}}}
_CALLING: Messages = [_SAMPLE[0], {"role": "assistant", "content": "", "tool_calls": [_CALL]}]
_RESULT = {"role": "tool", "content": _QUESTION, "tool_call_id": _CALL["id"]}
_SCHEMA = {"name": "f", "description": "f", "parameters": {"type": "object", "properties": {}, "required": []}}
_TOOLS = [{"type": "function", "function": _SCHEMA}]
_CONTEXT = 256  # so many characters before an answer's end decide how the text after it is split


def turn_ends(template: ChatTemplate, special: Sequence[str], added: Sequence[str]) -> list[str]:
    """The tokens that end the last answer, an earlier one, and a tool call; `added` ones only if no `special` does."""
    ends: list[str] = []
    for tools in (None, _TOOLS):
        with contextlib.suppress(ValueError):  # a template that fails says so when it is used
            *_, between, last = template(_SAMPLE, False, tools).split(_ANSWER)
            ends += (_occurring(special, last) or _occurring(added, last))[:1]
            ends += _leading(special, between)
    with contextlib.suppress(ValueError):
        _, after_call = template(_CALLING, False, _TOOLS).rsplit(_ANSWER, 1)
        if not _occurring(ends, after_call):
            ends += result_start(template, special) or _occurring(special, after_call)[-1:]
    return list(dict.fromkeys(ends))


def result_start(template: ChatTemplate, tokens: Sequence[str]) -> list[str]:
    """The token that opens a tool's result, if the template closes no turn, as GLM's; it then ends the tool call."""
    with contextlib.suppress(ValueError):
        is_open = template(_SAMPLE, False, _TOOLS).rstrip().endswith(_ANSWER)
        call, with_result = template(_CALLING, False, _TOOLS), template([*_CALLING, _RESULT], False, _TOOLS)
        if is_open and with_result.startswith(call):
            return _leading(tokens, with_result.removeprefix(call))
    return []


def _leading(tokens: Sequence[str], text: str) -> list[str]:
    """The token with which a text begins, if any."""
    return [token for token in _occurring(tokens, text)[:1] if text.lstrip().startswith(token)]


def _occurring(tokens: Sequence[str], text: str) -> list[str]:
    """The tokens that a text holds, in its order, without those of white space."""
    found = [token for token in tokens if token.strip() and token in text]
    return sorted(found, key=lambda token: (text.index(token), -len(token)))


def locate(template: ChatTemplate, messages: Messages, tools: Tools, ends: tuple[str, ...]) -> tuple[str, list[Span]]:
    """The text of a conversation, and the span of each answer in it, with the one of `ends` that closes it."""
    text = template(messages, False, tools)
    _refuse_omissions(messages, text)
    count = sum(message["role"] == "assistant" for message in messages)
    turns, headers = template.turns(messages, tools, text), _headers(template, tools is not None)
    looped = len(turns) == count and bool(headers)
    spans = None
    if not looped or not all(text.startswith(headers, start) for start, _ in turns):
        spans = _by_replacing(template, messages, tools, text)
    if spans is None and looped:
        spans = [_within_turn(text, turn, headers, ends) for turn in turns]
    if spans is None or len(spans) != count:
        raise ValueError(
            "the chat template does not write each message of the assistant once and in order, so the answers cannot "
            "be located. Use only roles that the template supports, or save another template as chat_template.jinja in "
            "the model's folder."
        )
    return text, [_through_end(text, span, ends) for span in spans]


def _refuse_omissions(messages: Messages, text: str) -> None:
    """Refuses a template that passes over the system message or the tool calls, as some do without an error."""
    opening = messages[0].get("content")
    words = opening.split() if messages[0]["role"] == "system" and isinstance(opening, str) else []
    if any(word.isalnum() and word not in text for word in words[:20]):
        raise ValueError(
            "the chat template omits the system message, so the model would never see it. Put the system text "
            "into the first user message."
        )
    calls = [call for message in messages for call in message.get("tool_calls") or () if isinstance(call, Mapping)]
    function = calls[0].get("function", calls[0]) if calls else None
    if isinstance(function, Mapping) and str(function.get("name", "")) not in text:
        raise ValueError(
            "the chat template omits tool calls, so the model would never see them. Write the tool calls as text "
            "into the content of the assistant's messages."
        )


@functools.lru_cache(maxsize=32)
def _headers(template: ChatTemplate, with_tools: bool) -> tuple[str, ...]:
    """How an earlier and the last turn of the assistant begin: with what the model is given, and does not write."""
    tools, headers = _TOOLS if with_tools else None, []
    with contextlib.suppress(ValueError):
        text = template(_SAMPLE, False, tools)
        prompt, unprompted = (template(_SAMPLE[:1], follows, tools).split(_QUESTION)[-1] for follows in (True, False))
        for start, stop in template.turns(_SAMPLE, tools, text):
            answer = text.index(_ANSWER, start, stop)
            after_question = text.rindex(_QUESTION, 0, answer) + 1
            if prompt == unprompted and text[start:answer].strip():  # the template has no generation prompt
                headers.append(text[start:answer])
            else:
                headers.append(text[start : after_question + _common(prompt, text[after_question:answer])])
    return tuple(headers)


def _within_turn(text: str, turn: Span, headers: tuple[str, ...], ends: tuple[str, ...]) -> Span:
    """A turn without its header, and without what follows its end."""
    start, stop = turn
    whole = [len(header) for header in headers if text.startswith(header, start)]
    start += max(whole or [_common(header, text[start:stop]) for header in headers])
    for end in ends:
        if end in text[start:stop]:
            return start, text.rindex(end, start, stop) + len(end)
    return start, stop


def _by_replacing(template: ChatTemplate, messages: Messages, tools: Tools, text: str) -> list[Span] | None:
    """What changes in the text when all answers are replaced; None if the text between them changes too."""

    def replaced(message: Any) -> Any:
        return {key: message[key] for key in ("role", "name") if key in message} | {"content": _ANSWER}

    try:
        outline = template([replaced(one) if one["role"] == "assistant" else one for one in messages], False, tools)
    except ValueError:
        return None
    first, *gaps = outline.split(_ANSWER)
    if not text.startswith(first):
        return None
    contents = (str(one.get("content") or "") for one in messages if one["role"] == "assistant")
    spans, start = [], len(first)
    for i, gap in enumerate(gaps, 1):
        content = next(contents, "")
        if i == len(gaps):
            stop = text.rfind(gap, start)
        elif text.startswith(content + gap, start):  # an answer may quote the text that follows it
            stop = start + len(content)
        else:
            stop = text.find(gap, start)
        if stop < 0:
            return None
        spans.append((start, stop))
        start = stop + len(gap)
    return spans


def _through_end(text: str, span: Span, ends: tuple[str, ...]) -> Span:
    """Lengthens a span that has no end by the one that follows it."""
    start, stop = span
    if not ends or text.endswith(ends, start, stop):
        return span
    following = re.compile(rf"\s*(?:{'|'.join(map(re.escape, ends))})").match(text, stop)
    return (start, following.end()) if following else span


def token_spans(inner: Any, text: str, spans: Sequence[Span]) -> Iterator[Span]:
    """Turns ordered spans of characters into spans of the text's tokens.

    From version 1.0 on, tokenizers gives no offsets. So the tokens are counted from each span's stop to the next.
    """
    done, count = 0, 0  # text[:done] has so many tokens
    for start, stop in spans:
        left = max(0, done - _CONTEXT)
        skipped = count - len(inner.encode(text[left:done], add_special_tokens=False).ids)
        tokens, first = split(inner, text[left:start], text[start:stop], add_special_tokens=False)
        done, count = stop, skipped + len(tokens)
        yield skipped + first, count


def split(inner: Any, prompt: str, answer: str, *, add_special_tokens: bool) -> tuple[list[int], int]:
    """The tokens of a prompt and its answer as one text, and how many of them hold nothing of the answer."""

    def encode(text: str) -> list[int]:
        return inner.encode(text, add_special_tokens=add_special_tokens).ids

    tokens = encode(prompt + answer)
    if prompt.endswith(" ") and len(encode("a a")) == len(encode("a ")):
        prompt = prompt[:-1]  # a blank joins the next word, so the model writes it, also before a digit
    alone = encode(prompt)
    count = _common(alone, tokens)
    rest = "".join(map(inner.id_to_token, alone[count:]))  # GPT-2 splits two line breaks only if a word follows
    for piece in map(inner.id_to_token, tokens[count:]):
        if not rest.startswith(piece):
            break
        rest, count = rest.removeprefix(piece), count + 1
    return tokens, count


def _common(first: Sequence[Any], second: Sequence[Any]) -> int:
    """The length of the common beginning."""
    differences = (i for i, (a, b) in enumerate(zip(first, second, strict=False)) if a != b)
    return next(differences, min(len(first), len(second)))
