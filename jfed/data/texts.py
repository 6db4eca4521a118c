"""Makes tokens and labels of texts, questions with answers, or conversations, by client.

Notation: E examples of T tokens.
"""

import itertools
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed._storage import _files
from jfed._training import _labels
from jfed.core import Tree
from jfed.data._tables import _cells, _frames, _limits, _names, _shards
from jfed.data._tables._cells import Cells
from jfed.data._texts import _messages, _prompts, _targets, _text_folders
from jfed.data._texts._learned import learned_tokens
from jfed.data.partition import natural
from jfed.data.tokens import Tokenizer, check_embedded

_TOOLS = ("tools", "functions")  # OpenAI's names
_CONTEXTS = ("input", "context")  # Alpaca's and Dolly's
_SYSTEMS = ("system", "system_prompt")
_HISTORY = "history"  # earlier turns beside an instruction


class Texts(NamedTuple):
    """Texts as arrays.

    Attributes:
      examples: "x", tokens [E, T] int32; "y", the next tokens [E, T] with -100 where none is learned, classes [E]
        with -100 for no label, or scores [E, 1] float32.
      owner: [E] int32, the client of each example, for `data.by_owner`; None without clients.
      clients: the names of clients 0, 1, ...
      classes: the labels that 0, 1, ... stand for; empty for scores.
    """

    examples: Tree
    owner: np.ndarray | None
    clients: list[str]
    classes: list[str]


