"""Tokenises documents a block at a time: by characters, by bytes, or by the tokenizer of a pretrained model.

A long text is cut where no token spans the cut. The next piece is tokenised behind some characters of context, whose
tokens are dropped, together with the space that Llama's tokenizer puts before a text.
"""

import itertools
import re
import sys
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np

from jfed._host import _hub
from jfed.data._corpus._documents import Document
from jfed.data._texts import _answers
from jfed.data.tokens import Tokenizer

_BATCH = 2**19  # characters
_CONTEXT = 256  # characters on each side of a cut
_TRIES = 32  # for each pattern of cuts
_WORD_ENDS = (r"(?<=\S)\s", r"(?<=\w)\W")  # Chinese has punctuation, but no spaces
_LONGEST_WORD = 2**20  # characters; a longer one, as in DNA, is cut within, which may change the tokens near the cut

Run = tuple[str, np.ndarray]  # a client, and its next tokens


class _Piece(NamedTuple):
    document: Document
    context: str  # "" at the start of a document
    text: str
    is_last: bool


def vocabulary(tokenizer: Tokenizer | str, characters: str) -> int:
    """The size of the vocabulary; 0 for characters that are not known."""
    if isinstance(tokenizer, Tokenizer):
        return tokenizer.embedded or max(tokenizer.inner.get_vocab().values()) + 1
    return 256 if tokenizer == "bytes" else len(characters)


def end_of_document(tokenizer: Tokenizer) -> int | None:
    """The end token; or the line break of a tokenizer that adds no tokens, such as an exported one of characters."""
    if tokenizer.end is not None:
        return _hub.all_ends(tokenizer.end)[-1]
    tokens = tokenizer.encode("\n")
    return tokens[0] if len(tokens) == 1 and tokenizer.inner.decode(tokens) == "\n" else None


def characters_in(documents: Iterable[Document]) -> str:
    """The sorted characters that occur."""
    occurs = np.zeros(sys.maxunicode + 1, bool)
    for document in documents:
        for block in _with_newline(document):
            occurs[_code_points(block)] = True
    return "".join(map(chr, np.flatnonzero(occurs)))


def encode(documents: Iterable[Document], tokenizer: Tokenizer | str, characters: str) -> Iterator[Run]:
    """Yields the tokens of the documents in their order."""
    if isinstance(tokenizer, Tokenizer):
        return _by_tokenizer(documents, tokenizer)
    return _by_bytes(documents) if tokenizer == "bytes" else _by_characters(documents, characters)


def _with_newline(document: Document) -> Iterator[str]:
    block = ""
    for block in document.blocks:
        yield block
    if not block.endswith("\n"):
        yield "\n"


def _code_points(text: str) -> np.ndarray:
    return np.frombuffer(text.encode("utf-32-le"), "<u4")


def _by_bytes(documents: Iterable[Document]) -> Iterator[Run]:
    for document in documents:
        for block in _with_newline(document):
            yield document.client, np.frombuffer(block.encode(), np.uint8)


def _by_characters(documents: Iterable[Document], characters: str) -> Iterator[Run]:
    token_of = np.full(sys.maxunicode + 1, -1, np.int32)
    token_of[_code_points(characters)] = np.arange(len(characters))
    for document in documents:
        line = 1
        for block in _with_newline(document):
            tokens = token_of[_code_points(block)]
            if tokens.min() < 0:
                unknown = int(tokens.argmin())
                line += block.count("\n", 0, unknown)
                place = f"{document.place}, line {line}" if document.is_file else document.place
                fix = "Remove the character, or give tokenizer='bytes'"
                raise ValueError(
                    f"{place}: the character {block[unknown]!r} is not in the training set, so it has no token. {fix}."
                )
            line += block.count("\n")
            yield document.client, tokens


def _by_tokenizer(documents: Iterable[Document], tokenizer: Tokenizer) -> Iterator[Run]:
    added = tokenizer.encode("")
    start = added[: _answers._common(added, tokenizer.encode("a"))]  # without what the tokenizer adds behind a text
    end, size = end_of_document(tokenizer), vocabulary(tokenizer, "")
    for batch in _batches(piece for document in documents for piece in _pieces(document, tokenizer)):
        texts = [piece.context + piece.text for piece in batch]
        for piece, encoded in zip(batch, tokenizer.inner.encode_batch(texts, add_special_tokens=False), strict=True):
            ids = encoded.ids
            if tokenizer.end is None:
                _check_characters(piece, tokenizer)
            if piece.context:
                ids = ids[len(_ids(tokenizer, piece.context)) :]
            elif ids[: len(start)] != start:
                ids = start + ids
            if piece.is_last and ids[-1:] != [end]:
                ids = [*ids, end]
            tokens = np.array(ids, np.int32)
            if tokens.max(initial=0) >= size:
                raise ValueError(
                    f"{piece.document.place}: the token {tokenizer.inner.id_to_token(max(ids))!r} is outside the "
                    f"model's vocabulary of {size}; remove it from the text."
                )
            yield piece.document.client, tokens


def _check_characters(piece: _Piece, tokenizer: Tokenizer) -> None:
    """A tokenizer of characters would silently drop those that it does not know."""
    if unknown := [character for character in set(piece.text) if not _ids(tokenizer, character)]:
        raise ValueError(
            f"{piece.document.place}: the tokenizer has no token for {min(unknown)!r}. Remove this character from the "
            "text."
        )


def _batches(pieces: Iterable[_Piece]) -> Iterator[list[_Piece]]:
    batch, size = [], 0
    for piece in pieces:
        batch.append(piece)
        size += len(piece.text) + _CONTEXT  # a short text takes memory too
        if size >= _BATCH:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _pieces(document: Document, tokenizer: Tokenizer) -> Iterator[_Piece]:
    context = text = ""
    for block in document.blocks:
        patterns = _WORD_ENDS if len(text) < _LONGEST_WORD else (*_WORD_ENDS, "(?s).")
        cut = _cut(block, tokenizer, patterns) if text else None
        if cut is None:
            text += block
        else:
            yield _Piece(document, context, text + block[:cut], is_last=False)
            context, text = block[cut - _CONTEXT : cut], block[cut:]
    yield _Piece(document, context, text, is_last=True)


def _cut(block: str, tokenizer: Tokenizer, patterns: Iterable[str]) -> int | None:
    """A place at which the text that follows leaves the tokens before it as they are."""
    for pattern in patterns:
        matches = re.compile(pattern).finditer(block, _CONTEXT, len(block) - _CONTEXT)
        for match in itertools.islice(matches, _TRIES):
            cut = match.start()
            before = _ids(tokenizer, block[cut - _CONTEXT : cut])
            if _ids(tokenizer, block[cut - _CONTEXT : cut + _CONTEXT])[: len(before)] == before:
                return cut
    return None


def _ids(tokenizer: Tokenizer, text: str) -> list[int]:
    return tokenizer.inner.encode(text, add_special_tokens=False).ids
