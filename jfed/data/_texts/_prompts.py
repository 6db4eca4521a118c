"""Makes texts, prompts and answers of the cells of a table."""

import datetime
import numbers
import re
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import numpy as np

from jfed.data._tables import _cells, _limits
from jfed.data._tables._cells import Cells
from jfed.data._texts import _messages
from jfed.data._texts._messages import Message
from jfed.messages import DoubtfulData, warn

Text = str | list[Message]


class Columns(NamedTuple):
    """The names of the columns that a prompt and its answer are made of."""

    texts: Sequence[str]
    answer: str | None
    system: str | None
    tools: str | None


class Prompt(NamedTuple):
    """A row, as `learned_tokens` takes it."""

    text: Text
    answer: Text | None
    tools: list[dict[str, Any]] | None


def with_text(cells: Cells, names: Sequence[str]) -> Cells:
    """Leaves out the rows in which all of these columns are blank, with a warning that counts them."""
    blank = np.all([[_cells.is_blank(cell) for cell in cells.frame[name].tolist()] for name in names], axis=0)
    if blank.all():
        raise cells.error(
            names[0],
            blank,
            ", and no other row has a text either. Fill in the texts, or give the name of another column.",
        )
    if blank.any():
        warn(
            DoubtfulData,
            f"{cells.describe(names[0], blank)}, and such rows are left out",
            "Fill in the missing texts to train on these rows",
        )
    return cells._replace(frame=cells.frame[~blank])


def texts(cells: Cells, name: str) -> list[Text]:
    """The text or conversation in each row of a column; "" where it is blank."""
    found = _converted(cells, name, lambda cell: _text(cell, cells))
    written = cells.frame[name].tolist()
    is_scalar = np.array([_is_scalar(cell) and not _cells.is_blank(cell) for cell in written])
    if is_scalar.any():
        first = cells.describe(name, is_scalar)
        warn(
            DoubtfulData,
            f"{first}, which is not text, so it is converted with str()",
            "Store the column as strings to control how such values are written",
        )
    return found


def plain_texts(cells: Cells, name: str, reason: str) -> list[str]:
    """The text in each row of a column that may hold no conversations, for a `reason`."""
    found = texts(cells, name)
    plain = [text for text in found if isinstance(text, str)]
    if len(plain) < len(found):
        row = [isinstance(text, str) for text in found].index(False)
        raise ValueError(
            f"{cells.place(row)}: {name!r} contains a conversation, but {reason} works only with plain texts. Give a "
            "column of strings instead."
        )
    return plain


def holds_json(cells: Cells, name: str) -> bool:
    """Whether the table has this column, with objects or lists of them in it, which may be written as JSON."""
    for cell in cells.frame.get(name, ()):
        entries = cell if isinstance(cell, list | tuple | np.ndarray) else [cell]
        if any(_cells.is_nested(one) or re.match(r'[\s\["]*\{', str(one)) for one in entries):
            return True
    return False


def read(cells: Cells, columns: Columns, has_template: bool) -> list[Prompt]:
    """Makes a prompt of each row."""
    absent: list[Any] = [None] * len(cells.frame)
    if len(columns.texts) == 1:
        questions = texts(cells, columns.texts[0])
    else:
        parts = [plain_texts(cells, name, "text= with several columns") for name in columns.texts]
        questions = [_joined(row) for row in zip(*parts, strict=True)]
    answers = texts(cells, columns.answer) if columns.answer else absent
    systems = plain_texts(cells, columns.system, "system=") if columns.system else absent
    tools = absent
    if columns.tools:
        tools = _converted(cells, columns.tools, lambda cell: _messages.tools(cell, cells.from_arrow))
    rows = zip(questions, answers, systems, tools, strict=True)
    prompts = [_prompt(text, answer, system, offered, has_template) for text, answer, system, offered in rows]
    _warn_of_roles(cells, prompts)
    _warn_of_arguments(cells, prompts)
    return prompts