@messages.passes_doubts_on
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
    system: str | None = None,
    tools: str | None = None,
    classes: Sequence[Any] | int | None = None,
    missing: Any = (),
    column_names: Sequence[str] | None = None,
    encoding: str | None = None,
    separator: str | None = None,
    quoted: bool | None = None,
    decimal: str | None = None,
    sheet: int | str = 0,
) -> Texts:
    """Tokenises texts, for a model that predicts the next token, a class or a score.

    | given | the model learns |
    |---|---|
    | `text` | every token, and the end of the text |
    | `text` and `answer` | the answer alone; both go through the chat template, or a line break joins them |
    | `text` with lists of messages, as OpenAI or ShareGPT write them | the assistant's messages alone |
    | `text` and `label` | the class, or the score if labels have fractions; a long text is cut |
    | two names as `text`, and `label` | the same of a pair; for BERT "x" is `{"tokens", "types"}` |

    A plain text of more than `length` tokens becomes several examples. A question with its answer, or a conversation,
    is cut. Rows that then have nothing to learn, or whose text or answer is empty, are left out with a warning. Short
    examples are padded. docs/texts.md has the call for each well-known data set.

    **Sources.** The files of a list have the same columns in any order, and are read in the order of the list. A folder
    of `save_to_disk` gives its rows and class names, and needs `jfed[tables]`; if it has several splits, name one, as
    in `folder / "train"`. In a folder of texts, hidden files, `README*` and `LICENSE*` are left out, but a top-level
    readme.txt or license.txt is refused. Links are followed, and a warning names subfolders and texts in
    other formats that are left out. JSON may have any `orient` of pandas' `to_json`; "values" needs `column_names`.

    **Cells.** Only the columns that are read are checked. Texts are strings, or bytes in UTF-8. Windows line ends
    become line feeds, and an unpaired surrogate becomes U+FFFD. A number, a boolean or a date without a time is read as
    Python prints it, with a warning. A timestamp (any date in Excel), an object, a list of strings, an image and a
    conversation saved as a string are refused. In a CSV file, a space after every separator is removed if the header or
    a non-text column has it too. Empty cells are skipped when columns are joined. A column input, context, system,
    system_prompt or history that is left out of the prompts gets a warning.

    **Conversations.** "human" becomes "user", "gpt" becomes "assistant", "function_call" a tool call, and "observation"
    a tool's result. Content may be a list of text parts, or null beside tool calls. Tools and arguments may be JSON
    strings. Arguments that are not a JSON object reach the template as they are, with a warning.

    **Labels.** They may differ from the names of `classes` or `like` in letter case, and with `classes` they may be the
    numbers 0, 1, ... Classes keep their spelling, but 1 and 1.0 are one class. Spaces around labels and clients are
    removed. Labels of three or more letters that differ only in case are one class; such clients stay apart, with a
    warning. An unlabelled row gets -100, or is left out in a regression. An empty label is an error unless `missing`
    has "". Labels such as N/A, "-", or -1 beside 0, 1 and 2 are refused until `missing` or `classes` lists them; beside
    the classes of `classes`, `like` or a model they count as missing, with a warning.

    **Decimals as classes.** The names in a folder are always classes, and so are numbers beside codes such as V45.8 or
    1.2.3. These need `classes`, as a list or as 1 for scores: at most 12 distinct values in at least ten times as many
    rows; codes such as 250.1, or strings in JSON or Python, that recur ten times; section numbers, such as 1.1 and 1.10
    in one column; and recurring numbers beside a recurring word, which as scores need that word in `missing`. Beside
    numbers that rarely recur, such a word is an error. Numbers with a comma, such as 1,2, are scores if semicolons
    separate the cells or you give `decimal=","`, and otherwise need `classes`.

    Args:
      source: a `pandas.DataFrame`, a Hugging Face `Dataset` or the folder of its `save_to_disk`, a list of rows, a file
        of JSON Lines, JSON, Parquet, CSV, TSV or Excel, or a list of such files. Or a folder of .txt and .md files,
        each one text: every file or subfolder in it is a client, or with `label=` a class.
      tokenizer: of the model, from `data.tokenizer`.
      length: T.
      text: the column of texts. Without `label`, an empty line joins several, such as `("instruction", "input")`.
      answer: the column of answers, which are texts or lists of messages.
      label: the column of classes or scores; -100 is no label.
      client: the column that names the client of each row.
      pack: joins the texts of each client end to end before cutting them into examples, so that none but its last has
        padding. Tokens then attend to the texts before them.
      like: texts read before, such as the training part, whose numbers of clients and classes these get.
      system: the column of system prompts.
      tools: the column with the JSON schemas of tools; by default "tools" or "functions" beside conversations.
      classes: the names of classes 0, 1, ..., or 1 for scores. By default the order is that of a pretrained classifier
        that names these labels, or that of the data set's `ClassLabel`, or sorted.
      missing: labels that mean no label, such as "-", -1, or "" for empty cells.
      column_names: the names of all columns, for a file without a header.
      encoding: by default UTF-8, or that of the file's byte-order mark.
      separator: by default the one of comma, semicolon, tab and bar that fits.
      quoted: whether quotation marks enclose cells, or are ordinary characters; by default what fits all rows.
      decimal: "." or ",", for scores; by default ".", or the one that fits if semicolons separate the cells.
      sheet: number or name of an Excel sheet, or the key under which a JSON file has its rows.

    Returns:
      The examples, the client of each, and the names of clients and classes.

    Raises:
      ValueError: if the source cannot be read without a guess; the message names the line and the fix.
    """
    _validate.whole_number("read_texts", "length", length, "128 is usual", low=2)
    _validate.flags("read_texts", pack=pack)
    if not isinstance(tokenizer, Tokenizer):
        raise ValueError(
            f"read_texts(tokenizer={_validate.shown(tokenizer)}): tokenizer must be a data.Tokenizer. Load one with "
            "data.tokenizer(name)."
        )
    answer, label, client, system, tools = map(_column_name, (answer, label, client, system, tools))
    names = _prompts.Columns([str(name) for name in _listed(text)], answer, system, tools)
    form = _frames.checked("read_texts", _cells.Format(encoding, separator, decimal, sheet, column_names, quoted))
    known = _known(tokenizer, like, classes, missing, decimal)
    if not names.texts:
        raise ValueError("read_texts(text=[]): no text column is given. Pass the name of the column of texts as text=.")
    if label and (unused := _first_given(answer=answer, pack=pack, system=system, tools=tools)):
        raise ValueError(
            f"read_texts: {unused}= applies only to next-token prediction, but with label= the model predicts a class "
            f"or a score. Leave out {unused}= or label=."
        )
    if label and len(names.texts) > 2:
        raise ValueError(
            f"read_texts(text={_validate.shown(text)}): with label=, the model reads one text or a pair of texts. Give "
            "at most two columns as text=."
        )
    if not label and (classes is not None or known.missing or decimal):
        raise ValueError(
            "read_texts: classes=, missing= and decimal= apply only to labels. Give the label column as label=, or "
            "leave out these arguments."
        )

    path = _files.located(source) if isinstance(source, str | os.PathLike) else None
    if path and path.is_dir() and not _shards.is_saved(path):
        client = client or (None if label else "client")
        cells = _of_folder(path, names, label, client, known.classes, form)
    else:
        cells = _of_table(source, names, label, client, known.missing, form)
    if not pack:
        _limits.check(
            cells.where,
            len(cells.frame) * length,
            _limits.VALUES,
            "tokens after padding",
            "read fewer texts at a time, or lower length",
        )
    if label:
        cells, examples, found = _labelled(cells, tokenizer, names.texts, label, known, length)
        return Texts(examples, *_owners(cells, client, like), found)

    cells = _prompts.with_text(cells, names.texts)
    if answer:
        cells = _prompts.with_text(cells, [answer])
    has_conversations = any(map(_cells.is_nested, cells.frame[names.texts[0]].tolist()))
    if has_conversations and not tools:
        names = names._replace(tools=_column_of_tools(cells))
    if answer or has_conversations:
        _warn_of_unread(cells, names, client, of_context=isinstance(text, str) and not has_conversations)
    owner, clients = _owners(cells, client, like)
    examples, owner = _next_tokens(_learned(cells, tokenizer, names, length, pack), owner, tokenizer.pad, length, pack)
    check_embedded(tokenizer, np.maximum(examples["x"].max(), examples["y"].max()))
    return Texts(examples, owner, clients, [])


