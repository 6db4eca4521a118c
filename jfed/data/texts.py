"""Makes tokens and labels of texts, questions with answers, or conversations, by client.

Notation: E examples of T tokens.
"""

import itertools
import json
import os
import re
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import _files, _hub, _labels, _machine, _validate
from jfed.core import Tree
from jfed.data import _cells
from jfed.data._learned import learned_tokens
from jfed.data.partition import natural
from jfed.data.tokens import Tokenizer

Row = Mapping[str, Any]


class Texts(NamedTuple):
    """Texts as arrays.

    Attributes:
      examples: "x", tokens [E, T] int32; "y", the next tokens [E, T] with -100 where none is learned, or classes [E].
      owner: [E] int32, the client of each example, for `data.by_owner`; None without clients.
      clients: the names of clients 0, 1, ...
      classes: the labels that 0, 1, ... stand for.
    """

    examples: Tree
    owner: np.ndarray | None
    clients: list[str]
    classes: list[str]


def read_texts(
    source: Any,
    tokenizer: Tokenizer,
    *,
    length: int,
    text: str | Sequence[str] = "text",
    answer: str | None = None,
    label: str | None = None,
    client: str | None = None,
    pack: bool = False,
    like: Texts | None = None,
) -> Texts:
    """Tokenises texts, for a model that predicts the next token or a class.

    | given | the model learns |
    |---|---|
    | `text` | every token, and the end of the text |
    | `text` and `answer` | the answer alone; both go through the chat template, or a line break joins them |
    | `text` with lists of `{"role", "content"}` | the assistant's messages alone |
    | `text` and `label` | the class; a long text is cut |
    | two names as `text`, and `label` | the class of a pair; for BERT "x" is `{"tokens", "types"}` |

    A plain text of more than `length` tokens becomes several examples. A question with its answer, or a conversation,
    is cut; one that then has nothing to learn is left out, with a warning. Short examples are padded.

    Args:
      source: a `pandas.DataFrame`, a list of dicts, or a file of JSON lines, JSON, Parquet, CSV or Excel. Or a folder
        of .txt and .md files, each one text: every file or subfolder in it is a client, or with `label=` a class.
      tokenizer: of the model, from `data.tokenizer`.
      length: T.
      text: the column of texts.
      answer: the column of answers.
      label: the column of classes, which are numbered in sorted order; -100 is no label, and -1 is a class.
      client: the column that names the client of each row.
      pack: joins the texts of each client end to end before cutting them into examples, so that none but its last has
        padding. Tokens then attend to the texts before them.
      like: texts read before, such as the training part, whose numbers of clients and classes these get.

    Raises:
      ValueError: if a column, a text or a label is missing; the message names the row.
    """
    _validate.whole_number("read_texts", "length", length, "128 is usual", low=2)
    _validate.flags("read_texts", pack=pack)
    if not isinstance(tokenizer, Tokenizer):
        raise ValueError(f"read_texts(tokenizer={_validate.shown(tokenizer)}): load it by data.tokenizer(name).")
    texts = _validate.listed(text)
    if len(texts) not in ((1, 2) if label else (1,)) or (label and (answer or pack)):
        raise ValueError("read_texts: label= takes one or two texts, and neither answer nor pack; all else takes one.")
    if isinstance(source, str | os.PathLike) and _files.located(source).is_dir():
        if answer or len(texts) > 1 or (label and client):
            raise ValueError(f"{source}: a folder holds single texts, by client or by class; use a table for more.")
        client = None if label else client or "client"
        rows = _folder(_files.located(source), texts[0], label or client or "")
    else:
        rows = _rows(source, texts + [answer] if answer else texts, [name for name in (label, client) if name])
    clients: list[str] = []
    owner = None
    if client:
        owner, clients = natural(_labels.ids("read_texts", [row[client] for row in rows]), like.clients if like else ())
    if label:
        y, classes = _classes([row[label] for row in rows], like)
        return Texts({"x": _inputs(tokenizer, rows, texts, length), "y": y}, owner, clients, classes)

    owners = np.zeros(len(rows), np.int32) if owner is None else owner
    learned = [learned_tokens(tokenizer, row[texts[0]], row[answer] if answer else None) for row in rows]
    if pack:
        order = np.argsort(owners, kind="stable")
        groups = [[learned[i] for i in group] for _, group in itertools.groupby(order, owners.__getitem__)]
        learned, owners = [np.concatenate(group, 1) for group in groups], np.unique(owners)
    elif answer or not isinstance(rows[0][texts[0]], str):
        learned = [one[:, : length + 1] for one in learned]
    windows = [_windows(one, length, tokenizer.pad) for one in learned]
    if lost := sum(not len(one) for one in windows):
        message = f"read_texts(length={length}): {lost} of {len(windows)} texts have nothing to learn within so many"
        if lost == len(windows):
            raise ValueError(f"{message} tokens; raise length, and check that conversations have an assistant.")
        warnings.warn(f"{message} tokens, and are left out; raise length.", stacklevel=2)
    x, y = np.concatenate(windows).swapaxes(0, 1)
    return Texts({"x": x, "y": y}, np.repeat(owners, list(map(len, windows))) if client else None, clients, [])


