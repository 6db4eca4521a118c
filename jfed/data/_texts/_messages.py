"""Brings conversations of OpenAI, ShareGPT and TRL into the form that chat templates take.

A message then has a `role`, a string as `content`, and maybe further keys such as `tool_calls`, whose `arguments` are
a dict if they spell a JSON object. The text of each `ValueError` here continues a sentence that starts with the name
of a column.
"""

import json
import re
from collections.abc import Mapping
from typing import Any

import numpy as np

from jfed.data._tables import _limits

Message = dict[str, Any]

ROLES = ("system", "developer", "user", "assistant", "tool", "ipython")
TOO_DEEP = f"is nested more than {_limits.NESTING} levels deep, which is the limit; flatten it"
TOO_LONG = (
    f"has more than {_limits.CHARACTERS:,} characters, which is the limit; shorten the text, or split it into several "
    "rows"
)

_SPEAKERS = (
    {role: role for role in ROLES}
    | dict.fromkeys(("human", "prompter"), "user")
    | dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "ai", "model", "function_call"), "assistant")
    | dict.fromkeys(("observation", "function", "function_response"), "tool")
)
_LIST_OF_OBJECTS = re.compile(r"""\s*+(\{\s*+["']\w+["']:\s*+)?\[\s*+\{\s*+["']""")
_SPEAKER = re.compile(rf"""["'](role|from)["']\s*:\s*["']({"|".join(_SPEAKERS)})["']""", re.IGNORECASE)
_CONTENT = re.compile(r"""["'](content|value|text|parts|tool_calls)["']\s*:""")


def is_conversation(value: Any) -> bool:
    """Whether a value is a list that starts with a message."""
    return isinstance(value, list | tuple | np.ndarray) and len(value) > 0 and _is_message(value[0])


def is_written_out(text: str) -> bool:
    """Whether a text is a conversation in Python's or JSON's notation, as it ends up in a CSV file."""
    return bool(_LIST_OF_OBJECTS.match(text) and _SPEAKER.search(text) and _CONTENT.search(text))


def encodable(text: str) -> str:
    """Replaces each half of a character, as in a tweet that was cut within an emoji, by U+FFFD."""
    if text.isascii():
        return text
    return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")


def conversation(cell: Any, from_arrow: bool) -> list[Message]:
    """Converts a list of messages, or a single one; `from_arrow` drops the keys that Arrow has filled with None.

    >>> conversation([{"from": "human", "value": "Hi"}], False)
    [{'role': 'user', 'content': 'Hi'}]
    """
    cell = _plain(cell, from_arrow)
    if isinstance(cell, dict) and not _is_message(cell):
        fix = "turn the keys into columns with pandas.json_normalize"
        raise ValueError(f"is not text, but an object with the keys {list(cell)!r:.100}; {fix}")
    return [_message(one) for one in (cell if isinstance(cell, list) else [cell])]


def tools(cell: Any, from_arrow: bool) -> list[dict[str, Any]]:
    """Converts the JSON schemas of tools, which may be written as JSON, to `{"type": "function", "function": ...}`."""
    return [_as_function(one) for one in _objects(_plain(cell, from_arrow), "tools")]


def _is_message(value: Any) -> bool:
    return isinstance(value, Mapping) and ("role" in value or "from" in value)


def _plain(value: Any, from_arrow: bool, depth: int = 0) -> Any:
    """Copies a value as Python's own lists, dicts and scalars."""
    if depth > _limits.NESTING:
        raise ValueError(TOO_DEEP)
    if isinstance(value, np.ndarray | np.generic):  # as pandas holds the lists of a Parquet file
        value, from_arrow = value.tolist(), True
    if isinstance(value, str):
        if len(value) > _limits.CHARACTERS:
            raise ValueError(TOO_LONG)
        return encodable(value)
    if isinstance(value, Mapping):
        kept = {key: one for key, one in value.items() if one is not None or not from_arrow}
        return {key: _plain(one, from_arrow, depth + 1) for key, one in kept.items()}
    if isinstance(value, list | tuple):
        return [_plain(one, from_arrow, depth + 1) for one in value]
    return value


