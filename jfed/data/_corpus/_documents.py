"""Streams the documents of plain texts, JSON Lines and Parquet; other tables are read a file at a time."""

import contextlib
import hashlib
import io
import itertools
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from jfed import messages
from jfed._base import _validate
from jfed._host import _machine
from jfed._storage import _files
from jfed.data._corpus import _token_files
from jfed.data._tables import _cells, _encodings, _frames, _limits, _lines, _names, _records, _shards
from jfed.data._texts import _messages, _text_folders
from jfed.data.download import with_progress

BLOCK = 2**16  # characters
_JSON = {".json", ".jsonl", ".ndjson"}
_TABLES = {".csv", ".tsv", ".parquet", ".arrow", ".feather", ".xlsx", ".xls", *_JSON}
_TOKENS = {".bin", ".npy"}

Row = tuple[str, dict[str, Any]]  # its place, and its cells


class Document(NamedTuple):
    """A text, whose line ends are newlines."""

    place: str  # the file, with the line or row of a table
    client: str  # "" without clients
    blocks: Iterable[str]  # none is empty
    is_file: bool = False


class Texts:
    """The documents of a source, which can be read several times."""

    def __init__(
        self,
        source: Any,
        paths: Sequence[Path],
        *,
        text: str,
        client: str | None,
        encoding: str | None,
        separator: str | None = None,
    ) -> None:
        names = [text] if client is None else [text, client]
        self.text, self.client = text, client
        self.where = f"{paths[0]}{f' and {len(paths) - 1} more' * (len(paths) > 1)}" if paths else "corpus"
        self._separator = separator
        self.left_out = ""  # after a whole pass, a sentence on the rows without a text
        self._asked = _cells.Asked("corpus", names, words=names, missing=(), texts=[text])
        form = _cells.Format(encoding, separator=None, decimal=".", sheet=0, column_names=None, quoted=None)
        self._form = _frames.checked("corpus", form)
        self._files = [file for path in paths for file in shards_of(path)]
        self._cells = None if paths else _frames.read(source, self._asked, self._form)
        for file in self._files:
            _check_shard(file)
        if len(self._files) > 1 and (empty := [file for file in self._files if not file.stat().st_size]):
            what = f"{empty[0]}: this shard is empty (empty shards: {len(empty)} of {len(self._files)})"
            raise ValueError(f"{what}. Download the empty shards again, or delete them.")

    def __iter__(self) -> Iterator[Document]:
        if self._separator is None:
            return self._documents()
        runs = itertools.groupby(self._documents(), lambda document: document.client)
        return (_joined(run, self._separator) for _, run in runs)

    def _documents(self) -> Iterator[Document]:
        missing, first = 0, ""
        for entry in self._entries():
            if isinstance(entry, Document):
                yield entry
                continue
            place, row = entry
            if not _cells.is_blank(row[self.text]) or (self._separator is not None and isinstance(row[self.text], str)):
                yield self._document(place, row)
            elif not isinstance(row[self.text], str):  # empty strings are usual, as in WikiText
                missing, first = missing + 1, first or place
        if missing:
            self.left_out = f"{first}: {self.text!r} is missing, and such rows are left out ({missing} in all)"

    def is_small(self) -> bool:
        """Whether the texts are short, also when they are unpacked."""
        if sum(file.stat().st_size for file in self._files) > _token_files.SMALL:
            return False
        lengths = (len(block) for document in self for block in document.blocks)
        return all(total <= _token_files.SMALL for total in itertools.accumulate(lengths))

    def digest(self) -> str:
        """A hash of the content and of how it is read, without the paths."""
        digest = hashlib.sha256(json.dumps([self.text, self.client, self._form.encoding]).encode())
        digest.update(b"" if self._separator is None else json.dumps(["joined", self._separator]).encode())
        for file in with_progress(self._files, len(self._files), "files checked"):
            content = _token_files.remembered(file, "sha256", partial(_files.sha256, file))
            digest.update(json.dumps([_suffix(file), content]).encode())
        if not self._files:
            for document in self:
                digest.update(json.dumps([document.client, *document.blocks]).encode())
        return digest.hexdigest()

    def _entries(self) -> Iterator[Document | Row]:
        if self._cells is not None:
            yield from _table_rows(self._cells)
        for file in self._files:
            yield from self._entries_of(file)

    def _entries_of(self, path: Path) -> Iterable[Document | Row]:
        suffix = _suffix(path)
        if suffix == ".parquet" or _files.part(path, 0, 4) == b"PAR1":
            return _parquet_rows(path, self._asked)
        if suffix not in _TABLES - _JSON:
            encoding = _encodings.detect(path, self._form.encoding)
            if _has_json_lines(path, encoding, self._asked):
                return _json_rows(path, encoding, self._asked)
        if suffix in _TABLES:
            return _table_rows(_frames.read(path, self._asked, self._form))
        if self._asked.names != ["text"]:
            fix = "leave out text= and client=, or rename the file to .csv or .jsonl if it is a table"
            raise ValueError(f"{path}: a plain text file has no column {self._asked.names[-1]!r}; {fix}.")
        has_text = any(block.strip() for block in _plain_blocks(path, encoding))
        return [Document(str(path), "", _plain_blocks(path, encoding), is_file=True)] if has_text else []

    def _document(self, place: str, row: dict[str, Any]) -> Document:
        text, client = row[self.text], ""
        if isinstance(text, bytes):  # some writers of Parquet do not mark strings as such
            with contextlib.suppress(UnicodeDecodeError):
                text = text.decode()
        if not isinstance(text, str):
            fix = "save the value as a string, or give another column as text="
            raise ValueError(f"{place}: {self.text!r} is {_validate.shown(text)}, not a text; {fix}.")
        if self.client is not None:
            cell = row[self.client]
            if _cells.is_nested(cell) or _cells.is_blank(cell):
                raise ValueError(
                    f"{place}: {self.client!r} is {_validate.shown(cell)}, which is not a client id; give each row one "
                    "client name or number."
                )
            client = _names.word(cell).strip()
        text = _messages.encodable(text).replace("\r\n", "\n").replace("\r", "\n")
        return Document(place, client, (text[start : start + BLOCK] for start in range(0, len(text), BLOCK)))


