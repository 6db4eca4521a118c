"""Collects the tokens of texts by client: in memory or, if they are many, in jfed's cache.

An entry is `corpora/<key>.bin` with the tokens, and `<key>.json`, which describes them and is written last. Both appear
by a rename, and a key has only one right content, so the lock only saves work.
"""

import array
import contextlib
import hashlib
import io
import json
import os
import pickle
import socket
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._host import _hub, _machine
from jfed._storage import _files
from jfed.data import download
from jfed.data._corpus import _encoders, _token_files
from jfed.data._corpus._documents import Document, Texts
from jfed.data._tables import _names
from jfed.data.tokens import Tokenizer

_VERSION = 1  # part of each key; raise it when the same texts give other tokens


class Corpus(NamedTuple):
    """All tokens of a corpus, end to end."""

    tokens: Any  # [N] integers in native byte order, memory-mapped unless small; or the `Joined` of large shards
    bounds: np.ndarray  # [n + 1] int64: client i has tokens[bounds[i]:bounds[i + 1]]; [0, N] without clients
    clients: Sequence[str]  # empty without clients
    vocabulary: int  # the tokenizer's size, or its model's; for a file of tokens without a tokenizer, largest + 1
    largest: int  # the largest token
    checksum: str  # of the tokens and bounds; independent of path, mtime, integer type and machine
    characters: str = ""  # for tokenizer="characters": token i is characters[i]
    stated: int = 0  # the vocabulary that its files name, if they do


class _Index(NamedTuple):
    dtype: str
    bounds: list[int]
    clients: list[str]
    characters: str
    left_out: str  # so that a run which reads the cache has the same warning
    digest: str = ""


_Entry = tuple[np.ndarray, _Index, _token_files.Scan]


def tokenised(texts: Texts, tokenizer: Tokenizer | str, characters: str) -> Corpus:
    """The corpus of some texts; `characters` are those of another corpus, or ""."""
    collect = _in_memory if texts.is_small() else _in_cache
    tokens, index, scan = collect(texts, tokenizer, characters)
    if index.left_out:
        messages.warn(messages.DoubtfulData, index.left_out, "Fill in the missing texts, or delete these rows")
    if doubt := _names.two_spellings(texts.where, texts.client or "", index.clients):
        messages.warn(messages.DoubtfulData, doubt)
    bounds, size = np.array(index.bounds, np.int64), _encoders.vocabulary(tokenizer, index.characters)
    return Corpus(tokens, bounds, tuple(index.clients), size, scan.largest, scan.checksum(bounds), index.characters)


def _in_memory(texts: Texts, tokenizer: Tokenizer | str, characters: str) -> _Entry:
    target = io.BytesIO()
    index = _write(texts, tokenizer, characters, target, scratch=io.BytesIO())
    tokens = np.frombuffer(target.getvalue(), index.dtype)
    return tokens, index, _token_files.scan(tokens)


def _in_cache(texts: Texts, tokenizer: Tokenizer | str, characters: str) -> _Entry:
    path = _machine.cache_folder() / "corpora" / f"{_key(texts, tokenizer, characters)}.bin"
    messages.note(f"The tokens of {texts.where} are kept in {path}; you may delete that file between runs.")
    if entry := _load(path):
        return entry
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)  # tokens reveal the texts
        with _locked(path):
            return _load(path) or _build(path, texts, tokenizer, characters)
    except OSError as error:
        fix = "Free some disk space, or set JFED_CACHE to another folder"
        raise ValueError(
            f"{path.parent}: the tokenised corpus cannot be written to this cache folder ({error}). {fix}."
        ) from error


def _key(texts: Texts, tokenizer: Tokenizer | str, characters: str) -> str:
    parts: list[object] = [_VERSION, sys.byteorder, texts.digest(), characters]
    if isinstance(tokenizer, Tokenizer):
        definition = pickle.dumps(tokenizer.inner, protocol=4)  # from 1.0 on, the library has no other serialisation
        parts += [hashlib.sha256(definition).hexdigest(), _hub.all_ends(tokenizer.end), tokenizer.embedded]
    else:
        parts.append(tokenizer)
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]