def _column_name(given: Any) -> str | None:
    """A column's name; those of a frame without a header are numbers."""
    return None if given is None else str(given)


def _first_given(**options: Any) -> str:
    """The name of the first option that is set; "" if none is."""
    return next((name for name, value in options.items() if value), "")


def _listed(given: Any) -> list[Any]:
    return [given] if np.isscalar(given) or given is None else list(given)


def _known(tokenizer: Tokenizer, like: Texts | None, classes: Any, missing: Any, decimal: str | None) -> _targets.Known:
    """Checks and gathers what the arguments say about labels."""
    are_scores = isinstance(classes, int) and classes == 1
    names = [] if classes is None or are_scores else [_names.word(name) for name in _listed(classes)]
    if len(names) == 1 or len({*names} - {""}) < len(names) or isinstance(classes, set | dict):
        fix = "classes must be an ordered list of two or more different class names, or 1 for regression scores"
        raise ValueError(f"read_texts(classes={_validate.shown(classes)}): {fix}.")
    if like is not None:
        if not isinstance(like, Texts):
            raise ValueError(
                f"read_texts(like={_validate.shown(like)}): like must be the result of an earlier call of read_texts, "
                "such as that for the training set."
            )
        if classes is not None and names != list(like.classes):
            raise ValueError(
                "read_texts(like=...): the texts given as like= have different classes than classes= lists. Leave out "
                "classes=."
            )
        names = like.classes
        are_scores = not names and np.asarray(like.examples["y"]).dtype.kind == "f"
    given, of_model = ([*map(_cells.folded, some)] for some in (names, tokenizer.classes))
    if classes is not None and given != of_model and sorted(given) == sorted(of_model):
        raise ValueError(
            f"read_texts(classes=...): the pretrained head has the order {_validate.shown(tokenizer.classes)}, and "
            "classes= lists the same classes in a different order. List them in the head's order, and use class "
            "names as labels in the data."
        )
    marks = [_names.word(mark) for mark in _listed(missing)]
    return _targets.Known(names, like is not None and classes is None, are_scores, tokenizer.classes, marks, decimal)