def _windows(learned: np.ndarray, length: int, pad: int) -> np.ndarray:
    """Cuts tokens and the labels after them into examples [E, 2, T], without those that have no label."""
    short = -(learned.shape[1] - 1) % length
    x = np.pad(learned[0, :-1], (0, short), constant_values=pad).reshape(-1, length)
    y = np.pad(learned[1, 1:], (0, short), constant_values=_labels.NO_LABEL).reshape(-1, length)
    return np.stack([x, y], 1)[np.any(y >= 0, 1)]


def _inputs(tokenizer: Tokenizer, rows: list[Row], texts: list[str], length: int) -> Tree:
    """The tokens of each row's text or pair, cut or padded."""
    tokens, types = np.full((len(rows), length), tokenizer.pad, np.int32), np.zeros((len(rows), length), np.int32)
    for i, row in enumerate(rows):
        if not all(isinstance(row[name], str) for name in texts):
            raise ValueError(f"read_texts: row {i + 1} holds a conversation; label= takes plain texts.")
        ids, kinds = _cut(tokenizer, [row[name] for name in texts], length)
        tokens[i, : len(ids)], types[i, : len(ids)] = ids, kinds
    return {"tokens": tokens, "types": types} if types.any() else tokens


def _cut(tokenizer: Tokenizer, texts: list[str], length: int) -> tuple[list[int], list[int]]:
    """The tokens and types of a text or a pair; the longer text is cut, and the tokens that the model adds stay."""
    inner, library = tokenizer.inner, _machine.optional("tokenizers", _hub.EXTRA)
    if hasattr(library, "Truncation"):  # from tokenizers 1.0 on
        found = inner.encode(tuple(texts) if texts[1:] else texts[0], truncation=library.Truncation(max_length=length))
    else:
        inner.enable_truncation(length)
        found = inner.encode(*texts)
        inner.no_truncation()
    return found.ids, found.type_ids


def _classes(labels: list[Any], like: Texts | None) -> tuple[np.ndarray, list[str]]:
    names = [str(one) for one in _labels.ids("read_texts", labels)]
    order: Any = int if all(name.removeprefix("-").isdecimal() for name in names) else str
    none = str(_labels.NO_LABEL)
    y, (_, *classes) = natural(names, [none, *(like.classes if like else sorted(set(names) - {none}, key=order))])
    if like and len(classes) > len(like.classes):
        raise ValueError(f"read_texts(like=...): the first texts have no class {classes[-1]!r}; leave such rows out.")
    return np.where(y == 0, _labels.NO_LABEL, y - 1), classes