def _joined(documents: Iterator[Document], separator: str) -> Document:
    """One document of several, in blocks of the usual length. It must be read before the next is made."""
    first = next(documents)

    def blocks() -> Iterator[str]:
        text = ""
        for number, document in enumerate(itertools.chain([first], documents)):
            text += separator * bool(number)
            for block in document.blocks:
                text += block
                if len(text) >= BLOCK:
                    yield text
                    text = ""
        if text:
            yield text

    return first._replace(blocks=blocks())


def _suffix(path: Path) -> str:
    """The suffix before that of a compression."""
    is_compressed = path.suffix.lower() in (".gz", ".bz2", ".xz", ".zst")
    return (path.with_suffix("") if is_compressed else path).suffix.lower()


def shards_of(path: Path) -> list[Path]:
    """A file itself, or the files of the format that takes most of a folder, since metadata often lie beside them."""
    if not path.is_dir() or _shards.is_saved(path):
        return _shards.files_of(path)
    files = list(_text_folders._walk(path, (path.resolve(),)))
    formats: dict[str, list[Path]] = {}
    for file in files:
        suffix = ".txt" if _suffix(file) in _text_folders.SUFFIXES else _suffix(file)
        if suffix in {".txt", *_TABLES, *_TOKENS} and file.is_file():
            formats.setdefault(suffix, []).append(file)
    if not formats:
        raise ValueError(
            f"{path}: the folder has no train.bin, and no .txt, .jsonl or .parquet file. Give the paths of the files "
            "to read."
        )
    shards = max(formats.values(), key=lambda group: sum(file.stat().st_size for file in group))
    if others := sorted({*files} - {*shards}):
        what = (
            f"{path}: {len(others)} of its {len(files)} files are left out, such as {others[0].name}, because only the "
            "folder's main file format is read"
        )
        messages.warn(messages.Notice, what, "To read other files, give a list of their paths")
    return shards


def _check_shard(path: Path) -> None:
    _token_files.refuse_pointer(path)
    if path.suffix.lower() == ".npy":
        _token_files.map_npy(path)  # which says why it holds no tokens
    if path.suffix.lower() in _TOKENS:
        raise ValueError(
            f"{path}: this is a file of tokens, which cannot be read together with texts or from a list of folders. "
            "Give only token files, as in 'data/*/*.npy', or only text files."
        )
    if _suffix(path) in _TOKENS:
        raise ValueError(f"{path}: a file of tokens cannot be read while it is compressed. Unpack it first.")


