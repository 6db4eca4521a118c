"""Turns a language-model corpus, of texts or of tokens, into one flat array of tokens.

It works in blocks, and keeps a large array in the cache.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed._storage import _files
from jfed.data import _splits
from jfed.data._corpus import _documents, _encoders, _store, _token_files, _token_shards
from jfed.data._corpus._store import Corpus
from jfed.data._corpus._token_files import holds_tokens, validation_file
from jfed.data._corpus._token_shards import Joined
from jfed.data._tables import _shards
from jfed.data.tokens import Tokenizer

__all__ = ["Corpus", "has_token_shards", "holds_tokens", "read", "splits_of", "validation_file"]

_SPARE = 1.01  # the factor by which a model's vocabulary may exceed its tokenizer's, for padding and added tokens


def has_token_shards(folder: Path) -> bool:
    """Whether a folder has files of llm.c, or numbered .npy files of tokens."""
    if any(map(_token_files.has_header, folder.glob("*.bin"))):
        return True
    arrays = sorted(folder.glob("*[0-9][0-9][0-9].npy"))
    return bool(arrays) and holds_tokens(arrays[0])


def splits_of(source: str | os.PathLike) -> _splits.Splits:
    """The shards of a file, a folder, a pattern or a list; the names in a folder tell their splits."""
    paths = _splits.paths_of(source)
    if len(paths) > 1 or not paths[0].is_dir() or holds_tokens(paths[0]) or _shards.is_saved(paths[0]):
        splits = _splits.Splits(paths)
    else:
        files = _documents.shards_of(paths[0])
        splits = _splits.by_names(paths[0], _splits.in_order(files) if holds_tokens(files[0]) else files)
    named = {_splits.split_of(Path(path.name)) for path in splits.train}
    if "train" in named and named & {"validation", "test"}:
        raise ValueError(
            f"{_validate.shown(str(source))}: these are training files and held-out files, which would be mixed in "
            "one corpus. Give their folder, or a pattern for the files of one split, as in 'train*.txt'."
        )
    if splits.others:
        what = (
            f"{source}: {len(splits.others)} files are left out because their names contain no split (train, val or "
            f"test), such as {splits.others[0].name}"
        )
        messages.warn(
            messages.DoubtfulData,
            what,
            "To train on them, add 'train' to their names, or give a glob pattern that matches all training files",
        )
    if "," not in os.fspath(source):  # a list has what its author wants
        _check_complete([*splits.train, *splits.validation, *splits.test])
    return splits


def _check_complete(shards: Sequence[Path]) -> None:
    absent = _splits.missing(shards)
    if absent is not None and not os.path.exists(absent):
        raise ValueError(
            f"{absent}: this shard is missing from the numbered files. Download the shard, or list the other "
            "shards, separated by commas, to train without it."
        )


def read(
    source: Any,
    *,
    tokenizer: Tokenizer | str | None = None,
    text: str | None = None,
    client: str | None = None,
    token_dtype: str | None = None,
    encoding: str | None = None,
    separator: str | None = None,
    like: Corpus | None = None,
) -> Corpus:
    """Reads a file of tokens, or tokenises texts; either may be larger than memory.

    Args:
      source: a .bin or .npy file of tokens, a list of them, or nanoGPT's folder; a plain text, which is one document;
        a table or a list of rows, each of which is a document; or a folder or list of such texts and tables.
      tokenizer: "characters" (the default), "bytes", or a `data.Tokenizer`. A file of tokens must fit its vocabulary.
      text: the column of texts, by default "text".
      client: the column of clients, whose documents are grouped in the order in which the clients first appear.
      token_dtype: of a .bin without a header: "uint8", "uint16" (the default), "uint32", "int32" or "int64".
      encoding: of text files; by default that of the byte-order mark, or UTF-8.
      separator: joins the rows and files of a client to one document, if it is not None.
      like: a corpus that was read before, such as the training set, whose characters number these.

    Returns:
      At least one token. Each document ends with the tokenizer's end token, or a newline for characters and bytes.

    >>> corpus = read([{"text": "ab"}, {"text": "ba"}])
    >>> corpus.tokens.tolist(), list(corpus.characters[1:])
    ([1, 2, 0, 2, 1, 0], ['a', 'b'])
    """
    tokenizer = "characters" if tokenizer is None else tokenizer
    if not isinstance(tokenizer, Tokenizer) and tokenizer not in ("characters", "bytes"):
        raise ValueError(
            f"tokenizer={_validate.shown(tokenizer)}: tokenizer must be 'characters', 'bytes' or a data.Tokenizer."
        )
    characters = like.characters if like and tokenizer == "characters" else ""
    paths = [_files.located(path) for path in _shards.paths_in(source)]
    for path in paths:
        if not path.exists():
            raise ValueError(f"{path}: there is no such file or folder. Correct the path.")
    if paths and all(map(holds_tokens, paths)):
        if separator is not None:
            raise ValueError(
                f"{paths[0]}: this file is already tokenised, so it has no rows to join. Leave out join_rows."
            )
        if client is not None:
            raise ValueError(
                f"{paths[0]}: this file is already tokenised, so it has no column {client!r}. Leave out client=."
            )
        return _of_tokens(paths, token_dtype, _encoders.vocabulary(tokenizer, characters), characters)

    texts = _documents.Texts(source, paths, text=text or "text", client=client, encoding=encoding, separator=separator)
    if token_dtype is not None:
        raise ValueError(
            f"{texts.where}: token_dtype= applies only to .bin files of tokens, and this source is read as text. Leave "
            "out token_dtype=, or rename the file to .bin if it contains tokens."
        )
    if like and tokenizer == "characters" and not characters:
        raise ValueError(
            f"{texts.where}: this is raw text, but the training set is already tokenised. Give the tokenizer of the "
            "training set as tokenizer=."
        )
    if isinstance(tokenizer, Tokenizer) and _encoders.end_of_document(tokenizer) is None:
        raise ValueError(
            "tokenizer: it has no end-of-text token, which is needed to separate documents. Give the tokenizer of a "
            "causal language model, such as GPT-2."
        )
    return _store.tokenised(texts, tokenizer, characters)


def _of_tokens(paths: Sequence[Path], token_dtype: str | None, vocabulary: int, characters: str) -> Corpus:
    path, stated = paths[0], _token_files.stated_vocabulary(paths[0])
    tokens: Any
    if len(paths) == 1:
        tokens, scan = _token_files.read(path, token_dtype)
    else:
        tokens, scan = _token_shards.read(paths, token_dtype, vocabulary or (stated.size if stated else 0))
    if vocabulary and scan.largest >= vocabulary:
        holder = "it" if len(paths) == 1 else "this shard or a later one"
        if characters:
            raise ValueError(
                f"{path}: {holder} has the token {scan.largest}, but the training text has only {vocabulary} different "
                "characters. Give this set as raw text too, or give the tokenizer that wrote the file as tokenizer=."
            )
        raise ValueError(
            f"{path}: {holder} has the token {scan.largest}, outside the vocabulary of {vocabulary} (ids 0 to "
            f"{vocabulary - 1}). Use the tokenizer that wrote the file and a model that fits it, or give the raw texts "
            "instead."
        )
    if stated is not None and scan.largest >= stated.size and not (vocabulary and isinstance(tokens, Joined)):
        stated = None
    if stated is not None and vocabulary and not stated.size <= vocabulary <= stated.size * _SPARE:
        _check_other_vocabulary(path, stated, vocabulary, token_dtype)
    bounds, size = np.array([0, len(tokens)], np.int64), vocabulary or scan.largest + 1
    return Corpus(
        tokens, bounds, (), size, scan.largest, scan.checksum(bounds), characters, stated.size if stated else 0
    )


def _check_other_vocabulary(path: Path, stated: _token_files.Stated, vocabulary: int, token_dtype: str | None) -> None:
    """Refuses the tokens of another tokenizer. A header counts only if the first tokens reach the end of its range."""
    first = _token_files.mapped(path / "train.bin" if path.is_dir() else path, token_dtype)[: 2**20]
    if stated.is_certain or 0.98 * stated.size <= first.max() < stated.size:
        raise ValueError(
            f"{path}: its tokens have a vocabulary of {stated.size:,} ({stated.evidence}), but the model or its "
            f"tokenizer has {vocabulary:,}. Give the raw texts instead, or use a model whose tokenizer produced this "
            "file."
        )