def _folder(folder: Path, text: str, group: str) -> list[Row]:
    """A row for each text file below a folder, with the name of its entry in that folder."""
    rows: list[Row] = []
    for path in sorted(folder.rglob("*")):
        parts = path.relative_to(folder).parts
        hidden = any(part.startswith((".", "__MACOSX", "README", "LICENSE")) for part in parts)
        if path.is_file() and path.suffix.lower() in (".txt", ".md") and not hidden:
            if (content := _decoded(path)).strip():
                rows.append({text: content.replace("\r\n", "\n"), group: parts[0] if parts[1:] else path.stem})
    if not rows:
        raise ValueError(f"{folder}: it has no .txt or .md file with text; name a folder that has, or a table's file.")
    return rows


def _decoded(path: Path) -> str:
    raw = _files.content(path)
    try:
        text = raw.decode("utf-16" if raw.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = raw[: error.start].count(b"\n") + 1
        raise ValueError(f"{path}, line {line}: this is not UTF-8; save the file as UTF-8.") from error
    if "\0" in text:
        raise ValueError(f"{path}: it has NUL bytes, which are no text; save the file as UTF-8.")
    return text


def _rows(source: Any, texts: list[str], ids: list[str]) -> list[Row]:
    """The rows of a list, a frame or a file, with a value in each of the columns."""
    columns, where = texts + ids, source if isinstance(source, str | os.PathLike) else "read_texts"
    if where is source and Path(source).suffix.lower() in (".txt", ".md"):
        raise ValueError(f"{source}: this is one text; name its folder, or give a list of texts.")
    if where is source and {".json", ".jsonl", ".ndjson"} & {*map(str.lower, Path(source).suffixes)}:
        source = _json_rows(_files.located(source))
    if isinstance(source, list | tuple):
        source = [{columns[0]: row} if isinstance(row, str) else row for row in source]
    elif hasattr(source, "to_list") and hasattr(source, "column_names"):  # of Hugging Face's datasets
        source = source.to_list()
    else:
        frame = _cells.read(source, _cells.Asked(columns, False, (), columns, (), "."), None, None, 0).frame
        source = frame[list(dict.fromkeys(columns))].astype(object).to_dict("records")
    if not source:
        raise ValueError(f"{where}: there are no texts; give at least one.")
    return [{name: _cell(where, i, row, name, name in texts) for name in columns} for i, row in enumerate(source, 1)]


def _cell(where: Any, number: int, row: Any, name: str, is_text: bool) -> Any:
    """A text, a list of messages, or an id."""
    if not isinstance(row, Mapping) or name not in row:
        there = _validate.shown(list(row) if isinstance(row, Mapping) else row)
        raise ValueError(f"{where}, row {number}: there is no column {name!r} in {there}; check the names.")
    value = row[name]
    if isinstance(value, list | tuple | np.ndarray):
        keys = ("role", "content")
        if (
            not is_text
            or not len(value)
            or not all(isinstance(m, Mapping) and isinstance(m.get(k), str) for m in value for k in keys)
        ):
            raise ValueError(
                f"{where}, row {number}: {name!r} is no conversation; each message needs role and content."
            )
        return [dict(message) for message in value]
    if _labels.is_gap(value):
        raise ValueError(f"{where}, row {number}: {name!r} is missing; fill it in, or delete the row.")
    if isinstance(value, str) and re.match(r"\[\{['\"](role|content)['\"]:", value):
        raise ValueError(
            f"{where}, row {number}: {name!r} is a conversation as text; save it as Parquet or JSON lines."
        )
    return str(value).replace("\r\n", "\n") if is_text else value


def _json_rows(path: Path) -> list[Any]:
    """The rows of a file with one list, or with one object a line."""
    text, rows = _decoded(path), []
    if text.lstrip().startswith("["):
        return _files.read_json(path)
    for number, line in enumerate(text.split("\n"), 1):
        try:
            rows += [json.loads(line)] if line.strip() else []
        except (ValueError, RecursionError) as error:
            raise ValueError(f"{path}, line {number}: this is not JSON; write one object a line.") from error
    return rows