def _of_folder(
    folder: Path,
    names: _prompts.Columns,
    label: str | None,
    client: str | None,
    classes: Sequence[str],
    form: _cells.Format,
) -> Cells:
    of_prompts = {"answer": names.answer, "system": names.system, "tools": names.tools}
    of_files = {"separator": form.separator, "sheet": form.sheet, "column_names": form.column_names}
    if option := _first_given(**of_prompts, **of_files, quoted=form.quoted is not None):
        raise ValueError(
            f"{folder}: {option}= applies only to tables, but this is a folder of plain texts. Leave out {option}=, or "
            "give a CSV or JSON Lines file."
        )
    if names.texts[1:]:
        raise ValueError(
            f"{folder}: text= names several columns, but this is a folder of plain texts. Leave out text=, or give a "
            "CSV or JSON Lines file."
        )
    if label and client:
        raise ValueError(
            f"{folder}: the entries of a folder are either classes or clients, so it cannot provide both. Leave out "
            "label= or client=, or give a CSV or JSON Lines file with both columns."
        )
    files = _text_folders.files_in(folder)
    if label:
        files = _text_folders.with_a_class(folder, files, classes)
    else:
        _text_folders.refuse_parts(folder, files)
    _text_folders.refuse_notes(folder, files, classes)
    return _text_folders.read(folder, files, (names.texts[0], label or client or ""), form.encoding)


def _of_table(
    source: Any,
    names: _prompts.Columns,
    label: str | None,
    client: str | None,
    missing: Sequence[str],
    form: _cells.Format,
) -> Cells:
    texts = [name for name in (*names.texts, names.answer, names.system) if name]
    wanted = list(dict.fromkeys(name for name in (*texts, names.tools, label, client) if name))
    paths = _shards.paths_in(source)
    is_text_file = bool(paths) and all(Path(path).suffix.lower() in _text_folders.SUFFIXES for path in paths)
    if is_text_file and wanted == ["text"] and not (form.column_names or form.separator):
        fix = "Give column_names=['text'] if each line is a text, or separator= if the file is a table"
        raise ValueError(
            f"{paths[0]}: it is unclear how this file divides into texts. If the whole file is one text, name its "
            f"folder instead. {fix}."
        )
    if is_text_file and form.column_names and len(form.column_names) == 1:  # each whole line is a text
        form = form._replace(separator=form.separator or "\n", quoted=bool(form.quoted))
    optional = [] if label else [name for name in (*_TOOLS, *_CONTEXTS, *_SYSTEMS, _HISTORY) if name not in wanted]
    asked = _cells.Asked("read_texts", wanted, wanted + optional, missing, optional=optional, texts=texts)
    return _frames.read(source, asked, form)


def _column_of_tools(cells: Cells) -> str | None:
    """The well-known column of tools, if there is one; the caller has not asked for it."""
    name = next((name for name in _TOOLS if _prompts.holds_json(cells, name)), None)
    for row, cell in enumerate(cells.frame[name].tolist() if name else ()):
        try:
            if not _cells.is_blank(cell):
                _messages.tools(cell, cells.from_arrow)
        except ValueError as error:
            raise ValueError(
                f"{cells.place(row)}: the column {name!r} of tools (function definitions) {error}. Correct the value, "
                "or drop the column."
            ) from error
    return name


def _warn_of_unread(cells: Cells, names: _prompts.Columns, client: str | None, *, of_context: bool) -> None:
    """Warns of well-known columns that belong to the prompt, and without which an answer may make no sense."""
    fixes = (
        {} if names.system else {name: f"Give system={name!r} to include it, or drop the column" for name in _SYSTEMS}
    )
    fixes[_HISTORY] = "Merge the history and the prompt into one list of messages, or drop the column"
    if of_context:
        [text] = names.texts
        fixes |= {
            name: f"Give text={[text, name]} to include it, or text={[text]} to leave it out without this warning"
            for name in _CONTEXTS
        }
    for name, fix in fixes.items():
        is_unread = name in cells.frame and name not in (*names.texts, names.answer, names.system, client)
        if is_unread and not all(map(_cells.is_blank, cells.frame[name].tolist())):
            messages.warn(
                messages.DoubtfulData,
                f"{cells.where}: the column {name!r} is not included in the prompts, although the answers may depend "
                "on it",
                fix,
            )