def _prompt(text: Text, answer: Text | None, system: str | None, tools: Any, has_template: bool) -> Prompt:
    if isinstance(text, str) and not isinstance(answer, list) and (answer is None or not has_template):
        return Prompt(_joined([system or "", text]), answer, tools or None)
    messages = [{"role": "user", "content": text}] if isinstance(text, str) else text
    if isinstance(answer, list) and len(answer) > len(messages) and answer[: len(messages)] == messages:
        answer = answer[len(messages) :]  # preference data repeat the prompt in "chosen"
    if system and messages[0]["role"] != "system":
        messages = [{"role": "system", "content": system}, *messages]
    return Prompt(messages, answer, tools or None)


def _joined(parts: Sequence[str]) -> str:
    return "\n\n".join(part for part in parts if part)


def _converted(cells: Cells, name: str, convert: Callable[[Any], Any]) -> list[Any]:
    """Converts the cells of a column that are not blank; an error gains the place of its cell."""
    found, errors = [], []
    for row, cell in enumerate(cells.frame[name].tolist()):
        try:
            found.append("" if _cells.is_blank(cell) else convert(cell))
        except ValueError as error:
            errors.append((row, str(error)))
    if errors:
        row, cause = errors[0]
        count = f". This is the first of {len(errors)} rows that cannot be read" if errors[1:] else ""
        raise ValueError(f"{cells.place(row)}: {name!r} {cause}{count}.")
    return found


def _is_scalar(cell: Any) -> bool:
    is_day = type(cell) is datetime.date  # a `datetime` would add a time that a spreadsheet does not show
    return is_day or isinstance(cell, numbers.Real | Decimal | np.bool_)


def _text(cell: Any, cells: Cells) -> Text:
    if _cells.is_nested(cell):
        return _messages.conversation(cell, cells.from_arrow)
    if _is_scalar(cell):
        return str(cell)
    if isinstance(cell, bytes):  # some writers of Parquet do not mark strings as such
        try:
            cell = cell.decode()
        except UnicodeDecodeError as error:
            raise ValueError("has bytes that are not UTF-8; decode them to strings first") from error
    if not isinstance(cell, str):
        raise ValueError(f"is not text, but the {type(cell).__name__} {cell!s:.40}; convert the column to strings")
    if len(cell) > _limits.CHARACTERS and cells.unit != "file":
        raise ValueError(_messages.TOO_LONG)
    if _messages.is_written_out(cell):
        raise ValueError(
            "is a conversation as text (a list of messages saved as one string); save the messages as real lists, in a "
            "Parquet or JSON Lines file"
        )
    return _messages.encodable(cell).replace("\r\n", "\n")


def _messages_of(prompt: Prompt) -> list[Message]:
    return [one for text in (prompt.text, prompt.answer) if isinstance(text, list) for one in text]


def _warn_of_arguments(cells: Cells, prompts: Sequence[Prompt]) -> None:
    for row, prompt in enumerate(prompts):
        given = [call["function"]["arguments"] for one in _messages_of(prompt) for call in one.get("tool_calls", ())]
        if others := [arguments for arguments in given if not isinstance(arguments, dict)]:
            warn(
                DoubtfulData,
                f"{cells.place(row)}: the arguments {others[0]!r:.60} of a tool call are not a JSON object, so they "
                "are passed to the chat template unchanged",
                "If this is not intended, write the arguments as a JSON object",
            )
            return


def _warn_of_roles(cells: Cells, prompts: Sequence[Prompt]) -> None:
    for row, prompt in enumerate(prompts):
        roles = {one["role"] for one in _messages_of(prompt)}
        if unknown := roles - {*_messages.ROLES}:
            warn(
                DoubtfulData,
                f"{cells.place(row)}: the role {min(unknown)!r:.40} is unknown, so its messages do not count in the "
                "loss, and the chat template may skip them",
                "Rename the role to system, user, assistant or tool",
            )
            return