def _blocks(path: Path, file: TextIO) -> Iterator[str]:
    line_ends = io.IncrementalNewlineDecoder(None, translate=True)
    size = 0
    while block := file.read(BLOCK):
        size += len(block)
        _limits.check_unpacked(path, _limits.TEXTS, size, 0, _limits.UNPACK)
        yield line_ends.decode(block)
    yield line_ends.decode("", final=True)


def _plain_blocks(path: Path, encoding: str) -> Iterator[str]:
    line = 1
    with _encodings.opened(path, encoding) as file:
        for block in filter(None, _blocks(path, file)):
            before, nul, _ = block.partition("\0")
            line += before.count("\n")
            if nul:
                raise ValueError(f"{path}, line {line}: it has NUL bytes; remove them, or save the file as UTF-8.")
            yield block


def _has_json_lines(path: Path, encoding: str, asked: _cells.Asked) -> bool:
    """Whether each line is a row. The content decides, since the shards of C4 are named .json."""
    with _encodings.opened(path, encoding) as file:
        start = file.read(_limits.BLOCK).lstrip()
        if not start.startswith("{"):
            return not start  # an empty shard has no rows
        line, *_ = re.split(r"[\r\n]", start + file.readline(_limits.CHARACTERS), maxsplit=1)
    if _records._has_lines(path):
        return line.strip() != "{"  # of an indented row
    try:
        return asked.count(name for name, cell in json.loads(line).items() if not _cells.is_nested(cell)) > 0
    except (ValueError, RecursionError):
        return False


def _json_rows(path: Path, encoding: str, asked: _cells.Asked) -> Iterator[Row]:
    keys: dict[str, str] = {}
    size = 0
    with _encodings.opened(path, encoding) as file:
        for start, block in _lines.blocks(path, file):
            size += len(block)
            _limits.check_unpacked(path, _limits.TEXTS, size, start, _limits.UNPACK)
            for number, written in enumerate(io.StringIO(block, newline=None), start):
                if line := written.lstrip("\ufeff").strip():  # files that were joined keep their byte-order marks
                    place, row = f"{path}, line {number}", _json_row(path, number, line)
                    keys = keys or _keys(place, list(row), asked)
                    yield place, {name: row.get(key) for name, key in keys.items()}


def _json_row(path: Path, number: int, line: str) -> dict[str, Any]:
    try:
        row = json.loads(line)
    except json.JSONDecodeError as error:
        error.lineno = number
        raise _records._syntax_error(path, error, number) from error
    except (ValueError, RecursionError) as error:
        raise ValueError(
            f"{path}, line {number}: a JSON value is too long or nested too deeply to parse. Delete this line."
        ) from error
    if not isinstance(row, dict):
        raise ValueError(
            f"{path}, line {number}: {_validate.shown(row)} is not a JSON object. Write each line as an object, such "
            f'as {{"text": "..."}}.'
        )
    return row


def _parquet_rows(path: Path, asked: _cells.Asked) -> Iterator[Row]:
    parquet = _machine.optional("pyarrow.parquet", "tables")
    number = size = 0
    # Without a buffer size Arrow reads a row group at once, which may be the whole file.
    with _frames._undamaged(path), parquet.ParquetFile(path, buffer_size=_limits.BLOCK, pre_buffer=False) as file:
        keys = _keys(path, file.schema_arrow.names, asked)
        for batch in file.iter_batches(256, columns=list(keys.values()), use_threads=False):
            size += batch.nbytes
            _limits.check_unpacked(path, _limits.TEXTS, size, number, "save it as JSON Lines if you trust the file")
            for row in batch.to_pylist():
                number += 1
                yield f"{path}, row {number}", {name: row[key] for name, key in keys.items()}


def _table_rows(cells: _cells.Cells) -> Iterator[Row]:
    for number, row in enumerate(cells.frame.to_dict("records")):
        yield cells.place(number), row


def _keys(where: Any, header: list[str], asked: _cells.Asked) -> dict[str, str]:
    """How a file spells each column that is asked for."""
    asked.require(where, header, " in text= and client=")
    return {name: header[i] for i, name in asked.places(where, header).items()}