def _message(given: Any) -> Message:
    misfit = (
        "is neither text nor a conversation; in a conversation, each message needs role and content as keys (or from "
        "and value)"
    )
    if not isinstance(given, dict):
        raise ValueError(misfit)
    rest = {key: value for key, value in given.items() if value is not None}
    speaker = rest.pop("role" if "role" in rest else "from", None)
    content = rest.pop("content" if "content" in rest else "value", None)
    calls = rest.pop("tool_calls", None) or rest.pop("function_call", None)
    if speaker == "function_call":
        calls, content = content, None
    if content is None:
        content = "" if calls else rest.pop("refusal", None)
    if not isinstance(speaker, str) or content is None:
        raise ValueError(misfit)
    role = _SPEAKERS.get(speaker.strip().lower(), speaker)
    if calls and (listed := _objects(calls, "tool calls")):
        rest["tool_calls"] = [_call(one) for one in listed]
    return {"role": role, "content": _content(content, role), **rest}


def _content(content: Any, role: str) -> str:
    if isinstance(content, str):
        return content
    parts = content if isinstance(content, list) else [content]
    others = [part for part in parts if not _is_text_part(part)]
    if role == "tool" and (others or not parts):
        return json.dumps(content, ensure_ascii=False, default=str)  # the notation in which tools answer
    if others:
        kind = others[0].get("type", "object") if isinstance(others[0], dict) else type(others[0]).__name__
        raise ValueError(
            f"has content of the type {kind!r:.40}, which is not text; write the message's content as a string, or "
            "remove that content"
        )
    return "".join(part["text"] for part in parts)


def _is_text_part(part: Any) -> bool:
    if not isinstance(part, dict) or not isinstance(part.get("text"), str):
        return False
    return len(part) == 1 or part.get("type") in ("text", "input_text", "output_text")


def _call(given: dict[str, Any]) -> dict[str, Any]:
    call = _as_function(given)
    function = call.get("function")
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise ValueError("has a tool call without a name; give each tool call the keys 'name' and 'arguments'")
    return call | {"function": function | {"arguments": _arguments(function.get("arguments"))}}


def _arguments(given: Any) -> Any:
    """The JSON object that a string spells. Other arguments, such as a program's code, stay as they are."""
    if given in (None, ""):
        return {}
    try:
        parsed = _parsed(given, "arguments")
    except ValueError as error:
        if isinstance(error.__cause__, json.JSONDecodeError):
            return given
        raise
    return parsed if isinstance(parsed, dict) else given


def _as_function(given: dict[str, Any]) -> dict[str, Any]:
    """Wraps a tool or a call that is written without the key "function"."""
    given = {key: value for key, value in given.items() if value is not None}
    if "function" in given or "name" not in given:
        return given
    outer: dict[str, Any] = {key: given.pop(key) for key in ("id", "type") if key in given}
    return {"type": "function", **outer, "function": given}


def _objects(value: Any, what: str) -> list[dict[str, Any]]:
    value = _parsed(value, what) or []
    objects = [_parsed(one, what) for one in (value if isinstance(value, list) else [value])]
    if not all(isinstance(one, dict) for one in objects):
        raise ValueError(f"has {what} that are not JSON objects; write each of them as a JSON object")
    return objects


def _parsed(value: Any, what: str) -> Any:
    """The value that a string spells in JSON; any other value as it is."""
    if not isinstance(value, str):
        return value
    try:
        return _plain(json.loads(value), from_arrow=False)
    except RecursionError as error:
        raise ValueError(TOO_DEEP) from error
    except json.JSONDecodeError as error:
        raise ValueError(f"has {what} in broken JSON ({value!r:.60}); correct the JSON, or delete the row") from error