def _load(path: Path) -> _Entry | None:
    """An entry of the cache; None if it is missing or damaged."""
    with contextlib.suppress(OSError, *_files.MISFIT):
        index = _Index(**_files.read_json(path.with_suffix(".json")))
        tokens = np.memmap(path, index.dtype, "r")
        scan = _token_files.scan_file(path, tokens)
        if scan.digest == index.digest:
            return tokens, index, scan
    return None


def _build(path: Path, texts: Texts, tokenizer: Tokenizer | str, characters: str) -> _Entry:
    with _replacing(path) as target, tempfile.TemporaryFile(dir=path.parent) as scratch:
        index = _write(texts, tokenizer, characters, target, scratch)
    tokens = np.memmap(path, index.dtype, "r")
    scan = _token_files.scan_file(path, tokens)
    with _replacing(path.with_suffix(".json")) as target:
        target.write(json.dumps(index._replace(digest=scan.digest)._asdict()).encode())
    return tokens, index, scan


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Waits for a process that writes the same entry, and removes the drafts of killed ones."""
    import filelock

    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError, NotImplementedError):  # on a file system without locks, each one writes
            stack.enter_context(filelock.FileLock(path.with_suffix(".lock"), fallback_to_soft=False))
            for draft in path.parent.glob(f"{_draft_prefix(path)}*"):
                draft.unlink()
        yield


def _draft_prefix(path: Path) -> str:
    return f"{path.stem}.draft@{socket.gethostname()}@"  # on some file systems a lock holds only within a machine


@contextlib.contextmanager
def _replacing(path: Path) -> Iterator[IO[bytes]]:
    """Like `_files.replacing`, with a draft for each writer."""
    descriptor, draft = tempfile.mkstemp(prefix=_draft_prefix(path), dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(descriptor)
        os.replace(draft, path)
    finally:
        Path(draft).unlink(missing_ok=True)


def _write(texts: Texts, tokenizer: Tokenizer | str, characters: str, target: IO[bytes], scratch: IO[bytes]) -> _Index:
    if tokenizer == "characters" and not characters:
        characters = _encoders.characters_in(_with_progress(texts, "read"))
    dtype = np.min_scalar_type(_encoders.vocabulary(tokenizer, characters) - 1)
    runs = _encoders.encode(_with_progress(texts, "tokenised"), tokenizer, characters)
    clients: list[str] = []
    if texts.client is None:
        target.writelines(tokens.astype(dtype).tobytes() for _, tokens in runs)
        counts = [target.tell() // dtype.itemsize]
    else:
        clients, counts = _write_by_client(runs, dtype, target, scratch)
    if not target.tell():
        raise ValueError(f"{texts.where}: no text was found in it; give a file or a text column that is not empty.")
    return _Index(dtype.name, [0, *np.cumsum(counts).tolist()], clients, characters, texts.left_out)


def _write_by_client(
    runs: Iterable[_encoders.Run], dtype: np.dtype, target: IO[bytes], scratch: IO[bytes]
) -> tuple[list[str], list[int]]:
    """Writes the runs to `scratch` as they come, and then grouped to `target`; returns the clients and their sizes."""
    numbers: dict[str, int] = {}
    owners, offsets = array.array("i"), array.array("q", [0])
    for client, tokens in runs:
        owners.append(numbers.setdefault(client, len(numbers)))
        offsets.append(offsets[-1] + scratch.write(tokens.astype(dtype).tobytes()))
    counts = [0] * len(numbers)
    for run in download.with_progress(np.argsort(owners, kind="stable"), len(owners), "texts grouped by client"):
        scratch.seek(offsets[run])
        content = scratch.read(offsets[run + 1] - offsets[run])
        counts[owners[run]] += target.write(content) // dtype.itemsize
    return list(numbers), counts


def _with_progress(documents: Iterable[Document], what: str) -> Iterator[Document]:
    """Reports on stderr, without a total, which compressed files do not tell."""
    done, reported = 0, time.monotonic()

    def counted(document: Document) -> Iterator[str]:
        nonlocal done, reported
        for block in document.blocks:
            yield block
            done += len(block)
            if time.monotonic() - reported >= download.SECONDS_BETWEEN_LINES:
                reported = time.monotonic()
                print(f"  {done / 1e6:.0f} million characters {what}, in {document.place}", file=sys.stderr, flush=True)

    return (document._replace(blocks=counted(document)) for document in documents)