def _owners(cells: Cells, client: str | None, like: Texts | None) -> tuple[np.ndarray | None, list[str]]:
    """The client of each row, and the names of the clients in the order in which they appear."""
    if not client:
        return None, []
    names = _names.words(cells, client)
    if "" in names:
        raise cells.error(
            client,
            [not name for name in names],
            ", but every row needs a client. Fill in the client, or delete the row.",
        )
    owner, clients = natural(names, like.clients if like else ())
    if message := _names.two_spellings(cells.where, client, clients):
        messages.warn(messages.DoubtfulData, message)
    _names.warn_of_marks(cells.where, client, clients, "If it marks a missing client, delete these rows")
    return owner, clients


def _labelled(
    cells: Cells, tokenizer: Tokenizer, texts: Sequence[str], label: str, known: _targets.Known, length: int
) -> tuple[Cells, Tree, list[str]]:
    """Returns the rows that are kept, their examples, and the names of the classes."""
    for name in texts:
        cells = _prompts.with_text(cells, [name])
    y, classes = _targets.read(cells, label, known)
    no_score = np.isnan(y).reshape(-1)
    if no_score.all():
        raise cells.error(label, no_score, ", and no row has a score to predict. Give another column as label=.")
    cells = cells._replace(frame=cells.frame[~no_score])
    columns = [_prompts.plain_texts(cells, name, "label=") for name in texts]
    inputs = columns[0] if len(columns) == 1 else list(zip(*columns, strict=True))
    return cells, {"x": tokenizer.batch(inputs, length), "y": y[~no_score]}, classes


def _learned(cells: Cells, tokenizer: Tokenizer, names: _prompts.Columns, length: int, pack: bool) -> list[np.ndarray]:
    """The tokens of each row, and the same with -100 for those that are not learned, [2, n]."""
    learned = []
    for row, (text, answer, tools) in enumerate(_prompts.read(cells, names, tokenizer.template is not None)):
        is_plain = isinstance(text, str) and answer is None
        limit = None if pack or is_plain else length + 1
        try:
            learned.append(learned_tokens(tokenizer, text, answer, tools=tools, limit=limit)[:, :limit])
        except ValueError as error:
            raise ValueError(f"{cells.place(row)}: {str(error).removeprefix('read_texts: ')}") from error
    return learned


def _next_tokens(
    learned: list[np.ndarray], owner: np.ndarray | None, pad: int, length: int, pack: bool
) -> tuple[Tree, np.ndarray | None]:
    """Returns the examples of a language model, and the client of each."""
    owners = np.zeros(len(learned), np.int32) if owner is None else owner
    if pack:
        order = np.argsort(owners, kind="stable")
        groups = [[learned[i] for i in group] for _, group in itertools.groupby(order, owners.__getitem__)]
        learned, owners = [np.concatenate(group, 1) for group in groups], np.unique(owners)
    windows = [_windows(one, length, pad) for one in learned]
    if lost := sum(not len(one) for one in windows):
        message = (
            f"read_texts(length={length}): {lost} of {len(windows)} texts have nothing to learn (no target token) in "
            f"their first {length} tokens"
        )
        fix = "raise length, and make sure that conversations have an assistant message"
        if pack:  # all texts of a client are joined, and none is cut
            whose = "the texts" if owner is None else f"the texts of {lost} of {len(windows)} clients"
            message = f"read_texts(pack=True): {whose} have nothing to learn (no target token)"
            fix = "make sure that texts have two tokens or more, and that conversations have an assistant message"
        if lost == len(windows):
            raise ValueError(f"{message}. {fix.capitalize()}.")
        messages.warn(messages.DoubtfulData, f"{message}, and are left out", f"To keep them, {fix}")
    x, y = np.concatenate(windows).swapaxes(0, 1)
    return {"x": x, "y": y}, None if owner is None else np.repeat(owners, list(map(len, windows)))


def _windows(learned: np.ndarray, length: int, pad: int) -> np.ndarray:
    """Cuts tokens and the labels after them into examples [E, 2, T], without those that have no label."""
    short = -(learned.shape[1] - 1) % length
    x = np.pad(learned[0, :-1], (0, short), constant_values=pad).reshape(-1, length)
    y = np.pad(learned[1, 1:], (0, short), constant_values=_labels.NO_LABEL).reshape(-1, length)
    return np.stack([x, y], 1)[np.any(y >= 0, 1)]
